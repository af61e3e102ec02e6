"""Finds the roster's samples again in an export, even if file names or patient IDs have changed.

The agent stops using a sample that matches no listing.

Tests: tests/agent/catalogue/test_samples.py.
"""

from collections import Counter, defaultdict, deque
from collections.abc import Callable, Sequence, Set
from dataclasses import dataclass, replace
from functools import cache
from typing import NamedTuple

from agent.catalogue.export import Export
from agent.catalogue.roster import Sample
from datavector.artifacts.base_model import Input
from datavector.data import ImageId, ImageRecord
from datavector.data.image_identity import RENDERING_LENGTH, path_digest, short_digest


class Listing(NamedTuple):
    """A record of the export, with its description as a sample, and the patients of its ID."""

    record: ImageRecord
    sample: Sample
    patients: tuple[int, ...]


def list_records(export: Export, records: Sequence[ImageRecord]) -> list[Listing]:
    digest = export.catalogue.digest
    digest_labels = cache(lambda labels: digest(short_digest(*labels)))
    digest_rendering = cache(lambda rendering: digest(rendering)[:RENDERING_LENGTH])
    contents = [record.pixels for record in records]
    copies = Counter(contents)

    def describe(record: ImageRecord, content: tuple[str, ...]) -> Listing:
        images = tuple([(digest(image.pixels), digest_rendering(image.rendering)) for image in record.ids])
        files = tuple([digest(path_digest(path)) for path, _ in record.image_refs])
        person = export.people.get(record.group)
        patient = export.find_owner(person, max(images)[0]) if person else 0
        sample = Sample(images, files, patient, digest_labels(record.labels), record.split, "", copies[content])
        return Listing(record, sample, person.patients if person else ())

    return [*map(describe, records, contents, strict=True)]


@dataclass(frozen=True)
class Matching:
    """The result of looking for the images that the agent stored earlier (`samples`) in the hospital's current data.

    Attributes:
        listings: for each of `samples`, its entry in the current data, or None if it was not found.
        unmatched: the current entries that belong to no sample, such as new images.
        has_moved_files: whether files were renamed, which suggests that the hospital has exported its data again.
    """

    samples: Sequence[Sample]
    listings: Sequence[Listing | None]
    unmatched: Sequence[Listing]
    has_moved_files: bool = False

    @property
    def kept(self) -> list[tuple[Sample, Listing]]:
        return [(sample, listing) for sample, listing in zip(self.samples, self.listings, strict=True) if listing]

    @property
    def missing(self) -> list[Sample]:
        """Stored samples that are no longer in the hospital's data. Samples that were never readable are left out."""
        pairs = zip(self.samples, self.listings, strict=True)
        return [sample for sample, listing in pairs if listing is None and sample.pixels]

    def count_missing_files(self) -> int:
        """Return the smallest number of files that would have to reappear for no sample to be missing.

        That can be fewer than the missing samples. For example, one of three identical images is gone, and the agent
        cannot tell which. All three then count as missing, but one file would bring them all back.
        """
        copies = {listing.sample.content: listing.sample.copies for listing in self.unmatched}
        missing = self.missing
        twins = {
            sample.content: sample.copies - copies[sample.content] for sample in missing if sample.content in copies
        }
        return sum(twins.values()) + len({sample.files for sample in missing if sample.content not in twins})

    def without(self, positions: Set[int]) -> Matching:
        """Return a copy in which the samples at these positions have no match, and so count as missing."""
        listings = [None if position in positions else listing for position, listing in enumerate(self.listings)]
        return replace(self, listings=listings)


class _Rule(NamedTuple):
    """One rule for matching the agent's stored samples to entries of the hospital's current data.

    Attributes:
        key: returns the value that must be equal for a sample and an entry to match.
        accepts: a further condition. It gets the stored sample and the first unmatched entry with the same key.
        needs_pixels: whether to skip entries whose files cannot be read.
    """

    key: Callable[[Sample], object]
    accepts: Callable[[Sample, Listing], bool]
    needs_pixels: bool = True

    def apply(self, matching: Matching) -> Matching:
        if all(matching.listings):
            return matching
        unmatched = dict(enumerate(matching.unmatched))
        candidates = defaultdict[object, deque[int]](deque)
        for number, listing in unmatched.items():
            if listing.sample.pixels or not self.needs_pixels:
                candidates[self.key(listing.sample)].append(number)

        def take_listing(sample: Sample) -> Listing | None:
            numbers = candidates.get(self.key(sample))
            if numbers and self.accepts(sample, unmatched[numbers[0]]):
                return unmatched.pop(numbers.popleft())
            return None

        pairs = zip(matching.samples, matching.listings, strict=True)
        listings = [listing or take_listing(sample) for sample, listing in pairs]
        return replace(matching, listings=listings, unmatched=[*unmatched.values()])


