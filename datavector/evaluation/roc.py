"""AUROC, operating points and calibration, computed from score histograms.

Histograms can be summed across hospitals without revealing a patient. All metrics are one-vs-rest: `positives` is the
score histogram of the patients with the class, and `negatives` that of all others, each of shape (..., SCORE_BINS).
Counts may be fractional, because the counts of a very large hospital are scaled down so that it cannot dominate.
All intervals are 95% intervals.
"""

import math
from collections.abc import Sequence
from typing import NamedTuple

import numpy as np
from numpy.typing import ArrayLike, NDArray

from datavector.labels import competing_classes

ScoreHistograms = NDArray[np.int64] | NDArray[np.float64]

SCORE_BINS = 100
# The edges are evenly spaced in logits, and reach closer to 0 than to 1, as rare classes score low. Across 125
# real models, binning changed a class's AUROC by 0.0004 (median) and 0.009 at most; 50 bins changed it
# by up to 0.033.
BIN_EDGES = 1 / (1 + np.exp(-np.linspace(-16, 8, SCORE_BINS - 1)))
BIN_CENTRES = np.convolve([0, *BIN_EDGES, 1], [0.5, 0.5], mode="valid")  # the midpoints of adjacent edges

# The targets of the operating points.
TARGET_SENSITIVITY = 0.95
TARGET_SPECIFICITY = 0.90
RULE_IN_SPECIFICITY = 0.98  # so high that a positive result confirms ("rules in") the diagnosis
MIN_AUROC_PATIENTS = 5  # an AUROC needs this many positives, and as many negatives
MIN_PATIENTS = 10  # any other metric needs at least this many positives, and as many negatives
MIN_CALIBRATION_HOSPITALS = 3  # hospitals needed to cross-validate a calibration
MAX_CALIBRATION_ERROR = 0.05  # a class counts as calibrated if its cross-validated calibration error is below this
MIN_RULE_IN_NEGATIVES = 100  # negatives that the rule-in threshold needs
# Over 237 models and classes with 5 to 60 positives, 95% of the AUROC's intervals contained the true value, against 76
# to 94% without smoothing.
SMOOTHING_PATIENTS = 0.5
_Z_95 = 1.96
_STUDENT_T = (12.71, 4.30, 3.18, 2.78, 2.57, 2.45, 2.36, 2.31, 2.26, 2.23)  # at 0.975, for 1 to 10 degrees of freedom


class Estimate(NamedTuple):
    """A figure with its 95% confidence interval."""

    value: float
    low: float
    high: float


class Point(NamedTuple):
    """An operating point: a score at or above `threshold` is a positive prediction."""

    threshold: float
    sensitivity: Estimate
    specificity: Estimate


def score_histograms(labels: ArrayLike, probabilities: ArrayLike, softmax_size: int) -> NDArray[np.int64]:
    """Compute the score histograms of the negatives and positives of each class.

    Args:
        labels: integers, shape (patients,).
        probabilities: shape (patients, classes).
        softmax_size: the number of classes that share one softmax: all, or 2 for a multi-label model. A class's
            negatives are the patients of the other classes in its softmax.
    Returns:
        int64, shape (classes, 2, SCORE_BINS).
    """
    truth = np.asarray(labels, dtype=np.int64)
    values = np.asarray(probabilities, dtype=np.float64)
    histograms = np.zeros((values.shape[1], 2, SCORE_BINS), dtype=np.int64)
    group_classes = competing_classes(truth, softmax_size)
    bin_indices = np.searchsorted(BIN_EDGES, np.take_along_axis(values, group_classes, axis=1), "right")
    np.add.at(histograms, (group_classes, (truth[:, None] == group_classes).astype(np.int64), bin_indices), 1)
    return histograms


def quantize_scores(probabilities: ArrayLike) -> NDArray[np.float64]:
    """Replace probabilities by their bin centres. A sum of exact probabilities could reveal a single patient's."""
    return np.asarray(BIN_CENTRES[np.searchsorted(BIN_EDGES, probabilities, "right")])


