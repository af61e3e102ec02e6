"""Which trainings the slot table calls for, and for whom the aggregator waits before it asks for them.

The receiver passes the requests on to agents, and the policy's status reports them.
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
from aggregator.resources.version import ModelVersion
from aggregator.store.updates import Stage


class Purpose(Enum):
    """Why a hospital is asked to train."""

    EMPTY_SLOT = auto()
    STALE_START = auto()
    WITHHELD = auto()
    LOST_TOP_UP = auto()
    TOP_UP = auto()


class TrainingRequest(NamedTuple):
    """A request for a hospital's vector of one generation. Without a `start_version`, it trains the base model."""

    generation: int
    start_version: ModelVersion | None
    purpose: Purpose


class OpenCohort(NamedTuple):
    """A cohort that lacks `missing` vectors. Any of the `candidates` can supply one, by the training in `request`."""

    request: TrainingRequest
    missing: int
    candidates: frozenset[str]


class Wait(NamedTuple):
    """A generation's wait for the vectors of expected members.

    Attributes:
        until: When the generation goes on without the `hospitals`. None for founders before the first merge, because
            their ten days have not begun.
    """

    hospitals: tuple[str, ...]
    until: datetime | None

    def is_running(self, now: datetime) -> bool:
        return self.until is None or now < self.until


