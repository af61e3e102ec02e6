"""The baseline without a consortium: each hospital fits a head, and trains it with the backbone, for itself."""

import shutil
from pathlib import Path

from datavector.training.head_init import with_fitted_head
from datavector.training.train import train
from datavector.utils.console import ProgressCallback
from datavector_trials.simulation.federation import Federation
from datavector_trials.simulation.inputs.partition import prefix_data_errors


def alone_weights(federation: Federation, name: str) -> Path:
    return federation.folder / "alone" / f"{name}.safetensors"


def train_alone(federation: Federation, name: str, on_step: ProgressCallback) -> None:
    """Train or resume training, and write `alone_weights`."""
    path = alone_weights(federation, name)
    checkpoints = path.with_suffix("")
    checkpoints.mkdir(parents=True, exist_ok=True)
    images = federation.training_images(name)
    settings = federation.settings.training
    with prefix_data_errors(name):
        base = with_fitted_head(federation.base, images, settings, checkpoints / "start.safetensors")
        result = train(base, images, federation.hospitals[name].val, settings, checkpoints, on_step=on_step)
    result.weights.replace(path)
    shutil.rmtree(checkpoints)
