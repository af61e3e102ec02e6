"""The table of a simulation: as Python objects, as text, and as JSON.

Tests: tests/datavector_trials/simulation/test_api.py, tests/datavector_trials/simulation/report/test_comparisons.py.
"""

import math
import textwrap
from collections import defaultdict
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from datetime import timedelta
from enum import StrEnum
from functools import partial
from html import escape
from pathlib import Path
from typing import Any, NamedTuple

from datavector.evaluation.bootstrap import ACCURACY, AUROC, AUROC_WITHIN, BALANCED_ACCURACY, Bootstrap
from datavector.evaluation.class_pairs import ClassPair
from datavector.evaluation.gain import Gain, format_difference
from datavector.evaluation.patient_ids import PatientIds
from datavector.evaluation.roc import MIN_AUROC_PATIENTS, Estimate
from datavector.evaluation.table import Figure, Table
from datavector_trials.simulation.options import RowKind
from datavector_trials.simulation.report.abstentions import Abstentions
from datavector_trials.simulation.report.curves import CurvePoint
from datavector_trials.simulation.report.text_table import TextTable
from datavector_trials.simulation.schedule import format_time

FORMAT = "datavector-simulation/2"
METRIC_TITLES = {ACCURACY: "Accuracy", BALANCED_ACCURACY: "Balanced accuracy", AUROC: "AUROC"}
STRATIFIED_TITLES = {AUROC_WITHIN: "AUROC within hospitals", **METRIC_TITLES, AUROC: "Pooled AUROC"}
TEXT_WIDTH = 116

type Paragraph = TextTable | Sequence[str]

# Names in the table that are no single model.
PERSONALISED = "Personalised, at home"
AT_HOME = "Alone, at home"  # each hospital's model, on its own patients
BEST_HOSPITAL = "The best hospital alone"  # in each metric
AVERAGE_HOSPITAL = "The average hospital alone"
ELSEWHERE = "at other hospitals"  # the subgroup of the patients who are not of the baseline's hospital


class Question(StrEnum):
    """A comparison of the last merged model. The values are the verdict's headings."""

    HOME = "At home"
    PERSONALISED = "At home with personalised model"
    ELSEWHERE = "At other hospitals"
    POOLED = "Against pooled training"


class Site(NamedTuple):
    """A hospital of the test set, its name for readers and in the table, and its test patients."""

    hospital: str
    title: str
    patients: int


class Uploads(NamedTuple):
    """How often a hospital uploads weights for a model, and their total size, at the hospital that uploads most."""

    times: int
    megabytes: float


@dataclass(frozen=True)
class Row:
    """One model's results on the test set. Metrics are shares from 0 to 1.

    Attributes:
        hospital: that has trained it alone.
        uploads: None for controls and pooled training.
    """

    kind: RowKind
    model: str
    bootstrap: Bootstrap = field(repr=False)
    hospital: str = ""
    uploads: Uploads | None = None

    @property
    def accuracy(self) -> Estimate:
        return self.bootstrap.estimate(ACCURACY)

    @property
    def balanced_accuracy(self) -> Estimate:
        return self.bootstrap.estimate(BALANCED_ACCURACY)

    @property
    def auroc(self) -> Estimate:
        return self.bootstrap.estimate(AUROC)

    @property
    def auroc_within(self) -> Estimate | None:
        """The AUROC within hospitals; None if the test set names no hospital."""
        return self.estimates.get(AUROC_WITHIN)

    @property
    def estimates(self) -> dict[str, Estimate]:
        return {metric: self.bootstrap.estimate(metric) for metric in self.bootstrap.metrics}

    @property
    def ascii_name(self) -> str:
        """It differs from `model` if that has a hospital's name as the user wrote it."""
        return alone_name(self.hospital) if self.hospital else self.model

    def difference(self, other: Row, metric: str = "accuracy") -> Estimate:
        """This model's metric minus another's, with the interval of the paired differences."""
        return (self.bootstrap - other.bootstrap).estimate(metric)


def alone_name(hospital: str) -> str:
    return f"{hospital} alone"


class TimedRelease(NamedTuple):
    """A release of a schedule.

    Attributes:
        time: since the beginning.
        vectors: how many it has of each generation.
        is_served: whether clients got it.
    """

    time: timedelta
    row: Row
    vectors: Sequence[int]
    is_served: bool


