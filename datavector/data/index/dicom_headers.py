"""Read and cache the headers of many DICOM files, and identify the files that are unsuitable for training.

A header's `kind` names its non-diagnostic type, such as a scout or localizer, and is empty for ordinary images.

Tests: tests/datavector/data/index/test_series_selection.py, tests/datavector/data/index/test_slice_stacks.py.
"""

from collections import Counter, defaultdict
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from contextvars import ContextVar
from dataclasses import replace
from functools import lru_cache
from itertools import pairwise
from pathlib import Path

from datavector.data.index.slice_geometry import filter_main_plane, group_by_position
from datavector.data.io.dicom import (
    AUXILIARY_KINDS,
    PROJECTION_MODALITIES,
    SCOUT_KIND,
    DicomInfo,
    is_dicom,
    read_dicom_info,
)
from datavector.data.io.formats import RASTER_EXTENSIONS, VIDEO_EXTENSIONS, VOLUME_EXTENSIONS, extension, is_image, stem
from datavector.data.io.video import clear_frame_count_cache
from datavector.data.records import ImageRef
from datavector.errors import UnreadableData
from datavector.labels import UNNAMED_CLASSES, Classes
from datavector.utils.console import format_count, format_list, progress
from datavector.utils.names import MASK_VOLUME_PATTERN

HEADER_BATCH_SIZE = 256  # Ctrl-C takes effect between batches
MIN_STACK_SLICES = 3
SAME_POSITION_MM = 0.05  # slices that are closer than this are at the same position
SPACING_TOLERANCE = 0.05  # allowed deviation from even spacing, as a fraction of the smallest gap
MAX_LOCALIZER_FRACTION = 0.25  # of a series' files; more files in another plane are a separate stack
MAX_CACHED_HEADERS = 200_000  # about 500 bytes each


def read_headers(files: Iterable[Path]) -> dict[Path, DicomInfo]:
    """Read the headers of those files that are undamaged DICOM, sorted by path.

    Each header is cached until its file changes. Study and series UIDs are repaired by `merge_split_series`.

    Raises:
        UnreadableData: there are DICOM files, but the extra `dicom` is not installed.
    """
    paths = sorted({path for path in files if extension(path.name) not in RASTER_EXTENSIONS})
    headers: list[DicomInfo | None] = []
    if paths:
        with progress("reading DICOM headers") as show, ThreadPoolExecutor() as pool:
            while len(headers) < len(paths):
                headers += pool.map(_header_reader.get(), paths[len(headers) : len(headers) + HEADER_BATCH_SIZE])
                show(len(headers), len(paths))
    return merge_split_series({path: header for path, header in zip(paths, headers, strict=True) if header})


def merge_split_series(headers: Mapping[Path, DicomInfo]) -> dict[Path, DicomInfo]:
    """Give the slices of one stack a shared series and study, if their headers give each slice a separate one.

    Some anonymisers generate new UIDs for each file, and some scanners write one series per slice. Slices form a stack
    if they share the folder, patient, date and description, and are evenly spaced.
    """
    stacks = defaultdict[object, list[Path]](list)
    for path, header in headers.items():
        if header.normal and header.frames == 1 and not header.kind:
            acquisition = header.modality, header.description, header.normal, header.size
            stacks[path.parent, header.patient, header.date, acquisition].append(path)
    series_by_path = dict[Path, str]()
    studies = dict[object, str]()
    for paths in stacks.values():
        slices = [headers[path] for path in paths]
        is_split = len(slices) >= MIN_STACK_SLICES and len({header.series for header in slices}) == len(slices)
        if is_split and _are_evenly_spaced(slices):
            series_by_path |= dict.fromkeys(paths, min(header.series for header in slices))
            if len({header.study for header in slices}) == len(slices):
                patient_day = paths[0].parent, slices[0].patient, slices[0].date
                study = min(header.study for header in slices)
                studies[patient_day] = min(study, studies.get(patient_day, study))
    if not series_by_path:
        return dict(headers)
    merged = dict[Path, DicomInfo]()
    for path, header in headers.items():
        study = studies.get((path.parent, header.patient, header.date), "")
        merge_level = ""
        if study:
            merge_level = "study"
        elif path in series_by_path:
            merge_level = "series"
        merged[path] = replace(
            header, study=study or header.study, series=series_by_path.get(path, header.series), merged_uid=merge_level
        )
    return merged


