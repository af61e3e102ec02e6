"""Controls that a simulation compares the merged model with: the paper's plain sum, and a linear probe."""

from contextlib import ExitStack
from pathlib import Path

import numpy as np

from datavector.artifacts.base_model import BASE_WEIGHTS_FILE
from datavector.artifacts.safetensors_io import FloatArray, write_tensors
from datavector.head.linear import LinearHead
from datavector_trials.simulation.federation import Federation


def plain_sum(federation: Federation) -> Path:
    """Write the base model plus the sum of all first vectors, as in arXiv 2408.13038: no noise, and no adapted head."""
    base = federation.base
    path = federation.folder / "sum.safetensors"
    with ExitStack() as stack:
        pretrained = stack.enter_context(base.open())
        tuned = [
            stack.enter_context(base.open_weights(federation.tuned_weights(name))) for name in federation.hospitals
        ]

        def add_vectors(name: str) -> FloatArray:
            start = pretrained.read(name)
            return start + sum(file.read(name) - start for file in tuned)

        layout = base.trainable_layout
        write_tensors(path, layout, (add_vectors(spec.name) for spec in layout.tensors), mode=0o600)
    return path


def linear_probe(federation: Federation) -> Path:
    """Write the base model with a ridge head on all hospitals' frozen features, as Fed3R would (arXiv 2406.01116)."""
    base = federation.base
    parts = [hospital.train for hospital in federation.hospitals.values()]
    features = [federation.evaluator.outputs(base.path / BASE_WEIGHTS_FILE, part).features.numpy() for part in parts]
    labels = np.concatenate([part.labels.numpy() for part in parts])
    case_sizes = [size for part in parts for size in part.case_sizes]
    head = LinearHead.zeros(base).fit(np.concatenate(features), labels, case_sizes)
    path = federation.folder / "fed3r.safetensors"
    federation.write_with_head(path, base.path / BASE_WEIGHTS_FILE, head.tensors(base))
    return path
