"""Finds what a table names: files, folders of them, or patients and studies, as DICOM headers name them.

Paths may be of another machine, without extensions, or with accents as a Mac writes them.
"""

from __future__ import annotations

import os
import re
from collections import Counter, defaultdict
from collections.abc import Callable, Iterable, Mapping, Sequence
from functools import cache, partial
from itertools import chain
from pathlib import Path
from typing import NamedTuple
from unicodedata import normalize

from datavector.data.index.dicom_headers import pictures_of, read_headers
from datavector.data.index.image_folder import possible_images, walk
from datavector.data.index.study_lookup import find_studies
from datavector.data.input_errors import (
    ABSENT,
    AMBIGUOUS,
    NO_FILE,
    NO_IMAGE,
    NO_NAME,
    NO_PICTURE,
    NOBODY,
    NOT_THERE,
    SUM,
    VOLUME,
    Problem,
    zeros_lost,
)
from datavector.data.io.dicom import Identity, hashed
from datavector.data.io.formats import VOLUMES, extension, is_bare, is_image, stem
from datavector.data.records import Picture
from datavector.labels import UNNAMED_CLASSES, Classes
from datavector.utils.names import key, plain

SAMPLE = 100  # files that `_cut` looks for
MOST_SUMS = 3  # lines below a table: a sum, a mean, an empty cell's note
LONGEST = 16  # characters of a DICOM accession number
SHORT = re.compile(r"\d{1,8}")  # numbers of files that messages may show; longer ones may be patients'

FilesByName = Mapping[str, Sequence[Path]]
"""Files by `plain(name)`, and images also by their name without the extension."""


class MeantFiles(NamedTuple):
    """What a line of a table means.

    Attributes:
        pictures: with the frame 0 for a file, of which the line may name one.
        many: True if the line names a folder, a patient or a study.
    """

    pictures: Sequence[Picture]
    many: bool = False


def find_studied(
    names: Sequence[str], root: Path, tell: Callable[[str], None], classes: Classes = UNNAMED_CLASSES
) -> list[MeantFiles | Problem]:
    """The pictures of the patient, study or folder that each name in a table means.

    Names are ABSENT if others are there, and no patient or study has the same number but for zeros or spaces.
    """
    found = find_studies(names, root, tell, classes)
    written = set[str]()
    if any(found) and not all(found):
        headers = read_headers(possible_images(root, classes)).values()
        written = {number for header in headers for number in (header.spelled, header.patient, header.accession)}

    def lost(name: str) -> Problem:
        if not name:
            return NO_NAME
        longer = (hashed(name.zfill(length)) for length in range(len(name) + 1, LONGEST + 1))
        return ABSENT if any(found) and written.isdisjoint((hashed(key(name)), *longer)) else NOBODY

    return [MeantFiles(own, many=True) if own else lost(name) for name, own in zip(names, found, strict=True)]


def find_pictures(
    names: Sequence[str], root: Path, tell: Callable[[str], None], *, moved: bool, classes: Classes = UNNAMED_CLASSES
) -> list[MeantFiles | Problem]:
    """The picture that each name in a table means, or all those of a folder. `moved` is as for `locate`."""
    located = locate(names, root, moved=moved, classes=classes)
    named = {path for paths in located for path in paths}
    folders = {
        path: possible_images(path, classes) for path in named if not is_image(path.name, classes) and path.is_dir()
    }
    inside = list(chain.from_iterable(folders.values()))
    pictures = pictures_of(inside, read_headers(inside), classes, tell)

    whole = {
        folder: MeantFiles([picture for file in files for picture in pictures.get(file, ())], many=True)
        for folder, files in folders.items()
    }

    def place(paths: Sequence[Path]) -> MeantFiles | Problem:
        if len(paths) != 1:
            return AMBIGUOUS if paths else NOT_THERE
        (path,) = paths
        if path in whole:
            return whole[path] if whole[path].pictures else NO_PICTURE
        if is_image(path.name, classes) or is_bare(path.name):
            return MeantFiles(((path, 0),))
        return VOLUME if extension(path.name) in VOLUMES else NO_IMAGE

    found = [place(paths) if name else NO_FILE for name, paths in zip(names, located, strict=True)]
    lost = [at for at, each in enumerate(found) if each is NOT_THERE]
    if lost:
        why = _why_lost([names[at] for at in lost], root, last=lost[0] == len(names) - len(lost) > 0)
        for at in lost:
            found[at] = why
    return found


