"""Joins pictures that have one label together: the slices of a study, its views, or the frames of a clip.

A case has the pictures of one study, as headers, a table or folders tell (`Record.study`). Of several series of slices
it has one (`datavector.data.index.series_selection`), or those that `Table.only` names by their SeriesDescription. A
volume is a series
with the name of its file. Views of any series belong together. Of a series with several stacks it has one
(`datavector.data.index.slice_stacks`).
"""

from __future__ import annotations

import re
from collections import defaultdict
from collections.abc import Callable, Collection, Iterable, Sequence
from contextlib import suppress
from functools import partial
from math import isclose
from pathlib import Path
from typing import Any

import numpy as np

from datavector.data.decode import pictures_in
from datavector.data.index.dicom_headers import no_pictures, pictures_of, read_headers, tell_kinds, tell_settled
from datavector.data.index.image_folder import possible_images
from datavector.data.index.series_selection import ALL_VIEWS, Kind, Series, choose, names_of, tell_choice
from datavector.data.index.slice_stacks import Selection, Slices, describe_stacks
from datavector.data.io.dicom import VIEWS, Plane
from datavector.data.io.formats import VOLUMES, extension, stem
from datavector.data.io.nifti import tells_sides
from datavector.data.notes import Note
from datavector.data.records import SERIES, Picture, Record
from datavector.errors import DataError, DataErrorCode
from datavector.labels import LABEL_SEPARATOR, Classes
from datavector.utils.console import format_count, format_list, progress
from datavector.utils.names import plain

MANY = Classes(pictures=2)  # all kinds of files that cases have


def join_cases(records: Sequence[Record], most: int, tell: Callable[[str], None], *, series: str = "") -> list[Record]:
    """A record for each case, with its pictures in their order.

    Args:
        records: of files, or of single pictures of them, with their studies.
        most: the largest number of pictures that a case may have. If there are more, they are taken evenly.
        tell: takes sentences about what was left out.
        series: the series to take, by their description; several are joined by `|`. "" takes the same kind for all
            cases, as far as they have it.
    Raises:
        DataError: pictures of one case have different labels.
    """
    files = _Files(record.path for record in records)
    wanted = _names_of(series)
    cases = defaultdict[object, list[Record]](list)
    for record in records:
        single = not record.frame and files.counts[record.path] == 1
        known = (record.group, record.study) if record.study or (record.group and single) else record.path
        cases[known].append(record)
    _require_one_label(cases.values())
    candidates = [files.series([(record.path, record.frame) for record in own], wanted) for own in cases.values()]
    chosen = choose(candidates)
    names = names_of(
        (own[0].group or number, kind)
        for number, (own, each) in enumerate(zip(cases.values(), candidates, strict=True))
        for kind, _ in each
    )
    found, many = list[Record](), list[int]()
    selections = list[Selection]()
    for own, taken in zip(cases.values(), chosen, strict=True):
        if taken:
            kind, candidate = taken
            pictures, stacks = files.select(candidate)
            selections += stacks
            (path, frame), *others = _evenly(pictures, most)
            of, shows = own[0], "" if wanted else names[kind.key]
            found.append(Record(path, of.labels, of.split, of.group, frame, of.traits, of.study, tuple(others), shows))
            many += [len(pictures)] * (len(pictures) > most)
    if left := len(cases) - len(found):
        tell(f"{format_count(left, 'case')} left out, without a series called {series!r}.")
    choice = [] if wanted else tell_choice(candidates, [taken and taken[0] for taken in chosen], names)
    for sentence in (*files.about(), *choice, *describe_stacks(selections)):
        tell(sentence)
    if many:
        tell(f"{format_count(len(many), 'case has', 'cases have')} {_too_many(max(many), most, 'up to ')}.")
    return found


def require_series(cases: Sequence[Record], series: str) -> None:
    """Raises DataError if `join_cases` has found no case, as none has the series that somebody names."""
    if not cases:
        raise DataError(f"no study has a series called {series!r}", remedy=f"correct {SERIES} below data.only")


