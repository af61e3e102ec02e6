"""Records which patients were used for each upload, and for each fit of a personalised model.

`datavector patient show` reads the record. `ConsentGuard` writes it, always before the upload enters the ledger or the
fit begins. So if the ledger has an upload that the record lacks, as it does for uploads of older agents, that upload's
patients are unknown.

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
    """A reason why the record may be incomplete, so that it cannot prove that a patient was never used."""

    LOST_UPLOADS = "lost uploads"
    NEW_IDS = "new IDs"


class Patient(NamedTuple):
    """What the record stores about one patient ID.

    Attributes:
        spellings: digests of the ID's normalised forms, by which it is found in another spelling (`0012`, `12`).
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
        vector: None for an upload. For a fit, the SHA-256 of the vector whose network the model contains, or "".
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

    The record keeps a patient who has been excluded. Its digests are computed with a random key of its own, so they
    differ from the digests in every other file.

    Attributes:
        ledger_entries: the number of ledger entries when the record was written. A shorter ledger has lost uploads.
        patients: each patient, keyed by the digest of the ID. The digest of "" stands for all images without an ID.
        excluded: for each patient who is no longer in the admitted data, the time when the agent first noticed that.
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
        """Find the uploads and fits that used any patient set in the bit mask `sets`.

        Return the name of each, with what it used the patients for.
        """
        uses = defaultdict[str, set[Use]](set)
        for work in self.works:
            if sets >> work.patients & 1:
                uses[work.name].add(work.use)
        for work in self.works:
            # A personalised model that contains a vector's network counts as trained on that vector's patients, even on
            # those who were excluded before the fit.
            if work.vector in uses:
                uses[work.name].add(Use.TRAINING)
        return {name: sorted(uses[name]) for name in uses}

    def add_patients(self, records: Sequence[ImageRecord]) -> bool:
        """Add the patient IDs and pixel digests of `records`, which are all current records.

        Return whether any is new.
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
        # Recognised images that still have their earlier ID. They override `moved` below, because an image under
        # another ID may be just a duplicate.
        kept = [(now, now) for earlier, now in recognised if now in earlier]
        if Pseudonyms.of(moved + kept).are_new or (owners and not any(known.values())):
            if not self.works:  # nothing has used the earlier IDs yet, so they can simply be forgotten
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
        """Record the time at which each known patient was first missing from `records`, which are all current records.

        Return whether the set of missing patients has changed.
        """
        absent = self.patients.keys() - {self.digest(record.group) for record in records}
        has_changed = absent != self.excluded.keys()
        self.excluded = {digest: self.excluded.get(digest) or timestamp() for digest in absent}
        return has_changed

    def count_images_of(self, digests: Set[str], records: Sequence[ImageRecord], pixels: Collection[str] = ()) -> int:
        """Count the records that belong to the patients with these ID digests, or that duplicate one of their images.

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

        A fit is first recorded under its release's version. Recording it under the fitted model's version replaces that
        first entry.

        Args:
            uses: for each split that the work reads, what it uses the split for.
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
            # The earlier entries that this one replaces. The slice drops the time, which must not be compared.
            repeated = (work[:-1], work._replace(name=release_of(name))[:-1])
            self.works = [*(earlier for earlier in self.works if earlier[:-1] not in repeated), work]


def record_upload(state: StateFolder, message: Message, images: ImageDataset) -> None:
    """Record the patients behind a vector's announcement or an evaluation report, before `message` is sent.

    `images` are the roster's images, with their splits.
    """
    record = PatientRecord.read(state)
    if isinstance(message, VectorInfo):
        record.add_work(message.sha256, images, {"train": Use.TRAINING, "val": Use.TRAINING})
    elif isinstance(message, EvaluationReport) and not message.refusal:
        sha256 = hashlib.sha256(message.SerializeToString(deterministic=True)).hexdigest()
        is_guest = message.HasField("guest")
        # A guest is sending a stored report again. It was computed earlier, so the current patients are not in it.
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
