"""AUROC, thresholds and calibration from score histograms match the raw scores, and their intervals have coverage."""

from statistics import NormalDist

import numpy as np
import pytest

from datavector.evaluation.patient_counts import evaluate_logits
from datavector.evaluation.roc import (
    BIN_EDGES,
    MAX_CALIBRATION_ERROR,
    MIN_PATIENTS,
    SCORE_BINS,
    StratifiedScores,
    apply_calibration,
    at_threshold,
    auroc,
    auroc_prediction_interval,
    fit_calibration,
    mean_auroc,
    operating_points,
    score_histograms,
    stratified_auroc,
    wilson_estimate,
)


def sample_scores(
    positives: int, negatives: int, *, separation: float = 2.0, seed: int = 0
) -> tuple[np.ndarray, np.ndarray]:
    """Return labels (1 is positive) and scores, from two normal logit distributions that are `separation` apart."""
    random = np.random.default_rng(seed)
    logits = np.concatenate([random.normal(0, 1, negatives), random.normal(separation, 1, positives)]) - 2
    return np.repeat([0, 1], [negatives, positives]), 1 / (1 + np.exp(-logits))


def histograms(labels: np.ndarray, scores: np.ndarray) -> np.ndarray:
    """Return the score histograms of class 1: negatives, then positives."""
    return score_histograms(labels, np.stack([1 - scores, scores], axis=1), 2)[1]


def exact_auroc(labels: np.ndarray, scores: np.ndarray) -> float:
    """Compute the AUROC by its definition: the probability that a positive outscores a negative."""
    positives = scores[labels == 1]
    negatives = scores[labels == 0]
    return float(((positives[:, None] > negatives) + (positives[:, None] == negatives) / 2).mean())


def test_score_histograms_count_patients_by_class_and_bin():
    counts = score_histograms([0, 1, 1], [[0.9, 0.1], [0.9, 0.1], [0.0, 1.0]], 2)
    assert counts.shape == (2, 2, SCORE_BINS)
    assert counts.sum(axis=2).tolist() == [[2, 1], [1, 2]]
    assert (counts[1, 1, 0], counts[1, 1, -1]) == (0, 1)
    assert counts[1, 1, np.searchsorted(BIN_EDGES, 0.1, "right")] == 1


@pytest.mark.parametrize("seed", range(20))
def test_histogram_auroc_matches_exact_auroc(seed: int):
    labels, scores = sample_scores(40, 200, separation=0.1 * seed, seed=seed)
    estimate = auroc(*histograms(labels, scores))
    assert estimate is not None
    assert estimate.value == pytest.approx(exact_auroc(labels, scores), abs=0.01)
    assert estimate.low < estimate.value < estimate.high


@pytest.mark.parametrize(("positives", "negatives"), [(5, 5), (5, 40), (10, 30), (40, 200)])
def test_auroc_confidence_interval_has_95_percent_coverage(positives: int, negatives: int):
    """Over 400 draws, a true coverage of 0.95 gives an observed coverage above 0.92."""
    true_auroc = exact_auroc(*sample_scores(4000, 4000, seed=1000))
    estimates = [auroc(*histograms(*sample_scores(positives, negatives, seed=seed))) for seed in range(400)]
    covered = [estimate.low <= true_auroc <= estimate.high for estimate in estimates if estimate]
    assert len(covered) == 400
    assert np.mean(covered) > 0.92


def test_perfect_auroc_on_few_patients_has_wide_interval():
    estimate = auroc(*histograms(*sample_scores(MIN_PATIENTS, 40, separation=20)))
    assert estimate is not None
    assert estimate.value == estimate.high == 1
    assert 0.6 < estimate.low < 0.8
    assert wilson_estimate(10, 10).low < 0.75


@pytest.mark.parametrize(
    ("positives", "has_auroc", "has_thresholds"),
    [(4, False, False), (5, True, False), (9, True, False), (10, True, True)],
)
def test_auroc_needs_five_patients_and_thresholds_ten(positives, has_auroc, has_thresholds):
    histogram = histograms(*sample_scores(positives, 100))
    assert bool(auroc(*histogram)) == bool(mean_auroc(histogram[None])) == has_auroc
    assert bool(operating_points(*histogram)) == has_thresholds


def test_operating_points_meet_sensitivity_and_specificity_targets():
    histogram = histograms(*sample_scores(200, 1000))
    points = operating_points(*histogram)
    assert list(points) == ["sensitivity95", "specificity90", "specificity98"]
    assert points["sensitivity95"].sensitivity.value >= 0.95
    assert points["specificity90"].specificity.value >= 0.90
    assert points["specificity98"].specificity.value >= 0.98
    assert points["sensitivity95"].threshold < points["specificity90"].threshold < points["specificity98"].threshold
    for point in points.values():
        assert at_threshold(*histogram, point.threshold) == point
    next_threshold = BIN_EDGES[np.searchsorted(BIN_EDGES, points["sensitivity95"].threshold) + 1]
    assert at_threshold(*histogram, next_threshold).sensitivity.value < 0.95


def test_operating_point_thresholds_stay_ordered_for_near_perfect_model():
    for patients, separation, num_points in ((50, 20, 2), (200, 4, 3), (200, 20, 3)):
        points = operating_points(*histograms(*sample_scores(patients, patients, separation=separation)))
        thresholds = [
            points[name].threshold for name in ("sensitivity95", "specificity90", "specificity98")[:num_points]
        ]
        assert thresholds == sorted(thresholds)
        assert ("specificity98" in points) == (num_points == 3), "50 patients cannot distinguish 98% from 100%"
        assert points["sensitivity95"].sensitivity.value >= 0.95
        assert points["specificity90"].specificity.value >= 0.9
        assert num_points == 2 or points["specificity98"].specificity.value >= 0.98