def find_case(paths: Iterable[Path], most: int, series: str = "") -> tuple[Sequence[Picture], Sequence[Note]]:
    """The pictures of one case without a label, in their order, and notes on what was left out.

    Args:
        paths: files, and folders of them.
        most: as in `join_cases`.
        series: likewise; "" takes the largest.
    Raises:
        DataError: there is no picture, or there are several studies or patients.
    """
    given = {path: possible_images(path, MANY) if path.is_dir() else [path] for path in paths}
    files = _Files(file for inside in given.values() for file in inside)
    left_out = no_pictures(files.headers)
    headers = [header for path, header in files.headers.items() if path not in left_out]
    for kind, names in (
        ("studies", {each.study for each in headers}),
        ("patients", {each.patient for each in headers}),
    ):
        if len(names - {""}) > 1:
            raise DataError(f"these files are of {len(names - {''})} {kind}", remedy="give the files of one study")
    told = [f"Left out: {tell_kinds(left_out.values())}."] if left_out else []
    told += files.about()
    wanted = _names_of(series)
    known = {*pictures_of(files.counts, files.headers, MANY, told.append), *given}  # what is named is always looked at
    found = [(path, 0) for path in files.counts if path in known and path not in left_out]
    candidates = files.series(found, wanted)
    (taken,) = choose([candidates])
    if taken is None and found:
        raise DataError(f"there is no series called {series!r}", remedy="give a SeriesDescription that the study has")
    if taken is None:
        raise DataError(
            "there is no picture",
            remedy="give images, or a folder with the images of one study",
            code=DataErrorCode.EMPTY_CASE,
        )
    _, candidate = taken
    pictures, stacks = files.select(candidate)
    notes = [Note(sentence) for sentence in told]  # these only count files
    if len(candidates) > 1:
        notes.append(_note_series_choice(candidates, candidate, len(pictures)))
    notes += [Note(sentence) for sentence in describe_stacks(stacks)]
    if len(pictures) > most:
        notes.append(Note(f"There are {_too_many(len(pictures), most)}."))
    return _evenly(pictures, most), notes


