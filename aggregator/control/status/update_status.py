"""What a policy's status says about its update: the step, who is asked for what, and what waits for the next one.

Tests: tests/aggregator/control/planning/test_updates.py, tests/aggregator/control/planning/test_timing.py.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterable, Iterator
from datetime import datetime

from aggregator.control.planning.erasures import awaited_followers
from aggregator.control.planning.founding import FOUNDERS_WAIT
from aggregator.control.planning.policy_state import PolicyState
from aggregator.control.planning.trainings import Purpose
from aggregator.control.planning.update_steps import current_step
from aggregator.resources.update import StepName
from datavector.utils.console import format_list
from datavector.wire.causes import Cause

MAX_NAMES_IN_MESSAGE = 20
TIME_FORMAT = "%Y-%m-%d %H:%M:%SZ"
STEP_ACTIVITIES = {
    StepName.COLLECTING: "collecting first vectors",
    StepName.RETRAINING: "retraining",
    StepName.HEAD: "fitting the final head",
    StepName.THRESHOLDS: "choosing thresholds",
}
TRAINING_MESSAGES = {
    Purpose.EMPTY_SLOT: "asked to retrain for generation {generation}: {names}",
    Purpose.STALE_START: "asked to repeat generation {generation}: {names}, as their parent models lack newer vectors",
    Purpose.WITHHELD: "asked for new vectors: {names}, as the old ones would reveal {revealed}",
    Purpose.LOST_TOP_UP: "asked for new vectors: {names}, as the files of the old ones are lost",
    Purpose.TOP_UP: "asked for a top-up of generation {generation}, as far as the cohort needs one: any of {names}",
}


def describe_update(state: PolicyState, now: datetime) -> list[str]:
    """Return clauses on the update's step, the next update and failing agents. The first model's steps need none."""
    update = state.admission.update
    if update is None or state.spec_error:
        return []
    clauses = []
    step = current_step(state, now)
    waiting = () if update.is_open else state.hospitals_awaiting_update
    if step and (update.replaces_final_model or waiting):
        wait = (
            f", and waits until {step.until:{TIME_FORMAT}} for {format_names(step.hospitals)}" if step.hospitals else ""
        )
        clauses.append(f"update {update.number} is {STEP_ACTIVITIES[step.name]}{wait}")
    not_before = state.next_start.not_before(now)
    if waiting or not_before:
        when = f"at {not_before:{TIME_FORMAT}}" if not_before else "when this one has ended"
        inputs = f", with the waiting uploads of {format_names(waiting)}" if waiting else ""
        clauses.append(f"the next update can begin {when}{inputs}")
    failures = {name: agent.failure for name, agent in state.agents.items() if name in state.admission.members}
    if failing := [f"{name} ({cause})" for name, cause in failures.items() if cause]:
        clauses.append(f"trying again after a failure: {format_names(failing)}")
    return [*clauses, *_describe_erasures(state, now)]


def _describe_erasures(state: PolicyState, now: datetime) -> Iterator[str]:
    """Say whose erasure waits, and for whom."""
    admission = state.admission
    for hospital, listed in sorted(admission.admitted_erasures.items()):
        if hospital in admission.unreplaced_erasures:
            step = current_step(state, now)
            plan = state.training_plan
            awaited = set(step.hospitals if step else ()).union(*(plan.trainers(row.number, now) for row in plan.rows))
            wait = format_names(awaited) if awaited else "a model without its old vectors to be served"
        elif followers := awaited_followers(listed, state.policy, state.versions, state.agents, now):
            wait = f"{format_names(followers)} to move on to the new model"
        else:
            wait = "its agent to withdraw the old vectors"
        yield f"the erasure of {hospital} waits for {wait}"
    for hospital in sorted(admission.deferred_erasures):
        yield f"the erasure of {hospital} waits for that of {format_names(admission.unreplaced_erasures)}"


def describe_trainings(state: PolicyState, now: datetime) -> list[str]:
    """Return clauses that say for whom the policy waits, who is asked for which training and why, and who declines."""
    plan = state.training_plan
    clauses = [
        f"generation {number} waits until {format_deadline(wait.until)} "
        f"for the expected members {format_names(wait.hospitals)}{'' if number else how_to_go_on(state, now)}"
        for number, wait in plan.waits(now).items()
    ]
    requests = [*plan.requests(now).items()]
    if cohort := plan.open_cohort(now):
        busy = {name for name, request in requests if request.generation <= cohort.request.generation}
        requests += [(name, cohort.request) for name in cohort.candidates - busy]
    asked = defaultdict[tuple[int, Purpose], list[str]](list)
    declined = defaultdict[str, list[str]](list)
    for hospital, request in requests:
        if cause := plan.decline_cause(hospital, request.generation):
            training = "a top-up of generation" if request.purpose is Purpose.TOP_UP else "generation"
            declined[f"{training} {request.generation}"].append(f"{hospital} ({cause})")
        else:
            asked[request.generation, request.purpose].append(hospital)
    revealed = "a withdrawn vector" if state.table.vectors.withdrawn_digests else "a single hospital's vector"
    for (generation, purpose), names in asked.items():
        template = TRAINING_MESSAGES[purpose]
        clauses.append(template.format(generation=generation, names=format_names(names), revealed=revealed))
    return clauses + [f"declined to train {training}: {format_names(names)}" for training, names in declined.items()]


def how_to_go_on(state: PolicyState, now: datetime) -> str:
    """Return the remark that follows a wait for founders; empty if the others could not go on without them."""
    is_waiting = state.training_plan.awaits_founders(now)
    has_enough = len(state.hospitals) >= state.policy.spec.trigger.min_hospitals
    return " (to go on now, list only the others in expectedMembers)" if is_waiting and has_enough else ""


def describe_declined_evaluations(state: PolicyState) -> Iterator[str]:
    """Name the agents that will not evaluate the newest version, with their settings."""
    if version := state.version_to_evaluate:
        hospitals = {*version.hospitals, *state.admission.present} & state.agents.keys()
        hospitals -= state.evaluators.get(version.name, frozenset())
        causes = {name: state.agents[name].evaluation_decline_cause(version.name) for name in hospitals}
        # Every hospital can read the status, and need not learn who has withdrawn.
        if names := [f"{name} ({cause})" for name, cause in causes.items() if cause not in ("", Cause.WITHDRAWAL)]:
            yield f"declined to evaluate {version.name}: {format_names(names)}"


def format_deadline(until: datetime | None) -> str:
    """Format the end of a wait for hospitals. Only the wait for founders can lack a date."""
    return f"{until:{TIME_FORMAT}}" if until else f"{FOUNDERS_WAIT.days} days after the first merge"


def format_names(hospitals: Iterable[str]) -> str:
    return format_list(sorted(hospitals), MAX_NAMES_IN_MESSAGE)
