"""A hospital's comparison of models as JSON and CSV, with one row per figure. No row names a patient or a file."""

from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import NamedTuple

from agent.evaluation.model_comparison import Comparison
from agent.evaluation.prevalence_adjusted import BASE, interval
from datavector.evaluation.decisions import ClassDecisions
from datavector.evaluation.roc import wilson_estimate
from datavector.personalisation.overview import OWN_MODEL, PERSONALISED, RELEASE
from datavector.utils.csv_text import write_table
from datavector.utils.fs import write_json

FORMAT = "datavector-evaluation/1"
MODEL_KEYS = {
    RELEASE: "release",
    OWN_MODEL: "own",
    BASE: "base",
    PERSONALISED: "personalised",
}
ON_OWN_CLASSES = "release_on_own_classes"


class Figure(NamedTuple):
    """A share from 0 to 1, or a paired difference of two, with its 95% confidence interval.

    Attributes:
        label: the class or finding; "" for all.
        samples: the denominator of a proportion, or the size of a subgroup. Multi-label accuracy counts each finding.
        classes: over how many classes or findings a mean is taken.
        minus: the model that is subtracted.
    """

    model: str
    metric: str
    value: float
    low: float
    high: float
    label: str = ""
    samples: int | None = None
    classes: int | None = None
    minus: str = ""
    threshold: str = ""
    subgroup: str = ""


def table_paths(page: Path) -> tuple[Path, Path]:
    """Return the JSON and the CSV file beside an HTML page. Their names keep them from replacing a manifest."""
    return page.with_suffix(".metrics.json"), page.with_suffix(".metrics.csv")


def write_tables(comparison: Comparison, page: Path) -> None:
    """Write both files, readable only by their owner, since small classes are not suppressed."""
    json_path, csv_path = table_paths(page)
    figures = [*_overall(comparison), *_by_class(comparison), *_overview(comparison)]
    changes = comparison.personalised.changes if comparison.personalised else ()
    content = {
        "format": FORMAT,
        "version": comparison.version,
        "unit": comparison.total_noun,
        "notes": [*filter(None, (comparison.note, comparison.patient_id_warning, comparison.contradiction_warning))],
        "own_model_lacks": comparison.untrained_classes(),
        "decisions": _to_json(comparison.decisions),
        "image_decisions": _to_json(comparison.image_decisions),
        "personalised_decisions": _to_json([change.after for change in changes]),
        "figures": [figure._asdict() for figure in figures],
    }
    write_json(json_path, content, mode=0o600)
    write_table(csv_path, [Figure._fields, *(map(_format_cell, figure) for figure in figures)], bom="always")


def _to_json(decisions: Sequence[ClassDecisions]) -> dict[str, object]:
    return {
        label: {"with_class": with_class._asdict(), "without_class": without_class._asdict()}
        for label, with_class, without_class in decisions
    }


def _overall(comparison: Comparison) -> Iterator[Figure]:
    for name, score in comparison.scores():
        model = MODEL_KEYS.get(name, ON_OWN_CLASSES)
        if (value := score["balancedAccuracy"]) is not None:
            margin = score["balancedMargin"]
            yield Figure(
                model,
                "balanced_accuracy",
                value,
                max(value - margin, 0),
                min(value + margin, 1),
                classes=score["classes"],
            )
        if score["auroc"]:
            value, low, high = score["auroc"]
            yield Figure(model, "auroc", value, low, high, classes=score["aurocClasses"])
    total = int(comparison.adjusted.is_compared.sum())
    for name, correct, adjusted in comparison.adjusted.rows():
        yield from _proportion(name, "accuracy", correct, total)
        yield from _proportion(name, "adjusted_accuracy", adjusted, total)
    if gain := comparison.gain():
        model = ON_OWN_CLASSES if comparison.untrained_classes() else MODEL_KEYS[RELEASE]
        yield Figure(model, "balanced_accuracy", *interval(gain), minus=MODEL_KEYS[OWN_MODEL])
    if gain := comparison.adjusted.gain():
        yield Figure(MODEL_KEYS[RELEASE], "adjusted_accuracy", *interval(gain), minus=MODEL_KEYS[OWN_MODEL])
    for subgroup, patients, auroc, classes in comparison.subgroups():
        if auroc:
            yield Figure(MODEL_KEYS[RELEASE], "auroc", *auroc, samples=patients, classes=classes, subgroup=subgroup)


def _overview(comparison: Comparison) -> Iterator[Figure]:
    """Yield the figures of the report's first table. `shared_auroc` is over the classes that the own model has."""
    overview = comparison.overview
    for title, errors, auroc in overview.rows:
        if title == RELEASE != comparison.subject:  # its key stands for the evaluated model
            continue
        name = RELEASE if title == comparison.subject else title
        yield from _proportion(name, "error_rate", errors, overview.test.predictions)
        if auroc:
            yield Figure(MODEL_KEYS[name], "shared_auroc", *auroc)
        gains = overview.gains.get((title, OWN_MODEL), (None, None))
        for metric, gain in zip(("accuracy", "shared_auroc"), gains, strict=True):
            if gain:
                yield Figure(MODEL_KEYS[name], metric, *gain, minus=MODEL_KEYS[OWN_MODEL])


def _by_class(comparison: Comparison) -> Iterator[Figure]:
    for row in comparison.by_class():
        yield from _proportion(RELEASE, "sensitivity", row.true_positives, row.patients - row.abstentions, row.label)
        yield from _proportion(RELEASE, "specificity", row.negatives - row.false_positives, row.negatives, row.label)
        if comparison.is_ood is not None:
            yield from _proportion(RELEASE, "abstention_rate", row.abstentions, row.patients, row.label)
        for name, auroc in zip(comparison.compared_models, row.aurocs, strict=True):
            if auroc:
                yield Figure(MODEL_KEYS[name], "auroc", *auroc, label=row.label)
    for result in comparison.threshold_results():
        for metric, count in (("sensitivity", result.true_positives), ("false_positive_rate", result.false_positives)):
            if count.rate:
                yield Figure(
                    MODEL_KEYS[RELEASE],
                    metric,
                    *count.rate,
                    label=result.label,
                    samples=count.patients,
                    threshold=result.name,
                )


def _proportion(name: str, metric: str, count: int, total: int, label: str = "") -> Iterator[Figure]:
    if total:
        yield Figure(MODEL_KEYS[name], metric, *wilson_estimate(count, total), label=label, samples=total)


def _format_cell(value: object) -> object:
    return round(value, 4) if isinstance(value, float) else value
