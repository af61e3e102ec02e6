"""The aggregator's planner and executor on a virtual clock, with resources, jobs and files in memory.

`simulate` adds real merges to it, and the planner's tests add jobs that fail or find outliers.

Tests: tests/aggregator/control/planning/test_simulation.py, tests/aggregator/store/test_histories.py.
"""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections import defaultdict
from collections.abc import Iterable, Mapping, Sequence
from contextlib import suppress
from copy import copy
from dataclasses import dataclass, field, replace
from datetime import datetime, timedelta
from typing import Any

from aggregator.control.executor import execute_action
from aggregator.control.job_runner import JobFailure
from aggregator.control.planning.actions import Action, WakeAt
from aggregator.control.planning.planner import MAX_PASSES_PER_ROUND, plan_round
from aggregator.control.planning.policy_state import PolicyState
from aggregator.control.planning.revocation import revoke_affected
from aggregator.control.planning.snapshot import Snapshot
from aggregator.control.registry import Registry, ResourceT, deleted_error, with_resource_version, with_saved_status
from aggregator.control.snapshot_reader import group_by_base
from aggregator.receiver.training_requests import RetrainingCoordinator
from aggregator.resources.common import Resource
from aggregator.resources.policy import MergePolicy
from aggregator.resources.vector import Consent, DataVector
from aggregator.resources.version import Evaluation, ModelVersion, StatisticsUpload
from aggregator.store.updates import AgentStatus, Update
from datavector.artifacts.base_model import BaseModelFolder
from datavector.errors import ApiConflict

JOB_DURATION = timedelta(seconds=1)  # it only has to order the versions


class MemoryRegistry(Registry):
    """Resources, by kind and name."""

    def __init__(self) -> None:
        self._resources = defaultdict[type[Resource], dict[str, Any]](dict)
        self._write_count = 0

    def by_name(self, kind: type[ResourceT]) -> dict[str, ResourceT]:
        return self._resources[kind]

    def all(self, kind: type[ResourceT]) -> list[ResourceT]:
        return [*self.by_name(kind).values()]

    def add(self, resource: ResourceT) -> ResourceT:
        return self.by_name(type(resource)).get(resource.name) or self._write(resource)

    def save(self, resource: Resource) -> None:
        self._write(with_saved_status(self._require(resource), resource))

    def edit(self, resource: Resource, **changes: object) -> None:
        """Change fields of a resource's spec, as its user does."""
        stored = self._require(resource)
        self._write(stored.model_copy(update={"spec": stored.spec.model_copy(update=changes)}))

    def withdraw(self, vector: DataVector) -> None:
        self.edit(vector, consent=Consent.WITHDRAWN)

    def remove(self, resource: Resource) -> None:
        self.by_name(type(resource)).pop(resource.name, None)

    def _require(self, resource: ResourceT) -> ResourceT:
        stored = self.by_name(type(resource)).get(resource.name)
        if stored is None:
            raise deleted_error(resource)
        return stored

    def _write(self, resource: ResourceT) -> ResourceT:
        self._write_count += 1
        written = with_resource_version(resource, str(self._write_count))
        self.by_name(type(resource))[resource.name] = written
        return written


@dataclass
class MemoryJobs:
    """A `JobRunner` whose jobs run until its owner ends them."""

    started: set[str] = field(default_factory=set)
    failed: dict[str, JobFailure] = field(default_factory=dict)

    def start(self, version: ModelVersion) -> None:
        self.failed.pop(version.name, None)
        self.started.add(version.name)

    def stop(self, version: str) -> None:
        self.started.remove(version)

    def running(self) -> frozenset[str]:
        return frozenset(self.started)

    def stopping(self) -> frozenset[str]:
        return frozenset()

    def failures(self) -> Mapping[str, JobFailure]:
        return dict(self.failed)

    def troubles(self) -> Mapping[str, tuple[str, str]]:
        return {}

    def next_check_time(self) -> None:
        return None


@dataclass
class MemoryFiles:
    """The executor's `Files`, and what the planner reads of them. Values are replaced, never changed in place.

    Attributes:
        blobs, on_disk: the names of the vectors and of the versions that have files.
        evaluations: hospitals' results, by version.
        has_large_test_sets: whether one hospital's results are enough for decision thresholds.
    """

    blobs: set[str] = field(default_factory=set)
    on_disk: set[str] = field(default_factory=set)
    with_thresholds: set[str] = field(default_factory=set)
    reports: dict[str, Mapping[str, Any]] = field(default_factory=dict)
    feature_statistics: dict[str, Mapping[str, StatisticsUpload]] = field(default_factory=dict)
    evaluations: dict[str, Evaluation] = field(default_factory=dict)
    released: dict[str, Mapping[str, str]] = field(default_factory=dict)
    updates: dict[str, Update] = field(default_factory=dict)
    agents: dict[str, AgentStatus] = field(default_factory=dict)
    has_large_test_sets: bool = True

    def save_update(self, policy: str, update: Update) -> None:
        self.updates[policy] = update

    def write_version(self, version: ModelVersion) -> None:
        self.on_disk.add(version.name)

    def finalise_release(self, version: ModelVersion, _policy: MergePolicy | None) -> ModelVersion:
        return version

    def record_releases(self, versions: Iterable[ModelVersion]) -> None:
        self.released |= {version.spec.backbone_id: version.added_vectors for version in versions}

    def record_evaluations(self, version: ModelVersion) -> ModelVersion:
        if self.has_large_test_sets:
            self.with_thresholds.add(version.name)
        return version.with_status(evaluation=self.evaluations[version.name])

    def erase_version(self, name: str, _version: ModelVersion | None) -> None:
        self.on_disk.discard(name)
        self.with_thresholds.discard(name)
        self.evaluations.pop(name, None)
        self.reports.pop(name, None)

    def erase_statistics(self, backbone: str) -> None:
        del self.feature_statistics[backbone]

    def erase_vector(self, vector: DataVector) -> None:
        self.blobs.discard(vector.name)