class HospitalCost(NamedTuple):
    """A hospital's work in a schedule. A connection is a poll that leads to an evaluation, a training, or both."""

    hospital: str
    trainings: int
    connections: int
    megabytes_up: float
    megabytes_down: float


@dataclass(frozen=True)
class Timeline:
    """What happened in a schedule."""

    releases: Sequence[TimedRelease]
    hospitals: Sequence[HospitalCost]
    notes: Sequence[str]

    def tables(self, metric_titles: Iterable[str]) -> list[TextTable]:
        releases = []
        for time, row, vectors, is_served in self.releases:
            figures = map(format_estimate, row.estimates.values())
            releases.append([format_time(time), " + ".join(map(str, vectors)), "yes" if is_served else "no", *figures])
        costs = [[name, *map(str, counts), f"{up:,.1f}", f"{down:,.1f}"] for name, *counts, up, down in self.hospitals]
        caption = "Every release of the schedule, with its vectors by generation. In %, with 95% confidence intervals:"
        cost_header = ["Hospital", "Trainings", "Connections", "MB up", "MB down"]
        return [
            TextTable(caption, ["Time", "Vectors", "Served", *metric_titles], releases),
            TextTable("Each hospital's work in the schedule:", cost_header, costs),
        ]

    def to_dict(self) -> dict[str, Any]:
        releases = [
            {
                "version": release.row.model,
                "minutes": release.time // timedelta(minutes=1),
                "vectors": [*release.vectors],
                "served": release.is_served,
                **_to_json(release.row.estimates),
            }
            for release in self.releases
        ]
        return {"releases": releases, "hospitals": [cost._asdict() for cost in self.hospitals]}


