"""The three steps of an update: whom each awaits, until when, what it asks for, and what it would merge.

A member is awaited until it delivers, declines, has nothing new, is quarantined or has withdrawn. A step has *enough*
if its merge would have `minHospitals` and a cohort; evaluating, if that many contributors have sent results, or none is
awaited. Between updates, only lost top-ups are asked for.

An erasure revokes the served model at its deadline, so it gives each step a last date: see `ERASURE_CALENDAR`.

Tests: tests/aggregator/control/planning/test_updates.py.
"""

from collections.abc import Callable, Collection, Iterable, Mapping
from dataclasses import dataclass
from datetime import datetime, timedelta

from aggregator.control.planning.cohorts import is_repetition, missing_from_cohort, with_new_vector
from aggregator.control.planning.merges import first_slots, new_version, retrained_slots, with_new_data
from aggregator.control.planning.policy_state import PolicyState
from aggregator.control.planning.vector_index import by_hospital
from aggregator.resources.common import discard_future
from aggregator.resources.update import Outcome, StepName, TrainingRequest, UpdateReason, UpdateStatus
from aggregator.resources.vector import DataVector, last_sequence
from aggregator.resources.version import ModelVersion, Phase

FIRST_MODEL_WAIT = timedelta(days=10)  # members often start on different days
MAX_WAIT_FOR_ENOUGH = timedelta(days=35)  # some hospitals connect only once a month
# The share of an erasure's period by which each step ends. Of 28 days, each gets over a week, as some hospitals connect
# only weekly. The rest is for servers to switch to the new model.
ERASURE_CALENDAR = {StepName.COLLECTING: 1 / 3, StepName.RETRAINING: 2 / 3, StepName.EVALUATING: 0.95}


@dataclass(frozen=True)
class Step:
    """A step at one moment.

    Attributes:
        update: The update, with this step's progress.
        is_over: Whether the step ends now.
        merge: The version in which it ends. None if it ends without one.
    """

    update: UpdateStatus
    is_over: bool
    merge: ModelVersion | None = None
    request: TrainingRequest | None = None


def collect(state: PolicyState, update: UpdateStatus, now: datetime) -> Step:
    """Collect first vectors."""
    spec = state.policy.spec
    slots = first_slots(state)
    merge = _merge(state, slots)
    missing_hospitals = max(spec.trigger.min_hospitals - len(slots), 0)
    missing = max(missing_hospitals, missing_from_cohort(state, merge))

    delivered = with_new_data(state, state.newest_merge)
    delivered.update(name for name, vector in state.first_vectors.items() if vector.arrived_at >= update.started_at)
    # A hospital without a vector has everything to send, whatever its agent says: it may have another base model.
    has_nothing_new = {name for name in slots if state.agent(name).answered == update.number}
    missed = slots.keys() - delivered - has_nothing_new
    update = _awaiting(state, update, delivered, lambda name: state.agent(name).training_refusal, has_nothing_new)
    update = update.changed(missing_vectors=missing or None, missed_collection=_listed(missed))
    update = _with_collecting_deadline(state, update, now)
    is_triggered = update.reason is UpdateReason.FIRST_MODEL and not spec.expected_members
    if is_triggered:  # nobody knows yet who else will come
        update = update.changed(awaited_hospitals=None)

    is_late = update.waits_until is not None and now >= update.waits_until
    is_over = not missing and (is_late or not (update.awaited_hospitals or is_triggered))
    # Hospitals that have yet to join will bring new vectors anyway.
    return Step(update, is_over, merge, _top_up_request(state, update, merge, missing - missing_hospitals, now))


def retrain(state: PolicyState, update: UpdateStatus, now: datetime) -> Step:
    """Have the hospitals in the update's newest merge train again, starting from it."""
    parent = state.by_name[update.version]
    generation = parent.spec.generation + 1
    slots = retrained_slots(state, parent)
    merge = _merge(state, slots, parent)
    min_hospitals = state.policy.spec.trigger.min_hospitals
    missing = max(min_hospitals - len(slots), missing_from_cohort(state, merge))

    new = with_new_vector(state, merge.added_inputs) if merge else set()
    counted = slots.keys() if merge and is_repetition(state, merge) else new
    delivered = {name for name in counted if slots[name].spec.start == parent.name}
    asked = set(parent.hospitals) - delivered - _quarantined(state, update)

    def decline_cause(hospital: str) -> str:
        return state.agent(hospital).training_decline_cause(generation)

    update = _awaiting(state, update, delivered, decline_cause, state.members.difference(parent.hospitals))
    deadline = _deadline(state, update, now)
    request = TrainingRequest(generation=generation, start=parent.name, hospitals=_sequences(state, asked))
    if not missing:
        is_over = now >= deadline or not update.awaited_hospitals
        return Step(update.changed(missing_vectors=None, waits_until=deadline), is_over, merge, request)

    willing = {name for name in asked if not decline_cause(name)}
    can_get_enough = len(willing | slots.keys()) >= min_hospitals and len(willing | new) >= state.cohort_size
    is_skipped = not can_get_enough or now >= retraining_limit(state, update, now)
    return Step(update.changed(missing_vectors=missing, waits_until=deadline), is_skipped, None, request)


