"""Histograms of a model's scores, and what follows from them: AUROC, thresholds, calibration, and how sure they are.

Hospitals can add histograms up without showing a patient. One class is told from all others: `having` are the patients
with the class by their score, `without` the others, each of shape (..., BINS). After capping, counts may be fractions.
All intervals are 95 % intervals.
"""

from __future__ import annotations

import math
from collections.abc import Sequence
from typing import NamedTuple

import numpy as np
from numpy.typing import ArrayLike, NDArray

from datavector.labels import competing_classes

Scores = NDArray[np.int64] | NDArray[np.float64]

BINS = 100
# Thresholds between the bins: finer near 0 and 1, and finest near 0, where rare classes have their scores. Over 125
# models of `bench.accuracy` the AUROC of a class was off by .0004 in the median and .009 at most, with 50 bins by .033.
EDGES = 1 / (1 + np.exp(-np.linspace(-16, 8, BINS - 1)))
MIDDLES = np.convolve([0, *EDGES, 1], [0.5, 0.5], mode="valid")  # of the bins

SENSITIVITY, SPECIFICITY, RULED_IN = 0.95, 0.90, 0.98  # that thresholds are chosen for
FEWEST = 10  # patients with a class, and without it, for which a figure is given
FEWEST_CHECKED = 3  # hospitals, to say whether a class is calibrated
CALIBRATED = 0.05  # the gap below which it is
FEWEST_TO_RULE_IN = 100  # patients without a class, for a specificity of RULED_IN
_Z = 1.96
_T = (3.18, 2.78, 2.57, 2.45, 2.36, 2.31, 2.26, 2.23)  # Student's t at .975, for 3 to 10 degrees of freedom


class Estimate(NamedTuple):
    """A figure and its interval."""

    value: float
    low: float
    high: float


class Point(NamedTuple):
    """A threshold: patients with this score or a higher one are taken to have the class."""

    threshold: float
    sensitivity: Estimate
    specificity: Estimate


def count_scores(labels: ArrayLike, probabilities: ArrayLike, softmax_size: int) -> NDArray[np.int64]:
    """The patients without and with each class, by score.

    Args:
        labels: integers, shape (patients,).
        probabilities: shape (patients, classes).
        softmax_size: as in `datavector.labels`. Those without a class are those with one of its rivals.
    Returns:
        int64, shape (classes, 2, BINS).
    """
    truth, given = np.asarray(labels, dtype=np.int64), np.asarray(probabilities, dtype=np.float64)
    found = np.zeros((given.shape[1], 2, BINS), dtype=np.int64)
    place = competing_classes(truth, softmax_size)
    scores = np.searchsorted(EDGES, np.take_along_axis(given, place, axis=1), "right")
    np.add.at(found, (place, (truth[:, None] == place).astype(np.int64), scores), 1)
    return found


def coarse(probabilities: ArrayLike) -> NDArray[np.float64]:
    """The middles of the bins in which probabilities are. A sum of exact ones would tell that of a single patient."""
    return np.asarray(MIDDLES[np.searchsorted(EDGES, probabilities, "right")])


def auroc(without: Scores, having: Scores) -> Estimate | None:
    """The area under the ROC curve; None for fewer than FEWEST patients with or without the class."""
    if min(without.sum(), having.sum()) < FEWEST:
        return None
    logit, variance = _area(without, having)
    below = np.cumsum(without) - without / 2
    value = float(having @ below / (having.sum() * without.sum()))
    low, high = _interval(logit, _Z * math.sqrt(variance))
    return Estimate(value, min(low, value), max(high, value))


def count_able(scores: Scores) -> int:
    """The number of classes that have an `auroc`, and so are in `mean_auroc`."""
    return int((scores.sum(axis=2).min(axis=1) >= FEWEST).sum())


def mean_auroc(scores: Scores) -> Estimate | None:
    """The mean over the classes that have an `auroc`; None if there is none.

    The same patients are behind every class, so the intervals are averaged, too: errors need not cancel.

    Args:
        scores: as `count_scores` returns them.
    """
    found = [each for each in (auroc(*of_class) for of_class in scores) if each]
    return Estimate(*np.mean(found, axis=0).tolist()) if found else None


def share(part: float, whole: float) -> Estimate:
    """A share of patients, with Wilson's interval (doi 10.1080/01621459.1927.10502953)."""
    value = part / whole
    centre = (value + _Z**2 / whole / 2) / (1 + _Z**2 / whole)
    spread = _Z / (1 + _Z**2 / whole) * math.sqrt(value * (1 - value) / whole + (_Z / whole / 2) ** 2)
    low, high = max(min(centre - spread, value), 0), min(max(centre + spread, value), 1)  # rounding must not exclude 0
    return Estimate(float(value), float(low), float(high))


