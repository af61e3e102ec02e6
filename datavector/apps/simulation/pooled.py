"""The centralized baseline: one training on all hospitals' images, for as many steps as they take together."""

from __future__ import annotations

import math
import shutil
from dataclasses import dataclass
from functools import cached_property
from pathlib import Path

from datavector.apps.simulation.federation import Federation
from datavector.apps.simulation.inputs.hospital import Hospital, concatenate
from datavector.apps.simulation.options import RowKind
from datavector.apps.simulation.report.curves import CurvePoint, save_curve
from datavector.artifacts.safetensors_io import FloatArray, write_tensors
from datavector.head.case_pooling import pool_logits
from datavector.head.linear import LinearHead, fit_bias_offsets
from datavector.labels import mask_rare_classes
from datavector.training.head_init import RIDGE_PENALTY
from datavector.training.train import train
from datavector.utils.console import ProgressCallback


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
        """Train or resume training, refit the head, and write `weights`."""
        base = self.federation.baseline_base
        settings = self.federation.settings.training.model_copy(update={"epochs": self.passes})
        checkpoints = self.folder / "training"
        result = train(base, self.hospital.train, self.hospital.val, settings, checkpoints, on_step=on_step)
        epochs = self.federation.total_epochs  # all curves share this axis
        points = [
            CurvePoint.from_report(report, RowKind.POOLED, "all", 0, epochs * report.epoch / report.epochs)
            for report in result.history
        ]
        save_curve(self.curve, points)
        tensors = result.tensors(base) | self._refit_head(result.weights)
        layout = base.trainable_layout
        write_tensors(self.weights, layout, (tensors[spec.name] for spec in layout.tensors), mode=0o600)
        shutil.rmtree(checkpoints)

    def _refit_head(self, weights: Path) -> dict[str, FloatArray]:
        """Fit a class-balanced ridge head, shrunk towards the trained one, and return its tensors.

        Unlike the aggregator, it has all dimensions of the features, and so takes the penalty that hospitals use there.
        """
        base = self.federation.base
        if not base.head:
            return {}
        classes = base.classes
        images = self.hospital.train
        features = self.federation.evaluator.outputs(weights, images).features.numpy()
        labels = mask_rare_classes(images.labels.numpy(), len(classes))
        with base.open_weights(weights) as file:
            head = LinearHead.read(file, base).fit(features, labels, images.case_sizes, penalty=RIDGE_PENALTY)
        if classes.is_case_level:
            logits = pool_logits(head.logits(features), images.case_sizes, is_multilabel=classes.is_multilabel)
            head = head.with_bias_offsets(fit_bias_offsets(logits, labels, classes.softmax_size))
        return head.tensors(base)
