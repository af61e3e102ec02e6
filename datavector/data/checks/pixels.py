"""Checks of pixels: images that cannot be decoded, are of one colour, are there twice, or look nearly the same."""

from __future__ import annotations

import hashlib
from collections import defaultdict
from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from functools import cached_property

import numpy as np
from numpy.typing import NDArray
from PIL import Image

from datavector.artifacts.base_model import Input
from datavector.data.checks.remarks import Remark, weigh
from datavector.data.input_errors import DecodeFailure
from datavector.data.records import Record
from datavector.errors import DataErrorCode
from datavector.labels import NEGATIVE_PREFIX, UNNAMED_CLASSES, Classes
from datavector.utils.console import Progress, format_count

GREYS = 32  # bins of the histograms of grey values
SIDE = 32  # pixels along a side of the small grey versions that are compared
# Two pictures whose edges correlate by ALIKE or more look nearly the same. Among 4,773 skin lesions no two of different
# people do; among 2,870 brain slices 334 do, which are neighbours. Noisy views of one picture correlate by .87 or more.
ALIKE = 0.9
# Two pictures that correlate by SAME or more are one picture that was saved twice. JPEG copies of lesions and slices
# correlate by .99. Among the 2,870 slices 59 reach SAME, nearly all of them copies.
SAME = 0.98
SKETCH_LENGTH = 128  # numbers of a sketch
SLACK = 0.05  # error of correlations computed from sketches: three standard deviations
# A slide's glass is bright, and its greys differ by noise and shade. Of 7,643 lesions and brain slices the smoothest
# has a range of 24. Dark or grey pictures may show something within a few greys, so they must be of a single one.
GLASS, GLASS_NOISE = 180, 6
MOSTLY_WHITE = 0.5  # an image with a larger share of white pixels is mostly white
MOST_ASKED = 20_000  # images that are compared with all others; if there are more, so many of them are taken
COMPARED_AT_ONCE = 256  # images


