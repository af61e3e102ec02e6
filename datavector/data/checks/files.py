"""Checks of files: those that are not read, pictures beside DICOM files, and DICOM headers."""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Mapping, Sequence
from pathlib import Path

from datavector.data.checks.patient_leakage import in_several_splits
from datavector.data.checks.remarks import Remark, Weight
from datavector.data.index.dicom_headers import read_headers, tell_kinds
from datavector.data.index.image_folder import passed_over
from datavector.data.index.patient_ids import Owner, owners_of, patients_of
from datavector.data.io.dicom import Identity
from datavector.data.io.formats import PICTURES, extension
from datavector.data.records import MANIFEST, Record, count_pictures
from datavector.labels import UNNAMED_CLASSES, Classes
from datavector.utils.console import format_count, format_list
from datavector.utils.names import MASK

FEW_PATIENTS, MANY_FOLDERS = 10, 3  # of a class, and in each of them
PASSED = 0.1  # more unread files than this for each image are worth a warning


def about_files(source: Path, records: Sequence[Record], classes: Classes = UNNAMED_CLASSES) -> list[Remark]:
    """Finds files that are not read, and pictures beside DICOM files, which may be previews of them.

    Args:
        classes: the base model's. If labels are of cases, volumes and clips are read, too.
    """
    found = []
    if passed := Counter(passed_over(source, classes) if source.is_dir() else {}):
        kinds = format_list([f"{count:,} {end or 'without extension'}" for end, count in passed.most_common()])
        weight: Weight = "warning" if passed.total() > PASSED * count_pictures(records) else "note"
        found.append(Remark(weight, "passed over", f"Files that are not read: {kinds}."))
    found += _about_folders(records) if source.is_dir() and not (source / MANIFEST).is_file() else []
    found += _about_masks(records)
    files = _files(records)
    pictures = sum(extension(path.name) in PICTURES for path in files)
    dicom = len(files) - pictures
    if pictures and dicom:
        text = (
            f"{format_count(dicom, 'DICOM file')} and {format_count(pictures, 'other picture')} lie together. If some are "
            "previews or exports of the others, take them out."
        )
        found.append(Remark("warning", "mixed files", text))
    return found


def _about_folders(records: Sequence[Record]) -> list[Remark]:
    """Finds classes whose few patients have many folders: they may be subtypes, and the folders patients."""
    folders: defaultdict[str, defaultdict[str, set[str]]] = defaultdict(lambda: defaultdict(set))
    for record in records:
        parts = record.path.parts
        if record.group in parts:  # else it is from a DICOM header
            folders[record.label][record.group] |= set(parts[parts.index(record.group) + 1 : -1][:1])
    few = {
        label: (len(groups), below)
        for label, groups in folders.items()
        if len(groups) < FEW_PATIENTS and (below := sum(map(len, groups.values()))) >= MANY_FOLDERS * len(groups)
    }
    text = "; ".join(f"{label} has {groups} patients with {below} folders" for label, (groups, below) in few.items())
    remedy = (
        "The first folder below a class counts as a patient. If it names a subtype, move the patients' folders up into "
        "that of the class, or give a table with a column patient."
    )
    return [Remark("warning", "patients", f"{text}. {remedy}")] if few else []


def _about_masks(records: Sequence[Record]) -> list[Remark]:
    """Finds pictures that mark a finding in another one, by their names."""
    beside = {(record.path.parent, record.path.stem) for record in records}
    masks = [
        (record,)
        for record in records
        if (name := MASK.fullmatch(record.path.stem)) and (record.path.parent, name[1]) in beside
    ]
    if not masks:
        return []
    text = (
        f"{format_count(len(masks), 'picture is a mask', 'pictures are masks')} of another by its name: take them out."
    )
    return [Remark("warning", "masks", text, tuple(masks))]


