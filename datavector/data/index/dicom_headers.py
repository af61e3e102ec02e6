"""Headers of many DICOM files: each is read once, and they tell which files are no pictures to learn from."""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Callable, Iterable, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace
from functools import lru_cache
from itertools import pairwise
from pathlib import Path

from datavector.data.index.slice_geometry import by_position, main_plane
from datavector.data.io.dicom import BESIDE, SCOUTS, VIEWS, Identity, identify, is_dicom
from datavector.data.io.formats import CLIPS, PICTURES, VOLUMES, extension, is_image, stem
from datavector.data.io.video import forget_clips
from datavector.data.records import Picture
from datavector.errors import UnreadableData
from datavector.labels import UNNAMED_CLASSES, Classes
from datavector.utils.console import format_count, format_list, progress
from datavector.utils.names import MASK_VOLUME

AT_ONCE = 256  # headers read between two moments at which Ctrl-C works
FEWEST_SLICES = 3  # that lie behind each other
TOGETHER, UNEVEN = 0.05, 0.05  # mm between slices at one place; share of a distance by which others may differ
LOCALIZER_SHARE = 0.25  # of the files of a series; more in another plane are a stack of their own
REMEMBERED = 200_000  # headers, of some 500 bytes each


def read_headers(files: Iterable[Path]) -> dict[Path, Identity]:
    """The identities of those files that are DICOM and not damaged, sorted by path.

    Headers are remembered while their file does not change, so that the next call is quick.

    Raises:
        UnreadableData: there are DICOM files, and the extra `dicom` is missing.
    """
    paths = sorted({path for path in files if extension(path.name) not in PICTURES})
    found: list[Identity | None] = []
    if paths:
        with progress("reading whose the DICOM files are") as show, ThreadPoolExecutor() as pool:
            while len(found) < len(paths):
                found += pool.map(_header, paths[len(found) : len(found) + AT_ONCE])
                show(len(found), len(paths))
    return settle({path: identity for path, identity in zip(paths, found, strict=True) if identity})


def settle(headers: Mapping[Path, Identity]) -> dict[Path, Identity]:
    """Gives slices that lie behind each other one series and one study, where their headers give each its own.

    Some anonymisers make a new number for each file, and some scanners a series for each slice. Slices lie behind each
    other if they are of one folder, patient, day and description, and have equal distances.
    """
    stacks = defaultdict[object, list[Path]](list)
    for path, header in headers.items():
        if header.normal and header.frames == 1 and not header.kind:
            what = header.modality, header.description, header.normal, header.size
            stacks[path.parent, header.patient, header.date, what].append(path)
    series, studies = dict[Path, str](), dict[object, str]()
    for paths in stacks.values():
        own = [headers[path] for path in paths]
        torn = len(own) >= FEWEST_SLICES and len({header.series for header in own}) == len(own)
        if torn and _are_stacked(own):
            series |= dict.fromkeys(paths, min(header.series for header in own))
            if len({header.study for header in own}) == len(own):
                place = paths[0].parent, own[0].patient, own[0].date
                study = min(header.study for header in own)
                studies[place] = min(study, studies.get(place, study))
    if not series:
        return dict(headers)
    found = dict[Path, Identity]()
    for path, header in headers.items():
        study = studies.get((path.parent, header.patient, header.date), "")
        own_number = "study" if study else "series" if path in series else ""
        found[path] = replace(
            header, study=study or header.study, series=series.get(path, header.series), own=own_number
        )
    return found


def _are_stacked(slices: Iterable[Identity]) -> bool:
    """True if slices have equal distances, of which less than half are missing.

    Where no header says whose slices these are, their numbers must have equal distances, too: in a folder of several
    people's they would not.
    """
    ordered = sorted(slices, key=lambda header: header.position)
    steps = [after.position - before.position for before, after in pairwise(ordered)]
    least = min(steps)
    if least <= TOGETHER or sum(steps) >= 2 * len(ordered) * least:
        return False
    places = [round(step / least) for step in steps]
    if any(abs(step / least - place) >= UNEVEN for step, place in zip(steps, places, strict=True)):
        return False
    if ordered[0].patient:
        return True
    if not all(header.number.isdecimal() for header in ordered):
        return False
    numbers = [int(after.number) - int(before.number) for before, after in pairwise(ordered)]
    return len({number / place for number, place in zip(numbers, places, strict=True)} - {0}) == 1


def tell_settled(headers: Mapping[Path, Identity]) -> list[str]:
    """Sentences on what `settle` has changed."""
    count = Counter(header.own for header in headers.values())
    told = {
        "study": "of its own, as some anonymisers write: those of one folder, patient and day are one study",
        "series": "of its own, as some scanners and anonymisers write: those that lie behind each other are one series",
    }
    return [f"{count[own]:,} slices name each a {own} {why}." for own, why in told.items() if count[own]]


