"""Group images into cases that share one label: the slices of a study, its views, or the frames of a video.

A case holds the images of one study, as identified by DICOM headers, a manifest or folders (`ImageRecord.study`). If
the study has several series of slices, one is selected (`datavector.data.index.series_selection`), unless
`ManifestOptions.select` lists SeriesDescriptions to use. A NIfTI volume is a series named after its file. Projection
views, such as X-rays, stay together across series. Of a series with several stacks, one stack is selected
(`datavector.data.index.slice_stacks`).
"""

import re
from collections import defaultdict
from collections.abc import Callable, Collection, Iterable, Sequence
from contextlib import suppress
from dataclasses import replace
from functools import partial
from math import inf, isclose
from pathlib import Path
from typing import Any

import numpy as np

from datavector.data.decode import count_images
from datavector.data.index.dicom_headers import (
    describe_merged_series,
    find_non_diagnostic_files,
    format_kind_counts,
    list_usable_images,
    read_headers,
)
from datavector.data.index.image_folder import list_candidate_files
from datavector.data.index.series_selection import (
    VIEWS_KIND,
    CaseSeries,
    SeriesKind,
    describe_series_selection,
    name_series_kinds,
    select_series,
)
from datavector.data.index.slice_stacks import SliceSeries, StackSelection, describe_stacks
from datavector.data.input_errors import WarningNote
from datavector.data.io.dicom import PROJECTION_MODALITIES, Plane
from datavector.data.io.formats import VOLUME_EXTENSIONS, extension, stem
from datavector.data.io.nifti import has_orientation
from datavector.data.notes import Note
from datavector.data.records import SERIES_FILTER_KEY, ImageRecord, ImageRef
from datavector.data.study_inspection import StudyInspection, inspect_study
from datavector.errors import DataError, DataErrorCode
from datavector.labels import LABEL_SEPARATOR, Classes
from datavector.utils.console import format_count, format_list, progress
from datavector.utils.names import display_name, fold_case
from datavector.utils.paths import is_dir, is_file

CASE_LEVEL_CLASSES = Classes(max_images=2)  # `pictures` limits a case's images; above 1, volumes and videos are read


def group_into_cases(
    records: Sequence[ImageRecord], max_images: int, add_note: Callable[[str], None], *, series: str = ""
) -> list[ImageRecord]:
    """Group records into one record per case, with its images in order.

    Args:
        records: one per file or frame, with its study.
        max_images: the limit per case. Larger cases are subsampled evenly.
        add_note: receives messages about what was skipped.
        series: the SeriesDescriptions to use, joined by `|`. With "", each case uses the kind of series that is
            most common across all cases, among those it has.
    Raises:
        DataError: the images of one case have different labels or splits.
    """
    files = _CaseFiles(record.path for record in records)
    requested_series = _parse_series_names(series)
    records_by_case = defaultdict[object, list[ImageRecord]](list)
    for record in records:
        is_single_image = not record.frame and files.image_counts[record.path] == 1
        # Without a study, a patient's single images form one case, and any other file is a case by itself.
        case_key = (record.group, record.study) if record.study or (record.group and is_single_image) else record.path
        records_by_case[case_key].append(record)
    case_records = list(records_by_case.values())
    _require_consistent_cases(case_records)

    candidates = [
        files.series([(record.path, record.frame) for record in members], requested_series) for members in case_records
    ]
    choices = select_series(candidates)
    kind_names = name_series_kinds(
        (members[0].group or case_number, kind)
        for case_number, (members, case_series) in enumerate(zip(case_records, candidates, strict=True))
        for kind, _ in case_series
    )

    cases = list[ImageRecord]()
    oversized_counts = list[int]()
    partial_cases = list[str]()
    selections = list[StackSelection]()
    for members, choice in zip(case_records, choices, strict=True):
        if not choice:
            continue
        kind, candidate = choice
        image_refs, stacks = files.select(candidate)
        selections += stacks
        (path, frame), *extra_images = _subsample_case(image_refs, max_images)
        series_kind = "" if requested_series else kind_names[kind.key]
        cases.append(
            replace(members[0], path=path, frame=frame, extra_images=tuple(extra_images), series_kind=series_kind)
        )
        if len(image_refs) > max_images:
            oversized_counts.append(len(image_refs))
        headers = {record.path: files.headers[record.path] for record in members if record.path in files.headers}
        if not inspect_study(headers).with_gaps.isdisjoint(file for file, _ in image_refs):
            partial_cases.append(display_name(path))

    if skipped_count := len(case_records) - len(cases):
        add_note(f"{format_count(skipped_count, 'case')} left out, without a series called {series!r}.")
    chosen_kinds = [choice[0] if choice else None for choice in choices]
    choice_notes = [] if requested_series else describe_series_selection(candidates, chosen_kinds, kind_names)
    for note in (*files.describe_header_issues(), *choice_notes, *describe_stacks(selections)):
        add_note(note)
    if oversized_counts:
        subject = format_count(len(oversized_counts), "case has", "cases have")
        add_note(f"{subject} {_describe_subsampling(max(oversized_counts), max_images, 'up to ')}.")
    if partial_cases:
        subject = format_count(len(partial_cases), "case has", "cases have")
        advice = f"Export the whole series of {format_list(partial_cases, 3)}."
        add_note(WarningNote(f"{subject} a series with gaps, so slices may be missing. {advice}"))
    return cases


