"""The rule behind all advice: when a model is clearly better than another, or than chance."""

import math
from enum import StrEnum
from typing import NamedTuple

from datavector.evaluation.bootstrap import ACCURACY, AUROC, AUROC_WITHIN
from datavector.evaluation.roc import Estimate
from datavector.evaluation.table import Table

CHANCE = 0.5  # the AUROC of guessing


class Outcome(StrEnum):
    """How a model compares with its baseline. The values fit into "it is ... than"."""

    BETTER = "better"
    WORSE = "worse"
    UNCLEAR = "not clearly better or worse"

    @classmethod
    def of(cls, *differences: Estimate | None) -> Outcome:
        """Judge paired differences. One is clear if its interval excludes 0, and a clear loss outweighs any gain."""
        known = [difference for difference in differences if difference]
        if any(difference.high < 0 for difference in known):
            return cls.WORSE
        return cls.BETTER if any(difference.low > 0 for difference in known) else cls.UNCLEAR


class Gain(NamedTuple):
    """One model minus another. A metric is None if there are too few patients for it.

    Both count, as an AUROC is only a ranking and can hide more errors, and errors can hide a worse ranking.
    """

    accuracy: Estimate | None
    auroc: Estimate | None

    @classmethod
    def read(cls, table: Table, model: str, minus: str, **where: str) -> Gain:
        """Read a difference from the table. The AUROC is that within hospitals, if there is one."""
        accuracy, within, pooled = (
            table.estimate(model, metric, minus=minus, **where) for metric in (ACCURACY, AUROC_WITHIN, AUROC)
        )
        return cls(accuracy, within or pooled)

    @property
    def outcome(self) -> Outcome:
        return Outcome.of(*self)

    @property
    def by_metric(self) -> dict[str, Estimate]:
        return {name: difference for name, difference in zip(("accuracy", "AUROC"), self, strict=True) if difference}

    def __str__(self) -> str:
        points = (format_difference(gain, f" points of {name}") for name, gain in self.by_metric.items())
        return " and ".join(points) or "no prediction to compare"


def beats_chance(auroc: Estimate) -> bool:
    return auroc.low > CHANCE


def format_difference(estimate: Estimate | None, unit: str = "") -> str:
    """Format a paired difference in points, such as "+4.2 (-4.9 to +13.2)"."""
    if estimate is None or math.isnan(estimate.value):
        return "undefined"
    value, low, high = (100 * share for share in estimate)
    return f"{value:+.1f}{unit} ({low:+.1f} to {high:+.1f})"
