"""The models that a hospital compares each release with: its own, and the base model."""

from __future__ import annotations

from pathlib import Path

import numpy as np
import torch

from agent.data.last_result import cached_array
from agent.evaluation.prevalence_adjusted import BASE
from datavector.artifacts.base_model import BaseModelFolder
from datavector.artifacts.local_layers import local_layers_path
from datavector.artifacts.safetensors_io import FloatArray
from datavector.artifacts.weights_files import read_local_weights
from datavector.backbones.factory import build_model
from datavector.head.case_pooling import CaseSizes
from datavector.personalisation.overview import OWN_MODEL
from datavector.training.inference import run_inference
from datavector.utils.digest_cache import cached_sha256


def run_baselines(
    base: BaseModelFolder,
    vector: Path | None,
    inputs: torch.Tensor,
    sizes: CaseSizes,
    folder: Path,
    device: torch.device,
) -> dict[str, FloatArray]:
    """Compute the logits of the own model and of the base model, by model name.

    Args:
        vector: file of the hospital's weight delta from the base model; None if it has not trained.
        inputs: images, or the outputs of the frozen layers for them.
        sizes: the number of images in each case; empty unless the labels are case-level.
        folder: keeps the logits, which are the same for every release.
    """

    def run() -> FloatArray:
        network = build_model(base)
        outputs = [run_inference(network, base, inputs, case_sizes=sizes, device=device)]
        if vector:
            state = network.state_dict()
            for name, tensor in read_local_weights(base, vector):
                state[name].copy_(torch.from_numpy(tensor))
            outputs.insert(0, run_inference(network, base, inputs, case_sizes=sizes, device=device))
        return np.stack([output.logits.numpy() for output in outputs])

    files = filter(Path.is_file, (vector, local_layers_path(vector)) if vector else ())
    digests = np.array([base.digest, *map(cached_sha256, files)])
    logits = cached_array(folder, (digests, inputs.numpy(), np.array(sizes)), run)
    return dict(zip((OWN_MODEL, BASE) if vector else (BASE,), logits, strict=True))
