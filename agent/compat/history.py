"""The digests by which agents up to 0.19 know an image in `taught.json`: its name, its patient, and its file's tail.

They are still written, so that a rollback keeps the history. They are read only for images whose pixels it lacks.
"""

from __future__ import annotations

import hashlib
import os
from collections import defaultdict
from collections.abc import Iterable, Sequence, Set
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path

from agent.data.patient_recognition import Role
from datavector.data import ImageRecord
from datavector.data.image_identity import short_digest

TAIL_BYTES = 1 << 14
MIN_DISTINCT_BYTES = 16  # a tail with fewer distinct values is padding, and identifies nothing
SEPARATOR = "="  # between the digests of a file's name and of its tail


@dataclass(frozen=True)
class LegacyDigests:
    """Names are relative to `folder`, so that the dataset can move."""

    folder: Path

    def of(self, records: Sequence[ImageRecord]) -> set[str]:
        return {*self._names(records), *_patients(records), *_tails(records)}

    def sample(self, record: ImageRecord) -> str:
        return short_digest(*self._names([record]), *_patients([record]), *record.labels)

    def files(self, records: Sequence[ImageRecord]) -> set[str]:
        return {f"{self._file_name(path)}{SEPARATOR}{_tail(path)}" for path in _paths(records)}

    def find(
        self, patients: Iterable[Sequence[ImageRecord]], trained: Set[str], held_out: Set[str]
    ) -> tuple[list[ImageRecord], list[ImageRecord]]:
        """Return the records that were trained on, and those that were held out, without looking at their pixels."""
        by_role = defaultdict[Role, list[ImageRecord]](list)
        for patient in patients:
            by_role[self.find_role(patient, trained, held_out)] += patient
        return by_role[Role.TRAINED], by_role[Role.HELD_OUT]

    def find_role(self, patient: Sequence[ImageRecord], trained: Set[str], held_out: Set[str]) -> Role:
        """Look up a patient's records. A name can pass to another image, and a tail can be a device's banner."""
        ids = {*_patients(patient)}
        if not ids.isdisjoint(trained):
            return Role.TRAINED
        tails = _tails(patient)
        shared_tails = {tail for tail in tails if tail in trained and tail in held_out}
        for digests in (ids | (tails - shared_tails), self._names(patient), shared_tails):
            if not trained.isdisjoint(digests):
                return Role.TRAINED
            if not held_out.isdisjoint(digests):
                return Role.HELD_OUT
        return Role.UNKNOWN

    def lack_any(self, records: Sequence[ImageRecord], files: Set[str] | None, trained: Set[str]) -> bool:
        """Whether the records lack one of `files`; for a history without those, one of the digests `trained`."""
        if files is None:
            return not trained <= {*self._names(records), *_patients(records)}
        names = {*map(self._file_name, _paths(records))}
        missing_tails = {tail for name, _, tail in (file.partition(SEPARATOR) for file in files) if name not in names}
        return bool(missing_tails) and not missing_tails <= _tails(records)

    def _names(self, records: Iterable[ImageRecord]) -> list[str]:
        image_refs = (image_ref for record in records for image_ref in record.image_refs)
        return [short_digest("file", os.path.relpath(path, self.folder), str(frame)) for path, frame in image_refs]

    def _file_name(self, path: Path) -> str:
        return short_digest("file", os.path.relpath(path, self.folder))


def _patients(records: Iterable[ImageRecord]) -> list[str]:
    return [short_digest("patient", record.group) for record in records if record.group]


def _paths(records: Iterable[ImageRecord]) -> set[Path]:
    return {path for record in records for path, _ in record.image_refs}


def _tails(records: Iterable[ImageRecord]) -> set[str]:
    return {*map(_tail, _paths(records))} - {""}


def _tail(path: Path) -> str:
    """Hash a file's tail. Return "" if it is unreadable or mere padding."""
    with suppress(OSError), path.open("rb") as file:
        size = file.seek(0, os.SEEK_END)
        file.seek(-min(TAIL_BYTES, size), os.SEEK_END)
        tail = file.read()
        if len(set(tail)) >= MIN_DISTINCT_BYTES:
            return hashlib.sha256(tail).hexdigest()[:16]
    return ""
