"""Run networks of one base model on images, and cache the outputs on disk."""

import hashlib
from collections.abc import Sequence
from dataclasses import dataclass
from functools import cached_property
from pathlib import Path

import numpy as np
import torch

from datavector.artifacts.base_model import BaseModelFolder
from datavector.artifacts.safetensors_io import FloatArray
from datavector.backbones.factory import build_model, load_weights
from datavector.data import DecodedImages
from datavector.evaluation.bootstrap import Bootstrap, bootstrap
from datavector.evaluation.class_pairs import ClassPair, find_unranked_pairs
from datavector.evaluation.patient_ids import PatientIds
from datavector.evaluation.roc import MIN_AUROC_PATIENTS
from datavector.head.case_pooling import pool_logits
from datavector.head.linear import LinearHead
from datavector.training.inference import ModelOutputs, run_inference
from datavector.utils.fs import atomic_write
from datavector.utils.paths import is_file
from datavector_trials.simulation.inputs.deal import patient_id
from datavector_trials.simulation.inputs.hospital_column import HOSPITAL_COLUMN
from datavector_trials.simulation.options import RowKind
from datavector_trials.simulation.report.results import HospitalGain, Row, SimulationResult
from datavector_trials.simulation.report.within_hospitals import StratifiedSamples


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
    def samples(self) -> StratifiedSamples:
        """The label, patient and hospital of each test image."""
        hospitals = [record.subgroups.get(HOSPITAL_COLUMN, "") for record in self.test.records]
        return StratifiedSamples(self.test.labels.numpy(), [*map(patient_id, self.test.records)], hospitals)

    def test_logits(self, weights: Path) -> FloatArray:
        return self.outputs(weights, self.test).logits.numpy()

    def result(self, rows: Sequence[Row], notes: Sequence[str] = ()) -> SimulationResult:
        """Collect rows that were made on this test set."""
        patient_ids = PatientIds.from_ids(record.patient_id for record in self.test.records)
        patients = len(set(self.samples.patients))
        return SimulationResult(
            rows,
            len(self.test),
            patients,
            notes,
            unit=self.base.classes.unit,
            patient_ids=patient_ids,
            unranked_pairs=self._unranked_pairs(),
        )

    def _unranked_pairs(self) -> list[ClassPair]:
        classes = self.base.classes
        if classes.is_multilabel:
            return []
        by_hospital = (self.samples.labels[self.samples.is_at(name)] for name in self.samples.hospital_names)
        return find_unranked_pairs(classes, [np.bincount(labels, minlength=len(classes)) for labels in by_hospital])

    def row(self, kind: RowKind, model: str, logits: FloatArray) -> Row:
        """Make a row of the table from a model's `test_logits`."""
        return Row(kind, model, self.samples.bootstrap_all_metrics(logits))

    def hospital_gain(self, name: str, title: str, alone: FloatArray, merged: FloatArray) -> HospitalGain | None:
        """Compare the `test_logits` of a hospital's model and the merged one on its test patients, if it has any."""
        indices = self.test_indices(name)
        if not indices:
            return None
        part = self.samples.subset(indices)
        alone_row, merged_row = (
            Row(
                kind,
                kind.value,
                bootstrap(logits[indices], part.labels, part.patients, min_patients=MIN_AUROC_PATIENTS),
            )
            for kind, logits in ((RowKind.ALONE, alone), (RowKind.MERGED, merged))
        )
        return HospitalGain(title, len(set(part.patients)), alone_row, merged_row)

    def test_indices(self, hospital: str) -> list[int]:
        """Return the positions of a hospital's own samples in the test set."""
        return [index for index, name in enumerate(self.samples.hospitals) if name == hospital]

    def bootstrap_part(self, logits: FloatArray, indices: list[int]) -> Bootstrap:
        return self.samples.subset(indices).bootstrap_all_metrics(logits[indices], min_patients=MIN_AUROC_PATIENTS)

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
            features = self._run(weights, images).features.numpy()
            self.folder.mkdir(parents=True, exist_ok=True)
            with atomic_write(path) as output:
                np.save(output, features)
        cached: FloatArray = np.load(path)
        return cached

    def _run(self, weights: Path, images: DecodedImages) -> ModelOutputs:
        network = build_model(self.base)
        load_weights(network, self.base, weights)
        return run_inference(
            network, self.base, images.images, case_sizes=images.case_sizes, device=self.device, dtype=self.dtype
        )
