"""Keep the test probabilities of long simulations in bench/results/SET/RECIPE, and show them without training.

    python -m bench.recorded DATA/knee --add out/knee    # a simulation's rows, from its predictions.csv
    python -m bench.recorded DATA/knee --recipe RECIPE   # the matrix, the verdict and the other tables

Rows may come from separate runs, which must have the default settings, but for the precision. Another seed
gets the folder RECIPE-seed-N. The folders RECIPE-0.22.0 hold the models of that version's method.
Personalised models, FedAvg and pooled training are added only from a run with one retraining.
The files hold no labels; those are read from the data set.
"""

import csv
import json
import re
from collections import defaultdict
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from pathlib import Path

import numpy as np

from bench.common.cli import create_parser
from datavector.artifacts.base_model import BaseModelFolder
from datavector.artifacts.safetensors_io import FloatArray
from datavector.artifacts.vector_noise import default_min_noise
from datavector.backbones.dinov2 import DINOV2_CONFIGS
from datavector.data.predictions_csv import PREDICTIONS_FILE, write_predictions
from datavector.evaluation.patient_ids import PatientIds
from datavector.evaluation.samples import Samples
from datavector.labels import LABEL_SEPARATOR, Classes, Labels, multilabel_classes
from datavector_trials.simulation.experiment import FED3R, PLAIN_SUM, POOLED_TRAINING, merged_name
from datavector_trials.simulation.federation import Federation
from datavector_trials.simulation.inputs.workspace import INPUTS_FILE
from datavector_trials.simulation.options import FedAvgOptions, PolicyOptions, RowKind
from datavector_trials.simulation.report.chart import draw_chart
from datavector_trials.simulation.report.comparisons import ModelLogits, compare
from datavector_trials.simulation.report.results import PERSONALISED, alone_name
from datavector_trials.simulation.report.verdict import with_verdict

RESULTS = Path(__file__).with_name("results")
FEDAVG_OPTIONS = FedAvgOptions(rounds=10, learning_rate=2.5e-5)
FEDAVG = FEDAVG_OPTIONS.title
SHARED_MODELS = {
    FED3R: RowKind.FED3R,
    PLAIN_SUM: RowKind.SUM,
    merged_name(0): RowKind.MERGED,
    merged_name(1): RowKind.MERGED,
    PERSONALISED: None,
    FEDAVG: RowKind.FEDAVG,
    POOLED_TRAINING: RowKind.POOLED,
}
DEFAULT_INPUTS = {
    "settings": {"data": {"path": "."}},
    "method": PolicyOptions.method,
    "policy name": PolicyOptions.name,
}


@dataclass(frozen=True)
class Recording:
    """The recorded models of one data set and recipe.

    Attributes:
        models: by name.
        classes: the names of the classes or findings.
        own_models: by hospital, the logits of its own model, which is a part of its personalised model.
        manifest: the rows of the data set.
    """

    test: Samples
    models: Mapping[str, ModelLogits]
    classes: Sequence[str] = ()
    own_models: Mapping[str, FloatArray] = field(default_factory=dict)
    manifest: Sequence[Mapping[str, str]] = ()

    @property
    def alone(self) -> dict[str, FloatArray]:
        """The logits of each hospital alone, by hospital."""
        return {model.hospital: model.logits for model in self.models.values() if model.hospital}

    @property
    def shared(self) -> dict[str, FloatArray]:
        """The logits of all other models."""
        return {name: model.logits for name, model in self.models.items() if not model.hospital}

    @classmethod
    def load(cls, data: Path, recipe: str | None) -> Recording:
        if not (data / "manifest.csv").is_file():
            raise SystemExit(f"{data} has no manifest.csv; build the data set with `python -m bench.datasets`")
        folder = _recipe_folder(data, recipe)
        rows = [{"patient": row["file"], **row} for row in read_table(data / "manifest.csv")]
        samples = [row for row in rows if row["split"] == "test"]
        is_multilabel = any(LABEL_SEPARATOR in row["label"] for row in rows)
        owners = alone_models(data)
        hospitals = owners.values()
        kinds = dict.fromkeys(owners, RowKind.ALONE) | SHARED_MODELS
        logits = {}
        for model in (*kinds, *map(own_model_name, hospitals)):
            path = folder / _file_name(model)
            if not path.is_file():
                continue
            by_image = {row.pop("image"): row for row in read_table(path)}
            classes = [*next(iter(by_image.values()))]
            probabilities = np.array([[*by_image[Path(row["file"]).name].values()] for row in samples], dtype=float)
            if is_multilabel:  # each finding has a softmax of two classes
                probabilities = np.stack([1 - probabilities, probabilities], axis=2).reshape(len(samples), -1)
            logits[model] = np.log(probabilities)
        models = {
            model: ModelLogits(model, kind, logits[model], owners.get(model, ""))
            for model, kind in kinds.items()
            if model in logits
        }
        if not models:
            raise SystemExit(f"{folder} has no known model; add some with --add")
        own_models = {name: logits[model] for name in hospitals if (model := own_model_name(name)) in logits}
        return cls(_test_set(samples, classes, is_multilabel=is_multilabel), models, classes, own_models, rows)


def own_model_name(hospital: str) -> str:
    return f"{hospital}, own model"


def main() -> None:
    parser = create_parser(__doc__)
    parser.add_argument("data", type=Path, help="a data set's folder")
    parser.add_argument("--add", type=Path, help="the output folder of a simulation")
    parser.add_argument("--recipe", help="the one to show; by default the added one, or the data set's only one")
    parser.add_argument("--chart", type=Path, help="a PNG file to write")
    arguments = parser.parse_args()
    added = add_models(arguments.add, arguments.add / PREDICTIONS_FILE, arguments.data) if arguments.add else None
    recording = Recording.load(arguments.data, arguments.recipe or added)
    result = replace(compare(recording.test, [*recording.models.values()]), patient_ids=PatientIds.ALL)
    print(with_verdict(result))
    if arguments.chart:
        draw_chart(result, arguments.chart)


