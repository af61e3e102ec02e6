"""An in-memory aggregator for property tests. It replays uploads, withdrawals, jobs, evaluations and crashes."""

from __future__ import annotations

from collections import ChainMap, Counter
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import replace
from datetime import datetime, timedelta

from aggregator.control.job_runner import MAX_ATTEMPTS, JobFailure
from aggregator.control.planning.actions import Action, EraseBlob, EraseVersion, RunJob, SaveStatus, SaveUpdate
from aggregator.control.planning.policy_state import PolicyState
from aggregator.control.planning.retention import expired_resources
from aggregator.control.planning.snapshot import Snapshot
from aggregator.control.planning.trainings import TrainingRequest
from aggregator.resources.policy import MergePolicy
from aggregator.resources.vector import DataVector
from aggregator.resources.version import ModelVersion, Phase, newest_ready, newest_served
from aggregator.store.updates import Update
from datavector.apps.simulation.memory_aggregator import MemoryAggregator
from datavector.release.pooled_results import evaluate_reference_set
from tests.aggregator.samples import BASE, PROVISIONAL_HEAD, START, evaluation, policy, statistics_upload, vector

POLICIES = (
    policy("prompt", min_hospitals=1, quiet=0, max_wait=0, history=2),
    policy("patient", min_hospitals=2, quiet=60, max_wait=200),
    policy("other", min_hospitals=1, quiet=0, max_wait=100, method="mean", history=1),
)
HOSPITALS = ("north", "south", "east")
RETRAINABLE_BASE = replace(BASE, trained=("weight",))  # a base model that supports generations


