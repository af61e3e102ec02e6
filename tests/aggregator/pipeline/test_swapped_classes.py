"""Statistics are excluded for reversed classes, and not for another camera, a weak contrast or noise."""

import numpy as np
import pytest

from aggregator.pipeline.swapped_classes import find_swapped_classes
from datavector.head.differential_privacy import mu_from_auroc
from datavector.head.private_statistics import ClippingFrame, compute_noisy_statistics, to_effective_statistics
from datavector.head.ridge import compute_feature_statistics
from datavector.labels import Classes, multilabel_classes

CLASSES = Classes("abcd")
SWAP = (1, 0, 2, 3)


def sample(seed, images=50, *, gap=2.0, shift=0.0, order=(0, 1, 2, 3), dimensions=6):
    labels = np.arange(4 * images) % 4
    features = gap * np.eye(4, 6)[labels] + np.random.default_rng(seed).normal(shift, 1, (len(labels), 6))
    return features[:, :dimensions].astype(np.float32), np.array(order)[labels]


def statistics(seed, *arguments, **options):
    return compute_feature_statistics(*sample(seed, *arguments, **options), 4)


@pytest.mark.parametrize(
    ("east", "is_excluded"),
    [
        ({"shift": 10}, False),
        ({"gap": 0.1}, False),
        ({"gap": 10}, False),
        ({"order": SWAP}, True),
        ({"order": SWAP, "images": 5000}, True),
        ({"order": SWAP, "dimensions": 2}, True),
        ({"order": (1, 2, 3, 0)}, True),
    ],
)
def test_only_the_hospital_with_reversed_classes_is_excluded(east, is_excluded):
    hospitals = {"north": statistics(1), "east": statistics(2, **east)}
    assert [*find_swapped_classes(hospitals, statistics(0, 20), CLASSES)] == ["east"] * is_excluded


def test_majority_with_the_same_mistake_does_not_outvote_the_reference_set():
    hospitals = {"north": statistics(1), **{f"h{seed}": statistics(seed, order=SWAP) for seed in (2, 3, 4)}}
    assert find_swapped_classes(hospitals, statistics(0, 20), CLASSES).keys() == {"h2", "h3", "h4"}


def test_two_odd_reference_images_do_not_outvote_the_hospitals():
    hospitals = {f"h{seed}": statistics(seed, gap=6) for seed in (1, 2, 3)}
    assert not find_swapped_classes(hospitals, statistics(0, 2, gap=6, order=SWAP), CLASSES)


def test_inverted_finding_is_named():
    hospitals = {"east": statistics(2, order=(0, 1, 3, 2))}
    reasons = find_swapped_classes(hospitals, statistics(0, 20), multilabel_classes(["mass", "nodule"]))
    assert reasons == {"east": "its images of no nodule look like the reference images of nodule"}


@pytest.mark.parametrize(("patients", "order", "rate"), [(30, (0, 1, 2, 3), 0), (400, SWAP, 1)])
def test_guest_is_excluded_for_a_swap_but_not_for_its_noise(patients, order, rate):
    reference = statistics(0, 60)
    frame = ClippingFrame.fit(*sample(0, 60))
    outcomes = []
    for seed in range(1, 41):
        features, labels = sample(seed, patients, order=order)
        names = [*map(str, range(len(labels)))]
        noisy = compute_noisy_statistics(features, labels, names, frame, 4, 4, mu_from_auroc(0.7))
        effective, noise = to_effective_statistics(noisy, frame, reference, 4)
        outcomes.append(bool(find_swapped_classes({"east": effective}, reference, CLASSES, {"east": noise})))
    assert np.mean(outcomes) == pytest.approx(rate, abs=0.11)
