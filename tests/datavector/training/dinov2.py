"""A DINOv2 that is small enough for tests."""

from __future__ import annotations

from pathlib import Path

import pytest
import torch

from datavector.artifacts.base_model import BaseModel
from datavector.backbones.dinov2 import SHAPES, Shape
from datavector.backbones.factory import create_base

ARCHITECTURE = "dinov2_tiny"
FORM = Shape(width=24, blocks=3, heads=2)


def small_dinov2(monkeypatch: pytest.MonkeyPatch) -> None:
    """Register the tiny architecture for the duration of a test."""
    monkeypatch.setitem(SHAPES, ARCHITECTURE, FORM)


def small_base(path: Path, classes: tuple[str, ...], size: int = 42, *, blocks: int | None = 2) -> BaseModel:
    """Create a base model whose last `blocks` blocks are trainable. With `blocks=None`, all are."""
    return create_base(
        path, name="small", architecture=ARCHITECTURE, classes=classes, weights="random", size=size, blocks=blocks
    )


def published() -> dict[str, torch.Tensor]:
    """Return a random state dict with the tensor names of `transformers`, for 70-pixel images."""
    shapes = {
        "embeddings.cls_token": (1, 1, FORM.width),
        "embeddings.mask_token": (1, FORM.width),
        "embeddings.position_embeddings": (1, 26, FORM.width),
        "embeddings.patch_embeddings.projection.weight": (FORM.width, 3, 14, 14),
        "embeddings.patch_embeddings.projection.bias": (FORM.width,),
        "layernorm.weight": (FORM.width,),
        "layernorm.bias": (FORM.width,),
    }
    for index in range(FORM.blocks):
        linear = {
            f"attention.attention.{projection}": (FORM.width, FORM.width) for projection in ("query", "key", "value")
        }
        linear |= {"attention.output.dense": (FORM.width, FORM.width)}
        linear |= {"mlp.fc1": (4 * FORM.width, FORM.width), "mlp.fc2": (FORM.width, 4 * FORM.width)}
        for name, shape in linear.items():
            shapes |= {f"encoder.layer.{index}.{name}.weight": shape, f"encoder.layer.{index}.{name}.bias": shape[:1]}
        for name in ("norm1.weight", "norm1.bias", "norm2.weight", "norm2.bias"):
            shapes[f"encoder.layer.{index}.{name}"] = (FORM.width,)
        for scale in (1, 2):
            shapes[f"encoder.layer.{index}.layer_scale{scale}.lambda1"] = (FORM.width,)
    generator = torch.Generator().manual_seed(3)
    return {name: 0.3 * torch.randn(shape, generator=generator) for name, shape in shapes.items()}
