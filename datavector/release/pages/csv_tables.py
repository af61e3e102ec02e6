"""The tables of `datavector release report`, as rows of cells. Their columns are in docs/report-a-study.md.

Each number is printed as in the report. A cell is empty if its number is unknown, or of too few patients.

Tests: tests/datavector/release/pages/test_export.py.
"""

from collections.abc import Iterator, Sequence

from datavector.evaluation.bootstrap import ACCURACY, AUROC, BALANCED_ACCURACY, SENSITIVITY, SPECIFICITY
from datavector.release.formatting import ALL_HOSPITALS, REFERENCE_SET, dataset_metrics, is_noised
from datavector.release.lineage import results_by_class, training_hospitals
from datavector.release.pages.hospital_results import describe_rates_at_thresholds, patient_flows
from datavector.release.pages.population import counted_noun, person_noun
from datavector.release.pages.prediction_outcomes import outcomes
from datavector.release.pages.results_table import (
    Percentages,
    ReleaseResults,
    baselines,
    class_at_hospital,
    name_subgroup,
)
from datavector.release.schema import HospitalClassResults, ReleaseInfo

type Rows = Iterator[Sequence[object]]  # the first is the header

NO_FIGURE = Percentages()


def csv_tables(release: ReleaseInfo) -> dict[str, Rows]:
    """Return the tables by file name."""
    results = ReleaseResults(release)
    return {
        "flow.csv": _flow(release),
        "baseline.csv": _baseline(release, results),
        "classes.csv": _classes(release, results),
        "thresholds.csv": _thresholds(release, results),
        "hospitals.csv": _hospitals(release, results),
        "subgroups.csv": _subgroups(release, results),
    }


def _flow(release: ReleaseInfo) -> Rows:
    bounds = (f"{name}_at_most" for name in ("included", "training", "held_out", "excluded"))
    yield "hospital", "role", "unit", *bounds, "refused", "evaluated"
    for name, counts, _ in patient_flows(release):
        numbers = map(counts.get, ("total", "training", "heldOut", "leftOut", "refused", "counted"))
        yield *_identify(release, name), person_noun(release, name), *numbers


def _baseline(release: ReleaseInfo, results: ReleaseResults) -> Rows:
    columns = "own_auroc", *_columns("merged_auroc", "difference"), "auroc_classes"
    yield "hospital", "role", "unit", "evaluated", *columns
    for name, patients, own_auroc, merged, difference in baselines(release, results):
        figures = Percentages.of(own_auroc).value, *Percentages.of(merged), *map(int, Percentages.of(difference))
        yield *_identify(release, name), person_noun(release, name), patients, *figures, merged.classes


def _classes(release: ReleaseInfo, results: ReleaseResults) -> Rows:
    yield "hospital", "role", "class", "positives", "negatives", "refused", *_columns(SENSITIVITY, SPECIFICITY, "auroc")
    for outcome in outcomes(release):
        label = outcome.label
        rates = (*results.percent(SENSITIVITY, label=label), *results.percent(SPECIFICITY, label=label))
        counts = outcome.positives or None, outcome.negatives, outcome.ood  # a hospital may have suppressed the class
        yield *_identify_pool(release), label, *counts, *rates, *Percentages.of(results.leading_auroc(label=label))
    for name, label, at_hospital in _classes_at_hospitals(release):
        counts = at_hospital["patients"], at_hospital["others"], at_hospital.get("refused")
        table = class_at_hospital(at_hospital)
        yield *_identify(release, name), label, *counts, *table.percent(SENSITIVITY), *NO_FIGURE, *table.percent(AUROC)


def _thresholds(release: ReleaseInfo, results: ReleaseResults) -> Rows:
    tallies = "true_positives_noised", "positives", "true_negatives_noised", "negatives"
    yield "hospital", "role", "class", "threshold", "score", *_columns(SENSITIVITY, SPECIFICITY), *tallies, "note"
    metrics = SENSITIVITY, SPECIFICITY
    by_class = results_by_class(release) if outcomes(release) else {}  # thresholds outlive withdrawn results
    for label, pooled in by_class.items():
        note = describe_rates_at_thresholds(release, label)
        for threshold, point in pooled["points"].items():
            rates = [cell for metric in metrics for cell in results.percent(metric, label=label, threshold=threshold)]
            yield *_identify_pool(release), label, threshold, f"{point['threshold']:.3g}", *rates, *[""] * 4, note
    for name, label, at_hospital in _classes_at_hospitals(release):
        table = class_at_hospital(at_hospital)
        for threshold, point in by_class[label]["points"].items():
            rates = [cell for metric in metrics for cell in table.percent(metric, threshold=threshold)]
            pairs = (table.tally(metric, threshold=threshold) for metric in metrics)
            counts = [count if pair[1] else None for pair in pairs for count in pair]
            yield *_identify(release, name), label, threshold, f"{point['threshold']:.3g}", *rates, *counts, ""


def _hospitals(release: ReleaseInfo, results: ReleaseResults) -> Rows:
    figures = _columns(BALANCED_ACCURACY, ACCURACY, "auroc")
    yield "hospital", "role", "training_images", "unit", "evaluated", *figures, "auroc_classes"
    trained = {entry["hospital"]: entry["sampleCount"] for entry in training_hospitals(release["inputs"])}
    evaluated = dict(dataset_metrics(release["evaluation"]))
    for name in evaluated | trained:
        size = (counted_noun(release, name), evaluated[name]["images"]) if name in evaluated else ("", "")
        rates = (*results.percent(BALANCED_ACCURACY, hospital=name), *results.percent(ACCURACY, hospital=name))
        auroc = results.leading_auroc(hospital=name)
        yield (
            *_identify(release, name),
            trained.get(name),
            *size,
            *rates,
            *Percentages.of(auroc),
            auroc and auroc.classes,
        )


def _subgroups(release: ReleaseInfo, results: ReleaseResults) -> Rows:
    yield "subgroup", "unit", "evaluated", *_columns("auroc"), "auroc_classes"
    for group in release["evaluation"].get("groups", ()):
        name = name_subgroup(group)
        auroc = results.leading_auroc(subgroup=name)
        yield name, counted_noun(release), group["patients"], *Percentages.of(auroc), auroc and auroc.classes


def _classes_at_hospitals(release: ReleaseInfo) -> Iterator[tuple[str, str, HospitalClassResults]]:
    for name, metrics in release["evaluation"]["hospitals"].items():
        for label, results in zip(release["classes"], metrics.get("byClass", ()), strict=False):
            yield name, label, results


def _columns(*metrics: str) -> list[str]:
    return [f"{metric}{suffix}" for metric in metrics for suffix in ("", "_low", "_high")]


def _identify(release: ReleaseInfo, name: str) -> tuple[str, str]:
    """Return the cells `hospital` and `role` of a dataset."""
    if name in (ALL_HOSPITALS, REFERENCE_SET):
        return name, ""
    metrics = release["evaluation"]["hospitals"].get(name)
    return name, "external" if metrics and metrics["external"] else "contributor"


def _identify_pool(release: ReleaseInfo) -> tuple[str, str]:
    return _identify(release, ALL_HOSPITALS if is_noised(release) else REFERENCE_SET)
