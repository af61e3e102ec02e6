"""The per-hospital tables of `report.html`: patient flow, and results at the release's thresholds.

The *patient flow* counts a hospital's patients who were trained on, held out, excluded and evaluated.
`datavector.release.schema` explains the dictionary keys, such as "points" (thresholds).

Tests: tests/datavector/release/pages/test_report.py.
"""

from collections.abc import Mapping, Sequence
from typing import NamedTuple, cast

from datavector.evaluation.roc import wilson_estimate
from datavector.release.formatting import ALL_HOSPITALS, REFERENCE_SET, format_rounded_up
from datavector.release.schema import ClassResults, HospitalClassResults, HospitalMetrics, ReleaseInfo
from datavector.utils.console import format_list

MAX_ROWS = 120  # hospital rows in the threshold tables of all classes together
MAX_LISTED_CLASSES = 10  # suppressed classes that are named per hospital

ClassRows = Sequence[tuple[str, ClassResults]]  # by class label
HospitalRows = Sequence[tuple[str, HospitalMetrics]]  # by hospital name
ThresholdRows = Sequence[tuple[str, HospitalClassResults]]  # of one class, by hospital name
ROUNDED_UP = ("total", "training", "heldOut", "leftOut")  # the keys of a patient flow that are upper bounds


class FlowRow(NamedTuple):
    """A patient flow, whose `counts` are None where they are unknown, and the classes that are not reported."""

    hospital: str
    counts: Mapping[str, int | None]
    suppressed: str

    def format(self, key: str) -> str:
        count = self.counts.get(key)
        if count is None:
            return "unknown"
        return format_rounded_up(count) if key in ROUNDED_UP else str(count)


def patient_flows(release: ReleaseInfo) -> list[FlowRow]:
    """Return the patient flow of each hospital that reports one.

    Their sum comes first, if no hospital that has trained or evaluated is missing from it.
    """
    hospitals = release["evaluation"]["hospitals"]
    rows = [
        FlowRow(name, cast(Mapping[str, int | None], flow), _suppressed_classes(release["classes"], metrics))
        for name, metrics in hospitals.items()
        if (flow := metrics.get("patients"))
    ]
    if len(rows) < max(2, len({*hospitals, *(entry["hospital"] for entry in release["inputs"])})):
        return rows
    totals = {}
    for key in rows[0].counts:
        counts = [count for row in rows if (count := row.counts.get(key)) is not None]
        totals[key] = sum(counts) if len(counts) == len(rows) else None
    return [FlowRow(ALL_HOSPITALS, totals, ""), *rows]


def _suppressed_classes(classes: Sequence[str], metrics: HospitalMetrics) -> str:
    suppressed = []
    for label, results in zip(classes, metrics["byClass"], strict=False):
        if not (results and (results["patients"] or results.get("refused"))):
            suppressed.append(label)
    return format_list(suppressed, MAX_LISTED_CLASSES)


def describe_rates_at_thresholds(release: ReleaseInfo, label: str) -> str:
    """Say whose patients the rates at a class's thresholds count; "" for those of all hospitals."""
    index = release["classes"].index(label)
    if origin := release["evaluation"]["byClass"][index].get("pointsOf"):
        return f"on {REFERENCE_SET}" if origin == "site" else "on earlier results"
    contradicting = [
        name
        for name, metrics in release["evaluation"]["hospitals"].items()
        if metrics.get("contradicted") and (index in metrics["contradicted"] or not metrics.get("leftOutByFinding"))
    ]
    return f"without {format_list(contradicting, 10)}" if contradicting else ""


def classes_at_hospitals(classes: Sequence[str], hospitals: HospitalRows) -> list[tuple[str, ThresholdRows]]:
    """Return the per-hospital results of each class; none if there would be more than MAX_ROWS rows."""
    hospitals = [(name, metrics) for name, metrics in hospitals if metrics.get("byClass")]
    if not 0 < len(hospitals) * len(classes) <= MAX_ROWS:
        return []
    return [
        (label, [(name, metrics["byClass"][index]) for name, metrics in hospitals])
        for index, label in enumerate(classes)
    ]


def at_thresholds(
    classes: Sequence[str], by_class: ClassRows, hospitals: HospitalRows
) -> list[tuple[str, ThresholdRows]]:
    """Return the per-hospital results of each class that has thresholds.

    If there would be more than MAX_ROWS rows, each class keeps the hospitals with the highest error rates.
    """
    indices = [classes.index(label) for label, results in by_class if results["points"]]
    tables: list[tuple[str, ThresholdRows]] = []
    for index in indices:
        rows = [(name, metrics["byClass"][index]) for name, metrics in hospitals if metrics.get("byClass")]
        rows = [row for row in rows if row[1]]
        worst = sorted(rows, key=lambda row: -_total_error_rate(row[1]))[: MAX_ROWS // len(indices)]
        if worst:
            tables.append((classes[index], [row for row in rows if row in worst]))
    return tables


def _total_error_rate(results: HospitalClassResults) -> float:
    """Return the false negative rate plus the false positive rate, summed over thresholds."""
    positives = results["patients"]
    negatives = max(results["others"], 1)
    miss_rates = [
        1 - counts["truePositives"] / positives if positives else 0.0 for counts in results["points"].values()
    ]
    return sum(miss_rates) + float(sum(counts["falsePositives"] for counts in results["points"].values()) / negatives)


class FalsePositiveOutlier(NamedTuple):
    """A hospital where a threshold has a higher false positive rate than over all hospitals (`pooled_rate`)."""

    hospital: str
    label: str
    threshold: str
    false_positives: int
    negatives: int
    pooled_rate: float

    @property
    def excess_rate(self) -> float:
        return self.false_positives / self.negatives - self.pooled_rate


def find_false_positive_outlier(
    by_class: ClassRows, tables: Sequence[tuple[str, ThresholdRows]]
) -> FalsePositiveOutlier | None:
    """Return the largest excess over the pooled false positive rate; None if chance explains every excess.

    Args:
        tables: the per-hospital results of each class.
    """
    pooled = dict(by_class)
    outliers = []
    for label, rows in tables:
        if pooled[label].get("pointsOf"):  # the rates are those of other patients
            continue
        for hospital, results in rows:
            negatives = results["others"]
            for threshold, point in pooled[label]["points"].items():
                false_positives = results["points"][threshold]["falsePositives"]
                pooled_rate = 1 - point["specificity"][0]
                if negatives and wilson_estimate(false_positives, negatives).low > pooled_rate:
                    outliers.append(
                        FalsePositiveOutlier(hospital, label, threshold, false_positives, negatives, pooled_rate)
                    )
    return max(outliers, key=lambda outlier: outlier.excess_rate, default=None)
