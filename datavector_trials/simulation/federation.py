"""Hospitals and an aggregator in lock step, without a network: the agent's training, and the real merge Job.

Every hospital trains once between two merges, so there is nothing to plan. `timeline` has other schedules.

Every result is kept in the federation's folder, so that an interrupted run resumes.

Tests: tests/datavector_trials/simulation/test_api.py.
"""

import hashlib
import shutil
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from pathlib import Path

from agent.evaluation.distance import EvaluationDeclined, require_near_base
from agent.evaluation.ood_need import hospital_need, score_images
from agent.settings import AgentSettings
from agent.training.finetune import without_suppressed_labels
from agent.training.retraining import retraining_seed
from aggregator.control.planning.merges import new_version
from aggregator.control.publishing import finalise_release
from aggregator.job import build_version
from aggregator.resources.common import Artifact, Metadata, utc_now
from aggregator.resources.policy import MergePolicy
from aggregator.resources.vector import DataVector, Training, VectorSpec
from aggregator.resources.version import ModelVersion, Phase
from aggregator.store.files import Store
from aggregator.store.fixed_thresholds import save_fixed_thresholds
from datavector.artifacts.base_model import BaseModelFolder
from datavector.artifacts.safetensors_io import FloatArray, write_tensors
from datavector.artifacts.vector import vector_name, write_vector
from datavector.data import DecodedImages
from datavector.errors import DataVectorError
from datavector.evaluation.score_noise import ScoreNoise
from datavector.release.formatting import describe_untrained
from datavector.release.graph.ood import OodDetector
from datavector.release.ood_threshold import PROVISIONAL, choose_threshold
from datavector.release.pooled_results import evaluate_reference_set
from datavector.release.schema import Evaluation
from datavector.training.disk_usage import TUNED_WEIGHTS_FILE
from datavector.training.head_init import fit_own_head
from datavector.training.lr_schedule import BatchSchedule
from datavector.training.train import train
from datavector.utils.console import ProgressCallback
from datavector.utils.fs import atomic_write, link_or_copy, sha256_file
from datavector.utils.paths import is_file
from datavector_trials.simulation.evaluator import Evaluator
from datavector_trials.simulation.inputs.hospital import Hospital
from datavector_trials.simulation.inputs.partition import prefix_data_errors
from datavector_trials.simulation.options import RowKind
from datavector_trials.simulation.report.curves import CurvePoint, save_curve


class NoModel(DataVectorError):
    """The aggregator would release no model from these vectors."""


@dataclass(frozen=True)
class Generation:
    """A merge and its release.

    Attributes:
        retraining: the hospitals that are merged, and accept the model.
        notes: what the guards of the aggregator and the agents did.
    """

    store: Store
    policy: MergePolicy
    version: ModelVersion
    retraining: Sequence[str]
    notes: Sequence[str]

    @property
    def number(self) -> int:
        return self.version.spec.generation

    @property
    def weights(self) -> Path:
        """The released weights, with the adapted head."""
        return self.store.weights(self.version.name)

    @property
    def start_weights(self) -> Path:
        """The weights that hospitals retrain from."""
        return self.store.start_weights(self.version.name)

    @property
    def release(self) -> Path:
        return self.store.release(self.version.name)

    def export(self, folder: Path, ood_threshold: float) -> None:
        """Finish the release with this threshold of its detector, and copy it into a folder."""
        if ood_threshold != PROVISIONAL:
            fixed: Evaluation = {**evaluate_reference_set(None), "oodThreshold": ood_threshold}
            save_fixed_thresholds(self.store.root, self.version.name, fixed)
        finalise_release(
            self.version.with_phase(Phase.READY, now=utc_now()), self.store, self.policy.spec.about.stated()
        )
        shutil.rmtree(folder, ignore_errors=True)
        for source in filter(is_file, self.release.rglob("*")):  # `copytree` fails where a share rejects chmod
            with atomic_write(folder / source.relative_to(self.release)) as copy, source.open("rb") as original:
                shutil.copyfileobj(original, copy)


