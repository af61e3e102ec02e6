import numpy as np
import pytest

from datavector.evaluation.bootstrap import ACCURACY, AUROC, BALANCED_ACCURACY, auroc, bootstrap
from datavector.evaluation.patient_counts import softmax
from datavector.evaluation.samples import Samples
from datavector.labels import UNKNOWN, Classes, multilabel_classes
from tests.datavector_trials.simulation.report.reference_auroc import auroc_by_pairs

METRICS = (ACCURACY, BALANCED_ACCURACY, AUROC)


def score(logits, labels, patients=None):
    classes = Classes("abc"[: logits.shape[1]]) if labels.ndim == 1 else multilabel_classes("ab")
    return bootstrap(Samples(classes, labels, patients or [""] * len(labels)), logits)


def metrics(logits, labels):
    result = score(logits, labels)
    return np.array([result.estimate(metric).value for metric in METRICS])


def random_predictions(images=200, classes=3, seed=0):
    rng = np.random.default_rng(seed)
    labels = rng.choice(classes, images, p=np.arange(1, classes + 1) / sum(range(classes + 1)))
    return rng.normal(size=(images, classes)) + np.eye(classes)[labels], labels


def test_accuracy_balanced_accuracy_and_auroc_match_their_definitions():
    logits, labels = random_predictions()
    predicted = logits.argmax(axis=1)
    probabilities = np.exp(logits) / np.exp(logits).sum(axis=1, keepdims=True)
    expected = (
        np.mean(predicted == labels),
        np.mean([np.mean(predicted[labels == label] == label) for label in range(3)]),
        np.mean([auroc_by_pairs(probabilities[:, label], labels == label) for label in range(3)]),
    )
    assert metrics(logits, labels) == pytest.approx(expected)


def test_auroc_counts_tied_scores_as_half():
    scores = np.array([0.0, 1, 1, 1, 2, 2])
    is_positive = np.array([False, True, False, False, True, False])
    assert auroc(scores, is_positive)[0] == pytest.approx(auroc_by_pairs(scores, is_positive))


def test_sample_weights_equal_repeating_images_in_the_auroc():
    logits, labels = random_predictions(60)
    weights = np.random.default_rng(1).integers(0, 4, 60)
    repeated = auroc_by_pairs(np.repeat(logits[:, 0], weights), np.repeat(labels == 0, weights))
    assert auroc(logits[:, 0], labels == 0, weights[None].astype(float))[0] == pytest.approx(repeated)


def test_class_without_test_images_is_excluded_from_balanced_accuracy():
    logits = np.array([[2.0, 0, 0], [0, 2, 0], [0, 0, 2], [0, 2, 0]])
    assert metrics(logits, np.array([0, 1, 1, 1]))[:2] == pytest.approx((3 / 4, (1 + 2 / 3) / 2))


def test_multilabel_metrics_average_findings_and_skip_unknown_labels():
    first_logits, first = random_predictions(classes=2, seed=1)
    second_logits, second = random_predictions(classes=2, seed=2)
    second[:50] = UNKNOWN
    findings = metrics(first_logits, first), metrics(second_logits[50:], second[50:])
    expected = np.mean(findings, axis=0)
    expected[0] = np.average(findings, axis=0, weights=(200, 150))[0]  # the accuracy counts each prediction once
    assert metrics(np.hstack([first_logits, second_logits]), np.column_stack([first, second])) == pytest.approx(
        expected
    )


def test_duplicate_images_of_a_patient_do_not_narrow_bootstrap_interval():
    logits, labels = random_predictions()
    patients = [f"{number:03}" for number in range(len(labels))]
    original = score(logits, labels, patients).estimate("accuracy")
    duplicated = score(np.tile(logits, (4, 1)), np.tile(labels, 4), patients * 4).estimate("accuracy")
    assert duplicated == pytest.approx(original)
    normal_width = 2 * 1.96 * np.sqrt(original.value * (1 - original.value) / len(labels))
    assert original.high - original.low == pytest.approx(normal_width, rel=0.1)


def test_bootstrap_differences_between_models_are_paired():
    logits, labels = random_predictions()
    patients = [str(number) for number in range(len(labels))]
    difference = score(logits, labels, patients) - score(2 * logits, labels, patients)
    assert difference.estimate("accuracy") == pytest.approx((0, -0.0137, 0.0137), abs=1e-4)  # unpaired: ±0.09


