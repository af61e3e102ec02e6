"""Finds the roster's images, or cases, in a later index of the hospital's data."""

from __future__ import annotations

from collections import Counter, defaultdict, deque
from collections.abc import Callable, Sequence, Set
from dataclasses import replace
from operator import attrgetter
from typing import NamedTuple

from agent.data.patient_recognition import are_new_pseudonyms
from datavector.data import ImageId, ImageRecord
from datavector.data.image_identity import path_digest, short_digest

NO_PATIENT = short_digest("")


class Sample(NamedTuple):
    """An image or a case, as the roster stores it. Names, patients and labels are digests.

    Attributes:
        images: the `ImageId.pixels` and `ImageId.rendering` of each, in the order in which they are trained on.
        files, patient: as last seen. They tell equal images apart, and stand in for pixels that cannot be read.
        labels, listed_split: as the data had them when the roster was drawn up.
        split: the one that the agent has assigned; "" if the sample is in none.
        copies: how many records of the data had these pixels when they were last seen.
        is_edited: whether an image decodes differently than when the roster was drawn up.
    """

    images: tuple[tuple[str, str], ...]
    files: tuple[str, ...]
    patient: str
    labels: str
    listed_split: str
    split: str = ""
    copies: int = 1
    is_edited: bool = False

    @property
    def pixels(self) -> tuple[str, ...]:
        """As `ImageRecord.pixels`. It is empty if the agent has never read the sample."""
        return tuple(sorted(pixels for pixels, _ in self.images if pixels))

    @property
    def content(self) -> tuple[str, ...]:
        """The same with "" for each unread image."""
        return tuple(sorted(pixels for pixels, _ in self.images))

    @property
    def names(self) -> tuple[str, ...]:
        return tuple(sorted(self.files))


class Listing(NamedTuple):
    """An identified record of the current index, and the sample that it would be."""

    record: ImageRecord
    sample: Sample


def list_records(records: Sequence[ImageRecord]) -> list[Listing]:
    copies = Counter(record.pixels for record in records)
    return [Listing(record, _describe(record, copies[record.pixels])) for record in records]


def _describe(record: ImageRecord, copies: int) -> Sample:
    return Sample(
        images=tuple((image.pixels, image.rendering) for image in record.ids),
        files=tuple(path_digest(path) for path, _ in record.image_refs),
        patient=short_digest(record.group),
        labels=short_digest(*record.labels),
        listed_split=record.split,
        copies=copies,
    )


