"""Deal one data set to several hospitals with unequal class mixes: the usual non-IID split (arXiv 2102.02079)."""

from collections import defaultdict
from collections.abc import Iterable, Sequence
from dataclasses import dataclass

import numpy as np

from agent.settings import AgentSettings
from datavector.data import ImageDataset, ImageRecord, describe_training_minimum
from datavector.data.checks.class_counts import trainable_classes
from datavector.errors import DataError
from datavector.labels import Classes
from datavector.utils.console import format_list

Patient = list[ImageRecord]
Hand = defaultdict[str, list[Patient]]
"""A hospital's patients, by label."""


def by_patient(records: Iterable[ImageRecord]) -> list[Patient]:
    """Group records by patient, in a fixed order. An image without a patient counts as one."""
    patients: dict[str, Patient] = {}
    for record in sorted(records):
        patients.setdefault(patient_id(record), []).append(record)
    return [*patients.values()]


def patient_id(record: ImageRecord) -> str:
    return record.patient_id or str(record.path)


def deal_patients(
    records: Sequence[ImageRecord], hospitals: int, skew: float, classes: Classes, agent: AgentSettings
) -> dict[str, list[ImageRecord]]:
    """Deal patients to hospitals, each of which can train.

    The shares of each class are drawn from a symmetric Dirichlet distribution of concentration `skew`. A hospital that
    could not train then gets patients from those that have most. Drawing again instead would favour equal shares.

    Args:
        agent: the settings of every agent, whose seed draws the shares.
    """
    random = np.random.default_rng(agent.training.seed)
    by_label: Hand = defaultdict(list)
    for patient in by_patient(records):
        by_label[patient[0].label].append(patient)
    hands: list[Hand] = [defaultdict(list) for _ in range(hospitals)]
    for label, patients in sorted(by_label.items()):
        bounds = random.dirichlet([skew] * hospitals).cumsum()[:-1]
        for position, index in enumerate(random.permutation(len(patients))):
            hands[int(np.searchsorted(bounds, (position + 0.5) / len(patients)))][label].append(patients[index])

    commonest_first = sorted(by_label, key=lambda label: (-len(by_label[label]), label))
    dealer = _Dealer(hands, [by_label[label][0][0] for label in commonest_first], classes, agent)
    for hand in hands:
        while not dealer.can_train(hand):
            if not dealer.top_up(hand):
                shortage = describe_training_minimum(classes, agent.privacy.min_class_size)
                raise DataError(
                    f"{len(records)} images of the classes {format_list(sorted(by_label))} cannot be split among "
                    f"{hospitals} hospitals: at some, {shortage}",
                    remedy="give fewer --hospitals, or more images",
                )
    return {f"hospital-{number}": _records(hand) for number, hand in enumerate(hands, start=1)}


@dataclass(frozen=True)
class _Dealer:
    """Moves patients between hospitals, judging each as its agent would.

    Attributes:
        examples: a record with each label, the commonest first.
    """

    hands: Sequence[Hand]
    examples: Sequence[ImageRecord]
    classes: Classes
    agent: AgentSettings

    def can_train(self, hand: Hand) -> bool:
        return self._split(hand).can_train(self.agent.privacy.min_class_size)

    def top_up(self, hand: Hand) -> bool:
        """Give `hand` one patient of a class that it nearly has enough of. Return False if nobody can spare any."""
        trainable = trainable_classes(self._split(hand), self.agent.privacy.min_class_size)
        lacking = [example.label for example in self.examples if not trainable.issuperset(example.labels)]
        for label in sorted(lacking, key=lambda label: -len(hand[label])):
            donors = [donor for donor in self.hands if donor is not hand and donor[label]]
            for donor in sorted(donors, key=lambda donor: -len(donor[label])):
                could_train = self.can_train(donor)
                patient = donor[label].pop()
                if not could_train or self.can_train(donor):
                    hand[label].append(patient)
                    return True
                donor[label].append(patient)
        return False

    def _split(self, hand: Hand) -> ImageDataset:
        data = self.agent.require_data()
        images = ImageDataset(_records(hand), self.classes)
        return images.with_splits(validation=data.validation, seed=self.agent.training.seed, test=data.test)


def _records(hand: Hand) -> list[ImageRecord]:
    return sorted(record for patients in hand.values() for patient in patients for record in patient)
