"""The record of which patients each upload and each personalised fit has read. `datavector patient show` reads it.

`ConsentGuard` writes it, always before the ledger's entry or the fit. So an upload that the record lacks is one whose
patients are unknown, as those of older agents are.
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
    """Why the record cannot show that a patient was not used."""

    LOST_UPLOADS = "lost uploads"
    NEW_IDS = "new IDs"


class Patient(NamedTuple):
    """An ID that the agent has seen.

    Attributes:
        spellings, images: digests of its spelling keys, and of the pixels of all images that it has had.
        sets: a bit mask of the `PatientRecord.sets` that have it.
    """

    spellings: tuple[str, ...] = ()
    images: tuple[str, ...] = ()
    sets: int = 0


class Work(NamedTuple):
    """That an upload or a fit has read a set of patients, for one use.

    Attributes:
        name: an upload's SHA-256; a personalised model's version, or that of its release if the fit gave no model.
        patients: an index into `PatientRecord.sets`.
        vector: for a fit, the SHA-256 of the vector whose network it contains, or ""; None for an upload.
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
    """The content of `patients.json`. It only grows. Its digests are keyed, so they match those of no other file.

    Attributes:
        ledger_entries: the ledger's length when this was written.
        patients: by the digest of each ID. That of "" stands for all images without one.
        excluded: for those that the data no longer admit, when the agent first saw that.
        sets: a digest of each distinct set of patients. Most work repeats a set, and so adds little to the file.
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
        """Return the patients who have had each image, but no blank or placeholder, which many share."""
        owners = dict[str, list[str]]()
        for digest, patient in self.patients.items():
            for image in patient.images:
                owners.setdefault(image, []).append(digest)
        return {image: digests for image, digests in owners.items() if len(digests) <= MAX_EXPORTS}

    def sets_with(self, digests: Set[str]) -> int:
        """Return the bit mask of the sets that have one of these patients."""
        return reduce(or_, (self.patients[digest].sets for digest in digests if digest in self.patients), 0)

    def uses_by_work(self, sets: int) -> dict[str, list[Use]]:
        """Return the names of the works that hold one of these sets, each with its uses."""
        uses = defaultdict[str, set[Use]](set)
        for work in self.works:
            if sets >> work.patients & 1:
                uses[work.name].add(work.use)
        for work in self.works:
            if work.vector in uses:  # its network keeps the patients who were excluded since
                uses[work.name].add(Use.TRAINING)
        return {name: sorted(uses[name]) for name in uses}

    def add_patients(self, records: Sequence[ImageRecord]) -> bool:
        """Note the IDs and images of all current, identified records. Return whether any is new."""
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
        kept = [(now, now) for earlier, now in recognised if now in earlier]  # these win: an image may have a copy
        if Pseudonyms.of(moved + kept).are_new or (owners and not any(known.values())):
            if not self.works:  # the earlier IDs are of no consequence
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
        """Date the patients who are not among all current records. Return whether that has changed anything."""
        absent = self.patients.keys() - {self.digest(record.group) for record in records}
        has_changed = absent != self.excluded.keys()
        self.excluded = {digest: self.excluded.get(digest) or timestamp() for digest in absent}
        return has_changed

    def count_images_of(self, digests: Set[str], records: Sequence[ImageRecord], pixels: Collection[str] = ()) -> int:
        """Count the records of these patients, under their own IDs or as copies under others.

        Args:
            pixels: the digests of further images of theirs.
        """
        images = {image for image, owners in self.owners().items() if image in pixels or not digests.isdisjoint(owners)}
        return sum(
            self.digest(record.group) in digests or not images.isdisjoint(map(self.digest, record.pixels))
            for record in records
        )

    def add_gap(self, gap: Gap) -> None:
        self.gaps = sorted({*self.gaps, gap})

    def add_work(self, name: str, images: ImageDataset, uses: Mapping[str, Use], vector: str | None = None) -> None:
        """Note that an upload or a fit reads these images. A fit's version replaces the name of its release.

        Args:
            uses: by split.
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
            repeated = (work[:-1], work._replace(name=release_of(name))[:-1])  # apart from their times
            self.works = [*(earlier for earlier in self.works if earlier[:-1] not in repeated), work]


def record_upload(state: StateFolder, message: Message, images: ImageDataset) -> None:
    """Record the patients of an announced vector or of a report. `images` are those of the roster, in their splits."""
    record = PatientRecord.read(state)
    if isinstance(message, VectorInfo):
        record.add_work(message.sha256, images, {"train": Use.TRAINING, "val": Use.TRAINING})
    elif isinstance(message, EvaluationReport) and not message.refusal:
        sha256 = hashlib.sha256(message.SerializeToString(deterministic=True)).hexdigest()
        is_guest = message.HasField("guest")
        if is_guest and sha256 in noise_scales(state.ledger.entries()):  # it is sent again, without any new patients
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
