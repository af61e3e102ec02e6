"""Identify patients: from a manifest column, else from DICOM headers, else from folders.

All images of a patient go into one split. Mistaking one patient for two leaks data and inflates every metric, while
merging two patients does little harm. When the evidence is contradictory, images therefore stay together.

A placeholder is an ID that an anonymiser wrote into the files of many people.
"""

import re
from collections import Counter, defaultdict
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import NamedTuple
from unicodedata import normalize

from datavector.data.index.dicom_headers import read_headers
from datavector.data.index.rows import IndexRow, in_use
from datavector.data.io.dicom import DicomInfo
from datavector.data.io.formats import RASTER_EXTENSIONS, extension
from datavector.data.patient_identity import connect, id_keys
from datavector.data.records import ImageRecord

HASHED_ID = re.compile(r"[0-9a-f]{16}")  # as the index, and a manifest that `check` writes, has a DICOM PatientID
MIN_PEOPLE_FOR_SHARED_ID = 3  # an ID or folder with this many birth dates is not one patient; two may be a correction
MIN_PLACEHOLDER_STUDIES = 20  # an ID on most files is a placeholder if it has this many studies
MAX_NON_PATIENT_FOLDERS = 5  # so few folders, each with several PatientIDs and labels, do not stand for patients
# Of the patients who share a folder with others, at most this fraction may also occur in another folder. Otherwise the
# folders do not stand for patients.
MAX_RECURRING_FRACTION = 0.1


class Owner(NamedTuple):
    """The hashed patient ID of a file, or its hashed study UID if the patient is unknown."""

    name: str
    is_patient: bool


def find_patient_ids(headers: Mapping[Path, DicomInfo]) -> dict[Path, str]:
    """Map each file to its hashed PatientID, omitting placeholder IDs that stand for several people."""
    people = defaultdict[str, set[str]](set)
    studies = defaultdict[str, set[str]](set)
    file_counts = Counter(header.patient for header in headers.values() if header.patient)
    for header in headers.values():
        people[header.patient].add(header.birth_sex_hash)
        studies[header.patient].add(header.study)
    placeholders = {
        patient
        for patient, count in file_counts.items()
        if len(people[patient] - {""}) >= MIN_PEOPLE_FOR_SHARED_ID
        or (
            2 * count > len(headers)
            and (len(file_counts) == 1 or len(studies[patient] - {""}) >= MIN_PLACEHOLDER_STUDIES)
        )
    }
    return {path: header.patient for path, header in headers.items() if header.patient not in {"", *placeholders}}


def find_owners(headers: Mapping[Path, DicomInfo]) -> dict[Path, Owner]:
    """Map each file to its patient, or to its study if the PatientID is missing or a placeholder.

    A study has one patient, but a patient may have several studies.
    """
    patients = find_patient_ids(headers)
    study_by_path = {path: header.study for path, header in headers.items() if path not in patients and header.study}
    file_counts = Counter(study_by_path.values())
    # A study UID that all files share is a placeholder too, and one that a single file has groups nothing.
    studies = {
        path: Owner(study, is_patient=False)
        for path, study in study_by_path.items()
        if 1 < file_counts[study] < len(headers)
    }
    return {path: Owner(patient, is_patient=True) for path, patient in patients.items()} | studies


def header_keys(header: DicomInfo, *, joins: bool) -> Sequence[str]:
    """Return the `id_keys` of a header's PatientID."""
    return header.patient_keys if joins else [header.patient]


def identify_patients(rows: Sequence[IndexRow], *, in_folders: bool, joins: bool) -> None:
    """Fill in each row's patient: its ID, the keys of that ID, and the joint ID of all IDs that share a key.

    Args:
        in_folders: whether the IDs are folder names, which may stand for patients, studies, days, views or sides.
            For a manifest, headers only fill in empty patient cells.
        joins: `data.join_similar_ids`.
    """
    for row in rows:
        if not row.record.group.isascii():  # differently typed accents and digits are equal
            row.change(group=normalize("NFKC", row.record.group))
    images = [row for row in rows if row.has_image]
    needs_headers = in_folders or any(not row.record.group or HASHED_ID.fullmatch(row.record.group) for row in images)
    headers = read_headers(row.record.path for row in images if needs_headers)
    # The rows in use come last, and alone: what is left out must not change their IDs, and so their splits.
    parts = (images, in_use(images)) if any(row.reason for row in images) else (images,)
    for part, ids in [(part, _find_ids(part, headers, in_folders=in_folders)) for part in parts]:
        for row, patient_id in zip(part, ids, strict=True):
            row.change(group=patient_id)

    keys = {patient_id: id_keys(patient_id, joins=joins) for patient_id in {row.record.group for row in rows}}
    for header in {header.patient: header for header in headers.values()}.values():
        if header.patient and header.patient in keys:
            keys[header.patient] |= {*header_keys(header, joins=joins)}
    ids_by_key = defaultdict[str, list[str]](list)
    for patient_id in keys:
        for key in keys[patient_id]:
            ids_by_key[key].append(patient_id)
    joint_ids = connect(ids_by_key.values())
    for row in rows:
        row.keys = keys[row.record.group]
        row.change(joint_id=joint_ids.get(row.record.group, ""))


