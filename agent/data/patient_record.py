"""Records which patients were used for each upload, and for each fit of a personalised model.

`datavector patient show` reads the record. `ConsentGuard` writes it before an upload enters the ledger (the log of
uploads), and before a fit begins. The ledger may still have uploads that the record lacks, for example from an older
agent. The patients of such an upload are unknown.

Tests: tests/agent/participant/test_patient_show.py, tests/agent/participant/test_erasure.py.
"""

from __future__ import annotations

import hashlib
import logging
import secrets
from collections import defaultdict
from collections.abc import Collection, Mapping, Sequence, Set
from enum import StrEnum
from functools import reduce
from operator import or_
from typing import Literal, NamedTuple

from google.protobuf.message import Message
from pydantic import BaseModel, Field, ValidationError

from agent.data.pseudonyms import Pseudonyms
from agent.data.shared_images import MAX_EXPORTS
from agent.state_folder import StateFolder
from agent.transport.disclosure_ledger import noise_scales, timestamp
from datavector.data import ImageDataset, ImageRecord
from datavector.data.index.patient_lookup import find_spelling_keys
from datavector.release.personalised import release_of
from datavector.utils.fs import atomic_write
from datavector.wire.names import EvaluationReport
from datavector.wire.v1.exchange_pb2 import VectorInfo

logger = logging.getLogger(__name__)

DIGEST_BYTES = 8


class Use(StrEnum):
    """What a patient's images were read for."""

    TRAINING = "training"
    STATISTICS = "feature statistics"
    TEST = "test"


class Gap(StrEnum):
    """A reason why the patient record may be incomplete. It then cannot prove that a patient was never used."""

    LOST_UPLOADS = "lost uploads"
    NEW_IDS = "new IDs"


class Patient(NamedTuple):
    """What the record stores about one patient ID.

    Attributes:
        spellings: digests of the ID's normalised forms. They let a search for `12` find the ID `0012`.
        images: digests of the pixels of all images that have ever had this ID.
        sets: a bit mask. Bit i is set if the patient belongs to `PatientRecord.sets[i]`.
    """

    spellings: tuple[str, ...] = ()
    images: tuple[str, ...] = ()
    sets: int = 0


