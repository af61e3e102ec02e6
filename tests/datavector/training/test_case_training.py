"""Training with case-level labels (multiple-instance learning)."""

import threading
from pathlib import Path

import numpy as np
import pytest
import torch

from datavector.artifacts.base_model import BaseModelFolder
from datavector.backbones.factory import build_model, load_weights
from datavector.base_creation.create_base import create_base
from datavector.data import DecodedImages
from datavector.errors import Interrupted
from datavector.labels import Classes
from datavector.training.inference import run_inference
from datavector.training.settings import TrainSettings
from datavector.training.train import train
from datavector.utils.fs import sha256_file
from tests.datavector.training.samples import CLASSES, SIZE, noisy_colours

SETTINGS = TrainSettings(epochs=8, batch_size=24, learning_rate=1e-3, device="cpu")


@pytest.fixture(scope="module")
def base(tmp_path_factory: pytest.TempPathFactory) -> BaseModelFolder:
    classes = Classes(CLASSES[1:], max_images=4)  # red and bright among dark images
    return create_base(
        tmp_path_factory.mktemp("base"),
        architecture="mobilenet_v3_small",
        classes=classes,
        size=SIZE,
        weights="random",
        measured_noise=0,
    )


def make_cases(count: int, seed: int) -> DecodedImages:
    """Generate cases of two to four images. One image has the colour of the label, and the others are dark."""
    pool = noisy_colours(12 * count, seed)
    sizes = [2 + index % 3 for index in range(count)]
    dark = np.flatnonzero(pool.labels == 0).tolist()
    labels = []
    chosen = []
    for index, size in enumerate(sizes):
        case_indices = [dark.pop() for _ in range(size)]
        labels.append(index // 3 % 2)
        case_indices[index % size] = int(np.flatnonzero(pool.labels == labels[-1] + 1)[index])
        chosen += case_indices
    records = pool.records[:count]
    return DecodedImages(pool.images[chosen], torch.tensor(labels), records, (), tuple(sizes))


def test_case_level_training_learns_from_one_informative_image_per_case(base: BaseModelFolder, tmp_path: Path) -> None:
    result = train(base, make_cases(48, 0), make_cases(12, 1), SETTINGS, tmp_path)
    network = build_model(base)
    test_set = make_cases(48, 2)
    load_weights(network, base, result.weights)
    outputs = run_inference(network, base, test_set.images, case_sizes=test_set.case_sizes)
    assert outputs.logits.shape == (48, 2)
    assert len(outputs.image_logits) == sum(test_set.case_sizes)
    assert (outputs.logits.argmax(dim=1) == test_set.labels).float().mean() > 0.9
    assert result.num_samples == 48
    assert result.validation.sum() == 12


def test_case_level_training_resumes_to_identical_weights(base: BaseModelFolder, tmp_path: Path) -> None:
    settings = SETTINGS.model_copy(update={"epochs": 2})
    train_set = make_cases(24, 0)
    stop = threading.Event()
    expected_digest = sha256_file(train(base, train_set, None, settings, tmp_path / "whole").weights)
    with pytest.raises(Interrupted):
        train(
            base,
            train_set,
            None,
            settings,
            tmp_path / "cut",
            on_step=lambda done, _: done == 3 and stop.set(),
            stop=stop,
        )
    assert sha256_file(train(base, train_set, None, settings, tmp_path / "cut").weights) == expected_digest
