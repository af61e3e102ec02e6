"""The aggregator's real planner and merge job, on a virtual clock and without a network."""

from __future__ import annotations

from dataclasses import replace
from datetime import UTC, datetime
from pathlib import Path
from typing import Any

from aggregator.control.planning.policy_state import PolicyState
from aggregator.job import build_version
from aggregator.resources.common import Artifact, Metadata, Resource
from aggregator.resources.vector import QUARANTINED, DataVector, VectorSpec, VectorStatus, last_sequence
from aggregator.resources.version import ModelVersion, Phase, newest_served
from aggregator.store.files import Store
from datavector.apps.simulation.memory_aggregator import MemoryAggregator
from datavector.artifacts.vector import vector_name
from datavector.head.ridge import FeatureStatistics
from datavector.utils.fs import link_or_copy, sha256_file

BEGINNING = datetime(2000, 1, 1, tzinfo=UTC)


class VirtualAggregator(MemoryAggregator):
    """Goes on from one policy's state. It erases no file of the store, so a second run finds every job's result.

    Attributes:
        releases: every version that has become Ready, in order, as it was then.
        notes: on quarantined vectors and failed versions.
        served: the names of the versions that clients have got.
    """

    def __init__(self, store: Store, state: PolicyState, now: datetime = BEGINNING) -> None:
        assert state.base  # noqa: S101  a simulation always has one
        super().__init__([state.policy], state.base, now)
        self.store = store
        self.releases: list[ModelVersion] = []
        self.notes: list[str] = []
        self.served: set[str] = set()
        self._building: set[str] = set()
        for vector in state.vectors:
            self.add_vector(vector)
        for version in state.versions:
            self.registry.add(version)
        self.files.on_disk.update(version.name for version in state.ready)
        self.files.released.update(state.released)
        self.files.feature_statistics.update(state.feature_statistics)
        if state.update:
            self.files.save_update(state.policy.name, state.update)

    def receive_vector(self, hospital: str, file: Path, **announcement: Any) -> None:
        """Store a vector, as the receiver does. `announcement` has further fields of its spec."""
        base_digest = self.base.digest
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
        self.add_vector(DataVector(metadata=metadata, spec=spec, status=VectorStatus(stored_at=self.now)))

    def receive_statistics(self, hospital: str, backbone: str, statistics: FeatureStatistics) -> None:
        self.store.save_feature_statistics(backbone, hospital, statistics)
        self.reuse_statistics(hospital, backbone)

    def reuse_statistics(self, hospital: str, backbone: str) -> bool:
        """Receive the statistics that the store has already, and return whether it has any.

        Another release or processor would compute other ones. A repeated simulation would then replace its model,
        and keep the scores of the old model.
        """
        stored = self.store.feature_statistics(backbone).get(hospital)
        if stored:
            self.add_statistics(hospital, backbone, replace(stored, at=self.now))
        return stored is not None

    def reconcile(self) -> datetime | None:
        due_at = super().reconcile()
        if served := newest_served(self.state.versions):
            self.served.add(served.name)
        return due_at

    def run_until_idle(self) -> None:
        while due_at := self.reconcile():
            self.now = due_at

    def finish_job(self, version: ModelVersion) -> None:
        self.store.write_version(version.name, version.dump())
        self.files.reports[version.name] = build_version(self.store, version.name)
        self._building.add(version.name)

    def on_event(self, resource: Resource, reason: str, message: str) -> None:
        if isinstance(resource, DataVector) and reason == QUARANTINED:
            self.notes.append(f"the vector of {resource.spec.hospital} is quarantined: {resource.quarantine_reason}")
        elif reason == Phase.FAILED:
            self.notes.append(message)
        elif isinstance(resource, ModelVersion) and reason == Phase.READY and resource.name in self._building:
            self._building.remove(resource.name)
            self.releases.append(resource)
            self.store.record_release(resource.spec.backbone_id, resource.added_vectors)
