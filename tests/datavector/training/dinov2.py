"""A DINOv2 that is small enough for tests."""

from pathlib import Path
from typing import Any

import pytest
import torch

from datavector.artifacts.base_model import BaseModelFolder
from datavector.backbones.dinov2 import DINOV2_CONFIGS, Dinov2Config
from datavector.base_creation.create_base import create_base

ARCHITECTURE = "dinov2_tiny"
TINY_SHAPE = Dinov2Config(width=24, blocks=3, heads=2)


def register_tiny_dinov2(monkeypatch: pytest.MonkeyPatch) -> None:
    """Register the tiny architecture for the duration of a test."""
    monkeypatch.setitem(DINOV2_CONFIGS, ARCHITECTURE, TINY_SHAPE)


def small_base(path: Path, classes: tuple[str, ...], size: int = 42, **options: Any) -> BaseModelFolder:
    """Create a base model with random weights. `options` are those of `create_base`."""
    return create_base(
        path, name="small", architecture=ARCHITECTURE, classes=classes, weights="random", size=size, **options
    )


def transformers_state_dict() -> dict[str, torch.Tensor]:
    """Return a random state dict with the tensor names of `transformers`, for 70-pixel images."""
    shapes = {
        "embeddings.cls_token": (1, 1, TINY_SHAPE.width),
        "embeddings.mask_token": (1, TINY_SHAPE.width),
        "embeddings.position_embeddings": (1, 26, TINY_SHAPE.width),
        "embeddings.patch_embeddings.projection.weight": (TINY_SHAPE.width, 3, 14, 14),
        "embeddings.patch_embeddings.projection.bias": (TINY_SHAPE.width,),
        "layernorm.weight": (TINY_SHAPE.width,),
        "layernorm.bias": (TINY_SHAPE.width,),
    }
    for index in range(TINY_SHAPE.blocks):
        linear = {
            f"attention.attention.{projection}": (TINY_SHAPE.width, TINY_SHAPE.width)
            for projection in ("query", "key", "value")
        }
        linear |= {"attention.output.dense": (TINY_SHAPE.width, TINY_SHAPE.width)}
        linear |= {
            "mlp.fc1": (4 * TINY_SHAPE.width, TINY_SHAPE.width),
            "mlp.fc2": (TINY_SHAPE.width, 4 * TINY_SHAPE.width),
        }
        for name, shape in linear.items():
            shapes |= {f"encoder.layer.{index}.{name}.weight": shape, f"encoder.layer.{index}.{name}.bias": shape[:1]}
        for name in ("norm1.weight", "norm1.bias", "norm2.weight", "norm2.bias"):
            shapes[f"encoder.layer.{index}.{name}"] = (TINY_SHAPE.width,)
        for scale in (1, 2):
            shapes[f"encoder.layer.{index}.layer_scale{scale}.lambda1"] = (TINY_SHAPE.width,)
    generator = torch.Generator().manual_seed(3)
    return {name: 0.3 * torch.randn(shape, generator=generator) for name, shape in shapes.items()}