def above(scores: Scores, threshold: float) -> float:
    """The patients that reach a threshold: one of EDGES, which may be rounded, or 0, which everybody reaches."""
    begin = int(np.abs(EDGES - threshold).argmin()) + 1 if threshold else 0
    return float(scores[begin:].sum())


def at_threshold(without: Scores, having: Scores, threshold: float) -> Point:
    """Sensitivity and specificity at a threshold, as `above` takes it."""
    rejected = without.sum() - above(without, threshold)
    return Point(float(threshold), share(above(having, threshold), having.sum()), share(float(rejected), without.sum()))


def operating_points(without: Scores, having: Scores) -> dict[str, Point]:
    """The thresholds of a class by name; none for fewer than FEWEST patients with or without the class.

    - `sensitivity95`: the highest one that finds SENSITIVITY of those with the class.
    - `specificity90`: the lowest one that leaves SPECIFICITY of the others alone.
    - `specificity98`: likewise RULED_IN, if there are FEWEST_TO_RULE_IN others, and anybody with the class reaches it.
    - `screening`, `confirming`: the first two, which programs know by these names.

    Each is chosen on the patients on one side alone, so the figure of the other side is not flattered. A good model
    would give the first the highest threshold. They are then given out anew from the lowest on: each still reaches what
    it was chosen for, and a later one is always a surer yes.
    """
    if min(without.sum(), having.sum()) < FEWEST:
        return {}
    thresholds = np.array([0, *EDGES])
    missed = np.concatenate([[0], np.cumsum(having)[:-1]]) / having.sum()
    rejected = np.concatenate([[0], np.cumsum(without)[:-1]]) / without.sum()
    found = {"sensitivity95": np.flatnonzero(missed <= 1 - SENSITIVITY + 1e-9)[-1]}
    wanted = {"specificity90": SPECIFICITY}
    if without.sum() >= FEWEST_TO_RULE_IN:
        wanted["specificity98"] = RULED_IN
    for name, least in wanted.items():
        reaching = np.flatnonzero(rejected >= least - 1e-9)[:1]
        if len(reaching) and (name == "specificity90" or missed[reaching[0]] < 1):
            found[name] = reaching[0]
    found = dict(zip(found, sorted(found.values()), strict=True))
    older = {"screening": "sensitivity95", "confirming": "specificity90"}
    found |= {name: found[newer] for name, newer in older.items() if newer in found}
    return {name: at_threshold(without, having, thresholds[place]) for name, place in found.items()}


def elsewhere(hospitals: Sequence[Scores]) -> tuple[float, float] | None:
    """The interval in which the AUROC of a class lies at a hospital that has not tried the model.

    The prediction interval of Student's t for one more hospital, on the logit scale. The hospitals count alike. None
    for fewer than four hospitals with an `auroc`: three would give an interval from 0 to 1.

    Args:
        hospitals: patients without and with the class at each, shape (2, BINS).
    """
    able = [each for each in hospitals if min(each.sum(axis=1)) >= FEWEST]
    if len(able) < 4:
        return None
    logits, freedom = [_area(*each)[0] for each in able], len(able) - 1
    factor = _T[freedom - 3] if freedom - 3 < len(_T) else _Z + 2.65 / freedom
    return _interval(float(np.mean(logits)), factor * float(np.std(logits, ddof=1)) * math.sqrt(1 + 1 / len(able)))


class Calibration(NamedTuple):
    """The way from the scores of a class to probabilities, as `calibrated` takes it.

    Attributes:
        gap: the mean difference between the probability that is said and the share that has the class, at hospitals
            that had no part in the calibration. None for fewer than FEWEST_CHECKED hospitals.
    """

    intercept: float
    slope: float
    gap: float | None


def calibrated(scores: ArrayLike, intercept: float, slope: float) -> NDArray[np.float64]:
    """The probabilities that scores of a class mean: a logistic function of their logits."""
    return _logistic(intercept + slope * _logits(scores))


