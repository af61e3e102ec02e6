"""The per-class plots of `report.html`: ROC, precision-recall and decision curves."""

from collections.abc import Collection, Sequence
from typing import Any, NamedTuple

import numpy as np
from numpy.typing import ArrayLike, NDArray

from datavector.evaluation.roc import BIN_EDGES, MIN_PATIENTS

MAX_THRESHOLD = 0.5  # the highest threshold probability of a decision curve
NEGATIVE_RANGE = 0.25  # how far a decision curve's axis extends below 0, relative to its positive range
CHANCE_DIAGONAL = "M0 100L100 0"


class Plot(NamedTuple):
    """A plot in a 100 x 100 square.

    Attributes:
        x_max, y_max: the values at the ends of the axes.
        line: the model's curve, as an SVG path.
        baseline: the SVG path of a reference curve; "" for none.
        zero: the SVG y coordinate of the value 0.
    """

    x_label: str
    y_label: str
    x_max: float
    y_max: float
    line: str
    baseline: str = ""
    zero: int = 100


class Curves(NamedTuple):
    """The plots of one class."""

    roc: Plot
    precision_recall: Plot
    net_benefit: Plot


def plots(classes: Sequence[str], scores: Sequence[Any], shown: Collection[str]) -> dict[str, Curves]:
    """Return the plots of each class in `shown` that has at least MIN_PATIENTS positives and negatives.

    Args:
        scores: the score histograms of each class's negatives and positives, from `release.json`.
    """
    return {
        label: _plots(*histograms)
        for label, histograms in zip(classes, np.array(scores), strict=False)
        if label in shown and histograms.sum(axis=1).min() >= MIN_PATIENTS
    }


def _plots(negatives: NDArray[np.int64], positives: NDArray[np.int64]) -> Curves:
    # Entry i counts the patients in score bin i or higher, so entry 0 is the total. The final 0 ends the curves.
    false_positives, true_positives = (
        np.append(np.cumsum(histogram[::-1])[::-1], 0) for histogram in (negatives, positives)
    )
    sensitivity = true_positives / true_positives[0]
    precision = true_positives / np.maximum(false_positives + true_positives, 1)
    has_precision = true_positives > 0
    roc_curve = _path(false_positives / false_positives[0], sensitivity)
    return Curves(
        Plot("1 - specificity, %", "sensitivity, %", 100, 100, roc_curve, CHANCE_DIAGONAL),
        Plot("sensitivity, %", "PPV, %", 100, 100, _path(sensitivity[has_precision], precision[has_precision])),
        _net_benefit(false_positives, true_positives),
    )


def _net_benefit(false_positives: NDArray[np.int64], true_positives: NDArray[np.int64]) -> Plot:
    """Return the decision curve (doi 10.1177/0272989X06295361), with "treat all" as its baseline.

    At a threshold t, the net benefit is (true positives - false positives * t / (1 - t)) / patients. It is drawn
    relative to its maximum, which is the prevalence.
    """
    thresholds = np.array([0, *BIN_EDGES[BIN_EDGES <= MAX_THRESHOLD]])
    threshold_odds = thresholds / (1 - thresholds)
    patients = false_positives[0] + true_positives[0]
    prevalence = true_positives[0] / patients

    def path(benefits: ArrayLike, harms: ArrayLike) -> str:
        height = (np.asarray(benefits) - np.asarray(harms) * threshold_odds) / patients / prevalence
        is_visible = height >= -NEGATIVE_RANGE
        return _path(
            thresholds[is_visible] / MAX_THRESHOLD, (height[is_visible] + NEGATIVE_RANGE) / (1 + NEGATIVE_RANGE)
        )

    model_curve = path(true_positives[: len(thresholds)], false_positives[: len(thresholds)])
    zero = round(100 / (1 + NEGATIVE_RANGE))
    return Plot(
        "threshold probability, %",
        "net benefit",
        100 * MAX_THRESHOLD,
        float(prevalence),
        model_curve,
        path(true_positives[0], false_positives[0]),
        zero,
    )


def _path(xs: NDArray[np.float64], ys: NDArray[np.float64]) -> str:
    """Return the SVG path through points with coordinates from 0 to 1, without duplicates after rounding."""
    points = dict.fromkeys(f"{100 * x:.0f} {100 - 100 * y:.0f}" for x, y in zip(xs, ys, strict=True))
    return f"M{'L'.join(points)}"
