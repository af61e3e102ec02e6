"""The rule by which a served model decides on a class, and the counts of its decisions in an evaluation."""

from collections import Counter
from collections.abc import Iterable, Mapping
from typing import Literal, NamedTuple

from datavector.utils.console import format_count

MIN_GOOD_SENSITIVITY = 0.8  # for the headline's class; a lower one gives a warning


def decide(score: float, thresholds: Mapping[str, float]) -> Literal["positive", "indeterminate", "negative"]:
    """Decide on a class from its probability, and its thresholds by name."""
    reached = {name for name, value in thresholds.items() if score >= value}
    if "specificity90" in reached:
        return "positive"
    return "indeterminate" if reached else "negative"


def describe_averaging(unit: str) -> str:
    """Say how counts by patient differ from the decisions of `predict`, which has one image or case at a time."""
    return f"Each patient's scores are averaged, so single {unit}s can get other decisions."


class DecisionCounts(NamedTuple):
    """How many patients get each decision. `refused`, a stored name, counts abstentions; None if they are unknown."""

    positive: int
    indeterminate: int
    negative: int
    refused: int | None

    @classmethod
    def from_scores(
        cls, scores: Iterable[tuple[float, int]], thresholds: Mapping[str, float], refused: int | None
    ) -> DecisionCounts:
        """Count the decisions for pairs of a score and the number of patients who have it."""
        counts = Counter[str]()
        for score, patients in scores:
            counts[decide(score, thresholds)] += patients
        return cls(counts["positive"], counts["indeterminate"], counts["negative"], refused)

    @property
    def total(self) -> int:
        return self.positive + self.indeterminate + self.negative + (self.refused or 0)

    @property
    def misses(self) -> int:
        """Of patients with a class, those who are ruled out, or get no prediction."""
        return self.negative + (self.refused or 0)

    @property
    def cells(self) -> dict[str, str]:
        """The known counts as text, by decision."""
        return {decision: f"{count:,}" for decision, count in self._asdict().items() if count is not None}

    def __str__(self) -> str:
        return ", ".join(f"{count} {decision}" for decision, count in self.cells.items())


class NoisedDecisionCounts(DecisionCounts):
    """Decisions on scores to which hospitals have added noise. Only the abstentions and the total are exact."""

    @property
    def cells(self) -> dict[str, str]:
        return {name: count if name == "refused" else f"about {count}" for name, count in super().cells.items()}


class ClassDecisions(NamedTuple):
    """The decisions on a class, for the patients who have it and for the others."""

    label: str
    with_class: DecisionCounts
    without_class: DecisionCounts

    @property
    def sensitivity(self) -> float:
        """The share of positive decisions among the patients with the class, including abstentions."""
        return self.with_class.positive / max(self.with_class.total, 1)

    def describe_patients(self, noun: str) -> str:
        return f"{format_count(self.with_class.total, noun)} with {self.label}: {self.with_class}"

    def describe_others(self, noun: str) -> str:
        return f"{format_count(self.without_class.total, noun)} without {self.label}: {self.without_class}"