class StratifiedScores(NamedTuple):
    """A class's scores at several hospitals, for an AUROC that ranks only pairs of one hospital's patients.

    A pooled AUROC also ranks one hospital's positives against another's negatives. Where prevalences differ, that
    rewards a model for recognising the hospital.

    Attributes:
        histograms: of the hospitals that have both negatives and positives, shape (hospitals, 2, SCORE_BINS).
        shares: each hospital's weight, by default its share of all pairs of a negative and a positive.
    """

    histograms: NDArray[np.float64]
    shares: NDArray[np.float64]

    @classmethod
    def from_histograms(cls, hospitals: ArrayLike) -> StratifiedScores:
        """Stratify histograms of shape (hospitals, 2, SCORE_BINS)."""
        histograms = np.asarray(hospitals, dtype=np.float64)
        pairs = histograms.sum(axis=2).prod(axis=1)
        return cls(histograms[pairs > 0], pairs[pairs > 0] / pairs.sum())

    @property
    def has_enough_patients(self) -> bool:
        return bool(self.histograms.sum(axis=(0, 2)).min() >= MIN_AUROC_PATIENTS)

    @property
    def area(self) -> float:
        """The AUROC. Ties within a bin count half."""
        negatives, positives = self.histograms.swapaxes(0, 1)
        areas = (positives * _shares_below(negatives)).sum(axis=1) / positives.sum(axis=1)
        return float(np.clip(self.shares @ areas, 0, 1))

    def delong(self, smoothing: float = SMOOTHING_PATIENTS) -> tuple[float, float]:
        """Return the smoothed AUROC and its variance (DeLong, doi 10.2307/2531595).

        Args:
            smoothing: this many patients with the positives' score distribution are added to the negatives, and vice
                versa, so that a small sample never has zero variance. Hospitals divide them by their `shares`.
        """
        distributions = self.histograms / self.histograms.sum(axis=2, keepdims=True)
        smoothed = self.histograms + smoothing * self.shares[:, None, None] * distributions[:, ::-1]
        sizes = smoothed.sum(axis=2)
        placements = np.stack([1 - _shares_below(smoothed[:, 1]), _shares_below(smoothed[:, 0])], axis=1)
        areas = (smoothed[:, 1] * placements[:, 1]).sum(axis=1) / sizes[:, 1]
        squares = (smoothed * (placements - areas[:, None, None]) ** 2).sum(axis=2)
        variances = (squares / np.maximum(sizes - 1, 1e-12) / sizes).sum(axis=1)
        return float(self.shares @ areas), float(self.shares**2 @ variances)


def stratified_auroc(*classes: StratifiedScores) -> Estimate | None:
    """Return the AUROC within hospitals of a class, or the mean of several; None if none has enough patients."""
    scored = [scores for scores in classes if scores.has_enough_patients]
    if not scored:
        return None
    value = float(np.mean([scores.area for scores in scored]))
    smoothing = SMOOTHING_PATIENTS * min(1, 2 / len(scored))  # its bias would not average out, as the errors do
    areas, variances = np.transpose([scores.delong(smoothing) for scores in scored])
    area = float(areas.mean())
    low, high = _logit_interval(_logit(area), _Z_95 * error_of_mean(np.sqrt(variances)) / (area * (1 - area)))
    # The interval is computed from smoothed histograms, so it may need widening to contain the value.
    return Estimate(value, min(low, value), max(high, value))


def error_of_mean(errors: ArrayLike) -> float:
    """Combine the standard errors, or margins, of K classes or findings into that of their mean.

    They share their patients, and counts do not show their covariance. A confusion harms two classes, so each is taken
    to share its errors with one other: a mean correlation of 1 / (K - 1). For two classes this is exact.
    """
    values = np.asarray(errors, dtype=np.float64)
    variances = np.square(values).sum()
    covariances = (values.sum() ** 2 - variances) / max(len(values) - 1, 1)
    return math.sqrt(variances + covariances) / len(values)


