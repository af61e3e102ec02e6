"""Finds first vectors that were trained with the labels of two classes swapped.

The base model plus such a vector ranks the reference patients of these classes the wrong way round. Each pair of
classes gets a one-sided Mann-Whitney test against chance, with Bonferroni's correction. A swap of two classes that the
model can hardly tell apart is not found. `python -m bench.safeguards.screening` measures both error rates.

Tests: tests/aggregator/pipeline/test_swapped_labels.py.
"""

import math
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from itertools import combinations
from pathlib import Path
from statistics import NormalDist

import numpy as np
from numpy.typing import NDArray

from aggregator.pipeline.release_head import score_reference
from aggregator.pipeline.untrained_classes import trained_classes
from datavector.artifacts.base_model import BaseModelFolder
from datavector.artifacts.reference_images import ReferenceImages
from datavector.artifacts.safetensors_io import FloatArray
from datavector.labels import Classes, known_labels

MIN_PATIENTS = 5  # of each class of a pair
MAX_PATIENTS = 50  # of a class; each costs a forward pass for every vector
FALSE_ALARM_RATE = 0.01  # for a vector that is at chance on all of its pairs


@dataclass(frozen=True, eq=False)
class SwapTest:
    """The pairs of classes on which one vector is judged, and the reference samples that judge it.

    Attributes:
        pairs: Indices of two classes that compete in one softmax, and that the hospital has trained.
        samples: By class, the indices of reference samples, one for each patient.
    """

    reference: ReferenceImages
    classes: Classes
    pairs: Sequence[tuple[int, int]]
    samples: Mapping[int, NDArray[np.int64]]

    @classmethod
    def plan(cls, reference: ReferenceImages, classes: Classes, class_counts: Sequence[int]) -> SwapTest | None:
        """Plan the test of a vector with these announced counts. Return None if no pair can be judged.

        A class that a hospital lacks is not judged: an honest vector can be far below chance on it.
        """
        labelled, class_indices = known_labels(reference.labels)
        samples = {}
        for class_index in np.flatnonzero(trained_classes(class_counts, classes)).tolist():
            of_class = labelled[class_indices == class_index]
            _, first_of_patient = np.unique(reference.patients[of_class], return_index=True)
            if len(first_of_patient) >= MIN_PATIENTS:
                samples[class_index] = np.random.default_rng(0).permutation(of_class[first_of_patient])[:MAX_PATIENTS]
        size = classes.softmax_size
        pairs = [(first, second) for first, second in combinations(samples, 2) if first // size == second // size]
        return cls(reference, classes, pairs, samples) if pairs else None

    def run(self, base: BaseModelFolder, weights: Path) -> str:
        """`judge` the model in a file of weights."""
        needed = np.unique(np.concatenate([*self.samples.values()]))
        logits = np.zeros((len(self.reference.labels), len(self.classes)), dtype=np.float32)
        logits[needed] = score_reference(base, weights, self.reference.subset(needed))
        return self.judge(logits)

    def judge(self, logits: FloatArray) -> str:
        """Return a reason that names the most clearly reversed pair, or "". `logits` are the whole reference set's."""
        z_score, auroc, first, second = min((*self._compare(logits, *pair), *pair) for pair in self.pairs)
        if not z_score < NormalDist().inv_cdf(FALSE_ALARM_RATE / len(self.pairs)):
            return ""
        return (
            f"its labels {self.classes[first]!r} and {self.classes[second]!r} seem swapped: on the reference set, it "
            f"tells them apart with an AUROC of {auroc:.2f}, where 0.5 is chance"
        )

    def _compare(self, logits: FloatArray, first: int, second: int) -> tuple[float, float]:
        """Return by how many standard errors a pair's AUROC is above chance, and that AUROC."""
        scores = logits[:, first] - logits[:, second]
        of_first = scores[self.samples[first]]
        of_second = scores[self.samples[second]]
        auroc = (1 + float(np.sign(of_first[:, None] - of_second).mean())) / 2
        standard_error = math.sqrt((len(of_first) + len(of_second) + 1) / (12 * len(of_first) * len(of_second)))
        return (auroc - 0.5) / standard_error, auroc
