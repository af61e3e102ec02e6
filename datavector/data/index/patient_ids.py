"""Tells patients apart: by a table's column, else by DICOM headers, else by folders.

All images of a patient train, or all validate. So a patient taken for two makes every figure too good, while two taken
for one do little harm. Where signs contradict each other, and nothing decides, images stay together.
"""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import replace
from pathlib import Path
from typing import NamedTuple

from datavector.data.io.dicom import Identity
from datavector.data.io.formats import PICTURES, extension
from datavector.data.records import Record

PEOPLE = 3  # with so many dates of birth an ID, or a folder, is not one patient's: two may be a correction
VISITS = 20  # an ID on most files is a placeholder if it has so many studies: no patient comes so often
PLACES = 5  # so few folders are no patients if each has several patients and labels
CROSSING = 0.1  # a larger share of the patients in shared folders comes back in others if folders are no patients


class Owner(NamedTuple):
    """The patient or study that a file belongs to, by its header."""

    name: str
    is_patient: bool


def patients_of(headers: Mapping[Path, Identity]) -> dict[Path, str]:
    """The hashed PatientID of each file, without placeholders: IDs that stand for several people."""
    people, studies = defaultdict[str, set[str]](set), defaultdict[str, set[str]](set)
    files = Counter(header.patient for header in headers.values() if header.patient)
    for header in headers.values():
        people[header.patient].add(header.person)
        studies[header.patient].add(header.study)
    placeholders = {
        patient
        for patient, count in files.items()
        if len(people[patient] - {""}) >= PEOPLE
        or (2 * count > len(headers) and (len(files) == 1 or len(studies[patient] - {""}) >= VISITS))
    }
    return {path: header.patient for path, header in headers.items() if header.patient not in {"", *placeholders}}


def owners_of(headers: Mapping[Path, Identity]) -> dict[Path, Owner]:
    """The owner of each file that has one: its patient, or its study if the PatientID is a placeholder or absent.

    A study has one patient, but a patient may have several studies.
    """
    patients = patients_of(headers)
    rest = {path: header.study for path, header in headers.items() if path not in patients and header.study}
    files = Counter(rest.values())
    # A study with all files is a placeholder, too.
    studies = {path: Owner(study, is_patient=False) for path, study in rest.items() if 1 < files[study] < len(headers)}
    return {path: Owner(patient, is_patient=True) for path, patient in patients.items()} | studies


def tell_apart(records: Sequence[Record], headers: Mapping[Path, Identity], *, in_folders: bool) -> list[Record]:
    """Gives records the patient of their header, where that tells more than their group.

    Args:
        in_folders: True if groups are names of folders, which may stand for patients, studies, days, views or sides.
            In a table a header only says which lines are of one patient, where the column is not filled in.
    """
    headers = {record.path: headers[record.path] for record in records if record.path in headers}
    owners = owners_of(headers)
    if not owners:
        return list(records)
    return _in_folders(records, headers, owners) if in_folders else _in_table(records, owners)


def _in_table(records: Sequence[Record], owners: Mapping[Path, Owner]) -> list[Record]:
    names = defaultdict[Owner, set[str]](set)
    for record in records:
        if record.group and record.path in owners:
            names[owners[record.path]].add(record.group)

    def group(record: Record) -> str:
        if record.group or record.path not in owners:
            return record.group
        owner = owners[record.path]
        known = names.get(owner, {owner.name})
        return min(known) if len(known) == 1 else ""  # one ID for several patients tells nothing

    return _grouped(records, map(group, records))


def _in_folders(
    records: Sequence[Record], headers: Mapping[Path, Identity], owners: Mapping[Path, Owner]
) -> list[Record]:
    # The owners, dates of birth and labels in each folder, and the folders of each owner.
    inside, folders = defaultdict[str, set[Owner]](set), defaultdict[Owner, set[str]](set)
    people, labels = defaultdict[str, set[str]](set), defaultdict[str, set[tuple[str, ...]]](set)
    for record in records:
        if owner := owners.get(record.path):
            inside[record.group].add(owner)
            folders[owner].add(record.group)
        if header := headers.get(record.path):
            people[record.group].add(header.person)
            labels[record.group].add(record.labels)
    inside.pop("", None)
    agree = _agree(records, owners)
    # Folders may be patients although headers name several in some, as anonymisers may give each study an ID. They are
    # views, series or days if patients come back in others, if they have dates of birth of several people, or if there
    # are only a few, with images of several classes.
    shared = [folder for folder, own in inside.items() if len(own) > 1]
    among = set().union(*(inside[folder] for folder in shared))
    come_back = sum(len(folders[owner]) > 1 for owner in among) > CROSSING * len(among)
    of_several = 2 * sum(len(people[folder] - {""}) >= PEOPLE for folder in shared) > len(shared)
    few = len(inside) <= PLACES and all(len(labels[each]) > 1 and len(inside[each]) >= PEOPLE for each in shared)
    are_patients = not (come_back or of_several or few)

    def group(record: Record) -> str:
        own = inside.get(record.group, set())
        if len(own) > 1 and are_patients:
            return record.group
        owner = owners.get(record.path) or (next(iter(own)) if len(own) == 1 else None)
        if not owner:
            return "" if own else record.group
        # Splits follow from names, so a folder keeps its own, unless all headers name one patient a folder.
        same = own == {owner} and len(folders[owner]) == 1
        return record.group if same and not (agree and owner.is_patient) else owner.name

    return _grouped(records, map(group, records))


def _agree(records: Sequence[Record], owners: Mapping[Path, Owner]) -> bool:
    """True if each folder has files of a single PatientID, or none with any."""
    named = defaultdict[str, set[str]](set)
    for record in records:
        if record.group and extension(record.path.name) not in PICTURES:
            owner = owners.get(record.path)
            named[record.group].add(owner.name if owner and owner.is_patient else "")
    return all(len(own) == 1 for own in named.values())


def _grouped(records: Sequence[Record], groups: Iterable[str]) -> list[Record]:
    return [
        record if record.group == group else replace(record, group=group)
        for record, group in zip(records, groups, strict=True)
    ]
