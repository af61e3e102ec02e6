"""Keeps track of whose images were used for each upload and each personalised model, and of who is erased.

`ConsentGuard` writes `patients.json` before an upload or a fit begins, and `patient erase` adds exclusions. The
patients of an upload that the file lacks are unknown. If it lacks the exclusions of an erasure, no image may be used.

Tests: tests/agent/participant/test_patient_show.py, tests/agent/participant/test_erasure.py.
"""

import hashlib
import logging
import secrets
from collections import defaultdict
from collections.abc import Iterator, Mapping, Sequence, Set
from contextlib import AbstractContextManager, contextmanager
from dataclasses import replace
from enum import StrEnum
from functools import reduce
from operator import or_
from typing import Literal, NamedTuple

from google.protobuf.message import Message
from pydantic import BaseModel, ConfigDict, Field, ValidationError

from agent.data.pseudonyms import Pseudonyms
from agent.patient.exclusion import Exclusion, Export, Person, identify_copies
from agent.patient.request import OTHER_PERSON, UNKNOWN_ID, ErasureRequest, read_erasures
from agent.state_folder import StateFolder
from agent.transport.disclosure_ledger import timestamp
from datavector.data import ImageDataset, ImageRecord
from datavector.data.image_identity import MAX_EXPORTS
from datavector.data.index.dicom_headers import read_headers
from datavector.data.index.patient_ids import HASHED_ID
from datavector.data.patient_identity import id_keys
from datavector.errors import DataVectorError
from datavector.release.personalised import release_of
from datavector.utils.console import format_count
from datavector.utils.disk_reserve import RESERVE_BYTES, ensure_reserve
from datavector.utils.fs import atomic_write, locked
from datavector.wire.names import EvaluationReport
from datavector.wire.v1.exchange_pb2 import VectorInfo

logger = logging.getLogger(__name__)

DIGEST_BYTES = 8


class ErasureForgotten(DataVectorError):
    """The state folder does not know whom an erasure has excluded."""


class Use(StrEnum):
    """What a patient's images were read for."""

    TRAINING = "training"
    STATISTICS = "feature statistics"  # up to 0.22
    TEST = "test"


class Gap(StrEnum):
    """A reason why `patients.json` may be incomplete, and so cannot prove that a patient's images were never used."""

    LOST_UPLOADS = "lost uploads"
    NEW_IDS = "new IDs"


class Patient(NamedTuple):
    """The entry for one patient ID in `patients.json`.

    Attributes:
        spellings: digests of the ID's normalised forms. They let a search for `12` find the ID `0012`.
        images: the pixel digests of all images that were ever listed under this ID.
        sets: a bit mask that tells which uploads and personalised models used this patient. Each of those uses a set of
            patients, such as the training split. Bit i is 1 if this patient is in the set `PatientRecord.sets[i]`.
    """

    spellings: tuple[str, ...] = ()
    images: tuple[str, ...] = ()
    sets: int = 0


class Work(NamedTuple):
    """Records that an upload or a "fit" has used the patients of one split. A fit personalises a model to a hospital.

    Attributes:
        name: the upload's SHA-256, or the personalised model's version. If a fit gave no model, this is the version of
            the release that it started from.
        patients: the set of patients in that split, as an index into `PatientRecord.sets`.
        vector: None for an upload. A fit may build on the hospital's own fine-tuned weights: this is the SHA-256 of
            their vector, or "" if the fit had no such weights.
    """

    name: str
    use: Use
    patients: int
    vector: str | None
    time: str

    @property
    def is_fit(self) -> bool:
        return self.vector is not None