def test_wilson_interval_contains_estimate_at_0_and_100_percent():
    for total in range(1, 200):
        for estimate in (wilson_estimate(0, total), wilson_estimate(total, total)):
            assert estimate.low <= estimate.value <= estimate.high


def hospital_histograms(prevalences: list[float], patients: int = 400, overconfidence: float = 2.0) -> list[np.ndarray]:
    """Return a histogram per hospital. Logits are `overconfidence` times those calibrated for prevalence 0.3."""
    by_hospital = []
    for seed, prevalence in enumerate(prevalences):
        positives = round(prevalence * patients)
        labels, scores = sample_scores(positives, patients - positives, seed=seed)
        calibrated_logits = 2 * (np.log(scores / (1 - scores)) + 2) - 2 + np.log(0.3 / 0.7)
        by_hospital.append(histograms(labels, 1 / (1 + np.exp(-overconfidence * calibrated_logits))))
    return by_hospital


def test_fit_calibration_corrects_overconfident_scores():
    calibration = fit_calibration(hospital_histograms([0.3] * 4))
    assert calibration is not None
    assert calibration.slope == pytest.approx(1 / 2, abs=0.08)
    assert apply_calibration(1 / (1 + np.exp(-2.0)), *calibration[:2]) == pytest.approx(
        1 / (1 + np.exp(-1.0)), abs=0.05
    )
    assert calibration.gap is not None
    assert calibration.gap < MAX_CALIBRATION_ERROR


def test_calibration_is_not_validated_if_prevalences_differ_or_data_is_scarce():
    differing = fit_calibration(hospital_histograms([0.04, 0.3, 0.7, 0.1]))
    few = fit_calibration(hospital_histograms([0.3] * 2))
    assert differing is not None
    assert differing.gap is not None
    assert differing.gap > MAX_CALIBRATION_ERROR, "calibration depends on prevalence"
    assert few is not None
    assert few.gap is None
    assert fit_calibration(hospital_histograms([0.02] * 4, patients=100)) is None


def test_fit_calibration_is_finite_for_perfectly_separated_class():
    calibration = fit_calibration([histograms(*sample_scores(40, 40, separation=20, seed=seed)) for seed in range(3)])
    assert calibration is not None
    assert np.isfinite(calibration).all()


def test_auroc_prediction_interval_widens_with_hospital_heterogeneity():
    homogeneous = [histograms(*sample_scores(100, 400, seed=seed)) for seed in range(6)]
    heterogeneous = [
        histograms(*sample_scores(100, 400, separation=separation, seed=9)) for separation in (0.5, 1, 1.5, 2, 2.5, 3)
    ]
    narrow = auroc_prediction_interval(homogeneous)
    wide = auroc_prediction_interval(heterogeneous)
    assert narrow is not None
    assert wide is not None
    assert narrow[1] - narrow[0] < 0.15 < 0.4 < wide[1] - wide[0]
    assert auroc_prediction_interval(homogeneous[:3]) is None, "three hospitals are too few"
    assert auroc_prediction_interval([*homogeneous[:3], histograms(*sample_scores(3, 100))]) is None


@pytest.mark.parametrize(("num_hospitals", "spread"), [(4, 0.0), (6, 0.38), (10, 0.78)])
def test_auroc_prediction_interval_has_95_percent_coverage(num_hospitals: int, spread: float):
    """Hospitals' logit AUROCs vary by `spread`. Over 200 draws, a true coverage of 0.95 is observed above 0.90."""
    random = np.random.default_rng(num_hospitals)
    covered = 0
    for _ in range(200):
        true_aurocs = 1 / (1 + np.exp(-random.normal(np.log(9), spread, num_hospitals + 1)))
        separation = np.sqrt(2) * np.array([NormalDist().inv_cdf(true_auroc) for true_auroc in true_aurocs])
        seeds = random.integers(2**32, size=num_hospitals)
        interval = auroc_prediction_interval(
            [histograms(*sample_scores(25, 95, separation=d, seed=s)) for d, s in zip(separation, seeds, strict=False)]
        )
        assert interval is not None
        covered += interval[0] <= true_aurocs[-1] <= interval[1]
    assert covered > 180


def test_auroc_within_hospitals_counts_the_pairs_of_all_hospitals_together():
    random = np.random.default_rng(0)
    bins = [(random.integers(60, size=size), random.integers(20, 90, size=30 - size)) for size in (1, 8, 25, 30)]
    histograms = [[np.bincount(side, minlength=SCORE_BINS) for side in hospital] for hospital in bins]
    pairs = np.concatenate([np.sign(positives[:, None] - negatives).ravel() for negatives, positives in bins])
    assert stratified_auroc(StratifiedScores.from_histograms(histograms)).value == pytest.approx((1 + pairs.mean()) / 2)


@pytest.mark.parametrize(("classes", "hospitals"), [(2, 1), (5, 1), (8, 1), (2, 12), (5, 4)])
def test_interval_of_mean_auroc_covers_truth_and_is_not_much_too_wide(classes, hospitals):
    random = np.random.default_rng(0)

    def estimate(patients):
        labels = random.integers(classes, size=(hospitals, patients // hospitals))
        logits = random.normal(1.2 * np.eye(classes)[labels])
        scores = np.array([evaluate_logits(*hospital).scores for hospital in zip(labels, logits, strict=True)])
        return stratified_auroc(*map(StratifiedScores.from_histograms, scores.swapaxes(0, 1)))

    truth = estimate(30_000).value
    values, lows, highs = np.transpose([estimate(300) for _ in range(200)])
    assert np.mean((lows <= truth) & (truth <= highs)) >= 0.92
    assert np.mean(highs - lows) < 1.5 * 3.92 * values.std()