def is_pooled_clearly_higher(pooled: float, within: Sequence[float]) -> bool:
    """Whether a pooled AUROC is 5 points above the estimate within hospitals, or 2 points and beyond its interval."""
    value, _, high = within
    return pooled - value >= 0.05 or (pooled - value >= 0.02 and pooled > high)


def auroc(negatives: ScoreHistograms, positives: ScoreHistograms) -> Estimate | None:
    """Return the area under the ROC curve; None with fewer than MIN_AUROC_PATIENTS positives or negatives."""
    return stratified_auroc(StratifiedScores.from_histograms(np.array([[negatives, positives]])))


def count_auroc_classes(scores: ScoreHistograms) -> int:
    """Count the classes with enough positives and negatives for an AUROC."""
    return int((scores.sum(axis=2).min(axis=1) >= MIN_AUROC_PATIENTS).sum())


def mean_auroc(scores: ScoreHistograms) -> Estimate | None:
    """Return the macro-averaged AUROC of the classes that have one; None if no class does.

    Args:
        scores: histograms of negatives and positives, shape (classes, 2, SCORE_BINS).
    """
    return stratified_auroc(*(StratifiedScores.from_histograms([histograms]) for histograms in scores))


def wilson_estimate(count: float, total: float) -> Estimate:
    """Return a proportion with its Wilson score interval (doi 10.1080/01621459.1927.10502953)."""
    value = count / total
    centre = (value + _Z_95**2 / total / 2) / (1 + _Z_95**2 / total)
    half_width = _Z_95 / (1 + _Z_95**2 / total) * math.sqrt(value * (1 - value) / total + (_Z_95 / total / 2) ** 2)
    low = max(min(centre - half_width, value), 0)  # the interval must contain the value despite rounding
    high = min(max(centre + half_width, value), 1)
    return Estimate(float(value), float(low), float(high))


def count_at_or_above(scores: ScoreHistograms, threshold: float) -> float:
    """Count the patients at or above a threshold, which is 0 or a (possibly rounded) bin edge."""
    first_bin = int(np.abs(BIN_EDGES - threshold).argmin()) + 1 if threshold else 0
    return float(scores[first_bin:].sum())


def at_threshold(negatives: ScoreHistograms, positives: ScoreHistograms, threshold: float) -> Point:
    """Return sensitivity and specificity at a threshold, which is 0 or a (possibly rounded) bin edge."""
    true_negatives = negatives.sum() - count_at_or_above(negatives, threshold)
    return Point(
        float(threshold),
        wilson_estimate(count_at_or_above(positives, threshold), float(positives.sum())),
        wilson_estimate(float(true_negatives), float(negatives.sum())),
    )


def operating_points(negatives: ScoreHistograms, positives: ScoreHistograms) -> dict[str, Point]:
    """Choose a class's thresholds, by name; none with fewer than MIN_PATIENTS positives or negatives.

    - `sensitivity95`: the highest threshold with a sensitivity of at least 95%.
    - `specificity90`: the lowest threshold with a specificity of at least 90%.
    - `specificity98`: the same for 98%; only with MIN_RULE_IN_NEGATIVES negatives, and if any positive reaches it.

    Each threshold is chosen on the positives or on the negatives alone, so the other metric is not biased upwards.

    A very good model reaches 95% sensitivity at a higher threshold than 90% specificity. The thresholds are therefore
    sorted, and assigned to the three names in ascending order, which overrides "highest" and "lowest" above.
    Each still meets its target, and `sensitivity95` is always the most sensitive one.
    """
    if min(negatives.sum(), positives.sum()) < MIN_PATIENTS:
        return {}
    thresholds = np.array([0, *BIN_EDGES])
    miss_rate = np.concatenate([[0], np.cumsum(positives)[:-1]]) / positives.sum()
    specificity = np.concatenate([[0], np.cumsum(negatives)[:-1]]) / negatives.sum()
    indices = {"sensitivity95": np.flatnonzero(miss_rate <= 1 - TARGET_SENSITIVITY + 1e-9)[-1]}
    targets = {"specificity90": TARGET_SPECIFICITY}
    if negatives.sum() >= MIN_RULE_IN_NEGATIVES:
        targets["specificity98"] = RULE_IN_SPECIFICITY
    for name, target in targets.items():
        reaching = np.flatnonzero(specificity >= target - 1e-9)[:1]
        if len(reaching) and (name == "specificity90" or miss_rate[reaching[0]] < 1):
            indices[name] = reaching[0]
    indices = dict(zip(indices, sorted(indices.values()), strict=True))
    return {name: at_threshold(negatives, positives, thresholds[index]) for name, index in indices.items()}


