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
from datavector.data.index.study_lookup import SCIENTIFIC_NOTATION, find_studies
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
    ROUNDED_ID,
    UNSUPPORTED_VOLUME,
    Problem,
    leading_zeros_problem,
    some_files_missing_problem,
)
from datavector.data.io.dicom import DicomInfo
from datavector.data.io.formats import VOLUME_EXTENSIONS, extension, is_image, lacks_extension, stem
from datavector.data.patient_identity import hash_identifier
from datavector.data.records import ImageRef, ManifestOptions
from datavector.labels import Classes
from datavector.utils.names import fold_case, normalize_patient_id
from datavector.utils.paths import is_dir

PREFIX_SAMPLE_SIZE = 100  # paths that `_strip_foreign_prefix` tries
MAX_FOOTER_ROWS = 3  # such as a total, a mean and a footnote
MAX_ACCESSION_LENGTH = 16  # characters, as DICOM defines it
QUOTABLE_NUMBER = re.compile(r"\d{1,8}")  # longer numbers in file names may be patient IDs
WITH_VOLUMES = Classes(max_images=2)  # only case-level models read volumes and videos

FilesByName = Mapping[str, Sequence[Path]]
"""Files by normalized name. Images are also listed under their name without the extension."""


class RowTarget(NamedTuple):
    """The images that one manifest row refers to.

    Attributes:
        image_refs: the images. Frame 0 is the whole file.
        is_group: whether the row names a folder, patient or study rather than one file.
        problem: why the row cannot be accepted. Any images are then a guess: all that the row may mean.
    """

    image_refs: Sequence[ImageRef] = ()
    is_group: bool = False
    problem: Problem | None = None

    def at_frame(self, frame: int) -> RowTarget:
        return self._replace(image_refs=[(path, frame) for path, _ in self.image_refs])


NO_TARGET = RowTarget()
ResolvedRows = tuple[Sequence[RowTarget], Mapping[Path, DicomInfo]]
"""The targets of the accepted rows and then of the others; and the headers of the rows that name several files."""


def target_files(targets: Iterable[RowTarget]) -> set[Path]:
    """Return the files of all targets."""
    return {path for target in targets for path, _ in target.image_refs}


def resolve_ids(
    names: Sequence[str], others: Sequence[str], root: Path, options: ManifestOptions, add_note: Callable[[str], None]
) -> ResolvedRows:
    """Resolve each patient ID, study ID or folder name to its images. The `others` have no say in how that is done.

    An unresolved name gets NOT_EXPORTED (its row is skipped) if other names resolve, and no header has the same ID with
    different leading zeros or spaces. Otherwise it gets ID_NOT_FOUND, which is an error.
    """
    all_refs = find_studies(names, root, add_note, options.classes, others)
    refs_per_name = all_refs[: len(names)]
    header_ids = set[str]()
    if any(refs_per_name) and not all(refs_per_name):
        headers = read_headers(list_candidate_files(root, options.classes)).values()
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
        RowTarget(image_refs, is_group=True) if image_refs else RowTarget(problem=diagnose(name))
        for name, image_refs in zip(names, refs_per_name, strict=True)
    ]
    targets += [
        RowTarget(image_refs, bool(image_refs), ROUNDED_ID if SCIENTIFIC_NOTATION.fullmatch(name) else None)
        for name, image_refs in zip(others, all_refs[len(names) :], strict=True)
    ]
    return targets, read_headers(target_files(targets))


def resolve_paths(
    names: Sequence[str], others: Sequence[str], root: Path, options: ManifestOptions, add_note: Callable[[str], None]
) -> ResolvedRows:
    """Resolve each path to its image, or to all images of its folder. The `others` have no say in how that is done."""
    classes = options.classes
    locator = FileLocator(root, classes)
    located = locator.locate(names, is_relocated=bool(options.root))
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
    resolved = [RowTarget(problem=target) if isinstance(target, Problem) else target for target in targets]
    return [*resolved, *locator.locate_others(others, target_files(resolved))], headers


