"""The AUROC that a release's pages show first, and the warning if the pooled one flatters the model."""

from __future__ import annotations

from enum import Enum

from datavector.evaluation.roc import format_auroc, is_pooled_clearly_higher
from datavector.release.lineage import results_by_class
from datavector.release.schema import ClassResults, Interval, Metrics, ReleaseInfo, SubgroupResults
from datavector.utils.console import format_list

MAX_LISTED_CLASSES = 5


class AurocKind(Enum):
    """Which pairs of patients `leading_auroc` ranks. The values are titles."""

    SINGLE_DATASET = "AUROC"
    WITHIN = "AUROC within hospitals"
    POOLED = "pooled AUROC"  # all that releases have whose last evaluation was before 0.17.0

    @classmethod
    def of(cls, release: ReleaseInfo) -> AurocKind:
        evaluation = release["evaluation"]
        if len(evaluation.get("hospitals", {})) < 2:
            return cls.SINGLE_DATASET
        return cls.WITHIN if "aurocWithin" in (evaluation["all"] or {}) else cls.POOLED


def leading_auroc(results: ClassResults | Metrics | SubgroupResults) -> Interval | None:
    """Return the AUROC within hospitals, or else the only one that these results have."""
    return results.get("aurocWithin", results.get("auroc"))


def describe_mean_auroc(release: ReleaseInfo) -> str:
    """State the mean AUROC at the hospitals; "" if there is none."""
    overall = release["evaluation"].get("all")
    estimate = leading_auroc(overall) if overall else None
    if estimate is None:
        return ""
    scored = sum(leading_auroc(results) is not None for results in results_by_class(release).values())
    total = len(release["classes"])
    coverage = f", over {scored} of {total} {'findings' if release.get('several') else 'classes'}"
    return f"Its mean {AurocKind.of(release).value} is {format_auroc(estimate)}{coverage if scored < total else ''}."


def pooling_warning(release: ReleaseInfo) -> str:
    """Name the classes whose pooled AUROC may come from telling hospitals apart; "" if there are none."""
    gaps = {}  # by the description of a class
    unranked = []
    for label, results in results_by_class(release).items():
        pooled = results.get("auroc")
        within = leading_auroc(results)
        if pooled and not within:
            unranked.append(label)
        elif pooled and within and is_pooled_clearly_higher(pooled[0], within):
            gaps[f"{label} ({pooled[0]:.2f} against {within[0]:.2f})"] = pooled[0] - within[0]
    sentences = []
    if gaps:
        largest = format_list(sorted(gaps, key=gaps.__getitem__, reverse=True), MAX_LISTED_CLASSES)
        sentences.append(f"The pooled AUROC is clearly higher than that within hospitals for {largest}.")
    if unranked:
        labels = format_list(unranked, MAX_LISTED_CLASSES)
        sentences.append(f"Too few patients with and without {labels} share a hospital to be compared.")
    if sentences:
        sentences.append("The model may recognise the hospital, which also flatters its sensitivity and specificity.")
    return " ".join(sentences)