def _are_evenly_spaced(slices: Iterable[DicomInfo]) -> bool:
    """Return whether slices lie on an even grid, with fewer than half of its positions missing.

    Without a patient ID, the instance numbers must follow the same grid. In a folder of mixed patients they would not.
    """
    ordered = sorted(slices, key=lambda header: header.position)
    gaps = [current.position - previous.position for previous, current in pairwise(ordered)]
    min_gap = min(gaps)
    if min_gap <= SAME_POSITION_MM or sum(gaps) >= 2 * len(ordered) * min_gap:
        return False
    gap_multiples = [round(gap / min_gap) for gap in gaps]
    if any(
        abs(gap / min_gap - multiple) >= SPACING_TOLERANCE for gap, multiple in zip(gaps, gap_multiples, strict=True)
    ):
        return False
    if ordered[0].patient:
        return True
    if not all(header.instance_number.isdecimal() for header in ordered):
        return False
    number_steps = [
        int(current.instance_number) - int(previous.instance_number) for previous, current in pairwise(ordered)
    ]
    # The instance number must change by the same non-zero amount per grid position. Steps of 0 are ignored.
    return (
        len({number_step / multiple for number_step, multiple in zip(number_steps, gap_multiples, strict=True)} - {0})
        == 1
    )


def describe_merged_series(headers: Mapping[Path, DicomInfo]) -> list[str]:
    """Return notes on what `merge_split_series` changed."""
    counts = Counter(header.merged_uid for header in headers.values())
    explanations = {
        "study": "as some anonymisers write them: those of one folder, patient and day are treated as one study",
        "series": "as some scanners and anonymisers write them: those that form a stack are treated as one series",
    }
    return [
        f"{counts[level]:,} slices each have a separate {level} UID, {explanation}."
        for level, explanation in explanations.items()
        if counts[level]
    ]


def read_header_if_dicom(path: Path) -> DicomInfo | None:
    """Read a header; None if it is damaged or not DICOM. Raise OSError if the file cannot be read."""
    status = path.stat()
    try:
        return _read_header_cached(path, status.st_size, status.st_mtime_ns, status.st_ctime_ns)
    except UnreadableData as error:
        if isinstance(error.__cause__, ImportError):
            raise
        if error.is_transient and error.__cause__:
            raise error.__cause__ from None
        return None


@lru_cache(MAX_CACHED_HEADERS)
def _read_header_cached(path: Path, *_size_and_times: int) -> DicomInfo | None:
    return read_dicom_info(path) if is_dicom(path) else None


def _try_read_header(path: Path) -> DicomInfo | None:
    try:
        return read_header_if_dicom(path)
    except OSError:  # decoding the file reports this later
        return None


_header_reader = ContextVar[Callable[[Path], DicomInfo | None]]("header_reader", default=_try_read_header)


@contextmanager
def reading_headers_with(reader: Callable[[Path], DicomInfo | None]) -> Iterator[None]:
    """Within the block, `read_headers` gets each header from `reader`, which many threads call at once."""
    token = _header_reader.set(reader)
    try:
        yield
    finally:
        _header_reader.reset(token)


def clear_header_cache() -> None:
    """Clear the cached headers and video frame counts, so that nothing is retained about uploaded files."""
    _read_header_cached.cache_clear()
    clear_frame_count_cache()


def find_non_diagnostic_files(headers: Mapping[Path, DicomInfo]) -> dict[Path, str]:
    """Find the DICOM files that are not diagnostic images, each with its kind, such as "structured report".

    AUXILIARY_KINDS are excluded only if their study also has ordinary images. If a study has nothing else, they were
    exported on purpose.
    """
    studies = {header.study for header in headers.values() if not header.kind}
    return dict.fromkeys(_find_localizers(headers), SCOUT_KIND) | {
        path: header.kind
        for path, header in headers.items()
        if header.kind and (header.kind not in AUXILIARY_KINDS or header.study in studies)
    }


