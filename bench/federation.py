"""A whole consortium in one process: the agent's training and feature statistics, and the aggregator's real merge Job.

Every result is kept in the federation's folder, so an interrupted run resumes, and a finished one only reads.
"""

from __future__ import annotations

import hashlib
from collections.abc import Mapping
from dataclasses import dataclass
from functools import cached_property
from pathlib import Path

import numpy as np
import torch

from agent.settings import Data
from agent.training.evaluation_visit import compute_disclosable_statistics
from aggregator.control.policy_state import PolicyState
from aggregator.job import build_version
from aggregator.resources.common import Metadata, utc_now
from aggregator.resources.policy import MergePolicy
from aggregator.resources.vector import Artifact, DataVector, VectorSpec, VectorStatus
from aggregator.resources.version import HeadReport, ModelVersion, Phase
from aggregator.store.files import Store
from bench.consortia import Consortium
from datavector.artifacts.base_model import BASE_GRAPH_FILE, BASE_WEIGHTS_FILE, BaseModel
from datavector.artifacts.safetensors_io import FloatArray
from datavector.artifacts.vector import write_vector
from datavector.backbones.factory import build_model, load_weights
from datavector.data import DecodedImages, ImageDataset
from datavector.data.index.manifest import write_manifest
from datavector.evaluation.patient_counts import MIN_CLASS_PATIENTS, PatientIndex
from datavector.head.linear import LinearHead
from datavector.head.ridge import MIN_IMAGES_PER_DIMENSION, FeatureStatistics
from datavector.labels import count_labels, mask_rare_classes
from datavector.merge.apply_vector import write_local_weights
from datavector.training.create_base import create_and_warm_start
from datavector.training.head_init import sample_probe_indices, solve_initial_head
from datavector.training.inference import ModelOutputs, run_inference
from datavector.training.settings import TrainSettings
from datavector.training.train import train
from datavector.utils.console import progress
from datavector.utils.fs import atomic_write, sha256_file


@dataclass(frozen=True)
class Hospital:
    """A hospital's images, split as an agent with default settings splits them."""

    train: DecodedImages
    val: DecodedImages
    test: DecodedImages

    def announced(self, classes: int) -> list[int]:
        """The training images of each class as the aggregator hears of them: 0 for classes with too few patients."""
        labels = self.train.labels.numpy()
        patients = PatientIndex.from_labels(labels, [record.group for record in self.train.records])
        return np.where(
            patients.reportable_classes(classes, MIN_CLASS_PATIENTS), count_labels(labels, classes), 0
        ).tolist()


@dataclass(frozen=True)
class Generation:
    """The two releases of a merged network.

    Attributes:
        provisional: the first one, which is made from the vectors alone. Hospitals train on from it.
        final: the one whose head is solved from the hospitals' feature statistics.
        vectors: all that are in it, those of earlier generations included.
        quarantined: the Job's reasons, by vector.
    """

    store: Store
    provisional: ModelVersion
    final: ModelVersion
    vectors: tuple[DataVector, ...]
    quarantined: Mapping[str, str]

    @property
    def provisional_weights(self) -> Path:
        return self.store.weights(self.provisional.name)

    @property
    def weights(self) -> Path:
        return self.store.weights(self.final.name)