def narrow_to_studies(
    targets: Sequence[RowTarget], studies: Sequence[str], headers: Mapping[Path, DicomInfo]
) -> list[RowTarget]:
    """Narrow each folder target to the study that its row names by UID, accession number or hash.

    A folder with a single study matches any study name.
    """
    # By `id(target)`: the images of each study, and whether there are several studies. Many rows may name one folder.
    study_index: dict[int, tuple[Mapping[str, Sequence[ImageRef]], bool]] = {}

    def narrow_target(target: RowTarget, study: str) -> RowTarget:
        if target.problem or not (target.is_group and study):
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
        return target._replace(problem=ID_NOT_FOUND) if has_several_studies else target

    return [narrow_target(target, study) for target, study in zip(targets, studies, strict=True)]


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
        self._list_parent = cache(lambda parent: self._list_folder(root / parent))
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

    def locate_others(self, names: Sequence[str], files: Iterable[Path]) -> list[RowTarget]:
        """Return all images that each name may mean. One that a link shares with `files` is called as it is there."""
        if not any(names):
            return [NO_TARGET] * len(names)

        files_by_path = defaultdict[Path, list[Path]](list)  # by their real path
        files_by_name = defaultdict[str, list[Path]](list)
        for file in files:
            files_by_path[self.real_path(file)].append(file)
            files_by_name[fold_case(file.name)].append(file)

        @cache
        def enclosing_folders(folder: Path) -> set[Path]:
            folder = Path(os.path.normpath(folder.absolute()))
            return {self.real_path(parent) for parent in (folder, *folder.parents)}

        @cache
        def files_by_folder() -> Mapping[Path, Sequence[Path]]:
            """The `files` below each real folder. A walk would miss those in hidden or unreadable folders."""
            below = defaultdict[Path, list[Path]](list)
            for real_file, links in files_by_path.items():
                for link in links:
                    for folder in enclosing_folders(link.parent) | enclosing_folders(real_file.parent):
                        below[folder].append(link)
            return below

        @cache
        def resolve(name: str) -> RowTarget:
            paths = [*self.find(name), *self._find_relocated(name), *_best_matches(self._whole_tree, name)]
            guesses = files_by_name.get(fold_case(name), []) if is_image(name, self._classes) else []
            by_real_path = {self.real_path(path): path for path in paths or guesses}
            folders = [*filter(os.path.isdir, by_real_path)]
            images = {file for path in by_real_path for file in files_by_path.get(path, ())}
            images.update(*(files_by_folder().get(folder, ()) for folder in folders))
            for file in chain.from_iterable(map(_list_images, by_real_path.values())):
                images.update(files_by_path.get(self.real_path(file), [file]))
            problem = AMBIGUOUS_FILE_NAME if len(by_real_path) > 1 or not paths else None
            return RowTarget([(file, 0) for file in sorted(images)], bool(folders), problem)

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

    def real_path(self, path: Path) -> Path:
        """Resolve links and `..`, with one system call for most files."""
        if path not in self._real_paths:
            is_plain = path.name not in ("", "..") and not os.path.islink(path)  # noqa: PTH114  never raises
            self._real_paths[path] = (
                self.real_path(path.parent) / path.name if is_plain else Path(os.path.realpath(path))
            )
        return self._real_paths[path]

    def _find_files(self, name: str) -> Sequence[Path]:
        parent, name = os.path.split(name)
        files, _ = self._list_parent(parent)
        return _best_matches(files, name)

    def _find_folders(self, name: str) -> Sequence[Path]:
        parent, name = os.path.split(name)
        _, folders = self._list_parent(parent)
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


def _list_images(path: Path) -> list[Path]:
    """List the images of a file or folder, as far as it can be read."""
    with suppress(OSError):
        if is_dir(path):
            return list_candidate_files(path, WITH_VOLUMES)
    return [path] if is_image(path.name, WITH_VOLUMES) or lacks_extension(path.name) else []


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
