"""Resolve the names in a manifest to files: paths of files or folders, or patient and study IDs from DICOM headers.

Paths may come from another machine, lack their extension, or use macOS's decomposed accents.

Tests: tests/datavector/data/index/test_manifest.py, tests/datavector/data/index/test_study_lookup.py.
"""

import os
import re
from collections import Counter, defaultdict
from collections.abc import Callable, Iterable, Mapping, Sequence
from contextlib import suppress
from functools import cache
from itertools import chain
from pathlib import Path
from typing import NamedTuple
from unicodedata import normalize

from datavector.data.index.dicom_headers import list_usable_images, read_headers
from datavector.data.index.image_folder import list_candidate_files, walk
from datavector.data.index.study_lookup import find_studies
from datavector.data.input_errors import (
    AMBIGUOUS_FILE_NAME,
    EMPTY_FILE_CELL,
    EMPTY_FOLDER,
    EMPTY_ID_CELL,
    FILE_NOT_FOUND,
    ID_NOT_FOUND,
    LIKELY_FOOTER_ROW,
    NOT_AN_IMAGE,
    NOT_EXPORTED,
    UNSUPPORTED_VOLUME,
    Problem,
    leading_zeros_problem,
    some_files_missing_problem,
)
from datavector.data.io.dicom import DicomInfo
from datavector.data.io.formats import VOLUME_EXTENSIONS, extension, is_image, lacks_extension, stem
from datavector.data.patient_identity import hash_identifier
from datavector.data.records import ImageRef
from datavector.labels import UNNAMED_CLASSES, Classes
from datavector.utils.names import fold_case, normalize_patient_id
from datavector.utils.paths import is_dir

PREFIX_SAMPLE_SIZE = 100  # paths that `_strip_foreign_prefix` tries
MAX_FOOTER_ROWS = 3  # such as a total, a mean and a footnote
MAX_ACCESSION_LENGTH = 16  # characters, as DICOM defines it
QUOTABLE_NUMBER = re.compile(r"\d{1,8}")  # longer numbers in file names may be patient IDs

FilesByName = Mapping[str, Sequence[Path]]
"""Files by normalized name. Images are also listed under their name without the extension."""


class RowTarget(NamedTuple):
    """The images that one manifest row refers to.

    Attributes:
        image_refs: the images. A named file has frame 0, even if the row selects a frame.
        is_group: whether the row names a folder, patient or study rather than one file.
        folder: the folder that a refusal names, if it names one.
        paths: the existing files and folders that a refusal may mean, even if no accepted row lists them.
        lost_file: the path that a refusal names, if nothing is found for it.
    """

    image_refs: Sequence[ImageRef]
    is_group: bool = False
    folder: Path | None = None
    paths: Sequence[Path] = ()
    lost_file: Path | None = None


class ResolvedRows(NamedTuple):
    """What the rows of a manifest refer to.

    Attributes:
        targets: the images or the problem of each accepted row.
        refused: the images that each refusal may mean (see `refusals`). Those of no accepted row may be missing.
        folder_headers: the DICOM headers in the folders that accepted rows name as their `file`.
    """

    targets: Sequence[RowTarget | Problem]
    refused: Sequence[RowTarget]
    folder_headers: Mapping[Path, DicomInfo]


def target_files(targets: Iterable[RowTarget | Problem]) -> set[Path]:
    """Return the files of all targets."""
    return {path for target in targets if isinstance(target, RowTarget) for path, _ in target.image_refs}


