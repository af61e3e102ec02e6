"""Index an image folder: one subfolder per class, named after the label, optionally with one subfolder per patient.

For example `nevus/1.jpg` and `nevus/patient 7/left.jpg`. The class folders may also be inside split folders:
`train/nevus/1.jpg`, `val/nevus/2.jpg`, `test/nevus/3.jpg`. torchvision's ImageFolder reads the same layout.

For a case-level model, each record also names its study.
"""

import os
import re
from collections import Counter, defaultdict
from collections.abc import Callable, Collection, Iterator
from dataclasses import dataclass
from pathlib import Path

from datavector.data.index.rows import IndexRow, Reason
from datavector.data.input_errors import SkipNote, WarningNote
from datavector.data.io.dicom import is_dicom
from datavector.data.io.formats import VOLUME_EXTENSIONS, extension, is_image, lacks_extension, supported_extensions
from datavector.data.records import MANIFEST_FILE, SPLIT_ALIASES, ImageRecord
from datavector.errors import DataError, UnreadableData
from datavector.labels import UNNAMED_CLASSES, Classes
from datavector.utils.console import format_count, format_list
from datavector.utils.names import MASK_FILE_PATTERN
from datavector.utils.paths import is_file

SYSTEM_FOLDERS = {  # folders that file servers and archives add, with thumbnails, older copies and deleted files
    "@eadir", "@recycle", "#recycle", "#snapshot", "$recycle.bin", "__macosx", "lost+found", "recycler",
    "system volume information",
}  # fmt: skip
MASK_FOLDERS = ("mask", "masks")
IMAGE_FOLDERS = ("image", "images", "Image", "Images")
SIMULATION_MARKER = ".datavector-simulation"
DICOMDIR_FILE = "dicomdir"  # a DICOM export has a table of contents with this name
EXPORT_SLICES_REMEDY = "export the slices that show the finding as DICOM, PNG or TIFF files"
EXPORT_VOLUMES_REMEDY = "export them as DICOM or NIfTI files"
UNSUPPORTED_FORMATS = (  # medical formats that are not read: extensions, description, remedy
    (VOLUME_EXTENSIONS, "volumes (NIfTI)", EXPORT_SLICES_REMEDY),
    ((".nrrd", ".mha", ".mhd", ".mgz"), "volumes", EXPORT_SLICES_REMEDY),
    (
        (".svs", ".ndpi", ".mrxs", ".scn", ".vms", ".vmu", ".bif", ".czi"),
        "whole slides",
        "export tiles that show the finding as PNG, JPEG or TIFF files, in a folder for each patient",
    ),
    ((".e2e", ".fda", ".fds", ".oct"), "OCT volumes", EXPORT_SLICES_REMEDY),
)
USE_MANIFEST_REMEDY = (
    "or list the images in a manifest with the columns file and label (its paths are relative to data.root)"
)


@dataclass(frozen=True)
class FolderContents:
    """The images and other files below a folder.

    Attributes:
        splits: the names of the split folders.
        images: each image with the names of the folders that lead to it.
        ignored_counts: the number of ignored files per extension.
        stray_folders: top-level folders that hold images but are not splits; empty if there are no split folders.
        is_dicom_export: whether the folder has a DICOMDIR, so that its subfolders are patients and studies.
        empty_folder_count: the number of leaf folders without an image.
        broken_link_count: the number of links whose target is missing, apart from those that are named like images.
    """

    splits: tuple[str, ...]
    images: list[tuple[Path, tuple[str, ...]]]
    ignored_counts: Counter[str]
    stray_folders: tuple[str, ...]
    is_dicom_export: bool
    empty_folder_count: int
    broken_link_count: int


def read_folder(
    root: Path, classes: Classes = UNNAMED_CLASSES, add_note: Callable[[str], None] = lambda _: None
) -> list[IndexRow]:
    """Index all images below `root`.

    An image's patient is the first folder below its class, after any levels that all images share (`nevus/images/`).

    For case-level labels, a study is a subfolder of the patient's folder, or else that folder itself. A file directly
    in a class folder is a case by itself.

    Args:
        add_note: receives messages about empty folders, broken links and masks.
    """
    contents = _scan_folder(root, classes)
    _require_layout(root, contents, classes)
    if contents.empty_folder_count and classes.is_case_level:
        add_note(
            f"{format_count(contents.empty_folder_count, 'folder holds', 'folders hold')} no image, and so no case."
        )
    if contents.broken_link_count:
        subject = format_count(contents.broken_link_count, "link leads", "links lead")
        add_note(WarningNote(f"{subject} nowhere, so images may be missing: check that all drives are mounted."))
    masks = find_masks([path for path, _ in contents.images], add_note)
    class_depth = 1 if contents.splits else 0
    subpaths = {folders[class_depth + 1 :] for path, folders in contents.images if path not in masks}
    patient_depth = class_depth + 1 + _shared_folder_depth(subpaths)
    return [
        IndexRow(
            ImageRecord(
                path,
                (folders[class_depth],),
                SPLIT_ALIASES[folders[0].lower()] if contents.splits else "",
                # The patient: the first folder below the class and the shared levels, or "" if there is none.
                "".join(folders[patient_depth : patient_depth + 1]),
                study=_study_path(path, folders, patient_depth) if classes.is_case_level else "",
            ),
            reason=Reason.NOT_DIAGNOSTIC if path in masks else None,
        )
        for path, folders in contents.images
    ]