class PatientRecord(BaseModel):
    """The contents of `patients.json`: which patients were used for each upload and each personalised model.

    Patient IDs and images are stored as digests. These are salted with the random `key`, so they cannot be matched with
    the digests in other files. A patient stays listed after being excluded from the data.

    Attributes:
        ledger_entries: the length of the ledger (the log of uploads) when this file was written. If the ledger is
            shorter now, it has lost entries.
        patients: each patient, by the digest of the ID. The digest of "" stands for all images without an ID.
        absent: for each patient who is no longer in the usable data, the time when the agent first noticed that.
        anchors: an image of each patient, with the ID that it had last. They show when an export has new IDs.
        erasures: the names of the requests whose patients are in `exclusions`, unless they are readmitted.
        sets: a digest of each distinct set of patients that was used together, such as a training split. Most uploads
            use the same set, so storing each set once keeps the file small.
    """

    model_config = ConfigDict(serialize_by_alias=True)

    format: Literal["datavector-patients/1"] = "datavector-patients/1"
    key: str = Field(default_factory=lambda: secrets.token_hex(16), pattern="^[0-9a-f]{32}$")
    ledger_entries: int = 0
    gaps: list[Gap] = []
    works: list[Work] = []
    sets: list[str] = []
    patients: dict[str, Patient] = {}
    absent: dict[str, str] = Field(default={}, alias="excluded")
    anchors: dict[str, str] = {}
    erasures: set[str] = set()
    exclusions: list[Exclusion] = []

    @classmethod
    def read(cls, state: StateFolder) -> PatientRecord:
        try:
            record = cls.model_validate_json(state.patients.read_bytes())
        except FileNotFoundError:
            return cls()
        except ValidationError:
            logger.warning("%s cannot be read, so the patients of earlier uploads are unknown", state.patients)
            return cls()
        if len(state.ledger.entries()) < record.ledger_entries:
            record.add_gap(Gap.LOST_UPLOADS)
        if "erasures" not in record.model_fields_set:
            record._upgrade(read_erasures(state.ledger))
        return record

    def _upgrade(self, requests: Sequence[ErasureRequest]) -> None:
        """Add what 0.22 did not store. A request is left out if this file seems to have another key than it had."""
        for image, owners in self.owners().items():
            if present := [owner for owner in owners if owner not in self.absent]:
                self.anchors[image] = present[-1]
        for request in requests:
            is_unknown = not request.has_uploads or UNKNOWN_ID in request.options
            if request.patients & self.patients.keys() or (request.patients and is_unknown):
                self.erasures.add(request.name)
                for digest in request.patients:
                    spellings, images, _ = self.patients.get(digest, Patient())
                    exclusion = Exclusion(erasure=request.name, named={digest}, ids={digest}, images={*images})
                    exclusion.spellings.update(() if OTHER_PERSON in request.options else spellings)
                    self.exclusions.append(exclusion)

    def write(self, state: StateFolder) -> None:
        self.ledger_entries = len(state.ledger.entries())
        with atomic_write(state.patients, mode=0o600) as file:
            file.write(self.model_dump_json().encode())

    def forgotten(self, requests: Sequence[ErasureRequest]) -> list[ErasureRequest]:
        return [request for request in requests if request.name not in self.erasures]

    def require_exclusions(self, state: StateFolder) -> None:
        """Raise ErasureForgotten unless this record has the patients of every erasure."""
        for request in self.forgotten(read_erasures(state.ledger)):
            raise ErasureForgotten(
                f"no image is used, as the agent does not know the patients of {request} of {request.requested[:10]}",
                remedy=f"restore a newer {state.patients.name}; or look them up in your files, and give all their IDs "
                f"to `datavector patient erase --repeat {request.name}`",
            )

    def without_erased(self, images: ImageDataset) -> ImageDataset:
        """Return all of the hospital's identified images but those of erased patients."""
        if not self.exclusions:
            return images
        export = self.add_patients([*images.records, *identify_copies(images)])
        people = {person for exclusion in self.exclusions for person in export.find(exclusion)}
        erased = {record for person in people for record in person.records}.intersection(images.records)
        notes = [f"Not used: {format_count(len(erased), images.classes.unit)} of erased patients."] * bool(erased)
        return replace(
            images, records=[record for record in images if record not in erased], notes=[*images.notes, *notes]
        )

    def erased_images(self, erasures: Set[str]) -> set[str]:
        return set[str]().union(*(exclusion.images for exclusion in self.exclusions if exclusion.erasure in erasures))

    def digest(self, text: str) -> str:
        content = text.encode(errors="surrogateescape")
        return hashlib.blake2b(content, key=self.key.encode(), digest_size=DIGEST_BYTES).hexdigest()

    def owners(self) -> dict[str, list[str]]:
        """Map each image's digest to the digests of the patient IDs under which it was ever listed.

        An image with more than MAX_EXPORTS IDs is left out, because it is probably a blank or a placeholder.
        """
        owners = dict[str, list[str]]()
        for digest, patient in self.patients.items():
            for image in patient.images:
                owners.setdefault(image, []).append(digest)
        return {image: digests for image, digests in owners.items() if len(digests) <= MAX_EXPORTS}

    def sets_with(self, digests: Set[str]) -> int:
        """Return a bit mask in which bit i is 1 if the patient set `self.sets[i]` has an ID digest from `digests`."""
        return reduce(or_, (self.patients[digest].sets for digest in digests if digest in self.patients), 0)

    def uses_by_work(self, sets: int) -> dict[str, list[Use]]:
        """Return what certain patients were used for, such as training or test, in each upload or personalised model.

        `sets` selects the patients: pass the bit mask that `sets_with` returns for their IDs.
        """
        uses = defaultdict[str, set[Use]](set)
        for work in self.works:
            if sets >> work.patients & 1:
                uses[work.name].add(work.use)
        for work in self.works:
            # A personalised model may build on the hospital's own fine-tuned weights, which `work.vector` names. The
            # patients that those weights were trained on then count as training patients of the model too.
            if work.vector in uses:
                uses[work.name].add(Use.TRAINING)
        return {name: sorted(uses[name]) for name in uses}

    def add_patients(self, records: Sequence[ImageRecord]) -> Export:
        """Store the IDs and pixels of all of the hospital's current images, and follow the erased patients in them."""
        by_name = dict[object, Person]()
        for record in records:
            person = by_name.setdefault(record.group or record.path, Person(record.group and self.digest(record.group)))
            person.records.append(record)
            images = zip(record.ids, record.image_refs, strict=True)
            person.images |= {self.digest(image.pixels): image_ref for image, image_ref in images if image.pixels}
        named = [person for person in by_name.values() if person.id]
        files = {person.records[0].group: person.records[0].path for person in named if person.id not in self.patients}
        new_keys = {name: {*id_keys(name)} for name in files}
        for header in read_headers(files[name] for name in files if HASHED_ID.fullmatch(name)).values():
            new_keys.get(header.patient, set()).update(header.patient_keys)
        for person in named:
            keys = new_keys.get(person.records[0].group)
            person.spellings = self.patients[person.id].spellings if keys is None else sorted(map(self.digest, keys))
        export = Export([*by_name.values()])
        self._follow_ids(named, export)
        for person in named:
            patient = self.patients.get(person.id) or Patient(tuple(person.spellings))
            self.patients[person.id] = patient._replace(images=tuple(sorted({*patient.images, *person.images})))
        for exclusion in self.exclusions:
            export.find(exclusion)
        return export

    def _follow_ids(self, people: Sequence[Person], export: Export) -> None:
        """Notice if the export has given out IDs anew. Erased patients are then found by their pixels alone."""
        unique = {image: owners[0].id for image, owners in export.by_image.items() if len(owners) == 1 and owners[0].id}
        ids = Pseudonyms.of((self.anchors[image], now) for image, now in unique.items() if image in self.anchors)
        are_all_unknown = people and self.anchors and not any(person.id in self.patients for person in people)
        if ids.are_new or are_all_unknown:
            self.anchors.clear()
            if self.works:
                self.add_gap(Gap.NEW_IDS)
            else:  # nothing was computed under the earlier IDs
                self.patients.clear()
                self.absent.clear()
        for exclusion in self.exclusions if ids.are_new else ():
            if ids.have_most_changed:
                exclusion.ids, exclusion.spellings = set(), set()
            else:
                exclusion.release(export.named({new for old, new in ids.followed.items() if old != new}))
        self.anchors |= {image: now for image, now in unique.items() if image in self.anchors}
        chosen = {now: image for image, now in sorted(unique.items())}
        self.anchors |= {image: now for now, image in chosen.items()}

    def note_absences(self, records: Sequence[ImageRecord]) -> None:
        """Note who is missing from `records`, which are all of the hospital's current images."""
        now = timestamp()
        absent = self.patients.keys() - {self.digest(record.group) for record in records}
        self.absent = {digest: self.absent.get(digest) or now for digest in absent}

    def add_gap(self, gap: Gap) -> None:
        self.gaps = sorted({*self.gaps, gap})

    def add_work(self, name: str, images: ImageDataset, uses: Mapping[str, Use], vector: str | None = None) -> None:
        """Note that the upload or personalised model called `name` uses the patients of `images`.

        Args:
            name: the upload's SHA-256, or the personalised model's version. While that version is not known yet, pass
                the version of the release being personalised. A later call with the final version replaces that entry.
            uses: maps each split that is read to its purpose, for example `{"train": Use.TRAINING}`.
            vector: None for an upload. For a personalised model, the SHA-256 of the hospital's own vector if the model
                may build on it, and "" if not.
        """
        for split, use in uses.items():
            if not (members := {self.digest(record.group) for record in images.subset(split) if record.pixels}):
                continue
            digest = self.digest("".join(sorted(members)))
            if digest not in self.sets:
                for member in members:
                    patient = self.patients.get(member, Patient())
                    self.patients[member] = patient._replace(sets=patient.sets | 1 << len(self.sets))
                self.sets.append(digest)
            work = Work(name, use, self.sets.index(digest), vector, timestamp())
            # Drop earlier entries for the same work. A personalised model may already have one under the name of the
            # release that it started from (`release_of`). `[:-1]` ignores the timestamp.
            repeated = (work[:-1], work._replace(name=release_of(name))[:-1])
            self.works = [*(earlier for earlier in self.works if earlier[:-1] not in repeated), work]


