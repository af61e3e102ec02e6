"""Decides which hospitals are asked to train, and for which hospitals the aggregator waits before it asks.

A hospital is asked to train if `slot_table` shows that one of its vectors is missing or out of date. The receiver
passes the requests on to agents (`receiver.training_requests`), and the policy's status reports them.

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
    """Why a hospital is asked to train.

    Attributes:
        EMPTY_SLOT: The hospital has no vector of this generation yet.
        STALE_START: The hospital's vector was retrained from a model that is now out of date.
        WITHHELD: The hospital's vector cannot be merged again, because comparing the models would reveal a vector.
        LOST_TOP_UP: The hospital has sent a vector for TOP_UP, and the aggregator has lost that vector's file.
        TOP_UP: Another hospital's new vector must not be merged alone, so this hospital trains an extra vector.
    """

    EMPTY_SLOT = auto()
    STALE_START = auto()
    WITHHELD = auto()
    LOST_TOP_UP = auto()
    TOP_UP = auto()


class TrainingRequest(NamedTuple):
    """A request that a hospital train a vector of one generation, from `start_version` or else from the base model."""

    generation: int
    start_version: ModelVersion | None
    purpose: Purpose


class OpenCohort(NamedTuple):
    """A cohort (new vectors that are merged together, so that none can be singled out) that is still too small.

    Attributes:
        request: The training that produces a top-up, which is an extra vector to fill the cohort.
        missing: How many more vectors the cohort needs.
        candidates: The hospitals that can be asked. Any `missing` of them will do.
    """

    request: TrainingRequest
    missing: int
    candidates: frozenset[str]


class Wait(NamedTuple):
    """A generation's wait for the vectors of expected members.

    Attributes:
        until: When the generation goes on without the `hospitals`. None if the policy has never merged, because the
            first update's ten-day wait counts from the first merge.
    """

    hospitals: tuple[str, ...]
    until: datetime | None

    def is_running(self, now: datetime) -> bool:
        return self.until is None or now < self.until


@dataclass(frozen=True)
class TrainingPlan:
    """The trainings that one policy needs.

    Attributes:
        built: The Ready version of each generation that is already built. Hospitals retrain from these versions.
        resting_chain: The newest version, if DataVector 0.15 or older built it and nothing has been uploaded since. See
            `chains`.
    """

    policy: MergePolicy
    table: SlotTable
    built: Sequence[ModelVersion]
    resting_chain: ModelVersion | None
    admission: Admission
    next_start: UpdateStart

    def requests(self, now: datetime) -> dict[str, TrainingRequest]:
        """Return the next training of each hospital that has one to do. Top-ups are left to `open_cohort`."""
        requests = {}
        idle = set(self._members) - self.admission.with_late_vector
        if self._is_between_updates(now):
            idle &= self.unretrained
        for row in self._open_generations(now):
            for hospital in sorted(idle):
                if purpose := self._purpose(hospital, row):
                    requests[hospital] = self._request(row, purpose)
            # Do not ask a hospital for a later generation while its vector of this generation is missing, or cannot be
            # merged until other hospitals' vectors arrive. The model from which it would retrain must contain its own
            # vector first.
            idle -= {*requests, *row.waiting}
        return {hospital: request for hospital, request in requests.items() if self._is_allowed(request)}

    def open_cohort(self, now: datetime) -> OpenCohort | None:
        """Return the group of new vectors that is too small to merge, if hospitals should train top-ups for it now.

        A top-up is an extra vector that fills up the group (the cohort). Only the earliest generation with a waiting
        vector is considered. No top-up is requested while that generation waits for expected members, because their
        vectors may complete the cohort without extra work.
        """
        row = next((row for row in self._open_generations(now) if row.waiting), None)
        if row is None:
            return None
        wait = self.waits(now).get(row.number)
        # Before the policy's first merge, the wait for expected members has no deadline. Such a wait must not block a
        # top-up: the first merge may need that top-up, so the wait would never end.
        if wait and wait.until:
            return None
        if self.policy.spec.suspend or self.resting_chain:  # a top-up would not be merged anyway
            return None
        # If vectors are waiting for the next update, they may complete the cohort then, without any top-up.
        if self._is_between_updates(now) or self.admission.with_late_vector:
            return None
        uploaders = row.spare.union(row.waiting)
        missing = self.table.min_cohort_size - len(uploaders)
        return OpenCohort(self._request(row, Purpose.TOP_UP), missing, self._members - uploaders)

    def trainers(self, generation: int, now: datetime) -> set[str]:
        """Return the hospitals from which a vector of one generation can be expected.

        These are the hospitals that are asked to train it, and those that may be asked for an extra vector (a top-up).
        Hospitals whose agent declines the training are left out.
        """
        asked = {name for name, request in self.requests(now).items() if request.generation == generation}
        cohort = self.open_cohort(now)
        if cohort and cohort.request.generation == generation:
            asked |= cohort.candidates
        return {name for name in asked if not self.decline_cause(name, generation)}

    def decline_cause(self, hospital: str, generation: int) -> str:
        """Return why a hospital's agent declines a training, or an empty string."""
        agent = self.admission.agents.get(hospital)
        return agent.training_decline_cause(generation) if agent else ""

    @cached_property
    def unretrained(self) -> set[str]:
        """The hospitals that have trained the base model on their current data, but not yet a merged model."""
        retrained = {
            vector.spec.hospital: vector.spec.sequence
            for vector in self.table.vectors.oldest_first
            if vector.spec.start
        }
        first = self.table.generations[0].merged
        return {name for name, vector in first.items() if retrained.get(name, 0) < vector.data_sequence}

    def waits(self, now: datetime) -> dict[int, Wait]:
        """Return the waits for expected members that are still running, by the number of the generation that waits."""
        # No real wait ends later than this. A later deadline comes from a wrong clock, and that wait is ignored.
        latest = now + self.policy.spec.generations.max_wait + MAX_CLOCK_SKEW
        waits = {number: wait for number, wait in self._deadlines.items() if not wait.is_running(latest)}
        # In a policy's first update, the ten-day wait replaces generation 0's one-day wait, even after the ten days.
        # Otherwise an upload after the deadline would start another day of waiting for the missing hospitals.
        if founders := self.missing_founders(now):
            waits[0] = founders
        return {number: wait for number, wait in sorted(waits.items()) if wait.is_running(now)}

    def missing_founders(self, now: datetime) -> Wait | None:
        """Return the first update's wait for the expected members (founders) that have not uploaded, or None.

        The wait is returned even after its deadline. `awaits_founders` tells whether it is still running.
        """
        may_wait = self.rows and may_wait_for_founders(self.admission, self.table, now)
        hospitals = self._awaited_hospitals(self.rows[0]) if may_wait else set()
        return Wait(tuple(sorted(hospitals)), founders_deadline(self.admission)) if hospitals else None

    def awaits_founders(self, now: datetime) -> bool:
        """Whether the policy's first update is still waiting for an expected member that has not uploaded yet."""
        founders = self.missing_founders(now)
        return founders is not None and founders.is_running(now)

    def takes_corrections(self, now: datetime) -> bool:
        """Whether the running update accepts a member's new data, although its first vectors are already merged.

        A policy's first update does so while it waits for expected members, because the next update may be ten days
        away. But the policy's minimum interval must be over, and so must `corrections_held_until`. Otherwise hospitals
        that add images daily would train daily, and each merge would be replaced before its head is fitted.
        """
        return self.awaits_founders(now) and not (self.next_start.not_before(now) or self.corrections_held_until(now))

    def corrections_held_until(self, now: datetime) -> datetime | None:
        """Return until when new data wait for the last merge to be served with its final head; None if they do not.

        This applies only while the first update waits for expected members. The wait needs a limit, because that model
        may never be served, for example if the release gate holds it back.
        """
        update = self.admission.update
        if update is None or not self.awaits_founders(now):
            return None
        served = newest_served(self.table.versions.values())
        is_served = served and served.has_final_head and served.spec.backbone_id == update.first_backbone
        # Hospitals get one day to send their feature statistics, and another day to evaluate the model.
        until = update.merged_at + 2 * self.policy.spec.generations.max_wait
        return None if is_served or now >= until else until

    def uploads_in_vain(self, hospital: str, now: datetime) -> bool:
        """Whether a hospital has trained the base model twice without a merge, during the first update's ten-day wait.

        A new vector is never merged alone, and during that wait no other hospital is asked to train a vector to go with
        it. So the hospital may replace its vector once, to correct a mistake, but should not train in vain every day.
        """
        first_vectors = self.table.in_generation(self.table.vectors.oldest_first, 0)
        names = [vector.name for vector in first_vectors if vector.spec.hospital == hospital]
        are_both_unmerged = len(names) > 1 and self.table.released_names.isdisjoint(names[-2:])
        return are_both_unmerged and self.awaits_founders(now) and founders_deadline(self.admission) is not None

    def is_founding(self, now: datetime) -> bool:
        """Whether the policy lists expected members, and its first update is still running and not overdue.

        Unlike `awaits_founders`, this stays true after the last founder has uploaded. It also stays true for one day
        after the ten-day deadline, so that hospitals have time for the trainings that follow.
        """
        spec = self.policy.spec
        if not (spec.expected_members and may_wait_for_founders(self.admission, self.table, now)):
            return False
        deadline = founders_deadline(self.admission)
        return deadline is None or now < deadline + spec.generations.max_wait

    def merge_held_until(self, generation: int, now: datetime) -> datetime | None:
        """Return until when a generation's merge is delayed for missing expected members, or None if it is not delayed.

        New vectors are merged only in groups of `min_cohort_size`. The merge is delayed only if fewer members than that
        are missing, because merging their vectors later would cost another hospital an extra training.
        """
        wait = self.waits(now).get(generation)
        if wait is None or len(wait.hospitals) >= self.table.min_cohort_size:
            return None
        if generation or not self.missing_founders(now):
            return wait.until
        # In the first update, retraining waits ten days for expected members, but clients need a model meanwhile. So
        # the merge waits only the ordinary `waitSeconds`, counted from the first vector that is not released yet.
        arrived_at = self._first_arrival_since(self.rows[0], self.table.released_names)
        if arrived_at is None or arrived_at > now + MAX_CLOCK_SKEW:
            return None
        held_until = arrived_at + self.policy.spec.generations.max_wait
        return min(held_until, wait.until or held_until)

    @property
    def rows(self) -> Sequence[TableRow]:
        """The rows of the slot table, one per generation, for which hospitals may be asked to train.

        There are none while a model from DataVector 0.15 or older is kept unchanged (see `chains`).
        """
        return () if self.resting_chain else self.table.generations

    @cached_property
    def withheld_vectors(self) -> tuple[DataVector, ...]:
        """The vectors that are left out of the model so that no vector can be singled out. They must be replaced."""
        return tuple(vector for row in self.rows for vector in row.withheld.values())

    def replaced_sequence(self, hospital: str, generation: int) -> int:
        """Return the sequence number of a hospital's newest vector of one generation, or 0 if it has none.

        That is the vector which the hospital's next training for this generation would replace.
        """
        vectors = self.table.in_generation(self.table.vectors.newest, generation)
        return max((vector.spec.sequence for vector in vectors if vector.spec.hospital == hospital), default=0)

    # --- Requests

    def _is_between_updates(self, now: datetime) -> bool:
        """Whether the last update has ended, and the next is still collecting or waits for the minimum interval.

        Retraining would be wasted at such a time: the vector would have to wait for the next update, whose new first
        vectors would make it stale.
        """
        admission = self.admission
        return admission.is_closed and (admission.stage is Stage.COLLECTING or bool(self.next_start.not_before(now)))

    @cached_property
    def _members(self) -> frozenset[str]:
        """The hospitals that can be asked to train: they have a vector of generation 0, and none in quarantine."""
        quarantined = {
            vector.spec.hospital
            for row in self.table.generations
            for vector in self.table.in_generation(self.table.vectors.quarantined, row.number)
        }
        return frozenset((self.table.generations[0].hospitals | self._lost_top_ups) - quarantined)

    @cached_property
    def _lost_top_ups(self) -> set[str]:
        """The hospitals whose newest vector of generation 0 is a top-up, if the store has lost that vector's file.

        A top-up is an extra vector that the aggregator asked for. Agents keep no copy, so they must train again.
        """
        vectors = self.table.in_generation(self.table.vectors.oldest_first, 0)
        newest = {vector.spec.hospital: vector for vector in vectors}
        return {name for name, vector in newest.items() if vector.spec.top_up_of and not vector.status.stored_at}

    def _open_generations(self, now: datetime) -> list[TableRow]:
        """Return the rows of the generations for which hospitals may be asked to train now.

        Generation 0 is always open. A later generation opens once the previous generation is merged, has enough
        hospitals, and no longer waits for expected members.
        """
        spec = self.policy.spec
        min_hospitals = spec.generations.min_hospitals or spec.trigger.min_hospitals
        waits = self.waits(now)
        rows = [self.table.generations[0]]
        # During the first update, a vector of generation 0 still waits for another vector to be merged with. That merge
        # will change the model, so any retraining that started now would have to be repeated.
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
        start = request.start_version
        # While a model from DataVector 0.15 or older is kept, ask only for the retraining that the older release would
        # have asked for. An upgrade alone must not cost hospitals a training.
        if chain := self.resting_chain:
            is_from_chain = start is not None and start.name in (chain.name, chain.spec.start)
            return is_from_chain and request.purpose is Purpose.EMPTY_SLOT
        return request.purpose is Purpose.EMPTY_SLOT or not self.policy.spec.suspend

    # --- Waiting for expected members

    @cached_property
    def _deadlines(self) -> Mapping[int, Wait]:
        """Each generation's ordinary wait for expected members, whether or not it has expired.

        The wait lasts `waitSeconds` from the generation's first new vector. `waits` adds the first update's ten-day
        wait.
        """
        waits = {}
        for row in self.rows if self.policy.spec.expected_members else ():
            hospitals = self._awaited_hospitals(row)
            if hospitals and (began_at := self._first_new_arrival(row)):
                waits[row.number] = Wait(tuple(sorted(hospitals)), began_at + self.policy.spec.generations.max_wait)
        return waits

    def _awaited_hospitals(self, row: TableRow) -> set[str]:
        """Return the expected members from which a generation still lacks a vector.

        A member is not waited for if it has withdrawn its vectors, or if its agent declines the training.
        """
        if row.number == 0:
            return self.missing_members - {vector.spec.hospital for vector in self.table.vectors}
        trained = self.table.generations[row.number - 1].merged
        expected = self._members.intersection(self.policy.spec.expected_members or ())
        owing = (name for name in expected if name in trained and self._purpose(name, row))
        return {name for name in owing if not self.decline_cause(name, row.number)}

    @cached_property
    def missing_members(self) -> set[str]:
        """The expected members that have no vector, or have withdrawn all their vectors.

        Guests (which send only differentially private statistics) are left out, because they send no vector. So are
        hospitals that are known only to evaluate.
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
        """Return when a generation's wait began: the arrival of its first vector that has not been used yet.

        A vector is used once a hospital has retrained from a model that contains it. Nobody retrains from the last
        generation, so a vector of that generation is used once it is released. None if there is no unused vector.
        """
        table = self.table
        used_names = table.released_names
        if row.number < table.last_generation:
            starts = {vector.spec.start for vector in table.in_generation(table.vectors, row.number + 1)}
            used_names = frozenset(name for start in starts if start for name in table.versions[start].vector_names)
        return self._first_arrival_since(row, used_names)

    def _first_arrival_since(self, row: TableRow, used_names: frozenset[str]) -> datetime | None:
        """Return the earliest arrival among a generation's vectors that are newer than all vectors in `used_names`.

        Hospitals in `row.spare` are ignored: their unmerged vector repeats a training on the same data. The result is
        None if no vector qualifies.
        """
        vectors = self.table.in_generation(self.table.vectors.oldest_first, row.number)
        used_at = max((vector.arrived_at for vector in vectors if vector.name in used_names), default=UNIX_EPOCH)
        arrivals = (
            vector.arrived_at
            for vector in vectors
            if vector.name not in used_names and vector.arrived_at >= used_at and vector.spec.hospital not in row.spare
        )
        return min(arrivals, default=None)
