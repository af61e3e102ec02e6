"""What is known about one policy at one moment.

Tests: tests/aggregator/control/planning/test_updates.py.
"""

from collections.abc import Collection, Iterable, Mapping
from dataclasses import dataclass, field
from datetime import datetime
from functools import cached_property
from typing import Any

from aggregator.control.job_runner import JobFailure
from aggregator.control.planning.release_gate import ResultsByHospital, gate_failure_reason
from aggregator.control.planning.vector_index import VectorIndex, by_hospital
from aggregator.resources.common import UNIX_EPOCH
from aggregator.resources.policy import MergePolicy, MethodChoice
from aggregator.resources.update import UpdateStatus
from aggregator.resources.vector import DataVector
from aggregator.resources.version import ModelVersion, Phase, newest_passed, newest_served
from aggregator.store.lineage import ErasedResults
from aggregator.store.restore_hold import RestoreHold
from aggregator.store.scheduled_withdrawals import ScheduledWithdrawal
from aggregator.store.updates import AgentStatus
from datavector.artifacts.base_model import BaseModelFolder
from datavector.artifacts.training_recipe import DEFAULT_RECIPE
from datavector.errors import ConfigError
from datavector.merge import get_method, noise_refusal
from datavector.wire.causes import Cause


@dataclass(frozen=True)
class PolicyState:
    """One policy with its resources and files. Mappings by version use the version's name.

    Attributes:
        base: None while it is missing from the store.
        vectors: All vectors of that base model.
        versions: The policy's versions, of any base model.
        released: The vectors that each merge of any policy has added, as {backbone ID: {vector name: hospital}}.
        presumed_merged: The digests of the vectors that were sent before a restore.
        preceding_versions: The Pending versions of the policies whose names sort before this one's.
        withdrawn_hospitals: The hospitals that have withdrawn, and have no vector with consent for any base model.
        erasures: Those of any policy that are not carried out yet.
        erased_results: What the erasures that are due have withdrawn.
        replay_grace_until: After a long outage, hospitals have until then to repeat their withdrawals.
        reports: The reports of finished jobs.
        evaluators: The hospitals that have evaluated each Ready version.
        contradictions: For each Ready version, the classes on which it does clearly worse than chance, by hospital.
        with_outdated_results: The versions whose release lacks results, or has other `contradictions`.
        evaluation_results: The results of each Ready version. They are loaded only for a policy with a gate.
        thresholds: Those that each built version's clients use, by class and name. They are fixed once it is finished.
        running, failures, troubles: What the `JobRunner` reports.
        without_weights: The Ready versions that lack a file of weights.
        is_store_full: Whether the store lacks room for another vector and its merge.
    """

    policy: MergePolicy
    base: BaseModelFolder | None
    vectors: VectorIndex = field(default_factory=VectorIndex)
    versions: tuple[ModelVersion, ...] = ()
    released: Mapping[str, Mapping[str, str]] = field(default_factory=dict)
    presumed_merged: frozenset[str] = frozenset()
    preceding_versions: tuple[ModelVersion, ...] = ()
    agents: Mapping[str, AgentStatus] = field(default_factory=dict)
    withdrawn_hospitals: frozenset[str] = frozenset()
    erasures: tuple[ScheduledWithdrawal, ...] = ()
    erased_results: frozenset[ErasedResults] = frozenset()
    hold: RestoreHold = field(default_factory=RestoreHold)
    replay_grace_until: datetime = UNIX_EPOCH
    reports: Mapping[str, Mapping[str, Any]] = field(default_factory=dict)
    evaluators: Mapping[str, frozenset[str]] = field(default_factory=dict)
    contradictions: Mapping[str, Mapping[str, tuple[int, ...]]] = field(default_factory=dict)
    with_outdated_results: frozenset[str] = frozenset()
    versions_with_thresholds: frozenset[str] = frozenset()
    evaluation_results: Mapping[str, ResultsByHospital] = field(default_factory=dict)
    thresholds: Mapping[str, Mapping[str, Mapping[str, float]]] = field(default_factory=dict)
    running: frozenset[str] = frozenset()
    failures: Mapping[str, JobFailure] = field(default_factory=dict)
    troubles: Mapping[str, tuple[str, str]] = field(default_factory=dict)
    other_bases: tuple[BaseModelFolder, ...] = ()
    without_weights: frozenset[str] = frozenset()
    is_store_full: bool = False

    @classmethod
    def from_resources(
        cls,
        policy: MergePolicy,
        base: BaseModelFolder | None,
        vectors: Iterable[DataVector],
        versions: Collection[ModelVersion],
    ) -> PolicyState:
        """Build a state without what files and jobs tell, from the vectors of `base` and all policies' versions."""
        of_policy = tuple(version for version in versions if version.spec.policy_ref == policy.name)
        pending = (version for version in versions if version.status.phase is Phase.PENDING)
        preceding = tuple(version for version in pending if version.spec.policy_ref < policy.name)
        return cls(policy, base, VectorIndex.wrap(vectors), of_policy, preceding_versions=preceding)

    # --- The policy

    @property
    def bases(self) -> dict[str, BaseModelFolder]:
        """All base models in the store, by digest."""
        return {base.digest: base for base in (*self.other_bases, self.base) if base}

    @cached_property
    def update(self) -> UpdateStatus | None:
        """The running or last update, unless the policy has left its base model, or that is retired."""
        update = self.policy.status.update
        if update and self.base and (self.base.is_retired or update.base_model_ref != self.base.digest):
            return None
        return update

    @cached_property
    def method(self) -> MethodChoice:
        return self.policy.spec.method.resolve((self.base.recipe if self.base else DEFAULT_RECIPE).method)

    @cached_property
    def spec_error(self) -> str:
        """Why the policy's spec is refused; empty if it is valid."""
        try:
            self.policy.spec.check()
        except ConfigError as error:
            return str(error)
        return noise_refusal(self.method.name, self.base.recipe.noise) if self.base else ""

    @property
    def is_paused(self) -> bool:
        """Whether no update and no merge may begin."""
        return self.policy.spec.suspend or bool(self.spec_error)

    @cached_property
    def method_exposure(self) -> str:
        """How the merge method reveals single vectors, to follow the words "each version"; empty if it does not."""
        return "" if self.spec_error else get_method(self.method.name).exposure

    @property
    def cohort_size(self) -> int:
        return 1 if self.method_exposure else self.policy.spec.trigger.min_cohort_size

    # --- Versions

    @cached_property
    def by_name(self) -> Mapping[str | None, ModelVersion]:
        return {version.name: version for version in self.versions}

    @cached_property
    def pending(self) -> tuple[ModelVersion, ...]:
        return tuple(version for version in self.versions if version.status.phase is Phase.PENDING)

    @cached_property
    def ready(self) -> tuple[ModelVersion, ...]:
        return tuple(version for version in self.versions if version.status.phase is Phase.READY)

    @cached_property
    def served(self) -> ModelVersion | None:
        return newest_served(self.ready)

    @cached_property
    def newest_passed(self) -> ModelVersion | None:
        """The version that would be served without a pin."""
        return newest_passed(self.ready)

    @property
    def finished_model(self) -> ModelVersion | None:
        """The served version, unless it is interim."""
        return None if self.served and self.served.status.is_interim else self.served

    @cached_property
    def merges(self) -> list[ModelVersion]:
        """The versions that have been Ready, even if they are revoked or superseded now, oldest first."""
        built = (version for version in self.versions if version.status.ready_at)
        return sorted(built, key=lambda version: (version.status.ready_at, version.name))

    @cached_property
    def newest_merge(self) -> ModelVersion | None:
        """The newest of `merges` that has the policy's base model."""
        digest = self.base.digest if self.base else None
        return next((version for version in reversed(self.merges) if version.spec.base_model_ref == digest), None)

    @cached_property
    def held_at_gate(self) -> tuple[ModelVersion, ...]:
        """The Ready versions that are newer than all that have passed, and so are held back."""
        passed = self.newest_passed
        newer = self.merges[self.merges.index(passed) + 1 :] if passed in self.merges else self.merges
        return tuple(version for version in newer if version.status.phase is Phase.READY and not version.is_served)

    def has_enough_results(self, version: ModelVersion) -> bool:
        """Whether `minHospitals` of a version's contributors have evaluated it."""
        evaluators = self.evaluators.get(version.name, frozenset())
        return len(evaluators.intersection(version.hospitals)) >= self.policy.spec.trigger.min_hospitals

    def gate_failure(self, version: ModelVersion) -> str:
        """Return why a version fails the criteria of the policy's gate; "" if it meets them, or there is no gate."""
        gate = self.policy.spec.gate
        if gate is None:
            return ""
        compared = self.served if self.served and self.served.status.is_last else None  # hospitals evaluate no others
        return gate_failure_reason(version, compared, gate, self.bases, self.evaluation_results, self.thresholds)

    # --- Hospitals

    def agent(self, hospital: str) -> AgentStatus:
        return self.agents.get(hospital) or AgentStatus()

    @cached_property
    def members(self) -> frozenset[str]:
        """The `expectedMembers`, or else the known hospitals. Those that have withdrawn are left out."""
        known = {*self.agents, *(vector.spec.hospital for vector in self.vectors)}
        known.update(self.served.hospitals if self.served else ())
        members = set(self.policy.spec.expected_members or known) - self.withdrawn_hospitals
        has_vector = self.first_vectors.keys()
        departed = {name for name in members - has_vector if self.agent(name).evaluation_refusal == Cause.WITHDRAWAL}
        return frozenset(members - departed)

    @cached_property
    def first_vectors(self) -> Mapping[str, DataVector]:
        """Each hospital's newest first vector that can be merged."""
        unlisted = (vector for vector in self.vectors.usable if not self.is_listed(vector))
        return by_hospital(vector for vector in unlisted if not vector.spec.start)

    def is_listed(self, vector: DataVector) -> bool:
        spec = vector.spec
        return any(erasure.lists(spec.hospital, spec.base_model_ref, spec.artifact.digest) for erasure in self.erasures)

    def leads_to_erased(self, merge: ModelVersion) -> bool:
        """Whether a merge, or a version that continues it, holds evaluation results that an erasure lists."""
        results = self.erased_results.union(*(erasure.erased_results for erasure in self.erasures))
        is_erased = any((hospital, merge.name) in results for hospital in merge.hospitals)
        children = (version for version in self.versions if version.spec.start == merge.name)
        return is_erased or any(map(self.leads_to_erased, children))

    def erasure_deadline(self, version: ModelVersion | None) -> datetime | None:
        """Return when an erasure revokes a version at the latest; None if it holds no listed upload."""
        return min((erasure.deadline for erasure in self.erasures if version and erasure.is_in(version)), default=None)

    @cached_property
    def awaited_after_restore(self) -> frozenset[str]:
        """The hospitals for which a Ready version is withheld, or the next one will be."""
        usable = (vector.spec for vector in self.vectors.usable)
        senders = frozenset(spec.hospital for spec in usable if self.hold.awaits(spec.hospital, spec.base_model_ref))
        return senders.union(*map(self.hold.awaited, self.ready))