class MemoryAggregator(ABC):
    """Reconciles policies that share one base model. Subclasses supply the merge jobs' results.

    Attributes:
        skipped_scopes: scopes that the planner leaves out.
    """

    def __init__(self, policies: Sequence[MergePolicy], base: BaseModelFolder, now: datetime) -> None:
        self.policies = policies
        self.base = base
        self.other_bases: tuple[BaseModelFolder, ...] = ()
        self.now = now
        self.registry = MemoryRegistry()
        self.jobs = MemoryJobs()
        self.files = MemoryFiles()
        self.coordinator = RetrainingCoordinator()
        self.skipped_scopes: frozenset[str] = frozenset()
        self._snapshot = Snapshot()
        self._snapshot_inputs: list[object] = []
        self._settled: Snapshot | None = None
        self._due_at: datetime | None = None

    @abstractmethod
    def finish_job(self, version: ModelVersion) -> None:
        """Record the report or the failure of a job that has ended."""

    @abstractmethod
    def on_event(self, resource: Resource, reason: str, message: str, /) -> None:
        """Receive an event from the executor."""

    @property
    def state(self) -> PolicyState:
        """The state of the first policy."""
        return self.snapshot().policy_states[self.policies[0].name]

    def save_agent(self, hospital: str, status: AgentStatus) -> None:
        if status != self.files.agents.get(hospital):
            self.files.agents[hospital] = status

    def add_vector(self, vector: DataVector) -> None:
        self.registry.add(vector)
        if not vector.status.erased_at:
            self.files.blobs.add(vector.name)

    def add_statistics(self, hospital: str, backbone: str, upload: StatisticsUpload) -> None:
        self.files.feature_statistics[backbone] = {hospital: upload, **self.files.feature_statistics.get(backbone, {})}

    def reconcile(self) -> datetime | None:
        """Do what is due now, including the jobs, and return when more is due."""
        if self.snapshot() is self._settled and (self._due_at is None or self.now < self._due_at):
            return self._due_at
        self._due_at = self.settle()
        while name := min(self.jobs.running(), default=None):
            self.now += JOB_DURATION
            self.jobs.stop(name)
            self.finish_job(self.registry.by_name(ModelVersion)[name])
            self._due_at = self.settle()
        self._settled = self.snapshot()
        return self._due_at

    def settle(self) -> datetime | None:
        """Plan and execute until only waiting is left, and return when that ends. Any error is raised."""
        for _ in range(MAX_PASSES_PER_ROUND):
            plan = plan_round(self.snapshot(), self.now, failed_scopes=self.skipped_scopes)
            actions = [action for scope in plan.values() for action in scope]
            work = [action for action in actions if not isinstance(action, WakeAt)]
            if not work:
                return min((action.time for action in actions if isinstance(action, WakeAt)), default=None)
            with suppress(ApiConflict):  # two actions have changed one resource, so the second is planned again
                self.apply(work)
        raise RuntimeError(f"still not settled after {MAX_PASSES_PER_ROUND} passes: {plan}")

    def apply(self, actions: Sequence[Action]) -> None:
        for action in actions:
            execute_action(action, self.files, self.registry, self.jobs, self.on_event, self.now)

    def snapshot(self) -> Snapshot:
        """Return the current snapshot. While nothing changes it is the same object, with its cached properties."""
        inputs = [self.policies, self.base.digest, self.skipped_scopes, *vars(self.jobs).values()]
        inputs += [*vars(self.files).values(), self.registry.by_name(ModelVersion), self.registry.by_name(DataVector)]
        if inputs != self._snapshot_inputs:
            self._snapshot_inputs = [*map(copy, inputs)]
            self._snapshot = self._take_snapshot()
        return self._snapshot

    def _take_snapshot(self) -> Snapshot:
        files = self.files
        vectors = self.registry.vectors()
        by_base = group_by_base(vectors, self._snapshot.by_base)
        stored = [vector for vector in vectors if vector.name in files.blobs]
        lost = [vector for vector in vectors if not (vector.name in files.blobs or vector.status.erased_at)]
        withdrawn = {
            vector.spec.artifact.digest for vector in vectors if not (vector.has_consent or vector.status.withdrawn_at)
        }
        revoked = revoke_affected(withdrawn, self.registry.versions(), self.now)
        versions = [*(self.registry.by_name(ModelVersion) | {version.name: version for version in revoked}).values()]
        states = {
            policy.name: replace(
                PolicyState.from_resources(
                    policy, self.base, by_base.get(self.base.digest, ()), versions, dict(files.released)
                ),
                update=files.updates.get(policy.name),
                other_bases=self.other_bases,
                agents=dict(files.agents),
                reports=dict(files.reports),
                feature_statistics=dict(files.feature_statistics),
                evaluators={name: frozenset(results.hospitals) for name, results in files.evaluations.items()},
                versions_with_thresholds=frozenset(files.with_thresholds),
                running=self.jobs.running(),
                failures=self.jobs.failures(),
            )
            for policy in self.policies
        }
        return Snapshot(
            policies=[*self.policies],
            vectors=vectors,
            by_base=by_base,
            versions=versions,
            revoked=revoked,
            bases={base.digest: base for base in (self.base, *self.other_bases)},
            file_sizes={vector.name: None for vector in lost},
            on_disk=frozenset(files.on_disk),
            releases=frozenset(files.on_disk),
            blobs={vector.blob_key for vector in stored},
            backbones_with_statistics=frozenset(files.feature_statistics),
            running=self.jobs.running(),
            policy_states=states,
        )
