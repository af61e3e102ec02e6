"""Keeps one person out of both training and test data, even under several patient IDs.

Patients are *linked* if they share an identical image, if their DICOM headers name the same person, or if their IDs are
one (see `patient_identity`). A new split keeps linked patients together. Any other split loses its test
patients who are linked to a patient outside it.

The records must be identified. Tests: tests/datavector/data/test_linked_patients.py, tests/agent/data/test_splits.py.
"""

from collections import defaultdict
from collections.abc import Sequence, Set
from dataclasses import replace

from datavector.data.dataset import ImageDataset
from datavector.data.patient_identity import MAX_EXPORTS, connect
from datavector.data.records import ImageRecord, patient_keys
from datavector.utils.console import format_count

MAX_PERSON_FRACTION = 0.2  # of the patients; a DICOM PatientID that more of them share was written by an anonymiser

KeyedRecords = Sequence[tuple[ImageRecord, str]]
"""Records, each with a name for its patient."""


def join_patients(images: ImageDataset, *, by_headers: bool = True) -> ImageDataset:
    """Give one common ID to linked patients, so that they are assigned to the same split.

    Patients whom the hospital itself put into the validation or test split keep their own IDs.
    """
    keyed = list(zip(images, patient_keys(images.records), strict=True))
    held_out = {patient for record, patient in keyed if record.split in ("val", "test")}
    links = (*_link_by_pixels(keyed), *(_link_by_headers(keyed) if by_headers else ()))
    joint_ids = connect(patients - held_out for patients in links)
    records = [replace(record, joint_id=joint_ids[key]) if key in joint_ids else record for record, key in keyed]
    return replace(images, records=records)


def restore_patients(joined: ImageDataset, original: ImageDataset) -> ImageDataset:
    """Undo `join_patients`: return `joined` with the patient IDs from `original`. The splits stay as they are."""
    joint_ids = {record.image_refs: record.joint_id for record in original}
    return replace(joined, records=[replace(record, joint_id=joint_ids[record.image_refs]) for record in joined])


def without_leaks(images: ImageDataset, held_out: Sequence[str] = ("test",)) -> ImageDataset:
    """Leave out the patients of the splits `held_out` who are linked to other patients, and add a note on them.

    What the checks call a fault stays for them to find: one ID in both, and one image with two labels.
    """
    keyed = [(record, record.group or record.patient) for record in images]
    tested = {patient for record, patient in keyed if record.split in held_out}
    tested -= {patient for record, patient in keyed if record.split not in ("", *held_out)}
    if not tested:
        return images
    labels = defaultdict[str, set[str]](set)
    for record in images:
        for pixels in record.pixels:
            labels[pixels].update(record.labels)
    disputed = {pixels for pixels, names in labels.items() if len(names) > 1 and images.classes.have_contrast(names)}
    links = (*_link_by_pixels(keyed, ignored=disputed), *_link_by_headers(keyed))
    leaked = {patient for patients in links if patients - tested for patient in patients & tested}
    people = {record.patient for record, patient in keyed if patient in leaked or patient not in tested}
    records = [record for record, patient in keyed if not (patient in tested and record.patient in people)]
    if len(records) == len(images):
        return images
    note = (
        f"Not used: {format_count(len(images) - len(records), f'test {images.classes.unit}')}, of patients who share "
        "an identical image, their DICOM PatientID or another spelling of their ID with a training patient."
    )
    # With fewer patients, a placeholder may have become a link.
    return without_leaks(replace(images, records=records, notes=[*images.notes, note]), held_out)


def _link_by_pixels(keyed: KeyedRecords, ignored: Set[str] = frozenset()) -> list[set[str]]:
    """Return the patients of each image, except for blanks and placeholders, which many patients share."""
    owners = defaultdict[str, set[str]](set)
    for record, patient in keyed:
        for pixels in record.pixels:
            owners[pixels].add(patient)
    return [
        patients for pixels, patients in owners.items() if 1 < len(patients) <= MAX_EXPORTS and pixels not in ignored
    ]


def _link_by_headers(keyed: KeyedRecords) -> list[set[str]]:
    """Return the patients of each person in the DICOM headers, except for an anonymiser's placeholders."""
    aliases = defaultdict[str, set[str]](set)
    for record, patient in keyed:
        if record.dicom_person:
            aliases[record.dicom_person].add(patient)
    limit = max(MAX_EXPORTS, MAX_PERSON_FRACTION * len({patient for _, patient in keyed}))
    return [patients for patients in aliases.values() if 1 < len(patients) <= limit]
