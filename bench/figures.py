"""Measures whether the figures in reports hold: AUROCs from histograms, and 95 % intervals of small trials.

    python -m bench.figures ../shared/data --output FOLDER

For each data set 200 times: a last layer is trained on a few patients, and tried on a few others, as at a hospital. The
truth is what the same model reaches on all other patients, whom nobody has touched. FOLDER keeps the images' features.

Then how often the AUROC of one more hospital is in the interval "AUROC elsewhere", with made-up hospitals of 12 to 40
patients with a class and 40 to 150 without it, whose true AUROCs are around .90.
"""

from __future__ import annotations

import argparse
from collections import defaultdict
from collections.abc import Iterator
from itertools import product
from pathlib import Path
from statistics import NormalDist

import numpy as np
from numpy.typing import NDArray

from bench.accuracy import area
from datavector.backbones.factory import DEFAULT, build_model, create_base
from datavector.data import ImageDataset
from datavector.data.index.loader import read_records
from datavector.data.records import collect_classes
from datavector.evaluation.classification import Confusion, accuracy_margins, balanced_accuracy
from datavector.evaluation.patient_counts import PatientIndex, evaluate_logits, softmax
from datavector.evaluation.roc import (
    Estimate,
    ScoreHistograms,
    at_threshold,
    auroc,
    auroc_prediction_interval,
    operating_points,
    score_histograms,
)
from datavector.head.ridge import compute_feature_statistics, solve_ridge_head
from datavector.training.inference import run_inference

SETS = ("brain-mri", "skin-sites")
SEEDS = 200
TAUGHT, TRIED = 400, 200  # patients
PLACES, HOSPITAL_SEEDS = (4, 6, 10), 700
SPREADS = {"alike": 0.0, "two thirds between .86 and .93": 0.38, "two thirds between .80 and .95": 0.78}

Features = tuple[NDArray[np.float32], NDArray[np.int64], list[str]]


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("data", type=Path)
    parser.add_argument("--output", type=Path, required=True)
    chosen = parser.parse_args()
    for name in SETS:
        features, labels, patients = _features(chosen.data / name, chosen.output / name)
        held, errors = defaultdict[str, list[bool]](list), list[float]()
        for seed in range(SEEDS):
            for figure, found, truth in _tried(features, labels, patients, seed, errors):
                held[figure].append(found.low <= truth <= found.high)
        print(
            f"{name}: an AUROC from histograms differs by {np.median(errors):.4f} (median), {max(errors):.4f} at most"
        )
        for figure, inside in held.items():
            print(f"  {figure:<32} the truth is inside {sum(inside)} of {len(inside)} intervals")
    for places, (name, spread) in product(PLACES, SPREADS.items()):
        found = [_new_hospital(places, spread, seed) for seed in range(HOSPITAL_SEEDS)]
        print(f"AUROC elsewhere, {places:>2} hospitals, {name:<34} {np.mean(found):.0%}")


def _new_hospital(places: int, spread: float, seed: int) -> bool:
    """True if the AUROC of one more hospital lies where `places` others say.

    Args:
        spread: standard deviation of the AUROCs' logits.
    """
    random = np.random.default_rng(seed)
    truths = 1 / (1 + np.exp(-random.normal(np.log(9), spread, places + 1)))
    hospitals = []
    for truth in truths[1:]:
        patients = random.integers(40, 151), random.integers(12, 41)
        labels = np.repeat([0, 1], patients)
        logits = random.normal(labels * np.sqrt(2) * NormalDist().inv_cdf(truth), 1)
        scores = 1 / (1 + np.exp(2 - 1.5 * logits))
        hospitals.append(score_histograms(labels, np.stack([1 - scores, scores], axis=1), 2)[1])
    found = auroc_prediction_interval(hospitals)
    assert found is not None
    return found[0] <= truths[0] <= found[1]


def _features(data: Path, folder: Path) -> Features:
    """The features, labels and patients of all images of a data set."""
    records, file = read_records(data), folder / "features.npy"
    classes = collect_classes(records)
    if not file.is_file():
        base = create_base(folder / "base", architecture=DEFAULT, classes=classes)
        images = ImageDataset(records, classes).decode(base.input)
        np.save(file, run_inference(build_model(base), base, images.images).features.numpy())
    labels = np.array([classes.index(record.label) for record in records])
    return np.load(file), labels, [record.group or str(place) for place, record in enumerate(records)]


def _tried(
    features: NDArray[np.float32], labels: NDArray[np.int64], patients: list[str], seed: int, errors: list[float]
) -> Iterator[tuple[str, Estimate, float]]:
    """The figures of one small trial, each with the truth. Adds what histograms cost in accuracy to `errors`."""
    names, classes = np.unique(patients, return_inverse=True)[1], int(labels.max()) + 1
    place = np.random.default_rng(seed).permutation(names.max() + 1)[names]
    taught, tried, rest = place < TAUGHT, (place >= TAUGHT) & (place < TAUGHT + TRIED), place >= TAUGHT + TRIED
    nothing = np.zeros((classes, features.shape[1]), dtype=np.float32)
    sums = compute_feature_statistics(features[taught], labels[taught], classes)
    weight, bias = solve_ridge_head(sums, nothing, nothing[:, 0], penalty=1)
    logits = features @ weight.T + bias

    def answers(chosen: NDArray[np.bool_]) -> tuple[Confusion, ScoreHistograms]:
        counts = evaluate_logits(labels[chosen], logits[chosen], np.array(patients)[chosen].tolist())
        assert counts.scores is not None
        return counts.confusion, counts.scores

    (confusion, few), (everybody, many) = answers(tried), answers(rest)
    value, margin = balanced_accuracy(confusion), accuracy_margins(confusion)[1]
    found = Estimate(value, value - margin, value + margin)
    yield "balanced accuracy", found, balanced_accuracy(everybody * confusion.any(axis=1, keepdims=True))
    people = PatientIndex.from_labels(labels[rest], np.array(patients)[rest].tolist())
    exact = people.mean(softmax(logits[rest], classes))
    for label in range(classes):
        found, truth = auroc(*few[label]), auroc(*many[label])
        if found is None or truth is None:
            continue
        yield "AUROC of a class", found, truth.value
        errors.append(abs(truth.value - area(exact[:, label], people.labels == label)))
        for name, point in operating_points(*few[label]).items():
            if name in ("screening", "confirming"):  # other names of the same thresholds
                continue
            there = at_threshold(*many[label], point.threshold)
            yield f"sensitivity, {name}", point.sensitivity, there.sensitivity.value
            yield f"specificity, {name}", point.specificity, there.specificity.value


if __name__ == "__main__":
    main()
