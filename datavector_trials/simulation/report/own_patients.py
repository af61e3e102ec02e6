"""Each hospital alone and the merged model, adjusted to the prevalence at that hospital."""

from collections.abc import Mapping

import numpy as np

from datavector.artifacts.safetensors_io import FloatArray
from datavector.inference.prevalence import Prevalence
from datavector_trials.simulation.federation import Federation
from datavector_trials.simulation.report.results import AdjustedComparison

ALL_HOSPITALS = "All of these"


def compare_adjusted(
    federation: Federation, alone: Mapping[str, FloatArray], merged: FloatArray
) -> list[AdjustedComparison]:
    """Compare test logits at each hospital, and then on the test patients of all of them."""
    evaluator = federation.evaluator
    classes = federation.base.classes
    groups = {name: indices for name in alone if (indices := evaluator.test_indices(name))}
    adjusted = np.zeros((2, *merged.shape), dtype=np.float32)
    for name, indices in groups.items():
        prevalence = Prevalence.count(federation.hospitals[name].train.records, classes, name)
        log_prior = np.log(prevalence.weights(classes))
        adjusted[:, indices] = np.stack([alone[name], merged])[:, indices] + log_prior
    if len(groups) > 1:
        groups[ALL_HOSPITALS] = [index for indices in groups.values() for index in indices]
    return [
        AdjustedComparison(name, *(evaluator.bootstrap_part(logits, indices) for logits in adjusted))
        for name, indices in groups.items()
    ]