class Federation:
    """The base model, hospitals and releases of one consortium and seed.

    Args:
        blocks, epochs: as `base create` takes them.
    """

    def __init__(
        self,
        data: Path,
        folder: Path,
        consortium: Consortium,
        seed: int,
        *,
        blocks: int | None = None,
        epochs: int | None = None,
    ) -> None:
        self.folder = folder
        self.seed = seed
        self.division = consortium.divide(data, seed)
        for part in ("vectors", "features"):
            (folder / part).mkdir(parents=True, exist_ok=True)
        if not (folder / "base" / BASE_GRAPH_FILE).is_file():
            write_manifest(folder / "aggregator.csv", self.division.aggregator, folder=folder)
            classes = sorted({record.label for record in self.division.test})
            (folder / "classes.txt").write_text("\n".join(classes), encoding="utf-8")
            create_and_warm_start(
                folder / "base",
                classes=folder / "classes.txt",
                images=folder / "aggregator.csv",
                seed=seed,
                mirror=consortium.mirror,
                size=consortium.size,
                blocks=blocks,
                epochs=epochs,
            )
        self.base = BaseModel.load(folder / "base")

    @cached_property
    def hospitals(self) -> Mapping[str, Hospital]:
        defaults = Data(path=self.folder)
        hospitals = {}
        for name, records in self.division.hospitals.items():
            images = ImageDataset(records, self.base.classes)
            images = images.with_splits(validation=defaults.validation, seed=self.seed, test=defaults.test)
            hospitals[name] = Hospital(
                *(images.subset(split).decode(self.base.input) for split in ("train", "val", "test"))
            )
        return hospitals

    @cached_property
    def test(self) -> DecodedImages:
        return ImageDataset(self.division.test, self.base.classes).decode(self.base.input)

    # --- Hospitals

    def train(self, name: str, hospital: Hospital, base: BaseModel | None = None, *, seed: int | None = None) -> Path:
        """Train a vector with default settings, unless there is one of this name, and return its file."""
        path = self.folder / "vectors" / f"{name}.safetensors"
        base = base or self.base
        if not path.is_file():
            settings = TrainSettings(seed=self.seed if seed is None else seed)
            checkpoints = self.folder / "training" / name
            with progress(f"{self.folder.name}: training {name}") as show:
                result = train(base, hospital.train, hospital.val, settings, checkpoints, on_step=show)
            write_vector(path, base, result.tensors(base))
        return path

    def vectors(self, previous: Generation | None = None) -> dict[str, Path]:
        """Every hospital's vector of the generation after `previous`."""
        number = previous.final.spec.generation + 1 if previous else 0
        base = self.base.starting_from(previous.provisional_weights) if previous else self.base
        return {
            name: self.train(f"{name}.{number}", hospital, base, seed=self.seed + 1000 * number)
            for name, hospital in self.hospitals.items()
        }

    def zero_vectors(self) -> dict[str, Path]:
        """The control: every hospital's vector without a training step. It holds nothing but the starting head."""
        base = self.base
        with base.open() as file:
            unchanged = {spec.name: file.read(spec.name) for spec in base.trainable_layout.tensors}
        paths = {}
        for name, hospital in self.hospitals.items():
            paths[name] = self.folder / "vectors" / f"{name}.zero.safetensors"
            if paths[name].is_file():
                continue
            labels = mask_rare_classes(hospital.train.labels.numpy(), len(base.classes))
            chosen = sample_probe_indices(torch.from_numpy(labels))
            features = self.features(base.path / BASE_WEIGHTS_FILE, hospital.train)
            write_vector(paths[name], base, unchanged | solve_initial_head(base, features[chosen], labels[chosen]))
        return paths

    def own_model(self, vector: Path, base: BaseModel | None = None) -> Path:
        """Write the weights that a vector was computed from, into a file that the next call overwrites."""
        write_local_weights(self.folder / "own.safetensors", base or self.base, vector)
        return self.folder / "own.safetensors"

    def statistics(self, weights: Path, hospital: Hospital, directions: FloatArray) -> FeatureStatistics | None:
        """The feature statistics that a hospital sends for a network; None if it has too few images for them."""
        features = torch.from_numpy(self.features(weights, hospital.train))
        logits = torch.from_numpy(self.logits(weights, hospital.train))
        announced = np.array(hospital.announced(len(self.base.classes))) > 0
        answers = ModelOutputs(logits, features, logits)
        images, sums = compute_disclosable_statistics(
            answers, hospital.train, directions, self.base.classes, announced, MIN_CLASS_PATIENTS
        )
        return sums if images >= MIN_IMAGES_PER_DIMENSION * len(directions) else None

    # --- Inference

    def features(self, weights: Path, images: DecodedImages) -> FloatArray:
        """The head's input for images. It is computed once for all networks that differ only in the head."""
        key = hashlib.sha256(images.images.contiguous().numpy().data)
        with self.base.open_weights(weights) as file:
            for spec in self.base.trainable_layout.tensors:
                if spec.name not in self.base.head_tensors:
                    key.update(file.read(spec.name).data)
        path = self.folder / "features" / f"{key.hexdigest()[:24]}.npy"
        if not path.is_file():
            network = build_model(self.base)
            load_weights(network, self.base, weights)
            with atomic_write(path) as output:
                np.save(output, run_inference(network, self.base, images.images).features.numpy())
        return np.load(path)

    def logits(self, weights: Path, images: DecodedImages) -> FloatArray:
        with self.base.open_weights(weights) as file:
            return LinearHead.read(file, self.base).logits(self.features(weights, images))

    # --- The aggregator

    def release(
        self,
        name: str,
        files: Mapping[str, Path],
        previous: Generation | None = None,
        *,
        hospitals: Mapping[str, Hospital] | None = None,
    ) -> Generation:
        """Merge vectors with a default policy, let their hospitals send feature statistics, and release again.

        Args:
            name: of the store. A later generation needs that of `previous`.
            files: the vectors, by hospital.
            hospitals: their images, if these are not the federation's.
        """
        hospitals = hospitals or self.hospitals
        store = Store(self.folder / "stores" / name)
        base = store.import_base(self.base.path)
        policy = MergePolicy.parse({"metadata": {"name": "bench"}, "spec": {"baseModelRef": base.digest}})
        uploaded = [self._upload(store, sender, hospitals[sender], file, previous) for sender, file in files.items()]
        vectors = (*(previous.vectors if previous else ()), *uploaded)
        earlier = (previous.provisional,) if previous else ()

        provisional, quarantined = _make(store, PolicyState(policy, base, vectors, earlier))
        body = provisional.spec.body
        directions = store.load_projection(body)
        for sender in files if directions is not None and len(directions) else ():
            sums = self.statistics(store.weights(provisional.name), hospitals[sender], directions)
            if sums is not None:
                store.save_feature_statistics(body, sender, sums)
        final, _ = _make(store, PolicyState(policy, base, vectors, earlier, visits={body: store.visits(body)}))
        return Generation(store, provisional, final, vectors, quarantined)

    def _upload(
        self, store: Store, name: str, hospital: Hospital, file: Path, previous: Generation | None
    ) -> DataVector:
        """Put a vector into a store, as the receiver does."""
        digest = f"sha256:{sha256_file(file)}"
        blob = store.blob(name, digest)
        if not blob.is_file():
            blob.parent.mkdir(parents=True, exist_ok=True)
            blob.hardlink_to(file)
        generation = previous.final.spec.generation + 1 if previous else 0
        spec = VectorSpec(
            hospital=name,
            base_model_ref=self.base.digest,
            sequence=1 + generation,
            artifact=Artifact(digest=digest, size=blob.stat().st_size),
            sample_count=len(hospital.train),
            class_counts=hospital.announced(len(self.base.classes)),
            generation=generation,
            start=previous.provisional.name if previous else None,
        )
        metadata = Metadata(name=f"{name}-{generation}")
        return DataVector(metadata=metadata, spec=spec, status=VectorStatus(stored_at=utc_now()))


def _make(store: Store, world: PolicyState) -> tuple[ModelVersion, dict[str, str]]:
    """Run the Job of the version that the planner wants. Returns it as Ready, and the reasons for any quarantine."""
    version = world.desired_version
    store.write_version(version.name, version.dump())
    report = build_version(store, version.name)
    head = HeadReport.model_validate(report["head"])
    return version.with_phase(Phase.READY, now=utc_now(), ready_at=utc_now(), head=head), report["outliers"]
