"""The table of a simulation: as Python objects, as text, and as JSON.

Tests: tests/datavector_trials/simulation/test_api.py, tests/datavector_trials/simulation/report/test_cross_site.py.
"""

import math
import textwrap
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from datetime import timedelta
from html import escape
from pathlib import Path
from typing import Any, NamedTuple

from datavector.evaluation.bootstrap import AUROC_WITHIN, METRICS, Bootstrap
from datavector.evaluation.class_pairs import ClassPair
from datavector.evaluation.patient_ids import PatientIds
from datavector.evaluation.roc import MIN_AUROC_PATIENTS, Estimate
from datavector_trials.simulation.options import RowKind
from datavector_trials.simulation.report.abstentions import Abstentions
from datavector_trials.simulation.report.cross_site import CrossSite, MatrixRow
from datavector_trials.simulation.report.curves import CurvePoint
from datavector_trials.simulation.report.tables import Table
from datavector_trials.simulation.schedule import format_time

FORMAT = "datavector-simulation/1"
METRIC_TITLES = {"accuracy": "Accuracy", "balanced_accuracy": "Balanced accuracy", "auroc": "AUROC"}
STRATIFIED_TITLES = {AUROC_WITHIN: "AUROC within hospitals", **METRIC_TITLES, "auroc": "Pooled AUROC"}
TEXT_WIDTH = 116
BASELINES = (RowKind.FED3R, RowKind.FEDAVG, RowKind.POOLED)  # subtracted from the merged model


class Uploads(NamedTuple):
    """How often a hospital uploads weights for a model, and their total size, at the hospital that uploads most."""

    times: int
    megabytes: float


@dataclass(frozen=True)
class Row:
    """One model's results on the test set. Metrics are shares from 0 to 1.

    Attributes:
        uploads: None for controls and pooled training.
        ascii_name: differs from `model` if that has a hospital's name as the user wrote it.
    """

    kind: RowKind
    model: str
    bootstrap: Bootstrap = field(repr=False)
    uploads: Uploads | None = None
    ascii_name: str = field(default="", repr=False)

    @property
    def accuracy(self) -> Estimate:
        return self.bootstrap.estimate("accuracy")

    @property
    def balanced_accuracy(self) -> Estimate:
        return self.bootstrap.estimate("balanced_accuracy")

    @property
    def auroc(self) -> Estimate:
        return self.bootstrap.estimate("auroc")

    @property
    def auroc_within(self) -> Estimate | None:
        """The AUROC within hospitals; None if the test set names no hospital."""
        return self.bootstrap.estimate(AUROC_WITHIN) if AUROC_WITHIN in self.bootstrap.metrics else None

    def difference(self, other: Row, metric: str = "accuracy") -> Estimate:
        """This model's metric minus another's, with the interval of the paired differences."""
        return (self.bootstrap - other.bootstrap).estimate(metric)


@dataclass(frozen=True)
class HospitalGain:
    """A hospital alone and the last merged model, on the hospital's own test patients."""

    hospital: str
    test_patients: int
    alone: Row
    merged: Row

    def gain(self, metric: str = "accuracy") -> Estimate:
        return self.merged.difference(self.alone, metric)