def auroc_prediction_interval(hospitals: Sequence[ScoreHistograms]) -> tuple[float, float] | None:
    """Return the prediction interval for a class's AUROC at a new hospital.

    This is Student's t interval on the logit scale, with hospitals weighted equally. None if fewer than four hospitals
    have an AUROC: with three, the interval would span almost 0 to 1.

    Args:
        hospitals: each hospital's histograms of negatives and positives, shape (2, SCORE_BINS).
    """
    eligible = [histograms for histograms in hospitals if min(histograms.sum(axis=1)) >= MIN_PATIENTS]
    if len(eligible) < 4:
        return None
    logits = [_logit(StratifiedScores.from_histograms([histograms]).delong()[0]) for histograms in eligible]
    half_width = student_t(len(eligible) - 1) * float(np.std(logits, ddof=1)) * math.sqrt(1 + 1 / len(eligible))
    return _logit_interval(float(np.mean(logits)), half_width)


def student_t(degrees_of_freedom: int) -> float:
    """Return the quantile of Student's t for a 95% interval; beyond the table, an approximation."""
    if degrees_of_freedom <= len(_STUDENT_T):
        return _STUDENT_T[degrees_of_freedom - 1]
    return _Z_95 + 2.65 / degrees_of_freedom


class Calibration(NamedTuple):
    """The Platt scaling of a class. The field names are keys of `release.json`.

    Attributes:
        gap: the leave-one-hospital-out calibration error: the mean absolute difference between predicted and observed
            probability. None with fewer than MIN_CALIBRATION_HOSPITALS hospitals.
    """

    intercept: float
    slope: float
    gap: float | None


def apply_calibration(scores: ArrayLike, intercept: float, slope: float) -> NDArray[np.float64]:
    """Apply Platt scaling to the scores of a class: a logistic function of their logits."""
    return _logistic(intercept + slope * _logits(scores))


def fit_calibration(hospitals: Sequence[ScoreHistograms]) -> Calibration | None:
    """Fit a class's Platt scaling on all hospitals; None with fewer than MIN_PATIENTS positives or negatives.

    The calibration error is cross-validated by leaving out one hospital at a time. Positives and negatives have equal
    total weight in it; otherwise a rare class would always look calibrated.

    Args:
        hospitals: each hospital's histograms of negatives and positives, shape (2, SCORE_BINS).
    """
    per_hospital = np.array(hospitals, dtype=np.float64)
    bin_logits = _logits(BIN_CENTRES)
    pooled = per_hospital.sum(axis=0)
    if pooled.sum(axis=1).min() < MIN_PATIENTS:
        return None
    leave_one_out = pooled - per_hospital
    is_eligible = np.minimum(per_hospital.sum(axis=2), leave_one_out.sum(axis=2)).min(axis=1) >= MIN_PATIENTS
    gap = None
    if is_eligible.sum() >= MIN_CALIBRATION_HOSPITALS:
        gap = float(
            calibration_errors(per_hospital[is_eligible], _fit_logistic(bin_logits, leave_one_out[is_eligible])).mean()
        )
    intercept, slope = _fit_logistic(bin_logits, pooled).tolist()
    return Calibration(intercept, slope, gap)


