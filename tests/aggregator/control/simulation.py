"""An in-memory aggregator for property tests. It replays uploads, withdrawals, jobs, visits and crashes."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import replace
from datetime import datetime, timedelta
from typing import Any

from aggregator.control.job_runner import JobFailure
from aggregator.control.planning.actions import (
    Action,
    CreateVersion,
    EraseBlob,
    EraseFeatureStatistics,
    EraseVersion,
    RecordEvaluations,
    RunJob,
    SaveStatus,
    SaveUpdate,
    StopJob,
    WakeAt,
)
from aggregator.control.planning.policy_state import PolicyState
from aggregator.control.planning.retention import expired_resources, plan_erasure
from aggregator.control.planning.trainings import TrainingRequest
from aggregator.control.planning.updates import plan_update
from aggregator.control.planning.vector_index import VectorIndex
from aggregator.control.planning.versions import apply_job_failure, plan_versions
from aggregator.receiver.training_requests import RetrainingCoordinator
from aggregator.resources.policy import MergePolicy
from aggregator.resources.vector import DataVector
from aggregator.resources.version import ModelVersion, Phase, Visit, newest_ready, newest_served
from aggregator.store.updates import AgentStatus, Update
from datavector.release.pooled_results import evaluate_reference_set
from tests.aggregator.samples import BASE, PROVISIONAL_HEAD, START, evaluation, policy, vector, visit, withdraw

POLICIES = (
    policy("prompt", min_hospitals=1, quiet=0, max_wait=0, history=2),
    policy("patient", min_hospitals=2, quiet=60, max_wait=200),
    policy("other", min_hospitals=1, quiet=0, max_wait=100, method="mean", history=1),
)
HOSPITALS = ("north", "south", "east")
RETRAINABLE_BASE = replace(BASE, trained=("weight",))  # a base model that supports generations
MAX_PLANNING_PASSES = 30


class Aggregator:
    """Runs the real planner, and executes its actions in memory: in order and atomically. A crash loses all jobs.

    Args:
        crashes: For each successive plan, the number of actions after which the aggregator crashes.

    Attributes:
        plans_updates: False stands for DataVector 0.16, whose planner takes every input at once.
        expired: The names of deleted resources. They stay in `vectors` and `versions`, hidden from the planner.
        timeline: Each version that the first policy has served, or None, with the time and the update.
        peak_files: The most files of a model's size that the store had: one per vector, and two per version.
    """

    def __init__(self, crashes: Iterable[int] = (), policies: Sequence[MergePolicy] = POLICIES) -> None:
        self.policies = policies
        self.base = RETRAINABLE_BASE
        self.other_bases = ()
        self.plans_updates = True
        self.updates: dict[str, Update] = {}
        self.agents: dict[str, AgentStatus] = {}
        self.expired: set[str] = set()
        self.timeline: list[tuple[datetime, ModelVersion | None, Update | None]] = []
        self.peak_files = 0
        self.peak_vectors_per_hospital = 0
        self.coordinator = RetrainingCoordinator()
        self.has_old_agents = False  # which do not say that a vector is a top-up
        self.released: dict[str, dict[str, str]] = {}
        self.now = START
        self.vectors: dict[str, DataVector] = {}
        self.versions: dict[str, ModelVersion] = {}
        self.reports: dict[str, dict[str, Any]] = {}
        self.visits: dict[str, dict[str, Visit]] = {}
        self.evaluators: dict[str, frozenset[str]] = {}
        self.running: set[str] = set()
        self.on_disk: set[str] = set()
        self.served: dict[str, str] = {}  # version name by policy
        self.blobs: set[str] = set()
        self.data_sequences: dict[str, int] = {}  # by hospital, of the vector that brought its current data
        self._states: dict[str, PolicyState] = {}
        self._checked_states: list[PolicyState] = []
        self._at_rest: tuple = (None, None, None)  # what `reconcile` last saw, and its result
        self._crashes: Iterator[int] = iter(crashes)

    # --- External events

    def handle(self, event: tuple[str, object]) -> None:
        match event:
            case ("arrive", str(hospital)):
                self.upload(hospital)
            case ("withdraw", str(hospital)):
                vectors, versions = withdraw(self.vectors.values(), self.versions.values(), hospital, self.now)
                self.vectors |= {withdrawn.name: withdrawn for withdrawn in vectors}
                self.versions |= {revoked.name: revoked for revoked in versions}
            case ("visit", str(hospital)):
                self._visit(hospital)
            case ("retrain", str(hospital)):
                self._retrain(hospital)
            case ("finish", int(index)):
                self._end_job(index)
            case ("fail", int(index)):
                self._end_job(index, "no luck")
            case ("kill", int(index)):
                self._end_job(index, "killed", is_transient=True)
            case ("advance", int(seconds)):
                self.now += timedelta(seconds=seconds)
            case _:
                raise ValueError(f"unknown event: {event}")

    @property
    def _elapsed_seconds(self) -> float:
        return (self.now - START).total_seconds()

    def upload(self, hospital: str, request: TrainingRequest | None = None) -> DataVector:
        """Store a vector of new data, or the one that `request` asks for."""
        sequence = 1 + sum(existing.spec.hospital == hospital for existing in self.vectors.values())
        if request is None:
            self.data_sequences[hospital] = sequence
            self.coordinator.forget_top_up(hospital)
        start = request.start_version if request else None
        top_up_of = self.data_sequences[hospital] if request and not start and not self.has_old_agents else None
        uploaded = vector(
            hospital, sequence, at=self._elapsed_seconds, base=self.base.digest, start=start, top_up_of=top_up_of
        )
        uploaded = self.coordinator.mark_top_up(uploaded)
        self.vectors[uploaded.name] = uploaded
        self.blobs.add(uploaded.name)
        return uploaded

    def poll(self, hospital: str, merge_policy: MergePolicy) -> TrainingRequest | None:
        return self.coordinator.request_for(hospital, self.policy_state(merge_policy), self.now)

    def _visit(self, hospital: str) -> None:
        """Evaluate each policy's newest version, and upload feature statistics if the hospital is part of it."""
        for merge_policy in self.policies:
            version = newest_ready(self.policy_state(merge_policy).versions)
            if version:
                self.receive_report(hospital, version, with_statistics=hospital in version.hospitals)

    def receive_report(self, hospital: str, version: ModelVersion, *, with_statistics: bool) -> None:
        self.evaluators[version.name] = self.evaluators.get(version.name, frozenset()) | {hospital}
        if with_statistics:
            body = version.spec.backbone_id
            self.visits[body].setdefault(hospital, visit(f"{hospital} {body}", at=self._elapsed_seconds))

    def save_agent(self, hospital: str, status: AgentStatus) -> None:
        self.agents[hospital] = status

    def _retrain(self, hospital: str) -> None:
        """Upload a new vector for each policy that requests one."""
        for merge_policy in self.policies:
            if request := self.poll(hospital, merge_policy):
                self.upload(hospital, request)

    def _end_job(self, index: int, error: str = "", *, is_transient: bool = False) -> None:
        if not self.running:
            return
        name = sorted(self.running)[index % len(self.running)]
        self.running.remove(name)
        version = self.versions[name]
        if error:
            self.versions[name] = apply_job_failure(version, JobFailure(error, is_transient=is_transient, at=self.now))
        else:
            assert version.added_vectors.keys() <= self.blobs, "a job lost its input"
            assert version.spec.start in (None, *self.on_disk), "a job lost its parent model"
            self.visits.setdefault(version.spec.backbone_id, {})  # the job stores the projection there
            self.reports[name] = {
                "weights_sha256": fingerprint(version),
                "head": {"kind": "hospitals"} if version.spec.visits else PROVISIONAL_HEAD.model_dump(),
                "evaluation": evaluate_reference_set(None),
                "outliers": {},
            }

    # --- Reconciliation

    @property
    def state(self) -> PolicyState:
        return self.policy_state(self.policies[0])

    def reconcile(self) -> datetime | None:
        """Run the planner and its jobs, which take a second, and return when more is due."""
        state, plans_updates, due_at = self._at_rest
        if self.state is state and self.plans_updates == plans_updates and (due_at is None or self.now < due_at):
            return due_at
        while True:
            wait = self.settle()
            self.peak_files = max(self.peak_files, len(self.blobs) + 2 * len(self.on_disk))
            specs = (self.vectors[name].spec for name in self.blobs)
            stored = Counter((spec.hospital, spec.base_model_ref) for spec in specs)
            self.peak_vectors_per_hospital = max([self.peak_vectors_per_hospital, *stored.values()])
            if not self.running:
                self._at_rest = (self.state, self.plans_updates, None if wait is None else self.now + wait)
                return self._at_rest[-1]
            self.handle(("advance", 1))
            self.handle(("finish", 0))
            resources = (self._existing(self.versions), self._existing(self.vectors))
            expired = expired_resources(self.policies, *resources, on_disk=self.on_disk, now=self.now)
            self.expired |= {resource.name for resource in expired}

    def _existing(self, resources: dict) -> list:
        return [resource for name, resource in resources.items() if name not in self.expired]

    def settle(self) -> timedelta | None:
        """Plan and execute until only waiting is left, crashing as configured.

        Returns:
            The time until the next planned wake-up, or None if there is none.
        """
        for _ in range(MAX_PLANNING_PASSES):
            actions = self._plan()
            work = [action for action in actions if not isinstance(action, WakeAt)]
            if not work:
                states = [*self._states.values()]
                if states != self._checked_states:
                    self._checked_states = states
                    self._check_invariants()
                delays = [action.time - self.now for action in actions if isinstance(action, WakeAt)]
                return min(delays, default=None)
            crash_after = next(self._crashes, len(work))
            for action in work[:crash_after]:
                self._execute(action)
            if crash_after < len(work):
                self.running.clear()
        raise AssertionError(f"not settled: {work}")

    def _plan(self) -> list[Action]:
        states = [*map(self.policy_state, self.policies)]
        if self.plans_updates and (updates := [action for state in states for action in plan_update(state, self.now)]):
            return updates
        others = VectorIndex(
            vector for vector in map(self.vectors.get, self.blobs) if vector.spec.base_model_ref != self.base.digest
        )
        erasures = plan_erasure(
            self._existing(self.versions),
            [states[0].vectors, others],
            running=self.running,
            on_disk=self.on_disk,
            bodies_with_statistics=self.visits,
            policies=[merge_policy.name for merge_policy in self.policies],
            now=self.now,
        )
        actions = [*erasures.values()]
        for state in states:
            actions += plan_versions(state, self.now)
        return actions

    def policy_state(self, merge_policy: MergePolicy) -> PolicyState:
        vectors = [vector for vector in self._existing(self.vectors) if vector.spec.base_model_ref == self.base.digest]
        state = replace(
            PolicyState.from_resources(
                merge_policy, self.base, vectors, self._existing(self.versions), dict(self.released)
            ),
            update=self.updates.get(merge_policy.name),
            other_bases=self.other_bases,
            agents=dict(self.agents),
            reports=dict(self.reports),
            visits={body: dict(visits) for body, visits in self.visits.items()},
            evaluators=dict(self.evaluators),
            versions_with_thresholds=frozenset(self.versions_with_thresholds),
            running=frozenset(self.running),
        )
        if state != self._states.get(merge_policy.name):  # an unchanged state keeps its cached properties
            self._states[merge_policy.name] = state
        return self._states[merge_policy.name]

    @property
    def versions_with_thresholds(self) -> set[str]:
        """The versions that a hospital has evaluated, which stand for those with decision thresholds."""
        evaluations = {name: self.versions[name].status.evaluation for name in self.on_disk}
        return {name for name, scores in evaluations.items() if scores and scores.hospitals}

    def _execute(self, action: Action) -> None:
        match action:
            case SaveUpdate(name, update):
                self.updates[name] = update
            case CreateVersion(version) if version.name in self.expired:
                self.expired.remove(version.name)
                self.versions[version.name] = version
            case CreateVersion(version):
                self.versions.setdefault(version.name, version)
            case SaveStatus(ModelVersion() as version):
                assert self.versions[version.name].status.phase is not Phase.REVOKED
                self.versions[version.name] = version
                if version.status.phase is Phase.READY:
                    self.released[version.spec.backbone_id] = version.added_vectors
                    self._record_served()
            case RecordEvaluations(name):
                version = self.versions[name]
                status = {"evaluation": evaluation(**dict.fromkeys(self.evaluators[name], True))}
                self.versions[name] = version.model_copy(update={"status": version.status.model_copy(update=status)})
            case RunJob(name):
                version = self.versions[name]
                assert name not in self.running
                assert version.added_vectors.keys() <= self.blobs
                assert {entry.hospital for entry in version.spec.visits} <= self.visits.get(
                    version.spec.backbone_id, {}
                ).keys()
                self.running.add(name)
                self.on_disk.add(name)
            case StopJob(name):
                self.running.remove(name)
            case EraseVersion(name):
                assert name not in self.running
                self.on_disk.discard(name)
                self.evaluators.pop(name, None)
                self.reports.pop(name, None)
            case EraseFeatureStatistics(body):
                del self.visits[body]
            case EraseBlob(erased):
                assert erased.has_consent is self.vectors[erased.name].has_consent
                self.blobs.discard(erased.name)
                self.vectors[erased.name] = erased

    def _record_served(self) -> None:
        state = self.state
        served = newest_served(state.versions)
        last = self.timeline[-1][1] if self.timeline else None
        if (served and served.name) != (last and last.name):
            self.timeline.append((self.now, served, state.update))

    def _check_invariants(self) -> None:
        versions = self._existing(self.versions)
        self._record_served()
        withdrawn = {name for name, data_vector in self.vectors.items() if not data_vector.has_consent}
        pending: set[str] = set()
        ready: set[str] = set()
        for version in versions:
            phase = version.status.phase
            assert (phase is Phase.REVOKED) == bool(version.vector_names & withdrawn)
            if phase is Phase.PENDING:
                pending.add(version.name)
                assert version.added_vectors.keys() <= self.blobs
            if phase is Phase.READY:
                ready.add(version.name)
                assert version.status.weights_sha256 == fingerprint(version)
        fingerprints = [(version.spec.policy_ref, fingerprint(version)) for version in versions]
        assert len(set(fingerprints)) == len(fingerprints), "two versions have the same inputs"
        assert self.running <= pending
        assert ready <= self.on_disk <= pending | ready
        assert self.visits.keys() <= {self.versions[name].spec.backbone_id for name in pending | ready}
        assert not withdrawn & self.blobs, "a withdrawn blob is still there"
        for merge_policy in self.policies:
            previously_served = self.served.get(merge_policy.name, "")
            served = newest_served(self.policy_state(merge_policy).versions)
            if previously_served in ready & self.versions_with_thresholds:
                assert served, "clients keep a model"
                assert served.name in self.versions_with_thresholds, "clients keep decision thresholds"
            self.served[merge_policy.name] = served.name if served else ""

    def ready_versions(self, merge_policy: MergePolicy) -> list[ModelVersion]:
        """Return a policy's Ready versions, oldest first."""
        return sorted(self.policy_state(merge_policy).ready, key=lambda version: version.status.ready_at or START)


def fingerprint(version: ModelVersion) -> str:
    """Describe a version's inputs. The result stands in for the hash of its weights."""
    spec = version.spec
    visitors = sorted(entry.hospital for entry in spec.visits)
    return f"{spec.method.name} {spec.start} {sorted(version.added_vectors)} {sorted(version.vector_names)} {visitors}"