@dataclass(frozen=True, repr=False)
class SimulationResult:
    """The models of a simulation, compared on one test set. `print(result)` and notebooks show the tables.

    Attributes:
        notes: what a reader of the table must know, such as a quarantined vector.
        release: the folder of the last merged model; None without the row "merged".
        curves: of the trainings behind the rows.
        unit: what `test_images` counts: "image" or "case".
        patient_ids: which of them have one. Each of the others counts as one of `test_patients`.
        timeline: None without a schedule.
        table: all figures, also those of each class and hospital, and the paired differences.
        sites: the hospitals that the test set names.
        verdict: lines that say whether joining helps.
        refusals: the abstentions, by hospital; empty without a release, or if that has no out-of-distribution detector.
        unranked_pairs: the classes that no hospital's test images have together.
        answer: the verdict in one sentence.
        seeds: how many trainings each figure is the mean of.
    """

    rows: Sequence[Row]
    test_images: int
    test_patients: int
    notes: Sequence[str] = ()
    release: Path | None = None
    curves: Sequence[CurvePoint] = ()
    unit: str = "image"
    patient_ids: PatientIds = PatientIds.UNKNOWN
    timeline: Timeline | None = None
    table: Table = field(default_factory=Table)
    sites: Sequence[Site] = ()
    verdict: Sequence[str] = ()
    refusals: Sequence[Abstentions] = ()
    unranked_pairs: Sequence[ClassPair] = ()
    answer: str = ""
    seeds: int = 1

    def __getitem__(self, model: str) -> Row:
        """The row of a model, by its name in the table."""
        return {name: row for row in self.rows for name in (row.ascii_name, row.model)}[model]

    @property
    def merged(self) -> Row | None:
        """The row of the last merged model."""
        return next((row for row in reversed(self.rows) if row.kind is RowKind.MERGED), None)

    def best_hospital(self, metric: str = "accuracy") -> Row | None:
        """The hospital that has the highest metric alone. Choosing it on the test set favours the hospital."""
        alone = [row for row in self.rows if row.kind is RowKind.ALONE]
        return max(alone, key=lambda row: row.bootstrap.estimate(metric).value, default=None)

    @property
    def matrix_models(self) -> list[str]:
        """The rows of the cross-site matrix; none if no class has an AUROC within hospitals."""
        models = dict.fromkeys(figure.model for figure in self.table if figure.model != AT_HOME)
        return [model for model in models if self.table.get(model, AUROC_WITHIN)]

    @property
    def gains(self) -> dict[Question, Gain]:
        """The last merged model's gains, for the questions that the models and the test patients can answer."""
        merged = self.merged.model if self.merged else ""
        pooled = next((row.model for row in self.rows if row.kind is RowKind.POOLED), None)
        gains = {
            Question.HOME: Gain.read(self.table, merged, AT_HOME),
            Question.PERSONALISED: Gain.read(self.table, PERSONALISED, AT_HOME),
            Question.ELSEWHERE: Gain.read(self.table, merged, AVERAGE_HOSPITAL, subgroup=ELSEWHERE),
            Question.POOLED: Gain.read(self.table, merged, pooled) if pooled else Gain(None, None),
        }
        return {question: gain for question, gain in gains.items() if gain.auroc}

    def summary(self) -> str:
        """What the command prints: the answer, any schedule, the notes, the main table and the verdict."""
        main_table = self._matrix_table() if self.matrix_models else self._model_table()
        return _to_text([[self.answer], *self._schedule_tables(), self._note_lines(), main_table, self.verdict])

    def __repr__(self) -> str:
        return _to_text(self._paragraphs())

    def _repr_html_(self) -> str:
        """The same, as a notebook shows it."""
        return "".join(
            part.to_html() if isinstance(part, TextTable) else "".join(f"<p>{escape(line)}</p>" for line in part)
            for part in self._paragraphs()
        )

    def _note_lines(self) -> list[str]:
        return [f"Note: {note}" for note in self.notes]

    @property
    def _titles(self) -> Mapping[str, str]:
        """The titles of the rows' metrics."""
        return STRATIFIED_TITLES if self.sites else METRIC_TITLES

    @property
    def _noun(self) -> str:
        return f"{self.patient_ids.noun(self.unit)}s"

    def _schedule_tables(self) -> list[TextTable]:
        return [table for table in self.timeline.tables(self._titles.values()) if table.lines] if self.timeline else []

    def _paragraphs(self) -> list[Paragraph]:
        shown = {PERSONALISED, AT_HOME, self.merged and self.merged.model}
        at_home = [figure for figure in self.table if figure.hospital and figure.model in shown]
        differences = [figure for figure in self.table if figure.minus and not figure.hospital]
        caption = f"Each hospital alone and the last merged model, on its own test {self._noun}. In % and points:"
        tables = [
            *([self._matrix_table()] if self.matrix_models else []),
            self._model_table(),
            _pivot("Differences. In points, with paired intervals:", differences, self._titles),
            _pivot(caption, at_home, METRIC_TITLES),
        ]
        details = [table for table in tables[1:] if table.lines]
        return [[self.answer], tables[0], self.verdict, *details, *self._schedule_tables(), self._note_lines()]

    def matrix_row(self, model: str) -> list[Figure | None]:
        """Return a model's AUROC at each site, and then that within all of them."""
        at_sites = [self.table.get(model, AUROC, hospital=site.title) for site in self.sites]
        return [*at_sites, self.table.get(model, AUROC_WITHIN)]

    def matrix_cells(self, model: str) -> list[str]:
        """Format a model's AUROCs in %, with a star at home. The release gets none where it mostly abstains."""
        is_released = self.merged is not None and model == self.merged.model
        mostly_abstained = {entry.hospital for entry in self.refusals if entry.is_majority and is_released}
        cells = []
        for (_, title, _), auroc in zip(self.sites, self.matrix_row(model), strict=False):
            cell = f"{100 * auroc.value:.1f}{'*' * (model == alone_name(title))}" if auroc else "too few"
            cells.append("refused" if title in mostly_abstained else cell)
        return cells

    def _matrix_table(self) -> TextTable:
        models = self.matrix_models
        titles = [site.title for site in self.sites]
        within = {name: format_estimate(self.table.estimate(name, AUROC_WITHIN)) for name in models}
        lines = [[name, *self.matrix_cells(name), within[name]] for name in models]
        lines.append([f"Test {self._noun}", *(f"{site.patients:,}" for site in self.sites), ""])
        lines.append(["Scored classes", *(str(mean.classes if mean else 0) for mean in self.matrix_row(models[0]))])
        if abstentions := {entry.hospital: str(entry) for entry in self.refusals}:
            lines.append([f"Refused {self.unit}s", *(abstentions[title] for title in titles), ""])
        header = ["Model", *titles, "Within hospitals"]
        if self.unranked_pairs:
            pooled = {row.model: f"{100 * row.auroc.value:.1f}" for row in self.rows}
            header.insert(-1, "Pooled")
            for line in lines:
                line.insert(-1, pooled.get(line[0], ""))
        caption = (
            f"AUROC in % on each hospital's test {self._noun}. The last column has all hospitals, and a 95% interval.\n"
            f"* marks a model at home. A class is scored if at least {MIN_AUROC_PATIENTS} {self._noun} have it, and "
            f"{MIN_AUROC_PATIENTS} do not."
        )
        return TextTable(caption, header, lines)

    def _model_table(self) -> TextTable:
        test_set = f"{self.test_images:,} test {self.unit}s"
        if self.patient_ids is PatientIds.ALL:
            test_set += f" of {self.test_patients:,} patients"
        header = ["Model", *self._titles.values()]
        lines = [[row.model, *map(format_estimate, row.estimates.values())] for row in self.rows]
        if any(row.uploads for row in self.rows):
            header += ["Uploads", "MB per hospital"]
            for line, row in zip(lines, self.rows, strict=True):
                line += [str(row.uploads.times), f"{row.uploads.megabytes:,.1f}"] if row.uploads else ["", ""]
        return TextTable(f"{test_set}. In %, with 95% confidence intervals:", header, lines)

    def to_dict(self) -> dict[str, Any]:
        """The content of results.json."""
        rows = [
            {
                "kind": row.kind.value,
                "model": row.model,
                **_to_json(row.estimates),
                "uploads": row.uploads.times if row.uploads else None,
                "megabytes": round(row.uploads.megabytes, 6) if row.uploads else None,
            }
            for row in self.rows
        ]
        content = {
            "format": FORMAT,
            "test": {"images": self.test_images, "patients": self.test_patients},
            "seeds": self.seeds,
            "rows": rows,
            "hospitals": [{"hospital": site.title, "patients": site.patients} for site in self.sites],
            "notes": [*self.notes],
            "answer": self.answer,
            "verdict": [*self.verdict],
            "refusals": [entry._asdict() for entry in self.refusals],
            "unranked_pairs": [*map(list, self.unranked_pairs)],
            "figures": [_rounded(figure) for figure in self.table],
        }
        return content | {"timeline": self.timeline.to_dict()} if self.timeline else content


