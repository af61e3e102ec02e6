"""Check decoded pixels: undecodable files, constant images, exact duplicates and near-duplicates."""

import hashlib
from collections import defaultdict
from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from functools import cached_property

import numpy as np
from numpy.typing import NDArray
from PIL import Image

from datavector.artifacts.base_model import Input
from datavector.data.checks.remark_type import Remark, severity_for
from datavector.data.checks.similarity import BATCH_SIZE, MIN_SIMILAR_CORRELATION, Indices, SimilarityIndex
from datavector.data.input_errors import DecodeFailure
from datavector.data.patient_identity import MAX_EXPORTS
from datavector.data.records import ImageRecord
from datavector.errors import DataErrorCode
from datavector.labels import UNNAMED_CLASSES, Classes
from datavector.utils.console import ProgressCallback, format_count

HISTOGRAM_BINS = 32
THUMBNAIL_SIZE = 32  # pixels; images are compared as greyscale thumbnails
# An image also counts as constant if it is at least this bright and varies by at most this many grey levels, like the
# empty glass of a microscope slide. The smoothest of 7,643 lesions and brain slices spans 24 levels. Darker images may
# show something within a few levels, so they must be exactly constant.
MIN_GLASS_LEVEL = 180
MAX_GLASS_RANGE = 6
MAX_FRAME_LEVEL = 40  # pixels up to this grey level may belong to a black frame or its edge
MAX_WHITE_FRACTION = 0.5  # an image with a larger fraction of white pixels is reported
# Greyscale images are often stored as RGB, with compression noise or a small coloured mark.
MAX_GREY_CHANNEL_SPREAD = 8
MIN_COLOURED_FRACTION = 0.05
COLOUR_SAMPLE_SIDE = 64
MAX_QUERY_IMAGES = 20_000  # larger sets are subsampled for the near-duplicate search


