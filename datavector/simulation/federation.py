"""Hospitals and an aggregator without a network between them: the agent's training, and the real planner and merge Job.

It follows the schedule in which every hospital connects once between two merges. With the same base model, settings and
policy, agents and an aggregator that follow this schedule release the same weights.

Every result is kept in the federation's folder, so that an interrupted run resumes.
"""

from __future__ import annotations

import shutil
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field, replace
from pathlib import Path

from agent.settings import AgentSettings
from agent.training.evaluation_visit import VisitDeclined, require_near_base, statistics_to_upload
from agent.training.finetune import without_suppressed_labels
from agent.training.retraining import retraining_seed
from aggregator.control.generations import last_generation
from aggregator.control.policy_state import PolicyState
from aggregator.control.publishing import sign_release
from aggregator.job import build_version
from aggregator.resources.common import Artifact, Metadata, utc_now
from aggregator.resources.policy import MergePolicy
from aggregator.resources.vector import DataVector, VectorSpec, VectorStatus, vector_name
from aggregator.resources.version import HeadReport, ModelVersion, Phase
from aggregator.store.files import Store
from datavector.artifacts.base_model import BaseModel
from datavector.artifacts.local_layers import write_vector_for_upload
from datavector.artifacts.safetensors_io import FloatArray
from datavector.artifacts.vector import write_vector
from datavector.errors import DataVectorError
from datavector.head.nested_statistics import allowed_dimensions, pad
from datavector.head.ridge import FeatureStatistics
from datavector.merge.apply_vector import write_local_weights
from datavector.simulation.curves import CurvePoint, save_curve
from datavector.simulation.evaluator import Evaluator
from datavector.simulation.hospital import Hospital
from datavector.simulation.options import RowKind
from datavector.simulation.partition import prefix_data_errors
from datavector.training.lr_schedule import BatchSchedule
from datavector.training.train import train
from datavector.utils.console import ProgressCallback, print_line
from datavector.utils.fs import atomic_write, sha256_file


class NoModel(DataVectorError):
    """The aggregator would release no model from these vectors."""