def _header(path: Path) -> Identity | None:
    try:
        status = path.stat()
    except OSError:  # decoding the file finds the same fault
        return None
    return _remembered(path, status.st_size, status.st_mtime_ns)


@lru_cache(REMEMBERED)
def _remembered(path: Path, _size: int, _changed: int) -> Identity | None:
    try:
        return identify(path) if is_dicom(path) else None
    except UnreadableData as error:
        if isinstance(error.__cause__, ImportError):
            raise
        return None


def forget_headers() -> None:
    """Forgets headers, and how long clips are: nothing may be kept of files that others have sent."""
    _remembered.cache_clear()
    forget_clips()


def no_pictures(headers: Mapping[Path, Identity]) -> dict[Path, str]:
    """The files that show nothing to learn from, each with its kind, such as "structured report".

    Those of the kinds BESIDE only count as such beside other pictures of their study. Where a study has nothing else,
    somebody has chosen them.
    """
    studies = {header.study for header in headers.values() if not header.kind}
    return dict.fromkeys(_localizers(headers), SCOUTS) | {
        path: header.kind
        for path, header in headers.items()
        if header.kind and (header.kind not in BESIDE or header.study in studies)
    }


def _slices_by_series(headers: Mapping[Path, Identity]) -> list[dict[Path, Identity]]:
    """The files with one slice each, by folder and series."""
    series = defaultdict[object, dict[Path, Identity]](dict)
    for path, header in headers.items():
        if header.series and header.normal and header.frames == 1 and not header.kind and header.modality not in VIEWS:
            series[path.parent, header.patient, header.study, header.series][path] = header
    return list(series.values())


def _localizers(headers: Mapping[Path, Identity]) -> list[Path]:
    """The few files of a series that lie in another plane than its evenly spaced slices."""
    localizers = list[Path]()
    for series in _slices_by_series(headers):
        stack = set(main_plane({path: header.plane(0) for path, header in series.items()}))
        others = [path for path in series if path not in stack]
        if not 0 < len(others) <= LOCALIZER_SHARE * len(series):
            continue
        levels = {round(series[path].position, 1): series[path] for path in stack}
        if len(levels) >= FEWEST_SLICES and _are_stacked(levels.values()):
            localizers += others
    return localizers


def tell_repeated(headers: Mapping[Path, Identity]) -> list[str]:
    """A sentence on series with several stacks, for models that take each image as a sample."""
    count = 0
    for series in _slices_by_series(headers):
        positions = by_position({path: header.plane(0) for path, header in series.items()})
        count += 1 < len(positions) < len(series)
    if not count:
        return []
    subject = format_count(count, "series has", "series have")
    return [f"{subject} several images per position, such as echoes or time points: each image is a sample."]


def companions(
    files: Iterable[Path], headers: Mapping[Path, Identity], classes: Classes, tell: Callable[[str], None]
) -> set[Path]:
    """The files that only accompany the pictures of cases.

    These are other pictures in a folder with DICOM files, and volumes that are masks by their name, if others are none.

    Args:
        tell: takes sentences about them.
    """
    if not classes.is_case_level:
        return set()
    left_out = no_pictures(headers)
    scans = {path.parent for path in headers if path not in left_out}
    others = {path for path in files if extension(path.name) in (*PICTURES, *VOLUMES, *CLIPS)}
    previews = {path for path in others if path.parent in scans}
    volumes = {path for path in others - previews if extension(path.name) in VOLUMES}
    masks = {path for path in volumes if MASK_VOLUME.fullmatch(stem(path.name))}
    if masks == volumes:
        masks = set()
    if previews:
        tell(f"{format_count(len(previews), 'file')} left out, as previews or exports of the DICOM files beside them.")
    if masks:
        tell(
            f"{format_count(len(masks), 'volume')} left out, by name {'a mask' if len(masks) == 1 else 'masks'} of others."
        )
    return previews | masks


def pictures_of(
    files: Iterable[Path],
    headers: Mapping[Path, Identity],
    classes: Classes = UNNAMED_CLASSES,
    tell: Callable[[str], None] = lambda _: None,
) -> dict[Path, Sequence[Picture]]:
    """The pictures to learn from in each file that has any, by its header or else by its extension.

    Args:
        tell: as for `companions`, which are left out.
    """
    files = list(files)
    left_out = no_pictures(headers).keys() | companions(files, headers, classes, tell)
    found: dict[Path, Sequence[Picture]] = {}
    for path in files:
        if path not in left_out and (path in headers or is_image(path.name, classes)):
            frames = headers[path].frames if path in headers else 1
            found[path] = [(path, frame) for frame in range(1, frames + 1)] if frames > 1 else [(path, 0)]
    return found


def tell_kinds(kinds: Iterable[str]) -> str:
    """The number of files of each kind: "16 scouts, 8 structured reports"."""
    return format_list([format_count(number, kind) for kind, number in Counter(kinds).most_common()], 10)
