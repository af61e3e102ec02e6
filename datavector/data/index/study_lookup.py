"""Look up the images of the patients or studies that a manifest names instead of files."""

import re
from collections import defaultdict
from collections.abc import Callable, Iterable, Sequence
from pathlib import Path
from unicodedata import normalize

from datavector.data.index.dicom_headers import list_usable_images, read_headers
from datavector.data.index.image_folder import list_candidate_files
from datavector.data.patient_identity import hash_identifier
from datavector.data.records import ImageRef
from datavector.labels import UNNAMED_CLASSES, Classes
from datavector.utils.console import format_count
from datavector.utils.names import normalize_patient_id

FOLDER = "folder"
ID_KINDS = ("patient", "study", "accession", FOLDER)
# 1,23E+05: how spreadsheets shorten long numbers.
SCIENTIFIC_NOTATION = re.compile(r"\d(?:[.,](\d+))?E\+\d+", re.IGNORECASE)


def find_studies(
    names: Sequence[str],
    root: Path,
    add_note: Callable[[str], None] = lambda _: None,
    classes: Classes = UNNAMED_CLASSES,
    refused_names: Sequence[str] = (),
) -> list[Sequence[ImageRef]]:
    """Return the sorted images below `root` for each name; an empty sequence if it matches nothing.

    A name is a PatientID, StudyInstanceUID or AccessionNumber, either plain or hashed as by `datavector check`,
    or a folder path below `root`. All names are read as the kind that matches most of them, because one patient's ID
    may be another's accession number. Non-diagnostic files, such as reports, are skipped.

    Args:
        add_note: receives messages about images that no name matches.
        refused_names: further names, whose images follow in the result. They have no say in the kind. One without an
            exact match gets all images that it may mean.
    """
    files = list_candidate_files(root, classes)
    headers = read_headers(files)
    refs_by_id = {kind: defaultdict[str, list[ImageRef]](list) for kind in ID_KINDS}
    for path, image_refs in list_usable_images(sorted(files), headers, classes, add_note).items():
        for folder in path.relative_to(root).parents:
            refs_by_id[FOLDER][_normalize_folder(folder.as_posix())] += image_refs
        # Every kind but FOLDER is also the name of a hashed field of the header.
        for kind in ID_KINDS[:-1] if path in headers else ():
            refs_by_id[kind][getattr(headers[path], kind)] += image_refs

    def look_up(kind: str, name: str) -> Sequence[ImageRef]:
        if not name.strip():
            return ()
        key = _normalize_folder(name) if kind == FOLDER else hash_identifier(name)
        return refs_by_id[kind].get(key, ()) or refs_by_id[kind].get(name.strip(), ())

    id_kind = max(ID_KINDS, key=lambda kind: sum(bool(look_up(kind, name)) for name in names))
    refs_per_name = [look_up(id_kind, name) for name in names]
    refs_by_spelling = defaultdict[str, list[ImageRef]](list)
    for name in set(names) if refused_names else ():
        refs_by_spelling[normalize_patient_id(name)] += look_up(id_kind, name)

    def guess(name: str) -> Sequence[ImageRef]:
        spellings = [normalize_patient_id(name), *_numbers_rounded_to(name, refs_by_spelling)] if name else []
        # A plain number may be a patient who was not exported, and by chance another's accession number or folder.
        other_kinds = () if name.isdecimal() else ID_KINDS
        return [
            *(image_ref for spelling in spellings for image_ref in refs_by_spelling.get(spelling, ())),
            *(image_ref for kind in other_kinds for image_ref in look_up(kind, name)),
        ]

    refs_per_name += [look_up(id_kind, name) or guess(name) for name in refused_names]
    named_files = {path for image_refs in refs_per_name for path, _ in image_refs}
    if unnamed := [path for path, _ in refs_by_id[FOLDER]["."] if path not in named_files]:
        anonymous_count = sum(path in headers and not headers[path].patient for path in unnamed)
        detail = f" The headers of {anonymous_count:,} have no PatientID." if anonymous_count else ""
        add_note(f"{format_count(len(unnamed), 'image')} left out, which no row names.{detail}")
    return refs_per_name


def _numbers_rounded_to(text: str, names: Iterable[str]) -> list[str]:
    """Return the names that a spreadsheet may have shortened to `text`, such as 123456 to 1,23E+05."""
    match = SCIENTIFIC_NOTATION.fullmatch(text)
    if not match:
        return []
    rounded = float(text.replace(",", "."))
    tolerance = float(f"0.{'0' * len(match[1] or '')}5e{text.partition('+')[2]}")
    return [name for name in names if name.isdecimal() and abs(float(name) - rounded) <= tolerance]


def _normalize_folder(folder: str) -> str:
    """Normalize a folder path's separators, accents and surrounding characters."""
    return normalize("NFC", folder.strip().replace("\\", "/").removeprefix("./").strip("/"))
