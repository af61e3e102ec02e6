"""Decides which uploads the current update may use, and which must wait for the next update.

An upload that the current update may use is *admitted*, and an upload that must wait is *deferred*. The planner merges
only admitted uploads. Otherwise a steady stream of new data would restart the training again and again, and no model
would ever be finished.

Tests: tests/aggregator/control/planning/test_updates.py, tests/aggregator/control/planning/test_update_start.py.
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
    """Splits a policy's vectors into those that the current update may merge, and those that wait for the next.

    Attributes:
        update: The policy's latest update. None before the first update with the current base model, in which case
            nothing is deferred.
        agents: What each hospital's agent has done and declined, by hospital.
        vectors: All vectors of the policy's base model.
        versions: The policy's versions of that base model that are not Revoked, by name.
        marks: The vectors that were retrained to erase a patient, as {vector name: sequence number}. Such a vector
            replaces its hospital's vectors up to that sequence number. See `erasures`.
    """

    policy: MergePolicy
    update: Update | None
    agents: Mapping[str, AgentStatus]
    vectors: VectorIndex
    versions: Mapping[str, ModelVersion]
    marks: Mapping[str, int]

    @property
    def stage(self) -> Stage:
        """The stage that the update is really in, which can be ahead of its saved record.

        Collecting is over as soon as the last awaited hospital has answered, even if the planner has not saved that
        yet. A policy without an update counts as MERGING, the stage that admits every upload.
        """
        if self.update is None or (self.update.stage is Stage.COLLECTING and not self.awaited(self.unanswered)):
            return Stage.MERGING
        return self.update.stage

    @cached_property
    def current_model(self) -> ModelVersion | None:
        """The version that counts as the policy's present model, which is normally the served version.

        If the release gate has held back every version so far, the newest Ready version with a final head counts
        instead. If no version has a final head, the newest Ready version counts.
        """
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
        """The vectors that arrived too late for the current update, and wait for the next.

        A withdrawn vector is never deferred, because a withdrawal must take effect at once.
        """
        if self.stage is Stage.MERGING:
            return ()
        return tuple(filter(self._is_deferred, self.vectors.oldest_first))

    def _is_deferred(self, vector: DataVector) -> bool:
        if not vector.status.stored_at or vector.name in self._taken:
            return False
        # A late vector trained from the base model would change the first merge, from which all hospitals retrain.
        if vector.spec.start is None:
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
        """Whether even retrained vectors and feature statistics must wait for the next update.

        They must wait from the end of one update until the next update has finished collecting. They never wait while
        the policy has no final model, because late uploads may complete that model.
        """
        return self.has_final_model and self.stage in (Stage.ENDED, Stage.COLLECTING)

    @cached_property
    def _taken(self) -> set[str]:
        """The names of the vectors, and the digests of the feature statistics, that are already admitted.

        These are the inputs in the update's record, and the inputs of all Ready versions. The Ready versions matter
        after a rollback, during which an older DataVector may have merged uploads without recording them.
        """
        taken = set(self.update.inputs if self.update else ())
        for version in self.versions.values():
            if version.status.phase is Phase.READY:
                taken.update(version.vector_names, (upload.digest for upload in version.spec.feature_statistics))
        return taken

    # --- Erasures

    @cached_property
    def admitted_erasures(self) -> Mapping[str, set[str]]:
        """The patient erasures that this update works on, as {hospital: names of the old vectors to be withdrawn}.

        An erasure appears here once the update may use the vector that was retrained without the patient. It disappears
        once the hospital has withdrawn the old vectors.
        """
        return listed_by(self.admitted, self.vectors, self.marks)

    @cached_property
    def deferred_erasures(self) -> set[str]:
        """The hospitals that have sent a vector retrained without an erased patient, too late for the current update.

        A hospital is left out while its previous erasure is still open. Otherwise one hospital could restart the update
        for ever, by sending one replacement after another.
        """
        return listed_by(self.deferred, self.vectors, self.marks).keys() - self.admitted_erasures.keys()

    @cached_property
    def unreplaced_erasures(self) -> set[str]:
        """The hospitals in `admitted_erasures` whose old vectors, with the patient, are still in the current model."""
        in_model = self.current_model.vector_names if self.current_model else frozenset()
        return {hospital for hospital, listed in self.admitted_erasures.items() if listed & in_model}

    # --- Hospitals

    @cached_property
    def members(self) -> set[str]:
        """The hospitals that take part in the update: it has accepted their vector trained from the base model.

        A quarantined vector counts too, so that its hospital's next upload is not mistaken for a new hospital joining.
        """
        vectors = (*self.admitted.usable, *self.admitted.quarantined)
        # Add the members in the update's record, because a member can lose its only accepted vector. An unmerged vector
        # is erased when a newer one arrives, even if the newer one must wait for the next update.
        recorded = self.update.members if self.update else ()
        return {vector.spec.hospital for vector in vectors if not vector.spec.start}.union(recorded)

    @property
    def joiners(self) -> set[str]:
        """The new hospitals: they have uploaded a vector, but no update has accepted it yet."""
        return self.with_new_data - self.members

    @cached_property
    def with_new_data(self) -> set[str]:
        """The hospitals that have trained the base model on new data, and whose vector waits for the next update.

        A late top-up (an extra vector that the aggregator asked for) does not count, because it has no new data.
        """
        known = {_data_edition(vector) for vector in self.admitted if not vector.spec.start}
        first_vectors = (vector for vector in self.deferred if vector.is_usable and not vector.spec.start)
        return {vector.spec.hospital for vector in first_vectors if _data_edition(vector) not in known}

    @cached_property
    def with_late_vector(self) -> set[str]:
        """The hospitals whose retrained vector arrived after the update had ended, and waits for the next update."""
        return {vector.spec.hospital for vector in self.deferred if vector.spec.start}

    @cached_property
    def uploaders(self) -> set[str]:
        """The hospitals that have trained the base model for this update. The upload that began the update counts."""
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
        """The contributing hospitals that have not yet told this update whether they have new images.

        A hospital answers by uploading a vector trained from the base model, or by polling if it has none to send.
        """
        number = self.update.number if self.update else 0
        silent = {name for name, agent in self.agents.items() if agent.answered != number}
        return silent.intersection(vector.spec.hospital for vector in self.vectors.usable) - self.uploaders

    def awaited(self, hospitals: set[str]) -> set[str]:
        """Return those of the `hospitals` for which a step should wait, even though it could finish without them.

        If the policy lists `expectedMembers`, only the listed hospitals are kept. Otherwise all are kept.
        """
        expected = self.policy.spec.expected_members or hospitals
        return hospitals.intersection(expected)

    @cached_property
    def _departed(self) -> set[str]:
        """The hospitals that have withdrawn all their vectors."""
        with_consent = {vector.spec.hospital for vector in self.vectors.oldest_first}
        return {vector.spec.hospital for vector in self.vectors} - with_consent

    @cached_property
    def present(self) -> set[str]:
        """The hospitals that have connected during this update, apart from those that have withdrawn all their vectors.

        An update that only repairs the model may begin without warning, for example after a withdrawal. Connections
        since the last regular update then count too.
        """
        number = self.update.number if self.update else 0
        first = (self.update.follows or number) if self.update and self.update.is_repair else number
        connected = {name for name, agent in self.agents.items() if first <= agent.connected <= number}
        return (self.uploaders | connected) - self._departed


def _data_edition(vector: DataVector) -> tuple[str, int]:
    """Identify the data on which a vector was trained. Repeating a training on the same data gives the same value."""
    return vector.spec.hospital, vector.data_sequence
