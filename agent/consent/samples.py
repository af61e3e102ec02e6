"""Finds the roster's images, or cases, in a later index of the hospital's data."""

from __future__ import annotations

from collections import Counter, defaultdict, deque
from collections.abc import Callable, Sequence, Set
from dataclasses import dataclass, replace
from typing import NamedTuple

from agent.data.pseudonyms import Pseudonyms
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


@dataclass(frozen=True)
class Matching:
    """The result of `match_samples`.

    Attributes:
        listings: of each sample, or None.
        unmatched: the listings that no rule has given to a sample.
        is_new_export: whether an image was found under another name, or the patients' IDs were given out anew.
    """

    samples: Sequence[Sample]
    listings: Sequence[Listing | None]
    unmatched: Sequence[Listing]
    is_new_export: bool = False

    @property
    def kept(self) -> list[tuple[Sample, Listing]]:
        return [(sample, listing) for sample, listing in zip(self.samples, self.listings, strict=True) if listing]

    @property
    def missing(self) -> list[Sample]:
        """The samples without a listing, but none that the agent has never read."""
        pairs = zip(self.samples, self.listings, strict=True)
        return [sample for sample, listing in pairs if listing is None and sample.pixels]

    def count_missing_files(self) -> int:
        """Return the fewest further files with which no sample would be missing. One twin leaves all in doubt."""
        copies = {listing.sample.content: listing.sample.copies for listing in self.unmatched}
        missing = self.missing
        twins = {
            sample.content: sample.copies - copies[sample.content] for sample in missing if sample.content in copies
        }
        return sum(twins.values()) + len({sample.files for sample in missing if sample.content not in twins})

    def without(self, positions: Set[int]) -> Matching:
        """Return a matching in which the samples at these positions are missing."""
        listings = [None if position in positions else listing for position, listing in enumerate(self.listings)]
        return replace(self, listings=listings)


class _Rule(NamedTuple):
    """Pairs a sample with the first unmatched listing that has the same `key`, if it `accepts` the two."""

    key: Callable[[Sample], object]
    accepts: Callable[[Sample, Sample], bool]
    needs_pixels: bool = True

    def apply(self, matching: Matching, pseudonyms: Pseudonyms) -> Matching:
        if all(matching.listings):
            return matching
        unmatched = dict(enumerate(matching.unmatched))
        candidates = defaultdict[object, deque[int]](deque)
        for number, listing in unmatched.items():
            if listing.sample.pixels or not self.needs_pixels:
                candidates[self.key(listing.sample)].append(number)

        def take_listing(stored: Sample) -> Listing | None:
            sample = stored._replace(patient=pseudonyms.current(stored.patient))
            numbers = candidates.get(self.key(sample))
            if numbers and self.accepts(sample, unmatched[numbers[0]].sample):
                return unmatched.pop(numbers.popleft())
            return None

        pairs = zip(matching.samples, matching.listings, strict=True)
        listings = [listing or take_listing(sample) for sample, listing in pairs]
        return replace(matching, listings=listings, unmatched=[*unmatched.values()])


def match_samples(samples: Sequence[Sample], listings: Sequence[Listing]) -> Matching:
    """Pair samples with listings, one to one. A sample that stays ambiguous gets none.

    Pixels count before names and patients: an export that numbers these gives an objector's to the next patient.
    """
    # 1. Images without a twin show what has become of the files' names and the patients' IDs.
    by_unique_pixels = _Rule(lambda sample: sample.content, lambda old, new: old.copies == new.copies == 1)
    matching = by_unique_pixels.apply(Matching(samples, [None] * len(samples), listings), Pseudonyms.of(()))
    unique = [(sample, listing.sample) for sample, listing in matching.kept]
    has_moved_files = any({*old.files} != {*new.files} for old, new in unique)
    pseudonyms = Pseudonyms.of((old.patient, new.patient) for old, new in unique if old.patient != NO_PATIENT)

    def is_same_patient(old: Sample, new: Sample) -> bool:
        """Whether the files with the sample's names are still its patient's."""
        return not has_moved_files if new.patient == NO_PATIENT else new.patient == old.patient

    def can_stand_in(old: Sample, new: Sample) -> bool:
        return _differs_only_in_unread_files(old, new) and is_same_patient(old, new)

    # 2. Equal images, from the surest evidence to the weakest. If one has gone, another must not take its place.
    by_name = _Rule(lambda sample: (sample.content, sample.patient, sample.names), is_same_patient)
    by_patient = _Rule(lambda sample: (sample.content, sample.patient), lambda old, _: old.patient != NO_PATIENT)
    by_labels = _Rule(lambda sample: (sample.content, sample.labels), _has_all_copies)
    by_pixels = _Rule(lambda sample: sample.content, _has_all_copies)
    # 3. Files that cannot be read now, or could not before.
    by_name_alone = _Rule(lambda sample: sample.names, can_stand_in, needs_pixels=False)
    for rule in (by_name, by_patient, by_labels, by_pixels, by_name_alone):
        matching = rule.apply(matching, pseudonyms)
    return replace(matching, is_new_export=has_moved_files or pseudonyms.are_new)


def _differs_only_in_unread_files(old: Sample, new: Sample) -> bool:
    """Whether a file was not read, then or now, and all others have the same pixels."""
    then, now = (
        {(file, pixels) for file, (pixels, _) in zip(version.files, version.images, strict=True)}
        for version in (old, new)
    )
    unread_files = {file for file, pixels in then | now if not pixels}
    changed_files = {file for file, _ in then ^ now}
    return bool(unread_files) and changed_files <= unread_files


def _has_all_copies(old: Sample, new: Sample) -> bool:
    return new.copies >= old.copies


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
