"""A hospital's comparison of models as JSON and CSV, with one row per figure. No row names a patient or a file."""

from collections.abc import Iterator, Sequence
from pathlib import Path

from agent.evaluation.model_comparison import ON_OWN_CLASSES, Comparison
from datavector.evaluation.bootstrap import AUROC
from datavector.evaluation.decisions import ClassDecisions
from datavector.evaluation.table import Figure
from datavector.personalisation.overview import BASE, OWN_MODEL, PERSONALISED, RELEASE
from datavector.utils.csv_text import write_table
from datavector.utils.fs import write_json

FORMAT = "datavector-evaluation/1"
MODEL_KEYS = {
    RELEASE: "release",  # the evaluated model, even if that is personalised
    OWN_MODEL: "own",
    BASE: "base",
    PERSONALISED: "personalised",
    ON_OWN_CLASSES: "release_on_own_classes",
}


def table_paths(page: Path) -> tuple[Path, Path]:
    """Return the JSON and the CSV file beside an HTML page. Their names keep them from replacing a manifest."""
    return page.with_suffix(".metrics.json"), page.with_suffix(".metrics.csv")


def write_tables(comparison: Comparison, page: Path) -> None:
    """Write both files, readable only by their owner, since small classes are not suppressed."""
    json_path, csv_path = table_paths(page)
    figures = [
        figure._replace(model=MODEL_KEYS[figure.model], minus=MODEL_KEYS.get(figure.minus, ""))
        for figure in (*comparison.table, *_first_table(comparison))
    ]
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
    cells = ([round(value, 4) if isinstance(value, float) else value for value in figure] for figure in figures)
    write_table(csv_path, [Figure._fields, *cells], bom="always")


def _to_json(decisions: Sequence[ClassDecisions]) -> dict[str, object]:
    return {
        label: {"with_class": with_class._asdict(), "without_class": without_class._asdict()}
        for label, with_class, without_class in decisions
    }


def _first_table(comparison: Comparison) -> Iterator[Figure]:
    """Yield the rows of the report's first table, which counts refused images too, under metric names of their own."""
    for figure in comparison.overview.table:
        if figure.label or figure.minus not in ("", OWN_MODEL) or figure.model == RELEASE != comparison.subject:
            continue
        row = figure._replace(model=RELEASE) if figure.model == comparison.subject else figure
        if row.metric == AUROC:
            yield row._replace(metric="shared_auroc")
        elif row.minus:
            yield row
        else:
            yield row._replace(metric="error_rate", value=1 - row.value, low=1 - row.high, high=1 - row.low)