def add_models(simulation: Path, predictions: Path, data: Path) -> str:
    """Write a file for each model in a simulation's `predictions`, and return the recipe's name.

    Images are named and sorted without their folder, which is their label.
    """
    if not predictions.is_file():
        raise SystemExit(f"{predictions} is missing; give a simulation that has ended, without --no-predictions")
    inputs = json.loads((simulation / INPUTS_FILE).read_bytes())
    training = inputs["settings"].get("training", {})
    seed = training.get("seed", 0)
    if training.keys() <= {"seed", "precision"}:
        inputs["settings"].pop("training", None)
    for name, default in DEFAULT_INPUTS.items():
        if inputs[name] != default:  # the recipe's name does not tell it from the default
            raise SystemExit(f"{simulation} has the {name} {inputs[name]}; simulate with the default {name}")
    base = BaseModelFolder.load(simulation / "work/base")
    samples = {Path(row["file"]).name: row for row in read_table(predictions)}
    labels_by_model = defaultdict(list)
    for column in next(iter(samples.values())):
        model, _, label = column.rpartition(": ")
        if model:
            labels_by_model[model].append(label)
    if _trained_epochs(simulation) != 2 * base.recipe.epochs:  # these rows' names do not say how long they trained
        for model in (PERSONALISED, FEDAVG, POOLED_TRAINING):
            labels_by_model.pop(model, None)
    folder = RESULTS / data.name / recipe_folder_name(recipe_name(base), seed)
    for model, labels in labels_by_model.items():
        by_image = {image: [float(row[f"{model}: {label}"]) for label in labels] for image, row in samples.items()}
        write_probabilities(folder, model, labels, by_image)
    return folder.name


def recipe_name(base: BaseModelFolder) -> str:
    """Name a base model by its size and training length, and by its network and noise if they are not the default."""
    name = f"{base.input.size}px-{base.recipe.epochs}-epochs"
    name += f"-{base.recipe.min_steps}-steps" * bool(base.recipe.min_steps)
    if base.architecture not in DINOV2_CONFIGS:
        name = f"{Path(base.architecture).stem}-{name}"
    return name if base.recipe.noise == default_min_noise(base) else f"{name}-noise-{base.recipe.noise}"


def recipe_folder_name(recipe: str, seed: int) -> str:
    return f"{recipe}-seed-{seed}" if seed else recipe


def is_recorded(data: Path, recipe: str, model: str) -> bool:
    return (RESULTS / data.name / recipe / _file_name(model)).is_file()


def alone_models(data: Path) -> dict[str, str]:
    """Return the hospitals of a data set, sorted, by the name of the model that each trains alone."""
    hospitals = {row["hospital"] for row in read_table(data / "manifest.csv")} - {""}
    return {alone_name(name): name for name in sorted(hospitals)}


def write_probabilities(
    folder: Path, model: str, labels: Sequence[str], by_image: Mapping[str, Iterable[float]]
) -> None:
    rows = ([image, *(f"{value:.7g}" for value in values)] for image, values in by_image.items())
    path = folder / _file_name(model)
    folder.mkdir(parents=True, exist_ok=True)
    with path.open("w", encoding="utf-8", newline="") as file:
        csv.writer(file, lineterminator="\n").writerows([["image", *labels], *sorted(rows)])
    print(f"recorded {path}")


def add_logits(logits: Mapping[str, FloatArray], federation: Federation, data: Path) -> str:
    """Record further models of a simulation from their test logits, and return the recipe's name."""
    evaluator = federation.evaluator
    predictions = federation.folder / "added-models.csv"
    write_predictions(predictions, evaluator.test.records, evaluator.samples.hospitals, federation.base.classes, logits)
    return add_models(federation.folder.parent, predictions, data)


def _trained_epochs(simulation: Path) -> float:
    """Return the epochs of all generations together; 0 if the simulation has no training curves."""
    curves = simulation / "training.csv"
    return max(float(point["epoch"]) for point in read_table(curves)) if curves.is_file() else 0


def _recipe_folder(data: Path, recipe: str | None) -> Path:
    """Return the folder of a recipe; None stands for the data set's only one."""
    folders = sorted((RESULTS / data.name).glob("*"))
    if not folders:
        raise SystemExit(f"{RESULTS / data.name} has no results; add some with --add")
    matching = [folder for folder in folders if recipe in (None, folder.name)]
    if len(matching) != 1:
        raise SystemExit(f"give one of the recipes of {data.name}: {', '.join(folder.name for folder in folders)}")
    return matching[0]


def _test_set(samples: Sequence[Mapping[str, str]], classes: Sequence[str], *, is_multilabel: bool) -> Samples:
    labels: Labels
    if is_multilabel:
        findings = [row["label"].split(LABEL_SEPARATOR) for row in samples]
        labels = np.array([[name in present for name in classes] for present in findings], dtype=np.int64)
    else:
        labels = np.array([classes.index(row["label"]) for row in samples])
    names = multilabel_classes(classes) if is_multilabel else Classes(classes)
    return Samples(names, labels, [row["patient"] for row in samples], [row["hospital"] for row in samples])


def _file_name(model: str) -> str:
    return "-".join(re.findall(r"[\w.-]+", model.lower())) + ".csv"


def read_table(path: Path) -> list[dict[str, str]]:
    return [*csv.DictReader(path.read_text(encoding="utf-8-sig").splitlines())]


if __name__ == "__main__":
    main()
