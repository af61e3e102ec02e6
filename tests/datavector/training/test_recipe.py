"""The losses of one tiny, imbalanced training with the default recipe are the stored ones.

A deliberate change of the recipe changes LOSSES. Measure its accuracy and its attack first; see bench/README.md.
"""

import numpy as np
import pytest
import torch

from datavector.data import DecodedImages, ImageRecord
from datavector.training.settings import TrainSettings
from datavector.training.train import train
from tests.datavector.training.dinov2 import register_tiny_dinov2, small_base

CLASS_SIZES = {"common": 21, "other": 6, "rare": 5}
SIZE = 56
LOSSES = [  # by epoch
    2.021966, 1.972017, 1.95832, 2.017085, 1.863169, 2.525334,
    1.803994, 1.854408, 1.548383, 1.702653, 1.925992, 1.945586,
]  # fmt: skip
TOLERANCE = 2e-5  # Other instruction sets change a loss by 1e-6, and leaving out the clipping by 1e-3.


@pytest.fixture
def base(tmp_path, monkeypatch):
    """A tiny DINOv2. Its weights are from NumPy's frozen generator, as torch's initialisation may change."""
    register_tiny_dinov2(monkeypatch)
    base = small_base(tmp_path / "random", tuple(CLASS_SIZES), SIZE, mirror="left-right", measured_noise=0)
    random = np.random.RandomState(0)
    weights = {spec.name: random.normal(0, 0.3, spec.shape).astype(np.float32) for spec in base.layout.tensors}
    for name, values in weights.items():
        values += name.endswith(("ln.weight", "ln_1.weight", "ln_2.weight"))
    return base.with_weights(tmp_path / "base", weights)


def imbalanced_images(folder):
    """Blocks of random colours, which every augmentation changes."""
    labels = np.repeat(range(len(CLASS_SIZES)), [*CLASS_SIZES.values()])
    blocks = np.random.RandomState(1).randint(0, 256, (len(labels), 3, 8, 8), dtype=np.uint8)
    pixels = blocks.repeat(SIZE // 8, axis=2).repeat(SIZE // 8, axis=3)
    records = tuple(ImageRecord(folder, ([*CLASS_SIZES][label],)) for label in labels)
    return DecodedImages(torch.from_numpy(pixels), torch.from_numpy(labels), records, ())


def test_default_recipe_gives_the_stored_losses(base, tmp_path):
    settings = TrainSettings(device="cpu", precision="float32")
    result = train(base, imbalanced_images(tmp_path), None, settings, tmp_path)
    assert [epoch.train_loss for epoch in result.history] == pytest.approx(LOSSES, abs=TOLERANCE)