class AdjustedComparison(NamedTuple):
    """Two models on a hospital's own test patients, both adjusted to the prevalence among its training patients."""

    hospital: str
    alone: Bootstrap
    merged: Bootstrap

    def estimates(self) -> dict[str, dict[str, Estimate]]:
        """The metrics of training alone, and the paired differences."""
        rows = {
            "alone": self.alone,
            "merged_minus_alone": self.merged - self.alone,
        }
        return {name: row.estimates() for name, row in rows.items()}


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

    def tables(self, metric_titles: Sequence[str]) -> list[Table]:
        releases = [
            [
                format_time(release.time),
                " + ".join(map(str, release.vectors)),
                "yes" if release.is_served else "no",
                *map(format_estimate, _estimates(release.row).values()),
            ]
            for release in self.releases
        ]
        costs = [
            [name, str(trainings), str(connections), f"{up:,.1f}", f"{down:,.1f}"]
            for name, trainings, connections, up, down in self.hospitals
        ]
        return [
            Table(
                "Every release of the schedule, with its vectors by generation. In %, with 95% confidence intervals:",
                ["Time", "Vectors", "Served", *metric_titles],
                releases,
            ),
            Table(
                "Each hospital's work in the schedule:",
                ["Hospital", "Trainings", "Connections", "MB up", "MB down"],
                costs,
            ),
        ]

    def to_dict(self) -> dict[str, Any]:
        releases = [
            {
                "version": release.row.model,
                "minutes": release.time // timedelta(minutes=1),
                "vectors": [*release.vectors],
                "served": release.is_served,
                **_to_json(_estimates(release.row)),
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
        hospitals: what each gains. It needs the rows "alone" and "merged", and a test set that names hospitals.
        curves: of the trainings behind the rows.
        unit: what `test_images` counts: "image" or "case".
        patient_ids: which of them have one. Each of the others counts as one of `test_patients`.
        timeline: None without a schedule.
        adjusted: like `hospitals`, but with prevalence adjustment.
        cross_site: None if no class has an AUROC within hospitals.
        verdict: lines that say whether joining helps.
        refusals: the abstentions, by hospital; empty without a release, or if that has no out-of-distribution detector.
        unranked_pairs: the classes that no hospital's test images have together.
        answer: the verdict in one sentence.
    """

    rows: Sequence[Row]
    test_images: int
    test_patients: int
    notes: Sequence[str] = ()
    release: Path | None = None
    hospitals: Sequence[HospitalGain] = ()
    curves: Sequence[CurvePoint] = ()
    unit: str = "image"
    patient_ids: PatientIds = PatientIds.UNKNOWN
    timeline: Timeline | None = None
    adjusted: Sequence[AdjustedComparison] = ()
    cross_site: CrossSite | None = None
    verdict: Sequence[str] = ()
    refusals: Sequence[Abstentions] = ()
    unranked_pairs: Sequence[ClassPair] = ()
    answer: str = ""

    def __getitem__(self, model: str) -> Row:
        """The row of a model, by its name in the table."""
        return {name: row for row in self.rows for name in (row.ascii_name, row.model) if name}[model]

    @property
    def merged(self) -> Row | None:
        """The row of the last merged model."""
        return next((row for row in reversed(self.rows) if row.kind is RowKind.MERGED), None)

    def best_hospital(self, metric: str = "accuracy") -> Row | None:
        """The hospital that has the highest metric alone. Choosing it on the test set favours the hospital."""
        alone = [row for row in self.rows if row.kind is RowKind.ALONE]
        return max(alone, key=lambda row: row.bootstrap.estimate(metric).value, default=None)

    def differences_to_best_hospital(self, row: Row) -> dict[str, Estimate]:
        """The paired differences by metric; empty if no hospital was evaluated alone."""
        best = {metric: self.best_hospital(metric) for metric in row.bootstrap.metrics}
        return {metric: row.difference(hospital, metric) for metric, hospital in best.items() if hospital}

    def summary(self) -> str:
        """What the command prints: the answer, any schedule, the notes, the main table and the verdict."""
        main_table = self._matrix_table(self.cross_site) if self.cross_site else self._model_table()
        return _to_text(
            [self._answer_lines(), *self._schedule_tables(), self._note_lines(), main_table, self._verdict_lines()]
        )

    def __repr__(self) -> str:
        main_table, *details = self._tables()
        return _to_text([self._answer_lines(), main_table, self._verdict_lines(), *details, self._note_lines()])

    def _repr_html_(self) -> str:
        """The tables, the verdict and the notes, as a notebook shows them."""
        main_table, *details = (table.to_html() for table in self._tables())
        verdict, notes = ([f"<p>{escape(line)}</p>" for line in lines] for lines in (self.verdict, self._note_lines()))
        return "".join([f"<p>{escape(self.answer)}</p>", main_table, *verdict, *details, *notes])

    def _answer_lines(self) -> list[str]:
        return textwrap.wrap(self.answer, TEXT_WIDTH)

    def _note_lines(self) -> list[str]:
        return [f"Note: {note}" for note in self.notes]

    def _verdict_lines(self) -> list[str]:
        return [
            textwrap.fill(line, TEXT_WIDTH, subsequent_indent="  ", break_on_hyphens=False) for line in self.verdict
        ]

    @property
    def _titles(self) -> list[str]:
        """The titles of the rows' metrics."""
        return [*(STRATIFIED_TITLES if self.rows and self.rows[0].auroc_within else METRIC_TITLES).values()]

    def _schedule_tables(self) -> list[Table]:
        return [table for table in self.timeline.tables(self._titles) if table.lines] if self.timeline else []

    def _tables(self) -> list[Table]:
        comparisons = [
            self._best_hospital_table(),
            self._baseline_table(),
            self._hospital_table(),
            self._adjusted_table(),
        ]
        matrix = [self._matrix_table(self.cross_site)] if self.cross_site else []
        return [
            *matrix,
            self._model_table(),
            *(table for table in comparisons if table.lines),
            *self._schedule_tables(),
        ]

    def matrix_cells(self, matrix: CrossSite, row: MatrixRow) -> list[str]:
        """Format a row of the matrix. The release gets no figure at a hospital where it mostly abstains."""
        is_released = self.merged is not None and row.model == self.merged.model
        mostly_abstained = {entry.hospital for entry in self.refusals if entry.is_majority and is_released}
        cells = zip(matrix.sites, matrix.format_cells(row), strict=True)
        return ["refused" if site.title in mostly_abstained else cell for site, cell in cells]

    def _matrix_table(self, matrix: CrossSite) -> Table:
        sites = matrix.sites
        samples = f"{self.patient_ids.noun(self.unit)}s"
        lines = [[row.model, *self.matrix_cells(matrix, row), format_estimate(row.within)] for row in matrix.rows]
        lines.append([f"Test {samples}", *(f"{site.patients:,}" for site in sites), ""])
        lines.append(["Scored classes", *(str(site.classes) for site in sites), str(matrix.classes)])
        if abstentions := {entry.hospital: str(entry) for entry in self.refusals}:
            lines.append([f"Refused {self.unit}s", *(abstentions[site.title] for site in sites), ""])
        header = ["Model", *(site.title for site in sites), "Within hospitals"]
        if self.unranked_pairs:
            pooled = {row.model: f"{100 * row.auroc.value:.1f}" for row in self.rows}
            header.insert(-1, "Pooled")
            for line in lines:
                line.insert(-1, pooled.get(line[0], ""))
        caption = (
            f"AUROC in % on each hospital's test {samples}. The last column has all hospitals, and a 95% interval.\n"
            f"* marks a model at home. A class is scored if at least {MIN_AUROC_PATIENTS} {samples} have it, and "
            f"{MIN_AUROC_PATIENTS} do not."
        )
        return Table(caption, header, lines)

    def _model_table(self) -> Table:
        test_set = f"{self.test_images:,} test {self.unit}s"
        if self.patient_ids is PatientIds.ALL:
            test_set += f" of {self.test_patients:,} patients"
        caption = f"{test_set}. In %, with 95% confidence intervals:"
        header = ["Model", *self._titles]
        lines = [[row.model, *map(format_estimate, _estimates(row).values())] for row in self.rows]
        if any(row.uploads for row in self.rows):
            header += ["Uploads", "MB per hospital"]
            for line, row in zip(lines, self.rows, strict=True):
                line += [str(row.uploads.times), f"{row.uploads.megabytes:,.1f}"] if row.uploads else ["", ""]
        return Table(caption, header, lines)

    def _best_hospital_table(self) -> Table:
        lines = [
            [row.model, *map(format_difference, self.differences_to_best_hospital(row).values())]
            for row in self.rows
            if row.kind is not RowKind.ALONE and self.best_hospital()
        ]
        caption = "Minus the best hospital alone in each metric. In points, with paired intervals:"
        return Table(caption, ["Model", *self._titles], lines)

    def _baseline_table(self) -> Table:
        lines = [
            [row.model, *map(format_difference, differences.values())]
            for row in self.rows
            if (differences := self._merged_minus(row))
        ]
        caption = "The last merged model minus each baseline. In points, with paired intervals:"
        return Table(caption, ["Baseline", *self._titles], lines)

    def _hospital_table(self) -> Table:
        lines = []
        for hospital in self.hospitals:
            alone = map(format_estimate, _estimates(hospital.alone).values())
            lines.append([hospital.hospital, f"{hospital.test_patients:,}", "alone", *alone])
            lines.append(["", "", "merged", *map(format_estimate, _estimates(hospital.merged).values())])
            lines.append(["", "", "gain", *(format_difference(hospital.gain(metric)) for metric in METRICS)])
        samples = f"{self.patient_ids.noun(self.unit)}s"
        caption = f"Each hospital alone and the last merged model, on its own test {samples}. In % and points:"
        return Table(caption, ["Hospital", samples.capitalize(), "Model", *METRIC_TITLES.values()], lines)

    def _adjusted_table(self) -> Table:
        lines = []
        for comparison in self.adjusted:
            estimates = comparison.estimates()
            lines.append([comparison.hospital, "alone", *map(format_estimate, estimates.pop("alone").values())])
            for name, differences in estimates.items():
                lines.append(["", name.replace("_", " "), *map(format_difference, differences.values())])
        caption = "The same, adjusted to each hospital's prevalence. In % and points:"
        return Table(caption, ["Hospital", "Model", *self._titles], lines)

    def _merged_minus(self, row: Row) -> dict[str, Estimate]:
        """The paired differences by metric; empty without a merged model, or if the row is not among BASELINES."""
        if self.merged is None or row.kind not in BASELINES:
            return {}
        return {metric: self.merged.difference(row, metric) for metric in row.bootstrap.metrics}

    def to_dict(self) -> dict[str, Any]:
        """The content of results.json."""
        rows = [
            {
                "kind": row.kind.value,
                "model": row.model,
                **_to_json(_estimates(row)),
                "uploads": row.uploads.times if row.uploads else None,
                "megabytes": round(row.uploads.megabytes, 6) if row.uploads else None,
                "minus_best_hospital": _to_json(self.differences_to_best_hospital(row)),
                "merged_minus_this": _to_json(self._merged_minus(row)),
            }
            for row in self.rows
        ]
        hospitals = [
            {
                "hospital": hospital.hospital,
                "patients": hospital.test_patients,
                "alone": _to_json(_estimates(hospital.alone)),
                "merged": _to_json(_estimates(hospital.merged)),
                "gain": _to_json({metric: hospital.gain(metric) for metric in METRICS}),
            }
            for hospital in self.hospitals
        ]
        test = {"images": self.test_images, "patients": self.test_patients}
        content = {"format": FORMAT, "test": test, "rows": rows, "hospitals": hospitals, "notes": [*self.notes]}
        content["answer"] = self.answer
        content["verdict"] = [*self.verdict]
        content["refusals"] = [entry._asdict() for entry in self.refusals]
        content["unranked_pairs"] = [*map(list, self.unranked_pairs)]
        if self.cross_site:
            content["cross_site"] = _cross_site_to_json(self.cross_site)
        if self.adjusted:
            content["adjusted"] = [
                {"hospital": entry.hospital, **{name: _to_json(row) for name, row in entry.estimates().items()}}
                for entry in self.adjusted
            ]
        return content | {"timeline": self.timeline.to_dict()} if self.timeline else content


def _estimates(row: Row) -> dict[str, Estimate]:
    return row.bootstrap.estimates()


def _to_text(paragraphs: Iterable[Table | list[str]]) -> str:
    return "\n\n".join(part.to_text() if isinstance(part, Table) else "\n".join(part) for part in paragraphs if part)


def format_estimate(estimate: Estimate) -> str:
    if math.isnan(estimate.value):
        return "undefined"
    return f"{100 * estimate.value:.1f} ({100 * estimate.low:.1f} to {100 * estimate.high:.1f})"


def format_difference(estimate: Estimate) -> str:
    if math.isnan(estimate.value):
        return "undefined"
    return f"{100 * estimate.value:+.1f} ({100 * estimate.low:+.1f} to {100 * estimate.high:+.1f})"


def _to_json(estimates: Mapping[str, Estimate]) -> dict[str, dict[str, float | None]]:
    return {
        metric: {name: _rounded(value) for name, value in estimate._asdict().items()}
        for metric, estimate in estimates.items()
    }


def _cross_site_to_json(matrix: CrossSite) -> dict[str, Any]:
    sites = [{"hospital": site.title, "patients": site.patients, "classes": site.classes} for site in matrix.sites]
    rows = [
        {"model": row.model, "aurocs": [*map(_rounded, row.aurocs)], **_to_json({AUROC_WITHIN: row.within})}
        for row in matrix.rows
    ]
    gains = {
        question.value: {**_to_json({"overall": gain.overall}), "by_hospital": _to_json(gain.by_hospital)}
        for question, gain in matrix.gains.items()
    }
    return {"hospitals": sites, "rows": rows, "gains": gains}


def _rounded(value: float) -> float | None:
    return None if math.isnan(value) else round(value, 5)
