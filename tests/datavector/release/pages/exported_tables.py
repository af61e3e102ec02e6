"""Compares the CSV files of `datavector release report` with the tables of its `report.html`."""

import csv
import re
from pathlib import Path

from tests.datavector.release.pages.page_checks import text_of

NUMBER = r"-?\d+(?:\.\d+)?(?:e-\d+)?"
POOLED = ("all hospitals together", "the aggregator's reference set")


def read_rows(path: Path) -> list[dict[str, str]]:
    with path.open(encoding="utf-8-sig", newline="") as file:
        return [*csv.DictReader(file)]


class ReportTables:
    """The rows of a page's tables, each with its caption, its group's header and its own."""

    def __init__(self, page: str) -> None:
        self.rows: list[tuple[str, str, str, dict[str, str]]] = []
        for caption, body in re.findall(r"(?s)<caption>(.*?)</caption>(.*?)</table>", page):
            group, columns = "", []
            for row in re.findall(r"(?s)<tr.*?</tr>", body):
                name, *cells = [text_of(cell) for cell in re.findall(r"(?s)<t[hd][ >].*?</t[hd]>", row)]
                if 'scope="row"' in row:
                    name = re.sub(" (external validation|worse than chance|may overlap training)", "", name)
                    self.rows.append((text_of(caption), group, name, dict(zip(columns, cells, strict=False))))
                else:
                    group, columns = name, cells

    def row(self, caption: str, name: str, column: str, group: str | None = None) -> dict[str, str]:
        """Return the cells of the one row that matches, by column. `caption` is a regular expression."""
        (cells,) = (
            cells
            for title, heading, header, cells in self.rows
            if re.search(caption, title) and header == name and column in cells and group in (None, heading)
        )
        return cells


def assert_tables_equal_report(folder: Path) -> None:
    """Assert that each number of each CSV file is in its cell of the report."""
    report = ReportTables((folder / "report.html").read_text(encoding="utf-8"))
    for path in folder.glob("*.csv"):
        for row in read_rows(path):
            unchecked = {column for column, cell in row.items() if re.fullmatch(NUMBER, cell)} - {"class"}
            for cell, columns in _PLACES[path.name](report, row):
                # "*" stands for a number that only the report has.
                shown = re.findall(NUMBER, cell)
                expected = [row.get(column, "*") for column in columns.split() if column == "*" or row[column]]
                assert len(shown) >= len([number for number in expected if number != "*"]), (path.name, row, cell)
                assert all(ours in ("*", theirs) for ours, theirs in zip(expected, shown, strict=False)), (row, cell)
                unchecked -= set(columns.split())
            assert not unchecked, (path.name, row)


def _interval(metric: str) -> str:
    return f"{metric} {metric}_low {metric}_high"


def _cell(cells: dict[str, str], part: str) -> str:
    return next(cell for column, cell in cells.items() if part in column)


def _flow(report, row):
    cells = report.row("flow by hospital", row["hospital"], "included")
    columns = "included_at_most training_at_most held_out_at_most excluded_at_most refused evaluated"
    for cell, column in zip(cells.values(), columns.split(), strict=False):
        assert cell.startswith("at most") == (column.endswith("at_most") and row[column] != "0")
        yield cell, column


def _baseline(report, row):
    cells = report.row("own and the merged", row["hospital"], "own model")
    columns = ("evaluated", "own_auroc", f"{_interval('merged_auroc')} auroc_classes", _interval("difference"))
    yield from zip(cells.values(), columns, strict=True)


def _classes(report, row):
    if row["hospital"] in POOLED:
        cells = report.row("confidence intervals", row["class"], "specificity")
        yield cells["specificity"].replace("none to report", "0 of 0"), f"{_interval('specificity')} * negatives"
    else:
        cells = report.row("", row["hospital"], "without it", row["class"])
        yield cells["without it"], "negatives"
    yield cells["sensitivity"].replace("none to report", "0 of"), f"{_interval('sensitivity')} * positives"
    yield _cell(cells, "AUROC"), _interval("auroc")
    yield (re.findall(r"(\d+) more refused", cells["sensitivity"]) or ["0"])[0], "refused"


def _thresholds(report, row):
    pooled = report.row(f"^{re.escape(row['class'])}(,|$)", row["threshold"], "score")
    yield pooled["score"], "score"
    if row["hospital"] in POOLED:
        yield from ((pooled[metric], _interval(metric)) for metric in ("sensitivity", "specificity"))
    else:
        cell = report.row("", row["hospital"], row["threshold"], row["class"])[row["threshold"]]
        sensitivity = f"{_interval('sensitivity')} true_positives_noised positives"
        yield cell, f"{sensitivity} {_interval('specificity')} true_negatives_noised negatives"


def _hospitals(report, row):
    if row["training_images"]:
        yield _cell(report.row("their vectors", row["hospital"], "norm of its vector"), "training"), "training_images"
    if row["evaluated"]:
        cells = report.row("Performance by hospital", row["hospital"], "evaluated")
        yield cells["evaluated"].replace(",", ""), "evaluated"
        yield cells["balanced accuracy"], _interval("balanced_accuracy")
        yield from ((cells["accuracy"], _interval("accuracy")), (cells["mean AUROC"], _interval("auroc")))
        yield cells["mean AUROC"].partition("over")[2] or [*cells.values()][1], "auroc_classes"


def _subgroups(report, row):
    cells = next(
        cells for title, _, name, cells in report.rows if "subgroup" in title and name == row["subgroup"].strip()
    )
    yield from zip(cells.values(), ("evaluated", _interval("auroc"), "auroc_classes"), strict=True)


_PLACES = {
    "flow.csv": _flow,
    "baseline.csv": _baseline,
    "classes.csv": _classes,
    "thresholds.csv": _thresholds,
    "hospitals.csv": _hospitals,
    "subgroups.csv": _subgroups,
}
