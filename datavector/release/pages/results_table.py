"""A release's results as rows of the evaluation table, which its report, its model card and its CSV files present.

The rows of all hospitals together have no `hospital`. Until a hospital has evaluated the model, those of the classes
are the reference set's. A figure that `release.json` lacks has no row.

Tests: tests/datavector/release/pages/test_export.py, tests/datavector/release/pages/test_report.py.
"""

import math
from collections.abc import Iterator, Mapping, Sequence
from typing import Any, NamedTuple

from datavector.evaluation.bootstrap import ACCURACY, AUROC, AUROC_WITHIN, BALANCED_ACCURACY, SENSITIVITY, SPECIFICITY
from datavector.evaluation.roc import MIN_PATIENTS
from datavector.evaluation.table import Figure, Table, proportion
from datavector.release.formatting import ALL_HOSPITALS, dataset_metrics
from datavector.release.lineage import results_by_class
from datavector.release.pages.leading_auroc import AurocKind
from datavector.release.pages.prediction_outcomes import outcomes
from datavector.release.schema import HospitalClassResults, Metrics, ReleaseInfo, SubgroupResults

MERGED = "merged"
OWN_MODEL = "own"


class Percentages(NamedTuple):
    """A figure as it is printed; all "" if it is missing, or a rate of too few patients."""

    value: str = ""
    low: str = ""
    high: str = ""

    @classmethod
    def of(cls, figure: Figure | None) -> Percentages:
        if figure is None or (figure.metric in (SENSITIVITY, SPECIFICITY) and 0 < (figure.samples or 0) < MIN_PATIENTS):
            return cls()
        decimals = 1 if figure.metric in (ACCURACY, BALANCED_ACCURACY) else 0
        limits = ("" if math.isnan(limit) else f"{100 * limit:.0f}" for limit in (figure.low, figure.high))
        return cls(f"{100 * figure.value:.{decimals}f}", *limits)

    @property
    def as_difference(self) -> str:
        return "{:+} points ({:+} to {:+})".format(*map(int, self))

    def __str__(self) -> str:
        return f"{self.value} % ({self.low} to {self.high})" if self.value else "too few patients"


class Results(Table):
    """The merged model's figures. `where` has the text fields of a `Figure`; `hospital` may be ALL_HOSPITALS."""

    def find(self, metric: str, *, hospital: str = "", **where: str) -> Figure | None:
        return self.get(MERGED, metric, hospital="" if hospital == ALL_HOSPITALS else hospital, **where)

    def percent(self, metric: str, **where: str) -> Percentages:
        return Percentages.of(self.find(metric, **where))

    def tally(self, metric: str, **where: str) -> tuple[int, int]:
        """Return the numerator and the denominator of a rate; both are 0 if it has no row."""
        return self.counts(MERGED, metric, **where)


class ReleaseResults(Results):
    """The figures by class, by hospital and by subgroup."""

    def __init__(self, release: ReleaseInfo) -> None:
        super().__init__(_figures(release))
        self._pooled_metric = AUROC_WITHIN if AurocKind.of(release) is AurocKind.WITHIN else AUROC

    def leading_auroc(self, *, hospital: str = ALL_HOSPITALS, **where: str) -> Figure | None:
        """Return the AUROC that `AurocKind` names, or a single hospital's."""
        return self.find(self._pooled_metric if hospital == ALL_HOSPITALS else AUROC, hospital=hospital, **where)


class BaselineRow(NamedTuple):
    """A hospital's own model against the merged one. `difference` is the merged model's AUROC minus `own_auroc`."""

    hospital: str
    patients: int
    own_auroc: Figure
    merged: Figure
    difference: Figure