def resolve_ids(
    names: Sequence[str], refused_names: Sequence[str], root: Path, add_note: Callable[[str], None], classes: Classes
) -> ResolvedRows:
    """Resolve each patient ID, study ID or folder name to its images, or to a problem.

    An unresolved name gets NOT_EXPORTED (its row is skipped) if other names resolve, and no header has the same ID with
    different leading zeros or spaces. Otherwise it gets ID_NOT_FOUND, which is an error.
    """
    all_refs = find_studies(names, root, add_note, classes, refused_names)
    refs_per_name = all_refs[: len(names)]
    header_ids = set[str]()
    if any(refs_per_name) and not all(refs_per_name):
        headers = read_headers(list_candidate_files(root, classes)).values()
        header_ids = {
            identifier
            for header in headers
            for identifier in (header.normalized_patient, header.patient, header.accession)
        }

    def diagnose(name: str) -> Problem:
        if not name:
            return EMPTY_ID_CELL
        zero_padded = (hash_identifier(name.zfill(length)) for length in range(len(name) + 1, MAX_ACCESSION_LENGTH + 1))
        return (
            NOT_EXPORTED
            if any(refs_per_name) and header_ids.isdisjoint((hash_identifier(normalize_patient_id(name)), *zero_padded))
            else ID_NOT_FOUND
        )

    targets = [
        RowTarget(image_refs, is_group=True) if image_refs else diagnose(name)
        for name, image_refs in zip(names, refs_per_name, strict=True)
    ]
    return ResolvedRows(targets, [RowTarget(image_refs, is_group=True) for image_refs in all_refs[len(names) :]], {})


def resolve_paths(
    names: Sequence[str],
    refused_names: Sequence[str],
    root: Path,
    add_note: Callable[[str], None],
    *,
    is_relocated: bool,
    classes: Classes = UNNAMED_CLASSES,
) -> ResolvedRows:
    """Resolve each path to its image, to all images of its folder, or to a problem.

    Args:
        is_relocated: whether absolute paths come from another machine, so that `root` replaces their leading folders.
    """
    locator = FileLocator(root, classes)
    located = locator.locate(names, is_relocated=is_relocated)
    named_paths = {path for paths in located for path in paths}
    folders = {
        path: list_candidate_files(path, classes)
        for path in named_paths
        if not is_image(path.name, classes) and is_dir(path)
    }
    folder_files = list(chain.from_iterable(folders.values()))
    headers = read_headers(folder_files)
    refs_by_file = list_usable_images(folder_files, headers, classes, add_note)

    folder_targets = {
        folder: RowTarget([image_ref for file in files for image_ref in refs_by_file.get(file, ())], is_group=True)
        for folder, files in folders.items()
    }

    def resolve(paths: Sequence[Path]) -> RowTarget | Problem:
        if len(paths) != 1:
            return AMBIGUOUS_FILE_NAME if paths else FILE_NOT_FOUND
        (path,) = paths
        if path in folder_targets:
            return folder_targets[path] if folder_targets[path].image_refs else EMPTY_FOLDER
        if is_image(path.name, classes) or lacks_extension(path.name):
            return RowTarget(((path, 0),))
        return UNSUPPORTED_VOLUME if extension(path.name) in VOLUME_EXTENSIONS else NOT_AN_IMAGE

    targets = [resolve(paths) if name else EMPTY_FILE_CELL for name, paths in zip(names, located, strict=True)]
    missing = [index for index, target in enumerate(targets) if target is FILE_NOT_FOUND]
    if missing:
        is_at_end = 0 < missing[0] == len(names) - len(missing)
        problem = _diagnose_missing_files([names[index] for index in missing], root, is_at_end=is_at_end)
        if problem is FILE_NOT_FOUND and any(located):  # so data.root is right
            problem = some_files_missing_problem(len(missing), len(names))
        for index in missing:
            targets[index] = problem
    return ResolvedRows(targets, locator.locate_refusals(refused_names, target_files(targets)), headers)


