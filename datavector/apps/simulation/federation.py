"""Hospitals and an aggregator without a network between them: the agent's training, and the real planner and merge Job.

`Federation.release` follows the lock-step schedule, in which every hospital connects once between two merges. With the
same base model, settings and policy, real agents that do so release the same weights. `timeline` has other schedules.

Every result is kept in the federation's folder, so that an interrupted run resumes.

Tests: tests/datavector/apps/simulation/test_api.py, tests/integration/test_simulate.py.
"""

from __future__ import annotations

import shutil
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import Any, NamedTuple

from agent.evaluation.evaluator import EvaluationDeclined, require_near_base, statistics_to_upload
from agent.settings import AgentSettings
from agent.training.finetune import without_suppressed_labels
from agent.training.retraining import retraining_seed
from aggregator.control.planning.policy_state import PolicyState
from aggregator.control.planning.slot_table import last_generation
from aggregator.control.publishing import finalise_release
from aggregator.resources.policy import MergePolicy
from aggregator.resources.version import ModelVersion
from aggregator.store.files import Store
from datavector.apps.simulation.evaluator import Evaluator
from datavector.apps.simulation.inputs.hospital import Hospital
from datavector.apps.simulation.inputs.partition import prefix_data_errors
from datavector.apps.simulation.options import RowKind
from datavector.apps.simulation.report.curves import CurvePoint, save_curve
from datavector.apps.simulation.virtual_aggregator import BEGINNING, VirtualAggregator
from datavector.artifacts.base_model import BaseModelFolder
from datavector.artifacts.local_layers import withhold_local_layers
from datavector.artifacts.safetensors_io import FloatArray
from datavector.artifacts.training_recipe import Mode
from datavector.artifacts.vector import write_vector
from datavector.artifacts.weights_files import read_local_weights, write_local_weights
from datavector.errors import DataVectorError
from datavector.head.nested_statistics import allowed_dimensions, pad
from datavector.head.ridge import FeatureStatistics
from datavector.release.formatting import describe_untrained
from datavector.training.lr_schedule import BatchSchedule
from datavector.training.train import train
from datavector.utils.console import ProgressCallback, print_line
from datavector.utils.fs import atomic_write


class NoModel(DataVectorError):
    """The aggregator would release no model from these vectors."""


class Start(NamedTuple):
    """What a retraining starts from: merged weights, or None for the base model, and the name that gives its seed."""

    weights: Path | None
    request_name: str


