from dataclasses import replace
from pathlib import Path

import pytest

from datavector.data import ImageDataset, ImageRecord
from datavector.errors import DataError
from datavector.labels import UNNAMED_CLASSES, Classes
from datavector_trials.simulation.inputs.deal import deal_patients
from datavector_trials.simulation.options import load_agent_settings


def assign_to_hospitals(records, hospitals, skew, seed=0, classes=UNNAMED_CLASSES):
    return deal_patients(records, hospitals, skew, classes, load_agent_settings(None, {"training.seed": seed}))


def split(records, classes=UNNAMED_CLASSES, seed=0):
    return ImageDataset(records, classes).with_splits(validation=0.15, seed=seed, test=0.2)


def make_records(*counts):
    return [
        ImageRecord(Path(label, f"{label}{number}.png"), (label,))
        for label, count in zip("abcd", counts, strict=False)
        for number in range(count)
    ]


def test_dirichlet_split_keeps_patients_together_and_is_less_balanced_at_lower_alpha():
    records = [
        ImageRecord(Path(f"{number}.png"), ("abcd"[number // 2 % 4],), group=f"p{number // 2}") for number in range(800)
    ]

    def largest_share(skew):
        partitions = assign_to_hospitals(records, 4, skew).values()
        assert sorted(record for group in partitions for record in group) == sorted(records)
        assert sum(len({record.group for record in group}) for group in partitions) == 400
        return max(sum(record.label == label for record in group) for group in partitions for label in "abcd") / 200

    assert largest_share(100) < 0.35
    assert largest_share(0.3) > 0.6


@pytest.mark.parametrize("seed", range(3))
@pytest.mark.parametrize(
    ("counts", "hospitals", "skew"),
    [((200, 200), 4, 0.5), ((200, 200), 4, 0.05), ((300, 90), 10, 0.5), ((90, 60, 3), 5, 0.1)],
)
def test_dirichlet_split_gives_every_hospital_two_trainable_classes(counts, hospitals, skew, seed):
    records = make_records(*counts)
    partitions = assign_to_hospitals(records, hospitals, skew, seed).values()
    assert sorted(record for group in partitions for record in group) == sorted(records)
    assert len(partitions) == hospitals
    for group in partitions:
        assert sorted(split(group, seed=seed).subset("train").class_counts.values())[-2] >= 5


def test_multilabel_split_gives_every_hospital_positives_and_negatives():
    records = [
        ImageRecord(Path(f"{number}.png"), ("mass" if number % 5 == 0 else "no mass", "no nodule"))
        for number in range(300)
    ]
    classes = Classes(is_multilabel=True)
    for group in assign_to_hospitals(records, 5, 0.1, classes=classes).values():
        counts = split(group, classes).subset("train").class_counts
        assert min(counts["mass"], counts["no mass"]) >= 5


def test_dirichlet_split_gives_every_hospital_five_training_patients_per_class():
    records = [replace(record, group=f"p{index // 8}") for index, record in enumerate(make_records(400, 400))]
    for group in assign_to_hospitals(records, 4, 0.05).values():
        training = split(group).subset("train")
        assert all(len({record.group for record in training if record.label == label}) >= 5 for label in "ab")


def test_dirichlet_split_rejects_too_few_images_of_second_class():
    with pytest.raises(DataError, match="4 hospitals: at some, no two classes have 5 training images"):
        assign_to_hospitals(make_records(200, 15), 4, 0.5)
