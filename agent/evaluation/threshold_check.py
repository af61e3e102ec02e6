"""The thresholds of a release on a hospital's own patients, beside what the release promises of them."""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from typing import Any, NamedTuple

import numpy as np
from numpy.typing import NDArray

from datavector.evaluation.roc import RULED_IN, SENSITIVITY, SPECIFICITY, Estimate, percentages, share
from datavector.release.formatting import shown_points

# The share that a threshold's name promises: of those with the class to be found, and of the others to be false alarms.
FOUND = {"sensitivity95": SENSITIVITY, "screening": SENSITIVITY}
ALARMS = {"specificity90": 1 - SPECIFICITY, "specificity98": 1 - RULED_IN, "confirming": 1 - SPECIFICITY}

Points = Mapping[str, Mapping[str, Any]]
"""The thresholds of a class by name, as `points` in release.json: `threshold`, and, if the release tells them,
`sensitivity` and `specificity` with their intervals."""


class Reached(NamedTuple):
    """The number of some patients who reach a threshold, and the share that the release promises, if it says so."""

    number: int
    patients: int
    promised: Estimate | None

    @property
    def share(self) -> Estimate | None:
        return share(self.number, self.patients) if self.patients else None

    def text(self) -> str:
        """The number and the share, such as "8 of 10: 80 % (49 to 94)"."""
        return f"{self.number} of {self.patients}: {percentages(self.share)}" if self.share else "nobody here"

    def promise(self) -> str:
        """What the release promises, such as "95 %", or "32 % (23 to 42)" if that was measured; else ""."""
        if self.promised is None:
            return ""
        return f"{100 * self.promised.value:.0f} %" if self.is_target else percentages(self.promised)

    @property
    def is_target(self) -> bool:
        """True if the threshold was chosen for what is promised, so that it has no interval."""
        return self.promised is not None and self.promised.low == self.promised.high


class AtThreshold(NamedTuple):
    """The patients at one threshold of a class.

    Attributes:
        name: several, with commas, if they stand for the same threshold.
        found: of those with the class.
        alarms: of the others.
    """

    label: str
    name: str
    threshold: float
    found: Reached
    alarms: Reached

    def target(self) -> str:
        """What the threshold was chosen for, such as "95 % found"."""
        sides = ((self.found, "found"), (self.alarms, "false alarms"))
        return ", ".join(f"{side.promise()} {what}" for side, what in sides if side.is_target)

    def right(self) -> str:
        """How many of the patients above the threshold have the class."""
        return f"{self.found.number} of {self.found.number + self.alarms.number}"

    def broken(self) -> Iterator[str]:
        """Sentences on what is worse here than promised. Differences that may be chance are none."""
        (found, promised), (alarms, allowed) = ((each.share, each.promised) for each in (self.found, self.alarms))
        if found and promised and found.high < promised.low:
            yield f"{self.label}, {self.name}: finds {percentages(found)} instead of {self.found.promise()}."
        if alarms and allowed and alarms.low > allowed.high:
            yield f"{self.label}, {self.name}: {percentages(alarms)} false alarms instead of {self.alarms.promise()}."


def at_thresholds(
    label: str, having: NDArray[np.bool_], scores: NDArray[np.float64], points: Points
) -> Iterator[AtThreshold]:
    """The patients at each threshold of a class, from the lowest on.

    Args:
        having: for each patient whether it has the class.
        scores: of each patient, for the class.
        points: by name. If a threshold has an older and a newer name, it is given once, by the newer.
    """
    shown = shown_points(points)
    for threshold in sorted({point["threshold"] for point in shown.values()}):
        names = [name for name, point in shown.items() if point["threshold"] == threshold]
        point, reaching = shown[names[0]], scores >= threshold
        found = _named(names, FOUND) or (Estimate(*point["sensitivity"]) if "sensitivity" in point else None)
        alarms = _named(names, ALARMS)
        if not alarms and "specificity" in point:
            value, low, high = point["specificity"]
            alarms = Estimate(1 - value, 1 - high, 1 - low)
        yield AtThreshold(
            label,
            ", ".join(names),
            threshold,
            Reached(int((reaching & having).sum()), int(having.sum()), found),
            Reached(int((reaching & ~having).sum()), int((~having).sum()), alarms),
        )


def _named(names: Sequence[str], promises: Mapping[str, float]) -> Estimate | None:
    """The strictest promise of a threshold's names, as an interval without width."""
    found = [promises[name] for name in names if name in promises]
    return Estimate(*3 * [min(found)]) if found else None
