"""Deal one data set to several hospitals with unequal class mixes: the usual non-IID split (arXiv 1909.06335)."""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Callable, Iterable, Sequence

import numpy as np

from datavector.data import ImageDataset, ImageRecord
from datavector.errors import DataError
from datavector.labels import MIN_TRAINING_IMAGES
from datavector.utils.console import format_list

Patient = list[ImageRecord]
Hand = defaultdict[str, list[Patient]]
"""A hospital's patients, by label."""

Splitter = Callable[[Sequence[ImageRecord]], ImageDataset]
"""Splits a hospital's images as its agent would."""


def by_patient(records: Iterable[ImageRecord]) -> list[Patient]:
    """Group records by patient, in a fixed order. An image without a patient counts as one."""
    patients: dict[str, Patient] = {}
    for record in sorted(records):
        patients.setdefault(patient_id(record), []).append(record)
    return [*patients.values()]


def patient_id(record: ImageRecord) -> str:
    return record.group or str(record.path)


def deal_patients(
    records: Sequence[ImageRecord], hospitals: int, skew: float, seed: int, split: Splitter
) -> dict[str, list[ImageRecord]]:
    """Deal patients to hospitals, each of which can train.

    The shares of each class are drawn from a symmetric Dirichlet distribution of concentration `skew`. A hospital that
    could not train then gets patients from those that have most. Drawing again instead would favour equal shares.
    """
    random = np.random.default_rng(seed)
    by_label: Hand = defaultdict(list)
    for patient in by_patient(records):
        by_label[patient[0].label].append(patient)
    hands: list[Hand] = [defaultdict(list) for _ in range(hospitals)]
    for label, patients in sorted(by_label.items()):
        bounds = random.dirichlet([skew] * hospitals).cumsum()[:-1]
        for position, index in enumerate(random.permutation(len(patients))):
            hands[int(np.searchsorted(bounds, (position + 0.5) / len(patients)))][label].append(patients[index])

    commonest_first = sorted(by_label, key=lambda label: (-len(by_label[label]), label))
    for hand in hands:
        while not split(_records(hand)).can_train:
            if not _take_patient(hand, hands, commonest_first, split):
                raise DataError(
                    f"{len(records)} images of the classes {format_list(sorted(by_label))} cannot be dealt so that "
                    f"each of {hospitals} hospitals has {MIN_TRAINING_IMAGES} training images of two classes",
                    remedy="give fewer --hospitals, or more images",
                )
    return {f"hospital-{number}": _records(hand) for number, hand in enumerate(hands, start=1)}


def _take_patient(hand: Hand, hands: Sequence[Hand], labels: Sequence[str], split: Splitter) -> bool:
    """Move one patient of a class that `hand` nearly has enough of. Return False if no hospital can spare any."""
    counts = Counter(record.label for record in split(_records(hand)).subset("train"))
    lacking = [label for label in labels if counts[label] < MIN_TRAINING_IMAGES]
    for label in sorted(lacking, key=lambda label: -counts[label]):
        donors = [donor for donor in hands if donor is not hand and donor[label]]
        for donor in sorted(donors, key=lambda donor: -len(donor[label])):
            could_train = split(_records(donor)).can_train
            patient = donor[label].pop()
            if not could_train or split(_records(donor)).can_train:
                hand[label].append(patient)
                return True
            donor[label].append(patient)
    return False


def _records(hand: Hand) -> list[ImageRecord]:
    return sorted(record for patients in hand.values() for patient in patients for record in patient)
