"""Compare a release with the hospital's own model, for the evaluation results that leave the hospital.

The comparison ranks the patients and classes of the uploaded histograms, by scores with the same noise and bins. So the
release's side of it is what those histograms already show, and the own model's is no more exact.

Tests: tests/agent/evaluation/test_own_baseline.py.
"""

import math
from dataclasses import dataclass, field, replace

import numpy as np
from numpy.typing import ArrayLike

from datavector.artifacts.safetensors_io import FloatArray
from datavector.evaluation.bootstrap import AUROC, Resampled, bootstrap
from datavector.evaluation.patient_counts import Baseline, PatientEvaluation
from datavector.evaluation.roc import count_auroc_classes, quantize_scores
from datavector.evaluation.samples import Array, Samples
from datavector.evaluation.score_noise import ScoreNoise


@dataclass(frozen=True, eq=False)
class ReportedSamples(Samples):
    """The samples that are in a hospital's histograms. `shared` marks the classes that are not suppressed."""

    noise: ScoreNoise = field(kw_only=True)

    def scores(self, logits: ArrayLike) -> Array:
        entries = self.entries
        noisy = entries.add_noise(super().scores(logits), self.noise, self.is_shared, self.classes.softmax_size)
        return quantize_scores(noisy)


def compare_with_own_model(
    evaluation: PatientEvaluation, samples: ReportedSamples, release: FloatArray, own_logits: FloatArray
) -> Baseline | None:
    """Compare the two models' logits on the samples of `evaluation`; None if that must not leave the hospital."""
    histograms = evaluation.counts.scores
    if histograms is None or not evaluation.allows_baseline or not np.isfinite(own_logits).all():
        return None
    release_auroc, own_auroc = _mean_auroc(samples, release), _mean_auroc(samples, own_logits)
    reported_classes = count_auroc_classes(histograms[samples.classes.output_slice])
    if not own_auroc.is_defined or own_auroc.classes != reported_classes:
        return None
    value, low, high = (100 * share for share in (release_auroc - own_auroc).estimate)
    return Baseline(round(100 * own_auroc.estimate.value), round(value), math.floor(low), math.ceil(high))


def _mean_auroc(samples: ReportedSamples, logits: FloatArray) -> Resampled:
    results = bootstrap(samples, logits, [AUROC])
    mean = results[AUROC, ""]
    if len(samples.classes) > 2:
        return mean
    # `bootstrap` takes one of two classes for both. Their bins differ, so the release's report averages them.
    return replace(Resampled.mean([results[AUROC, sides.label] for sides in samples.sides]), classes=mean.classes)
