"""Keeps track of whose images were used for each upload, and for each model personalised to this hospital.

`ConsentGuard` writes this to `patients.json` before the upload or the personalisation begins. `datavector patient show`
reads it. The patients of an upload that the file lacks are unknown.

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
from agent.state_folder import StateFolder
from agent.transport.disclosure_ledger import timestamp
from datavector.data import ImageDataset, ImageRecord
from datavector.data.image_identity import MAX_EXPORTS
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
        excluded: for each patient who is no longer in the usable data, the time when the agent first noticed that.
        sets: a digest of each distinct set of patients that was used together, such as a training split. Most uploads
            use the same set, so storing each set once keeps the file small.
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

    def add_patients(self, records: Sequence[ImageRecord]) -> bool:
        """Store the patient IDs and pixel digests of `records`, and return whether any of them was new.

        `records` must list all of the hospital's current images. A list of only the new patients would look as if the
        hospital had changed all its IDs.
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
        # `moved` and `kept` hold (earlier ID, current ID) pairs for known images. `Pseudonyms.of` uses the last pair
        # for each earlier ID. So put `kept` last, or a copy of an image under another ID would look like a changed ID.
        kept = [(now, now) for earlier, now in recognised if now in earlier]
        if Pseudonyms.of(moved + kept).are_new or (owners and not any(known.values())):
            if not self.works:  # nothing was computed under the earlier IDs, so they can be forgotten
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
        """Set `excluded` to the known patients who are missing from `records`, with the time each was first missed.

        `records` must list all of the hospital's current images. Return whether the set of missing patients has
        changed.
        """
        absent = self.patients.keys() - {self.digest(record.group) for record in records}
        has_changed = absent != self.excluded.keys()
        self.excluded = {digest: self.excluded.get(digest) or timestamp() for digest in absent}
        return has_changed

    def count_images_of(self, digests: Set[str], records: Sequence[ImageRecord], pixels: Collection[str] = ()) -> int:
        """Count the `records` that belong to certain patients, or that contain a copy of one of their images.

        Args:
            digests: the digests of these patients' IDs.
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


def record_upload(state: StateFolder, message: Message, images: ImageDataset) -> None:
    """Note in `patients.json` which patients of `images` were used to compute `message`. Call this before sending it.

    `message` is a vector's metadata or an evaluation report.
    """
    record = PatientRecord.read(state)
    if isinstance(message, VectorInfo):
        record.add_work(message.sha256, images, {"train": Use.TRAINING, "val": Use.TRAINING})
    elif isinstance(message, EvaluationReport) and not message.refusal:
        sha256 = hashlib.sha256(message.SerializeToString(deterministic=True)).hexdigest()
        record.add_work(sha256, images, {"test" if len(images.subset("test")) else "val": Use.TEST})
    record.write(state)


def record_lost_uploads(state: StateFolder) -> None:
    record = PatientRecord.read(state)
    record.add_gap(Gap.LOST_UPLOADS)
    record.write(state)