def baselines(release: ReleaseInfo, results: ReleaseResults) -> list[BaselineRow]:
    """Return the comparison of each hospital that has sent one."""
    return [
        BaselineRow(name, flow["counted"], own_auroc, merged, difference)
        for name, metrics in release["evaluation"].get("hospitals", {}).items()
        if (flow := metrics.get("patients"))
        and (own_auroc := results.get(OWN_MODEL, AUROC, hospital=name))
        and (merged := results.find(AUROC, hospital=name))
        and (difference := results.find(AUROC, hospital=name, minus=OWN_MODEL))
    ]


def without_baseline(release: ReleaseInfo, rows: Sequence[BaselineRow]) -> list[str]:
    """Return the contributors that are missing from the comparison."""
    return sorted({entry["hospital"] for entry in release["inputs"]} - {row.hospital for row in rows})


def class_at_hospital(results: HospitalClassResults) -> Results:
    """Return the figures of one class at one hospital. There can be too many for `ReleaseResults` to hold them all."""
    positives, negatives = results["patients"] or 0, results["others"]
    figures = proportion(MERGED, SENSITIVITY, results["recognised"], positives, "")
    figures += _aurocs(results)
    for name, counts in results["points"].items():
        figures += proportion(MERGED, SENSITIVITY, counts["truePositives"], positives, "", name)
        figures += proportion(MERGED, SPECIFICITY, negatives - counts["falsePositives"], negatives, "", name)
    return Results(figures)


def name_subgroup(group: SubgroupResults) -> str:
    return f"{group['trait']}: {group['value']}"


def _figures(release: ReleaseInfo) -> Iterator[Figure]:
    for name, metrics in dataset_metrics(release["evaluation"]):
        yield from _dataset_figures(metrics, "" if name == ALL_HOSPITALS else name)
    for name, at_hospital in release["evaluation"].get("hospitals", {}).items():
        if baseline := at_hospital.get("baseline"):
            yield Figure(OWN_MODEL, AUROC, baseline["auroc"] / 100, math.nan, math.nan, hospital=name)
            difference = [baseline[key] / 100 for key in ("difference", "low", "high")]
            yield _figure(AUROC, difference, minus=OWN_MODEL, hospital=name)
    for label, true_positives, false_negatives, _, false_positives, negatives in outcomes(release):
        yield from proportion(MERGED, SENSITIVITY, true_positives, true_positives + false_negatives, label)
        yield from proportion(MERGED, SPECIFICITY, negatives - false_positives, negatives, label)
    for label, results in results_by_class(release).items():
        yield from _aurocs(results, label=label)
        for name, point in results["points"].items():
            yield _figure(SENSITIVITY, point["sensitivity"], label=label, threshold=name)
            yield _figure(SPECIFICITY, point["specificity"], label=label, threshold=name)
    for group in release["evaluation"].get("groups", ()):
        yield from _aurocs(group, "classes", subgroup=name_subgroup(group))


def _dataset_figures(metrics: Metrics, hospital: str) -> Iterator[Figure]:
    if not metrics["images"]:  # the model refuses them all
        return
    for metric, value, margin in (
        (ACCURACY, metrics["accuracy"], metrics["margin"]),
        (BALANCED_ACCURACY, metrics["balancedAccuracy"], metrics["balancedMargin"]),
    ):
        if value is not None and margin is not None:
            yield _figure(metric, (value, max(value - margin, 0), min(value + margin, 1)), hospital=hospital)
    yield from _aurocs(metrics, "aurocClasses", hospital=hospital)


def _aurocs(results: Mapping[str, Any], classes_key: str = "", **where: str) -> Iterator[Figure]:
    """Yield the pooled AUROC, and that within hospitals. `classes_key` counts the classes in the pooled mean."""
    for metric, key, classes in ((AUROC, "auroc", classes_key), (AUROC_WITHIN, "aurocWithin", "aurocWithinClasses")):
        if estimate := results.get(key):
            yield _figure(metric, estimate, classes=results.get(classes), **where)


def _figure(metric: str, estimate: Sequence[float], **fields: Any) -> Figure:
    value, low, high = estimate
    return Figure(MERGED, metric, value, low, high, **fields)
