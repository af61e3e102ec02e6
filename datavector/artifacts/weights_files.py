"""Assemble weights files from a base model, merged weights or an adapted head."""

import os
from collections.abc import Mapping
from pathlib import Path

import numpy as np

from datavector.artifacts.base_model import BaseModelFolder
from datavector.artifacts.safetensors_io import FLOAT, FloatArray, write_tensors
from datavector.utils.fs import write_at


def replace_tensors(weights: Path, base: BaseModelFolder, tensors: Mapping[str, FloatArray]) -> None:
    """Overwrite some tensors, such as the head, in a file of the base model's trainable tensors.

    This happens in place and is not atomic, so the file must not be in use yet.
    """
    with weights.open("r+b") as file:
        for name, tensor in tensors.items():
            write_at(
                file.fileno(), np.ascontiguousarray(tensor, FLOAT).data.cast("B"), base.trainable_layout.offsets[name]
            )
        os.fsync(file.fileno())


def write_full_weights(output: Path, base: BaseModelFolder, weights: Path) -> None:
    """Write all tensors of a model: the trainable ones from `weights`, and the frozen ones from the base model."""
    with base.open() as pretrained, base.open_weights(weights) as tuned:

        def read_tensor(name: str) -> FloatArray:
            source = tuned if name in tuned.layout.by_name else pretrained
            return source.read(name)

        write_tensors(output, base.layout, (read_tensor(spec.name) for spec in base.layout.tensors))
