from dataclasses import replace
from pathlib import Path

import pytest

from datavector.data import ImageDataset, ImageRecord
from datavector.errors import DataError
from datavector.labels import UNNAMED_CLASSES, Classes
from datavector.simulation.deal import deal_patients
from datavector.simulation.options import load_agent_settings


def deal(records, hospitals, skew, seed=0, classes=UNNAMED_CLASSES):
    return deal_patients(records, hospitals, skew, classes, load_agent_settings(None, {"training.seed": seed}))


def split(records, classes=UNNAMED_CLASSES, seed=0):
    return ImageDataset(records, classes).with_splits(validation=0.15, seed=seed, test=0.2)


def images(*counts):
    return [
        ImageRecord(Path(label, f"{label}{number}.png"), (label,))
        for label, count in zip("abcd", counts, strict=False)
        for number in range(count)
    ]


def test_a_deal_keeps_patients_together_and_is_more_unequal_with_less_skew():
    records = [
        ImageRecord(Path(f"{number}.png"), ("abcd"[number // 2 % 4],), group=f"p{number // 2}") for number in range(800)
    ]

    def largest_share(skew):
        dealt = deal(records, 4, skew).values()
        assert sorted(record for group in dealt for record in group) == sorted(records)
        assert sum(len({record.group for record in group}) for group in dealt) == 400
        return max(sum(record.label == label for record in group) for group in dealt for label in "abcd") / 200

    assert largest_share(100) < 0.35
    assert largest_share(0.3) > 0.6


@pytest.mark.parametrize("seed", range(3))
@pytest.mark.parametrize(
    ("counts", "hospitals", "skew"),
    [((200, 200), 4, 0.5), ((200, 200), 4, 0.05), ((300, 90), 10, 0.5), ((90, 60, 3), 5, 0.1)],
)
def test_every_dealt_hospital_can_train(counts, hospitals, skew, seed):
    records = images(*counts)
    dealt = deal(records, hospitals, skew, seed).values()
    assert sorted(record for group in dealt for record in group) == sorted(records)
    assert len(dealt) == hospitals
    for group in dealt:
        assert sorted(split(group, seed=seed).subset("train").class_counts.values())[-2] >= 5


def test_every_dealt_hospital_has_a_finding_both_present_and_absent():
    records = [
        ImageRecord(Path(f"{number}.png"), ("mass" if number % 5 == 0 else "no mass", "no nodule"))
        for number in range(300)
    ]
    classes = Classes(is_multilabel=True)
    for group in deal(records, 5, 0.1, classes=classes).values():
        counts = split(group, classes).subset("train").class_counts
        assert min(counts["mass"], counts["no mass"]) >= 5


def test_a_class_needs_enough_patients_as_well_as_images():
    records = [replace(record, group=f"p{index // 8}") for index, record in enumerate(images(400, 400))]
    for group in deal(records, 4, 0.05).values():
        training = split(group).subset("train")
        assert all(len({record.group for record in training if record.label == label}) >= 5 for label in "ab")


def test_too_few_images_of_the_second_class_are_refused():
    with pytest.raises(DataError, match="4 hospitals: at some, no two classes have 5 training images"):
        deal(images(200, 15), 4, 0.5)