def about_headers(records: Sequence[Record]) -> list[Remark]:
    """Counts the patients, studies and series of DICOM files, and finds where headers contradict the records' patients.

    It reads every header that is not remembered, so many files take a while.
    """
    headers = read_headers(_files(records))
    if not headers:
        return []
    patients, owners = patients_of(headers), owners_of(headers)
    numbers = (
        format_count(len({*patients.values()}), "patient") if patients else "unknown patients",
        format_count(len({header.study for header in headers.values()} - {""}), "study", "studies"),
        format_count(len({header.series for header in headers.values()} - {""}), "series", "series"),
    )
    text = f"{format_count(len(headers), 'DICOM file')} of {numbers[0]}, {numbers[1]} and {numbers[2]}."
    if nobody := len(headers) - len(patients):
        text += f" The PatientID of {format_count(nobody, 'file')} tells nothing: it is missing, or a placeholder."
    return [
        Remark("note", "DICOM", text),
        *_about_owners(records, owners),
        *_about_spellings(records, headers),
        *_about_scouts(records, headers),
    ]


def _about_owners(records: Sequence[Record], owners: Mapping[Path, Owner]) -> list[Remark]:
    """Finds people of whom headers say that they are in several splits, and patients who are several people."""
    images, people = defaultdict[Owner, list[Record]](list), defaultdict[str, set[str]](set)
    for record in records:
        if owner := owners.get(record.path):
            images[owner].append(record)
            if owner.is_patient and record.group:
                people[record.group].add(owner.name)
    found = []
    torn = in_several_splits(own for own in images.values() if len({record.group for record in own}) > 1)
    if torn:
        text = (
            f"By their DICOM headers, {format_count(len(torn), 'patient has', 'patients have')} images in more than one "
            "split, which makes results look better than they are: give all images of each the same patient in a table "
            "(`--list` writes one), or put them into one folder."
        )
        found.append(Remark("warning", "torn patients", text, tuple(torn)))
    if several := [names for names in people.values() if len(names) > 1]:
        text = (
            f"{format_count(len(several), 'patient has', 'patients have')} {len(set().union(*several)):,} different IDs in "
            "DICOM headers. If these are different people, name them in a table with a column patient."
        )
        found.append(Remark("note", "patients", text))
    if studies := {owner.name for owner in owners.values() if not owner.is_patient} & {each.group for each in records}:
        text = (
            f"Only studies tell the patients of {format_count(len(studies), 'study', 'studies')} apart. Who has several may "
            "train and validate: name patients in a table with a column patient, or make a folder for each."
        )
        found.append(Remark("warning", "patients", text))
    return found


def _about_spellings(records: Sequence[Record], headers: Mapping[Path, Identity]) -> list[Remark]:
    """Finds people whose PatientID is written in several ways, such as 0012 and 12, and who train and validate."""
    people = defaultdict[tuple[str, str], list[Record]](list)
    for record in records:
        if (header := headers.get(record.path)) and header.spelled:
            people[header.spelled, header.person].append(record)
    torn = in_several_splits(own for own in people.values() if len({headers[each.path].patient for each in own}) > 1)
    if not torn:
        return []
    text = (
        f"{format_count(len(torn), 'person has', 'people have')} a PatientID that is written in several ways, such as 0012 "
        "and 12, and images in more than one split, which makes results look better than they are: give all images of "
        "each the same patient in a table (`--list` writes one)."
    )
    return [Remark("warning", "torn patients", text, tuple(torn))]


def _about_scouts(records: Sequence[Record], headers: Mapping[Path, Identity]) -> list[Remark]:
    """Finds scouts, screens and the like that count as images: a table names them, or their study has nothing else."""
    odd = [record for record in records if record.path in headers and headers[record.path].kind]
    if not odd:
        return []
    kinds = tell_kinds(headers[record.path].kind for record in odd)
    text = f"By their DICOM headers, some images are none to learn from: {kinds}. Take them out, if that is true."
    return [Remark("warning", "scouts", text, tuple((record,) for record in odd))]


def _files(records: Sequence[Record]) -> set[Path]:
    """The files of the records; several records may be pictures of one file."""
    return {path for record in records for path, _ in record.pictures}
