"""Personalised models from a finished simulation: scores at home and elsewhere, decisions, and both detectors.

    python -m bench.models.personalised out/skin --foreign DATA/knee DATA/chest DATA/brain-mri

The simulation needs the row `merged`. Each model is fitted by the agent's code.
"""

from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from functools import partial
from itertools import compress
from pathlib import Path

import numpy as np
from numpy.typing import NDArray

from agent.data.last_result import cached_array
from agent.data.splits import split_for_training
from agent.settings import Data
from agent.training.finetune import disclosable_counts
from bench.common.cli import create_parser
from bench.common.tables import print_table
from bench.models.personalised_tables import Comparison
from bench.safeguards.ood_margin import sample_images
from datavector.artifacts.base_model import BaseModelFolder
from datavector.artifacts.safetensors_io import FloatArray
from datavector.data import DecodedImages, ImageDataset, ManifestOptions
from datavector.evaluation.patient_counts import MIN_CLASS_PATIENTS
from datavector.evaluation.samples import Samples
from datavector.personalisation.fitting import OwnModel, PersonalisedModel, fit_personalised_model
from datavector.release.graph.ensemble import Ensemble, Output
from datavector_trials.simulation.report.personalised import with_pooled_thresholds

FOREIGN_IMAGES = 100  # of each data set


@dataclass(frozen=True)
class Hospital:
    name: str
    dataset: ImageDataset
    images: DecodedImages
    model: PersonalisedModel


def main() -> None:
    parser = create_parser(__doc__)
    parser.add_argument("simulation", type=Path, help="its output folder")
    parser.add_argument("--foreign", type=Path, nargs="+", default=[], help="other data sets' folders")
    arguments = parser.parse_args()
    hospitals = [*fit_models(arguments.simulation)]
    comparison = compare(hospitals, arguments.simulation / "work/personalised")
    comparison.print_tables()
    print_detectors(hospitals, arguments.foreign)


def fit_models(simulation: Path) -> Iterator[Hospital]:
    work = simulation / "work"
    base = BaseModelFolder.load(work / "base")
    for weights in sorted(work.glob("own/*.safetensors")):
        name = weights.stem
        manifest = work / "hospitals" / f"{name}.csv"
        listed = ImageDataset.read(manifest, ManifestOptions(classes=base.classes))
        images = split_for_training(listed, Data(path=manifest), 0, base.recipe)
        training, test = (images.subset(split).decode(base.input) for split in ("train", "test"))
        own_model = OwnModel(weights, "", disclosable_counts(training, base, MIN_CLASS_PATIENTS)[1])
        model = fit_personalised_model(simulation / "release", base, own_model, training, test)
        print(
            f"{name}: scores: {model.choice.scores}; detector: {model.describe_detector()}. {model.test.why_unusable()}"
        )
        yield Hospital(name, images, test, model)


def compare(hospitals: Sequence[Hospital], cache: Path) -> Comparison:
    """Run each own model on the test images of all hospitals."""
    tests = with_pooled_thresholds({hospital.name: hospital.model.test for hospital in hospitals})
    samples = Samples(
        next(iter(tests.values())).classes,
        np.concatenate([test.labels for test in tests.values()]),
        [record.group or str(record.path) for hospital in hospitals for record in hospital.images.records],
        [hospital.name for hospital in hospitals for _ in hospital.images.records],
    )
    pixels = np.concatenate([hospital.images.images.numpy() for hospital in hospitals])
    own_logits = {
        hospital.name: cached_array(cache / hospital.name, [pixels], partial(run_own, hospital.model.ensemble, pixels))
        for hospital in hospitals
    }
    return Comparison(samples, np.concatenate([test.release_logits for test in tests.values()]), own_logits, tests)


def run_own(ensemble: Ensemble, pixels: NDArray[np.uint8]) -> FloatArray:
    return ensemble.run(pixels, [Output.OWN_LOGITS])[Output.OWN_LOGITS]


def print_detectors(hospitals: Sequence[Hospital], foreign: Sequence[Path]) -> None:
    ensemble = hospitals[0].model.ensemble
    outputs = [output for output in (Output.OOD_SCORE, Output.FEATURES) if output in ensemble.outputs]
    shared = {
        folder.name: ensemble.run(sample_images(folder, ensemble.base.input, FOREIGN_IMAGES), outputs)
        for folder in foreign
    }
    on_all_tests = ensemble.run(np.concatenate([hospital.images.images.numpy() for hospital in hospitals]), outputs)
    labels = [record.labels for hospital in hospitals for record in hospital.images.records for _ in record.image_refs]
    rows = {}
    for hospital in hospitals:
        model = hospital.model
        trained = {*compress(model.test.classes, model.test.is_trained)}
        is_lacking = [not trained.issuperset(names) for names in labels]
        lacking = {output: values[is_lacking] for output, values in on_all_tests.items()}
        inverted = ensemble.run(255 - hospital.images.images.numpy()[:FOREIGN_IMAGES], outputs)
        before = [model.test.release_abstains]
        after = [model.choice.abstains(model.test)]
        for values in (lacking, inverted, *shared.values()):
            before.append(values[Output.OOD_SCORE] < 1 if Output.OOD_SCORE in values else None)
            after.append(model.detector.distances(values[Output.FEATURES]) < 1 if model.detector else before[-1])
        for title, masks in (("release", before), ("personalised", after)):
            rows[f"{hospital.name}, {title}"] = [
                "" if mask is None else f"{mask.sum()} of {mask.size}" for mask in masks
            ]
    print_table(
        "Detectors", ("Own refused", *(f"{name} accepted" for name in ("Untrained classes", "Inverted", *shared))), rows
    )


if __name__ == "__main__":
    main()
