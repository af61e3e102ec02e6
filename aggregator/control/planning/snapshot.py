"""The aggregator's state at one moment, which is all that the planner reads. `control.snapshot_reader` builds it."""

from collections import defaultdict
from collections.abc import Collection, Mapping
from dataclasses import dataclass, field
from functools import cached_property

from aggregator.control.planning.input_status import is_status_current
from aggregator.control.planning.policy_state import PolicyState
from aggregator.control.planning.vector_index import VectorIndex
from aggregator.resources.base_model import BaseModelResource
from aggregator.resources.policy import MergePolicy
from aggregator.resources.vector import DataVector
from aggregator.resources.version import ModelVersion, Phase, served_by_policy
from aggregator.store.files import find_bases
from aggregator.store.restore_hold import RestoreHold
from aggregator.store.scheduled_withdrawals import ScheduledWithdrawal
from datavector.artifacts.base_model import BaseModelFolder


@dataclass(frozen=True)
class Snapshot:
    """The aggregator's state at one moment: its custom resources, the files in its store, and its running jobs.

    Attributes:
        vectors: A vector appears as Withdrawn as soon as the store has recorded
            a withdrawal of consent, even if its resource does not say so yet.
        by_base: The same vectors, by the digest of their base model.
        versions: A version with withdrawn data appears as Revoked, even if its resource
            does not say so yet.
        revoked: The versions whose revocation has yet to be saved to their resource.
        unrecorded_withdrawals: The vectors whose withdrawal is saved in their resource or in the store, but not yet in
            both. These are copies of the resources as saved, so they may not appear as Withdrawn yet.
        bases: The store's base models, by digest.
        file_sizes: {vector name: file size in bytes, or None if there is no file}. A vector is listed only if its
            status has no `stored_at` time yet, or if its file has disappeared.
        hold: Whose withdrawals have yet to arrive after a restore.
        erasures: Those that are not carried out yet.
        unrecorded_releases: The versions that became Ready, but are missing from the store's record of all merges.
        on_disk: The names of the versions with any files in the store.
        releases: The names of the versions whose files for clients are complete.
        blobs: (hospital, SHA-256) of each vector file in the store.
        withdrawn_results: By version, the hospitals whose evaluation results are withdrawn but not deleted yet.
        running: The names of the versions with a running job.
        stopping: The names of the versions whose running job was asked to stop.
        policy_states: The state of each policy, by policy name.
        unreadable: The error of each policy whose state could not be read, by policy name.
    """

    policies: list[MergePolicy] = field(default_factory=list)
    base_models: list[BaseModelResource] = field(default_factory=list)
    vectors: list[DataVector] = field(default_factory=list)
    by_base: Mapping[str, VectorIndex] = field(default_factory=dict)
    versions: list[ModelVersion] = field(default_factory=list)
    revoked: list[ModelVersion] = field(default_factory=list)
    unrecorded_withdrawals: list[DataVector] = field(default_factory=list)
    bases: Mapping[str, BaseModelFolder] = field(default_factory=dict)
    file_sizes: Mapping[str, int | None] = field(default_factory=dict)
    hold: RestoreHold = field(default_factory=RestoreHold)
    erasures: tuple[ScheduledWithdrawal, ...] = ()
    unrecorded_releases: tuple[ModelVersion, ...] = ()
    on_disk: Collection[str] = ()
    releases: Collection[str] = ()
    blobs: Collection[tuple[str, str]] = ()
    withdrawn_results: Mapping[str, frozenset[str]] = field(default_factory=dict)
    running: frozenset[str] = frozenset()
    stopping: frozenset[str] = frozenset()
    policy_states: Mapping[str, PolicyState] = field(default_factory=dict)
    unreadable: Mapping[str, Exception] = field(default_factory=dict)

    def resolve_base_ref(self, policy: MergePolicy) -> str:
        """Return a policy's baseModelRef, with the name of a BaseModel resource replaced by its digest."""
        digests = {base.name: base.spec.artifact_digest for base in self.base_models}
        return digests.get(policy.spec.base_model_ref, policy.spec.base_model_ref)

    def base(self, policy: MergePolicy) -> BaseModelFolder | None:
        """Return a policy's base model, or None if it is missing from the store or its name is ambiguous."""
        matches = find_bases(self.bases.values(), self.resolve_base_ref(policy))
        return matches[0] if len(matches) == 1 else None

    def served_version(self, policy: MergePolicy) -> ModelVersion | None:
        """Return the model version that a policy's clients can load now, or None if there is none."""
        served = served_by_policy(self.versions).get(policy.name)
        return served if served and served.name in self.releases and not self.hold.awaited(served) else None

    @cached_property
    def merged_in(self) -> Mapping[str, tuple[str, ...]]:
        """The names of the Ready versions that contain each vector, by vector name."""
        versions_by_vector = defaultdict[str, list[str]](list)
        for version in self.versions:
            if version.status.phase is Phase.READY:
                for name in version.vector_names:
                    versions_by_vector[name].append(version.name)
        return {name: tuple(sorted(versions)) for name, versions in versions_by_vector.items()}

    @cached_property
    def vectors_to_refresh(self) -> list[DataVector]:
        """The vectors whose status the planner must compute again. Usually there are none.

        These are the vectors whose status is out of date, and those whose file or base model is missing.
        """
        return [
            vector
            for vector in self.vectors
            if vector.name in self.file_sizes
            or vector.status.merged_in != self.merged_in.get(vector.name)
            or vector.spec.base_model_ref not in self.bases
            or not is_status_current(vector)
        ]