@dataclass(frozen=True)
class Federation:
    """The hospitals and the aggregator of one simulation.

    Attributes:
        hospitals: those that train.
        settings: of every agent.
        untrained: those with too few images to train. They upload nothing, but pooled training has their images.
    """

    folder: Path
    base: BaseModelFolder
    hospitals: Mapping[str, Hospital]
    settings: AgentSettings
    policy: MergePolicy
    evaluator: Evaluator
    untrained: Mapping[str, Hospital] = field(default_factory=dict)

    @property
    def last_generation(self) -> int:
        """The number of the last generation that both the policy and the agents allow."""
        if not self.settings.accepts_retraining:
            return 0
        return min(self.policy.spec.generations.most, self.settings.training.max_generation)

    @property
    def total_epochs(self) -> int:
        """The epochs of all generations together, which FedAvg and pooled training get too."""
        return (self.last_generation + 1) * self.settings.training.with_recipe_defaults(self.base.recipe).epochs

    # --- Hospitals

    def schedule(self, hospital: Hospital) -> BatchSchedule:
        """The batches of a hospital's training in one generation."""
        recipe = self.base.recipe
        settings = self.settings.training.with_recipe_defaults(recipe)
        settings = settings.with_case_batch_size(hospital.train.case_sizes)
        return BatchSchedule(len(hospital.train), settings, self.settings.training.min_steps(recipe))

    def training_images(self, name: str) -> DecodedImages:
        """A hospital's training split, without the labels that its agent suppresses."""
        return without_suppressed_labels(self.hospitals[name].train, self.base, self.settings.privacy.min_class_size)

    def secret(self, name: str) -> bytes:
        """The secret from which a hospital's noise is derived. Unlike an agent's, it follows from the seed."""
        return hashlib.sha256(f"{self.settings.training.seed}/{name}".encode()).hexdigest().encode()

    def training_folder(self, name: str, seed: int) -> Path:
        return self.folder / "training" / f"{name}.{seed}"

    def curve_path(self, name: str, generation: int) -> Path:
        return self.folder / "curves" / f"{name}.{generation}.json"

    def vector_path(self, name: str, generation: int = 0) -> Path:
        return self.folder / "vectors" / f"{name}.{generation}.safetensors"

    def train(
        self, name: str, previous: Generation | None = None, on_step: ProgressCallback = lambda _done, _all: None
    ) -> Path:
        """Train a hospital's vector of the generation after `previous`, unless it exists, and return its file."""
        generation = previous.number + 1 if previous else 0
        path = self.vector_path(name, generation)
        if is_file(path):
            return path
        base = self.base
        settings = self.settings.training
        if previous:
            base = base.starting_from(previous.start_weights)
            settings = settings.model_copy(update={"seed": retraining_seed(settings.seed, previous.version.name)})
        checkpoints = self.training_folder(name, settings.seed)
        with prefix_data_errors(name):
            images = self.training_images(name)
            result = train(base, images, self.hospitals[name].val, settings, checkpoints, on_step=on_step)
        points = [
            CurvePoint.from_report(report, RowKind.MERGED, name, generation, generation * report.epochs + report.epoch)
            for report in result.history
        ]
        save_curve(self.curve_path(name, generation), points)
        write_vector(path, base, result.tensors(base), self.secret(name))
        return path

    def vectors(self, previous: Generation | None = None) -> dict[str, Path]:
        """The vectors of the generation after `previous`, by hospital."""
        return {name: self.train(name, previous) for name in (previous.retraining if previous else self.hospitals)}

    def tuned_weights(self, name: str) -> Path:
        """The weights of a hospital's first training, which have no noise."""
        self.train(name)
        return self.training_folder(name, self.settings.training.seed) / TUNED_WEIGHTS_FILE

    def own_model(self, name: str) -> Path:
        """The weights of a hospital's own model: `tuned_weights`, with a head that is fitted at home."""
        path = self.folder / "own" / f"{name}.safetensors"
        if not is_file(path):
            tuned = self.tuned_weights(name)
            self.write_with_head(
                path, tuned, fit_own_head(self.base, tuned, self.training_images(name), self.settings.training)
            )
        return path

    def write_with_head(self, path: Path, weights: Path, head: Mapping[str, FloatArray]) -> None:
        """Copy a network's weights to `path`, with other tensors for the head."""
        layout = self.base.trainable_layout
        with self.base.open_weights(weights) as file:
            write_tensors(
                path, layout, (head[name] if name in head else file.read(name) for name in layout.by_name), mode=0o600
            )

    # --- The aggregator

    @property
    def store(self) -> Store:
        return Store(self.folder / "store")

    def release(self, files: Mapping[str, Path], previous: Generation | None = None) -> Generation:
        """Merge the hospitals' vector files into the generation after `previous`, and let the hospitals check it."""
        version, notes = self.merge(files, previous)
        retraining = []
        for name in version.hospitals:
            try:
                self._require_near_base(name, version)
            except EvaluationDeclined as declined:
                notes.append(f"{name} declines the merged model: {declined.message}")
            else:
                retraining.append(name)
        return Generation(self.store, self.policy, version, retraining, notes)

    def merge(self, files: Mapping[str, Path], previous: Generation | None = None) -> tuple[ModelVersion, list[str]]:
        """Run the merge Job, again without the vectors that it rejects, and return the version with notes on it."""
        store = self.store
        store.import_base(self.base.path)
        vectors = [self._upload(name, file, previous) for name, file in files.items()]
        notes: list[str] = []
        while len(vectors) >= self.policy.spec.trigger.min_hospitals:
            version = new_version(self.policy, self.base, vectors, previous.version if previous else None)
            store.write_version(version.name, version.dump())
            report = build_version(store, version.name)
            outliers = report["outliers"]
            if not outliers:
                store.record_release(version.spec.backbone_id, version.added_vectors)
                return version, notes + ([describe_untrained(report["untrained"])] if "untrained" in report else [])
            notes += [
                f"the vector of {vector.spec.hospital} is quarantined: {outliers[vector.name]}"
                for vector in vectors
                if vector.name in outliers
            ]
            vectors = [vector for vector in vectors if vector.name not in outliers]
        raise NoModel(
            "; ".join((*notes, "fewer than two vectors are left to merge")),
            remedy="check the hospitals' images with `datavector check`",
        )

    def ood_threshold(self, generation: Generation) -> float:
        """Return the detector's threshold that a release's contributors set, each on its held-out images."""
        stored = self.store.find_ood_detector(generation.version.name)
        if not (stored and self.settings.evaluation.enabled):
            return PROVISIONAL
        path, block = stored
        detector = OodDetector.unpack(path.read_bytes(), self.base, block)
        if not (limits := detector.limits):
            return PROVISIONAL

        def need(name: str) -> float | None:
            images = self.evaluator.test_images_at(name) or self.hospitals[name].val
            if not len(images) or name not in generation.retraining:  # it declines the model
                return None
            scores = score_images(detector, self.evaluator.run(generation.weights, images, block))
            return hospital_need(scores, images, limits, ScoreNoise(int(self.secret(name), 16)), self.settings.privacy)

        return choose_threshold(map(need, generation.version.hospitals), limits)

    def _upload(self, name: str, file: Path, previous: Generation | None) -> DataVector:
        """Store a vector as the receiver does, with the announcement that the hospital's agent would send."""
        hospital = self.hospitals[name]
        sha256 = sha256_file(file)
        blob = self.store.blob(name, f"sha256:{sha256}")
        if not is_file(blob):
            link_or_copy(file, blob)
        schedule = self.schedule(hospital)
        generation = previous.number + 1 if previous else 0
        spec = VectorSpec(
            hospital=name,
            base_model_ref=self.base.digest,
            sequence=generation + 1,
            artifact=Artifact(digest=f"sha256:{sha256}", size=file.stat().st_size),
            sample_count=hospital.sample_count,
            class_counts=tuple(hospital.class_counts),
            generation=generation,
            start=previous.version.name if previous else None,
            training=Training(
                epochs=schedule.settings.epochs,
                steps=schedule.total_steps,
                learning_rate=schedule.settings.learning_rate,
                noise=self.base.recipe.noise,
            ),
        )
        return DataVector(metadata=Metadata(name=vector_name(name, self.base.digest, sha256)), spec=spec)

    def _require_near_base(self, name: str, version: ModelVersion) -> None:
        weights = self.store.start_weights(version.name)
        max_ratio = self.settings.privacy.max_update_norm_ratio
        require_near_base(self.base, self.tuned_weights(name), weights, max_ratio, merges=version.spec.generation + 1)
