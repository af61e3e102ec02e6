"""Each hospital alone, the merged model and its local head, adjusted to the prevalence at that hospital."""

from __future__ import annotations

from collections.abc import Mapping
from pathlib import Path

import numpy as np

from agent.local_head.fitting import fit_local_head
from datavector.apps.simulation.federation import Federation
from datavector.apps.simulation.report.results import AdjustedComparison
from datavector.artifacts.safetensors_io import FloatArray
from datavector.head.linear import LinearHead
from datavector.inference.prevalence import Prevalence

ALL_HOSPITALS = "All of these"


def local_head_logits(federation: Federation, weights: Path) -> FloatArray:
    """Return the test logits of a merged model, with each hospital's local head for its own test patients."""
    evaluator = federation.evaluator
    with federation.base.open_weights(weights) as file:
        shared = LinearHead.read(file, federation.base)
    outputs = evaluator.outputs(weights, evaluator.test)
    logits = outputs.logits.numpy()
    for name, hospital in federation.hospitals.items():
        if indices := evaluator.test_indices(name):
            head = fit_local_head(shared, evaluator.outputs(weights, hospital.train).features.numpy(), hospital.train)
            logits[indices] = head.sample_logits(outputs.features.numpy(), evaluator.test.case_sizes)[indices]
    return logits


def compare_adjusted(
    federation: Federation, alone: Mapping[str, FloatArray], merged: FloatArray, local_heads: FloatArray
) -> list[AdjustedComparison]:
    """Compare test logits at each hospital, and then on the test patients of all of them."""
    evaluator = federation.evaluator
    classes = federation.base.classes
    groups = {name: indices for name in alone if (indices := evaluator.test_indices(name))}
    adjusted = np.zeros((3, *merged.shape), dtype=np.float32)
    for name, indices in groups.items():
        prevalence = Prevalence.count(federation.hospitals[name].train.records, classes, name)
        log_prior = np.log(prevalence.weights(classes))
        adjusted[:, indices] = np.stack([alone[name], merged, local_heads])[:, indices] + log_prior
    if len(groups) > 1:
        groups[ALL_HOSPITALS] = [index for indices in groups.values() for index in indices]
    return [
        AdjustedComparison(name, *(evaluator.bootstrap_part(logits, indices) for logits in adjusted))
        for name, indices in groups.items()
    ]