@dataclass(frozen=True)
class TrainingPlan:
    """The trainings that one policy needs.

    Attributes:
        built: The Ready versions of the table's first generations, from which hospitals retrain.
        resting_chain: The newest version, if it is a chain that no vector has followed yet.
    """

    policy: MergePolicy
    table: SlotTable
    built: Sequence[ModelVersion]
    resting_chain: ModelVersion | None
    admission: Admission
    next_start: UpdateStart

    def requests(self, now: datetime) -> dict[str, TrainingRequest]:
        """Return each hospital's next training, apart from top-ups."""
        requests = {}
        idle = set(self._members) - self.admission.with_late_vector
        if self._is_between_updates(now):
            idle &= self.unretrained
        for row in self._open_generations(now):
            for hospital in sorted(idle):
                if purpose := self._purpose(hospital, row):
                    requests[hospital] = self._request(row, purpose)
            # A hospital goes on to the next generation once that generation's parent model has its vector.
            idle -= {*requests, *row.waiting}
        return {hospital: request for hospital, request in requests.items() if self._is_allowed(request)}

    def open_cohort(self, now: datetime) -> OpenCohort | None:
        """Return the earliest generation's incomplete cohort, unless expected members may still complete it."""
        row = next((row for row in self._open_generations(now) if row.waiting), None)
        if row is None:
            return None
        wait = self.waits(now).get(row.number)
        if wait and wait.until:  # without a deadline, the wait could block the very merge that gives it one
            return None
        if self.policy.spec.suspend or self.resting_chain:  # nothing would be merged
            return None
        # The next update comes first, and a deferred vector may complete the cohort in it.
        if self._is_between_updates(now) or self.admission.with_late_vector:
            return None
        uploaders = row.spare.union(row.waiting)
        missing = self.table.min_cohort_size - len(uploaders)
        return OpenCohort(self._request(row, Purpose.TOP_UP), missing, self._members - uploaders)

    def trainers(self, generation: int, now: datetime) -> set[str]:
        """Return the hospitals that are asked for a vector of one generation, or may be for a top-up, and agree."""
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
        """The hospitals that have not retrained since the first vector of their admitted data."""
        retrained = {
            vector.spec.hospital: vector.spec.sequence
            for vector in self.table.vectors.oldest_first
            if vector.spec.start
        }
        first = self.table.generations[0].merged
        return {name for name, vector in first.items() if retrained.get(name, 0) < vector.data_sequence}

    def waits(self, now: datetime) -> dict[int, Wait]:
        """Return, by number, the generations that wait for expected members."""
        # A later deadline comes from a wrong clock.
        latest = now + self.policy.spec.generations.max_wait + MAX_CLOCK_SKEW
        waits = {number: wait for number, wait in self._deadlines.items() if not wait.is_running(latest)}
        if founders := self.missing_founders(now):  # also once expired, so that a latecomer starts no ordinary wait
            waits[0] = founders
        return {number: wait for number, wait in sorted(waits.items()) if wait.is_running(now)}

    def missing_founders(self, now: datetime) -> Wait | None:
        """Return the first update's wait for expected members that have not uploaded, even if it has expired."""
        may_wait = self.rows and may_wait_for_founders(self.admission, self.table, now)
        hospitals = self._awaited_hospitals(self.rows[0]) if may_wait else set()
        return Wait(tuple(sorted(hospitals)), founders_deadline(self.admission)) if hospitals else None

    def awaits_founders(self, now: datetime) -> bool:
        """Whether a founder is missing, and the first update still waits for that founder."""
        founders = self.missing_founders(now)
        return founders is not None and founders.is_running(now)

    def takes_corrections(self, now: datetime) -> bool:
        """Whether the running update takes a member's new data, although its first vectors are already merged.

        It does while it waits for founders: nobody has retrained yet, and the next update may be ten days away. The
        policy's minimum interval still applies, or hospitals that add images daily would train daily.
        """
        return self.awaits_founders(now) and not self.next_start.not_before(now)

    def is_founding(self, now: datetime) -> bool:
        """Whether the first update is within its wait for founders, or within one step's wait after that."""
        spec = self.policy.spec
        if not (spec.expected_members and may_wait_for_founders(self.admission, self.table, now)):
            return False
        deadline = founders_deadline(self.admission)
        return deadline is None or now < deadline + spec.generations.max_wait

    def merge_held_until(self, generation: int, now: datetime) -> datetime | None:
        """Return until when a merge waits for the last expected members, who are too few for a cohort of their own."""
        wait = self.waits(now).get(generation)
        if wait is None or len(wait.hospitals) >= self.table.min_cohort_size:
            return None
        if generation or not self.missing_founders(now):
            return wait.until
        # Clients need a model meanwhile, so a merge waits no longer for a founder than for any other member.
        arrived_at = self._first_arrival_since(self.rows[0], self.table.released_names)
        if arrived_at is None or arrived_at > now + MAX_CLOCK_SKEW:
            return None
        held_until = arrived_at + self.policy.spec.generations.max_wait
        return min(held_until, wait.until or held_until)

    @property
    def rows(self) -> Sequence[TableRow]:
        """The rows of the table. They call for nothing while a chain rests."""
        return () if self.resting_chain else self.table.generations

    @cached_property
    def withheld_vectors(self) -> tuple[DataVector, ...]:
        """The released vectors that must be replaced before their hospitals are in the model again."""
        return tuple(vector for row in self.rows for vector in row.withheld.values())

    def replaced_sequence(self, hospital: str, generation: int) -> int:
        """Return the sequence number of the vector that a hospital's next one would replace, or 0."""
        vectors = self.table.in_generation(self.table.vectors.newest, generation)
        return max((vector.spec.sequence for vector in vectors if vector.spec.hospital == hospital), default=0)

    # --- Requests

    def _is_between_updates(self, now: datetime) -> bool:
        """Whether a retraining would be wasted: its vector would be deferred, and outdated by the next update."""
        admission = self.admission
        return admission.is_closed and (admission.stage is Stage.COLLECTING or bool(self.next_start.not_before(now)))

    @cached_property
    def _members(self) -> frozenset[str]:
        """The hospitals that can be asked: they have sent a first vector, and none of theirs awaits review."""
        quarantined = {
            vector.spec.hospital
            for row in self.table.generations
            for vector in self.table.in_generation(self.table.vectors.quarantined, row.number)
        }
        return frozenset((self.table.generations[0].hospitals | self._lost_top_ups) - quarantined)

    @cached_property
    def _lost_top_ups(self) -> set[str]:
        """The hospitals whose first vector was replaced by a top-up whose file is lost. Agents keep no copy of it."""
        vectors = self.table.in_generation(self.table.vectors.oldest_first, 0)
        newest = {vector.spec.hospital: vector for vector in vectors}
        return {name for name, vector in newest.items() if vector.spec.top_up_of and not vector.status.stored_at}

    def _open_generations(self, now: datetime) -> list[TableRow]:
        """Return the generations whose parent model is built, large enough, and waits for no expected member."""
        spec = self.policy.spec
        min_hospitals = spec.generations.min_hospitals or spec.trigger.min_hospitals
        waits = self.waits(now)
        rows = [self.table.generations[0]]
        if rows[0].waiting and self.is_founding(now):  # the last founder's top-up would outdate every retraining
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
        if chain := self.resting_chain:  # only what the older DataVector has asked for
            is_from_chain = start is not None and start.name in (chain.name, chain.spec.start)
            return is_from_chain and request.purpose is Purpose.EMPTY_SLOT
        return request.purpose is Purpose.EMPTY_SLOT or not self.policy.spec.suspend

    # --- Waiting for expected members

    @cached_property
    def _deadlines(self) -> Mapping[int, Wait]:
        """The ordinary waits by generation, including those that have expired."""
        waits = {}
        for row in self.rows if self.policy.spec.expected_members else ():
            hospitals = self._awaited_hospitals(row)
            if hospitals and (began_at := self._first_new_arrival(row)):
                waits[row.number] = Wait(tuple(sorted(hospitals)), began_at + self.policy.spec.generations.max_wait)
        return waits

    def _awaited_hospitals(self, row: TableRow) -> set[str]:
        """Return the expected members that owe a vector. One that has withdrawn does not."""
        if row.number == 0:
            return self.missing_members - {vector.spec.hospital for vector in self.table.vectors}
        trained = self.table.generations[row.number - 1].merged
        expected = self._members.intersection(self.policy.spec.expected_members or ())
        owing = (name for name in expected if name in trained and self._purpose(name, row))
        return {name for name in owing if not self.decline_cause(name, row.number)}

    @cached_property
    def missing_members(self) -> set[str]:
        """The expected members without a vector, apart from guests and those that are known to only evaluate."""
        missing = set(self.policy.spec.expected_members or ())
        missing -= {vector.spec.hospital for vector in self.table.vectors.oldest_first}
        missing -= {hospital for hospital, agent in self.admission.agents.items() if agent.is_guest}
        for version in self.table.versions.values():
            missing -= {guest.hospital for guest in version.spec.guests}
            if version.status.evaluation:
                missing -= version.status.evaluation.hospitals.keys()
        return missing

    def _first_new_arrival(self, row: TableRow) -> datetime | None:
        """Return when the first vector arrived since a generation was last used: retrained from, or else released."""
        table = self.table
        used_names = table.released_names
        if row.number < table.last_generation:
            starts = {vector.spec.start for vector in table.in_generation(table.vectors, row.number + 1)}
            used_names = frozenset(name for start in starts if start for name in table.versions[start].vector_names)
        return self._first_arrival_since(row, used_names)

    def _first_arrival_since(self, row: TableRow, used_names: frozenset[str]) -> datetime | None:
        """Return when a generation's first vector arrived after the named ones, apart from spare top-ups."""
        vectors = self.table.in_generation(self.table.vectors.oldest_first, row.number)
        used_at = max((vector.arrived_at for vector in vectors if vector.name in used_names), default=UNIX_EPOCH)
        arrivals = (
            vector.arrived_at
            for vector in vectors
            if vector.name not in used_names and vector.arrived_at >= used_at and vector.spec.hospital not in row.spare
        )
        return min(arrivals, default=None)
