"""The centralized baseline: one training on all hospitals' images, for as many steps as they take together."""

import math
import shutil
from dataclasses import dataclass
from functools import cached_property
from pathlib import Path

from datavector.training.head_init import fit_own_head, with_fitted_head
from datavector.training.train import train
from datavector.utils.console import ProgressCallback
from datavector_trials.simulation.federation import Federation
from datavector_trials.simulation.inputs.hospital import Hospital, concatenate
from datavector_trials.simulation.options import RowKind
from datavector_trials.simulation.report.curves import CurvePoint, save_curve


@dataclass(frozen=True)
class PooledTraining:
    """Training on the images of all of a federation's hospitals, including those that cannot train alone."""

    federation: Federation

    @property
    def folder(self) -> Path:
        return self.federation.folder / "pooled" / f"{self.federation.total_epochs}-epochs"

    @property
    def weights(self) -> Path:
        return self.folder / "weights.safetensors"

    @property
    def curve(self) -> Path:
        return self.folder / "curve.json"

    @cached_property
    def hospital(self) -> Hospital:
        """A hospital that has all images."""
        federation = self.federation
        hospitals = [*federation.hospitals.values(), *federation.untrained.values()]
        train_set = concatenate([hospital.train for hospital in hospitals], self.federation.folder)
        val_set = concatenate([hospital.val for hospital in hospitals], self.federation.folder)
        return Hospital.from_images(train_set, val_set, federation.base, federation.settings)

    @property
    def passes(self) -> int:
        """The passes over all images that have the steps of all hospitals in all generations, as FedAvg has."""
        federation = self.federation
        steps = sum(federation.schedule(hospital).total_steps for hospital in federation.hospitals.values())
        passes = (federation.last_generation + 1) * steps / federation.schedule(self.hospital).steps_per_pass
        return max(federation.total_epochs, math.ceil(passes))

    def run(self, on_step: ProgressCallback = lambda _done, _total: None) -> None:
        """Fit a head, train or resume training, refit the head, and write `weights`."""
        images = self.hospital.train
        settings = self.federation.settings.training.model_copy(update={"epochs": self.passes})
        checkpoints = self.folder / "training"
        checkpoints.mkdir(parents=True, exist_ok=True)
        base = with_fitted_head(self.federation.base, images, settings, checkpoints / "start.safetensors")
        result = train(base, images, self.hospital.val, settings, checkpoints, on_step=on_step)
        epochs = self.federation.total_epochs  # all curves share this axis
        points = [
            CurvePoint.from_report(report, RowKind.POOLED, "all", 0, epochs * report.epoch / report.epochs)
            for report in result.history
        ]
        save_curve(self.curve, points)
        self.federation.write_with_head(
            self.weights, result.weights, fit_own_head(base, result.weights, images, settings)
        )
        shutil.rmtree(checkpoints)
