"""Keep the test probabilities of long simulations in bench/results/, and compare them without training.

    python -m bench.recorded DATA/skin-sites-224 --add out/skin     # a simulation's rows, from its predictions.csv
    python -m bench.recorded DATA/skin-sites-224                    # the matrix, the verdict and the other tables

Rows may come from separate runs. The files hold no labels; those are read from the data set, which must be
single-label and name its test images' hospitals.
"""

from __future__ import annotations

import csv
from collections import defaultdict
from dataclasses import replace
from pathlib import Path

import numpy as np

from bench.cli import create_parser
from datavector.data.predictions_csv import PREDICTIONS_FILE
from datavector.evaluation.patient_ids import PatientIds
from datavector.simulation.experiment import POOLED_TRAINING, alone_name, merged_name
from datavector.simulation.options import RowKind
from datavector.simulation.report.chart import draw_chart
from datavector.simulation.report.cross_site import LOCAL_HEADS, CrossSite, ModelLogits
from datavector.simulation.report.results import Row, SimulationResult
from datavector.simulation.report.verdict import write_verdict
from datavector.simulation.report.within_hospitals import StratifiedSamples

RESULTS = Path(__file__).with_name("results")
SHARED_MODELS = {
    merged_name(0): RowKind.MERGED,
    merged_name(1): RowKind.MERGED,
    LOCAL_HEADS: None,
    POOLED_TRAINING: RowKind.POOLED,
}


def main() -> None:
    parser = create_parser(__doc__)
    parser.add_argument("data", type=Path, help="a data set's folder")
    parser.add_argument("--add", type=Path, help="the output folder of a simulation")
    parser.add_argument("--chart", type=Path, help="a PNG file to write")
    arguments = parser.parse_args()
    if arguments.add:
        add_models(arguments.add / PREDICTIONS_FILE, RESULTS / arguments.data.name)
    test, models = load_models(arguments.data)
    rows = [Row(model.kind, model.model, test.bootstrap_all_metrics(model.logits)) for model in models if model.kind]
    matrix = CrossSite.compute(test, models, {})
    patients = len(set(test.patients))
    result = SimulationResult(rows, len(test.labels), patients, patient_ids=PatientIds.ALL, cross_site=matrix)
    print(replace(result, verdict=write_verdict(result)))
    if arguments.chart:
        draw_chart(result, arguments.chart)


def add_models(predictions: Path, folder: Path) -> None:
    """Write a file for each model. Images are named and sorted without their folder, which is their label."""
    samples = {Path(row["file"]).name: row for row in _read(predictions)}
    labels_by_model = defaultdict(list)
    for column in next(iter(samples.values())):
        model, _, label = column.rpartition(": ")
        if model:
            labels_by_model[model].append(label)
    folder.mkdir(parents=True, exist_ok=True)
    for model, labels in labels_by_model.items():
        with (folder / _file_name(model)).open("w", encoding="utf-8", newline="") as file:
            writer = csv.writer(file, lineterminator="\n")
            writer.writerow(["image", *labels])
            for image, row in sorted(samples.items()):
                writer.writerow([image, *(f"{float(row[f'{model}: {label}']):.7g}" for label in labels)])


def load_models(data: Path) -> tuple[StratifiedSamples, list[ModelLogits]]:
    samples = [row for row in _read(data / "manifest.csv") if row["split"] == "test"]
    classes, labels = np.unique([row["label"] for row in samples], return_inverse=True)
    test = StratifiedSamples(labels, [row["patient"] for row in samples], [row["hospital"] for row in samples])
    owners = {alone_name(name): name for name in test.hospital_names}
    models = []
    for model, kind in (dict.fromkeys(owners, RowKind.ALONE) | SHARED_MODELS).items():
        path = RESULTS / data.name / _file_name(model)
        if path.is_file():
            by_image = {row["image"]: [float(row[label]) for label in classes] for row in _read(path)}
            logits = np.log([by_image[Path(row["file"]).name] for row in samples])
            models.append(ModelLogits(model, kind, logits, owners.get(model, "")))
    if not models:
        raise SystemExit(f"{RESULTS / data.name} has no results; add some with --add")
    return test, models


def _file_name(model: str) -> str:
    return f"{'-'.join(model.lower().replace(',', '').replace(':', '').split())}.csv"


def _read(path: Path) -> list[dict[str, str]]:
    return [*csv.DictReader(path.read_text(encoding="utf-8-sig").splitlines())]


if __name__ == "__main__":
    main()