def find_masks(files: Collection[Path], add_note: Callable[[str], None]) -> set[Path]:
    """Find masks of other `files`: `7_mask.png` beside `7.png`, or `masks/7.png` beside `images/7.png`."""
    stems_by_folder = defaultdict[Path, dict[Path, str]](dict)
    for path in files:
        stems_by_folder[path.parent][path] = path.stem
    masks = set()
    for folder, stems in stems_by_folder.items():
        if folder.name.lower() in MASK_FOLDERS:
            images = {
                stem for name in IMAGE_FOLDERS for stem in stems_by_folder.get(folder.with_name(name), {}).values()
            }
            masks |= {path for path, stem in stems.items() if images & {stem, _masked_stem(stem)}}
        images = set(stems.values())
        masks |= {path for path, stem in stems.items() if _masked_stem(stem) in images}
    if masks:
        add_note(SkipNote(f"{format_count(len(masks), 'image')} left out, by name the masks of others."))
    return masks


def _masked_stem(stem: str) -> str:
    """Return scan7 for scan7_mask, and "" for a name that is not a mask's."""
    match = MASK_FILE_PATTERN.fullmatch(stem)
    return match[1] if match else ""


def _study_path(path: Path, folders: tuple[str, ...], patient_depth: int) -> str:
    """Return the path below the root that identifies an image's study: a folder, or the file itself."""
    return "/".join(folders[: patient_depth + 2] if len(folders) > patient_depth else (*folders, path.name))


def count_ignored_files(root: Path, classes: Classes = UNNAMED_CLASSES) -> dict[str, int]:
    """Count the files that `read_folder` ignores, per lower-case extension. Hidden files are not counted.

    The result is empty if a `manifest.csv` lists the images.
    """
    return {} if is_file(root / MANIFEST_FILE) else dict(_scan_folder(root, classes).ignored_counts)


def _scan_folder(root: Path, classes: Classes) -> FolderContents:
    try:
        top_entries = _list_entries(root)
        tree = list(walk(root))
    except OSError as error:
        parts = Path(error.filename).relative_to(root).parts
        # Deeper folders are not named, because their names may identify patients.
        location = f"{'a folder in ' if parts[1:] else ''}{root.joinpath(*parts[:1])}"
        raise UnreadableData(
            f"{location} cannot be listed ({error.strerror})",
            remedy="give the user that runs DataVector permission to read it",
        ) from error
    splits = tuple(name for name, is_folder in top_entries.items() if is_folder and name.lower() in SPLIT_ALIASES)
    images: list[tuple[Path, tuple[str, ...]]] = []
    ignored_counts: Counter[str] = Counter()
    stray_folders: set[str] = set()
    broken_link_count = 0
    for folders, path, names in tree:
        is_in_class_folder = len(folders) > (1 if splits else 0) and (not splits or folders[0] in splits)
        for name in names:
            if is_in_class_folder and (is_image(name, classes) or _may_be_dicom(path / name)):
                images.append((path / name, folders))
            elif not os.path.exists(path / name):  # noqa: PTH110  it never raises
                broken_link_count += 1
            else:
                ignored_counts[extension(name)] += 1
                if splits and folders and folders[0] not in splits and is_image(name, classes):
                    stray_folders.add(folders[0])
    is_export = any(name.lower() == DICOMDIR_FILE for name in top_entries)
    nonempty_folders = {folders[:end] for _, folders in images for end in range(len(folders) + 1)}
    parent_folders = {folders[:-1] for folders, _, _ in tree}
    empty_folder_count = sum(
        folders not in nonempty_folders and folders not in parent_folders for folders, _, _ in tree
    )
    return FolderContents(
        splits, images, ignored_counts, tuple(sorted(stray_folders)), is_export, empty_folder_count, broken_link_count
    )


def _may_be_dicom(path: Path) -> bool:
    """Whether a file without an extension is DICOM, or cannot be read: then it counts as corrupt, not as absent."""
    try:
        return lacks_extension(path.name) and is_dicom(path)
    except OSError as error:
        return not isinstance(error, FileNotFoundError)