def narrow_to_studies(
    targets: Sequence[RowTarget | Problem], studies: Sequence[str], headers: Mapping[Path, DicomInfo]
) -> list[RowTarget | Problem]:
    """Narrow each folder target to the study that its row names by UID, accession number or hash.

    A folder with a single study matches any study name.
    """
    # By `id(target)`: the images of each study, and whether there are several studies. Many rows may name one folder.
    study_index: dict[int, tuple[Mapping[str, Sequence[ImageRef]], bool]] = {}

    def narrow_target(target: RowTarget | Problem, study: str) -> RowTarget | Problem:
        if isinstance(target, Problem) or not (target.is_group and study):
            return target
        if id(target) not in study_index:
            refs_by_study = defaultdict[str, list[ImageRef]](list)
            for image_ref in target.image_refs:
                header = headers.get(image_ref[0])
                for name in {header.study, header.accession} if header else ():
                    refs_by_study[name].append(image_ref)
            study_uids = {headers[path].study for path, _ in target.image_refs if path in headers}
            study_index[id(target)] = refs_by_study, len(study_uids) > 1
        study_refs_by_id, has_several_studies = study_index[id(target)]
        study_refs = study_refs_by_id.get(study) or study_refs_by_id.get(hash_identifier(study))
        if study_refs:
            return RowTarget(study_refs, is_group=True)
        return ID_NOT_FOUND if has_several_studies else target

    return [narrow_target(target, study) for target, study in zip(targets, studies, strict=True)]


def narrow_refusals_to_studies(
    refused: Sequence[RowTarget], studies: Sequence[str], headers: Mapping[Path, DicomInfo]
) -> list[RowTarget]:
    """Narrow each refusal of a folder to the study that it names. If the folder lacks that study, all is refused."""

    @cache
    def files_by_study(folder: Path) -> Mapping[str, Sequence[ImageRef]]:
        refs_by_study = defaultdict[str, list[ImageRef]](list)
        for path, frame in refs_by_folder[folder]:
            for name in {headers[path].study, headers[path].accession} if path in headers else ():
                refs_by_study[name].append((path, frame))
        return refs_by_study

    @cache
    def unselected_studies(folder: Path) -> set[str]:
        try:
            files = [path for path in list_candidate_files(folder) if path not in headers]
        except OSError:
            return set()
        return {name for header in read_headers(files).values() for name in (header.study, header.accession)}

    def narrow(target: RowTarget, study: str) -> RowTarget:
        if not (target.folder and study):
            return target
        names = {study, hash_identifier(study)}
        study_refs = [image_ref for name in names for image_ref in files_by_study(target.folder).get(name, ())]
        is_in_folder = study_refs or names & unselected_studies(target.folder)
        return RowTarget(study_refs, is_group=True) if is_in_folder else target

    refs_by_folder = {target.folder: target.image_refs for target in refused}
    return [narrow(target, study) for target, study in zip(refused, studies, strict=True)]


def _diagnose_missing_files(names: Sequence[str], root: Path, *, is_at_end: bool) -> Problem:
    """Return the most likely reason why the named files do not exist.

    Args:
        is_at_end: whether these are the manifest's last rows, and all files above them exist.
    """
    if (
        is_at_end
        and len(names) <= MAX_FOOTER_ROWS
        and not any(is_image(name) or set(name) & {*"/\\"} for name in names)
    ):
        return LIKELY_FOOTER_ROW
    numbers = {stem(name) for name in names if QUOTABLE_NUMBER.fullmatch(stem(name))}
    if numbers:
        for file in list_candidate_files(root):
            if file.name.startswith("0") and stem(file.name).lstrip("0") in numbers:
                return leading_zeros_problem(file.name)
    return FILE_NOT_FOUND


