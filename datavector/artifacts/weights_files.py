"""Assemble weights files from a base model, a vector, merged weights or a refitted head."""

from __future__ import annotations

import os
from collections.abc import Iterator, Mapping
from pathlib import Path

import numpy as np

from datavector.artifacts.base_model import BaseModelFolder
from datavector.artifacts.local_layers import read_local_layers
from datavector.artifacts.safetensors_io import FLOAT, FloatArray, write_tensors
from datavector.artifacts.vector import open_vector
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


def read_local_weights(base: BaseModelFolder, vector: Path) -> Iterator[tuple[str, FloatArray]]:
    """Yield the trainable tensors of a hospital's own model: the weights that it started from plus its vector.

    The layers that were kept out of the vector are put back.
    """
    local_layers = read_local_layers(vector, base)
    with base.open_start_weights() as start, open_vector(vector, base) as delta:
        for name in base.trainable_layout.by_name:
            yield name, local_layers[name] if name in local_layers else start.read(name) + delta.read(name)


def write_local_weights(output: Path, base: BaseModelFolder, vector: Path) -> None:
    """Write the tensors of `read_local_weights` to a file."""
    write_tensors(output, base.trainable_layout, (tensor for _, tensor in read_local_weights(base, vector)))


def write_full_weights(output: Path, base: BaseModelFolder, weights: Path) -> None:
    """Write all tensors of a model: the trainable ones from `weights`, and the frozen ones from the base model."""
    with base.open() as pretrained, base.open_weights(weights) as tuned:

        def read_tensor(name: str) -> FloatArray:
            source = tuned if name in tuned.layout.by_name else pretrained
            return source.read(name)

        write_tensors(output, base.layout, (read_tensor(spec.name) for spec in base.layout.tensors))
