"""Personalised models from a finished simulation: scores at home and elsewhere, decisions, and both detectors.

    python -m bench.models.personalised out/skin --foreign DATA/knee DATA/chest DATA/brain-mri

The simulation needs the row `merged`. Each model is fitted by the agent's code. The own model is the network of the
first vector. Every decision, also the release's, uses thresholds from the other nine tenths of the test patients.
"""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from functools import partial
from pathlib import Path

import numpy as np
from numpy.typing import NDArray

from agent.data.splits import split_for_training
from agent.evaluation.last_result import cached_array
from agent.settings import Data
from agent.training.finetune import disclosable_counts
from bench.common.cli import create_parser
from bench.common.tables import print_table
from bench.safeguards.ood_margin import sample_images
from datavector.artifacts.base_model import BaseModel
from datavector.artifacts.safetensors_io import FloatArray
from datavector.data import DecodedImages, ImageDataset, ManifestOptions
from datavector.evaluation.decisions import DecisionCounts
from datavector.evaluation.paired import PairedTest
from datavector.evaluation.patient_counts import MIN_CLASS_PATIENTS, PatientEvaluation, evaluate_logits
from datavector.personalisation.choice import MASKED_LOGIT, Choice, HeldOut
from datavector.personalisation.cross_validation import (
    CrossValidation,
    DecisionChange,
    Transition,
    find_transitions,
    split_into_folds,
)
from datavector.personalisation.fitting import OwnModel, PersonalisedModel, fit_personalised_model
from datavector.personalisation.thresholds import Origin
from datavector.release.graph.ensemble import Ensemble, Output
from datavector.release.lineage import read_description, thresholds
from datavector.release.pooled_results import add_hospital_results
from datavector.release.schema import ReleaseInfo
from datavector.simulation.report.bootstrap import AUROC_WITHIN, Bootstrap
from datavector.simulation.report.results import format_difference, format_estimate
from datavector.simulation.report.within_hospitals import StratifiedSamples

MODELS = ("Own", "Release", "Personalised")
FOREIGN_IMAGES = 100  # of each data set


@dataclass(frozen=True)
class Hospital:
    name: str
    images: DecodedImages
    model: PersonalisedModel


def main() -> None:
    parser = create_parser(__doc__)
    parser.add_argument("simulation", type=Path, help="its output folder")
    parser.add_argument("--foreign", type=Path, nargs="+", default=[], help="other data sets' folders")
    arguments = parser.parse_args()
    hospitals = [*fit_models(arguments.simulation)]
    print_scores(hospitals, arguments.simulation / "work/personalised")
    print_decisions(hospitals, read_description(arguments.simulation / "release"))
    print_detectors(hospitals, arguments.foreign)


def fit_models(simulation: Path) -> Iterator[Hospital]:
    work = simulation / "work"
    base = BaseModel.load(work / "base")
    for vector in sorted(work.glob("vectors/*.0.safetensors")):
        name = vector.name.partition(".")[0]
        manifest = work / "hospitals" / f"{name}.csv"
        listed = ImageDataset.read(manifest, ManifestOptions(classes=base.classes))
        images = split_for_training(listed, Data(path=manifest), 0, base.recipe)
        training, test = (images.subset(split).decode(base.input) for split in ("train", "test"))
        own_model = OwnModel(vector, "", disclosable_counts(training, base, MIN_CLASS_PATIENTS)[1])
        model = fit_personalised_model(simulation / "release", base, own_model, training, test)
        print(f"{name}: scores: {model.choice.scores}; detector: {model.detector_source}. {model.test.why_unusable()}")
        yield Hospital(name, test, model)


def print_scores(hospitals: Sequence[Hospital], cache: Path) -> None:
    tests = [hospital.model.test for hospital in hospitals]
    samples = StratifiedSamples(
        np.concatenate([test.labels for test in tests]),
        [record.group or str(record.path) for hospital in hospitals for record in hospital.images.records],
        [hospital.name for hospital in hospitals for _ in hospital.images.records],
    )
    pixels = np.concatenate([hospital.images.images.numpy() for hospital in hospitals])
    release = np.concatenate([test.release_logits for test in tests])
    at_home = np.stack(3 * [release])
    elsewhere = []
    errors = {}
    for hospital, test in zip(hospitals, tests, strict=True):
        own_logits = cached_array(cache / hospital.name, [pixels], partial(run_own, hospital.model.ensemble, pixels))
        personalised = hospital.model.choice.logits(replace(test, release_logits=release, own_logits=own_logits))
        others = samples.at({*samples.hospital_names} - {hospital.name})
        elsewhere.append([others.bootstrap(logits) for logits in (own_logits, release, personalised)])
        is_home = samples.is_at(hospital.name)
        at_home[0, is_home] = own_logits[is_home]
        at_home[2, is_home] = CrossValidation.run(test).logits
        paired = PairedTest(test.classes, test.labels, test.patients, test.is_trained)
        served = [np.where(test.is_trained, own_logits[is_home], MASKED_LOGIT), *at_home[1:, is_home]]
        errors[hospital.name] = [paired.predictions, *(paired.row("", logits).errors for logits in served)]
    parts = {"At home": samples} | {f"  {name}": samples.at({name}) for name in samples.hospital_names}
    areas = {title: [*map(part.bootstrap, at_home)] for title, part in parts.items() if part.ranked_classes}
    areas["Elsewhere"] = [*map(Bootstrap.mean, zip(*elsewhere, strict=True))]
    rows = {
        title: [format_estimate(area.estimate(AUROC_WITHIN)) for area in row]
        + [format_difference((row[2] - area).estimate(AUROC_WITHIN)) for area in row[:2]]
        for title, row in areas.items()
    }
    print_table("AUROC within hospitals, in %", (*MODELS, "Minus own", "Minus release"), rows)
    errors["All"] = np.sum([*errors.values()], axis=0).tolist()
    print_table("Wrong top classes", ("Patients", *MODELS), {name: [*map(str, row)] for name, row in errors.items()})


