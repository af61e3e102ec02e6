"""Finds the pictures of a patient or a study, which a table may name in place of files."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable, Sequence
from pathlib import Path
from unicodedata import normalize

from datavector.data.index.dicom_headers import pictures_of, read_headers
from datavector.data.index.image_folder import possible_images
from datavector.data.io.dicom import hashed
from datavector.data.records import Picture
from datavector.labels import UNNAMED_CLASSES, Classes
from datavector.utils.console import format_count

FOLDER = "folder"
KINDS = ("patient", "study", "accession", FOLDER)


def find_studies(
    names: Sequence[str], root: Path, tell: Callable[[str], None] = lambda _: None, classes: Classes = UNNAMED_CLASSES
) -> list[Sequence[Picture]]:
    """The pictures below `root` of each name, sorted; none if nobody has that name.

    A name is a PatientID, a StudyInstanceUID or an AccessionNumber, as DICOM headers have it or as the hash that
    `datavector check --list` writes, or a folder's path below `root`. All names are of one kind: what most of them are.
    A patient's number may be another one's accession number. Scouts, reports and the like are left out.

    Args:
        tell: takes a sentence about patients whom no name means.
    """
    files = possible_images(root, classes)
    headers = read_headers(files)
    found = {kind: defaultdict[str, list[Picture]](list) for kind in KINDS}
    for path, pictures in pictures_of(sorted(files), headers, classes, tell).items():
        for folder in path.relative_to(root).parents:
            found[FOLDER][_plain(folder.as_posix())] += pictures
        for kind in KINDS[:-1] if path in headers else ():
            found[kind][getattr(headers[path], kind)] += pictures

    def of(kind: str, name: str) -> Sequence[Picture]:
        if not name.strip():
            return ()
        key = _plain(name) if kind == FOLDER else hashed(name)
        return found[kind].get(key, ()) or found[kind].get(name.strip(), ())

    common = max(KINDS, key=lambda kind: sum(bool(of(kind, name)) for name in names))
    chosen = [of(common, name) for name in names]
    meant = {path for pictures in chosen for path, _ in pictures}
    nobodys = sum(path not in meant for path, _ in found["patient"].pop("", ()))
    unnamed = partly = patients = 0
    for own in found["patient"].values():
        left = sum(path not in meant for path, _ in own)
        if left == len(own):
            unnamed, patients = unnamed + left, patients + 1
        else:
            partly += left
    if patients:
        left_out = format_count(unnamed, "picture")
        tell(f"The table does not name {format_count(patients, 'patient')} of the files: {left_out} left out.")
    if partly:
        tell(f"{format_count(partly, 'picture')} left out, of studies that the table does not name.")
    if nobodys:
        tell(f"{format_count(nobodys, 'picture')} left out whose header names no patient.")
    return chosen


def _plain(folder: str) -> str:
    """A folder's path, however it was typed."""
    return normalize("NFC", folder.strip().replace("\\", "/").removeprefix("./").strip("/"))
