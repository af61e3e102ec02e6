"""Personalised models from recorded probabilities: those of the final model, and of each hospital's own model.

    python -m bench.models.recorded_personalised DATA/skin-sites --recipe 126px-12-epochs
    python -m bench.models.recorded_personalised DATA/skin-sites --add out/skin-sites

`--add` records the own models of a simulation with the row `merged`. Probabilities tell nothing of the detectors, so
each model is taken to have one that refuses nothing.
"""

from itertools import compress
from pathlib import Path

import numpy as np

from bench.accuracy import ALONE, score_on_all_patients
from bench.common.cli import create_parser
from bench.common.simulation import open_simulation
from bench.models.personalised_tables import Comparison
from bench.recorded import Recording, add_logits, own_model_name
from datavector.evaluation.bootstrap import AUROC_WITHIN, bootstrap
from datavector.evaluation.gain import format_difference
from datavector.labels import Classes
from datavector.personalisation.choice import HeldOut, find_trained_classes
from datavector_trials.simulation.experiment import merged_name
from datavector_trials.simulation.report.personalised import with_pooled_thresholds

FINAL_MODEL = merged_name(1)


def main() -> None:
    parser = create_parser(__doc__)
    parser.add_argument("data", type=Path, help="a data set's folder")
    parser.add_argument("--add", type=Path, help="the output folder of a simulation")
    parser.add_argument("--recipe", help="the one to show; by default the added one, or the data set's only one")
    arguments = parser.parse_args()
    added = add_own_models(arguments.add, arguments.data) if arguments.add else None
    recording = Recording.load(arguments.data, arguments.recipe or added)
    comparison = compare(recording, arguments.data)
    comparison.print_tables()
    if alone := score_on_all_patients(recording).get(ALONE):
        gain = bootstrap(recording.test, comparison.personalised_at_home, [AUROC_WITHIN]) - alone
        print(f"\nPersonalised minus {ALONE!r}, at home: {format_difference(gain.estimate(AUROC_WITHIN))}")


def add_own_models(simulation: Path, data: Path) -> str:
    """Record the test probabilities of the hospitals' own models, and return the recipe's name."""
    federation = open_simulation(data, simulation)
    score = federation.evaluator.test_logits
    logits = {own_model_name(name): score(federation.own_model(name)) for name in federation.hospitals}
    return add_logits(logits, federation, data)


def compare(recording: Recording, data: Path, *, has_detector: bool = True) -> Comparison:
    samples = recording.test
    if samples.labels.ndim > 1 or not samples.hospital_names:
        raise SystemExit(f"{data} is multi-label, or its test images name no hospital; use bench.models.personalised")
    if FINAL_MODEL not in recording.shared:
        raise SystemExit(f"{FINAL_MODEL!r} is not recorded; add it with bench.recorded")
    if missing := [name for name in samples.hospital_names if name not in recording.own_models]:
        raise SystemExit(f"no own model is recorded for {', '.join(missing)}; add a simulation in which they train")
    release = recording.shared[FINAL_MODEL]
    classes = Classes(recording.classes)
    tests = {}
    for name in samples.hospital_names:
        is_home = samples.is_at(name)
        tests[name] = HeldOut(
            classes,
            samples.labels[is_home],
            [*compress(samples.patients, is_home)],
            release[is_home],
            recording.own_models[name][is_home],
            find_trained_classes(classes, count_training_patients(recording, name)),
            release_abstains=np.zeros(is_home.sum(), dtype=np.bool_) if has_detector else None,
        )
        if reason := tests[name].why_unusable():
            raise SystemExit(f"{name} would get no personalised model: {reason}")
    return Comparison(samples, release, recording.own_models, with_pooled_thresholds(tests))


def count_training_patients(recording: Recording, hospital: str) -> list[int]:
    """Count by class, in place of the vector's announced images.

    Both give the same trained classes if the hospital trains on all its rows of the split `train`.
    """
    rows = [row for row in recording.manifest if (row["hospital"], row["split"]) == (hospital, "train")]
    return [len({row["patient"] for row in rows if row["label"] == label}) for label in recording.classes]


if __name__ == "__main__":
    main()