def match_samples(samples: Sequence[Sample], listings: Sequence[Listing]) -> Matching:
    """Find each of the stored `samples` in `listings`, the hospital's current data. Ambiguous samples get no match.

    Pixels are trusted more than file names and patient IDs, which a hospital may number consecutively. When one patient
    is removed, the next export then gives that patient's ID and file names to someone else.
    """
    # 1. Match the images whose pixels are unique. These matches show whether files were renamed.
    by_unique_pixels = _Rule(lambda sample: sample.content, lambda old, new: old.copies == new.sample.copies == 1)
    matching = by_unique_pixels.apply(Matching(samples, [None] * len(samples), listings))
    has_moved_files = any(old.files != new.sample.files and old.names != new.sample.names for old, new in matching.kept)

    # If either side has no certain patient, a file name counts, unless step 1 has found renamed files.
    def is_same_patient(old: Sample, new: Listing) -> bool:
        return old.patient == new.sample.patient if old.patient and new.sample.patient else not has_moved_files

    def can_stand_in(old: Sample, new: Listing) -> bool:
        has_patient = old.patient in new.patients if old.patient and new.record.group else not has_moved_files
        return has_patient and _differs_only_in_unread_files(old, new.sample)

    # 2. Match the images that have identical copies. Try the strictest rule first, so that a remaining copy is not
    # mistaken for a copy that the hospital has removed.
    by_name = _Rule(lambda sample: (sample.content, sample.names), is_same_patient)
    by_patient = _Rule(lambda sample: (sample.content, sample.patient), lambda old, _: old.patient > 0)
    by_labels = _Rule(lambda sample: (sample.content, sample.labels), _has_all_copies)
    by_pixels = _Rule(lambda sample: sample.content, _has_all_copies)
    # 3. Match by file name where pixels cannot be compared, because a file is unreadable now or was before.
    by_name_alone = _Rule(lambda sample: sample.names, can_stand_in, needs_pixels=False)
    for rule in (by_name, by_patient, by_labels, by_pixels, by_name_alone):
        matching = rule.apply(matching)
    return replace(matching, has_moved_files=has_moved_files)


def _differs_only_in_unread_files(old: Sample, new: Sample) -> bool:
    """Whether at least one file is unreadable in `old` or `new`, and every other file has the same pixels in both."""
    then, now = (
        {(file, pixels) for file, (pixels, _) in zip(version.files, version.images, strict=True)}
        for version in (old, new)
    )
    unread_files = {file for file, pixels in then | now if not pixels}
    changed_files = {file for file, _ in then ^ now}
    return bool(unread_files) and changed_files <= unread_files


def _has_all_copies(old: Sample, new: Listing) -> bool:
    return new.sample.copies >= old.copies


def follow(export: Export, sample: Sample, listing: Listing, input: Input) -> tuple[Sample, ImageRecord]:
    """Return a sample as its listing has it now, and a record that keeps the sample's split and order of images.

    A file that has become unreadable keeps the ID of the image that it held, which the cache may still have. An image
    in `Roster.unread` gets an empty one, so that it is still skipped.
    """
    record, listed, _ = listing
    unread = export.catalogue.roster.unread
    if sample.images == listed.images and not unread:
        current = sample._replace(files=listed.files, patient=listed.patient, copies=listed.copies)
        return current, replace(record, split=sample.split)
    if sample.content == listed.content:
        order = _reorder([pixels for pixels, _ in sample.images], [pixels for pixels, _ in listed.images])
        sample = sample._replace(patient=listed.patient, copies=listed.copies)
    else:
        order = _reorder(sample.files, listed.files)
    image_refs = [record.image_refs[index] for index in order]
    images, ids = [], []
    for index, image_ref, (pixels, rendering) in zip(order, image_refs, sample.images, strict=True):
        is_same = listed.images[index][0] == pixels
        image = record.ids[index] if is_same else export.files.last_id(image_ref, input)
        images.append(listed.images[index] if is_same else (pixels, rendering))
        ids.append(image if export.catalogue.digest(image.pixels) == pixels and pixels not in unread else ImageId())
    files = tuple(listed.files[index] for index in order)
    is_edited = sample.is_edited or tuple(images) != sample.images
    (path, frame), *others = image_refs
    return (
        sample._replace(images=tuple(images), files=files, is_edited=is_edited),
        replace(record, path=path, frame=frame, extra_images=tuple(others), split=sample.split, ids=tuple(ids)),
    )


def _reorder(wanted: Sequence[str], given: Sequence[str]) -> list[int]:
    """Return the index in `given` of each item of `wanted`. Both sequences hold the same items, in any order."""
    positions = defaultdict[str, deque[int]](deque)
    for position, item in enumerate(given):
        positions[item].append(position)
    return [positions[item].popleft() for item in wanted]
