"""Decides which hospitals the aggregator asks to train, and how long it waits for hospitals that have not uploaded.

A hospital is asked to train if `slot_table` shows that one of its vectors (weight deltas) is missing or out of date.
`receiver.training_requests` passes the requests on to the hospitals' agents, and the policy's status reports them.

Tests: tests/aggregator/control/planning/test_timing.py, tests/aggregator/control/planning/test_founding.py.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from datetime import datetime
from enum import Enum, auto
from functools import cached_property
from typing import NamedTuple

from aggregator.control.planning.admission import Admission
from aggregator.control.planning.founding import founders_deadline, may_wait_for_founders
from aggregator.control.planning.slot_table import SlotTable, TableRow
from aggregator.control.planning.update_start import UpdateStart
from aggregator.resources.common import MAX_CLOCK_SKEW, UNIX_EPOCH
from aggregator.resources.policy import MergePolicy
from aggregator.resources.vector import DataVector
from aggregator.resources.version import ModelVersion, newest_served
from aggregator.store.updates import Stage


class Purpose(Enum):
    """Why a hospital is asked to train a vector (weight delta).

    Attributes:
        EMPTY_SLOT: The hospital has no vector for this training round yet.
        STALE_START: The hospital's vector was trained from a merged model that is now out of date.
        WITHHELD: The hospital's vector is left out of new models, so it needs a replacement. If it were merged again,
            comparing the new model with earlier models would reveal a single hospital's vector.
        LOST_TOP_UP: The aggregator has lost the file of the hospital's top-up, an extra vector that it had requested.
        TOP_UP: For anonymity, another hospital's new vector must not be merged alone. This hospital trains an extra
            vector (a top-up) to be merged with it.
    """

    EMPTY_SLOT = auto()
    STALE_START = auto()
    WITHHELD = auto()
    LOST_TOP_UP = auto()
    TOP_UP = auto()


class TrainingRequest(NamedTuple):
    """Asks a hospital to train in round `generation`, from `start_version` (None means from the base model)."""

    generation: int
    start_version: ModelVersion | None
    purpose: Purpose


class OpenCohort(NamedTuple):
    """A group of new vectors that is still too small to merge without revealing a single hospital's vector.

    Attributes:
        request: The request to send to other hospitals, so that they train extra vectors to fill the group.
        missing: How many more vectors the group needs.
        candidates: The hospitals that can be asked. Any `missing` of them will do.
    """

    request: TrainingRequest
    missing: int
    candidates: frozenset[str]


class Wait(NamedTuple):
    """A training round's wait for `hospitals` that the policy lists in `expectedMembers`, and that have not uploaded.

    Attributes:
        until: When the round goes on without those hospitals. None if the deadline is not known yet, because it counts
            from the policy's first merge, which has not happened.
    """

    hospitals: tuple[str, ...]
    until: datetime | None

    def is_running(self, now: datetime) -> bool:
        return self.until is None or now < self.until


@dataclass(frozen=True)
class TrainingPlan:
    """Works out which hospitals one policy should ask to train, and which hospitals it should wait for.

    Attributes:
        table: The policy's vectors, by hospital and generation (training round; 0 starts from the base model).
        built: The merged model of each generation, as far as they are built. Generation g + 1 trains from `built[g]`.
        admission: Which uploads the current update (cycle of merging and retraining) may use.
        next_start: Why and when the next update may begin.
    """

    policy: MergePolicy
    table: SlotTable
    built: Sequence[ModelVersion]
    admission: Admission
    next_start: UpdateStart

    def requests(self, now: datetime) -> dict[str, TrainingRequest]:
        """Return the next training of each hospital whose vector is missing or must be replaced.

        Extra trainings that serve only to keep another hospital's vector anonymous come from `open_cohort` instead.
        """
        requests = {}
        idle = set(self._members) - self.admission.with_late_vector
        if self._is_between_updates(now):
            idle &= self.unretrained
        for row in self._open_generations(now):
            for hospital in sorted(idle):
                if purpose := self._purpose(hospital, row):
                    requests[hospital] = self._request(row, purpose)
            # Ask for no later training round from a hospital that must still train in this round, or whose vector is
            # still waiting to be merged. A later round must start from a model that contains the hospital's vector.
            idle -= {*requests, *row.waiting}
        return {hospital: request for hospital, request in requests.items() if self._is_allowed(request)}

    def open_cohort(self, now: datetime) -> OpenCohort | None:
        """Return the cohort (group of new vectors) that is too small to merge anonymously, and who can fill it.

        Other hospitals fill a cohort by training an extra vector each. Only the earliest training round with too small
        a cohort is considered. Return None if there is no such round, or if no extra vector should be requested now.
        """
        row = next((row for row in self._open_generations(now) if row.waiting), None)
        if row is None:
            return None
        wait = self.waits(now).get(row.number)
        # Request no extra vector while this round waits for hospitals in `expectedMembers`, whose uploads may make it
        # needless. The exception is a wait without a deadline: its clock starts at the policy's first merge, and that
        # merge may need the extra vector.
        if wait and wait.until:
            return None
        if self.policy.spec.suspend:  # an extra vector would not be merged anyway
            return None
        # Uploads that are put off until the next update (cycle of merging and retraining) may supply the missing
        # vectors then. So request no extra vector now.
        if self._is_between_updates(now) or self.admission.with_late_vector:
            return None
        uploaders = row.spare.union(row.waiting)
        missing = self.table.min_cohort_size - len(uploaders)
        return OpenCohort(self._request(row, Purpose.TOP_UP), missing, self._members - uploaders)

    def trainers(self, generation: int, now: datetime) -> set[str]:
        """Return the hospitals that may soon upload a vector for training round `generation`.

        These are the hospitals that are asked to train in that round, and those that may be asked for an extra vector
        to keep a merge anonymous. Hospitals whose agent declines the training are left out.
        """
        asked = {name for name, request in self.requests(now).items() if request.generation == generation}
        cohort = self.open_cohort(now)
        if cohort and cohort.request.generation == generation:
            asked |= cohort.candidates
        return {name for name in asked if not self.decline_cause(name, generation)}

    def decline_cause(self, hospital: str, generation: int) -> str:
        """Return why a hospital's agent declines to train in round `generation`, or "" if it does not decline."""
        agent = self.admission.agents.get(hospital)
        return agent.training_decline_cause(generation) if agent else ""

    @cached_property
    def unretrained(self) -> set[str]:
        """The hospitals whose current data has been used to train the base model, but not to retrain a merged model."""
        retrained = {
            vector.spec.hospital: vector.spec.sequence
            for vector in self.table.vectors.oldest_first
            if vector.spec.start
        }
        first = self.table.generations[0].merged
        return {name for name, vector in first.items() if retrained.get(name, 0) < vector.data_sequence}

    def waits(self, now: datetime) -> dict[int, Wait]:
        """Return the unexpired waits for uploads from hospitals in `expectedMembers`, by training round."""
        # A wait that is still running at `latest` is impossibly long. It comes from a wrong clock, so ignore it.
        latest = now + self.policy.spec.generations.max_wait + MAX_CLOCK_SKEW
        waits = {number: wait for number, wait in self._deadlines.items() if not wait.is_running(latest)}
        # In a new policy, a ten-day wait for the expected hospitals ("founders") replaces round 0's usual one-day wait.
        # This holds even once the ten days are over, so that a late upload does not start another day of waiting.
        if founders := self.missing_founders(now):
            waits[0] = founders
        return {number: wait for number, wait in sorted(waits.items()) if wait.is_running(now)}

    def missing_founders(self, now: datetime) -> Wait | None:
        """Return a new policy's ten-day wait for those of its founders (`expectedMembers`) that have not uploaded yet.

        The wait is returned even after its deadline. Return None if no founder is missing, or if the policy has no such
        wait, for example because its first update (cycle of merging and retraining) is over. `may_wait_for_founders`
        has all the conditions.
        """
        may_wait = self.rows and may_wait_for_founders(self.admission, self.table, now)
        hospitals = self._awaited_hospitals(self.rows[0]) if may_wait else set()
        return Wait(tuple(sorted(hospitals)), founders_deadline(self.admission)) if hospitals else None

    def awaits_founders(self, now: datetime) -> bool:
        """Whether a new policy is still waiting for the first upload of a hospital in its `expectedMembers`."""
        founders = self.missing_founders(now)
        return founders is not None and founders.is_running(now)

    def takes_corrections(self, now: datetime) -> bool:
        """Whether a *correction*, a hospital's new vector trained on changed data, may be merged now.

        Normally it must wait for the next update (cycle of merging and retraining). But while a new policy waits for
        its expected hospitals, that update may be ten days away. So corrections are merged meanwhile, once two delays
        are over: the policy's minimum interval between updates, and `corrections_held_until`. These delays keep
        hospitals from training daily.
        """
        return self.awaits_founders(now) and not (self.next_start.not_before(now) or self.corrections_held_until(now))

    def corrections_held_until(self, now: datetime) -> datetime | None:
        """Return until when corrections (new vectors trained on changed data) are held back, or None if they are not.

        This gives the last merged model time to get its final classification head and be served. The hold ends early
        once both have happened. It applies only while a new policy waits for expected hospitals (`awaits_founders`).
        """
        update = self.admission.update
        if update is None or not self.awaits_founders(now):
            return None
        served = newest_served(self.table.versions.values())
        is_served = served and served.has_final_head and served.spec.backbone_id == update.first_backbone
        # Allow `max_wait` (a day) twice: for hospitals to send the statistics that the classification head is fitted
        # on, and for them to evaluate the model.
        until = update.merged_at + 2 * self.policy.spec.generations.max_wait
        return None if is_served or now >= until else until

    def uploads_in_vain(self, hospital: str, now: datetime) -> bool:
        """Whether a hospital's last two fine-tunings of the base model are both unmerged, so a third would be wasted.

        This applies only during a new policy's ten-day wait for its expected hospitals. For anonymity, a vector is not
        merged alone, and during that wait no other hospital is asked to train a vector to go with it.
        """
        first_vectors = self.table.in_generation(self.table.vectors.oldest_first, 0)
        names = [vector.name for vector in first_vectors if vector.spec.hospital == hospital]
        are_both_unmerged = len(names) > 1 and self.table.released_names.isdisjoint(names[-2:])
        return are_both_unmerged and self.awaits_founders(now) and founders_deadline(self.admission) is not None

    def is_founding(self, now: datetime) -> bool:
        """Whether a policy with `expectedMembers` is still in its first update (cycle of merging and retraining).

        Unlike `awaits_founders`, this stays true after the expected hospitals have all uploaded. It turns false at the
        latest one day after their ten-day deadline. It is also false if `may_wait_for_founders` denies them that time.
        """
        spec = self.policy.spec
        if not (spec.expected_members and may_wait_for_founders(self.admission, self.table, now)):
            return False
        deadline = founders_deadline(self.admission)
        return deadline is None or now < deadline + spec.generations.max_wait

    def merge_held_until(self, generation: int, now: datetime) -> datetime | None:
        """Return until when a training round's merge waits for hospitals in `expectedMembers`, or None if it does not.

        The merge waits only if fewer than `min_cohort_size` hospitals are missing. If it went ahead, their vectors
        would be too few to merge anonymously later, and another hospital would have to train an extra vector.
        """
        wait = self.waits(now).get(generation)
        if wait is None or len(wait.hospitals) >= self.table.min_cohort_size:
            return None
        if generation or not self.missing_founders(now):
            return wait.until
        # A new policy waits up to ten days for its expected hospitals, but clients need a model meanwhile. So delay the
        # merge only by `max_wait` (a day), counted from the arrival of the earliest new vector.
        arrived_at = self._first_arrival_since(self.rows[0], self.table.released_names)
        if arrived_at is None or arrived_at > now + MAX_CLOCK_SKEW:
            return None
        held_until = arrived_at + self.policy.spec.generations.max_wait
        return min(held_until, wait.until or held_until)

    @property
    def rows(self) -> Sequence[TableRow]:
        """The policy's vectors, as one row per training round."""
        return self.table.generations

    @cached_property
    def withheld_vectors(self) -> tuple[DataVector, ...]:
        """The vectors that must be replaced, because merging them again would reveal a single hospital's vector."""
        return tuple(vector for row in self.rows for vector in row.withheld.values())

    def replaced_sequence(self, hospital: str, generation: int) -> int:
        """Return the sequence number of a hospital's newest vector in training round `generation`, or 0 if it has none.

        The hospital's next upload for that round would replace this vector.
        """
        vectors = self.table.in_generation(self.table.vectors.newest, generation)
        return max((vector.spec.sequence for vector in vectors if vector.spec.hospital == hospital), default=0)

    # --- Requests

    def _is_between_updates(self, now: datetime) -> bool:
        """Whether one update (cycle of merging and retraining) has ended, and the next is not ready to merge yet.

        The next update is either collecting uploads, or waiting for the policy's minimum interval. Retraining from the
        current model would be wasted now, because that update is about to replace the model.
        """
        admission = self.admission
        return admission.is_closed and (admission.stage is Stage.COLLECTING or bool(self.next_start.not_before(now)))

    @cached_property
    def _members(self) -> frozenset[str]:
        """The hospitals that can be asked to train: all that fine-tuned the base model, except quarantined ones."""
        quarantined = {
            vector.spec.hospital
            for row in self.table.generations
            for vector in self.table.in_generation(self.table.vectors.quarantined, row.number)
        }
        return frozenset((self.table.generations[0].hospitals | self._lost_top_ups) - quarantined)

    @cached_property
    def _lost_top_ups(self) -> set[str]:
        """The hospitals that must train again, because the aggregator has lost the file of their top-up.

        A top-up is an extra vector, requested so that another hospital's vector is not merged alone. Agents cannot send
        it again, because they keep no copy. Only each hospital's newest vector of round 0 is checked: later rounds do
        not mark their top-ups with `top_up_of`.
        """
        vectors = self.table.in_generation(self.table.vectors.oldest_first, 0)
        newest = {vector.spec.hospital: vector for vector in vectors}
        return {name for name, vector in newest.items() if vector.spec.top_up_of and not vector.status.stored_at}

    def _open_generations(self, now: datetime) -> list[TableRow]:
        """Return the generations (training rounds) for which hospitals may be asked to train now.

        Generation 0, which starts from the base model, is always included. A later generation is included once the
        previous one is merged, has enough hospitals, and no longer waits for hospitals in `expectedMembers`.
        """
        spec = self.policy.spec
        min_hospitals = spec.generations.min_hospitals or spec.trigger.min_hospitals
        waits = self.waits(now)
        rows = [self.table.generations[0]]
        # In a new policy, ask for no retraining while a vector of round 0 is waiting to be merged. That merge will
        # change the model that hospitals retrain from, so they would have to retrain again.
        if rows[0].waiting and self.is_founding(now):
            return rows
        for row in self.table.generations[1 : len(self.built) + 1]:
            if len(rows[-1].merged) < min_hospitals or rows[-1].number in waits:
                break
            rows.append(row)
        return rows

    def _purpose(self, hospital: str, row: TableRow) -> Purpose | None:
        if hospital not in row.hospitals:
            return Purpose.EMPTY_SLOT if row.number else Purpose.LOST_TOP_UP
        if hospital in row.withheld:
            return Purpose.WITHHELD
        return Purpose.STALE_START if hospital in row.stale else None

    def _request(self, row: TableRow, purpose: Purpose) -> TrainingRequest:
        return TrainingRequest(row.number, self.built[row.number - 1] if row.number else None, purpose)

    def _is_allowed(self, request: TrainingRequest) -> bool:
        return request.purpose is Purpose.EMPTY_SLOT or not self.policy.spec.suspend

    # --- Waiting for uploads from the hospitals that the policy lists in `expectedMembers`

    @cached_property
    def _deadlines(self) -> Mapping[int, Wait]:
        """The wait for missing hospitals in `expectedMembers`, by training round. Expired waits are included.

        Each wait lasts `max_wait`, counted from the arrival of the round's earliest new vector.
        """
        waits = {}
        for row in self.rows if self.policy.spec.expected_members else ():
            hospitals = self._awaited_hospitals(row)
            if hospitals and (began_at := self._first_new_arrival(row)):
                waits[row.number] = Wait(tuple(sorted(hospitals)), began_at + self.policy.spec.generations.max_wait)
        return waits

    def _awaited_hospitals(self, row: TableRow) -> set[str]:
        """Return the hospitals in `expectedMembers` that still owe a vector for the training round of `row`.

        Hospitals that have withdrawn their vectors are left out. After round 0, so are hospitals that decline to train.
        """
        if row.number == 0:
            return self.missing_members - {vector.spec.hospital for vector in self.table.vectors}
        trained = self.table.generations[row.number - 1].merged
        expected = self._members.intersection(self.policy.spec.expected_members or ())
        owing = (name for name in expected if name in trained and self._purpose(name, row))
        return {name for name in owing if not self.decline_cause(name, row.number)}

    @cached_property
    def missing_members(self) -> set[str]:
        """The hospitals in the policy's `expectedMembers` that have sent no vector, or have withdrawn every vector.

        Two kinds of hospital are left out, because no vector is expected from them: guests, which send only
        differentially private statistics, and hospitals that have sent only evaluation results.
        """
        missing = set(self.policy.spec.expected_members or ())
        missing -= {vector.spec.hospital for vector in self.table.vectors.oldest_first}
        missing -= {hospital for hospital, agent in self.admission.agents.items() if agent.is_guest}
        for version in self.table.versions.values():
            missing -= {guest.hospital for guest in version.spec.guests}
            if version.status.evaluation:
                missing -= version.status.evaluation.hospitals.keys()
        return missing

    def _first_new_arrival(self, row: TableRow) -> datetime | None:
        """Return when the earliest new vector of a training round (`row`) arrived, or None if it has no new vector.

        A vector is new until some hospital has retrained from a model that contains it. In the last round, which nobody
        retrains from, a vector is new until a model that contains it is released.
        """
        table = self.table
        used_names = table.released_names
        if row.number < table.last_generation:
            starts = {vector.spec.start for vector in table.in_generation(table.vectors, row.number + 1)}
            used_names = frozenset(name for start in starts if start for name in table.versions[start].vector_names)
        return self._first_arrival_since(row, used_names)

    def _first_arrival_since(self, row: TableRow, used_names: frozenset[str]) -> datetime | None:
        """Return the earliest arrival time among the vectors of `row` that came after all those in `used_names`.

        Hospitals with an unused top-up (`row.spare`) are ignored. A top-up is an extra vector that only keeps another
        hospital's vector anonymous, so it brings nothing new. Return None if no vector qualifies.
        """
        vectors = self.table.in_generation(self.table.vectors.oldest_first, row.number)
        used_at = max((vector.arrived_at for vector in vectors if vector.name in used_names), default=UNIX_EPOCH)
        arrivals = (
            vector.arrived_at
            for vector in vectors
            if vector.name not in used_names and vector.arrived_at >= used_at and vector.spec.hospital not in row.spare
        )
        return min(arrivals, default=None)
