"""Checks a release's decision thresholds on the hospital's patients against the performance that the release states.

An operating point is a named threshold on a class's probability.
"""

from collections.abc import Iterator, Mapping, Sequence
from typing import Any, NamedTuple

import numpy as np
from numpy.typing import NDArray

from datavector.evaluation.roc import (
    RULE_IN_SPECIFICITY,
    TARGET_SENSITIVITY,
    TARGET_SPECIFICITY,
    Estimate,
    format_percent_interval,
    wilson_estimate,
)

# The rate that a threshold was chosen to reach, by operating point.
TARGET_TRUE_POSITIVE_RATE = {"sensitivity95": TARGET_SENSITIVITY}
TARGET_FALSE_POSITIVE_RATE = {
    "specificity90": 1 - TARGET_SPECIFICITY,
    "specificity98": 1 - RULE_IN_SPECIFICITY,
}

OperatingPoints = Mapping[str, Mapping[str, Any]]
"""The operating points of a class by name, as in `points` of release.json: `threshold`, and optionally `sensitivity`
and `specificity` with their confidence intervals."""


class PositiveRate(NamedTuple):
    """How many of a group of patients reach a threshold.

    Attributes:
        flagged: the patients who reach the threshold.
        patients: the size of the group.
        stated: the rate that the release states, if any.
    """

    flagged: int
    patients: int
    stated: Estimate | None

    @property
    def rate(self) -> Estimate | None:
        """The observed rate with its confidence interval; None for an empty group."""
        return wilson_estimate(self.flagged, self.patients) if self.patients else None

    def format(self) -> str:
        """Format the count and the rate, such as "8 of 10: 80 % (49 to 94)"."""
        counts = f"{self.flagged} of {self.patients}"
        return f"{counts}: {format_percent_interval(self.rate)}" if self.rate else "nobody here"

    def format_stated(self) -> str:
        """Format the stated rate: "95 %" for a target, "32 % (23 to 42)" for a measurement, "" for none."""
        if self.stated is None:
            return ""
        return f"{100 * self.stated.value:.0f} %" if self.is_target else format_percent_interval(self.stated)

    @property
    def is_target(self) -> bool:
        """Whether the threshold was chosen for the stated rate, which then has no confidence interval."""
        return self.stated is not None and self.stated.low == self.stated.high


class ThresholdResult(NamedTuple):
    """The performance of one threshold of a class.

    Attributes:
        name: the operating point's name; several, separated by commas, if they share the threshold.
        true_positives: among the patients with the class.
        false_positives: among the patients without it.
    """

    label: str
    name: str
    threshold: float
    true_positives: PositiveRate
    false_positives: PositiveRate

    def format_target(self) -> str:
        """Format what the threshold was chosen for, such as "95 % sensitivity"."""
        rates = {"sensitivity": self.true_positives, "false positives": self.false_positives}
        return ", ".join(f"{rate.format_stated()} {name}" for name, rate in rates.items() if rate.is_target)

    def format_ppv(self) -> str:
        """Format the positive predictive value as a fraction, such as "8 of 20"."""
        return f"{self.true_positives.flagged} of {self.true_positives.flagged + self.false_positives.flagged}"

    def shortfalls(self) -> Iterator[str]:
        """Describe each rate that is worse than stated, if the two confidence intervals do not overlap."""
        prefix = f"{self.label}, {self.name}"
        tpr = self.true_positives
        if tpr.rate and tpr.stated and tpr.rate.high < tpr.stated.low:
            yield f"{prefix}: finds {format_percent_interval(tpr.rate)} instead of {tpr.format_stated()}."
        fpr = self.false_positives
        if fpr.rate and fpr.stated and fpr.rate.low > fpr.stated.high:
            yield f"{prefix}: {format_percent_interval(fpr.rate)} false positives instead of {fpr.format_stated()}."


def evaluate_thresholds(
    label: str, is_positive: NDArray[np.bool_], scores: NDArray[np.float64], points: OperatingPoints
) -> Iterator[ThresholdResult]:
    """Evaluate each threshold of a class, in ascending order.

    Args:
        is_positive: per patient, whether they have the class.
        scores: per patient, the predicted probability of the class.
        points: the class's operating points.
    """
    for threshold in sorted({point["threshold"] for point in points.values()}):
        names = [name for name, point in points.items() if point["threshold"] == threshold]
        point = points[names[0]]
        sensitivity = _stated_rate(names, TARGET_TRUE_POSITIVE_RATE, point.get("sensitivity", ()))
        alarms = [1 - point["specificity"][index] for index in (0, 2, 1) if "specificity" in point]
        false_positive_rate = _stated_rate(names, TARGET_FALSE_POSITIVE_RATE, alarms)
        is_flagged = scores >= threshold
        yield ThresholdResult(
            label,
            ", ".join(names),
            threshold,
            PositiveRate(int((is_flagged & is_positive).sum()), int(is_positive.sum()), sensitivity),
            PositiveRate(int((is_flagged & ~is_positive).sum()), int((~is_positive).sum()), false_positive_rate),
        )


def _stated_rate(names: Sequence[str], targets: Mapping[str, float], measured: Sequence[float]) -> Estimate | None:
    """Return the lowest target among a threshold's names, as an interval of zero width, or else any measured rate."""
    if rates := [targets[name] for name in names if name in targets]:
        return Estimate(*3 * [min(rates)])
    return Estimate(*measured) if measured else None