def narrow(
    places: Sequence[MeantFiles | Problem], studies: Sequence[str], headers: Mapping[Path, Identity]
) -> list[MeantFiles | Problem]:
    """The places of lines that may also name one of a folder's studies, by its UID, accession number or hash.

    A folder with a single study may be called anything.
    """
    inside: dict[int, tuple[Mapping[str, Sequence[Picture]], bool]] = {}  # by place: many lines may name one folder

    def chosen(place: MeantFiles | Problem, study: str) -> MeantFiles | Problem:
        if isinstance(place, Problem) or not (place.many and study):
            return place
        if id(place) not in inside:
            own = defaultdict[str, list[Picture]](list)
            for picture in place.pictures:
                header = headers.get(picture[0])
                for name in {header.study, header.accession} if header else ():
                    own[name].append(picture)
            inside[id(place)] = own, len({headers[path].study for path, _ in place.pictures if path in headers}) > 1
        named, several = inside[id(place)]
        found = named.get(study) or named.get(hashed(study))
        return MeantFiles(found, many=True) if found else NOBODY if several else place

    return [chosen(place, study) for place, study in zip(places, studies, strict=True)]


def _why_lost(names: Sequence[str], root: Path, *, last: bool) -> Problem:
    """The likely reason why files are not there.

    Args:
        last: True if these are the last lines of a table, and all files above are there.
    """
    if last and len(names) <= MOST_SUMS and not any(is_image(name) or set(name) & {*"/\\"} for name in names):
        return SUM
    numbers = {stem(name) for name in names if SHORT.fullmatch(stem(name))}
    if numbers:
        for file in possible_images(root):
            if file.name.startswith("0") and stem(file.name).lstrip("0") in numbers:
                return zeros_lost(file.name)
    return NOT_THERE


def locate(
    names: Sequence[str], root: Path, *, moved: bool, classes: Classes = UNNAMED_CLASSES
) -> list[Sequence[Path]]:
    """The files that each name in a table may mean: exactly one, if all is well. Where no file fits, a folder may.

    If no file is found, and the names have no folders, the files are searched everywhere below `root`.

    Args:
        moved: True if absolute paths are of another machine. `root` then replaces the folders with which they begin.
    """

    @cache
    def contents(folder: Path) -> tuple[FilesByName, FilesByName]:
        """The files and the folders in a folder, whose name may be written another way; none if it is not there."""
        try:
            with os.scandir(folder) as entries:
                kinds = [(folder / entry.name, entry.is_dir()) for entry in entries]
        except (FileNotFoundError, NotADirectoryError):
            if folder.parent == folder:
                return {}, {}
            same = _closest(contents(folder.parent)[1], folder.name)
            return contents(same[0]) if len(same) == 1 and same[0] != folder else ({}, {})
        files, folders = (
            _by_name((path for path, is_folder in kinds if is_folder is kind), classes) for kind in (False, True)
        )
        return files, folders

    def find(name: str, kind: int = 0) -> Sequence[Path]:
        """Files (0) or folders (1) of a name."""
        folder, name = os.path.split(name)
        return _closest(contents(root / folder)[kind], name)

    names = [name.replace("\\", "/") for name in names]
    cut = _cut(names, find) if moved else names
    found = [find(name) for name in cut]
    if not any(found) and not any("/" in name for name in cut):
        everywhere = _by_name((folder / file for _, folder, files in walk(root) for file in files), classes)
        found = [_closest(everywhere, name) for name in cut]
    if moved and not any(found):
        cut = _cut(names, partial(find, kind=1))
    return [files or find(name.rstrip("/"), kind=1) for files, name in zip(found, cut, strict=True)]


def _by_name(paths: Iterable[Path], classes: Classes) -> FilesByName:
    found: defaultdict[str, list[Path]] = defaultdict(list)
    for path in paths:
        found[plain(path.name)].append(path)
        if is_image(path.name, classes):
            found[plain(stem(path.name))].append(path)
    return found


def _closest(files: FilesByName, name: str) -> Sequence[Path]:
    """The files that are called most like `name`: letter for letter, without the extension, or but for the case."""
    same = files.get(plain(name), ())
    if len(same) > 1:
        composed = normalize("NFC", name)
        for close in (
            [path for path in same if path.name == name],
            [path for path in same if normalize("NFC", path.name) == composed],
            [path for path in same if normalize("NFC", stem(path.name)) == composed],
        ):
            if close:
                return close
    return same


def _cut(names: Sequence[str], find: Callable[[str], Sequence[Path]]) -> list[str]:
    """Removes leading folders that most absolute paths share: as many as it takes to find the most files.

    Paths that begin otherwise stay as they are.
    """
    split = [name.split("/") if name.startswith("/") or name[1:2] == ":" else [] for name in names]
    alike, shared = [parts for parts in split if parts], list[str]()
    most = len(alike) / 2
    while folders := Counter(plain(parts[len(shared)]) for parts in alike if len(parts) > len(shared) + 1):
        folder, count = folders.most_common(1)[0]
        if count <= most:
            break
        alike = [parts for parts in alike if len(parts) > len(shared) + 1 and plain(parts[len(shared)]) == folder]
        shared.append(folder)
    if not shared:
        return list(names)
    sample = alike[:: max(1, len(alike) // SAMPLE)]
    begin = max(range(1, len(shared) + 1), key=lambda at: sum(bool(find("/".join(each[at:]))) for each in sample))
    return [
        "/".join(parts[begin:]) if list(map(plain, parts[:begin])) == shared[:begin] else name
        for name, parts in zip(names, split, strict=True)
    ]
