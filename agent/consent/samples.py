"""Finds the agent's images again in the hospital's current data, even if file names or patient IDs have changed.

A `Sample` is what the agent stored earlier about an image, or about a group of images that are classified together. A
`Listing` is an entry of the current data. The agent stops using a sample that matches no listing.
"""

from collections import Counter, defaultdict, deque
from collections.abc import Callable, Sequence, Set
from dataclasses import dataclass, replace
from typing import NamedTuple

from agent.data.pseudonyms import Pseudonyms
from datavector.data import ImageId, ImageRecord
from datavector.data.image_identity import path_digest, short_digest

NO_PATIENT = short_digest("")


class Sample(NamedTuple):
    """What the agent stores in `roster.json` about one image, or one group of images that are classified together.

    File paths, patient IDs and labels are stored only as digests.

    Attributes:
        images: for each image, a digest of its pixels and a digest of the metadata that affect its decoding.
        files, patient: the file paths and the patient ID, as of the last consent check.
        labels, listed_split: the labels and the split that the hospital's data stated when the agent chose this sample.
        split: the split that the agent has assigned ("train", "val" or "test"); "" if none.
        copies: how many entries of the hospital's data had exactly these pixels at the last consent check.
        is_edited: whether an image now decodes differently than when the agent chose this sample.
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
        """The sorted pixel digests of the sample's images. Images that the agent could never read are left out."""
        return tuple(sorted(pixels for pixels, _ in self.images if pixels))

    @property
    def content(self) -> tuple[str, ...]:
        """The sorted pixel digests of all the sample's images, with "" for each image that could never be read."""
        return tuple(sorted(pixels for pixels, _ in self.images))

    @property
    def names(self) -> tuple[str, ...]:
        return tuple(sorted(self.files))


class Listing(NamedTuple):
    """One entry of the hospital's current data: an image, or a group of images that are classified together.

    `record` is the entry as the dataset provides it. `sample` is the same entry converted to a `Sample`, for comparison
    with the samples that the agent stored earlier.
    """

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
    """The result of looking for the images that the agent stored earlier (`samples`) in the hospital's current data.

    Attributes:
        listings: for each of `samples`, its entry in the current data, or None if it was not found.
        unmatched: the current entries that belong to no sample, such as new images.
        is_new_export: whether files were renamed or patients got new IDs, which suggests that the hospital has exported
            its data again.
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
    """Find each of the stored `samples` in `listings`, the hospital's current data. Ambiguous samples get no match.

    Pixels are trusted more than file names and patient IDs, which a hospital may number consecutively. When one patient
    is removed, the next export then gives that patient's ID and file names to someone else.
    """
    # 1. Match the images whose pixels are unique. These matches show whether files were renamed, and how the patient
    # IDs have changed.
    by_unique_pixels = _Rule(lambda sample: sample.content, lambda old, new: old.copies == new.copies == 1)
    matching = by_unique_pixels.apply(Matching(samples, [None] * len(samples), listings), Pseudonyms.of(()))
    unique = [(sample, listing.sample) for sample, listing in matching.kept]
    has_moved_files = any({*old.files} != {*new.files} for old, new in unique)
    pseudonyms = Pseudonyms.of((old.patient, new.patient) for old, new in unique if old.patient != NO_PATIENT)

    def is_same_patient(old: Sample, new: Sample) -> bool:
        """Whether `old` and `new` belong to the same patient.

        If `new` has no patient ID, assume that they do, unless step 1 has found renamed files.
        """
        return not has_moved_files if new.patient == NO_PATIENT else new.patient == old.patient

    def can_stand_in(old: Sample, new: Sample) -> bool:
        return _differs_only_in_unread_files(old, new) and is_same_patient(old, new)

    # 2. Match the images that have identical copies. Try the strictest rule first, so that a remaining copy is not
    # mistaken for a copy that the hospital has removed.
    by_name = _Rule(lambda sample: (sample.content, sample.patient, sample.names), is_same_patient)
    by_patient = _Rule(lambda sample: (sample.content, sample.patient), lambda old, _: old.patient != NO_PATIENT)
    by_labels = _Rule(lambda sample: (sample.content, sample.labels), _has_all_copies)
    by_pixels = _Rule(lambda sample: sample.content, _has_all_copies)
    # 3. Match by file name where pixels cannot be compared, because a file is unreadable now or was before.
    by_name_alone = _Rule(lambda sample: sample.names, can_stand_in, needs_pixels=False)
    for rule in (by_name, by_patient, by_labels, by_pixels, by_name_alone):
        matching = rule.apply(matching, pseudonyms)
    return replace(matching, is_new_export=has_moved_files or pseudonyms.are_new)


def _differs_only_in_unread_files(old: Sample, new: Sample) -> bool:
    """Whether at least one file is unreadable in `old` or `new`, and every other file has the same pixels in both."""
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
    """Refresh a stored `sample` from `listing`, its entry in the hospital's current data.

    Return the refreshed sample, and an `ImageRecord` for loading it. The `ImageRecord` has the current paths and
    labels, but keeps the sample's split and image order.

    Args:
        unread: the pixel digests of images that an earlier training could not read. The returned `ImageRecord` gives
            them an empty `ImageId`, so that they are still skipped.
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
    """Return the index in `given` of each item of `wanted`. Both sequences hold the same items, in any order."""
    positions = defaultdict[str, deque[int]](deque)
    for position, item in enumerate(given):
        positions[item].append(position)
    return [positions[item].popleft() for item in wanted]
