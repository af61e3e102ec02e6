"""Run networks of one base model on images, and cache the outputs on disk."""

import hashlib
from dataclasses import dataclass, replace
from functools import cached_property
from itertools import compress
from pathlib import Path

import numpy as np
import torch

from datavector.artifacts.base_model import BaseModelFolder
from datavector.artifacts.safetensors_io import FloatArray
from datavector.backbones.factory import build_model, load_weights
from datavector.data import DecodedImages
from datavector.evaluation.patient_ids import PatientIds
from datavector.evaluation.samples import Samples
from datavector.head.case_pooling import pool_logits
from datavector.head.linear import LinearHead
from datavector.training.inference import ModelOutputs, run_inference
from datavector.utils.fs import atomic_write
from datavector.utils.paths import is_file
from datavector_trials.simulation.inputs.deal import patient_id
from datavector_trials.simulation.inputs.hospital_column import HOSPITAL_COLUMN


@dataclass(frozen=True)
class Evaluator:
    """Runs networks, and compares them on a test set. Networks that differ only in the head share a forward pass.

    Attributes:
        folder: for the cached features.
        dtype: of the forward passes.
    """

    base: BaseModelFolder
    test: DecodedImages
    folder: Path
    device: torch.device
    dtype: torch.dtype = torch.float32

    @cached_property
    def samples(self) -> Samples:
        """The label, patient and hospital of each test image."""
        hospitals = [record.subgroups.get(HOSPITAL_COLUMN, "") for record in self.test.records]
        return Samples(self.base.classes, self.test.labels.numpy(), [*map(patient_id, self.test.records)], hospitals)

    def test_images_at(self, hospital: str) -> DecodedImages:
        test = self.test
        is_home = self.samples.is_at(hospital)
        return replace(
            test,
            images=test.images[torch.from_numpy(np.repeat(is_home, test.case_sizes or 1))],
            labels=test.labels[torch.from_numpy(is_home)],
            records=tuple(compress(test.records, is_home)),
            case_sizes=tuple(compress(test.case_sizes, is_home)),
        )

    def test_logits(self, weights: Path) -> FloatArray:
        return self.outputs(weights, self.test).logits.numpy()

    @property
    def patient_ids(self) -> PatientIds:
        return PatientIds.from_ids(record.patient_id for record in self.test.records)

    def outputs(self, weights: Path, images: DecodedImages) -> ModelOutputs:
        """Compute a network's logits and features.

        Args:
            weights: file with the tensors that the base model trains.
        """
        features = self._features(weights, images)
        with self.base.open_weights(weights) as file:
            image_logits = LinearHead.read(file, self.base).logits(features)
        logits = pool_logits(image_logits, images.case_sizes, is_multilabel=self.base.classes.is_multilabel)
        return ModelOutputs(torch.from_numpy(logits), torch.from_numpy(features), torch.from_numpy(image_logits))

    def _features(self, weights: Path, images: DecodedImages) -> FloatArray:
        key = hashlib.sha256(images.images.contiguous().numpy().data)
        with self.base.open_weights(weights) as file:
            for spec in self.base.trainable_layout.tensors:
                if spec.name not in self.base.head_tensors:
                    key.update(file.read(spec.name).data)
        path = self.folder / f"{key.hexdigest()[:24]}.npy"
        if not is_file(path):
            features = self.run(weights, images).features.numpy()
            self.folder.mkdir(parents=True, exist_ok=True)
            with atomic_write(path) as output:
                np.save(output, features)
        cached: FloatArray = np.load(path)
        return cached

    def run(self, weights: Path, images: DecodedImages, block: int = 0) -> ModelOutputs:
        """Call `run_inference`, without the cache."""
        network = build_model(self.base)
        load_weights(network, self.base, weights)
        return run_inference(
            network,
            self.base,
            images.images,
            case_sizes=images.case_sizes,
            device=self.device,
            dtype=self.dtype,
            block=block,
        )