@dataclass(frozen=True)
class ImageSignatures:
    """Compact summaries of decoded images for the checks: 2.2 kB per image.

    Attributes:
        digests: uint64, shape (images,): a hash of the pixels.
        thumbnails: uint8, shape (images, THUMBNAIL_SIZE, THUMBNAIL_SIZE): greyscale.
        cropped: the same without black margins.
        histograms: float32, shape (images, HISTOGRAM_BINS): the fraction of pixels per grey-level bin, black first.
        is_coloured: shape (images,): False for greyscale images, however they are stored.
    """

    digests: NDArray[np.uint64]
    thumbnails: NDArray[np.uint8]
    cropped: NDArray[np.uint8]
    histograms: NDArray[np.float32]
    is_coloured: NDArray[np.bool_]

    @cached_property
    def is_constant(self) -> NDArray[np.bool_]:
        """Whether each image is a single colour, ignoring a black frame and the noise of a slide's empty glass."""
        lowest = self.cropped.min(axis=(1, 2))
        spread = np.ptp(self.cropped, axis=(1, 2))
        # Bin 0 is skipped, because it holds the black margins.
        has_dark_pixels = self.histograms[:, 1 : MIN_GLASS_LEVEL * HISTOGRAM_BINS // 256].any(axis=1)
        is_glass = (lowest >= MIN_GLASS_LEVEL) & (spread <= MAX_GLASS_RANGE) & ~has_dark_pixels
        batches = np.array_split(self.cropped, 1 + len(self.cropped) // BATCH_SIZE)
        is_blank = np.concatenate([*map(_is_blank_field, batches)])
        return np.asarray((spread == 0) | is_glass | is_blank)

    def nearest(self, queries: Indices, candidates: Indices) -> tuple[Indices, NDArray[np.float32]]:
        """The best of `SimilarityIndex.nearest` with and without margins: a copy may have others, or blurred ones."""
        neighbours, correlations = zip(*(index.nearest(queries, candidates) for index in self._indexes), strict=True)
        return np.choose(np.argmax(correlations, axis=0), neighbours), np.max(correlations, axis=0)

    @cached_property
    def _indexes(self) -> list[SimilarityIndex]:
        views = [self.cropped] if np.array_equal(self.thumbnails, self.cropped) else [self.cropped, self.thumbnails]
        return [SimilarityIndex(view, self.digests) for view in views]


def _is_blank_field(thumbnails: NDArray[np.uint8]) -> NDArray[np.bool_]:
    """Whether each image is one colour within a black frame, such as a round field, apart from the frame's edge."""
    is_inside = thumbnails > MAX_FRAME_LEVEL
    is_inside = is_inside[:, :-2] & is_inside[:, 1:-1] & is_inside[:, 2:]
    is_inside = is_inside[:, :, :-2] & is_inside[:, :, 1:-1] & is_inside[:, :, 2:]
    centre = thumbnails[:, THUMBNAIL_SIZE // 2, THUMBNAIL_SIZE // 2, None, None]
    has_centre_colour = (thumbnails[:, 1:-1, 1:-1] == centre).all(axis=(1, 2), where=is_inside)
    share = is_inside.mean(axis=(1, 2))
    has_hole = np.diff(is_inside, axis=2, prepend=False, append=False).sum(axis=2).max(axis=1) > 2
    return np.asarray(has_centre_colour & ~has_hole & (share > 0.5) & (share < 1))


def compute_signatures(images: NDArray[np.uint8], progress: ProgressCallback = lambda *_: None) -> ImageSignatures:
    """Compute the signatures of network inputs: uint8, shape (images, 3, size, size)."""
    digests = np.zeros(len(images), np.uint64)
    thumbnails = np.zeros((len(images), THUMBNAIL_SIZE, THUMBNAIL_SIZE), np.uint8)
    cropped = np.zeros_like(thumbnails)
    histograms = np.zeros((len(images), HISTOGRAM_BINS), np.float32)
    is_coloured = np.zeros(len(images), np.bool_)
    for index, image in enumerate(images):
        is_coloured[index] = has_colour(image)
        pixels = np.ascontiguousarray(image.transpose(1, 2, 0))
        digests[index] = int.from_bytes(hashlib.blake2b(pixels.data, digest_size=8).digest(), "big")
        grey = Image.fromarray(pixels).convert("L")
        histograms[index] = np.reshape(grey.histogram(), (HISTOGRAM_BINS, -1)).sum(axis=1) / (grey.width * grey.height)
        for target, box in ((thumbnails, None), (cropped, grey.getbbox())):
            target[index] = np.asarray(grey.resize((THUMBNAIL_SIZE, THUMBNAIL_SIZE), Image.Resampling.BOX, box=box))
        progress(index + 1, len(images))
    return ImageSignatures(digests, thumbnails, cropped, histograms, is_coloured)


def has_colour(image: NDArray[np.uint8]) -> bool:
    """Whether an image of shape (3, height, width) is not greyscale."""
    step = max(1, min(image.shape[1:]) // COLOUR_SAMPLE_SIDE)
    is_coloured = np.ptp(np.ascontiguousarray(image[:, ::step, ::step]), axis=0) > MAX_GREY_CHANNEL_SPREAD
    return bool(is_coloured.mean() >= MIN_COLOURED_FRACTION)


def concatenate_signatures(parts: Sequence[ImageSignatures]) -> ImageSignatures:
    return ImageSignatures(
        np.concatenate([part.digests for part in parts]),
        np.concatenate([part.thumbnails for part in parts]),
        np.concatenate([part.cropped for part in parts]),
        np.concatenate([part.histograms for part in parts]),
        np.concatenate([part.is_coloured for part in parts]),
    )


def report_decode_failures(
    records: Sequence[ImageRecord],
    corrupt: Sequence[DecodeFailure],
    max_unusable: float,
    classes: Classes = UNNAMED_CLASSES,
) -> list[Remark]:
    """Report the files that failed to decode: one remark per error code, the most frequent first.

    Args:
        records: the records of all images.
        corrupt: the failures, one per image.
        max_unusable: the fraction of images that may be unusable.
        classes: the base model's classes. For case-level labels, a multi-frame file is listed once.
    """
    severity = severity_for(len(corrupt), len(records), max_unusable)
    corrupt = list(dict.fromkeys(corrupt)) if classes.is_case_level else corrupt
    record_by_path = {record.path: record for record in records}
    failures_by_code = defaultdict[DataErrorCode, list[DecodeFailure]](list)
    for failure in corrupt:
        failures_by_code[failure.code].append(failure)
    remarks = []
    for failures in sorted(failures_by_code.values(), key=len, reverse=True):
        examples = tuple((record_by_path[failure.path],) for failure in failures)
        remarks.append(Remark(severity, "unreadable", _describe_failures(failures), examples))
    return remarks


def _describe_failures(failures: Sequence[DecodeFailure]) -> str:
    """Describe failures with the same error code in one sentence."""
    reason = failures[0].reason
    if len(failures) == 1:
        return f"1 file {reason}."
    subject = "each" if all(failure.reason == reason for failure in failures) else "the first"
    return f"{format_count(len(failures), 'file')}: {subject} {reason}."


def check_pixels(
    records: Sequence[ImageRecord],
    signatures: ImageSignatures,
    input: Input,
    allowed: float,
    classes: Classes = UNNAMED_CLASSES,
) -> list[Remark]:
    """Run all checks on decoded images.

    Args:
        records: one per image, also for cases, with its split, in the order of `signatures`.
        input: the input specification with which the images were decoded.
        allowed: the fraction of images that may be unusable.
        classes: the base model's classes. With multi-label data, near-duplicates may differ in a finding.
    """
    non_constant = np.flatnonzero(~signatures.is_constant)
    remarks = _check_window(records, signatures, input, allowed)
    remarks += _check_constant(records, signatures, allowed, classes)
    remarks += _check_duplicates(records, signatures, input, allowed, classes)
    if classes.is_case_level:  # normal slices of different patients look alike
        return remarks
    remarks += _check_converted_copies(records, signatures, non_constant, allowed)
    remarks += [] if classes.is_multilabel else _check_similar_with_other_label(records, signatures, non_constant)
    return [*remarks, *_check_near_duplicates(records, signatures, non_constant)]


def _check_constant(
    records: Sequence[ImageRecord], signatures: ImageSignatures, allowed: float, classes: Classes
) -> list[Remark]:
    """Find single-colour images. A case is reported only if all of its images are."""
    if classes.is_case_level:
        cases = {_sample_key(record, classes): record for record in reversed(records)}
        for index in np.flatnonzero(~signatures.is_constant).tolist():
            cases.pop(_sample_key(records[index], classes), None)
        constant = list(cases.values())
    else:
        constant = [records[index] for index in np.flatnonzero(signatures.is_constant).tolist()]
    if not constant:
        return []
    subject = format_count(len(constant), f"{classes.unit} is", f"{classes.unit}s are")
    text = f"{subject} of one colour: remove or export them again."
    severity = severity_for(len(constant), _count_samples(records, classes), allowed)
    return [Remark(severity, "constant", text, tuple((record,) for record in constant))]


def _sample_key(record: ImageRecord, classes: Classes) -> object:
    """Identify the labelled sample of an image: its case, or the record itself."""
    return (record.group, record.study) if classes.is_case_level else record


def _count_samples(records: Iterable[ImageRecord], classes: Classes) -> int:
    return len({_sample_key(record, classes) for record in records})


def _check_window(
    records: Sequence[ImageRecord], signatures: ImageSignatures, input: Input, allowed: float
) -> list[Remark]:
    """Find images that the model's intensity window makes mostly white, as when 1024 was added to CT values."""
    white = np.flatnonzero(signatures.histograms[:, -1] > MAX_WHITE_FRACTION)
    if not input.window or not len(white):
        return []
    text = (
        f"{format_count(len(white), 'image is', 'images are')} mostly white. The window shows values from "
        f"{input.window[0]:g} to {input.window[1]:g}: ask the aggregator's operator whether these files hold such "
        "values. PNG and TIFF files of a CT often have 1024 added: export DICOM files instead. If the images "
        "are right, raise data.max_corrupt."
    )
    severity = severity_for(len(white), len(records), allowed)
    return [Remark(severity, "window", text, tuple((records[index],) for index in white.tolist()))]


def _find_duplicates(
    records: Sequence[ImageRecord], signatures: ImageSignatures, indices: Iterable[int], classes: Classes
) -> list[tuple[ImageRecord, ...]]:
    """Group the records of identical images that occur in more than one sample.

    Args:
        indices: the images to compare.
    """
    records_by_digest: defaultdict[int, list[ImageRecord]] = defaultdict(list)
    for index in indices:
        records_by_digest[int(signatures.digests[index])].append(records[index])
    return [
        tuple(copies)
        for copies in records_by_digest.values()
        if len(copies) > 1 and _count_samples(copies, classes) > 1
    ]


def _each_label_first(copies: tuple[ImageRecord, ...]) -> tuple[ImageRecord, ...]:
    """Order duplicates so that one of each label comes first, and is among the printed examples."""
    first: dict[str, ImageRecord] = {}
    for record in copies:
        first.setdefault(record.label, record)
    return (*first.values(), *(record for record in copies if record is not first[record.label]))


def _labels_conflict(copies: Sequence[ImageRecord], classes: Classes) -> bool:
    """Return whether duplicates have mutually exclusive labels."""
    return classes.have_contrast({label for record in copies for label in record.labels})


def _has_identical_samples_in_conflict(
    records: Sequence[ImageRecord], signatures: ImageSignatures, classes: Classes
) -> bool:
    """Whether an image has two labels, or a whole case does: different cases can share a title frame.

    An image that more than MAX_EXPORTS samples share is a placeholder, which is merely unusable, as a blank one is.
    """
    digests = defaultdict[object, set[int]](set)
    samples = {}
    for index in np.flatnonzero(~signatures.is_constant).tolist():
        key = _sample_key(records[index], classes)
        samples[key] = records[index]
        digests[key].add(int(signatures.digests[index]))
    identical = defaultdict[frozenset[int], list[ImageRecord]](list)
    for key, record in samples.items():
        identical[frozenset(digests[key])].append(record)
    return any(1 < len(copies) <= MAX_EXPORTS and _labels_conflict(copies, classes) for copies in identical.values())


def _check_duplicates(
    records: Sequence[ImageRecord], signatures: ImageSignatures, input: Input, allowed: float, classes: Classes
) -> list[Remark]:
    copies = _find_duplicates(records, signatures, np.flatnonzero(~signatures.is_constant), classes)
    remarks = []
    window_hint = " Some may only look the same through the window." if input.values == "measured" else ""
    if conflicting := tuple(_each_label_first(group) for group in copies if _labels_conflict(group, classes)):
        text = (
            f"{format_count(len(conflicting), 'image has', 'images have')} two labels ({sum(map(len, conflicting)):,} "
            f"copies), of which only one can be true: correct or remove them.{window_hint}"
        )
        affected_count = _count_samples((record for group in conflicting for record in group), classes)
        tolerated = 0 if _has_identical_samples_in_conflict(records, signatures, classes) else allowed
        severity = severity_for(affected_count, _count_samples(records, classes), tolerated)
        remarks.append(Remark(severity, "two labels", text, conflicting))
    if copies:
        leaked_count = sum(len({_is_held_out(record) for record in group}) > 1 for group in copies)
        leak_text = f", {leaked_count:,} both in training and among those held out" if leaked_count else ""
        images = f"{sum(map(len, copies)):,} copies"
        subject = format_count(len(copies), "image occurs", "images occur")
        text = f"{subject} more than once ({images}){leak_text}.{window_hint}"
        remarks.append(Remark("warning", "copies", text, tuple(copies)))
    return remarks


def _check_converted_copies(
    records: Sequence[ImageRecord], signatures: ImageSignatures, non_constant: NDArray[np.intp], allowed: float
) -> list[Remark]:
    """Find too many test images that decode as training images do. Splitting sees only copies in the same format."""
    leaks = tuple(
        copies
        for copies in _find_duplicates(records, signatures, non_constant, UNNAMED_CLASSES)
        if len(copies) <= MAX_EXPORTS and len({record.split == "test" for record in copies}) > 1
    )
    if len(leaks) <= allowed * sum(record.split == "test" for record in records):
        return []
    text = (
        f"{format_count(len(leaks), 'image is', 'images are')} in both training and test data, which makes results "
        "look better than they are: remove the copies, or give them the patient and split of the original."
    )
    return [Remark("fault", "copies in the test split", text, leaks)]


def _check_similar_with_other_label(
    records: Sequence[ImageRecord], signatures: ImageSignatures, non_constant: NDArray[np.intp]
) -> list[Remark]:
    """Find near-duplicates with different labels. Similarity is a guess, so it never rejects a dataset."""
    labels = np.array([records[index].label for index in non_constant])
    similar_pairs = list[tuple[ImageRecord, ImageRecord]]()
    for label in np.unique(labels):
        queries = _subsample(non_constant[labels == label])
        # `labels > label` compares each pair of classes only once.
        neighbours, correlations = signatures.nearest(queries, non_constant[labels > label])
        matches = np.flatnonzero(correlations >= MIN_SIMILAR_CORRELATION)
        similar_pairs += [(records[queries[match]], records[neighbours[match]]) for match in matches]
    if not similar_pairs:
        return []
    text = (
        f"{format_count(len(similar_pairs), 'image looks', 'images look')} nearly like one with another label. If "
        "both show the same, only one label can be true: correct or remove it."
    )
    return [Remark("warning", "two labels, nearly the same", text, tuple(similar_pairs))]


def _subsample(indices: NDArray[np.intp]) -> NDArray[np.intp]:
    """Return at most MAX_QUERY_IMAGES evenly spaced indices."""
    return (
        indices
        if len(indices) <= MAX_QUERY_IMAGES
        else indices[np.linspace(0, len(indices) - 1, MAX_QUERY_IMAGES).astype(np.intp)]
    )


def _check_near_duplicates(
    records: Sequence[ImageRecord], signatures: ImageSignatures, non_constant: NDArray[np.intp]
) -> list[Remark]:
    """Find held-out images that resemble a training image; without patient IDs, any images that resemble each other."""
    queries = candidates = non_constant
    if has_patients := any(record.group for record in records):
        held_out = np.array([_is_held_out(records[index]) for index in non_constant], dtype=bool)
        queries = non_constant[held_out]
        candidates = non_constant[~held_out]
    queries = _subsample(queries)
    neighbours, correlations = signatures.nearest(queries, candidates)
    matches = np.flatnonzero(correlations >= MIN_SIMILAR_CORRELATION)
    if not len(matches):
        return []
    if has_patients:
        text = (
            f"{len(matches):,} of {format_count(len(queries), 'held-out image')} look nearly like a training image of "
            "another patient. If it is the same one, results look better than they are: give both the same patient."
        )
    else:
        text = (
            f"{len(matches):,} of {format_count(len(queries), 'image')} look nearly like another one, as views or "
            "neighbouring slices of one patient do. One in training, one in validation: results look better than "
            "they are."
        )
    # A dict serves as a set that keeps the order.
    pairs = {tuple(sorted((queries[index], neighbours[index]))): None for index in matches}
    examples = tuple((records[first], records[second]) for first, second in pairs)
    return [Remark("warning", "nearly the same", text, examples)]


def _is_held_out(record: ImageRecord) -> bool:
    return record.split not in ("", "train")