@dataclass(frozen=True)
class Looks:
    """Summaries of decoded images, which the checks compare: 1.2 kB each.

    Attributes:
        digests: uint64, shape (images,): equal for equal pixels.
        small: uint8, shape (images, SIDE, SIDE): grey versions, without black margins.
        greys: float32, shape (images, GREYS): histograms of grey values as shares, black first.
    """

    digests: NDArray[np.uint64]
    small: NDArray[np.uint8]
    greys: NDArray[np.float32]

    @property
    def constant(self) -> NDArray[np.bool_]:
        """True for each image that is of one colour, apart from black margins and the noise of a scanner's glass."""
        small = self.small.reshape(-1, SIDE * SIDE)
        lowest, range_ = small.min(axis=1), np.ptp(small, axis=1)
        darker = self.greys[:, 1 : GLASS * GREYS // 256].any(axis=1)  # black is the margins'
        flat: NDArray[np.bool_] = (range_ == 0) | ((lowest >= GLASS) & (range_ <= GLASS_NOISE) & ~darker)
        return flat

    @cached_property
    def sketches(self) -> NDArray[np.float32]:
        """Random projections of the images' edges, shape (images, SKETCH_LENGTH), for quick comparisons.

        Projections nearly keep correlations (Johnson and Lindenstrauss).
        """
        rng = np.random.default_rng(0)
        directions = rng.normal(size=(2 * SIDE * (SIDE - 1), SKETCH_LENGTH)).astype(np.float32)
        blocks = (self.small[at : at + COMPARED_AT_ONCE] for at in range(0, len(self.small), COMPARED_AT_ONCE))
        return np.concatenate([_of_length_1(_edges(block) @ directions) for block in blocks])


def look_at(images: NDArray[np.uint8], progress: Progress = lambda *_: None) -> Looks:
    """Computes the looks of images as the network sees them: uint8, shape (images, 3, size, size)."""
    digests = np.zeros(len(images), np.uint64)
    small = np.zeros((len(images), SIDE, SIDE), np.uint8)
    greys = np.zeros((len(images), GREYS), np.float32)
    for index, image in enumerate(images):
        pixels = np.ascontiguousarray(image.transpose(1, 2, 0))
        digests[index] = int.from_bytes(hashlib.blake2b(pixels.data, digest_size=8).digest(), "big")
        grey = Image.fromarray(pixels).convert("L")
        greys[index] = np.reshape(grey.histogram(), (GREYS, -1)).sum(axis=1) / (grey.width * grey.height)
        small[index] = np.asarray(grey.resize((SIDE, SIDE), Image.Resampling.BOX, box=grey.getbbox()))
        progress(index + 1, len(images))
    return Looks(digests, small, greys)


def together(looks: Sequence[Looks]) -> Looks:
    """Concatenates looks, in their order."""
    return Looks(*(np.concatenate([getattr(part, name) for part in looks]) for name in ("digests", "small", "greys")))


def about_unreadable(
    records: Sequence[Record], corrupt: Sequence[DecodeFailure], allowed: float, classes: Classes = UNNAMED_CLASSES
) -> list[Remark]:
    """Finds files that cannot be decoded: one remark for each error code, the most frequent first.

    Args:
        records: of all images.
        corrupt: files with their reasons, as in `Decoded.corrupt`.
        allowed: share of the images that may be unusable.
        classes: the base model's. If labels are of cases, a file counts once, however many pictures it has.
    """
    weight = weigh(len(corrupt), len(records), allowed)
    corrupt = list(dict.fromkeys(corrupt)) if classes.is_case_level else corrupt
    record_by_path = {record.path: record for record in records}
    failures_by_code = defaultdict[DataErrorCode, list[DecodeFailure]](list)
    for failure in corrupt:
        failures_by_code[failure.code].append(failure)
    remarks = []
    for failures in sorted(failures_by_code.values(), key=len, reverse=True):
        examples = tuple((record_by_path[failure.path],) for failure in failures)
        remarks.append(Remark(weight, "unreadable", _describe_failures(failures), examples))
    return remarks


def _describe_failures(failures: Sequence[DecodeFailure]) -> str:
    """Describe failures with the same error code in one sentence."""
    reason = failures[0].reason
    if len(failures) == 1:
        return f"1 file {reason}."
    subject = "each" if all(failure.reason == reason for failure in failures) else "the first"
    return f"{format_count(len(failures), 'file')}: {subject} {reason}."


def about_pixels(
    records: Sequence[Record], looks: Looks, input: Input, allowed: float, classes: Classes = UNNAMED_CLASSES
) -> list[Remark]:
    """Finds what is wrong with decoded images.

    Args:
        records: with their splits, in the order of `looks`; of cases each picture (`Record.apart`).
        input: how the images were decoded.
        allowed: share of the images that may be unusable.
        classes: the base model's. With several labels, pictures that look nearly alike may differ in a finding.
    """
    seen = np.flatnonzero(~looks.constant)
    found = _about_window(records, looks, input)
    found += _about_constant(records, looks, allowed, classes)
    found += _about_copies(_copies(records, looks, seen, classes), input, records, allowed, classes)
    if classes.is_case_level:  # slices that show no finding look alike, whosever they are
        return found
    found += [] if classes.is_multilabel else _alike_with_other_labels(records, looks, seen, allowed)
    return [*found, *_nearly_same(records, looks, seen)]


def _about_constant(records: Sequence[Record], looks: Looks, allowed: float, classes: Classes) -> list[Remark]:
    """Finds images of one colour. Cases may have such slices, unless they have no others."""
    if classes.is_case_level:
        cases = {_unit(record, classes): record for record in reversed(records)}
        for index in np.flatnonzero(~looks.constant).tolist():
            cases.pop(_unit(records[index], classes), None)
        constant, unit = list(cases.values()), "case"
    else:
        constant, unit = [records[index] for index in np.flatnonzero(looks.constant).tolist()], "image"
    if not constant:
        return []
    text = f"{format_count(len(constant), f'{unit} is', f'{unit}s are')} of one colour: remove or export them again."
    weight = weigh(len(constant), _count(records, classes), allowed)
    return [Remark(weight, "constant", text, tuple((record,) for record in constant))]


def _unit(record: Record, classes: Classes) -> object:
    """What has the labels of a record: its case, or the record itself."""
    return (record.group, record.study) if classes.is_case_level else record


def _count(records: Iterable[Record], classes: Classes) -> int:
    return len({_unit(record, classes) for record in records})


def _about_window(records: Sequence[Record], looks: Looks, input: Input) -> list[Remark]:
    """Finds images that the window makes mostly white, as happens if 1024 was added to Hounsfield units."""
    white = np.flatnonzero(looks.greys[:, -1] > MOSTLY_WHITE)
    if not input.window or not len(white):
        return []
    text = (
        f"{format_count(len(white), 'image is', 'images are')} mostly white. The window shows values from "
        f"{input.window[0]:g} to {input.window[1]:g}: ask the site whether these files hold such values. PNG and TIFF "
        "files of a CT often have 1024 added."
    )
    return [Remark("warning", "window", text, tuple((records[index],) for index in white.tolist()))]


def _copies(records: Sequence[Record], looks: Looks, seen: Iterable[int], classes: Classes) -> list[tuple[Record, ...]]:
    """The records of each picture that is there more than once, or in several cases.

    Args:
        seen: the indices to look at.
    """
    same: defaultdict[int, list[Record]] = defaultdict(list)
    for index in seen:
        same[int(looks.digests[index])].append(records[index])
    return [tuple(copies) for copies in same.values() if len(copies) > 1 and _count(copies, classes) > 1]


def _each_label_first(copies: tuple[Record, ...]) -> tuple[Record, ...]:
    """Sorts copies of a picture so that one of each label comes first, and is among the examples printed."""
    first: dict[str, Record] = {}
    for record in copies:
        first.setdefault(record.label, record)
    return (*first.values(), *(record for record in copies if record is not first[record.label]))


def _contradict(copies: Sequence[Record], classes: Classes) -> bool:
    """True if copies of a picture have labels of which only one can be true."""
    known = {label for record in copies for label in record.labels}
    return any(NEGATIVE_PREFIX + each in known for each in known) if classes.is_multilabel else len(known) > 1


def _about_copies(
    copies: Sequence[tuple[Record, ...]], input: Input, records: Sequence[Record], allowed: float, classes: Classes
) -> list[Remark]:
    found = []
    seen = " Some may only look the same through the window." if input.values == "measured" else ""
    if torn := tuple(_each_label_first(each) for each in copies if _contradict(each, classes)):
        text = (
            f"{format_count(len(torn), 'picture has', 'pictures have')} two labels ({sum(map(len, torn)):,} images), of "
            f"which only one can be true: correct or remove them.{seen}"
        )
        concerned = _count((record for each in torn for record in each), classes)
        found.append(Remark(weigh(concerned, _count(records, classes), allowed), "two labels", text, torn))
    if copies:
        shared = sum(len({_held_out(record) for record in each}) > 1 for each in copies)
        where = f", {shared:,} both in training and among those held out" if shared else ""
        images = f"{sum(map(len, copies)):,} images"
        text = (
            f"{format_count(len(copies), 'picture is', 'pictures are')} there more than once ({images}){where}.{seen}"
        )
        found.append(Remark("warning", "copies", text, tuple(copies)))
    return found


def _alike_with_other_labels(
    records: Sequence[Record], looks: Looks, seen: NDArray[np.intp], allowed: float
) -> list[Remark]:
    """Finds pictures that look like one with another label.

    They are a fault if a picture was saved twice with two labels, and either both are of one patient, or more than the
    share `allowed` of all images is concerned.
    """
    labels, alike = np.array([records[index].label for index in seen]), list[tuple[float, Record, Record]]()
    for label in np.unique(labels):
        asked = _some(seen[labels == label])
        partners, likeness = nearest(looks, asked, seen[labels > label])
        near = np.flatnonzero(likeness >= ALIKE)
        alike += [(likeness[at], records[asked[at]], records[partners[at]]) for at in near]
    if not alike:
        return []
    same = [pair for how, *pair in alike if how >= SAME]
    of_one_patient = any(one.group and one.group == other.group for one, other in same)
    weight = weigh(len({record for pair in same for record in pair}), len(records), 0 if of_one_patient else allowed)
    text = (
        f"{format_count(len(alike), 'picture looks', 'pictures look')} nearly like one with another label. If both show the "
        "same, only one label can be true: correct or remove it."
    )
    return [Remark(weight, "two labels, nearly the same", text, tuple((one, other) for _, one, other in alike))]


def _some(images: NDArray[np.intp]) -> NDArray[np.intp]:
    """At most MOST_ASKED of the images, spread evenly."""
    return images if len(images) <= MOST_ASKED else images[np.linspace(0, len(images) - 1, MOST_ASKED).astype(np.intp)]


def _nearly_same(records: Sequence[Record], looks: Looks, seen: NDArray[np.intp]) -> list[Remark]:
    """Finds held-out pictures that look like a training image; if no patient is known, any pictures that look alike."""
    asked = among = seen
    if patients := any(record.group for record in records):
        held_out = np.array([_held_out(records[index]) for index in seen], dtype=bool)
        asked, among = seen[held_out], seen[~held_out]
    asked = _some(asked)
    partners, likeness = nearest(looks, asked, among)
    alike = np.flatnonzero(likeness >= ALIKE)
    if not len(alike):
        return []
    if patients:
        text = (
            f"{len(alike):,} of {format_count(len(asked), 'held-out image')} look nearly like a training image of another "
            "patient. If it is the same one, results look better than they are: give both the same patient."
        )
    else:
        text = (
            f"{len(alike):,} of {format_count(len(asked), 'image')} look nearly like another one, as views or neighbouring "
            "slices of one patient do. One in training, one in validation: results look better than they are."
        )
    pairs = {tuple(sorted((asked[index], partners[index]))): None for index in alike}  # a set that keeps the order
    examples = tuple((records[one], records[other]) for one, other in pairs)
    return [Remark("warning", "nearly the same", text, examples)]


def nearest(
    looks: Looks, asked: NDArray[np.intp], among: NDArray[np.intp]
) -> tuple[NDArray[np.intp], NDArray[np.float32]]:
    """Finds for each image the one that looks most like it, and how alike they are.

    Images are compared by the edges of their small grey versions, which light, contrast and compression hardly change.
    Sketches find the nearest image; only the correlation with that one is computed in full.

    Args:
        asked: indices of images.
        among: indices of the images that they are compared with. An image and its exact copies never match.
    Returns:
        Indices and correlations, each of shape (asked,); a correlation is -1 if no image comes near ALIKE.
    """
    partners, found = np.zeros(len(asked), np.intp), np.full(len(asked), -1, np.float32)
    if not len(among):
        return partners, found
    there = looks.sketches[among].T
    for at in range(0, len(asked), COMPARED_AT_ONCE):
        block = asked[at : at + COMPARED_AT_ONCE]
        likeness = looks.sketches[block] @ there
        likeness[looks.digests[block][:, None] == looks.digests[among]] = -1
        best = likeness.argmax(axis=1)
        near = np.flatnonzero(likeness.max(axis=1) >= ALIKE - SLACK)
        partners[at : at + COMPARED_AT_ONCE] = among[best]
        found[at + near] = (_edges(looks.small[block[near]]) * _edges(looks.small[among[best[near]]])).sum(axis=1)
    return partners, found


def _edges(small: NDArray[np.uint8]) -> NDArray[np.float32]:
    """Differences of neighbouring pixels, scaled to length 1: shape (images, 2 x SIDE x (SIDE - 1))."""
    grey = small.astype(np.float32)
    differences = (np.diff(grey, axis=axis).reshape(len(grey), SIDE * (SIDE - 1)) for axis in (1, 2))
    return _of_length_1(np.concatenate(list(differences), axis=1))


def _of_length_1(rows: NDArray[np.float32]) -> NDArray[np.float32]:
    scaled: NDArray[np.float32] = rows / np.maximum(np.linalg.norm(rows, axis=1, keepdims=True), np.float32(1e-6))
    return scaled


def _held_out(record: Record) -> bool:
    return record.split not in ("", "train")
