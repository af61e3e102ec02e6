"""Per-class patient counts of a release: true positives, false negatives and out-of-distribution patients.

The counts come from `release.json`, whose keys `datavector.release.schema` explains: "refused" is out-of-distribution
(OOD), "others" is negatives, and "points" is thresholds.

Tests: tests/datavector/release/pages/test_report.py.
"""

from typing import NamedTuple

import numpy as np

from datavector.evaluation.classification import Confusion
from datavector.evaluation.decisions import ClassDecisions, DecisionCounts, NoisedDecisionCounts
from datavector.evaluation.roc import BIN_CENTRES
from datavector.release.formatting import is_noised
from datavector.release.lineage import results_by_class, thresholds
from datavector.release.schema import Evaluation, ReleaseInfo


class Outcome(NamedTuple):
    """The evaluated patients of one class. The prediction is the top class, or for a finding a probability over 0.5.

    Attributes:
        ood: positives whose images are all out-of-distribution; None if OOD detection was not run.
        negatives: the in-distribution patients without the class.
    """

    label: str
    true_positives: int
    false_negatives: int
    ood: int | None
    false_positives: int
    negatives: int

    @property
    def positives(self) -> int:
        """The in-distribution patients with the class."""
        return self.true_positives + self.false_negatives

    @property
    def patients(self) -> int:
        return self.positives + (self.ood or 0)


def outcomes(release: ReleaseInfo) -> list[Outcome]:
    """Return the outcome of each class, in class order; empty if the model has not been evaluated."""
    evaluation = release["evaluation"]
    classes = release["classes"]
    confusion = np.array(evaluation["confusion"], dtype=np.int64)
    ood_counts = [results.get("refused") for results in evaluation.get("byClass", ())] or [None] * len(classes)
    tables = zip(classes, confusion.tolist(), ood_counts, strict=False)
    if confusion.ndim == 2:  # multi-class; a multi-label model has one 2 x 2 matrix per finding
        negatives = _count_negatives(evaluation, confusion)
        return [
            Outcome(label, row[index], sum(row) - row[index], ood, *negatives[index])
            for index, (label, row, ood) in enumerate(tables)
        ]
    return [
        Outcome(label, positives[1], positives[0], ood, negatives[1], sum(negatives))
        for label, (negatives, positives), ood in tables
    ]


def _count_negatives(evaluation: Evaluation, confusion: Confusion) -> list[tuple[int, int]]:
    """Return the false positives and all negatives of each class of a multi-class model.

    Patients of suppressed classes are negatives of the classes that their hospital reports. Only the score histograms
    tell how many these are, so they are left out if a hospital has sent none.
    """
    false_positives = confusion.sum(axis=0) - np.diag(confusion)
    negatives = (confusion.sum() - confusion.sum(axis=1)).tolist()
    rare_classes = evaluation.get("rest")
    if rare_classes and all(metrics.get("byClass") for metrics in evaluation["hospitals"].values()):
        false_positives += rare_classes["answers"]
        negatives = [results["others"] for results in evaluation["byClass"]]
    return list(zip(false_positives.tolist(), negatives, strict=True))


def sensitivity(outcome: Outcome) -> float:
    """Return the sensitivity, counting out-of-distribution patients as missed. The class must have patients."""
    return outcome.true_positives / outcome.patients


def served_decisions(release: ReleaseInfo) -> dict[str, ClassDecisions]:
    """Count the decisions that `predict` and `serve` make, for each evaluated class on which they decide.

    Thresholds are edges of the histograms' bins, so all patients of a bin get the decision of its centre.
    """
    if not release.get("hasOodDetector"):
        return {}
    by_label = thresholds(release)
    histograms = release["evaluation"].get("scores", ())
    counts = NoisedDecisionCounts if is_noised(release) else DecisionCounts
    decisions = {}
    for (label, results), (negatives, positives) in zip(results_by_class(release).items(), histograms, strict=False):
        if label not in by_label or label in release.get("untrained", ()):
            continue
        with_class, without_class = (
            counts.from_scores(zip(BIN_CENTRES.tolist(), histogram, strict=True), by_label[label], ood)
            for histogram, ood in ((positives, results.get("refused")), (negatives, results.get("refusedOthers")))
        )
        if with_class.total:
            decisions[label] = ClassDecisions(label, with_class, without_class)
    return decisions


class ThresholdOutcome(NamedTuple):
    """The true and false positives at a named threshold."""

    threshold: str
    true_positives: int
    positives: int
    false_positives: int
    negatives: int


def at_sensitive_threshold(release: ReleaseInfo, label: str) -> ThresholdOutcome | None:
    """Return the outcome at a class's high-sensitivity threshold.

    None if the class has no such threshold, or if it was chosen on other patients than the evaluated ones.
    """
    evaluation = release["evaluation"]
    index = release["classes"].index(label)
    if not evaluation.get("byClass"):
        return None
    pooled = evaluation["byClass"][index]
    name = "sensitivity95"
    if name not in pooled["points"] or pooled.get("pointsOf"):
        return None
    hospitals = [metrics["byClass"][index] for metrics in evaluation["hospitals"].values() if metrics.get("byClass")]
    if not hospitals:  # evaluated only on the aggregator's own images
        point = pooled["points"][name]
        positives = pooled["patients"]
        negatives = pooled["others"]
        true_positives = round(point["sensitivity"][0] * positives)
        false_positives = round((1 - point["specificity"][0]) * negatives)
        return ThresholdOutcome(name, true_positives, positives, false_positives, negatives)
    with_positives = [results for results in hospitals if results["patients"]]
    return ThresholdOutcome(
        name,
        sum(results["points"][name]["truePositives"] for results in with_positives),
        sum(results["patients"] or 0 for results in with_positives),
        sum(results["points"][name]["falsePositives"] for results in hospitals),
        sum(results["others"] for results in hospitals),
    )
