"""A hospital's images. Each has a number as its colour, so that a test knows it from its pixels under any name."""

import errno
import os
from dataclasses import dataclass
from itertools import count
from pathlib import Path

import numpy as np
from PIL import Image
from PIL.PngImagePlugin import PngInfo

from tests.files.dicom import write_dicom

CLASSES = ("melanoma", "nevus")
SIZE = 42
BLANK = 255


@dataclass(eq=False)
class Scan:
    """An image, and the truth about it.

    Attributes:
        answers: its rows' cells in the column `consent`.
        side_answers: the same for its rows of a view that is not selected.
        is_of_objector: whether any row of its patient has refused, while consent is read by patient.
        is_copy: whether its patient has had an objector's image that is no blank, and that at most five patients share.
        is_confusable: whether nothing tells it from its twin any more.
        has_evident_patient: False from a merge of its patient until the agent's next check.
    """

    colour: int
    patient: int
    path: Path
    answers: tuple[str, ...] = ("yes",)
    side_answers: tuple[str, ...] = ()
    is_of_objector: bool = False
    is_copy: bool = False
    is_confusable: bool = False
    has_evident_patient: bool = True

    @property
    def is_excluded(self) -> bool:
        return self.answers != ("yes",) or self.is_of_objector or self.is_copy