def locked_record(state: StateFolder) -> AbstractContextManager[None]:
    """Keep other processes from changing the record, since none may undo an exclusion."""
    return locked(state.patients_lock)


@contextmanager
def editing_record(state: StateFolder) -> Iterator[PatientRecord]:
    """Yield the record, and write it if the block changes it."""
    with locked_record(state):
        record = PatientRecord.read(state)
        before = record.model_dump()
        yield record
        if record.model_dump() != before:
            record.write(state)
            ensure_reserve(state.root, RESERVE_BYTES * (2 + state.patients.stat().st_size // RESERVE_BYTES))


def record_upload(record: PatientRecord, message: Message, images: ImageDataset) -> None:
    """Note which patients of `images` were used for a vector's announcement or an evaluation report."""
    if isinstance(message, VectorInfo):
        record.add_work(message.sha256, images, {"train": Use.TRAINING, "val": Use.TRAINING})
    elif isinstance(message, EvaluationReport) and not message.refusal:
        sha256 = hashlib.sha256(message.SerializeToString(deterministic=True)).hexdigest()
        record.add_work(sha256, images, {"test" if len(images.subset("test")) else "val": Use.TEST})


def record_lost_uploads(state: StateFolder) -> None:
    with editing_record(state) as record:
        record.add_gap(Gap.LOST_UPLOADS)
