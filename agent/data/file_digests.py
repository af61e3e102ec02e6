"""The digests by which the training history recognises a patient whose pixels have changed.

An export with another compression changes every pixel digest. So `taught.json` also has digests of each image's file
name, of its patient ID, and of the last bytes of its file (the *tail*).
"""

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


@dataclass(frozen=True)
class FileDigests:
    """Computes and looks up these digests.

    File names are hashed relative to `folder`, the dataset's root, so that the dataset can be moved.
    """

    folder: Path

    def of(self, records: Sequence[ImageRecord]) -> set[str]:
        """Return all digests. This opens every file."""
        return {*self.names_and_ids(records), *file_tails(records)}

    def names_and_ids(self, records: Sequence[ImageRecord]) -> list[str]:
        return [*self._names(records), *_patients(records)]

    def find(
        self, patients: Iterable[Sequence[ImageRecord]], trained: Set[str], held_out: Set[str]
    ) -> tuple[list[ImageRecord], list[ImageRecord]]:
        """Return the images of the patients who were trained on, and those of the patients who were held out.

        `patients` has one list of images per patient. `trained` and `held_out` are the stored digests of the
        training images and the test images.
        """
        by_role = defaultdict[Role, list[ImageRecord]](list)
        for patient in patients:
            by_role[self.find_role(patient, trained, held_out)] += patient
        return by_role[Role.TRAINED], by_role[Role.HELD_OUT]

    def find_role(self, patient: Sequence[ImageRecord], trained: Set[str], held_out: Set[str]) -> Role:
        """Return whether this patient was trained on, held out for testing, or neither.

        The patient's digests are looked up in `trained` and `held_out`, from the most reliable to the least:

        1. The patient ID, and each tail (a digest of a file's last bytes) that is in only one of the two sets.
        2. The file names. The hospital may have reused a name for another image.
        3. The tails that are in both sets. Different images can share a tail, for example if a scanner prints the same
           text at the bottom of each.
        """
        ids = {*_patients(patient)}
        if not ids.isdisjoint(trained):
            return Role.TRAINED
        tails = file_tails(patient)
        shared_tails = {tail for tail in tails if tail in trained and tail in held_out}
        for digests in (ids | (tails - shared_tails), self._names(patient), shared_tails):
            if not trained.isdisjoint(digests):
                return Role.TRAINED
            if not held_out.isdisjoint(digests):
                return Role.HELD_OUT
        return Role.UNKNOWN

    def _names(self, records: Iterable[ImageRecord]) -> list[str]:
        image_refs = (image_ref for record in records for image_ref in record.image_refs)
        return [short_digest("file", os.path.relpath(path, self.folder), str(frame)) for path, frame in image_refs]


def _patients(records: Iterable[ImageRecord]) -> list[str]:
    return [short_digest("patient", record.group) for record in records if record.group]


def file_tails(records: Iterable[ImageRecord]) -> set[str]:
    return {*map(_tail, {path for record in records for path, _ in record.image_refs})} - {""}


def _tail(path: Path) -> str:
    """Hash the last TAIL_BYTES of a file. Return "" if the file is unreadable, or if those bytes are only padding."""
    with suppress(OSError), path.open("rb") as file:
        size = file.seek(0, os.SEEK_END)
        file.seek(-min(TAIL_BYTES, size), os.SEEK_END)
        tail = file.read()
        if len(set(tail)) >= MIN_DISTINCT_BYTES:
            return hashlib.sha256(tail).hexdigest()[:16]
    return ""
