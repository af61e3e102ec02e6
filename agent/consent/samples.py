"""Recognises an image, or a case, in a later index of the hospital's data, without decoding it."""

from __future__ import annotations

import hashlib
import os
from collections import defaultdict, deque
from collections.abc import Callable, Sequence
from functools import cached_property
from pathlib import Path
from typing import NamedTuple

from datavector.data import ImageRecord
from datavector.utils.console import progress

EXCERPT_BYTES = 1 << 14  # read at the start, the middle and the end of a file


class Sample(NamedTuple):
    """An image or a case, as the roster stores it. All fields but `split` are digests.

    Attributes:
        name: of its paths and frames.
        stamp: of its files' sizes and times. While that stays the same, no file is opened.
        content: of excerpts of its files; "" if one cannot be read.
        labels, grouping: of its labels, and of its patient and the data's own split, when the roster was drawn up.
        split: the one that the agent has assigned; "" if the sample is in none.
    """

    name: str
    stamp: str
    content: str
    patient: str
    labels: str
    grouping: str
    split: str


class Listing:
    """A record of the current index, with the digests that a `Sample` has. Its stamp is "" if a file is gone."""

    def __init__(self, record: ImageRecord) -> None:
        self.record = record
        self._paths = [*dict.fromkeys(path for path, _ in record.image_refs)]
        self.name = digest(*(f"{path} {frame}" for path, frame in record.image_refs))
        stamps = [*map(_stamp, self._paths)]
        self.stamp = digest(*stamps) if all(stamps) else ""
        self.patient = digest(record.group)
        self.labels = digest(*record.labels)
        self.grouping = digest(record.group, record.split)

    @cached_property
    def content(self) -> str:
        try:
            return digest(*map(_hash_excerpts, self._paths), *(str(frame) for _, frame in self.record.image_refs))
        except OSError:
            return ""

    def as_sample(self, split: str) -> Sample:
        return Sample(self.name, self.stamp, self.content, self.patient, self.labels, self.grouping, split)


def describe_samples(
    listed: Sequence[ImageRecord], assigned: Sequence[ImageRecord], known: Sequence[Sample]
) -> tuple[Sample, ...]:
    """Describe the `listed` records, with the splits that they have in `assigned`. No `known` file is opened again."""
    splits = {record.image_refs: record.split for record in assigned}
    contents = {(sample.name, sample.stamp): sample.content for sample in known}
    listings = [*map(Listing, listed)]
    for listing in listings:
        if content := contents.get((listing.name, listing.stamp)):
            listing.content = content
    _read_contents(listings)
    return tuple(listing.as_sample(splits.get(listing.record.image_refs, "")) for listing in listings)


def match(samples: Sequence[Sample], listings: Sequence[Listing]) -> list[Listing | None]:
    """Return each sample's listing, or None if it has none. No listing serves two samples.

    Content counts before names: an export that numbers its files gives an objector's name to the next patient.
    """
    matches: list[Listing | None] = [None] * len(samples)

    def pair(key: Callable[[Sample | Listing], object], candidates: Sequence[Listing]) -> list[Listing]:
        """Pair the unmatched samples with the candidates that have the same key, and return the other candidates."""
        by_key = defaultdict[object, deque[Listing]](deque)
        for listing in candidates:
            by_key[key(listing)].append(listing)
        for index, sample in enumerate(samples):
            if matches[index] is None and (same := by_key.get(key(sample))):
                matches[index] = same.popleft()
        return [listing for same in by_key.values() for listing in same]

    others = pair(lambda item: (item.name, item.stamp), listings)  # untouched
    if all(matches):
        return matches
    present = [listing for listing in others if listing.stamp]
    readable = _read_contents(present)
    readable = pair(lambda item: (item.name, item.content), readable)  # written again
    readable = pair(lambda item: (item.content, item.labels), readable)  # renamed
    readable = pair(lambda item: item.content, readable)  # moved to another class
    pair(lambda item: (item.name, item.patient), readable)  # replaced
    pair(
        lambda item: item.name, [listing for listing in present if not listing.content]
    )  # unreadable, but still listed
    return matches


def _read_contents(listings: Sequence[Listing]) -> list[Listing]:
    """Read the excerpts of the listings' files, with a progress bar, and return the listings that have them."""
    readable = []
    with progress("identifying images") as on_progress:
        for done, listing in enumerate(listings, 1):
            if listing.content:
                readable.append(listing)
            on_progress(done, len(listings))
    return readable


def digest(*parts: str) -> str:
    return hashlib.sha256("\0".join(parts).encode(errors="surrogateescape")).hexdigest()[:16]


NO_PATIENT = digest("")


def _stamp(path: Path) -> str:
    try:
        status = path.stat()
    except FileNotFoundError:  # a link whose target is gone
        return ""
    except OSError:
        return "unreadable"
    return f"{status.st_size} {status.st_mtime_ns} {status.st_ctime_ns}"


def _hash_excerpts(path: Path) -> str:
    """The tail alone, which the training history hashes, can be the same for two patients: a device's banner, say."""
    with path.open("rb") as file:
        size = file.seek(0, os.SEEK_END)
        excerpts = hashlib.sha256(str(size).encode())
        for offset in (0, size // 2, max(0, size - EXCERPT_BYTES)):
            file.seek(offset)
            excerpts.update(file.read(EXCERPT_BYTES))
    return excerpts.hexdigest()
