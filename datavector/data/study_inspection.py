"""Find in DICOM headers what makes a prediction doubtful: images that are not diagnostic, and series with gaps.

    inspect_study(headers).warnings(files_that_the_model_saw)

Every route to a prediction reports these, and so does `datavector check`. Training skips only what a header declares.

Tests: tests/datavector/apps/pacs/test_every_route.py, tests/datavector/data/io/test_dicom.py.
"""

import re
from collections import Counter, defaultdict
from collections.abc import Collection, Iterable, Mapping, Sequence, Set
from contextlib import suppress
from dataclasses import dataclass, field
from itertools import pairwise
from pathlib import Path

from datavector.data.index.dicom_headers import SPACING_TOLERANCE, find_non_diagnostic_files, merge_split_series
from datavector.data.index.slice_geometry import dominant_axis, group_into_levels
from datavector.data.input_warning import MISSING_SLICES, InputWarning
from datavector.data.io.dicom import (
    CAPTURE_KIND,
    KIND_BY_KEYWORD,
    PROJECTION_MODALITIES,
    RAW_IMAGE_KIND,
    SCOUT_KIND,
    SCREEN_KIND,
    DicomInfo,
    image_type_words,
    is_dicom,
    read_dicom_info,
)
from datavector.utils.console import format_count

LOCALIZER = re.compile(r"(?<![a-z])(locali[sz]er|scout|survey|surview|topogram|scanogram)(?![a-z])", re.IGNORECASE)
CROSS_SECTIONAL = ("CT", "MR", "PT")
MAX_LOCALIZER_SLICES = 15  # in each plane of a three-plane localizer
MIN_GAP_RATIO = 1.8  # of a step between slices to the steps beside it; one missing slice doubles a step
CODE_BY_KIND = {SCOUT_KIND: "scout", SCREEN_KIND: "screen_capture", RAW_IMAGE_KIND: "raw_image"}

Headers = Mapping[Path, DicomInfo]


@dataclass(frozen=True)
class StudyInspection:
    """What the headers say against some files.

    Attributes:
        non_diagnostic: the kind of each file that is no diagnostic image, such as "scout".
        with_gaps: the files of the series that lack slices.
    """

    non_diagnostic: Mapping[Path, str] = field(default_factory=dict)
    with_gaps: Set[Path] = frozenset()

    def warnings(self, files: Iterable[Path]) -> list[InputWarning]:
        """Return the warnings for a prediction that rests on these files."""
        used = set(files)
        kinds = Counter(self.non_diagnostic[file] for file in used if file in self.non_diagnostic)
        warnings = [
            InputWarning(
                code=CODE_BY_KIND.get(kind, "non_diagnostic"),
                message=f"Not a diagnostic image: this result rests on {format_count(count, kind)}.",
            )
            for kind, count in sorted(kinds.items())
        ]
        if not self.with_gaps.isdisjoint(used):
            message = "Partial study: the series has gaps, so images may be missing."
            warnings.append(InputWarning(code=MISSING_SLICES, message=message))
        return warnings


def inspect_study(headers: Headers) -> StudyInspection:
    """Inspect the files of one study, or of several."""
    kinds = find_non_diagnostic_files(headers)
    kinds |= {file: declared_kind(header) for file, header in headers.items() if header.kind}
    kinds |= find_scouts_and_screens(headers)
    # A plain secondary capture is an X-ray or a photograph that was converted to DICOM.
    non_diagnostic = {file: kind for file, kind in kinds.items() if kind != CAPTURE_KIND}
    slices = {
        file: header
        for file, header in headers.items()
        if header.frames and file not in non_diagnostic and header.modality not in PROJECTION_MODALITIES
    }
    with_gaps = {file for series in _by_series(slices) if _has_gaps(series.values()) for file in series}
    return StudyInspection(non_diagnostic, with_gaps)


def inspect_files(files: Iterable[Path]) -> StudyInspection:
    """Inspect those files that are DICOM, whatever their names. Their headers are not cached."""
    headers = {}
    for file in files:
        with suppress(Exception):  # a damaged header makes pydicom raise nearly anything, and must not stop other files
            if is_dicom(file):
                headers[file] = read_dicom_info(file)
    return inspect_study(merge_split_series(headers))


def find_scouts_and_screens(headers: Headers) -> dict[Path, str]:
    """Find the localizers and screen captures, each with its kind. The DICOM listener skips a study of only these."""
    kinds = {
        file: SCOUT_KIND for series in _by_series(headers) if _has_three_planes(series.values()) for file in series
    }
    for file, header in headers.items():
        is_cross_sectional = header.modality in CROSS_SECTIONAL
        if header.kind in (SCOUT_KIND, SCREEN_KIND):
            kinds[file] = header.kind
        elif header.kind == CAPTURE_KIND:
            if "SCREEN" in header.image_type or (is_cross_sectional and not header.normal):
                kinds[file] = SCREEN_KIND
        elif is_cross_sectional and LOCALIZER.search(header.ct_image_type or header.description):
            kinds[file] = SCOUT_KIND
    return kinds


def declared_kind(header: DicomInfo) -> str:
    """Return a file's kind; for a secondary capture, what its ImageType says that it shows."""
    words = image_type_words(header.modality, header.image_type) if header.kind == CAPTURE_KIND else ()
    return next((KIND_BY_KEYWORD[word] for word in words if word in KIND_BY_KEYWORD), header.kind)


def _by_series(headers: Headers) -> Iterable[Headers]:
    series = defaultdict[object, dict[Path, DicomInfo]](dict)
    for file, header in headers.items():
        series[header.patient, header.study, header.series][file] = header
    return series.values()


def _has_three_planes(series: Iterable[DicomInfo]) -> bool:
    """Return whether a series has a few slices in each of three planes, apart from CT slices that state their type."""
    axes = Counter(
        dominant_axis(header.normal)
        for header in series
        if header.normal and header.modality in CROSS_SECTIONAL and not header.ct_image_type
    )
    return len(axes) == 3 and max(axes.values()) <= MAX_LOCALIZER_SLICES


def _has_gaps(series: Collection[DicomInfo]) -> bool:
    """Return whether the positions or the instance numbers of a series show that slices are missing."""
    steps = _position_steps(series)
    if len(steps) > 1:
        # Compare with both neighbours, because some protocols change the slice thickness within a series.
        neighbours = zip([0, *steps[:-1]], [*steps[1:], 0], strict=True)
        if any(step > MIN_GAP_RATIO * max(beside) for step, beside in zip(steps, neighbours, strict=True)):
            return True
        is_single_stack = len(steps) + 1 == len(series)
        if is_single_stack and max(steps) < (1 + SPACING_TOLERANCE) * min(steps):
            return False  # a skipped number was not a slice's, but a localizer's, for example
    numbers = sorted({int(header.instance_number) for header in series if header.instance_number.isdecimal()})
    return len({following - previous for previous, following in pairwise(numbers)}) > 1


def _position_steps(series: Iterable[DicomInfo]) -> Sequence[float]:
    """Return the distances between neighbouring slices, in mm; none unless they are parallel."""
    planes = [plane for header in series for plane in header.planes if plane]
    if len({plane.normal for plane in planes}) != 1:
        return ()
    positions = [planes[level[0]].position for level in group_into_levels(dict(enumerate(planes)))]
    return [following - previous for previous, following in pairwise(positions)]
