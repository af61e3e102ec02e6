"""The aggregator's real planner and merge job, on a virtual clock and without a network."""

from __future__ import annotations

from dataclasses import dataclass, field, replace
from datetime import UTC, datetime, timedelta
from pathlib import Path
from typing import Any

from aggregator.control.planning.actions import Action, CreateVersion, RunJob, SaveStatus, SaveUpdate, WakeAt
from aggregator.control.planning.policy_state import PolicyState
from aggregator.control.planning.updates import plan_update
from aggregator.control.planning.versions import plan_versions
from aggregator.job import build_version
from aggregator.receiver.training_requests import RetrainingCoordinator
from aggregator.resources.common import Artifact, Metadata
from aggregator.resources.vector import DataVector, VectorSpec, VectorStatus, last_sequence
from aggregator.resources.version import ModelVersion, Phase, newest_served
from aggregator.store.files import Store
from aggregator.store.updates import AgentStatus
from datavector.artifacts.vector import vector_name
from datavector.head.ridge import FeatureStatistics
from datavector.utils.fs import link_or_copy, sha256_file

BEGINNING = datetime(2000, 1, 1, tzinfo=UTC)
JOB_DURATION = timedelta(seconds=1)  # it only has to order the versions


@dataclass
class VirtualAggregator:
    """Executes one policy's plans. It erases no file, so a second run finds every job's result.

    Attributes:
        releases: every version that has become Ready, in order, as it was then.
        notes: on quarantined vectors and failed versions.
        served: the names of the versions that clients have got.
    """

    store: Store
    state: PolicyState
    now: datetime = BEGINNING
    releases: list[ModelVersion] = field(default_factory=list)
    notes: list[str] = field(default_factory=list)
    served: set[str] = field(default_factory=set)
    coordinator: RetrainingCoordinator = field(default_factory=RetrainingCoordinator)

    def save_agent(self, hospital: str, status: AgentStatus) -> None:
        if status != self.state.agents.get(hospital):
            self.state = replace(self.state, agents={**self.state.agents, hospital: status})

    def receive_vector(self, hospital: str, file: Path, **announcement: Any) -> None:
        """Store a vector, as the receiver does. `announcement` has further fields of its spec."""
        assert self.state.base  # noqa: S101  a simulation always has one
        base_digest = self.state.base.digest
        sha256 = sha256_file(file)
        blob = self.store.blob(hospital, f"sha256:{sha256}")
        if not blob.is_file():
            link_or_copy(file, blob)
        spec = VectorSpec(
            hospital=hospital,
            base_model_ref=base_digest,
            sequence=1 + last_sequence(self.state.vectors, hospital, base_digest),
            artifact=Artifact(digest=f"sha256:{sha256}", size=file.stat().st_size),
            **announcement,
        )
        metadata = Metadata(name=vector_name(hospital, base_digest, sha256))
        self._save_vector(DataVector(metadata=metadata, spec=spec, status=VectorStatus(stored_at=self.now)))

    def receive_statistics(self, hospital: str, body: str, statistics: FeatureStatistics) -> None:
        self.store.save_feature_statistics(body, hospital, statistics)
        visit = replace(self.store.visits(body)[hospital], at=self.now)
        visits = {**self.state.visits.get(body, {}), hospital: visit}
        self.state = replace(self.state, visits={**self.state.visits, body: visits})

    def reconcile(self) -> datetime | None:
        """Do what is due now, and return when more is due."""
        while True:
            actions = plan_update(self.state, self.now) or plan_versions(self.state, self.now)
            times = [action.time for action in actions if isinstance(action, WakeAt)]
            if len(times) == len(actions):
                if served := newest_served(self.state.versions):
                    self.served.add(served.name)
                return min(times, default=None)
            for action in actions:
                self._execute(action)

    def run_until_idle(self) -> None:
        while due_at := self.reconcile():
            self.now = due_at

    def _execute(self, action: Action) -> None:
        match action:
            case CreateVersion(version) | SaveStatus(ModelVersion() as version):
                self._save_version(version)
            case SaveStatus(DataVector() as vector):
                self._save_vector(vector)
                self.notes.append(f"the vector of {vector.spec.hospital} is quarantined: {vector.quarantine_reason}")
            case SaveUpdate(_, update):
                self.state = replace(self.state, update=update)
            case RunJob(name):
                self.store.write_version(name, self.state.table.versions[name].dump())
                self.state = replace(self.state, reports={name: build_version(self.store, name)})
                self.now += JOB_DURATION

    def _save_vector(self, vector: DataVector) -> None:
        others = (other for other in self.state.vectors if other.name != vector.name)
        self.state = replace(self.state, vectors=(*others, vector))

    def _save_version(self, version: ModelVersion) -> None:
        state = self.state
        released = dict(state.released)
        if version.status.phase is Phase.FAILED:
            self.notes.append(version.status.message)
        if version.status.phase is Phase.READY and all(version.name != ready.name for ready in state.ready):
            self.releases.append(version)
            released[version.spec.backbone_id] = version.added_vectors
            self.store.record_release(version.spec.backbone_id, version.added_vectors)
        others = (other for other in state.versions if other.name != version.name)
        self.state = replace(state, versions=(*others, version), released=released)
