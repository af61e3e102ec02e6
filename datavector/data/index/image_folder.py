"""Folders of images: one folder per class, whose name is the label, and in it, optionally, one folder per patient.

For example `nevus/1.jpg` and `nevus/patient 7/left.jpg`. The class folders may also lie in folders for the splits:
`train/nevus/1.jpg`, `val/nevus/2.jpg`, `test/nevus/3.jpg`. torchvision's ImageFolder reads the same layout.
"""

from __future__ import annotations

import os
import re
from collections import Counter
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from pathlib import Path

from datavector.data.io.dicom import is_dicom
from datavector.data.io.formats import VOLUMES, extension, extensions, is_bare, is_image
from datavector.data.records import MANIFEST, SPLITS, Record
from datavector.errors import DataError, UnreadableData
from datavector.labels import UNNAMED_CLASSES, Classes
from datavector.utils.console import format_count

NO_IMAGES = {  # folders that file servers and archives add, with thumbnails, older copies and deleted files
    "@eadir", "@recycle", "#recycle", "#snapshot", "$recycle.bin", "__macosx", "lost+found", "recycler",
    "system volume information",
}  # fmt: skip
INDEX = "dicomdir"  # a DICOM export has a table of contents with this name
SLICES = "export the slices that show the finding as DICOM, PNG or TIFF files"
FOR_CASES = "export them as DICOM or NIfTI files"
NOT_READ = (  # files that hospitals take for images: their extensions, what they are, and what to do
    (VOLUMES, "volumes (NIfTI)", SLICES),
    ((".nrrd", ".mha", ".mhd", ".mgz"), "volumes", SLICES),
    (
        (".svs", ".ndpi", ".mrxs", ".scn", ".vms", ".vmu", ".bif", ".czi"),
        "whole slides",
        "export tiles that show the finding as PNG, JPEG or TIFF files, in a folder for each patient",
    ),
    ((".e2e", ".fda", ".fds", ".oct"), "OCT volumes", SLICES),
)
ANOTHER_WAY = "or list the images in a table with the columns file and label (data.root: where its paths begin)"


@dataclass(frozen=True)
class Contents:
    """The images and other files below a folder.

    Attributes:
        splits: names of the folders that stand for a split.
        images: each with the names of the folders that lead to it.
        passed_over: number of files that are not read, by extension.
        beside: other folders with images, next to those of `splits`.
        is_export: True if an archive wrote the folder, with subfolders for patients and studies.
        empty: number of folders below classes that have neither images nor folders.
    """

    splits: tuple[str, ...]
    images: list[tuple[Path, tuple[str, ...]]]
    passed_over: Counter[str]
    beside: tuple[str, ...]
    is_export: bool
    empty: int


def read_folder(
    root: Path, classes: Classes = UNNAMED_CLASSES, tell: Callable[[str], None] = lambda _: None
) -> list[Record]:
    """All images below `root`. The first folder below a class is the image's group: its patient.

    If labels are of cases, the folder in that one, or else the patient's, is a study. Other files are one each.

    Args:
        tell: takes a sentence about folders without a case.
    """
    found = _contents(root, classes)
    _require_layout(root, found, classes)
    if found.empty and classes.is_case_level:
        tell(f"{format_count(found.empty, 'folder holds', 'folders hold')} no picture, and so no case.")
    at = 1 if found.splits else 0  # position of the class among the folders
    shared = _shared_folders({folders[at + 1 :] for _, folders in found.images})
    return [
        Record(
            path,
            (folders[at],),
            SPLITS[folders[0].lower()] if found.splits else "",
            "".join(folders[at + 1 + shared : at + 2 + shared]),
            study=_study(path, folders, at + 1 + shared) if classes.is_case_level else "",
        )
        for path, folders in found.images
    ]


def _study(path: Path, folders: tuple[str, ...], patient: int) -> str:
    """The folder of a study, or a file that is one, below the root."""
    return "/".join(folders[: patient + 2] if len(folders) > patient else (*folders, path.name))


def passed_over(root: Path, classes: Classes = UNNAMED_CLASSES) -> dict[str, int]:
    """The number of files that `read_folder` does not read, by extension in lower case. Hidden files do not count.

    The answer is empty if a `manifest.csv` lists the images.
    """
    return {} if (root / MANIFEST).is_file() else dict(_contents(root, classes).passed_over)