def _slices_by_series(headers: Mapping[Path, DicomInfo]) -> list[dict[Path, DicomInfo]]:
    """Group the single-slice files by folder and series."""
    series = defaultdict[object, dict[Path, DicomInfo]](dict)
    for path, header in headers.items():
        if (
            header.series
            and header.normal
            and header.frames == 1
            and not header.kind
            and header.modality not in PROJECTION_MODALITIES
        ):
            series[path.parent, header.patient, header.study, header.series][path] = header
    return list(series.values())


def _find_localizers(headers: Mapping[Path, DicomInfo]) -> list[Path]:
    """Find the few files of a series that lie in a different plane from its evenly spaced slices."""
    localizers = list[Path]()
    for series in _slices_by_series(headers):
        stack = set(filter_main_plane({path: header.plane(0) for path, header in series.items()}))
        off_plane = [path for path in series if path not in stack]
        if not 0 < len(off_plane) <= MAX_LOCALIZER_FRACTION * len(series):
            continue
        by_position = {round(series[path].position, 1): series[path] for path in stack}
        if len(by_position) >= MIN_STACK_SLICES and _are_evenly_spaced(by_position.values()):
            localizers += off_plane
    return localizers


def describe_repeated_positions(headers: Mapping[Path, DicomInfo]) -> list[str]:
    """Return a note on series with several stacks, for models that treat each image as a sample."""
    count = 0
    for series in _slices_by_series(headers):
        positions = group_by_position({path: header.plane(0) for path, header in series.items()})
        if 1 < len(positions) < len(series):
            count += 1
    if not count:
        return []
    subject = format_count(count, "series has", "series have")
    return [f"{subject} several images per position, such as echoes or time points: each image is a sample."]


def find_companion_files(
    files: Iterable[Path], headers: Mapping[Path, DicomInfo], classes: Classes, add_note: Callable[[str], None]
) -> set[Path]:
    """Find the files that merely accompany a case's images. Empty for image-level labels.

    These are non-DICOM images in a folder of DICOM files, and volumes named like masks, unless all volumes are.

    Args:
        add_note: receives messages about the companion files.
    """
    if not classes.is_case_level:
        return set()
    excluded = find_non_diagnostic_files(headers)
    dicom_folders = {path.parent for path in headers if path not in excluded}
    non_dicom = {
        path for path in files if extension(path.name) in (*RASTER_EXTENSIONS, *VOLUME_EXTENSIONS, *VIDEO_EXTENSIONS)
    }
    previews = {path for path in non_dicom if path.parent in dicom_folders}
    volumes = {path for path in non_dicom - previews if extension(path.name) in VOLUME_EXTENSIONS}
    masks = {path for path in volumes if MASK_VOLUME_PATTERN.fullmatch(stem(path.name))}
    if masks == volumes:
        masks = set()
    if previews:
        add_note(
            f"{format_count(len(previews), 'file')} left out, as previews or exports of the DICOM files beside them."
        )
    if masks:
        reason = "by name a mask" if len(masks) == 1 else "by name masks"
        add_note(f"{format_count(len(masks), 'volume')} left out, {reason} of others.")
    return previews | masks


def list_usable_images(
    files: Iterable[Path],
    headers: Mapping[Path, DicomInfo],
    classes: Classes = UNNAMED_CLASSES,
    add_note: Callable[[str], None] = lambda _: None,
) -> dict[Path, Sequence[ImageRef]]:
    """List the trainable images of each file, judged by its DICOM header or else by its extension.

    Args:
        add_note: receives messages about the companion files that are skipped.
    """
    files = list(files)
    excluded = find_non_diagnostic_files(headers).keys() | find_companion_files(files, headers, classes, add_note)
    refs_by_file: dict[Path, Sequence[ImageRef]] = {}
    for path in files:
        if path not in excluded and (path in headers or is_image(path.name, classes)):
            frames = headers[path].frames if path in headers else 1
            refs_by_file[path] = [(path, frame) for frame in range(1, frames + 1)] if frames > 1 else [(path, 0)]
    return refs_by_file


def format_kind_counts(kinds: Iterable[str]) -> str:
    """Format the number of files of each kind: "16 scouts, 8 structured reports"."""
    return format_list([format_count(number, kind) for kind, number in Counter(kinds).most_common()], 10)
