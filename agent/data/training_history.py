"""The record of which patients and files were used in training, which keeps them out of the test split."""

from __future__ import annotations

import hashlib
import logging
import os
from collections.abc import Iterable, Iterator
from contextlib import suppress
from itertools import chain
from pathlib import Path
from typing import Literal

from pydantic import BaseModel, ConfigDict, ValidationError, field_serializer

from agent.state_folder import StateFolder
from agent.transport.disclosure_ledger import EntryKind
from datavector.data import ImageRecord
from datavector.utils.fs import write_json
from datavector.wire.v1.exchange_pb2 import PolicyInfo

logger = logging.getLogger(__name__)

FINGERPRINT_BYTES = 1 << 14  # the tail of a file, by which a renamed image is recognised
MIN_DISTINCT_BYTES = 16  # a tail with fewer distinct values is padding, and identifies nothing
SEPARATOR = "="  # between a file's name digest and its fingerprint


class TrainingHistory(BaseModel):
    """The history of this hospital's trainings. The attribute names are the keys of the stored file, `taught.json`.

    Attributes:
        images: digests of the patients, file names and file contents that were used for training or validation.
        held_out: the same for the test split.
        unrevoked: the files used since the last complete withdrawal, each as NAME_DIGEST=FINGERPRINT; None if an
            older DataVector wrote the history.
        whole: whether the history is complete; False if the file was damaged, or if a vector was trained in another
            state folder, or by an older DataVector that kept no history.
        trained: SHA-256 of the newest vector.
        samples: digests of the labelled samples, of all splits, that the hospital had when it trained that vector.
        delivered: SHA-256 of the newest vector that the aggregator accepted.
        seed: offset to `training.seed`, which changes whenever the images or settings do.
    """

    model_config = ConfigDict(frozen=True)

    format: Literal["datavector-taught/1"]
    images: frozenset[str] = frozenset()
    held_out: frozenset[str] = frozenset()
    unrevoked: frozenset[str] | None = None
    whole: bool = True
    trained: str = ""
    samples: frozenset[str] = frozenset()
    delivered: str = ""
    seed: int = 0

    @classmethod
    def read(cls, state: StateFolder) -> TrainingHistory:
        """Read the history from a state folder; an empty one if there is none yet.

        A damaged file is logged, and gives an empty history that is marked as incomplete.
        """
        try:
            return cls.model_validate_json(state.training_history.read_bytes())
        except FileNotFoundError:
            return EMPTY
        except ValidationError:
            logger.warning("%s cannot be read and is recreated", state.training_history)
            return EMPTY.model_copy(update={"whole": False})

    @field_serializer("images", "held_out", "unrevoked", "samples")
    def _sorted(self, digests: frozenset[str] | None) -> list[str] | None:
        return digests if digests is None else sorted(digests)

    def write(self, state: StateFolder) -> None:
        write_json(state.training_history, self.model_dump(mode="json"), mode=0o600)

    def contains(self, record: ImageRecord, folder: Path) -> bool:
        """Whether the record's patient, file name or file content was used in training.

        The content matters because a new export may rename both patients and files.

        Args:
            folder: the dataset's root, which file names are relative to, so that the dataset can move.
        """
        return bool(self.images) and not self.images.isdisjoint(_all_digests(record, folder))

    def was_held_out(self, record: ImageRecord, folder: Path) -> bool:
        """Whether the record's patient, file name or file content was in the test split of an earlier training."""
        return bool(self.held_out) and not self.held_out.isdisjoint(_all_digests(record, folder))

    def with_test_split(self, records: Iterable[ImageRecord], folder: Path) -> TrainingHistory:
        digests = {digest for record in records for digest in _all_digests(record, folder)}
        return self.model_copy(update={"held_out": self.held_out | digests})

    def with_samples(self, records: Iterable[ImageRecord], folder: Path) -> TrainingHistory:
        return self.model_copy(update={"samples": frozenset(_sample_digest(record, folder) for record in records)})

    def last_samples(self, records: Iterable[ImageRecord], folder: Path) -> list[ImageRecord]:
        """Return the records of the newest vector, or none if one of them is gone, renamed or relabelled."""
        digests = [(_sample_digest(record, folder), record) for record in records]
        is_complete = self.samples <= {digest for digest, _ in digests}
        return [record for digest, record in digests if digest in self.samples] if is_complete else []

    def has_removed_images(self, records: Iterable[ImageRecord], folder: Path) -> bool:
        """Whether `records` lack an image that was used to train a vector that has not been withdrawn."""
        records = list(records)
        if self.unrevoked is None:
            return not self.images <= {digest for record in records for digest in _identity_digests(record, folder)}
        current_names = {_name_digest(path, folder) for record in records for path in _paths(record)}
        unmatched = set()  # fingerprints of the files that are gone or renamed
        for file in self.unrevoked:
            name, _, fingerprint = file.partition(SEPARATOR)
            if name not in current_names:
                unmatched.add(fingerprint)
        if not unmatched:
            return False
        # A file without a fingerprint cannot be recognised under a new name, so it counts as removed.
        return "" in unmatched or not unmatched <= set(chain.from_iterable(map(_fingerprints, records)))

    def after_training(self, records: Iterable[ImageRecord], folder: Path, sha256: str) -> TrainingHistory:
        """Return the history extended by a training on `records`, which produced the vector `sha256`."""
        digests: set[str] = set()
        files = set()
        for record in records:
            digests.update(_identity_digests(record, folder))
            for path in _paths(record):
                fingerprint = _fingerprint(path)
                files.add(f"{_name_digest(path, folder)}{SEPARATOR}{fingerprint}")
                if fingerprint:
                    digests.add(fingerprint)
        unrevoked = (self.unrevoked or frozenset()) | files
        return self.model_copy(update={"images": self.images | digests, "unrevoked": unrevoked, "trained": sha256})

    def after_withdrawal(self) -> TrainingHistory:
        """Return the history after all vectors were withdrawn."""
        return self.model_copy(update={"unrevoked": frozenset()})


