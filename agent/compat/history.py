"""The digests by which agents up to version 0.19 identify an image in the training history, `taught.json`.

Those agents did not hash pixels. They hashed an image's file name, its patient ID, and the last bytes of its file (the
*tail*). Today's agent still writes these digests, so that an older agent can use the history after a rollback. It reads
them only for images that it cannot recognise by their pixels.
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
# A tail with fewer distinct byte values than this is treated as padding, and is not used to identify its file.
MIN_DISTINCT_BYTES = 16
SEPARATOR = "="  # a stored entry is "<digest of the file's name>=<digest of its last bytes>"


@dataclass(frozen=True)
class LegacyDigests:
    """Computes and looks up the digests that agents up to version 0.19 keep in the training history.

    File names are hashed relative to `folder`, the dataset's root, so that the dataset can be moved.
    """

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
        """Return the images of the patients whom an older agent trained on, and those of the patients it tested on.

        `patients` has one list of images per patient. `trained` and `held_out` are the digests that the older agent
        saved for its training images and its test images.
        """
        by_role = defaultdict[Role, list[ImageRecord]](list)
        for patient in patients:
            by_role[self.find_role(patient, trained, held_out)] += patient
        return by_role[Role.TRAINED], by_role[Role.HELD_OUT]

    def find_role(self, patient: Sequence[ImageRecord], trained: Set[str], held_out: Set[str]) -> Role:
        """Return whether an older agent trained on this patient, held the patient out for testing, or neither.

        The patient's digests are looked up in `trained` and `held_out`, from the most reliable to the least:

        1. The patient ID, and each tail (a digest of a file's last bytes) that is in only one of the two sets.
        2. The file names. The hospital may have reused a name for another image.
        3. The tails that are in both sets. Different images can share a tail, for example if a scanner prints the same
           text at the bottom of each.
        """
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
        """Whether any file that an older agent has trained on is missing from `records`. A renamed file is not missing.

        Args:
            files: one "<name digest>=<tail digest>" entry per training file; None if that agent saved no such list.
            trained: the digests of the training file names and patient IDs. Used only if `files` is None.
        """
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
    """Hash the last TAIL_BYTES of a file. Return "" if the file is unreadable, or if those bytes are only padding."""
    with suppress(OSError), path.open("rb") as file:
        size = file.seek(0, os.SEEK_END)
        file.seek(-min(TAIL_BYTES, size), os.SEEK_END)
        tail = file.read()
        if len(set(tail)) >= MIN_DISTINCT_BYTES:
            return hashlib.sha256(tail).hexdigest()[:16]
    return ""
