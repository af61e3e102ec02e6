"""Writes weights that are made of others: merged ones with a new head, a hospital's own, or a whole model's."""

from __future__ import annotations

import os
from collections.abc import Mapping
from pathlib import Path

import numpy as np

from datavector.artifacts.base_model import BaseModel
from datavector.artifacts.safetensors_io import FLOAT, FloatArray, write_tensors
from datavector.artifacts.vector import open_vector
from datavector.utils.fs import write_at


def replace_tensors(weights: Path, base: BaseModel, tensors: Mapping[str, FloatArray]) -> None:
    """Writes some tensors, such as a head, into merged weights that nobody reads yet."""
    with weights.open("r+b") as file:
        for name, tensor in tensors.items():
            write_at(file.fileno(), np.ascontiguousarray(tensor, FLOAT).data.cast("B"), base.tuned_layout.offsets[name])
        os.fsync(file.fileno())


def write_tuned(path: Path, base: BaseModel, vector: Path) -> None:
    """Writes the weights of a hospital's own model: the start of its training plus its vector, with the statistics."""
    with base.open_start() as pretrained, open_vector(vector, base) as difference:
        names = (spec.name for spec in base.tuned_layout.tensors)
        write_tensors(path, base.tuned_layout, (pretrained.read(name) + difference.read(name) for name in names))


def write_whole(path: Path, base: BaseModel, weights: Path) -> None:
    """Writes the weights of a whole model: merged ones, and the base model's for tensors that are never trained."""
    with base.open() as pretrained, base.open_tuned(weights) as file:
        names = (spec.name for spec in base.layout.tensors)
        tensors = ((file if name in file.layout.by_name else pretrained).read(name) for name in names)
        write_tensors(path, base.layout, tensors)