def run_own(ensemble: Ensemble, pixels: NDArray[np.uint8]) -> FloatArray:
    return ensemble.run(pixels, [Output.OWN_LOGITS])[Output.OWN_LOGITS]


def print_decisions(hospitals: Sequence[Hospital], release: ReleaseInfo) -> None:
    tests = {hospital.name: hospital.model.test for hospital in hospitals}
    transitions = defaultdict[tuple[str, str], Counter[Transition]](Counter)
    local_folds = Counter[tuple[str, str]]()
    for folds in zip(*map(split_into_folds, tests.values()), strict=True):
        is_held = dict(zip(tests, folds, strict=True))
        pooled = pool_thresholds({name: test.subset(~is_held[name]) for name, test in tests.items()}, release)
        for name, without_thresholds in tests.items():
            test = replace(without_thresholds, release_thresholds=pooled)
            choice = Choice.fit(test.subset(~is_held[name]))
            for label, transition in find_transitions(test.subset(is_held[name]), choice):
                transitions[name, label][transition] += 1
            for label, chosen in choice.thresholds.items():
                local_folds[name, label] += "specificity90" in chosen and chosen["specificity90"].origin is Origin.LOCAL
    rows = {}
    for (name, label), counts in sorted(transitions.items()):
        change = DecisionChange(label, counts)
        others = change.before.without_class, change.after.without_class
        rows[f"{name}, {label}"] = [
            str(local_folds[name, label]),
            " -> ".join(f"{side.positive / max(side.total, 1):.1%}" for side in others),
            *map("{} -> {}".format, change.before.with_class, change.after.with_class),
            str(counts[Transition(True, "positive", "indeterminate")]),
        ]
    titles = ("Local folds", "False positives", *DecisionCounts._fields, "Positive to indeterminate")
    print_table("Decisions, release -> personalised. The counts are of patients with the class", titles, rows)


def pool_thresholds(tests: Mapping[str, HeldOut], release: ReleaseInfo) -> dict[str, dict[str, float]]:
    """Choose the release's thresholds as the aggregator does, but without the agents' noise."""
    results = {
        name: PatientEvaluation(
            evaluate_logits(
                test.labels,
                test.release_logits,
                test.patients,
                min_patients=MIN_CLASS_PATIENTS,
                is_ood=test.release_refuses,
            )
        )
        for name, test in tests.items()
    }
    return thresholds({**release, "evaluation": add_hospital_results(release["evaluation"], results, frozenset())})


def print_detectors(hospitals: Sequence[Hospital], foreign: Sequence[Path]) -> None:
    ensemble = hospitals[0].model.ensemble
    outputs = [output for output in (Output.OOD_SCORE, Output.FEATURES) if output in ensemble.outputs]
    shared = {
        folder.name: ensemble.run(sample_images(folder, ensemble.base.input, FOREIGN_IMAGES), outputs)
        for folder in foreign
    }
    rows = {}
    for hospital in hospitals:
        model = hospital.model
        inverted = ensemble.run(255 - hospital.images.images.numpy()[:FOREIGN_IMAGES], outputs)
        before = [model.test.release_refuses]
        after = [model.choice.refuses(model.test)]
        for values in (inverted, *shared.values()):
            before.append(values[Output.OOD_SCORE] < 1 if Output.OOD_SCORE in values else None)
            after.append(model.detector.distances(values[Output.FEATURES]) < 1 if model.detector else before[-1])
        for title, masks in (("release", before), ("personalised", after)):
            rows[f"{hospital.name}, {title}"] = [
                "" if mask is None else f"{mask.sum()} of {mask.size}" for mask in masks
            ]
    print_table("Detectors", ("Own refused", *(f"{name} accepted" for name in ("Inverted", *shared))), rows)


if __name__ == "__main__":
    main()
