"""Select one stack of slices from a DICOM series that has several images per position.

The geometry shows that there are several stacks; header attributes only assign the images to them. The rule depends on
attribute values, not on the image order or on other studies, so that training and inference select the same stack:
original magnitude images, then the lowest value of each attribute that separates the stacks, then the earliest image.

A stack has one image per position, such as one echo or one time point of an MR series. A cine clip has one position.
"""

import re
from collections import Counter
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from functools import cached_property
from typing import Any

from datavector.data.index.slice_geometry import filter_main_plane, group_by_position
from datavector.data.input_errors import WarningNote
from datavector.data.io.dicom import Plane, read_attributes
from datavector.data.records import ImageRef
from datavector.utils.console import format_count, format_list

# What tells the stacks of a series apart: values in `StackSelection.reasons`.
IMAGE_TYPE = "image type"
TIME_POINT = "time point"
CLIP = "clip"
UNKNOWN = "unknown"
CONTRAST_KEYWORDS = {  # attributes that distinguish stacks, in order of priority, with their names in messages
    "ImageType": IMAGE_TYPE, "FrameType": IMAGE_TYPE, "ComplexImageComponent": IMAGE_TYPE, "EchoTime": "echo time",
    "EffectiveEchoTime": "echo time", "EchoNumbers": "echo number", "DiffusionBValue": "b-value",
    "InversionTime": "inversion time", "FlipAngle": "flip angle", "KVP": "tube voltage",
}  # fmt: skip
TIME_POINT_KEYWORDS = ("TemporalPositionIdentifier", "TemporalPositionIndex", "AcquisitionNumber")
TIMESTAMP_KEYWORDS = (
    "TriggerTime", "NominalCardiacTriggerDelayTime", "FrameAcquisitionDateTime", "AcquisitionDateTime",
    "AcquisitionDate", "AcquisitionTime",
)  # fmt: skip
INCIDENTAL_KEYWORDS = re.compile(  # attributes that vary between images without identifying a stack
    r"Window|PixelValue|Rescale|UID$|Instance|Date|Position|Location|Orientation|^(Content|Series)Time"
)
PREFERRED_TYPES = {"M", "MAGNITUDE", "W", "WATER"}  # words in ImageType: magnitude over phase, water over fat
DECIMAL = r"(\d+(?:\.\d+)?)"

Attributes = Mapping[ImageRef, Mapping[str, str]]


@dataclass(frozen=True)
class StackSelection:
    """The stack selected from a series.

    Attributes:
        keywords: the attributes that separated it from the other stacks, excluding time points.
        reasons: their display names, and TIME_POINT, CLIP or UNKNOWN; empty if no position is repeated.
        off_plane_count: the number of images dropped for lying in another plane.
    """

    image_refs: Sequence[ImageRef]
    keywords: Sequence[str] = ()
    reasons: Sequence[str] = ()
    off_plane_count: int = 0