def require_series(cases: Sequence[ImageRecord], series: str) -> None:
    """Raise DataError if there are no cases because no study has the requested series."""
    if not cases:
        raise DataError(
            f"no study has a series called {series!r}",
            remedy=f"correct {SERIES_FILTER_KEY} under data.select",
        )


def find_case(
    paths: Iterable[Path], max_images: int, series: str = ""
) -> tuple[Sequence[ImageRef], Sequence[Note], StudyInspection]:
    """Collect the images of one unlabelled case, in order, with notes on what was skipped, and inspect it.

    Args:
        paths: files and folders.
        max_images: the limit per case. A larger case is subsampled evenly.
        series: the SeriesDescriptions to use, joined by `|`; "" selects the largest series.
    Raises:
        DataError: there are no images, or they belong to more than one study or patient.
    """
    files_by_path = {path: list_candidate_files(path, CASE_LEVEL_CLASSES) if is_dir(path) else [path] for path in paths}
    files = _CaseFiles(file for contained in files_by_path.values() for file in contained)
    left_out = find_non_diagnostic_files(files.headers)
    headers = [header for path, header in files.headers.items() if path not in left_out]
    for kind, identifiers in (
        ("studies", {header.study for header in headers}),
        ("patients", {header.patient for header in headers}),
    ):
        if len(identifiers - {""}) > 1:
            raise DataError(
                f"these files are of {len(identifiers - {''})} {kind}", remedy="give the files of one study"
            )
    messages = [f"Left out: {format_kind_counts(left_out.values())}."] if left_out else []
    messages += files.describe_header_issues()
    requested_series = _parse_series_names(series)
    # Files that were named explicitly are always tried.
    usable_paths = {
        *list_usable_images(files.image_counts, files.headers, CASE_LEVEL_CLASSES, messages.append),
        *files_by_path,
    }
    file_refs = [(path, 0) for path in files.image_counts if path in usable_paths and path not in left_out]
    candidates = files.series(file_refs, requested_series)
    (choice,) = select_series([candidates])
    if choice is None and file_refs:
        raise DataError(f"there is no series called {series!r}", remedy="give a SeriesDescription that the study has")
    if choice is None:
        raise DataError(
            "there is no image",
            remedy="give images, or a folder with the images of one study",
            code=DataErrorCode.EMPTY_CASE,
        )
    _, candidate = choice
    image_refs, stacks = files.select(candidate)
    notes = [Note(sentence) for sentence in messages]  # no file names, so no separate `detail` is needed
    if len(candidates) > 1:
        notes.append(_note_series_choice(candidates, candidate, len(image_refs)))
    notes += [Note(sentence) for sentence in describe_stacks(stacks)]
    if len(image_refs) > max_images:
        notes.append(Note(f"There are {_describe_subsampling(len(image_refs), max_images)}."))
    return _subsample_case(image_refs, max_images), notes, inspect_study(files.headers)


def _note_series_choice(candidates: CaseSeries[_SeriesCandidate], chosen: _SeriesCandidate, image_count: int) -> Note:
    """Create the note on which of several series was taken.

    A volume's series is named after its file, which may contain a patient's name. Only the note's `detail` has that
    name; its summary says "a volume".
    """

    def describe(*, name_volumes: bool) -> str:
        chosen_name = ""
        rejected = []
        for kind, candidate in candidates:
            name = str(kind) if name_volumes or not candidate.has_volume else "a volume"
            if candidate is chosen:
                chosen_name = name
            else:
                rejected.append(f"{name} ({len(candidate)})")
        return (
            f"There are {len(candidates)} series: {chosen_name} is taken, "
            f"with {format_count(image_count, 'image')}, not {format_list(rejected, 5)}."
        )

    return Note(describe(name_volumes=False), detail=[describe(name_volumes=True)])


def group_paths_by_case(paths: Sequence[Path]) -> list[Sequence[Path]]:
    """Group command-line paths into cases: one per folder, one per multi-frame file, and one for all other files."""
    counts = _CaseFiles(path for path in paths if is_file(path)).image_counts
    single_images = [path for path in paths if counts.get(path) == 1]
    return [single_images if path in single_images else [path] for path in paths if path not in single_images[1:]]


