"""Which inputs belong to a policy's current update, and which are *deferred* to the next.

The planner sees only admitted inputs, so new data cannot overtake a model that is not finished.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass
from functools import cached_property

from aggregator.control.planning.erasures import listed_by
from aggregator.control.planning.vector_index import VectorIndex
from aggregator.resources.common import MAX_CLOCK_SKEW
from aggregator.resources.policy import MergePolicy
from aggregator.resources.vector import DataVector
from aggregator.resources.version import ModelVersion, Phase, newest_ready, newest_served
from aggregator.store.updates import AgentStatus, Stage, Update


@dataclass(frozen=True)
class Admission:
    """The inputs of one policy, divided by its latest update.

    Attributes:
        update: None before the first one with the policy's base model. Nothing is deferred then.
        vectors: All vectors of that base model.
        versions: The policy's versions of that base model, by name.
        marks: The erasure marks, by vector name.
    """

    policy: MergePolicy
    update: Update | None
    agents: Mapping[str, AgentStatus]
    vectors: VectorIndex
    versions: Mapping[str, ModelVersion]
    marks: Mapping[str, int]

    @property
    def stage(self) -> Stage:
        """The update's stage. Collecting ends with the last answer, even before that is recorded."""
        if self.update is None or (self.update.stage is Stage.COLLECTING and not self.awaited(self.unanswered)):
            return Stage.MERGING
        return self.update.stage

    @cached_property
    def current_model(self) -> ModelVersion | None:
        """The served version; or while a gate has let none pass, the newest held one, preferably a final one."""
        versions = self.versions.values()
        served = newest_served(versions)
        if served or self.policy.spec.gate is None:
            return served
        return newest_ready(version for version in versions if version.has_final_head) or newest_ready(versions)

    @cached_property
    def has_final_model(self) -> bool:
        model = self.current_model
        return model is not None and model.has_final_head and not model.is_chain

    # --- Inputs

    @cached_property
    def deferred(self) -> tuple[DataVector, ...]:
        """The vectors that wait for the next update. A withdrawal never waits."""
        if self.stage is Stage.MERGING:
            return ()
        return tuple(filter(self._is_deferred, self.vectors.oldest_first))

    def _is_deferred(self, vector: DataVector) -> bool:
        if not vector.status.stored_at or vector.name in self._taken:
            return False
        if vector.spec.start is None:  # a new first vector would make all hospitals retrain again
            return True
        is_of_this_policy = vector.spec.start in self.versions
        return self.is_closed and is_of_this_policy

    @cached_property
    def admitted(self) -> VectorIndex:
        names = {vector.name for vector in self.deferred}
        return VectorIndex(vector for vector in self.vectors if vector.name not in names) if names else self.vectors

    def admits_statistics(self, digest: str) -> bool:
        return not self.is_closed or digest in self._taken

    @cached_property
    def is_closed(self) -> bool:
        """Whether retrained vectors and statistics are deferred too. An unfinished model takes them at any time."""
        return self.has_final_model and self.stage in (Stage.ENDED, Stage.COLLECTING)

    @cached_property
    def _taken(self) -> set[str]:
        """The update's inputs, and whatever an older DataVector has released since, during a rollback."""
        taken = set(self.update.inputs if self.update else ())
        for version in self.versions.values():
            if version.status.phase is Phase.READY:
                taken.update(version.vector_names, (upload.digest for upload in version.spec.feature_statistics))
        return taken

    # --- Erasures

    @cached_property
    def admitted_erasures(self) -> Mapping[str, set[str]]:
        """The listed vectors, by hospital, of the open erasures whose marked vectors this update or an earlier took."""
        return listed_by(self.admitted, self.vectors, self.marks)

    @cached_property
    def deferred_erasures(self) -> set[str]:
        """The hospitals whose marked vector calls for an update.

        A hospital's next mark counts only after it has withdrawn what it listed, or marks could replace every update.
        """
        return listed_by(self.deferred, self.vectors, self.marks).keys() - self.admitted_erasures.keys()

    @cached_property
    def unreplaced_erasures(self) -> set[str]:
        """The hospitals of the `admitted_erasures` whose listed vectors are still in the current model."""
        in_model = self.current_model.vector_names if self.current_model else frozenset()
        return {hospital for hospital, listed in self.admitted_erasures.items() if listed & in_model}

    # --- Hospitals

    @cached_property
    def members(self) -> set[str]:
        """The hospitals with an admitted first vector, even a quarantined one."""
        vectors = (*self.admitted.usable, *self.admitted.quarantined)
        recorded = self.update.members if self.update else ()  # a deferred vector erases an unmerged predecessor
        return {vector.spec.hospital for vector in vectors if not vector.spec.start}.union(recorded)

    @property
    def joiners(self) -> set[str]:
        return self.with_new_data - self.members

    @cached_property
    def with_new_data(self) -> set[str]:
        """The hospitals with a deferred first vector, other than a top-up that came too late."""
        known = {_data_edition(vector) for vector in self.admitted if not vector.spec.start}
        first_vectors = (vector for vector in self.deferred if vector.is_usable and not vector.spec.start)
        return {vector.spec.hospital for vector in first_vectors if _data_edition(vector) not in known}

    @cached_property
    def with_late_vector(self) -> set[str]:
        """The hospitals with a deferred retrained vector."""
        return {vector.spec.hospital for vector in self.deferred if vector.spec.start}

    @cached_property
    def uploaders(self) -> set[str]:
        """The hospitals whose first vector has begun the update, or arrived since."""
        if self.update is None:
            return set()
        since = self.update.started_at - MAX_CLOCK_SKEW
        first_vectors = (vector for vector in self.vectors.usable if not vector.spec.start)
        is_collecting = self.update.stage is Stage.COLLECTING
        return {
            vector.spec.hospital
            for vector in first_vectors
            if vector.arrived_at >= since and not (is_collecting and vector.name in self._taken)
        }

    @cached_property
    def unanswered(self) -> set[str]:
        """The hospitals that have neither sent a first vector for this update, nor polled without one to send."""
        number = self.update.number if self.update else 0
        silent = {name for name, agent in self.agents.items() if agent.answered != number}
        return silent.intersection(vector.spec.hospital for vector in self.vectors.usable) - self.uploaders

    def awaited(self, hospitals: set[str]) -> set[str]:
        """Return those of the hospitals for which a step waits although it could do without them."""
        expected = self.policy.spec.expected_members or hospitals
        return hospitals.intersection(expected)

    @cached_property
    def _departed(self) -> set[str]:
        """The hospitals that have withdrawn all their vectors."""
        with_consent = {vector.spec.hospital for vector in self.vectors.oldest_first}
        return {vector.spec.hospital for vector in self.vectors} - with_consent

    @cached_property
    def present(self) -> set[str]:
        """The hospitals that have connected since the update began, or the one that it repairs, and not withdrawn."""
        number = self.update.number if self.update else 0
        first = (self.update.follows or number) if self.update and self.update.is_repair else number
        connected = {name for name, agent in self.agents.items() if first <= agent.connected <= number}
        return (self.uploaders | connected) - self._departed


def _data_edition(vector: DataVector) -> tuple[str, int]:
    return vector.spec.hospital, vector.data_sequence
