"""Takes one stack of slices from a DICOM series that has several images per position.

The geometry shows that there are several stacks; the headers only say which image belongs to which. The rule depends
on values, not on the order of the images or on other studies, so that training and prediction take the same stack:
original magnitude images, then the lowest value of each attribute that separates the stacks, then the earliest image.
"""

from __future__ import annotations

import re
from collections import Counter
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from functools import cached_property
from typing import Any

from datavector.data.index.slice_geometry import by_position, main_plane
from datavector.data.input_errors import Caution
from datavector.data.io.dicom import Plane, read_attributes
from datavector.data.records import Picture
from datavector.utils.console import format_count, format_list

IMAGE_TYPE, TIME_POINT, CLIP, UNKNOWN = "image type", "time point", "clip", "unknown"
CONTRASTS = {  # attributes that tell stacks apart, in the order in which they are tried, with their names in messages
    "ImageType": IMAGE_TYPE, "FrameType": IMAGE_TYPE, "ComplexImageComponent": IMAGE_TYPE, "EchoTime": "echo time",
    "EffectiveEchoTime": "echo time", "EchoNumbers": "echo number", "DiffusionBValue": "b-value",
    "InversionTime": "inversion time", "FlipAngle": "flip angle", "KVP": "tube voltage",
}  # fmt: skip
TIME_POINTS = ("TemporalPositionIdentifier", "TemporalPositionIndex", "AcquisitionNumber")
CLOCKS = ("TriggerTime", "NominalCardiacTriggerDelayTime", "FrameAcquisitionDateTime", "AcquisitionDateTime",
    "AcquisitionDate", "AcquisitionTime",
)  # fmt: skip
INCIDENTAL = re.compile(  # attributes that differ among images and say nothing about their kind
    r"Window|PixelValue|Rescale|UID$|Instance|Date|Position|Location|Orientation|^(Content|Series)Time"
)
PREFERRED_TYPES = {"M", "MAGNITUDE", "W", "WATER"}
DECIMAL = r"(\d+(?:\.\d+)?)"

Attributes = Mapping[Picture, Mapping[str, str]]


@dataclass(frozen=True)
class Selection:
    """The stack that is taken from a series.

    Attributes:
        keywords: the attributes that separated it from the others, time points aside.
        reasons: their names for messages, and TIME_POINT, CLIP or UNKNOWN; empty if no position is repeated.
        other_planes: the number of images left out for their plane.
    """

    pictures: Sequence[Picture]
    keywords: Sequence[str] = ()
    reasons: Sequence[str] = ()
    other_planes: int = 0


class Slices:
    """The images of one series, each with its plane. Its length is that of the stack that `select` takes."""

    def __init__(self, planes: Mapping[Picture, Plane | None]) -> None:
        self._planes = planes
        self.pictures = main_plane(planes)
        self._positions = by_position({picture: planes[picture] for picture in self.pictures})

    def __len__(self) -> int:
        return len(self.pictures) if len(self._positions) == 1 else len(self._positions)

    @cached_property
    def _attributes(self) -> Attributes:
        return read_attributes(self.pictures)

    def select(self) -> Selection:
        """Take one image of each position. Images of a single position are a clip, whose time points all stay."""
        other_planes = len(self._planes) - len(self.pictures)
        repeated = [images for images in self._positions if len(images) > 1]
        if not repeated:
            return Selection(self._ordered(self.pictures), other_planes=other_planes)
        singles = [images[0] for images in self._positions if len(images) == 1]
        # Where few positions are repeated, acquisitions overlap, and each has a part of the range.
        is_overlap = len(singles) >= len(repeated)
        is_clip = len(self._positions) == 1
        keywords, reasons = list[str](), list[str]()
        for keyword in CONTRASTS if is_clip else self._candidates():
            value = self._preferred(keyword, repeated, singles if is_overlap else ())
            if value is None:
                continue
            narrowed = [self._having(keyword, value, images) for images in repeated]
            if is_overlap:
                repeated = [kept or images for kept, images in zip(narrowed, repeated, strict=True)]
            else:
                repeated = [kept for kept in narrowed if kept]
                singles = self._having(keyword, value, singles)
            reasons.append(TIME_POINT if keyword in TIME_POINTS else CONTRASTS.get(keyword, keyword))
            if keyword not in TIME_POINTS and not is_overlap:
                keywords.append(keyword)
        if undecided := [images for images in repeated if len(images) > 1]:
            has_clock = all(len({self._clock(image) for image in images}) == len(images) for images in undecided)
            reasons.append(CLIP if is_clip else TIME_POINT if has_clock else UNKNOWN)
        taken = repeated[0] if is_clip else [min(images, key=self._age) for images in repeated]
        return Selection(self._ordered([*singles, *taken]), keywords, [*dict.fromkeys(reasons)], other_planes)

    def _candidates(self) -> Iterator[str]:
        """Known contrasts and time points, then every other attribute of the images."""
        known = (*CONTRASTS, *TIME_POINTS)
        yield from known
        present = {keyword for attributes in self._attributes.values() for keyword in attributes}
        others = [keyword for keyword in present - {*known, *CLOCKS} if not INCIDENTAL.search(keyword)]
        yield from sorted(others, key=lambda keyword: (not keyword[0].isalpha(), keyword))  # private ones last

    def _preferred(self, keyword: str, repeated: Sequence[Sequence[Picture]], singles: Sequence[Picture]) -> str | None:
        """The value of the stack to take; None if the attribute does not divide the images into stacks."""
        values = [{self._value(image, keyword) for image in images} for images in repeated]
        if 2 * sum(len(at_position) > 1 for at_position in values) <= len(values):
            return None
        coverage = Counter(value for at_position in values for value in at_position)
        stacks = [value for value, count in coverage.items() if 2 * count > len(values)]
        if not stacks or (len(stacks) < len(coverage) and keyword not in (*CONTRASTS, *TIME_POINTS)):
            return None
        elsewhere = Counter(self._value(image, keyword) for image in singles)
        return min(stacks, key=lambda value: (-elsewhere[value], _rank(keyword, value)))

    def _value(self, image: Picture, keyword: str) -> str:
        return self._attributes[image].get(keyword, "")

    def _having(self, keyword: str, value: str, images: Sequence[Picture]) -> list[Picture]:
        return [image for image in images if self._value(image, keyword) == value]

    def _clock(self, image: Picture) -> tuple[Any, ...]:
        return tuple(_natural(self._value(image, keyword)) for keyword in CLOCKS)

    def _age(self, image: Picture) -> tuple[Any, ...]:
        return self._clock(image), _natural(self._value(image, "InstanceNumber")), image

    def _ordered(self, pictures: Sequence[Picture]) -> list[Picture]:
        """Images in their given order; by position if others were left out and these are parallel."""
        kept = set(pictures)
        planes = {picture: plane for picture, plane in self._planes.items() if picture in kept and plane}
        if len(planes) == len(kept) < len(self._planes) and len({plane.normal for plane in planes.values()}) == 1:
            return sorted(planes, key=lambda picture: planes[picture].position)
        return [picture for picture in self._planes if picture in kept]