def _contents(root: Path, classes: Classes) -> Contents:
    try:
        top, tree = _listed(root), list(walk(root))
    except OSError as error:
        below = Path(error.filename).relative_to(root).parts
        where = f"{'a folder in ' if below[1:] else ''}{root.joinpath(*below[:1])}"  # deeper ones may name patients
        raise UnreadableData(
            f"{where} cannot be listed ({error.strerror})",
            remedy="give the user that runs DataVector the right to read it",
        ) from error
    splits = tuple(name for name, is_folder in top.items() if is_folder and name.lower() in SPLITS)
    images: list[tuple[Path, tuple[str, ...]]] = []
    passed: Counter[str] = Counter()
    beside: set[str] = set()
    for folders, path, names in tree:
        labelled = len(folders) > (1 if splits else 0) and (not splits or folders[0] in splits)
        for name in names:
            if labelled and (is_image(name, classes) or (is_bare(name) and is_dicom(path / name))):
                images.append((path / name, folders))
            else:
                passed[extension(name)] += 1
                if splits and folders and folders[0] not in splits and is_image(name, classes):
                    beside.add(folders[0])
    is_export = any(name.lower() == INDEX for name in top)
    used = {folders[:end] for _, folders in images for end in range(len(folders) + 1)}
    above = {folders[:-1] for folders, _, _ in tree}
    empty = sum(folders not in used and folders not in above for folders, _, _ in tree)
    return Contents(splits, images, passed, tuple(sorted(beside)), is_export, empty)


def _require_layout(root: Path, found: Contents, classes: Classes) -> None:
    if found.is_export:
        raise UnreadableData(
            f"{root} is an export of DICOM files (DICOMDIR), whose folders are patients and studies, not classes",
            remedy=f"let `datavector check {root} --list images.csv` write a table of its images, fill in the column "
            "label, remove the lines of other images, and give that table in place of the folder",
        )
    if found.beside:
        raise UnreadableData(
            f"{root} has folders of splits ({', '.join(found.splits)}), and images in {len(found.beside)} others "
            "beside them",
            remedy=f"put all images below train, val and test, {ANOTHER_WAY}",
        )
    if found.splits and not any(SPLITS[name.lower()] == "train" for name in found.splits):
        raise UnreadableData(
            f"{root} has {', '.join(found.splits)}, but no folder train",
            remedy=f"put the training images into {root / 'train' / 'LABEL'}, {ANOTHER_WAY}",
        )
    if found.images:
        return
    for ends, what, remedy in NOT_READ:
        unread = [end for end in ends if end not in extensions(classes)]
        if there := {end: found.passed_over[end] for end in unread if found.passed_over[end]}:
            names = "" if ends is VOLUMES else f" ({', '.join(there)})"
            reason = "" if classes.is_case_level else ": a sample is one picture"
            raise DataError(
                f"{root} holds {sum(there.values()):,} {what}{names}, which are not read{reason}",
                remedy=FOR_CASES if classes.is_case_level and remedy is SLICES else remedy,
            )
    loose = sum(found.passed_over[end] for end in extensions(classes))
    what = f"has {loose} images, but none" if loose else "holds no image"
    begin = "" if loose else "see whether its drive is mounted, or "
    raise DataError(
        f"{root} {what} in a folder per class",
        remedy=f"{begin}put images (JPEG, PNG, TIFF, DICOM) into {root / 'LABEL'}, one folder per class, {ANOTHER_WAY}",
    )


def _shared_folders(below: set[tuple[str, ...]]) -> int:
    """The number of folders below the class that all images share, as in `nevus/images/...`. They name no patient."""
    shared = 0
    while len({folders[shared : shared + 1] for folders in below}) == 1 and all(len(each) > shared for each in below):
        shared += 1
    return shared


def possible_images(folder: Path, classes: Classes = UNNAMED_CLASSES) -> list[Path]:
    """The files below a folder that are images by their extension, or may be DICOM without one."""
    return [
        path / name for _, path, names in walk(folder) for name in names if is_image(name, classes) or is_bare(name)
    ]


def is_aside(name: str) -> bool:
    """True for a path in an archive that `walk` would leave out: hidden files, and those that archives add."""
    return any(re.match(r"\.+[^.]", part) or part.lower() in NO_IMAGES for part in name.split("/"))


def _listed(folder: Path) -> dict[str, bool]:
    """The names in a folder, sorted, each with True if it is a folder. Hidden ones and NO_IMAGES are left out."""
    with os.scandir(folder) as entries:
        seen = (entry for entry in entries if not entry.name.startswith(".") and entry.name.lower() not in NO_IMAGES)
        return dict(sorted((entry.name, entry.is_dir()) for entry in seen))


def walk(
    folder: Path, folders: tuple[str, ...] = (), above: frozenset[tuple[int, int]] = frozenset()
) -> Iterator[tuple[tuple[str, ...], Path, list[str]]]:
    """Yields a folder and those below it, each as the names that lead to it, its path, and its files.

    Links are followed, except in circles.

    Args:
        folders, above: for the recursion.
    """
    status = folder.stat()
    here = (status.st_dev, status.st_ino)
    if here in above:
        return
    names = _listed(folder)
    yield folders, folder, [name for name, is_folder in names.items() if not is_folder]
    for name in (name for name, is_folder in names.items() if is_folder):
        yield from walk(folder / name, (*folders, name), above | {here})