def evaluate(state: PolicyState, update: UpdateStatus, now: datetime) -> Step:
    """Have the members evaluate the update's last model. Its contributors' results choose its thresholds for good."""
    model = state.by_name[update.version]
    version = model.name
    reported = {name for name, agent in state.agents.items() if agent.last_evaluated == version}
    delivered = state.evaluators.get(version, frozenset())
    update = _awaiting(
        state, update, delivered, lambda name: state.agent(name).evaluation_decline_cause(version), reported
    )
    contributors = set(model.hospitals)
    has_enough = state.has_enough_results(model)
    deadline = _deadline(state, update, now)
    # An agent that has never polled for this policy works for another one of the same base model.
    if not has_enough and contributors.intersection(update.awaited_hospitals or (), state.agents):
        deadline = max(deadline, discard_future(update.step_started_at, now) + MAX_WAIT_FOR_ENOUGH)
        if contributors & delivered:  # without any, the model would make no decisions, so haste gains nothing
            deadline = _in_time_for_erasures(state, update, deadline, now)
    return Step(update.changed(waits_until=deadline), is_over=now >= deadline or not update.awaited_hospitals)


def request_between_updates(state: PolicyState) -> TrainingRequest | None:
    """Keep asking the hospitals that a lost top-up has left without a first vector, so that they can join again."""
    left_out = _with_lost_top_up(state).difference(state.first_vectors, state.withdrawn_hospitals)
    if state.is_paused or not left_out:
        return None
    return TrainingRequest(generation=0, hospitals=_sequences(state, left_out))


def retraining_limit(state: PolicyState, update: UpdateStatus, now: datetime) -> datetime:
    """Return when a retraining that still lacks enough is skipped."""
    return _in_time_for_erasures(state, update, discard_future(update.step_started_at, now) + MAX_WAIT_FOR_ENOUGH, now)


def top_up_hospitals(state: PolicyState) -> set[str]:
    """Return the hospitals that would train a top-up. An agent's limit on generations treats it as a retraining."""
    return {name for name in state.first_vectors if not state.agent(name).training_decline_cause(1)}


def keeping_images(state: PolicyState, is_interval_running: bool) -> set[str]:
    """Return the hospitals that should leave new images for the next update, so that none trains in vain."""
    update = state.update
    if update is None:
        return set()
    waiting = with_new_data(state, state.newest_merge)
    if update.step is StepName.COLLECTING and not update.pending_version:
        # Until there is a model, collecting can take weeks, and hospitals are still putting their data in order.
        takes_more = not (state.finished_model or state.policy.spec.trigger.min_interval_seconds)
        return set() if takes_more else waiting
    if update.outcome is Outcome.FAILED:  # the remedy may be a corrected vector
        return set()
    if not (update.is_running or is_interval_running):
        return waiting
    # A hospital that has missed the collection may miss the next one too, so it uploads when it can. But an update is
    # about fixed images, so a retraining comes first.
    request = state.policy.status.training
    asked = request.hospitals if request else {}
    retraining = {
        name for name in asked if request and not state.agent(name).training_decline_cause(request.generation)
    }
    may_upload = set(update.missed_collection or ()) - retraining - waiting
    return state.first_vectors.keys() - may_upload


def _awaiting(
    state: PolicyState,
    update: UpdateStatus,
    delivered: Collection[str],
    decline_cause: Callable[[str], str],
    with_nothing_to_send: Collection[str],
) -> UpdateStatus:
    """Return the update with the hospitals that have delivered, and the members that decline or are awaited."""
    owing = state.members.difference(delivered)
    declined = {name: cause for name in sorted(owing) if (cause := decline_cause(name))}
    awaited = owing.difference(declined, with_nothing_to_send, _quarantined(state, update))
    return update.changed(delivered=_listed(delivered), declined=declined or None, awaited_hospitals=_listed(awaited))


