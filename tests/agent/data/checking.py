"""Runs the dataset check for a test."""

from pathlib import Path

from agent.settings import Data
from datavector.artifacts.base_model import Input
from datavector.backbones.factory import IMAGENET_MEAN, IMAGENET_STD
from datavector.data import CheckResult, check_dataset
from datavector.labels import Classes
from tests.datavector.training.samples import CLASSES

INPUT = Input(32, IMAGENET_MEAN, IMAGENET_STD)


def check_images(folder: Path, classes: Classes = CLASSES, **settings: object) -> CheckResult:
    data = Data(path=folder, **settings)  # type: ignore[arg-type]
    return check_dataset(
        folder,
        data.manifest_options(classes),
        INPUT,
        split=lambda images: images.with_splits(validation=data.validation, seed=0),
        max_unusable=data.max_corrupt,
    )