class Work(NamedTuple):
    """Records that one upload, or one fit of a personalised model, used a set of patients for one purpose.

    Attributes:
        name: for an upload, its SHA-256. For a fit, the personalised model's version, or the release's version if the
            fit gave no model.
        patients: the index of the set of patients in `PatientRecord.sets`.
        vector: None for an upload. For a fit, the SHA-256 of the hospital's vector, if the personalised model contains
            the network that was trained for that vector; otherwise "".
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
    """Which patients each upload and each personalised fit has used, as stored in `patients.json`.

    A patient stays in the record after being excluded. The record's digests are computed with its own random key, so
    they differ from the digests in every other file.

    Attributes:
        ledger_entries: the length of the ledger (the log of uploads) when the record was written. If the ledger is
            shorter now, it has lost entries.
        patients: each patient, keyed by the digest of the ID. The digest of "" stands for all images without an ID.
        excluded: for each patient who is no longer in the usable data, the time when the agent first noticed that.
        sets: a digest of each distinct set of patients that was used. Most uploads use the same set as an earlier one,
            so storing each set once keeps the file small.
    """

    format: Literal["datavector-patients/1"] = "datavector-patients/1"
    key: str = Field(default_factory=lambda: secrets.token_hex(16), pattern="^[0-9a-f]{32}$")
    ledger_entries: int = 0
    gaps: list[Gap] = []
    works: list[Work] = []
    sets: list[str] = []
    patients: dict[str, Patient] = {}
    excluded: dict[str, str] = {}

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
        return record

    def write(self, state: StateFolder) -> None:
        self.ledger_entries = len(state.ledger.entries())
        with atomic_write(state.patients, mode=0o600) as file:
            file.write(self.model_dump_json().encode())

    def digest(self, text: str) -> str:
        content = text.encode(errors="surrogateescape")
        return hashlib.blake2b(content, key=self.key.encode(), digest_size=DIGEST_BYTES).hexdigest()

    def owners(self) -> dict[str, list[str]]:
        """Map each image's digest to the patients who have had that image.

        An image that many patients share is left out, because it is a blank or a placeholder.
        """
        owners = dict[str, list[str]]()
        for digest, patient in self.patients.items():
            for image in patient.images:
                owners.setdefault(image, []).append(digest)
        return {image: digests for image, digests in owners.items() if len(digests) <= MAX_EXPORTS}

    def sets_with(self, digests: Set[str]) -> int:
        """Return a bit mask of the entries in `sets` that contain at least one of the patients with these digests."""
        return reduce(or_, (self.patients[digest].sets for digest in digests if digest in self.patients), 0)

    def uses_by_work(self, sets: int) -> dict[str, list[Use]]:
        """Find the uploads and personalised-model fits that used certain sets of patients.

        `sets` is a bit mask over `self.sets`. Return a map from the name of each such upload or fit to what it used the
        patients for.
        """
        uses = defaultdict[str, set[Use]](set)
        for work in self.works:
            if sets >> work.patients & 1:
                uses[work.name].add(work.use)
        for work in self.works:
            # A personalised model may contain the network that was trained for one of the hospital's vectors. The model
            # then counts as trained on all of that vector's patients, even those who were excluded before the fit.
            if work.vector in uses:
                uses[work.name].add(Use.TRAINING)
        return {name: sorted(uses[name]) for name in uses}

    def add_patients(self, records: Sequence[ImageRecord]) -> bool:
        """Add the patient IDs and pixel digests of `records`, which must be all of the hospital's current records.

        Return whether any ID or image was new.
        """
        images = defaultdict[str, set[str]](set)
        for record in records:
            if record.group:
                images[record.group].update(map(self.digest, record.pixels))
        digests = {name: self.digest(name) for name in images}
        known = {name: self.patients.get(digest) for name, digest in digests.items()}
        changed = {name for name, patient in known.items() if not (patient and images[name] <= {*patient.images})}
        if not changed:
            return False
        owners = self.owners()
        recognised = [(owners[image], digests[name]) for name in images for image in images[name] if image in owners]
        moved = sorted((earlier[0], now) for earlier, now in recognised if now not in earlier)
        # One (earlier ID, current ID) pair for each known image whose patient ID is unchanged. These pairs come last
        # below, so they override `moved`: an image that also appears under another ID may be just a duplicate.
        kept = [(now, now) for earlier, now in recognised if now in earlier]
        if Pseudonyms.of(moved + kept).are_new or (owners and not any(known.values())):
            if not self.works:  # no upload or fit has used the earlier IDs, so they can be forgotten
                self.patients.clear()
                return self.add_patients(records)
            self.add_gap(Gap.NEW_IDS)
        for name, keys in find_spelling_keys(record for record in records if record.group in changed).items():
            patient = known[name] or Patient()
            spellings = sorted({*patient.spellings, *map(self.digest, keys)})
            all_images = sorted({*patient.images, *images[name]})
            self.patients[digests[name]] = Patient(tuple(spellings), tuple(all_images), patient.sets)
        return True

    def note_exclusions(self, records: Sequence[ImageRecord]) -> bool:
        """Record when each known patient was first found to be missing from the data.

        `records` must be all of the hospital's current records. Return whether the set of missing patients has changed.
        """
        absent = self.patients.keys() - {self.digest(record.group) for record in records}
        has_changed = absent != self.excluded.keys()
        self.excluded = {digest: self.excluded.get(digest) or timestamp() for digest in absent}
        return has_changed

    def count_images_of(self, digests: Set[str], records: Sequence[ImageRecord], pixels: Collection[str] = ()) -> int:
        """Count the records that belong to certain patients, or that contain a copy of one of their images.

        `digests` are the digests of those patients' IDs.

        Args:
            pixels: the digests of further images that are known to belong to these patients.
        """
        images = {image for image, owners in self.owners().items() if image in pixels or not digests.isdisjoint(owners)}
        return sum(
            self.digest(record.group) in digests or not images.isdisjoint(map(self.digest, record.pixels))
            for record in records
        )

    def add_gap(self, gap: Gap) -> None:
        self.gaps = sorted({*self.gaps, gap})

    def add_work(self, name: str, images: ImageDataset, uses: Mapping[str, Use], vector: str | None = None) -> None:
        """Record that the upload or fit called `name` uses the patients of `images`.

        A personalised model's fit is recorded twice. Before the fit, `name` is the version of the release that it
        starts from. Afterwards, `name` is the fitted model's version, and that entry replaces the first.

        Args:
            uses: maps each split that is read to its purpose, for example `{"train": Use.TRAINING}`.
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
            # The new entry replaces an identical earlier entry, and a fit's preliminary entry under the release's
            # version. `[:-1]` leaves the timestamp out of the comparison.
            repeated = (work[:-1], work._replace(name=release_of(name))[:-1])
            self.works = [*(earlier for earlier in self.works if earlier[:-1] not in repeated), work]


def record_upload(state: StateFolder, message: Message, images: ImageDataset) -> None:
    """Record which patients were used for `message`, before it is sent.

    `message` announces a vector, or is an evaluation report. `images` are the images in use, with their splits.
    """
    record = PatientRecord.read(state)
    if isinstance(message, VectorInfo):
        record.add_work(message.sha256, images, {"train": Use.TRAINING, "val": Use.TRAINING})
    elif isinstance(message, EvaluationReport) and not message.refusal:
        sha256 = hashlib.sha256(message.SerializeToString(deterministic=True)).hexdigest()
        is_guest = message.HasField("guest")
        # The ledger already has this differentially private report, so it is only being sent again. It was computed
        # from the patients of that time, so do not record the current patients for it.
        if is_guest and sha256 in noise_scales(state.ledger.entries()):
            return
        uses = {"test" if len(images.subset("test")) else "val": Use.TEST}
        if is_guest or message.HasField("sums"):
            uses["train"] = Use.STATISTICS
        record.add_work(sha256, images, uses)
    record.write(state)


def record_lost_uploads(state: StateFolder) -> None:
    record = PatientRecord.read(state)
    record.add_gap(Gap.LOST_UPLOADS)
    record.write(state)