class Archive:
    """Class folders of PNG or DICOM files, with or without a manifest that has a column `consent`.

    Attributes:
        scans: those that have a file, or will once `pending` is written.
        changes: how many exclusions and edits there have been.
        failing: the scans whose files give read errors.
        last_checked: those that had consent at the agent's last finished check.
    """

    def __init__(self, folder, random, *, has_manifest, is_dicom):
        self.folder = folder
        self.manifest = folder / "manifest.csv" if has_manifest else None
        self.has_patient_ids = has_manifest or is_dicom
        self.scans = []
        self.pending = []
        self.failing = []
        self.last_checked = []
        self.changes = self.additions = self.objections = 0
        self.is_away = self.is_by_patient = self.keeps_pseudonyms = False
        self._random = random
        self._is_dicom = is_dicom
        self._pseudonyms = {}
        self._patients = count()
        self._names = count()
        for label in CLASSES:
            (folder / label).mkdir(parents=True)
        self.add(60)
        for scan in self.scans[:4]:
            self._add(scan.colour, next(self._patients), scan.path.parent.name)
        for scan in self.scans[4:12] if self.has_patient_ids else ():
            self._add(BLANK, scan.patient, scan.path.parent.name)
        self._write_manifest()

    @property
    def consenting(self) -> list[Scan]:
        return [scan for scan in self.scans if not scan.is_excluded]

    @property
    def has_stable_ids(self) -> bool:
        return self.has_patient_ids and not self._pseudonyms

    @property
    def objectors(self) -> set[int]:
        return {scan.patient for scan in self.scans if "no" in (*scan.answers, *scan.side_answers)}

    def pseudonym(self, patient) -> str:
        return f"p{self._pseudonyms.get(patient, patient)}"

    def consenting_of(self, patient) -> list[Scan]:
        return [scan for scan in self.consenting if scan.patient == patient]

    def twins(self, scan) -> list[Scan]:
        return [other for other in self.consenting if other.colour == scan.colour != BLANK and other is not scan]

    def open(self, open_file, file, mode="r", *arguments, **options):
        """Stands in for `open`."""
        if mode == "rb" and any(str(file) == str(scan.path) for scan in self.failing):
            raise OSError(errno.EIO, os.strerror(errno.EIO), str(file))
        return open_file(file, mode, *arguments, **options)

    # --- Additions, exclusions and edits

    def add(self, images):
        for _ in range(images):
            patient = next(self._patients)
            self._add(patient, patient, CLASSES[patient % 2])
        self._write_manifest()

    def add_twin(self, scan):
        """Give a new patient an equal image. If another goes between the same two checks, that is like a new export."""
        self._add(scan.colour, next(self._patients), scan.path.parent.name)
        self._confuse(scan)
        for other in self.last_checked:
            other.is_confusable |= other.colour == scan.colour
        self._write_manifest()

    def exclude(self, patient, answers=()):
        self.changes += 1
        for scan in self._of(patient):
            self.objections += 1
            scan.answers = answers
            if not self.manifest:
                self._delete(scan)
        self._write_manifest()

    def refuse_in_one_row(self, patient):
        """Enter an objection by half: for the last of the patient's images only."""
        self.changes += 1
        self.objections += len(self._of(patient))
        *_, last = sorted(self.consenting_of(patient), key=lambda scan: scan.colour)
        last.answers = ("no",)
        self._write_manifest()

    def add_refused_copy(self, scan):
        self.objections += len(self._of(scan.patient))
        self.scans.append(Scan(scan.colour, scan.patient, self._new_path(scan.path.parent.name), ("no",)))
        self._write(self.scans[-1])
        self._write_manifest()

    def add_unselected_row(self, scan, answer):
        self.objections += len(self._of(scan.patient)) * (answer == "no")
        scan.side_answers += (answer,)
        self._write_manifest()

    def delete_objection(self, patient):
        """Delete the rows that say no, and keep the patient's others."""
        for scan in self._of(patient):
            scan.is_of_objector = True
            scan.answers = tuple(answer for answer in scan.answers if answer != "no")
            scan.side_answers = tuple(answer for answer in scan.side_answers if answer != "no")
        self._write_manifest()

    def deselect(self, patient):
        for scan in self.consenting_of(patient):
            scan.side_answers += ("yes",)
        self.exclude(patient)

    def roll(self, patients):
        """Drop the oldest patients, and add as many images, as an export of the last twelve months does."""
        self.changes += 1
        oldest = sorted({scan.patient for scan in self.consenting})[:patients]
        dropped = [scan for scan in self.scans if scan.patient in oldest]
        for scan in dropped:
            scan.answers = ()
            self._delete(scan)
        self.add(len(dropped))

    def record_consent(self):
        self.is_by_patient = True
        self._write_manifest()

    def _judge_by_patient(self):
        objectors = self.objectors
        for scan in self.consenting:
            scan.is_of_objector = scan.patient in objectors
            self.changes += scan.is_of_objector
        listed = [scan for scan in self.scans if (scan.answers or scan.side_answers) and scan.colour != BLANK]
        owners = [{other.patient for other in listed if other.colour == scan.colour} for scan in listed]
        reached = {*objectors}
        while linked := [
            patients for patients in owners if len(patients) <= 5 and patients & reached and patients - reached
        ]:
            reached.update(*linked)
        for scan in self.consenting:
            scan.is_copy = scan.patient in reached
            self.changes += scan.is_copy

    def exclude_and_renumber(self, scan):
        """Give the objector's file name to another patient, as an export that numbers its files does."""
        self.exclude(scan.patient)
        if self.manifest:
            self._delete(scan)
        candidates = [other for other in (*self.consenting, *self.failing) if not other.is_excluded]
        *_, heir = (other for other in candidates if other.path.parent == scan.path.parent)
        self._rename(heir, scan.path)
        scan.is_confusable |= heir.is_confusable

    def move(self, scan, *, relabels):
        self.changes += relabels
        self._rename(scan, self._new_path(CLASSES[CLASSES.index(scan.path.parent.name) ^ relabels]))

    def merge(self, patient, into):
        """Find that two patients are one."""
        self.changes += 1
        for scan in self._of(patient):
            scan.patient = into
            scan.has_evident_patient = False
            self._write(scan)
        self._write_manifest()

    # --- What changes no image

    def export(self):
        """Write all files again, with new UIDs, and with the names and pseudonyms of other patients."""
        patients = sorted({scan.patient for scan in self.scans})
        if not self.keeps_pseudonyms:
            self._pseudonyms = dict(zip(patients, self._random.sample(patients, len(patients)), strict=True))
        names = self._random.sample([scan.path.name for scan in self.scans], len(self.scans))
        for scan in self.scans:
            scan.path.unlink()
        for scan, name in zip(self.scans, names, strict=True):
            scan.path = scan.path.with_name(name)
            self._confuse(scan)
            self._write(scan)
        self._write_manifest()

    def chmod(self):
        for scan in self.scans:
            scan.path.chmod(0o640)

    def begin_refill(self):
        """Be an export that has emptied the folder, and has written all but the last files again."""
        self.pending = self._random.sample(self.consenting, 5)
        for scan in self.pending:
            scan.path.unlink()
        self._write_manifest()

    def refill(self):
        if self.pending:
            self._write(self.pending.pop())
            self._write_manifest()

    def go_away(self):
        """Lose the manifest, or else the drive with one class."""
        self.is_away = True
        (self.manifest or self.folder / CLASSES[0]).rename(self.folder.with_name("away"))

    def come_back(self):
        if self.is_away:
            self.folder.with_name("away").rename(self.manifest or self.folder / CLASSES[0])
        self.is_away = False

    # --- Files

    def _of(self, patient):
        return [scan for scan in self.scans if scan.patient == patient]

    def _add(self, colour, patient, label):
        self.additions += 1
        self.scans.append(Scan(colour, patient, self._new_path(label)))
        self._write(self.scans[-1])

    def _delete(self, scan):
        self.scans.remove(scan)
        self.failing = [other for other in self.failing if other is not scan]
        scan.path.unlink()

    def _rename(self, scan, path):
        scan.path = scan.path.rename(path)
        if not self.has_patient_ids:
            for other in self.scans:
                self._confuse(other)
        self._write_manifest()

    def _confuse(self, scan):
        for twin in self.twins(scan):
            scan.is_confusable = twin.is_confusable = True

    def _new_path(self, label):
        return self.folder / label / f"IM{next(self._names):03}{'' if self._is_dicom else '.png'}"

    def _pseudonym(self, scan):
        return self.pseudonym(scan.patient)

    def _write(self, scan):
        pixels = np.full((SIZE, SIZE, 3), (scan.colour, 200 * (scan.colour % 2), 90), np.uint8)
        pixels[-1, -1, 2] += scan.colour != BLANK  # an image of one colour identifies nobody
        if self._is_dicom:
            write_dicom(scan.path, pixels, PatientID=self._pseudonym(scan), Modality="XC")
        else:
            metadata = PngInfo()
            metadata.add_text("Comment", self._pseudonym(scan))
            Image.fromarray(pixels).save(scan.path, pnginfo=metadata)

    def _write_manifest(self):
        if self.is_by_patient:
            self._judge_by_patient()
        rows = [
            f"{scan.path.relative_to(self.folder)},{scan.path.parent.name},{self._pseudonym(scan)},{view},{answer}"
            for scan in self.scans
            if scan not in self.pending
            for view, answers in (("front", scan.answers), ("side", scan.side_answers))
            for answer in answers
        ]
        if self.manifest:
            self.manifest.write_text(
                "\n".join([f"file,label,patient,view,{'consent' if self.is_by_patient else 'remark'}", *rows])
            )