def _rank(keyword: str, value: str) -> tuple[Any, ...]:
    """Sorts values from the preferred one on. An absent b-value is that of the unweighted image."""
    if CONTRASTS.get(keyword) != IMAGE_TYPE:
        return _natural(value)
    words = set(re.split(r"[\\_]", value))
    return "DERIVED" in words, not words & PREFERRED_TYPES, len(words), value


def _natural(value: str) -> tuple[Any, ...]:
    """Sorts text with 2 before 10."""
    return tuple(float(part) if index % 2 else part for index, part in enumerate(re.split(DECIMAL, value)))


def describe_stacks(selections: Sequence[Selection]) -> list[str]:
    """Sentences on what was left out of series, and on whether the same stack was taken from all of them."""
    notes = list[str]()
    if other_planes := sum(selection.other_planes for selection in selections):
        notes.append(
            f"{format_count(other_planes, 'image')} left out, in another plane than the series, as localizers are."
        )
    reasons = Counter(reason for selection in selections for reason in selection.reasons)
    if clips := reasons.pop(CLIP, 0):
        notes.append(
            f"{format_count(clips, 'series shows', 'series show')} one position, as time points: all are taken."
        )
    unknown = reasons.pop(UNKNOWN, 0)
    if reasons:
        count = sum(not reasons.keys().isdisjoint(selection.reasons) for selection in selections)
        notes.append(
            f"{format_count(count, 'series has', 'series have')} several images per position, which differ in "
            f"{format_list(list(reasons))}. One stack is taken: the first or lowest, of original magnitude images."
        )
    if unknown:
        text = (
            f"{format_count(unknown, 'series has', 'series have')} several images per position that no attribute tells "
            "apart. The lowest instance number is taken, which may not be the same stack in every study."
        )
        notes.append(Caution(text))
    return [*notes, *_compare_stacks(selections)]


def _compare_stacks(selections: Sequence[Selection]) -> list[str]:
    """A warning for each attribute that separates the stacks of some series, and differs among the stacks taken."""
    keywords = sorted({keyword for selection in selections for keyword in selection.keywords})
    if not keywords:
        return []
    firsts = read_attributes([selection.pictures[0] for selection in selections]).values()
    warnings = list[str]()
    for keyword in keywords:
        values = Counter(attributes.get(keyword, "") for attributes in firsts)
        if len(values) == 1:
            continue
        name = CONTRASTS.get(keyword, keyword)
        detail = f"they differ in {name}"  # other text of a header may name a patient
        if keyword in CONTRASTS and name != IMAGE_TYPE:
            detail = format_list([f"{name} {value or 'unknown'} ({count})" for value, count in values.most_common()])
        advice = "To choose the images yourself, name them in a table."
        warnings.append(Caution(f"The cases do not have the same stack: {detail}. {advice}"))
    return warnings
