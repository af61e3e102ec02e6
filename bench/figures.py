"""Whether the figures in reports hold: AUROCs from histograms, and the 95% confidence intervals of small evaluations.

    python -m bench.figures DATA --output FOLDER

For each data set, 200 times: a head is fitted on a few patients and evaluated on a few others, as at a hospital. The
true value is what the same model reaches on all remaining patients. FOLDER caches the images' features.

The second table shows how often one more hospital's AUROC lies in the prediction interval, with simulated hospitals of
12 to 40 positive and 40 to 150 negative patients, whose true AUROCs are around 0.90.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path
from statistics import NormalDist

import numpy as np
from numpy.typing import NDArray

from bench.cli import create_parser
from bench.tables import print_table
from datavector.artifacts.safetensors_io import FloatArray
from datavector.backbones.dinov2 import CPU_INPUT_PIXELS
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
from datavector.simulation import metrics
from datavector.training.inference import run_inference

DATA_SETS = ("brain-mri", "skin-sites")
TRIALS = 200
TRAINING_PATIENTS = 400
EVALUATION_PATIENTS = 200
ALIASES_OF_OPERATING_POINTS = ("screening", "confirming")
HOSPITAL_COUNTS = (4, 6, 10)
PREDICTION_TRIALS = 700
AUROC_LOGIT_STDS = {"alike": 0.0, "two thirds in 0.86 to 0.93": 0.38, "two thirds in 0.80 to 0.95": 0.78}


@dataclass(frozen=True)
class Trial:
    """A head's logits for all images of a data set, and the two sets of patients on which it is evaluated.

    Attributes:
        is_sampled: marks the images of the small evaluation.
        is_remaining: marks the images that give the true values.
    """

    logits: FloatArray
    labels: NDArray[np.int64]
    patients: NDArray[np.str_]
    is_sampled: NDArray[np.bool_]
    is_remaining: NDArray[np.bool_]

    @classmethod
    def draw(cls, features: FloatArray, labels: NDArray[np.int64], patients: NDArray[np.str_], seed: int) -> Trial:
        names, patient_of_image = np.unique(patients, return_inverse=True)
        rank = np.random.default_rng(seed).permutation(len(names))[patient_of_image]
        is_training = rank < TRAINING_PATIENTS
        is_remaining = rank >= TRAINING_PATIENTS + EVALUATION_PATIENTS
        classes = int(labels.max()) + 1
        zeros = np.zeros((classes, features.shape[1]), dtype=np.float32)
        statistics = compute_feature_statistics(features[is_training], labels[is_training], classes)
        weight, bias = solve_ridge_head(statistics, zeros, zeros[:, 0], penalty=1)
        return cls(features @ weight.T + bias, labels, patients, ~is_training & ~is_remaining, is_remaining)

    def estimates(self) -> Iterator[tuple[str, Estimate, float]]:
        """Yield the name of each figure of the small evaluation, its estimate, and its true value."""
        confusion, histograms = self._evaluate(self.is_sampled)
        true_confusion, true_histograms = self._evaluate(self.is_remaining)
        value = balanced_accuracy(confusion)
        _, margin = accuracy_margins(confusion)
        true_value = balanced_accuracy(true_confusion * confusion.any(axis=1, keepdims=True))
        yield "balanced accuracy", Estimate(value, value - margin, value + margin), true_value
        for sampled, remaining in zip(histograms, true_histograms, strict=True):
            area = auroc(*sampled)
            true_area = auroc(*remaining)
            if area is None or true_area is None:
                continue
            yield "AUROC of a class", area, true_area.value
            for name, point in operating_points(*sampled).items():
                if name not in ALIASES_OF_OPERATING_POINTS:
                    true_point = at_threshold(remaining[0], remaining[1], point.threshold)
                    yield f"sensitivity, {name}", point.sensitivity, true_point.sensitivity.value
                    yield f"specificity, {name}", point.specificity, true_point.specificity.value

    def binning_errors(self) -> Iterator[float]:
        """Yield, for each class, how far the AUROC from histograms is from that of the single scores."""
        mask = self.is_remaining
        patients = PatientIndex.from_labels(self.labels[mask], self.patients[mask].tolist())
        scores = patients.mean(softmax(self.logits[mask], self.logits.shape[1]))
        for label, histograms in enumerate(self._evaluate(mask)[1]):
            binned = auroc(*histograms)
            if binned is not None:
                yield abs(binned.value - metrics.auroc(scores[:, label], patients.labels == label)[0])

    def _evaluate(self, mask: NDArray[np.bool_]) -> tuple[Confusion, ScoreHistograms]:
        results = evaluate_logits(self.labels[mask], self.logits[mask], self.patients[mask].tolist())
        assert results.scores is not None
        return results.confusion, results.scores


def main() -> None:
    parser = create_parser(__doc__)
    parser.add_argument("data", type=Path)
    parser.add_argument("--output", type=Path, required=True)
    arguments = parser.parse_args()
    for name in DATA_SETS:
        print_coverage(arguments.data / name, arguments.output / name)
    rows = {
        f"{hospitals} hospitals": [
            f"{np.mean([is_next_auroc_predicted(hospitals, std, seed) for seed in range(PREDICTION_TRIALS)]):.0%}"
            for std in AUROC_LOGIT_STDS.values()
        ]
        for hospitals in HOSPITAL_COUNTS
    }
    print_table("Coverage of the prediction interval of the AUROC", AUROC_LOGIT_STDS, rows)


def print_coverage(data: Path, cache: Path) -> None:
    features, labels, patients = load_features(data, cache)
    coverage = defaultdict[str, list[bool]](list)
    errors: list[float] = []
    for seed in range(TRIALS):
        trial = Trial.draw(features, labels, patients, seed)
        errors += trial.binning_errors()
        for figure, estimate, true_value in trial.estimates():
            coverage[figure].append(estimate.low <= true_value <= estimate.high)
    rows = {figure: [str(len(covered)), str(sum(covered))] for figure, covered in coverage.items()}
    print_table(data.name, ("Intervals", "With the true value"), rows)
    print(f"An AUROC from histograms is off by {np.median(errors):.4f} (median), and {max(errors):.4f} at most.")


def is_next_auroc_predicted(hospitals: int, logit_std: float, seed: int) -> bool:
    """Simulate hospitals, and check whether the AUROC of one more lies in their prediction interval.

    Args:
        logit_std: standard deviation of the logits of the hospitals' true AUROCs.
    """
    random = np.random.default_rng(seed)
    next_auroc, *true_aurocs = 1 / (1 + np.exp(-random.normal(np.log(9), logit_std, hospitals + 1)))
    histograms = []
    for true_auroc in true_aurocs:
        negatives = random.integers(40, 151)
        positives = random.integers(12, 41)
        labels = np.repeat([0, 1], [negatives, positives])
        logits = random.normal(labels * np.sqrt(2) * NormalDist().inv_cdf(true_auroc), 1)
        scores = 1 / (1 + np.exp(2 - 1.5 * logits))
        histograms.append(score_histograms(labels, np.stack([1 - scores, scores], axis=1), 2)[1])
    interval = auroc_prediction_interval(histograms)
    assert interval is not None
    return bool(interval[0] <= next_auroc <= interval[1])


def load_features(data: Path, cache: Path) -> tuple[FloatArray, NDArray[np.int64], NDArray[np.str_]]:
    """Return the pretrained backbone's features, the labels and the patients of all images of a data set."""
    records = read_records(data)
    classes = collect_classes(records)
    path = cache / "features.npy"
    if not path.is_file():
        base = create_base(cache / "base", architecture=DEFAULT, classes=classes, size=CPU_INPUT_PIXELS)
        images = ImageDataset(records, classes).decode(base.input)
        np.save(path, run_inference(build_model(base), base, images.images).features.numpy())
    labels = np.array([classes.index(record.label) for record in records])
    return np.load(path), labels, np.array([record.group or str(index) for index, record in enumerate(records)])


if __name__ == "__main__":
    main()