def _note_series_choice(candidates: Series[_Candidate], chosen: _Candidate, image_count: int) -> Note:
    """Create the note on which of several series was taken.

    A volume's series is named after its file, so the summary only calls it "a volume".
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
            f"with {format_count(image_count, 'picture')}, not {format_list(rejected, 5)}."
        )

    return Note(describe(name_volumes=False), detail=[describe(name_volumes=True)])


def tell_cases_apart(paths: Sequence[Path]) -> list[Sequence[Path]]:
    """The paths of each case that somebody names: a folder, a file with several pictures, or other files together."""
    counts = _Files(path for path in paths if path.is_file()).counts
    single = [path for path in paths if counts.get(path) == 1]
    return [single if path in single else [path] for path in paths if path not in single[1:]]


def _names_of(series: str) -> set[str]:
    """The series that somebody names, in the form in which they are compared."""
    return {plain(each.strip()) for each in series.split(LABEL_SEPARATOR)} - {""}


def _too_many(count: int, most: int, least: str = "") -> str:
    return f"more than {most} pictures ({least}{count:,}): {most} are taken, evenly from the first to the last"


def _evenly(pictures: Sequence[Picture], most: int) -> Sequence[Picture]:
    """At most so many pictures, with the first and the last.

    Where several files have several pictures, each file has its share, so that a long clip or a tomosynthesis does not
    drive out single pictures.
    """
    if len(pictures) <= most:
        return pictures
    by_file = defaultdict[Path, list[Picture]](list)
    for picture in pictures:
        by_file[picture[0]].append(picture)
    if len(by_file) > most or len(by_file) == len(pictures):
        return _spread(pictures, most)
    kept, room = set[Picture](), most
    for left, own in zip(range(len(by_file), 0, -1), sorted(by_file.values(), key=len), strict=True):
        share = _spread(own, room // left)
        kept.update(share)
        room -= len(share)
    return [picture for picture in pictures if picture in kept]


def _spread(pictures: Sequence[Picture], most: int) -> Sequence[Picture]:
    """At most so many, as far apart as they can be."""
    if len(pictures) <= most:
        return pictures
    return [pictures[at] for at in np.linspace(0, len(pictures) - 1, most).round().astype(int)]


def _require_one_label(cases: Iterable[Sequence[Record]]) -> None:
    labels = sum(len({record.labels for record in own}) > 1 for own in cases)
    splits = sum(len({record.split for record in own}) > 1 for own in cases)
    if not (labels or splits):
        return
    what = "different labels" if labels else "different splits"
    raise DataError(
        f"pictures of {format_count(labels or splits, 'case')} have {what}, while a case has one",
        remedy="correct them, or say which pictures belong together: give a table with a column study",
    )


class _Candidate:
    """What a case may show: one series, or several that belong together. Its length is the number of pictures."""

    def __init__(self, parts: Sequence[Slices]) -> None:
        self.parts = parts

    def __len__(self) -> int:
        return sum(map(len, self.parts))

    @property
    def has_volume(self) -> bool:
        """True if one of its series is a NIfTI volume."""
        return any(extension(part.pictures[0][0].name) in VOLUMES for part in self.parts)


class _Files:
    """The files of cases.

    Attributes:
        headers: of those that are DICOM.
        counts: the number of pictures in each.
    """

    def __init__(self, paths: Iterable[Path]) -> None:
        files = dict.fromkeys(paths)
        self.headers = read_headers(files)
        self.counts = dict[Path, int]()
        with progress("counting the pictures in files") as show:
            for path in files:
                self.counts[path] = self.headers[path].frames if path in self.headers else pictures_in(path)
                show(len(self.counts), len(files))

    def about(self) -> list[str]:
        """Sentences on what the files do not say as they should."""
        sideless = 0
        for path in self.counts:
            if extension(path.name) in VOLUMES:
                with suppress(Exception):  # decoding a damaged volume says so
                    sideless += not tells_sides(path)
        if not sideless:
            return tell_settled(self.headers)
        said = format_count(sideless, "volume does", "volumes do")
        whose = "it with its" if sideless == 1 else "them with their"
        sides = f"{said} not say which side is left, and may be mirrored: save {whose} orientation."
        return [*tell_settled(self.headers), sides]

    def series(self, given: Iterable[Picture], wanted: Collection[str] = ()) -> Series[_Candidate]:
        """The series of a case. All views are one, and so is what is wanted.

        Args:
            wanted: names of series; without any all are given.
        """
        by_name = defaultdict[str, list[Picture]](list)
        for path, frame in sorted(given, key=_by_name):
            name = self.headers[path].series if path in self.headers else str(path) * (extension(path.name) in VOLUMES)
            by_name[name] += [(path, each) for each in ([frame] if frame else self._frames(path))]
        views, stacks = list[Slices](), list[tuple[Kind, _Candidate]]()
        for pictures in by_name.values():
            if wanted and not self._is_called(pictures[0][0], wanted):
                continue
            slices = Slices({picture: self._plane(picture) for picture in pictures})
            path = slices.pictures[0][0]
            header = self.headers.get(path)
            if wanted or (header.modality in VIEWS if header else extension(path.name) not in VOLUMES):
                views.append(slices)
            else:
                stacks.append((Kind.of(header, self._name(path)), _Candidate([slices])))
        return [*stacks, *([(ALL_VIEWS, _Candidate(views))] if views else [])]

    def select(self, candidate: _Candidate) -> tuple[list[Picture], list[Selection]]:
        """The pictures of a candidate in their order, and the stack that was taken of each of its DICOM series."""
        selections = [part.select() for part in candidate.parts]
        pictures = [picture for selection in selections for picture in self._in_order(list(selection.pictures))]
        return pictures, [selection for selection in selections if self._plane(selection.pictures[0])]

    def _plane(self, picture: Picture) -> Plane | None:
        """The plane of a slice; None for views, and for files that are no DICOM."""
        path, frame = picture
        header = self.headers.get(path)
        return header.plane(frame) if header and header.modality not in VIEWS else None

    def _frames(self, path: Path) -> Sequence[int]:
        """The numbers of a file's pictures, in the order of their positions if it tells them; 0 for a single one."""
        count = self.counts[path]
        return (path in self.headers and self.headers[path].order) or (range(1, count + 1) if count > 1 else [0])

    def _name(self, path: Path) -> str:
        """The name of a file's series; "" for pictures that are of none. That of a volume ends its file's name."""
        if path in self.headers:
            return self.headers[path].description
        return re.split("[ _.-]", stem(path.name))[-1] if extension(path.name) in VOLUMES else ""

    def _is_called(self, path: Path, wanted: Collection[str]) -> bool:
        """True if a series has a wanted name, or a volume's name ends with it; and for pictures that are of none."""
        if path in self.headers:
            return plain(self._name(path)) in wanted
        name = plain(stem(path.name)) if extension(path.name) in VOLUMES else ""
        return not name or any(re.search(rf"(^|[ _.-]){re.escape(each)}$", name) for each in wanted)

    def _in_order(self, pictures: list[Picture]) -> list[Picture]:
        """The pictures of a series by the position of their slices, else by their number; they come sorted by name."""
        headers = [self.headers[path] for path, _ in pictures if path in self.headers]
        keys: list[float] = []
        if len(headers) == len(pictures):
            near = partial(isclose, abs_tol=0.01)
            parallel = all(each.normal and all(map(near, each.normal, headers[0].normal)) for each in headers)
            if parallel and len({round(each.position, 2) for each in headers}) == len(headers):
                keys = [each.position for each in headers]
            elif all(each.number.isdecimal() for each in headers):
                keys = [int(each.number) for each in headers]
        return [pictures[at] for at in np.argsort(keys, kind="stable")] if keys else pictures


def _by_name(picture: Picture) -> tuple[list[Any], int]:
    """Sorts files by their names, with 2 before 10."""
    path, frame = picture
    return [int(part) if part.isdecimal() else part for part in re.split(r"(\d+)", str(path))], frame
