"""The models that a hospital compares each release with: its own, and the base model."""

from pathlib import Path

import numpy as np
import torch

from agent.data.last_result import cached_array
from datavector.artifacts.base_model import BaseModelFolder
from datavector.artifacts.safetensors_io import FloatArray
from datavector.backbones.factory import build_model, load_weights
from datavector.head.case_pooling import CaseSizes
from datavector.personalisation.overview import BASE, OWN_MODEL
from datavector.training.inference import run_inference
from datavector.utils.digest_cache import cached_sha256


def run_baselines(
    base: BaseModelFolder,
    own_model: Path | None,
    images: torch.Tensor,
    sizes: CaseSizes,
    folder: Path,
    device: torch.device,
) -> dict[str, FloatArray]:
    """Compute the logits of the own model and of the base model, by model name.

    Args:
        own_model: the file of its weights; None if the hospital has not trained.
        sizes: the number of images in each case; empty unless the labels are case-level.
        folder: keeps the logits, which are the same for every release.
    """

    def run() -> FloatArray:
        network = build_model(base)
        outputs = [run_inference(network, base, images, case_sizes=sizes, device=device)]
        if own_model:
            load_weights(network, base, own_model)
            outputs.insert(0, run_inference(network, base, images, case_sizes=sizes, device=device))
        return np.stack([output.logits.numpy() for output in outputs])

    digests = np.array([base.digest, cached_sha256(own_model) if own_model else ""])
    logits = cached_array(folder, (digests, images.numpy(), np.array(sizes)), run)
    return dict(zip((OWN_MODEL, BASE) if own_model else (BASE,), logits, strict=True))