EMPTY = TrainingHistory(format="datavector-taught/1")


def delivered_vectors(state: StateFolder) -> set[str]:
    """Return the SHA-256 of each vector whose arrival the aggregator has confirmed."""
    entries = state.ledger.entries()
    sent = {entry.sha256 for entry in entries if (entry.what, entry.state) == (EntryKind.VECTOR, "sent")}
    return {*sent, TrainingHistory.read(state).delivered} - {""}  # after a lost reply, only the history has it


def has_ever_delivered(state: StateFolder) -> bool:
    """Whether the aggregator has confirmed a vector or an evaluation report of this hospital, withdrawn or not."""
    has_reported = any((entry.what, entry.state) == (EntryKind.EVALUATION, "sent") for entry in state.ledger.entries())
    return has_reported or bool(delivered_vectors(state))


def has_foreign_vector(state: StateFolder, policy: PolicyInfo) -> bool:
    """Whether the aggregator has a vector of this hospital that this state folder has no record of."""
    if not policy.HasField("next_update"):  # an older aggregator says only whether it has one
        return bool(policy.last_sequence) and not (state.training_history.is_file() or state.announcement.is_file())
    if not policy.HasField("last_vector"):
        return False
    trained = TrainingHistory.read(state).trained
    was_sent = (policy.base_digest, policy.last_vector.sha256) in state.ledger.vectors()
    return trained != policy.last_vector.sha256 and not (was_sent and (trained or state.announcement.is_file()))


def _sample_digest(record: ImageRecord, folder: Path) -> str:
    return _digest("\0".join((*_identity_digests(record, folder), *record.labels)))


def _all_digests(record: ImageRecord, folder: Path) -> Iterator[str]:
    return chain(_identity_digests(record, folder), _fingerprints(record))


def _paths(record: ImageRecord) -> Iterable[Path]:
    return dict.fromkeys(path for path, _ in record.image_refs)


def _fingerprints(record: ImageRecord) -> Iterator[str]:
    return filter(None, map(_fingerprint, _paths(record)))


def _fingerprint(path: Path) -> str:
    """Hash a file's tail, which anonymisers leave unchanged. Return "" if it is unreadable or mere padding."""
    with suppress(OSError), path.open("rb") as file:
        size = file.seek(0, os.SEEK_END)
        file.seek(-min(FINGERPRINT_BYTES, size), os.SEEK_END)
        tail = file.read()
        if len(set(tail)) >= MIN_DISTINCT_BYTES:
            return hashlib.sha256(tail).hexdigest()[:16]
    return ""


def _name_digest(path: Path, folder: Path) -> str:
    return _digest(f"file\0{os.path.relpath(path, folder)}")


def _identity_digests(record: ImageRecord, folder: Path) -> Iterator[str]:
    """Yield digests of the record's frames and patient ID. They are unsalted, so a guessed name can be confirmed."""
    for path, frame in record.image_refs:
        yield _digest(f"file\0{os.path.relpath(path, folder)}\0{frame}")
    if record.group:
        yield _digest(f"patient\0{record.group}")


def _digest(name: str) -> str:
    return hashlib.sha256(name.encode(errors="surrogateescape")).hexdigest()[:16]