@dataclass(frozen=True)
class Generation:
    """A merged backbone and its two releases.

    Attributes:
        provisional: the release that is made from the vectors alone. Hospitals evaluate it, and retrain from it.
        final: the release whose head is refitted from the hospitals' feature statistics.
        state: the aggregator's vectors and versions when hospitals connect to evaluate the provisional release.
        retraining: the hospitals that are asked to retrain from it, and agree.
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
        finalise_release(self.final, self.store, self.state.policy.spec.about.stated())
        shutil.rmtree(folder, ignore_errors=True)
        release = self.store.release(self.final.name)
        for source in filter(Path.is_file, release.rglob("*")):  # `copytree` fails where a share rejects chmod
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
        return min(last_generation(self.policy, self.base), self.settings.training.max_generation)

    @property
    def total_epochs(self) -> int:
        """The epochs of all generations together, which FedAvg and pooled training get too."""
        return (self.last_generation + 1) * self.settings.training.with_recipe_defaults(self.base.recipe).epochs

    @property
    def baseline_base(self) -> BaseModelFolder:
        """The base model of the baselines. A low-rank initial head would weaken them, and hide nothing."""
        if self.base.recipe.mode is not Mode.LOW_RANK_HEAD:
            return self.base
        return replace(self.base, recipe=replace(self.base.recipe, mode=Mode.FULL_RANK_HEAD))

    @property
    def alone(self) -> Federation:
        """The same hospitals, training for themselves. Unless the recipes differ, these are their first trainings."""
        base = self.baseline_base
        return self if base is self.base else replace(self, base=base, folder=self.folder / "alone")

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
        if not path.is_file():
            start = Start(previous.provisional_weights, previous.provisional.name) if previous else None
            self.write_trained_vector(name, path, start, on_step, curve_generation=generation)
        return path

    def write_trained_vector(
        self, name: str, path: Path, start: Start | None, on_step: ProgressCallback, curve_generation: int | None = None
    ) -> None:
        """Train at a hospital as its agent does. Without `start`, this is its first training.

        Args:
            curve_generation: the generation under which the training curve is saved; None saves none.
        """
        base = self.base
        settings = self.settings.training
        if start is not None:
            base = base.starting_from(start.weights) if start.weights else base
            settings = settings.model_copy(update={"seed": retraining_seed(settings.seed, start.request_name)})
        hospital = self.hospitals[name]
        checkpoints = self.folder / "training" / path.stem
        images = without_suppressed_labels(hospital.train, base, self.settings.privacy.min_class_size)
        with prefix_data_errors(name):
            result = train(base, images, hospital.val, settings, checkpoints, on_step=on_step)
        if (generation := curve_generation) is not None:
            points = [
                CurvePoint.from_report(
                    report, RowKind.MERGED, name, generation, generation * report.epochs + report.epoch
                )
                for report in result.history
            ]
            save_curve(self.curve_path(name, generation), points)
        write_vector(path, base, withhold_local_layers(path, base, result.tensors(base)))
        shutil.rmtree(checkpoints)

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
        if not self.base.has_local_layers:
            return vector
        path = folder / vector.name
        write_vector(path, self.base, dict(read_local_weights(self.base, vector)))
        return path

    def statistics(self, hospital: Hospital, weights: Path, projection: FloatArray) -> FeatureStatistics | None:
        """The feature statistics that a hospital sends for a network; None if it is too small for them."""
        outputs = self.evaluator.outputs(weights, hospital.train)
        return statistics_to_upload(
            outputs, hospital.train, projection, self.base, hospital.disclosed_classes, self.settings.privacy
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
        if previous:
            aggregator = VirtualAggregator(previous.store, previous.state, previous.final.status.ready_at or BEGINNING)
            start = {"start": previous.provisional.name, "generation": previous.number + 1}
        else:
            aggregator = self.start_aggregator(control or "default")
            start = {}
        for name, file in vectors.items():
            self.upload(aggregator, name, file, accepted=bool(control), **start)
        aggregator.run_until_idle()
        notes = aggregator.notes
        if not aggregator.releases:
            raise NoModel(
                "; ".join((*notes, "fewer than two vectors are left to merge")),
                remedy="leave out --epochs, which turns off the minimum of steps that small hospitals need"
                if self.settings.training.epochs
                else "check the hospitals' images with `datavector check`",
            )
        provisional = aggregator.releases[-1]
        provisional_notes = [*notes, *_untrained_notes(aggregator.store, provisional)]
        state = aggregator.state
        evaluating_hospitals = [*provisional.hospitals] if self.settings.evaluation.enabled else []
        if not control:
            evaluating_hospitals = [
                name for name in evaluating_hospitals if self.accepts(aggregator, name, provisional)
            ]
        requests = state.training_plan.requests(aggregator.now)
        retraining = [name for name in evaluating_hospitals if name in requests]
        for name in evaluating_hospitals:
            self.send_statistics(aggregator, name, provisional)
        aggregator.run_until_idle()
        final = aggregator.releases[-1]
        notes += _untrained_notes(aggregator.store, final)
        head = final.status.head
        if head is not None and head.kind != "hospitals" and self.base.head:
            notes.append("the head is not refitted from the hospitals' feature statistics")
        if head is not None and head.note and final.spec.feature_statistics:
            notes.append(head.note)
        return Generation(aggregator.store, provisional, final, state, retraining, notes, provisional_notes)

    def start_aggregator(self, store_name: str) -> VirtualAggregator:
        store = Store(self.folder / "stores" / store_name)
        return VirtualAggregator(store, PolicyState(self.policy, store.import_base(self.base.path)))

    def upload(self, aggregator: VirtualAggregator, name: str, file: Path, **announcement: Any) -> None:
        """Send a hospital's vector with its image counts. `announcement` has further fields of the vector's spec."""
        hospital = self.hospitals[name]
        aggregator.receive_vector(
            name, file, sample_count=hospital.sample_count, class_counts=tuple(hospital.class_counts), **announcement
        )

    def accepts(self, aggregator: VirtualAggregator, name: str, version: ModelVersion) -> bool:
        """Apply a hospital's limit on the distance of a merged model from the base model."""
        weights = aggregator.store.weights(version.name)
        try:
            require_near_base(self.base, self.vector_path(name), weights, self.settings.privacy.max_update_norm_ratio)
        except EvaluationDeclined as declined:
            aggregator.notes.append(f"{name} refuses the merged model: {declined.message}")
            return False
        return True

    def send_statistics(self, aggregator: VirtualAggregator, name: str, version: ModelVersion) -> None:
        """Send a hospital's feature statistics of a version, as the receiver requests and stores them."""
        projection = aggregator.store.load_projection(version.spec.backbone_id)
        if projection is None or not len(projection) or aggregator.reuse_statistics(name, version.spec.backbone_id):
            return
        print_line(f"      feature statistics of {name}")
        requested = projection[: allowed_dimensions(version.disclosed_sizes[name])]
        statistics = self.statistics(self.hospitals[name], aggregator.store.weights(version.name), requested)
        if statistics is not None:
            aggregator.receive_statistics(name, version.spec.backbone_id, pad(statistics, len(projection)))


def _untrained_notes(store: Store, version: ModelVersion) -> list[str]:
    untrained = (store.report(version.name) or {}).get("untrained")
    return [describe_untrained(untrained)] if untrained else []
