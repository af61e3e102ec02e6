"""Tiny base models of every kind, and images for them."""

from dataclasses import replace

import torch

from datavector.base_creation.create_base import create_base
from datavector.data import DecodedImages
from datavector.labels import Classes, multilabel_classes
from tests.datavector.training.dinov2 import ARCHITECTURE
from tests.datavector.training.samples import CLASSES, noisy_colours

SIZE = 42
NUM_IMAGES = 16
FINDINGS = CLASSES[1:]
KINDS = {
    "full": {},
    "multi-label": {"classes": multilabel_classes(FINDINGS)},
    "case-level": {"classes": Classes(CLASSES, max_images=2)},
    "multi-label cases": {"classes": multilabel_classes(FINDINGS, max_images=2)},
    "timm CNN": {"architecture": "timm/test_resnet"},
    "timm ViT": {"architecture": "timm/test_vit", "model_args": {"depth": 1}, "size": 32},
    "ResNet": {"architecture": "resnet18", "size": 32},
    "torchvision": {"architecture": "shufflenet_v2_x0_5", "size": 32},
}


def make_base(folder, kind="full"):
    options = {"architecture": ARCHITECTURE, "classes": CLASSES, "size": SIZE, **KINDS[kind]}
    return create_base(folder / "base", weights="random", measured_noise=0, **options)


def samples(base, count=NUM_IMAGES, seed=1) -> DecodedImages:
    """Images with labels of the base model's kind. A case has the same image twice."""
    images = noisy_colours(count, seed, base.input.size)
    if base.classes.is_multilabel:
        images = replace(images, labels=torch.stack([images.labels == 1, images.labels == 2], dim=1).long())
    if base.classes.is_case_level:
        images = replace(images, images=images.images.repeat_interleave(2, dim=0), case_sizes=(2,) * count)
    return images