class Matching:
    """Pairs samples with listings, one to one. A sample that stays ambiguous gets none.

    Pixels count before names and patients: an export that numbers these gives an objector's to the next patient.

    Attributes:
        listings: of each sample, or None.
        has_moved_files: whether an image was found under another name.
        has_new_pseudonyms: whether the patients' IDs were given out anew.
    """

    def __init__(self, samples: Sequence[Sample], listings: Sequence[Listing]) -> None:
        self.samples = samples
        self.listings: list[Listing | None] = [None] * len(samples)
        self._free = dict(enumerate(listings))
        self._current_ids = dict[str, str]()
        self.has_new_pseudonyms = False

        # 1. Images without a twin, which also show what has become of their patients' IDs.
        self._pair(("content",), lambda sample, listing: sample.copies == listing.sample.copies == 1)
        pairs = [(sample, listing.sample) for sample, listing in zip(samples, self.listings, strict=True) if listing]
        self.has_moved_files = any({*old.files} != {*new.files} for old, new in pairs)
        self._current_ids = {old.patient: new.patient for old, new in pairs if old.patient != NO_PATIENT}
        self.has_new_pseudonyms = are_new_pseudonyms(self._current_ids)
        # 2. Equal images. If one has gone, another must not take its place.
        self._pair(("content", "patient", "names"), self._is_same_patient)
        self._pair(("content", "patient"), lambda sample, _: sample.patient != NO_PATIENT)
        self._pair(("content", "labels"), _has_all_copies)
        self._pair(("content",), _has_all_copies)
        # 3. Files that cannot be read now, or could not before.
        self._pair(("names",), self._can_stand_in)

    @property
    def missing(self) -> list[Sample]:
        """The samples without a listing, but none that the agent has never read."""
        pairs = zip(self.samples, self.listings, strict=True)
        return [sample for sample, listing in pairs if listing is None and sample.pixels]

    def count_missing_files(self) -> int:
        """Return the fewest further files with which no sample would be missing. One twin leaves all in doubt."""
        copies = {listing.sample.content: listing.sample.copies for listing in self._free.values()}
        missing = self.missing
        twins = {
            sample.content: sample.copies - copies[sample.content] for sample in missing if sample.content in copies
        }
        return sum(twins.values()) + len({sample.files for sample in missing if sample.content not in twins})

    def _pair(self, fields: Sequence[str], accepts: Callable[[Sample, Listing], bool]) -> None:
        """Pair the remaining samples and listings that agree in these fields."""
        remaining = [position for position, listing in enumerate(self.listings) if listing is None]
        if not remaining:
            return
        key = attrgetter(*fields)
        candidates = defaultdict[object, deque[int]](deque)
        for number, listing in self._free.items():
            if listing.sample.pixels or "content" not in fields:
                candidates[key(listing.sample)].append(number)
        for position in remaining:
            sample = self._with_current_id(self.samples[position])
            numbers = candidates.get(key(sample))
            if numbers and accepts(sample, self._free[numbers[0]]):
                self.listings[position] = self._free.pop(numbers.popleft())

    def _with_current_id(self, sample: Sample) -> Sample:
        patient = self._current_ids.get(sample.patient, "" if self.has_new_pseudonyms else sample.patient)
        return sample if patient == sample.patient else sample._replace(patient=patient)

    def _is_same_patient(self, sample: Sample, listing: Listing) -> bool:
        """Whether the files with the sample's names are still its patient's."""
        if listing.sample.patient == NO_PATIENT:
            return not self.has_moved_files
        return listing.sample.patient == sample.patient

    def _can_stand_in(self, sample: Sample, listing: Listing) -> bool:
        """Whether no file that was read both then and now has other pixels."""
        then, now = (
            {(file, pixels) for file, (pixels, _) in zip(version.files, version.images, strict=True)}
            for version in (sample, listing.sample)
        )
        unread_files = {file for file, pixels in then | now if not pixels}
        changed_files = {file for file, _ in then ^ now}
        return bool(unread_files) and changed_files <= unread_files and self._is_same_patient(sample, listing)


def _has_all_copies(sample: Sample, listing: Listing) -> bool:
    return listing.sample.copies >= sample.copies


def follow(sample: Sample, listing: Listing, unread: Set[str]) -> tuple[Sample, ImageRecord]:
    """Return the sample as it is now, and the record that a task reads: with the sample's images, order and split.

    Args:
        unread: the pixels that tasks go without.
    """
    record, listed = listing
    if sample.images == listed.images:
        order: Sequence[int] = range(len(sample.images))
    elif sample.content == listed.content:
        order = _reorder([pixels for pixels, _ in sample.images], [pixels for pixels, _ in listed.images])
    else:
        order = _reorder(sample.files, listed.files)
    ids = [
        record.ids[index] if record.ids[index].pixels == pixels else ImageId(pixels, rendering)
        for index, (pixels, rendering) in zip(order, sample.images, strict=True)
    ]
    images = tuple((image.pixels, image.rendering) for image in ids)
    current = sample._replace(
        images=images,
        files=tuple(listed.files[index] for index in order),
        is_edited=sample.is_edited or images != sample.images,
    )
    if sample.content == listed.content:
        current = current._replace(patient=listed.patient, copies=listed.copies)
    image_refs = record.image_refs
    (path, frame), *others = (image_refs[index] for index in order)
    task_ids = tuple(ImageId() if image.pixels in unread else image for image in ids)
    return current, replace(
        record, path=path, frame=frame, extra_images=tuple(others), split=sample.split, ids=task_ids
    )


def _reorder(wanted: Sequence[str], given: Sequence[str]) -> list[int]:
    """Return the positions in `given` of the items of its permutation `wanted`."""
    positions = defaultdict[str, deque[int]](deque)
    for position, item in enumerate(given):
        positions[item].append(position)
    return [positions[item].popleft() for item in wanted]