class FileLocator:
    """Finds the files and folders that a manifest names, relative to `root`. Each folder is listed once."""

    def __init__(self, root: Path, classes: Classes) -> None:
        self._root = root
        self._classes = classes
        self._listings = dict[Path, tuple[FilesByName, FilesByName]]()
        self._real_paths = dict[Path, Path]()
        self._whole_tree: FilesByName = {}  # filled only if `locate` had to search it
        self._root_names = {f"{root.absolute()}/"}  # the prefixes of absolute paths that are known to mean `root`

    def locate(self, names: Sequence[str], *, is_relocated: bool) -> list[Sequence[Path]]:
        """Find the files that each name may refer to: ideally exactly one. If no file matches, folders are tried.

        If no name matches and none contains a folder, the whole tree below `root` is searched.

        Args:
            is_relocated: whether absolute paths come from another machine, so that `root` replaces their first folders.
        """
        names = [name.replace("\\", "/") for name in names]
        relative_names = _strip_foreign_prefix(names, self._find_files) if is_relocated else names
        files_per_name = [self._find_files(name) for name in relative_names]
        if not any(files_per_name) and not any("/" in name for name in relative_names):
            all_files = (folder / file for _, folder, files in walk(self._root) for file in files)
            self._whole_tree = _index_by_name(all_files, self._classes)
            files_per_name = [_best_matches(self._whole_tree, name) for name in relative_names]
        if is_relocated and not any(files_per_name):
            relative_names = _strip_foreign_prefix(names, self._find_folders)
        self._root_names |= set(map(str.removesuffix, names, relative_names, strict=False)) - {""}
        if not any(files_per_name):  # the rows name folders, so a refusal of folder 7 does not mean each 7.png
            self._whole_tree = {}
        return [
            files or self._find_folders(name.rstrip("/"))
            for files, name in zip(files_per_name, relative_names, strict=True)
        ]

    def locate_refusals(self, names: Sequence[str], files: Iterable[Path]) -> list[RowTarget]:
        """Return those of `files` that each name may mean, also through links. No folder is walked for that."""
        if not names:
            return []

        @cache
        def enclosing_folders(folder: Path) -> set[Path]:
            folder = Path(os.path.normpath(folder.absolute()))
            return {self._real_path(parent) for parent in (folder, *folder.parents)}

        refs_by_file = defaultdict[Path, list[ImageRef]](list)
        refs_by_folder = defaultdict[Path, list[ImageRef]](list)
        files_by_name = defaultdict[str, list[Path]](list)
        for file in files:
            image_ref = file, 0
            real_file = self._real_path(file)
            refs_by_file[real_file].append(image_ref)
            for folder in enclosing_folders(file.parent) | enclosing_folders(real_file.parent):
                refs_by_folder[folder].append(image_ref)
            if is_image(file.name, self._classes):
                files_by_name[fold_case(file.name)].append(file)

        @cache
        def resolve(name: str) -> RowTarget:
            paths = [*self.find(name), *self._find_relocated(name), *_best_matches(self._whole_tree, name)]
            real_paths = {*map(self._real_path, paths or files_by_name.get(fold_case(name), []))}
            image_refs = [ref for path in real_paths for ref in refs_by_file.get(path) or refs_by_folder.get(path, [])]
            is_group = any(path in refs_by_folder for path in real_paths)
            folder = paths[0] if is_group and len(real_paths) == 1 else None
            return RowTarget(image_refs, is_group, folder, paths, self._root / name if name and not paths else None)

        return [resolve(name) for name in names]

    def find(self, name: str) -> Sequence[Path]:
        """Find the files or folders at a path in any spelling. An invalid path matches nothing."""
        name = name.replace("\\", "/").rstrip("/")
        with suppress(OSError, ValueError):
            if matches := self._find_files(name) or self._find_folders(name):
                return matches
        path = self._root / name  # no listing has ".", or the files of a folder that may only be traversed
        return [path] if name and os.path.exists(path) else []  # noqa: PTH110  never raises

    def _find_relocated(self, name: str) -> Sequence[Path]:
        """Find an absolute path below `root`: without a known prefix, or else by its longest end that exists."""
        name = name.replace("\\", "/")
        if not _is_absolute(name):
            return ()
        if prefixes := [prefix for prefix in self._root_names if fold_case(f"{name}/").startswith(fold_case(prefix))]:
            return [
                path
                for prefix in prefixes
                for path in self.find("/".join([".", *name.split("/")[prefix.count("/") :]]))
            ]
        if self.find(name):
            return ()
        parts = name.split("/")
        return next(filter(None, (self.find("/".join(parts[start:])) for start in range(1, len(parts)))), ())

    def _real_path(self, path: Path) -> Path:
        """Resolve links and `..`, with one system call for most files."""
        if path not in self._real_paths:
            is_plain = path.name not in ("", "..") and not os.path.islink(path)  # noqa: PTH114  never raises
            self._real_paths[path] = (
                self._real_path(path.parent) / path.name if is_plain else Path(os.path.realpath(path))
            )
        return self._real_paths[path]

    def _find_files(self, name: str) -> Sequence[Path]:
        parent, name = os.path.split(name)
        files, _ = self._list_folder(self._root / parent)
        return _best_matches(files, name)

    def _find_folders(self, name: str) -> Sequence[Path]:
        parent, name = os.path.split(name)
        _, folders = self._list_folder(self._root / parent)
        return _best_matches(folders, name)

    def _list_folder(self, folder: Path) -> tuple[FilesByName, FilesByName]:
        if folder not in self._listings:
            self._listings[folder] = self._scan_folder(folder)
        return self._listings[folder]

    def _scan_folder(self, folder: Path) -> tuple[FilesByName, FilesByName]:
        """Index a folder's files and subfolders, tolerating another spelling of its name. Empty if it is missing."""
        try:
            with os.scandir(folder) as entries:
                children = [(folder / entry.name, entry.is_dir()) for entry in entries]
        except FileNotFoundError, NotADirectoryError:
            if folder.parent == folder:
                return {}, {}
            matches = _best_matches(self._list_folder(folder.parent)[1], folder.name)
            return self._list_folder(matches[0]) if len(matches) == 1 and matches[0] != folder else ({}, {})
        files = _index_by_name((path for path, is_folder in children if not is_folder), self._classes)
        folders = _index_by_name((path for path, is_folder in children if is_folder), self._classes)
        return files, folders