def set_dicom_persons(rows: Sequence[IndexRow], headers: Mapping[Path, DicomInfo]) -> None:
    """Set `dicom_person`. Spellings such as 0012 and 12 are one person, unless the birth date or the sex differs."""
    headers = {row.record.path: headers[row.record.path] for row in rows if row.record.path in headers}
    names = {
        path: (owner.is_patient and headers[path].normalized_patient) or owner.name
        for path, owner in find_owners(headers).items()
    }
    births = defaultdict[str, set[str]](set)
    for path, name in names.items():
        births[name] |= {headers[path].birth_sex_hash} - {""}
    for row in rows:
        if name := names.get(row.record.path, ""):
            row.change(dicom_person=name + (headers[row.record.path].birth_sex_hash if len(births[name]) > 1 else ""))


def _find_ids(rows: Sequence[IndexRow], headers: Mapping[Path, DicomInfo], *, in_folders: bool) -> list[str]:
    """Return each row's ID: from its DICOM header, where that is more informative than the listed one."""
    records = [row.record for row in rows]
    headers = {record.path: headers[record.path] for record in records if record.path in headers}
    owners = find_owners(headers)
    if in_folders and owners:
        return _assign_in_folders(records, headers, owners)
    return _assign_in_manifest(records, owners)


def _assign_in_manifest(records: Sequence[ImageRecord], owners: Mapping[Path, Owner]) -> list[str]:
    """Fill in empty patient cells: with the manifest's patient for files of the same owner, else the hashed ID."""
    groups_by_owner = defaultdict[Owner, set[str]](set)
    for record in records:
        if record.group and record.path in owners:
            groups_by_owner[owners[record.path]].add(record.group)

    def choose_patient(record: ImageRecord) -> str:
        if record.group or record.path not in owners:
            return record.group
        owner = owners[record.path]
        candidates = groups_by_owner.get(owner, {owner.name})
        return min(candidates) if len(candidates) == 1 else ""  # an ID shared by several patients is useless

    return [*map(choose_patient, records)]


def _assign_in_folders(
    records: Sequence[ImageRecord], headers: Mapping[Path, DicomInfo], owners: Mapping[Path, Owner]
) -> list[str]:
    """Decide for each record whether its folder name or its DICOM header identifies the patient."""
    owners_by_folder = defaultdict[str, set[Owner]](set)
    folders_by_owner = defaultdict[Owner, set[str]](set)
    people_by_folder = defaultdict[str, set[str]](set)  # hashes of birth date and sex
    labels_by_folder = defaultdict[str, set[tuple[str, ...]]](set)
    for record in records:
        if owner := owners.get(record.path):
            owners_by_folder[record.group].add(owner)
            folders_by_owner[owner].add(record.group)
        if header := headers.get(record.path):
            people_by_folder[record.group].add(header.birth_sex_hash)
            labels_by_folder[record.group].add(record.labels)
    owners_by_folder.pop("", None)
    headers_match_folders = _has_one_id_per_folder(records, owners)
    # A folder with several IDs may still be one patient, because anonymisers may give each study a new ID. Folders
    # are views, series or days instead if patients recur across them, if they hold several people's birth dates, or
    # if there are only a few of them, each with several classes.
    shared_folders = [folder for folder, folder_owners in owners_by_folder.items() if len(folder_owners) > 1]
    shared_owners = set().union(*(owners_by_folder[folder] for folder in shared_folders))
    owners_recur = sum(len(folders_by_owner[owner]) > 1 for owner in shared_owners) > MAX_RECURRING_FRACTION * len(
        shared_owners
    )
    have_several_people = 2 * sum(
        len(people_by_folder[folder] - {""}) >= MIN_PEOPLE_FOR_SHARED_ID for folder in shared_folders
    ) > len(shared_folders)
    are_few_and_mixed = len(owners_by_folder) <= MAX_NON_PATIENT_FOLDERS and all(
        len(labels_by_folder[folder]) > 1 and len(owners_by_folder[folder]) >= MIN_PEOPLE_FOR_SHARED_ID
        for folder in shared_folders
    )
    folders_are_patients = not (owners_recur or have_several_people or are_few_and_mixed)

    def choose_patient(record: ImageRecord) -> str:
        folder_owners = owners_by_folder.get(record.group, set())
        if len(folder_owners) > 1 and folders_are_patients:
            return record.group
        owner = owners.get(record.path) or (next(iter(folder_owners)) if len(folder_owners) == 1 else None)
        if not owner:
            return "" if folder_owners else record.group
        # Renaming a patient changes the split. Where folder and owner match one to one, the folder name is therefore
        # kept, unless the owner is a PatientID and no folder has more than one.
        is_one_to_one = folder_owners == {owner} and len(folders_by_owner[owner]) == 1
        return record.group if is_one_to_one and not (headers_match_folders and owner.is_patient) else owner.name

    return [*map(choose_patient, records)]


def _has_one_id_per_folder(records: Sequence[ImageRecord], owners: Mapping[Path, Owner]) -> bool:
    """Return whether the files of each folder all have the same PatientID, or all have none."""
    ids_by_folder = defaultdict[str, set[str]](set)
    for record in records:
        if record.group and extension(record.path.name) not in RASTER_EXTENSIONS:
            owner = owners.get(record.path)
            ids_by_folder[record.group].add(owner.name if owner and owner.is_patient else "")
    return all(len(ids) == 1 for ids in ids_by_folder.values())