@dataclass(frozen=True)
class Generation:
    """A merged backbone and its two releases.

    Attributes:
        provisional: the release that is made from the vectors alone. Hospitals evaluate it, and retrain from it.
        final: the release whose head is refitted from the hospitals' feature statistics.
        state: the aggregator's vectors and versions afterwards.
        retraining: the hospitals that would retrain from it.
        notes: what the guards of the aggregator and the agents did.
        provisional_notes: those of `notes` that concern the provisional release.
    """

    store: Store
    provisional: ModelVersion
    final: ModelVersion
    state: PolicyState
    retraining: Sequence[str]
    notes: Sequence[str]
    provisional_notes: Sequence[str] = ()

    @property
    def number(self) -> int:
        return self.final.spec.generation

    @property
    def provisional_weights(self) -> Path:
        return self.store.weights(self.provisional.name)

    @property
    def weights(self) -> Path:
        return self.store.weights(self.final.name)

    def export(self, folder: Path) -> None:
        """Copy the final release, with its pages as the aggregator publishes them, into a folder."""
        sign_release(self.final, self.store, self.state.policy.spec.about.stated())
        shutil.rmtree(folder, ignore_errors=True)
        release = self.store.release(self.final.name)
        for source in filter(Path.is_file, release.rglob("*")):  # `copytree` fails where a share refuses chmod
            with atomic_write(folder / source.relative_to(release)) as copy, source.open("rb") as original:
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
    base: BaseModel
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
        return min(last_generation(self.policy, self.base), self.settings.training.max_generation)

    @property
    def total_epochs(self) -> int:
        """The epochs of all generations together, which the baselines get too."""
        return (self.last_generation + 1) * self.settings.training.with_recipe_defaults(self.base.recipe).epochs

    # --- Hospitals

    def schedule(self, hospital: Hospital) -> BatchSchedule:
        """The batches of a hospital's training in one generation."""
        recipe = self.base.recipe
        settings = self.settings.training.with_recipe_defaults(recipe)
        settings = settings.with_case_batch_size(recipe, hospital.train.case_sizes)
        return BatchSchedule(len(hospital.train), settings, self.settings.training.min_steps(recipe))

    def curve_path(self, name: str, generation: int) -> Path:
        return self.folder / "curves" / f"{name}.{generation}.json"

    def vector_path(self, name: str, variant: int | str = 0) -> Path:
        """The file of a hospital's vector. `variant` is the number of a generation, or the name of a control."""
        (self.folder / "vectors").mkdir(parents=True, exist_ok=True)
        return self.folder / "vectors" / f"{name}.{variant}.safetensors"

    def train(
        self, name: str, previous: Generation | None = None, on_step: ProgressCallback = lambda _done, _all: None
    ) -> Path:
        """Train a hospital's vector of the generation after `previous`, unless it exists, and return its file."""
        generation = previous.number + 1 if previous else 0
        path = self.vector_path(name, generation)
        if path.is_file():
            return path
        base = self.base
        settings = self.settings.training
        if previous is not None:
            base = base.starting_from(previous.provisional_weights)
            settings = settings.model_copy(update={"seed": retraining_seed(settings.seed, previous.provisional.name)})
        hospital = self.hospitals[name]
        checkpoints = self.folder / "training" / path.stem
        images = without_suppressed_labels(hospital.train, base, self.settings.visits.smallest_class)
        with prefix_data_errors(name):
            result = train(base, images, hospital.val, settings, checkpoints, on_step=on_step)
        points = [
            CurvePoint.from_report(report, RowKind.MERGED, name, generation, generation * report.epochs + report.epoch)
            for report in result.history
        ]
        save_curve(self.curve_path(name, generation), points)
        write_vector_for_upload(path, base, result.tensors(base))
        shutil.rmtree(checkpoints)
        return path

    def vectors(self, previous: Generation | None = None) -> dict[str, Path]:
        """The vectors of the generation after `previous`, by hospital."""
        return {name: self.train(name, previous) for name in (previous.retraining if previous else self.hospitals)}

    def local_model(self, vector: Path) -> Path:
        """Write the base model plus one vector into a file, which the next call overwrites."""
        path = self.folder / "local.safetensors"
        write_local_weights(path, self.base, vector)
        return path

    def whole_vector(self, vector: Path, folder: Path) -> Path:
        """A vector with the layers that stay at its hospital, for baselines. It is written to `folder` if need be."""
        if not self.base.keeps_heads_local:
            return vector
        path = folder / vector.name
        with self.base.open_weights(self.local_model(vector)) as file:
            write_vector(path, self.base, {spec.name: file.read(spec.name) for spec in file.layout.tensors})
        return path

    def statistics(self, hospital: Hospital, weights: Path, projection: FloatArray) -> FeatureStatistics | None:
        """The feature statistics that a hospital sends for a network; None if it has too few images for them."""
        outputs = self.evaluator.outputs(weights, hospital.train)
        return statistics_to_upload(
            outputs, hospital.train, projection, self.base.classes, hospital.disclosed_classes, self.settings.visits
        )

    # --- The aggregator

    def release(
        self, vectors: Mapping[str, Path], previous: Generation | None = None, *, control: str = ""
    ) -> Generation:
        """Merge vectors, let their hospitals send feature statistics, and release the model with the refitted head.

        Args:
            vectors: the files by hospital.
            control: the name of a control experiment. It gets a store of its own, and no guard rejects its vectors.
        """
        store = Store(self.folder / "stores" / (control or "default"))
        state = previous.state if previous else PolicyState(self.policy, store.import_base(self.base.path))
        uploaded = [self._upload(store, name, file, previous) for name, file in vectors.items()]
        notes: list[str] = []
        state = replace(state, vectors=(*state.vectors, *uploaded))
        state, provisional = _merge(store, state, notes, quarantine=not control)
        provisional_notes = [*notes]
        body = provisional.spec.body
        store.record_release(body, provisional.added_vectors)  # so that the next Job does not screen them again
        visitors = [*provisional.hospitals] if self.settings.visits.enabled else []
        if not control:
            visitors = [name for name in visitors if self._accepts(name, store.weights(provisional.name), notes)]
        self._collect_statistics(store, provisional, visitors)
        _, final = _merge(store, replace(state, visits={body: store.visits(body)}), notes, quarantine=not control)
        head = final.status.head
        if head is not None and head.kind != "hospitals" and self.base.head:
            notes.append("the head is not refitted from the hospitals' feature statistics")
        if head is not None and head.note and final.spec.visits:
            notes.append(head.note)
        state = replace(state, versions=(*state.versions, provisional))
        return Generation(store, provisional, final, state, visitors, notes, provisional_notes)

    def _upload(self, store: Store, name: str, file: Path, previous: Generation | None) -> DataVector:
        """Put a vector into a store, as the receiver does."""
        sha256 = sha256_file(file)
        blob = store.blob(name, f"sha256:{sha256}")
        if not blob.is_file():
            blob.parent.mkdir(parents=True, exist_ok=True)
            try:
                blob.hardlink_to(file)
            except OSError:  # the file system has no hard links
                shutil.copyfile(file, blob.with_suffix(".part"))
                blob.with_suffix(".part").replace(blob)
        generation = previous.number + 1 if previous else 0
        spec = VectorSpec(
            hospital=name,
            base_model_ref=self.base.digest,
            sequence=1 + generation,
            artifact=Artifact(digest=f"sha256:{sha256}", size=file.stat().st_size),
            sample_count=self.hospitals[name].sample_count,
            class_counts=tuple(self.hospitals[name].class_counts),
            generation=generation,
            start=previous.provisional.name if previous else None,
        )
        metadata = Metadata(name=vector_name(name, self.base.digest, sha256))
        return DataVector(metadata=metadata, spec=spec, status=VectorStatus(stored_at=utc_now()))

    def _accepts(self, name: str, weights: Path, notes: list[str]) -> bool:
        """Apply a hospital's limit on the distance of a merged model from the base model."""
        try:
            require_near_base(self.base, self.vector_path(name), weights, self.settings.visits.largest_distance)
        except VisitDeclined as refusal:
            notes.append(f"{name} refuses the merged model: {refusal.message}")
            return False
        return True

    def _collect_statistics(self, store: Store, version: ModelVersion, visitors: Sequence[str]) -> None:
        projection = store.load_projection(version.spec.body)
        if projection is None or not len(projection):
            return
        for name in visitors:  # as the receiver requests and stores them
            print_line(f"      feature statistics of {name}")
            requested = projection[: allowed_dimensions(version.disclosed_sizes[name])]
            statistics = self.statistics(self.hospitals[name], store.weights(version.name), requested)
            if statistics is not None:
                store.save_feature_statistics(version.spec.body, name, pad(statistics, len(projection)))


def _merge(store: Store, state: PolicyState, notes: list[str], *, quarantine: bool) -> tuple[PolicyState, ModelVersion]:
    """Run the Job of the version that the planner wants, again without any vector that the Job quarantines.

    Returns:
        The state without the quarantined vectors, and the Ready version.
    """
    while len(state.vectors_to_add) >= state.policy.spec.trigger.min_hospitals:
        version = state.desired_version
        store.write_version(version.name, version.dump())
        report = build_version(store, version.name)
        outliers = report["outliers"]
        if not outliers or not (quarantine or "failure" in report):
            head = HeadReport.model_validate(report["head"])
            return state, version.with_phase(Phase.READY, now=utc_now(), ready_at=utc_now(), head=head)
        notes += [
            f"the vector of {version.added_vectors[name]} is quarantined: {reason}" for name, reason in outliers.items()
        ]
        state = replace(state, vectors=tuple(vector for vector in state.vectors if vector.name not in outliers))
    raise NoModel(
        "; ".join((*notes, "fewer than two vectors are left to merge")),
        remedy="check the hospitals' images with `datavector check`",
    )