def _quarantined(state: PolicyState, update: UpdateStatus) -> set[str]:
    """Return the hospitals whose first vector is quarantined, or a vector that they have retrained in this update."""
    return {
        vector.spec.hospital
        for vector in state.vectors.quarantined
        if not vector.spec.start or (vector.spec.start in state.by_name and vector.arrived_at >= update.started_at)
    }


def _deadline(state: PolicyState, update: UpdateStatus, now: datetime) -> datetime:
    """Return when a step that has enough stops waiting for members."""
    deadline = discard_future(update.step_started_at, now) + state.policy.spec.generations.max_wait
    return _in_time_for_erasures(state, update, deadline, now)


def _in_time_for_erasures(state: PolicyState, update: UpdateStatus, end: datetime, now: datetime) -> datetime:
    """Bring a step's `end` forward, for the erasures that will revoke the newest passed model or the update's own."""
    merge = state.by_name.get(update.version)
    for erasure in state.erasures:
        if now >= erasure.deadline:
            continue
        period = erasure.deadline - erasure.requested_at
        if merge and erasure.is_in(merge):  # another whole update has to follow this one
            end = min(end, erasure.requested_at + period * ERASURE_CALENDAR[StepName.COLLECTING])
        elif state.newest_passed and erasure.is_in(state.newest_passed):
            end = min(end, erasure.requested_at + period * ERASURE_CALENDAR[update.step])
    return end


def _with_collecting_deadline(state: PolicyState, update: UpdateStatus, now: datetime) -> UpdateStatus:
    """Set the deadline of collecting. For a first model it counts from when the step has enough."""
    spec = state.policy.spec
    if update.reason is not UpdateReason.FIRST_MODEL:
        has_lost_model = not state.served and state.merges and state.merges[-1].status.phase is not Phase.READY
        return update.changed(waits_until=update.step_started_at if has_lost_model else _deadline(state, update, now))
    if update.missing_vectors and not (spec.expected_members and update.enough_at):
        return update.changed(enough_at=None, waits_until=None)
    enough_at = discard_future(update.enough_at or now, now)
    if spec.expected_members:
        deadline = enough_at + max(FIRST_MODEL_WAIT, spec.generations.max_wait)
    else:
        last_arrival = max(discard_future(vector.arrived_at, now) for vector in state.first_vectors.values())
        quiet_at = last_arrival + timedelta(seconds=spec.trigger.quiet_period_seconds)
        deadline = min(quiet_at, enough_at + timedelta(seconds=spec.trigger.max_wait_seconds))
    return update.changed(enough_at=enough_at, waits_until=deadline)


def _top_up_request(
    state: PolicyState, update: UpdateStatus, merge: ModelVersion | None, top_ups: int, now: datetime
) -> TrainingRequest | None:
    """Ask for the top-ups that the cohort lacks, once waiting for members' new data cannot make them needless."""
    if state.is_paused:
        return None
    lost = _with_lost_top_up(state)
    candidates = set[str]()
    if merge and top_ups > 0:
        candidates = top_up_hospitals(state) - with_new_vector(state, merge.added_inputs) - _quarantined(state, update)
        awaited = update.awaited_hospitals
        if awaited and update.waits_until and now < update.waits_until:
            candidates = candidates.intersection(awaited if len(awaited) <= top_ups else ())
    if not (lost or candidates):
        return None
    return TrainingRequest(
        generation=0,
        hospitals=_sequences(state, lost),
        candidates=_sequences(state, candidates - lost),
        top_ups=max(top_ups, 0),
    )


def _with_lost_top_up(state: PolicyState) -> set[str]:
    """Return the hospitals whose top-up has no file. An agent keeps no copy of it, and so has to train it again."""
    newest = by_hospital(vector for vector in state.vectors.oldest_first if not vector.spec.start)
    return {name for name, vector in newest.items() if vector.spec.top_up_of and not vector.status.stored_at}


def _merge(
    state: PolicyState, slots: Mapping[str, DataVector], parent: ModelVersion | None = None
) -> ModelVersion | None:
    if not (slots and state.base):
        return None
    return new_version(state.policy, state.base, slots.values(), parent, state.versions)


def _sequences(state: PolicyState, hospitals: Iterable[str]) -> dict[str, int]:
    digest = state.base.digest if state.base else ""
    return {name: last_sequence(state.vectors, name, digest) for name in sorted(hospitals)}


def _listed(hospitals: Iterable[str]) -> tuple[str, ...] | None:
    return tuple(sorted(hospitals)) or None
