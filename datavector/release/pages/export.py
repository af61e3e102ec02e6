"""Write what a paper needs from a release: tables, figures, the model card and a paragraph of methods.

All is rendered from `release.json`. The report is rendered again too, because the release's own may be an older
version's, with other tables.

Tests: tests/datavector/release/pages/test_export.py, tests/released/test_reports.py.
"""

import re
from pathlib import Path

from datavector.errors import ReleaseError, UsageError
from datavector.evaluation.bootstrap import AUROC
from datavector.release import CARD_FILE, REPORT_FILE
from datavector.release.formats import has_renderable_results
from datavector.release.pages.csv_tables import csv_tables
from datavector.release.pages.methods import describe_methods
from datavector.release.pages.model_card import model_card
from datavector.release.pages.report import confusion_and_reliability, report_page
from datavector.release.pages.results_table import ReleaseResults, baselines
from datavector.release.pages.roc_plots import plots
from datavector.release.schema import ReleaseInfo
from datavector.templates import render
from datavector.utils.csv_text import write_table
from datavector.utils.fs import atomic_write, is_empty_folder, translate_disk_full
from datavector.utils.paths import exists

METHODS_FILE = "methods.md"


def export_report(release: ReleaseInfo, output: Path) -> list[str]:
    """Write the files into a new or empty folder, and return their names."""
    version = release["version"]
    if "personalised" in release:
        raise UsageError(
            f"{version} is a personalised model, which has no results of the study",
            remedy=f"name the release {release['personalised']['release']} instead",
        )
    if not has_renderable_results(release):
        raise ReleaseError(f"{version} is too old to have the figures", remedy=f"read its {REPORT_FILE}")
    if exists(output) and not is_empty_folder(output):
        raise UsageError(f"{output} exists, and is not an empty folder", remedy="remove it, or name a new folder")
    tables = {name: [*rows] for name, rows in csv_tables(release).items()}
    texts = {
        **_figures(release),
        METHODS_FILE: describe_methods(release),
        CARD_FILE: model_card(release),
        REPORT_FILE: report_page(release),
    }
    with translate_disk_full(output):
        output.mkdir(parents=True, exist_ok=True)
        for name, rows in tables.items():
            write_table(output / name, rows, bom="if_needed", mode=0o644)
        for name, text in texts.items():
            with atomic_write(output / name) as file:
                file.write(text.encode())
    return [*tables, *texts]


def _figures(release: ReleaseInfo) -> dict[str, str]:
    """Render the report's figures as SVG documents, by file name."""
    classes = release["classes"]
    figures = {}
    results = ReleaseResults(release)
    if rows := baselines(release, results):
        figures["baseline.svg"] = _draw("forest", rows)
    pooled = "pooled " if len(release["evaluation"]["hospitals"]) > 1 else ""
    for label, curves in plots(classes, release["evaluation"].get("scores", []), classes).items():
        stem = "-".join([str(classes.index(label) + 1), *re.findall(r"\w+", label[:40])])
        for prefix, title, plot, legend in (
            ("roc", "ROC curve", curves.roc, f"AUROC {results.percent(AUROC, label=label)}"),
            ("precision-recall", "precision-recall curve", curves.precision_recall, "at the evaluated prevalence"),
            ("net-benefit", "decision curve", curves.net_benefit, "dashed: treat all; 0: treat none"),
        ):
            name = f"{label}: {pooled}{title}"
            figures[f"{prefix}-{stem}.svg"] = _draw("curves", [plot], name, (name, legend))
    if predictions := confusion_and_reliability(classes, release["evaluation"]):
        figures["reliability.svg"] = _draw("reliability", predictions["steps"])
    return figures


def _draw(macro: str, *arguments: object) -> str:
    return render(Path(__file__).with_name("figure_file.html"), macro=macro, arguments=arguments).lstrip()