def _require_layout(root: Path, contents: FolderContents, classes: Classes) -> None:
    """Raise an error that explains the layout if the folder has no usable class structure."""
    if contents.is_dicom_export:
        raise UnreadableData(
            f"{root} is an export of DICOM files (DICOMDIR), whose folders are patients and studies, not classes",
            remedy=f"let `datavector check {root} --write-manifest images.csv` write a manifest of its images, "
            "fill in the column label, remove the rows of other images, and give that manifest in place of the folder",
        )
    if contents.stray_folders:
        raise UnreadableData(
            f"{root} has folders of splits ({', '.join(contents.splits)}), and images in "
            f"{len(contents.stray_folders)} others beside them",
            remedy=f"put all images below train, val and test, {USE_MANIFEST_REMEDY}",
        )
    if contents.splits and not any(SPLIT_ALIASES[name.lower()] == "train" for name in contents.splits):
        raise UnreadableData(
            f"{root} has {', '.join(contents.splits)}, but no folder train",
            remedy=f"put the training images into {root / 'train' / 'LABEL'}, {USE_MANIFEST_REMEDY}",
        )
    if contents.images:
        return
    for suffixes, description, remedy in UNSUPPORTED_FORMATS:
        unsupported = [suffix for suffix in suffixes if suffix not in supported_extensions(classes)]
        if counts := {
            suffix: contents.ignored_counts[suffix] for suffix in unsupported if contents.ignored_counts[suffix]
        }:
            extensions_text = "" if suffixes is VOLUME_EXTENSIONS else f" ({', '.join(counts)})"
            reason = "" if classes.is_case_level else ": a sample is one image"
            raise DataError(
                f"{root} holds {sum(counts.values()):,} {description}{extensions_text}, which are not read{reason}",
                remedy=EXPORT_VOLUMES_REMEDY if classes.is_case_level and remedy is EXPORT_SLICES_REMEDY else remedy,
            )
    misplaced_count = sum(contents.ignored_counts[suffix] for suffix in supported_extensions(classes))
    description = f"has {misplaced_count} images, but none" if misplaced_count else "holds no image"
    ignored = [f"{count} {suffix}" for suffix, count in contents.ignored_counts.items() if count and suffix]
    ignored_text = f" (not read: {format_list(ignored)})" if ignored and not misplaced_count else ""
    mount_hint = "" if ignored else "check that its drive is mounted, or "
    raise DataError(
        f"{root} {description} in a folder per class{ignored_text}",
        remedy=f"{mount_hint}put images (JPEG, PNG, TIFF, DICOM) into {root / 'LABEL'}, one folder per class, "
        f"{USE_MANIFEST_REMEDY}",
    )


def _shared_folder_depth(subpaths: set[tuple[str, ...]]) -> int:
    """Count the levels below the class that all images share, as in `nevus/images/...`. They are not patients."""
    depth = 0
    while len({folders[depth : depth + 1] for folders in subpaths}) == 1 and all(
        len(folders) > depth for folders in subpaths
    ):
        depth += 1
    return depth


def list_candidate_files(folder: Path, classes: Classes = UNNAMED_CLASSES) -> list[Path]:
    """List the files below a folder that have an image extension, or have none and may be DICOM."""
    return [
        path / name
        for _, path, names in walk(folder)
        for name in names
        if is_image(name, classes) or lacks_extension(name)
    ]


def is_hidden_or_system_path(name: str) -> bool:
    """Return whether a `/`-separated path is hidden or inside a system folder, so that `walk` would skip it."""
    return any(re.match(r"\.+[^.]", part) or part.lower() in SYSTEM_FOLDERS for part in name.split("/"))


def _list_entries(folder: Path) -> dict[str, bool]:
    """Map a folder's sorted entry names to whether each is a folder, skipping hidden entries and SYSTEM_FOLDERS.

    The output of a simulation is skipped too: its charts are no images of a class.
    """
    with os.scandir(folder) as entries:
        visible = (
            entry for entry in entries if not entry.name.startswith(".") and entry.name.lower() not in SYSTEM_FOLDERS
        )
        is_folder_by_name = dict(sorted((entry.name, entry.is_dir()) for entry in visible))
    return {
        name: is_folder
        for name, is_folder in is_folder_by_name.items()
        if not (is_folder and os.path.lexists(folder / name / SIMULATION_MARKER))
    }


def walk(
    folder: Path, folders: tuple[str, ...] = (), ancestors: frozenset[Path] = frozenset()
) -> Iterator[tuple[tuple[str, ...], Path, list[str]]]:
    """Yield a folder and all folders below it, each as (folder names from the start, path, file names).

    Symbolic links are followed, except in cycles.

    Args:
        folders: used by the recursion: the names that lead to `folder`.
        ancestors: used by the recursion: the resolved path of each folder above. A share can repeat inode numbers.
    """
    resolved = folder.resolve()
    if resolved in ancestors:
        return
    names = _list_entries(folder)
    yield folders, folder, [name for name, is_folder in names.items() if not is_folder]
    for name in (name for name, is_folder in names.items() if is_folder):
        yield from walk(folder / name, (*folders, name), ancestors | {resolved})