@pytest.mark.parametrize("counts", [(60, 30, 5), (60, 30, 2)])
def test_bootstrap_intervals_cover_true_value_with_a_rare_class(counts):
    rng = np.random.default_rng(0)
    labels = np.repeat(np.arange(3), counts)
    patients = [str(number) for number in range(len(labels))]

    def two_models(labels):
        noise = rng.normal(size=(len(labels), 3))
        other_noise = 0.8 * noise + 0.6 * rng.normal(size=noise.shape)
        return noise + np.diag([2.2, 1.8, 1.4])[labels], other_noise + np.diag([2.0, 1.6, 0.7])[labels]

    def true_metrics(logits):
        recalls = [np.mean(logits[population == label].argmax(axis=1) == label) for label in range(3)]
        scores = softmax(logits, 3)
        areas = [auroc(scores[:, label], population == label)[0] for label in range(3) if counts[label] >= 5]
        return np.array([np.average(recalls, weights=counts), np.mean(recalls), np.mean(areas)])

    population = np.repeat(labels, 200)
    truth, other_truth = map(true_metrics, two_models(population))
    covered = []
    for _ in range(100):
        first, second = (score(logits, labels, patients) for logits in two_models(labels))
        estimates = [result.estimate(metric) for result in (first, first - second) for metric in METRICS]
        _, low, high = np.transpose(estimates)
        expected = np.concatenate([truth, truth - other_truth])
        covered.append((low <= expected) & (expected <= high))
    assert np.mean(covered, axis=0).min() >= 0.9


def test_bootstrap_interval_of_perfect_predictions_has_width_and_ends_at_one():
    labels = np.arange(10) % 2
    result = score(np.eye(2)[labels], labels, [*"abcdefghij"])
    for metric in METRICS:
        value, low, high = result.estimate(metric)
        assert (value, high) == (1, 1)
        assert 0.7 < low < 0.85  # the exact binomial interval for 10 of 10 starts at 0.69


def test_finding_without_positives_counts_only_in_the_accuracy():
    labels = np.zeros((20, 2), dtype=np.int64)
    labels[:5, 0] = 1
    always_absent = np.tile([1.0, 0.0], (20, 2))
    result = score(always_absent, labels, [str(number) for number in range(20)])
    assert [result.estimate(metric).value for metric in METRICS] == [35 / 40, 0.5, 0.5]


def test_balanced_accuracy_is_undefined_with_a_single_class():
    result = score(np.eye(3)[[0, 0, 0, 1]], np.zeros(4, dtype=np.int64), [*"abcd"])
    assert result.estimate("accuracy").value == 0.75
    assert np.isnan([result.estimate("balanced_accuracy"), result.estimate("auroc")]).all()


def test_paired_auroc_interval_covers_the_difference_of_two_good_models_on_ten_patients():
    """Both often rank so few patients perfectly, which leaves the resamples without any variation."""
    rng = np.random.default_rng(0)
    labels = np.arange(10) % 2
    covered = []
    for _ in range(150):
        shared = rng.normal(size=10)
        pair = [(shared + rng.normal(size=10)) / np.sqrt(2) + shift * labels for shift in (2.326, 1.466)]
        first, second = (score(np.outer(scores, [0, 1]), labels, [*map(str, range(10))]) for scores in pair)
        _, low, high = (first - second).estimate("auroc")
        covered.append(low <= 0.95 - 0.85 <= high)  # the AUROCs of these shifts
    assert np.mean(covered) >= 0.93


def test_paired_auroc_interval_is_as_wide_as_delongs():
    rng = np.random.default_rng(0)
    labels = np.arange(200) % 2
    first = 3 * labels + rng.normal(size=200)
    second = first + 0.6 * rng.normal(size=200)
    wins = [scores[labels == 1, None] > scores[labels == 0] for scores in (first, second)]
    gains = wins[0].astype(float) - wins[1]
    delong_width = 2 * 1.96 * np.sqrt((gains.mean(axis=0).var(ddof=1) + gains.mean(axis=1).var(ddof=1)) / 100)
    results = [score(np.outer(scores, [0, 1]), labels, [*map(str, range(200))]) for scores in (first, second)]
    _, low, high = (results[0] - results[1]).estimate("auroc")
    assert high - low == pytest.approx(delong_width, rel=0.1)
