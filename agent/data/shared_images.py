"""Patients who share an image may be one person who was exported twice, so a split keeps them together."""

from __future__ import annotations

from collections import defaultdict
from dataclasses import replace

from datavector.data import ImageDataset, patient_keys
from datavector.data.image_identity import MAX_EXPORTS as MAX_EXPORTS


def join_patients(images: ImageDataset) -> ImageDataset:
    """Give the patients who share an identified image one ID. Those whom the data hold out keep theirs."""
    keyed = list(zip(images, patient_keys(images.records), strict=True))
    held_out = {patient for record, patient in keyed if record.split in ("val", "test")}
    owners = defaultdict[str, set[str]](set)
    for record, patient in keyed:
        for pixels in record.pixels:
            owners[pixels].add(patient)
    partners = defaultdict[str, set[str]](set)
    for patients in owners.values():
        if 1 < len(patients) <= MAX_EXPORTS:
            for patient in patients - held_out:
                partners[patient] |= patients - held_out

    joint_ids = dict[str, str]()  # the lowest ID of each connected component
    for first in sorted(partners):
        pending = [first]
        while pending:
            patient = pending.pop()
            if patient not in joint_ids:
                joint_ids[patient] = first
                pending += partners[patient]
    records = [replace(record, group=joint_ids[key]) if key in joint_ids else record for record, key in keyed]
    return replace(images, records=records)


def restore_patients(joined: ImageDataset, original: ImageDataset) -> ImageDataset:
    """Undo `join_patients`, and keep the splits that were assigned since."""
    patients = {record.image_refs: record.group for record in original}
    return replace(joined, records=[replace(record, group=patients[record.image_refs]) for record in joined])