def _parse_series_names(series: str) -> set[str]:
    """Split `|`-joined series descriptions, and normalize them for comparison."""
    return {fold_case(name.strip()) for name in series.split(LABEL_SEPARATOR)} - {""}


def _describe_subsampling(count: int, max_images: int, qualifier: str = "") -> str:
    return (
        f"more than {max_images} images ({qualifier}{count:,}): "
        f"{max_images} are taken, evenly from the first to the last"
    )


def _subsample_case(image_refs: Sequence[ImageRef], max_images: int) -> Sequence[ImageRef]:
    """Subsample a case to at most `max_images` evenly spaced images, in their original order.

    Every file gets a fair share, so that a multi-frame file, such as a long video, does not crowd out single images.
    With more files than `max_images`, all images are sampled evenly, regardless of their file.
    """
    if len(image_refs) <= max_images:
        return image_refs
    by_file = defaultdict[Path, list[ImageRef]](list)
    for image_ref in image_refs:
        by_file[image_ref[0]].append(image_ref)
    if len(by_file) > max_images or len(by_file) == len(image_refs):
        return _sample_evenly(image_refs, max_images)
    selected = set[ImageRef]()
    remaining = max_images
    # Smallest files first, so that the share they leave unused goes to the larger ones.
    for files_remaining, file_refs in zip(range(len(by_file), 0, -1), sorted(by_file.values(), key=len), strict=True):
        sample = _sample_evenly(file_refs, remaining // files_remaining)
        selected.update(sample)
        remaining -= len(sample)
    return [image_ref for image_ref in image_refs if image_ref in selected]


def _sample_evenly(image_refs: Sequence[ImageRef], max_images: int) -> Sequence[ImageRef]:
    """Return at most `max_images` evenly spaced images."""
    if len(image_refs) <= max_images:
        return image_refs
    return [image_refs[index] for index in np.linspace(0, len(image_refs) - 1, max_images).round().astype(int)]


def _require_consistent_cases(cases: Sequence[Sequence[ImageRecord]]) -> None:
    label_conflicts = sum(len({record.labels for record in case}) > 1 for case in cases)
    split_conflicts = sum(len({record.split for record in case}) > 1 for case in cases)
    if not (label_conflicts or split_conflicts):
        return
    conflict = "different labels" if label_conflicts else "different splits"
    raise DataError(
        f"images of {format_count(label_conflicts or split_conflicts, 'case')} have {conflict}, while a case has one",
        remedy="correct them, or say which images belong together: give a manifest with a column study",
    )


class _SeriesCandidate:
    """Images that could represent a case: one series, all views, or all requested series. `len` counts the images."""

    def __init__(self, parts: Sequence[SliceSeries]) -> None:
        self.parts = parts

    def __len__(self) -> int:
        return sum(map(len, self.parts))

    @property
    def has_volume(self) -> bool:
        """True if one of its series is a NIfTI volume."""
        return any(extension(part.image_refs[0][0].name) in VOLUME_EXTENSIONS for part in self.parts)


class _CaseFiles:
    """The files of one or more cases.

    Attributes:
        headers: the headers of the DICOM files.
        image_counts: the number of images in each file.
    """

    def __init__(self, paths: Iterable[Path]) -> None:
        files = dict.fromkeys(paths)
        self.headers = read_headers(files)
        self.image_counts = dict[Path, int]()
        with progress("counting the images in files") as show:
            for path in files:
                self.image_counts[path] = self.headers[path].frames if path in self.headers else count_images(path)
                show(len(self.image_counts), len(files))

    def describe_header_issues(self) -> list[str]:
        """Return notes on repaired DICOM identifiers and on volumes without an orientation."""
        unoriented_count = 0
        for path in self.image_counts:
            if extension(path.name) in VOLUME_EXTENSIONS:
                with suppress(Exception):  # a damaged volume is reported when it is decoded
                    if not has_orientation(path):
                        unoriented_count += 1
        if not unoriented_count:
            return describe_merged_series(self.headers)
        subject = format_count(unoriented_count, "volume does", "volumes do")
        pronouns = "it with its" if unoriented_count == 1 else "them with their"
        warning = f"{subject} not say which side is left, and may be mirrored: save {pronouns} orientation."
        return [*describe_merged_series(self.headers), warning]

    def series(
        self, file_refs: Iterable[ImageRef], requested_series: Collection[str] = ()
    ) -> CaseSeries[_SeriesCandidate]:
        """List the series candidates of a case. All views form one candidate, and so do all requested series.

        Args:
            file_refs: the case's images; frame 0 stands for all frames of a file.
            requested_series: normalized series names; empty for all series.
        """
        refs_by_series = defaultdict[str, list[ImageRef]](list)
        for path, frame in sorted(file_refs, key=_natural_sort_key):
            if path in self.headers:
                series_id = self.headers[path].series
            else:
                series_id = str(path) if extension(path.name) in VOLUME_EXTENSIONS else ""
            frames = [frame] if frame else self._frame_numbers(path)
            refs_by_series[series_id] += [(path, number) for number in frames]
        views = list[SliceSeries]()  # projection views and plain images; or all requested series, of any kind
        stacks = list[tuple[SeriesKind, _SeriesCandidate]]()
        for image_refs in refs_by_series.values():
            if requested_series and not self._is_requested(image_refs[0][0], requested_series):
                continue
            slices = SliceSeries({image_ref: self._plane(image_ref) for image_ref in image_refs})
            path = slices.image_refs[0][0]
            header = self.headers.get(path)
            if requested_series or (
                header.modality in PROJECTION_MODALITIES if header else extension(path.name) not in VOLUME_EXTENSIONS
            ):
                views.append(slices)
            else:
                stacks.append((SeriesKind.from_header(header, self._series_name(path)), _SeriesCandidate([slices])))
        # The first of equal series is selected, which must not depend on how an export names the files.
        stacks.sort(key=lambda stack: self._series_number(stack[1]))
        return [*stacks, *([(VIEWS_KIND, _SeriesCandidate(views))] if views else [])]

    def select(self, candidate: _SeriesCandidate) -> tuple[list[ImageRef], list[StackSelection]]:
        """Return a candidate's images in order, and the stack that was selected from each of its DICOM series."""
        selections = [part.select() for part in candidate.parts]
        image_refs = [
            image_ref for selection in selections for image_ref in self._sort_slices(list(selection.image_refs))
        ]
        return image_refs, [selection for selection in selections if self._plane(selection.image_refs[0])]

    def _series_number(self, candidate: _SeriesCandidate) -> float:
        header = self.headers.get(candidate.parts[0].image_refs[0][0])
        return float(header.series_number) if header and header.series_number.isdecimal() else inf

    def _plane(self, image_ref: ImageRef) -> Plane | None:
        """Return the plane of a slice; None for projection views and non-DICOM files."""
        path, frame = image_ref
        header = self.headers.get(path)
        return header.plane(frame) if header and header.modality not in PROJECTION_MODALITIES else None

    def _frame_numbers(self, path: Path) -> Sequence[int]:
        """Return a file's frame numbers, in spatial order if that is known; [0] for a single-frame file."""
        count = self.image_counts[path]
        if path in self.headers and self.headers[path].frame_order:
            return self.headers[path].frame_order
        return range(1, count + 1) if count > 1 else [0]

    def _series_name(self, path: Path) -> str:
        """Return the SeriesDescription, or the last word of a volume's file name; "" for other files."""
        if path in self.headers:
            return self.headers[path].description
        return re.split("[ _.-]", stem(path.name))[-1] if extension(path.name) in VOLUME_EXTENSIONS else ""

    def _is_requested(self, path: Path, requested_series: Collection[str]) -> bool:
        """Return whether a file's series is requested.

        A volume matches if its file name, without the extension, ends in a requested name. Other non-DICOM files have
        no series, and always match.
        """
        if path in self.headers:
            return fold_case(self._series_name(path)) in requested_series
        name = fold_case(stem(path.name)) if extension(path.name) in VOLUME_EXTENSIONS else ""
        return not name or any(re.search(rf"(^|[ _.-]){re.escape(requested)}$", name) for requested in requested_series)

    def _sort_slices(self, image_refs: list[ImageRef]) -> list[ImageRef]:
        """Sort a series by slice position, else by instance number, else keep the given file name order."""
        headers = [self.headers[path] for path, _ in image_refs if path in self.headers]
        keys: list[float] = []
        if len(headers) == len(image_refs):
            is_close = partial(isclose, abs_tol=0.01)
            are_parallel = all(
                header.normal and all(map(is_close, header.normal, headers[0].normal, strict=False))
                for header in headers
            )
            if are_parallel and len({round(header.position, 2) for header in headers}) == len(headers):
                keys = [header.position for header in headers]
            elif all(header.instance_number.isdecimal() for header in headers):
                keys = [int(header.instance_number) for header in headers]
        return [image_refs[index] for index in np.argsort(keys, kind="stable")] if keys else image_refs


def _natural_sort_key(image_ref: ImageRef) -> tuple[list[Any], int]:
    """Sort by path, with 2 before 10, and then by frame."""
    path, frame = image_ref
    return [int(part) if part.isdecimal() else part for part in re.split(r"(\d+)", str(path))], frame