def calibrate(hospitals: Sequence[Scores]) -> Calibration | None:
    """The calibration of a class by all hospitals together; None for fewer than FEWEST patients with or without it.

    For the gap each hospital in turn is left out, and tried with the calibration of the others. Patients with the class
    weigh as much as those without: else a rare class would always seem to be calibrated.

    Args:
        hospitals: patients without and with the class at each, shape (2, BINS).
    """
    own, scores = np.array(hospitals, dtype=np.float64), _logits(MIDDLES)
    together = own.sum(axis=0)
    if together.sum(axis=1).min() < FEWEST:
        return None
    others = together - own
    able = np.minimum(own.sum(axis=2), others.sum(axis=2)).min(axis=1) >= FEWEST
    gap = float(gaps(own[able], _fit_logistic(scores, others[able])).mean()) if able.sum() >= FEWEST_CHECKED else None
    intercept, slope = _fit_logistic(scores, together).tolist()
    return Calibration(intercept, slope, gap)


def gaps(hospitals: NDArray[np.float64], calibrations: NDArray[np.float64]) -> NDArray[np.float64]:
    """The gap of a class at each hospital. What is seen there follows a logistic curve, too (doi 10.1002/sim.8281).

    Args:
        hospitals: patients without and with the class at each, shape (hospitals, 2, BINS).
        calibrations: intercept and slope for each, shape (hospitals, 2).
    """
    said = calibrated(MIDDLES, *calibrations.T[..., None])
    seen = calibrated(said, *_fit_logistic(_logits(said), hospitals).T[..., None])
    weights = (hospitals / hospitals.sum(axis=2, keepdims=True)).mean(axis=1)
    return np.asarray((np.abs(said - seen) * weights).sum(axis=1))


def _fit_logistic(logits: NDArray[np.float64], scores: Scores) -> NDArray[np.float64]:
    """Intercept and slope of the share with a class over logits: a regression that few patients draw away from 0 and 1.

    Args:
        logits: shape (BINS,), or (hospitals, BINS).
        scores: patients without and with the class, shape (2, BINS), or (hospitals, 2, BINS).
    Returns:
        Shape (2,), or (hospitals, 2).
    """
    without, having = np.moveaxis(scores, -2, 0)
    design = np.stack(np.broadcast_arrays(1.0, logits), axis=-1)
    usual, doubt = np.array([0.0, 1.0]), np.diag([1 / 9, 1.0])
    found = np.broadcast_to(usual, (*having.shape[:-1], 2))
    for _ in range(25):  # Newton's method, in bounded steps
        shares = _logistic((design * found[..., None, :]).sum(axis=-1))
        slope = ((having - (without + having) * shares)[..., None] * design).sum(axis=-2) - (found - usual) @ doubt
        weights = (without + having) * shares * (1 - shares)
        bend = np.einsum("...b,...bi,...bj->...ij", weights, design, design) + doubt
        step = np.clip(np.linalg.solve(bend, slope[..., None])[..., 0], -2, 2)
        found = found + step
        if np.abs(step).max(initial=0) < 1e-6:
            break
    return np.asarray(found)


def _logits(probabilities: ArrayLike) -> NDArray[np.float64]:
    """Of probabilities from .001 to .999; beyond these a patient's score says nothing more."""
    given = np.clip(np.asarray(probabilities, dtype=np.float64), 0.001, 0.999)
    return np.asarray(np.log(given / (1 - given)))


def _logistic(logits: ArrayLike) -> NDArray[np.float64]:
    return np.asarray(1 / (1 + np.exp(-np.asarray(logits, dtype=np.float64))))


def _area(without: Scores, having: Scores) -> tuple[float, float]:
    """The logit of the AUROC, and its variance (DeLong, doi 10.2307/2531595).

    To each side half a patient is added, with the scores of the other side. So few patients never give certainty: over
    237 models and classes, 95 % of the intervals for 5 to 60 patients with the class held the truth, and 76 to 94 %
    without these halves.
    """
    below = without + having / having.sum() / 2
    above = having + without / without.sum() / 2
    few, many = above.sum(), below.sum()
    ranks = (np.cumsum(below) - below / 2) / many  # of those with the class among those without
    others = 1 - (np.cumsum(above) - above / 2) / few
    area = above @ ranks / few
    variance = above @ (ranks - area) ** 2 / (few - 1) / few + below @ (others - area) ** 2 / (many - 1) / many
    return math.log(area / (1 - area)), float(variance / (area * (1 - area)) ** 2)


def _interval(logit: float, spread: float) -> tuple[float, float]:
    low, high = (1 / (1 + math.exp(-max(min(each, 500.0), -500.0))) for each in (logit - spread, logit + spread))
    return low, high


def percentages(figure: Sequence[float] | None) -> str:
    """A figure with its interval in whole percent, such as "91 % (86 to 95)"."""
    if figure is None:
        return "too few patients"
    value, low, high = (100 * each for each in figure)
    return f"{value:.0f} % ({low:.0f} to {high:.0f})"
