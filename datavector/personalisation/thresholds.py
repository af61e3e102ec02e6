"""The thresholds of a class in a personalised model."""

from collections.abc import Mapping
from enum import StrEnum
from typing import NamedTuple

import numpy as np

from datavector.evaluation.roc import ScoreHistograms, operating_points
from datavector.evaluation.samples import Array

NAMES = ("sensitivity95", "specificity90", "specificity98")  # in ascending order


class Origin(StrEnum):
    """Where a threshold comes from, in the report's words."""

    LOCAL = "chosen on your test split"
    FEW_PATIENTS = "too few patients: flags the same share of them as the release's"
    CAUTIOUS = "lowered, to rule out no more patients than the release's"
    RAISED = "raised to the threshold before it, to keep them in order"
    RELEASE = "the release's, as your own model lacks it"
    SCALED = "the release's, lowered with the odds of this class"


class Threshold(NamedTuple):
    value: float
    origin: Origin


def keep_thresholds(release: Mapping[str, float]) -> dict[str, Threshold]:
    return {name: Threshold(release[name], Origin.RELEASE) for name in NAMES if name in release}


def scale_thresholds(release: Mapping[str, float], factor: float) -> dict[str, Threshold]:
    """Multiply the odds of a release's thresholds, as those of the class are. What reached one still does."""
    return {
        name: Threshold(factor * value / (factor * value + 1 - value), Origin.SCALED)
        for name, (value, _) in keep_thresholds(release).items()
    }


def choose_thresholds(
    histograms: ScoreHistograms, scores: Array, release_scores: Array, release: Mapping[str, float]
) -> dict[str, Threshold]:
    """Choose thresholds on the test split by the aggregator's rule, or else carry the release's over to the new scores.

    Args:
        histograms: of the new scores of negatives and positives, shape (2, SCORE_BINS).
        scores, release_scores: of all test patients, also those without a label for this finding.
        release: its thresholds for the class.
    """
    matched = {
        name: match_share(threshold.value, release_scores, scores)
        for name, threshold in keep_thresholds(release).items()
    }
    local = {name: point.threshold for name, point in operating_points(*histograms).items()}
    chosen = {}
    floor = 0.0  # thresholds of different origins must stay in order
    for name in NAMES:
        if name == "sensitivity95" and matched.get(name, 1) < local.get(name, 0):
            value, origin = matched[name], Origin.CAUTIOUS
        elif name in local:
            value, origin = local[name], Origin.LOCAL
        elif name in matched:
            value, origin = matched[name], Origin.FEW_PATIENTS
        else:
            continue
        chosen[name] = Threshold(value, origin) if value >= floor else Threshold(floor, Origin.RAISED)
        floor = chosen[name].value
    return chosen


def match_share(threshold: float, old: Array, new: Array) -> float:
    """Return the threshold that as many `new` scores reach as `old` ones reach `threshold`: a quantile mapping."""
    return float(np.interp(threshold, [0, *np.sort(old), 1], [0, *np.sort(new), 1]))
