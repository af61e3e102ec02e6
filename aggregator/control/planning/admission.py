"""Decides which uploads may be merged now, and which must wait for the next update.

An *update* is a policy's cycle of merging and retraining. An upload that the current update may use is *admitted*, and
an upload that must wait is *deferred*. Without this cut-off, a steady stream of new data would restart the training
again and again, and no model would ever be finished.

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
    """Splits a policy's vectors into those that may be merged now, and those that arrived too late and must wait.

    Attributes:
        update: The policy's latest update (cycle of merging and retraining). None before the first update with the
            current base model. No vector waits in that case.
        agents: {hospital: status of its agent}, such as the number of the last update during which the agent polled.
        vectors: All vectors of the policy's base model.
        versions: The policy's merged models of that base model, by name. Revoked ones are left out.
        marks: {name of a vector: n}, for each vector that was trained to erase a patient. The vector's hospital will
            withdraw its own older vectors, up to sequence number n. See `erasures`.
    """

    policy: MergePolicy
    update: Update | None
    agents: Mapping[str, AgentStatus]
    vectors: VectorIndex
    versions: Mapping[str, ModelVersion]
    marks: Mapping[str, int]

    @property
    def stage(self) -> Stage:
        """The stage of the current update (training cycle). Normally this is the saved `update.stage`.

        It is MERGING in two more cases: there is no update yet, or the saved stage is COLLECTING but no hospital's
        answer is awaited any more. During MERGING, every upload may be merged.
        """
        if self.update is None or (self.update.stage is Stage.COLLECTING and not self.awaited(self.unanswered)):
            return Stage.MERGING
        return self.update.stage

    @cached_property
    def current_model(self) -> ModelVersion | None:
        """The merged model that clients get, or a stand-in if they get none. None if no model is Ready.

        A stand-in is used if the policy's quality check (`spec.gate`) has held back every model. It is the newest Ready
        model, preferring those with a final head (a classifier fitted on hospitals' feature statistics).
        """
        versions = self.versions.values()
        served = newest_served(versions)
        if served or self.policy.spec.gate is None:
            return served
        return newest_ready(version for version in versions if version.has_final_head) or newest_ready(versions)

    @cached_property
    def has_final_model(self) -> bool:
        model = self.current_model
        return model is not None and model.has_final_head

    # --- Inputs

    @cached_property
    def deferred(self) -> tuple[DataVector, ...]:
        """The vectors that arrived too late for the current update (training cycle), and wait for the next.

        Withdrawn vectors are never included, because a withdrawal must take effect at once.
        """
        if self.stage is Stage.MERGING:
            return ()
        return tuple(filter(self._is_deferred, self.vectors.oldest_first))

    def _is_deferred(self, vector: DataVector) -> bool:
        if not vector.status.stored_at or vector.name in self._taken:
            return False
        # This vector was trained from the base model. Merging it now would change the model from which all hospitals
        # are retraining, so it must wait.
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
        """Whether all new vectors and feature statistics must wait, because the policy is between two training cycles.

        That means stage ENDED of one cycle, or stage COLLECTING of the next. The result is always False while the
        policy has no finished model (see `has_final_model`), because a late upload may complete the model.
        """
        return self.has_final_model and self.stage in (Stage.ENDED, Stage.COLLECTING)

    @cached_property
    def _taken(self) -> set[str]:
        """The uploads that are already accepted for merging, as vector names and digests of feature statistics.

        Most are listed in `update.inputs`. The inputs of Ready models count too, because that record may be missing or
        older than they are, as after a restore.
        """
        taken = set(self.update.inputs if self.update else ())
        for version in self.versions.values():
            if version.status.phase is Phase.READY:
                taken.update(version.vector_names, (upload.digest for upload in version.spec.feature_statistics))
        return taken

    # --- Erasures

    @cached_property
    def admitted_erasures(self) -> Mapping[str, set[str]]:
        """The patient erasures in progress, as {hospital: names of the old vectors that it will withdraw}.

        To erase a patient, a hospital first uploads a replacement vector, trained without that patient. The hospital is
        listed from the time the replacement is in `admitted` until it has withdrawn the old vectors.
        """
        return listed_by(self.admitted, self.vectors, self.marks)

    @cached_property
    def deferred_erasures(self) -> set[str]:
        """The hospitals that have sent a vector to erase a patient, but too late for the current training cycle.

        Such a vector normally restarts the cycle. To keep one hospital from causing endless restarts, the result omits
        a hospital whose previous erasure is still in progress (`admitted_erasures`).
        """
        return listed_by(self.deferred, self.vectors, self.marks).keys() - self.admitted_erasures.keys()

    @cached_property
    def unreplaced_erasures(self) -> set[str]:
        """The hospitals that are erasing a patient, and whose old vectors are still in `current_model`."""
        in_model = self.current_model.vector_names if self.current_model else frozenset()
        return {hospital for hospital, listed in self.admitted_erasures.items() if listed & in_model}

    # --- Hospitals

    @cached_property
    def members(self) -> set[str]:
        """The hospitals that take part in the training: those with an accepted vector trained from the base model.

        A quarantined vector (an outlier that awaits review) counts too. Otherwise its hospital would be mistaken for a
        newcomer at its next upload.
        """
        vectors = (*self.admitted.usable, *self.admitted.quarantined)
        # Also count the saved `update.members`, because a member may be missing from `vectors`. If a member uploads
        # a second vector before its first is merged, the first is deleted, and the second may not be admitted yet.
        recorded = self.update.members if self.update else ()
        return {vector.spec.hospital for vector in vectors if not vector.spec.start}.union(recorded)

    @property
    def joiners(self) -> set[str]:
        """The hospitals that are about to join: they have uploaded a vector, but are not among the `members` yet."""
        return self.with_new_data - self.members

    @cached_property
    def with_new_data(self) -> set[str]:
        """The hospitals that have trained the base model on new data, too late for the current training cycle.

        A vector does not count if it was trained on the same data as an accepted one (`known`).
        """
        known = {_data_edition(vector) for vector in self.admitted if not vector.spec.start}
        first_vectors = (vector for vector in self.deferred if vector.is_usable and not vector.spec.start)
        return {vector.spec.hospital for vector in first_vectors if _data_edition(vector) not in known}

    @cached_property
    def with_late_vector(self) -> set[str]:
        """The hospitals whose vector, retrained from a merged model, arrived too late and waits for the next cycle."""
        return {vector.spec.hospital for vector in self.deferred if vector.spec.start}

    @cached_property
    def uploaders(self) -> set[str]:
        """The hospitals that have uploaded a vector trained from the base model during this update (training cycle).

        An upload up to MAX_CLOCK_SKEW before the start counts too, such as the upload that triggered the update.
        During the COLLECTING stage, a vector that an earlier update has accepted does not count.
        """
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
        """The hospitals that have not yet told the current update (training cycle) whether they have new images.

        A hospital says yes by uploading a vector trained from the base model. It says no by polling with nothing to
        send, which sets `agent.answered`. Hospitals without any usable vector are left out.
        """
        number = self.update.number if self.update else 0
        silent = {name for name, agent in self.agents.items() if agent.answered != number}
        return silent.intersection(vector.spec.hospital for vector in self.vectors.usable) - self.uploaders

    def awaited(self, hospitals: set[str]) -> set[str]:
        """Return those of `hospitals` that are worth waiting for.

        If the policy lists `expectedMembers`, these are only the listed hospitals. Otherwise they are all `hospitals`.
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
        """The hospitals that connected during this update (training cycle), unless they withdrew all their vectors.

        An update that repairs the model, for example after a vector is lost, may begin without notice. So a repair also
        counts earlier connections, back to the last update that began normally (number `update.follows`).
        """
        number = self.update.number if self.update else 0
        first = (self.update.follows or number) if self.update and self.update.is_repair else number
        connected = {name for name, agent in self.agents.items() if first <= agent.connected <= number}
        return (self.uploaders | connected) - self._departed


def _data_edition(vector: DataVector) -> tuple[str, int]:
    """Return a key for the data on which a vector was trained. Training again on that data gives the same key."""
    return vector.spec.hospital, vector.data_sequence