def _is_absolute(name: str) -> bool:
    return name.startswith("/") or name[1:2] == ":"


def _index_by_name(paths: Iterable[Path], classes: Classes) -> FilesByName:
    files: defaultdict[str, list[Path]] = defaultdict(list)
    for path in paths:
        files[fold_case(path.name)].append(path)
        if is_image(path.name, classes):
            files[fold_case(stem(path.name))].append(path)
    return files


def _best_matches(files: FilesByName, name: str) -> Sequence[Path]:
    """Match `name`: exact, else Unicode-equivalent, else without extension, else ignoring case."""
    matches = files.get(fold_case(name), ())
    if len(matches) > 1:
        composed = normalize("NFC", name)
        for closer_matches in (
            [path for path in matches if path.name == name],
            [path for path in matches if normalize("NFC", path.name) == composed],
            [path for path in matches if normalize("NFC", stem(path.name)) == composed],
        ):
            if closer_matches:
                return closer_matches
    return matches


def _strip_foreign_prefix(names: Sequence[str], find: Callable[[str], Sequence[Path]]) -> list[str]:
    """Turn absolute paths from another machine into relative ones, such as `D:/export/a/1.png` into `a/1.png`.

    Of the leading folders that most paths share, the number that lets `find` locate the most files is stripped. Paths
    with a different prefix are unchanged.
    """
    parts_per_name = [name.split("/") if _is_absolute(name) else [] for name in names]
    matching = [parts for parts in parts_per_name if parts]
    prefix = list[str]()
    majority = len(matching) / 2
    while folders := Counter(fold_case(parts[len(prefix)]) for parts in matching if len(parts) > len(prefix) + 1):
        folder, count = folders.most_common(1)[0]
        if count <= majority:
            break
        matching = [
            parts for parts in matching if len(parts) > len(prefix) + 1 and fold_case(parts[len(prefix)]) == folder
        ]
        prefix.append(folder)
    if not prefix:
        return list(names)
    sample = matching[:: max(1, len(matching) // PREFIX_SAMPLE_SIZE)]
    strip_count = max(
        range(1, len(prefix) + 1), key=lambda count: sum(bool(find("/".join(parts[count:]))) for parts in sample)
    )
    return [
        "/".join(parts[strip_count:]) if list(map(fold_case, parts[:strip_count])) == prefix[:strip_count] else name
        for name, parts in zip(names, parts_per_name, strict=True)
    ]