class Aggregator(MemoryAggregator):
    """Has vectors and merge jobs without content, and checks invariants after each round. A crash loses all jobs.

    Args:
        crashes: For each successive plan, the number of actions after which the aggregator crashes.

    Attributes:
        vectors, versions: By name, including those whose resources are deleted.
        is_outlier, fails: Whether a merge job reports this vector, or fails for good on this version.
        timeline: Each version that the first policy has served, or None, with the time and the update.
        peak_files: The most files of a model's size that the store had: one per vector, and two per version.
    """

    def __init__(self, crashes: Iterable[int] = (), policies: Sequence[MergePolicy] = POLICIES) -> None:
        super().__init__(policies, RETRAINABLE_BASE, START)
        self.vectors = ChainMap(self.registry.by_name(DataVector), {})
        self.versions = ChainMap(self.registry.by_name(ModelVersion), {})
        self.is_outlier = self.fails = lambda _: False
        self.updates: dict[int, Update] = {}  # by number
        self.timeline: list[tuple[datetime, ModelVersion | None, Update | None]] = []
        self.peak_files = 0
        self.peak_vectors_per_hospital = 0
        self.served: dict[str, str] = {}  # version name by policy
        self.data_sequences: dict[str, int] = {}  # by hospital, of the vector that brought its current data
        self.marks: dict[str, int] = {}  # by vector
        self.open_marks: dict[str, int] = {}  # by hospital, for its next first vectors
        self._crashes: Iterator[int] = iter(crashes)

    # --- External events

    def handle(self, event: tuple[str, object]) -> None:
        match event:
            case ("arrive", str(hospital)):
                self.upload(hospital)
            case ("withdraw", str(hospital)):
                for uploaded in self.registry.vectors():
                    if uploaded.spec.hospital == hospital:
                        self.registry.withdraw(uploaded)
            case ("evaluate", str(hospital)):
                self._evaluate(hospital)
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
        start = request.start_version if request else None
        top_up_of = self.data_sequences[hospital] if request and not start else None
        uploaded = vector(
            hospital, sequence, at=self._elapsed_seconds, base=self.base.digest, start=start, top_up_of=top_up_of
        )
        if hospital in self.open_marks and not start:
            self.marks[uploaded.name] = self.open_marks[hospital]
        self.add_vector(uploaded)
        return uploaded

    def poll(self, hospital: str, merge_policy: MergePolicy) -> TrainingRequest | None:
        return self.coordinator.request_for(hospital, self.policy_state(merge_policy), self.now)

    def _evaluate(self, hospital: str) -> None:
        """Evaluate each policy's newest version, and upload feature statistics if the hospital is part of it."""
        for merge_policy in self.policies:
            version = newest_ready(self.policy_state(merge_policy).versions)
            if version:
                self.receive_report(hospital, version, with_statistics=hospital in version.hospitals)

    def receive_report(self, hospital: str, version: ModelVersion, *, with_statistics: bool) -> None:
        evaluators = self.files.evaluations.get(version.name, version.status.evaluation).hospitals
        self.files.evaluations[version.name] = evaluation(**dict.fromkeys((*evaluators, hospital), True))
        if with_statistics:
            backbone = version.spec.backbone_id
            self.add_statistics(
                hospital, backbone, statistics_upload(f"{hospital} {backbone}", at=self._elapsed_seconds)
            )

    def delete(self, resource: DataVector | ModelVersion) -> None:
        self.registry.remove(resource)
        self.jobs.failed.pop(resource.name, None)
        (self.vectors if isinstance(resource, DataVector) else self.versions).parents[resource.name] = resource

    def _retrain(self, hospital: str) -> None:
        """Upload a new vector for each policy that requests one."""
        for merge_policy in self.policies:
            if request := self.poll(hospital, merge_policy):
                self.upload(hospital, request)

    def _end_job(self, index: int, error: str = "", *, is_transient: bool = False) -> None:
        if not self.jobs.started:
            return
        name = sorted(self.jobs.started)[index % len(self.jobs.started)]
        self.jobs.stop(name)
        if error:
            self.jobs.failed[name] = JobFailure(error, is_transient=is_transient, at=self.now)
        else:
            self.finish_job(self.versions[name])

    def finish_job(self, version: ModelVersion) -> None:
        files = self.files
        assert version.added_vectors.keys() <= files.blobs, "a job lost its input"
        assert version.spec.start in (None, *files.on_disk), "a job lost its parent model"
        if self.fails(version):
            self.jobs.failed[version.name] = JobFailure("no luck", False, self.now, MAX_ATTEMPTS)
            return
        files.feature_statistics.setdefault(version.spec.backbone_id, {})  # the job stores the projection there
        files.reports[version.name] = {
            "weights_sha256": fingerprint(version),
            "head": {"kind": "hospitals"} if version.spec.feature_statistics else PROVISIONAL_HEAD.model_dump(),
            "evaluation": evaluate_reference_set(None),
            "outliers": {name: "too long" for name in version.added_vectors if self.is_outlier(self.vectors[name])},
        }
        resources = (self.registry.versions(), self.registry.vectors())
        for resource in expired_resources(self.policies, *resources, on_disk=files.on_disk, now=self.now):
            self.delete(resource)

    # --- Reconciliation

    def policy_state(self, merge_policy: MergePolicy) -> PolicyState:
        return self.snapshot().policy_states[merge_policy.name]

    def _take_snapshot(self) -> Snapshot:
        snapshot = super()._take_snapshot()
        states = {name: replace(state, marks=dict(self.marks)) for name, state in snapshot.policy_states.items()}
        return replace(snapshot, policy_states=states)

    def settle(self) -> datetime | None:
        due_at = super().settle()
        self._check_invariants()
        self.peak_files = max(self.peak_files, len(self.files.blobs) + 2 * len(self.files.on_disk))
        specs = (self.vectors[name].spec for name in self.files.blobs)
        stored = Counter((spec.hospital, spec.base_model_ref) for spec in specs)
        self.peak_vectors_per_hospital = max([self.peak_vectors_per_hospital, *stored.values()])
        return due_at

    def apply(self, actions: Sequence[Action]) -> None:
        crash_after = next(self._crashes, len(actions))
        for action in actions[:crash_after]:
            self._check_precondition(action)
            super().apply([action])
            if isinstance(action, SaveUpdate):
                self.updates |= {update.number: update for update in action.changes}
        if crash_after < len(actions):
            self.jobs.started.clear()

    def on_event(self, _resource, reason, _message) -> None:
        if reason == Phase.READY:
            self._record_served()

    def _check_precondition(self, action: Action) -> None:
        match action:
            case SaveStatus(ModelVersion() as version):
                assert self.versions[version.name].status.phase is not Phase.REVOKED
            case RunJob(name):
                spec = self.versions[name].spec
                assert name not in self.jobs.started
                assert self.versions[name].added_vectors.keys() <= self.files.blobs
                assert {entry.hospital for entry in spec.feature_statistics} <= self.files.feature_statistics.get(
                    spec.backbone_id, {}
                ).keys()
            case EraseVersion(name):
                assert name not in self.jobs.started
            case EraseBlob(erased):
                assert erased.has_consent is self.vectors[erased.name].has_consent

    def _record_served(self) -> None:
        state = self.state
        served = newest_served(state.versions)
        last = self.timeline[-1][1] if self.timeline else None
        if (served and served.name) != (last and last.name):
            self.timeline.append((self.now, served, state.update))

    def _check_invariants(self) -> None:
        versions = self.registry.versions()
        self._record_served()
        withdrawn = {data_vector.name for data_vector in self.registry.vectors() if not data_vector.has_consent}
        pending: set[str] = set()
        ready: set[str] = set()
        for version in versions:
            phase = version.status.phase
            assert (phase is Phase.REVOKED) == bool(version.vector_names & withdrawn)
            if phase is Phase.PENDING:
                pending.add(version.name)
                assert version.added_vectors.keys() <= self.files.blobs
            if phase is Phase.READY:
                ready.add(version.name)
                assert version.status.weights_sha256 == fingerprint(version)
        fingerprints = [(version.spec.policy_ref, fingerprint(version)) for version in versions]
        assert len(set(fingerprints)) == len(fingerprints), "two versions have the same inputs"
        assert self.jobs.started <= pending
        assert ready <= self.files.on_disk <= pending | ready
        assert self.files.feature_statistics.keys() <= {
            self.versions[name].spec.backbone_id for name in pending | ready
        }
        assert not withdrawn & self.files.blobs, "a withdrawn blob is still there"
        for merge_policy in self.policies:
            previously_served = self.served.get(merge_policy.name, "")
            served = newest_served(self.policy_state(merge_policy).versions)
            if previously_served in ready & self.files.with_thresholds:
                assert served, "clients keep a model"
                assert served.name in self.files.with_thresholds, "clients keep decision thresholds"
            self.served[merge_policy.name] = served.name if served else ""

    def ready_versions(self, merge_policy: MergePolicy) -> list[ModelVersion]:
        """Return a policy's Ready versions, oldest first."""
        return sorted(self.policy_state(merge_policy).ready, key=lambda version: version.status.ready_at or START)


def fingerprint(version: ModelVersion) -> str:
    """Describe a version's inputs. The result stands in for the hash of its weights."""
    spec = version.spec
    evaluators = sorted(entry.hospital for entry in spec.feature_statistics)
    return (
        f"{spec.method.name} {spec.start} {sorted(version.added_vectors)} {sorted(version.vector_names)} {evaluators}"
    )
