"""Small curves of each class for `report.html`: ROC, precision over sensitivity, and net benefit."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any, NamedTuple

import numpy as np
from numpy.typing import ArrayLike, NDArray

from datavector.evaluation.roc import EDGES, FEWEST

MOST = 0.5  # the highest threshold probability of a decision curve
BELOW = 0.25  # of a decision curve's height, for benefits below 0


class Plot(NamedTuple):
    """Lines in a square of 100, as SVG paths.

    Attributes:
        across, up: what the axes are.
        right, top: the values at the axes' ends.
        line: of the model.
        beside: what to compare it with; "" for nothing.
        zero: the height of 0 in the square, from above.
    """

    across: str
    up: str
    right: str
    top: str
    line: str
    beside: str = ""
    zero: int = 100


def plots(classes: Sequence[str], scores: Sequence[Any]) -> list[tuple[str, list[Plot]]]:
    """The plots of each class with FEWEST patients or more with it, and without it.

    Args:
        scores: patients without and with each class, by score, as in release.json.
    """
    found = zip(classes, np.array(scores), strict=False)
    return [(label, _plots(*table)) for label, table in found if table.sum(axis=1).min() >= FEWEST]


def _plots(without: NDArray[np.int64], having: NDArray[np.int64]) -> list[Plot]:
    alarms, hits = (np.append(np.cumsum(each[::-1])[::-1], 0) for each in (without, having))
    sensitivity, precision = hits / hits[0], hits / np.maximum(alarms + hits, 1)
    ending = hits > 0
    return [
        Plot("others taken to have it", "found", "100 %", "100 %", _path(alarms / alarms[0], sensitivity)),
        Plot("found", "yes is right", "100 %", "100 %", _path(sensitivity[ending], precision[ending])),
        _net_benefit(alarms, hits),
    ]


def _net_benefit(alarms: NDArray[np.int64], hits: NDArray[np.int64]) -> Plot:
    """The decision curve (doi 10.1177/0272989X06295361), beside that of treating everybody."""
    thresholds = np.array([0, *EDGES[EDGES <= MOST]])
    price, patients = thresholds / (1 - thresholds), alarms[0] + hits[0]
    highest = hits[0] / patients

    def path(right: ArrayLike, wrong: ArrayLike) -> str:
        height = (np.asarray(right) - np.asarray(wrong) * price) / patients / highest
        shown = height >= -BELOW
        return _path(thresholds[shown] / MOST, (height[shown] + BELOW) / (1 + BELOW))

    own = path(hits[: len(thresholds)], alarms[: len(thresholds)])
    zero = round(100 / (1 + BELOW))
    return Plot("threshold", "net benefit", "50 %", f"{highest:.2f}", own, path(hits[0], alarms[0]), zero)


def _path(across: NDArray[np.float64], up: NDArray[np.float64]) -> str:
    points = dict.fromkeys(f"{100 * x:.0f} {100 - 100 * y:.0f}" for x, y in zip(across, up, strict=True))
    return f"M{'L'.join(points)}"
