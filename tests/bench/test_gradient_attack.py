"""The gradient attack finds the images that a network has memorised, and no others."""

from pathlib import Path

import pytest
import torch

from bench.privacy.attacks import PROGRESS, combinations, difference_from_base
from bench.privacy.gradient_attack import GradientAttack, Part
from bench.privacy.membership import Candidates
from datavector.base_creation.create_base import create_base
from datavector.data import DecodedImages, ImageRecord
from datavector.training.settings import TrainSettings
from datavector.training.train import train
from datavector_trials.simulation.inputs.hospital import concatenate
from tests.datavector.training.dinov2 import ARCHITECTURE, register_tiny_dinov2

CLASSES = ("a", "b")
IMAGES = 64
SIZE = 56
STILL = {"degrees": 0, "shift": 0, "zoom": 1, "zoom_spread": 0, "light": 0}


def random_images(seed):
    pixels = torch.randint(256, (IMAGES, 3, SIZE, SIZE), generator=torch.Generator().manual_seed(seed))
    labels = torch.arange(IMAGES) % len(CLASSES)
    records = tuple(ImageRecord(Path(f"{seed}-{index}"), (CLASSES[label],)) for index, label in enumerate(labels))
    return DecodedImages(pixels.to(torch.uint8), labels, records, ())


@pytest.mark.parametrize(
    ("architecture", "parts"),
    [(ARCHITECTURE, {Part.MATRICES, Part.UNNOISED}), ("timm/test_resnet", set(Part))],
    ids=["transformer", "CNN with a trained head"],
)
def test_attack_finds_members_and_its_control_does_not(architecture, parts, tmp_path, monkeypatch):
    register_tiny_dinov2(monkeypatch)
    options = {"weights": "random", "size": SIZE, "augmentation": STILL, "measured_noise": 0}
    base = create_base(tmp_path / "base", architecture=architecture, classes=CLASSES, **options)
    members, non_members, outsiders, others = map(random_images, range(4))
    change, control = (
        difference_from_base(base, train(base, images, None, TrainSettings(epochs=8), tmp_path / name).weights)
        for name, images in (("members", members), ("others", others))
    )
    candidates = Candidates(concatenate([members, non_members]), IMAGES)
    attack = GradientAttack(base, {name: PROGRESS * values for name, values in change.items()}, outsiders)
    scores, control_scores = attack.score(candidates.images, [change, control])
    assert {part for part, _ in scores} == parts
    assert candidates.aurocs(candidates.strongest(combinations(scores, parts)))[0] > 0.85
    assert candidates.aurocs(candidates.strongest(combinations(control_scores, parts)))[0] < 0.7
