"""The AUROC that a release's pages show first, and the warnings if it or the pooled one flatters the model."""

from enum import Enum

from datavector.evaluation.class_pairs import ClassPair, describe_unranked_pairs, find_unranked_pairs
from datavector.evaluation.roc import format_percent_interval, is_pooled_clearly_higher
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


def unranked_pairs(release: ReleaseInfo) -> list[ClassPair]:
    """Return the pairs of classes that the leading AUROC never ranks, the most often confused first."""
    if release.get("multilabel") or AurocKind.of(release) is not AurocKind.WITHIN:
        return []
    evaluation = release["evaluation"]
    tables = filter(None, (metrics.get("byClass") for metrics in evaluation["hospitals"].values()))
    patients = [[results["patients"] or 0 for results in table] for table in tables]
    positions = {label: index for index, label in enumerate(release["classes"])}

    def count_confusions(pair: ClassPair) -> int:
        first, second = (positions[label] for label in pair)
        return int(evaluation["confusion"][first][second] + evaluation["confusion"][second][first])

    return sorted(find_unranked_pairs(release["classes"], patients), key=count_confusions, reverse=True)


def describe_mean_auroc(release: ReleaseInfo) -> str:
    """State the mean AUROC at the hospitals; "" if there is none."""
    overall = release["evaluation"].get("all")
    estimate = leading_auroc(overall) if overall else None
    if estimate is None:
        return ""
    scored = sum(leading_auroc(results) is not None for results in results_by_class(release).values())
    total = len(release["classes"])
    coverage = f", over {scored} of {total} {'findings' if release.get('multilabel') else 'classes'}"
    figure = f"{format_percent_interval(estimate)} on the hospitals' held-out data"
    return f"Its mean {AurocKind.of(release).value} is {figure}{coverage if scored < total else ''}."


def pooling_warning(release: ReleaseInfo) -> str:
    """Name unranked pairs, and classes whose pooled AUROC may come from telling hospitals apart; "" for none."""
    gaps = {}  # by the description of a class
    unranked = []
    for label, results in results_by_class(release).items():
        pooled = results.get("auroc")
        within = leading_auroc(results)
        if pooled and not within:
            unranked.append(label)
        elif pooled and within and is_pooled_clearly_higher(pooled[0], within):
            gaps[f"{label} ({100 * pooled[0]:.0f} against {100 * within[0]:.0f} %)"] = pooled[0] - within[0]
    sentences = []
    if gaps:
        largest = format_list(sorted(gaps, key=gaps.__getitem__, reverse=True), MAX_LISTED_CLASSES)
        sentences.append(f"The pooled AUROC is clearly higher than that within hospitals for {largest}.")
    if unranked:
        labels = format_list(unranked, MAX_LISTED_CLASSES)
        sentences.append(f"Too few patients with and without {labels} share a hospital to be compared.")
    if sentences:
        sentences.append("The model may recognise the hospital, which also flatters its sensitivity and specificity.")
    if (pairs := unranked_pairs(release)) and (overall := release["evaluation"]["all"]):
        pooled_mean = (
            f" The pooled AUROC does: its mean is {format_percent_interval(overall['auroc'])}."
            if overall["auroc"]
            else ""
        )
        sentences.insert(0, f"The AUROC within hospitals {describe_unranked_pairs(pairs)}.{pooled_mean}")
    return " ".join(sentences)
