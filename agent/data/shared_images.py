"""Keeps patients who share an identical image in the same split: they may be one person exported under two IDs."""

from __future__ import annotations

from collections import defaultdict
from dataclasses import replace

from datavector.data import ImageDataset, patient_keys
from datavector.data.image_identity import MAX_EXPORTS as MAX_EXPORTS


def join_patients(images: ImageDataset) -> ImageDataset:
    """Give one common ID to patients who share an identical image, so that they are assigned to the same split.

    Patients whom the hospital itself put into the validation or test split keep their own IDs. An image that more than
    MAX_EXPORTS patients share is ignored, because it is probably a blank or a placeholder.
    """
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

    # Find the connected components of the graph `partners`, in which a shared image links two patients. `joint_ids`
    # maps each patient to the lowest ID in that patient's component.
    joint_ids = dict[str, str]()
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
    """Undo `join_patients`: return `joined` with the patient IDs from `original`. The splits stay as they are."""
    patients = {record.image_refs: record.group for record in original}
    return replace(joined, records=[replace(record, group=patients[record.image_refs]) for record in joined])