def _pivot(caption: str, figures: Iterable[Figure], titles: Mapping[str, str]) -> TextTable:
    """Lay figures out with a column for each metric, and a line for each model or difference, by hospital."""
    cells = defaultdict[tuple[str, str], dict[str, str]](dict)
    for figure in sorted(figures, key=lambda figure: figure.hospital):
        if not figure.label:
            name = f"{figure.model} minus: {figure.minus}" if figure.minus else figure.model
            format_cell = format_difference if figure.minus else format_estimate
            cells[name, figure.hospital or figure.subgroup or "all"][figure.metric] = format_cell(figure.estimate)
    lines = [[*key, *(by_metric.get(metric, "") for metric in titles)] for key, by_metric in cells.items()]
    return TextTable(caption, ["Model", "Patients", *titles.values()], lines)


def _to_text(paragraphs: Iterable[Paragraph]) -> str:
    wrap = partial(textwrap.fill, width=TEXT_WIDTH, subsequent_indent="  ", break_on_hyphens=False)
    texts = (part.to_text() if isinstance(part, TextTable) else "\n".join(map(wrap, part)) for part in paragraphs)
    return "\n\n".join(filter(None, texts))


def format_estimate(estimate: Estimate | None) -> str:
    if estimate is None or math.isnan(estimate.value):
        return "undefined"
    return f"{100 * estimate.value:.1f} ({100 * estimate.low:.1f} to {100 * estimate.high:.1f})"


def _to_json(estimates: Mapping[str, Estimate]) -> dict[str, dict[str, Any]]:
    return {metric: _rounded(estimate) for metric, estimate in estimates.items()}


def _rounded(record: Estimate | Figure) -> dict[str, Any]:
    """Return the fields for JSON, which has no NaN."""
    numbers = {name: getattr(record, name) for name in Estimate._fields}
    return record._asdict() | {name: None if math.isnan(value) else round(value, 5) for name, value in numbers.items()}