def calibration_errors(hospitals: NDArray[np.float64], calibrations: NDArray[np.float64]) -> NDArray[np.float64]:
    """Return a class's calibration error at each hospital, against a logistic calibration curve (doi 10.1002/sim.8281).

    Args:
        hospitals: histograms of negatives and positives, shape (hospitals, 2, SCORE_BINS).
        calibrations: the intercept and slope to test at each hospital, shape (hospitals, 2).
    """
    predicted = apply_calibration(BIN_CENTRES, *calibrations.T[..., None])
    observed = apply_calibration(predicted, *_fit_logistic(_logits(predicted), hospitals).T[..., None])
    weights = (hospitals / hospitals.sum(axis=2, keepdims=True)).mean(axis=1)
    return np.asarray((np.abs(predicted - observed) * weights).sum(axis=1))


def _fit_logistic(logits: NDArray[np.float64], scores: ScoreHistograms) -> NDArray[np.float64]:
    """Fit intercept and slope by logistic regression, with a Gaussian prior centred on intercept 0 and slope 1.

    Args:
        logits: shape (SCORE_BINS,), or (hospitals, SCORE_BINS).
        scores: histograms of negatives and positives, shape (2, SCORE_BINS), or (hospitals, 2, SCORE_BINS).
    Returns:
        Shape (2,), or (hospitals, 2).
    """
    negatives, positives = np.moveaxis(scores, -2, 0)
    design = np.stack(np.broadcast_arrays(1.0, logits), axis=-1)
    prior_mean = np.array([0.0, 1.0])
    prior_precision = np.diag([1 / 9, 1.0])  # standard deviations of 3 for the intercept, and 1 for the slope
    params = np.broadcast_to(prior_mean, (*positives.shape[:-1], 2))
    for _ in range(25):  # Newton's method, in bounded steps
        predicted = _logistic((design * params[..., None, :]).sum(axis=-1))
        gradient = ((positives - (negatives + positives) * predicted)[..., None] * design).sum(axis=-2) - (
            params - prior_mean
        ) @ prior_precision
        weights = (negatives + positives) * predicted * (1 - predicted)
        hessian = np.einsum("...b,...bi,...bj->...ij", weights, design, design) + prior_precision
        step = np.clip(np.linalg.solve(hessian, gradient[..., None])[..., 0], -2, 2)
        params = params + step
        if np.abs(step).max(initial=0) < 1e-6:
            break
    return np.asarray(params)


def _logits(probabilities: ArrayLike) -> NDArray[np.float64]:
    """Return the logits of probabilities, clipped to 0.001..0.999: calibration treats more extreme scores alike."""
    clipped = np.clip(np.asarray(probabilities, dtype=np.float64), 0.001, 0.999)
    return np.asarray(np.log(clipped / (1 - clipped)))


def _logistic(logits: ArrayLike) -> NDArray[np.float64]:
    return np.asarray(1 / (1 + np.exp(-np.asarray(logits, dtype=np.float64))))


def _shares_below(histograms: NDArray[np.float64]) -> NDArray[np.float64]:
    """Return each histogram's share of patients below the middle of each bin, which gives DeLong's placement values."""
    return np.asarray((histograms.cumsum(axis=1) - histograms / 2) / histograms.sum(axis=1, keepdims=True))


def _logit(probability: float) -> float:
    return math.log(probability / (1 - probability))


def _logit_interval(logit: float, half_width: float) -> tuple[float, float]:
    """Map the interval `logit` ± `half_width` back to probabilities. Clipping at ±500 keeps `exp` from overflowing."""
    low, high = (
        1 / (1 + math.exp(-max(min(bound, 500.0), -500.0))) for bound in (logit - half_width, logit + half_width)
    )
    return low, high


def format_percent_interval(estimate: Sequence[float] | None, decimals: int = 0) -> str:
    """Format a proportion with its confidence interval in percent, such as "91 % (86 to 95)"."""
    if estimate is None:
        return "too few patients"
    value, low, high = (100 * number for number in estimate)
    return f"{value:.{decimals}f} % ({low:.{decimals}f} to {high:.{decimals}f})"


def format_rate(count: int, total: int) -> str:
    """Format a sensitivity or specificity with its Wilson interval; "" if `total` is below MIN_PATIENTS."""
    return format_percent_interval(wilson_estimate(count, total)) if total >= MIN_PATIENTS else ""