class SliceSeries:
    """The images of one series, each with its plane. Its length is that of the stack that `select` returns."""

    def __init__(self, planes: Mapping[ImageRef, Plane | None]) -> None:
        self._planes = planes
        self.image_refs = filter_main_plane(planes)
        self._positions = group_by_position({image_ref: planes[image_ref] for image_ref in self.image_refs})

    def __len__(self) -> int:
        return len(self.image_refs) if len(self._positions) == 1 else len(self._positions)

    @cached_property
    def _attributes(self) -> Attributes:
        return read_attributes(self.image_refs)

    def select(self) -> StackSelection:
        """Select one image per position. A series with a single position is a cine clip, and keeps all time points."""
        off_plane_count = len(self._planes) - len(self.image_refs)
        repeated = [images for images in self._positions if len(images) > 1]
        if not repeated:
            return StackSelection(self._ordered(self.image_refs), off_plane_count=off_plane_count)
        singles = [images[0] for images in self._positions if len(images) == 1]
        # If at most half of the positions are repeated, these are not full stacks but overlapping parts of one.
        is_overlap = len(singles) >= len(repeated)
        is_clip = len(self._positions) == 1
        keywords = list[str]()
        reasons = list[str]()
        for keyword in CONTRAST_KEYWORDS if is_clip else self._candidate_keywords():
            value = self._preferred_value(keyword, repeated, singles if is_overlap else ())
            if value is None:
                continue
            narrowed = [self._filter_by_value(keyword, value, images) for images in repeated]
            if is_overlap:
                repeated = [matching or images for matching, images in zip(narrowed, repeated, strict=True)]
            else:
                repeated = [matching for matching in narrowed if matching]
                singles = self._filter_by_value(keyword, value, singles)
            reasons.append(TIME_POINT if keyword in TIME_POINT_KEYWORDS else CONTRAST_KEYWORDS.get(keyword, keyword))
            if keyword not in TIME_POINT_KEYWORDS and not is_overlap:
                keywords.append(keyword)
        if undecided := [images for images in repeated if len(images) > 1]:
            if is_clip:
                reasons.append(CLIP)
            elif all(len({self._timestamp(image) for image in images}) == len(images) for images in undecided):
                reasons.append(TIME_POINT)
            else:
                reasons.append(UNKNOWN)
        selected = repeated[0] if is_clip else [min(images, key=self._acquisition_order) for images in repeated]
        return StackSelection(
            self._ordered([*singles, *selected]), keywords, [*dict.fromkeys(reasons)], off_plane_count
        )

    def _candidate_keywords(self) -> Iterator[str]:
        """Yield the contrast and time point keywords, then every other attribute of the images."""
        standard = (*CONTRAST_KEYWORDS, *TIME_POINT_KEYWORDS)
        yield from standard
        present = {keyword for attributes in self._attributes.values() for keyword in attributes}
        remaining = [
            keyword for keyword in present - {*standard, *TIMESTAMP_KEYWORDS} if not INCIDENTAL_KEYWORDS.search(keyword)
        ]
        yield from sorted(remaining, key=lambda keyword: (not keyword[0].isalpha(), keyword))  # private ones last

    def _preferred_value(
        self, keyword: str, repeated: Sequence[Sequence[ImageRef]], singles: Sequence[ImageRef]
    ) -> str | None:
        """Return the attribute's value in the stack to select; None if it does not divide the images into stacks."""
        values = [{self._value(image, keyword) for image in images} for images in repeated]
        # The attribute must vary within most positions, and a value is a stack only if most positions have it.
        if 2 * sum(len(at_position) > 1 for at_position in values) <= len(values):
            return None
        coverage = Counter(value for at_position in values for value in at_position)
        stacks = [value for value, count in coverage.items() if 2 * count > len(values)]
        if not stacks or (len(stacks) < len(coverage) and keyword not in (*CONTRAST_KEYWORDS, *TIME_POINT_KEYWORDS)):
            return None
        single_counts = Counter(self._value(image, keyword) for image in singles)
        return min(stacks, key=lambda value: (-single_counts[value], _preference_key(keyword, value)))

    def _value(self, image: ImageRef, keyword: str) -> str:
        return self._attributes[image].get(keyword, "")

    def _filter_by_value(self, keyword: str, value: str, images: Sequence[ImageRef]) -> list[ImageRef]:
        return [image for image in images if self._value(image, keyword) == value]

    def _timestamp(self, image: ImageRef) -> tuple[Any, ...]:
        return tuple(_natural_sort_key(self._value(image, keyword)) for keyword in TIMESTAMP_KEYWORDS)

    def _acquisition_order(self, image: ImageRef) -> tuple[Any, ...]:
        return self._timestamp(image), _natural_sort_key(self._value(image, "InstanceNumber")), image

    def _ordered(self, image_refs: Sequence[ImageRef]) -> list[ImageRef]:
        """Return the images in their original order; by position if others were dropped and these are parallel."""
        selected = set(image_refs)
        planes = {image_ref: plane for image_ref, plane in self._planes.items() if image_ref in selected and plane}
        if len(planes) == len(selected) < len(self._planes) and len({plane.normal for plane in planes.values()}) == 1:
            return sorted(planes, key=lambda image_ref: planes[image_ref].position)
        return [image_ref for image_ref in self._planes if image_ref in selected]


def _preference_key(keyword: str, value: str) -> tuple[Any, ...]:
    """Sort the preferred value first: the lowest, or for image types the original magnitude image.

    A missing value sorts first. For the b-value of diffusion MRI, that is the image without diffusion weighting.
    """
    if CONTRAST_KEYWORDS.get(keyword) != IMAGE_TYPE:
        return _natural_sort_key(value)
    words = set(re.split(r"[\\_]", value))
    return "DERIVED" in words, not words & PREFERRED_TYPES, len(words), value


def _natural_sort_key(value: str) -> tuple[Any, ...]:
    """Sort text with 2 before 10."""
    return tuple(float(part) if index % 2 else part for index, part in enumerate(re.split(DECIMAL, value)))


def describe_stacks(selections: Sequence[StackSelection]) -> list[str]:
    """Return notes on the images dropped from series, and on whether the same stack was selected in all of them."""
    notes = list[str]()
    if off_plane_count := sum(selection.off_plane_count for selection in selections):
        notes.append(
            f"{format_count(off_plane_count, 'image')} left out, in another plane than the series, as localizers are."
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
        notes.append(WarningNote(text))
    return [*notes, *_compare_stacks(selections)]


def _compare_stacks(selections: Sequence[StackSelection]) -> list[str]:
    """Warn of each attribute that separates the stacks of some series and differs between the selected stacks."""
    keywords = sorted({keyword for selection in selections for keyword in selection.keywords})
    if not keywords:
        return []
    first_image_attributes = read_attributes([selection.image_refs[0] for selection in selections]).values()
    warnings = list[str]()
    for keyword in keywords:
        values = Counter(attributes.get(keyword, "") for attributes in first_image_attributes)
        if len(values) == 1:
            continue
        name = CONTRAST_KEYWORDS.get(keyword, keyword)
        detail = f"they differ in {name}"  # other text of a header may name a patient
        if keyword in CONTRAST_KEYWORDS and name != IMAGE_TYPE:
            detail = format_list([f"{name} {value or 'unknown'} ({count})" for value, count in values.most_common()])
        advice = "To choose the images yourself, list them in a manifest."
        warnings.append(WarningNote(f"The cases do not have the same stack: {detail}. {advice}"))
    return warnings
