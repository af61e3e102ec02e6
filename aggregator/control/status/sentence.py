"""The sentence in a policy's `status.waitingFor`. Every hospital can read it."""

import re
from collections.abc import Collection
from datetime import datetime

from aggregator.control.planning.policy_state import PolicyState
from aggregator.control.planning.steps import retraining_limit
from aggregator.control.planning.update_start import next_update
from aggregator.resources.update import Outcome, StepName, UpdateStatus
from aggregator.resources.version import SERVED
from datavector.utils.console import format_count, format_list

MAX_LENGTH = 120
TIME_FORMAT = "%-d %b %H:%M UTC"
WITHOUT_LAST_CLAUSE = re.compile(r"(.+)(?:[;.] |, as |, which )")
WORK = {StepName.COLLECTING: "uploaded", StepName.RETRAINING: "retrained", StepName.EVALUATING: "evaluated"}


def fit(sentence: str) -> str:
    """Cut a sentence to MAX_LENGTH, by clauses if possible. Only one that quotes a condition can be longer."""
    while len(sentence) > MAX_LENGTH and (shorter := WITHOUT_LAST_CLAUSE.match(sentence)):
        sentence = shorter[1]
    return sentence if len(sentence) <= MAX_LENGTH else f"{sentence[: MAX_LENGTH - 3]}..."


def describe_restore(awaited: Collection[str]) -> str:
    return _naming("after a restore, models are withheld until the agents of {} connect", awaited) if awaited else ""


def describe_progress(state: PolicyState, now: datetime) -> str:
    """Say what a policy is doing that has nothing in its way."""
    update = state.update
    if state.policy.spec.suspend:
        return "suspended: set suspend to false to resume"
    if now < state.replay_grace_until:
        return f"after an outage, hospitals have until {state.replay_grace_until:{TIME_FORMAT}} to replay withdrawals"
    if merge := state.by_name.get(update.pending_version if update else None):
        return f"Merging: {merge.name} " + (
            f"is stuck: {merge.status.message}" if merge.has_trouble else "is being built"
        )
    if update and update.is_running:
        return _describe_step(state, update, now)
    if update and update.outcome is Outcome.FAILED and (failed := state.by_name.get(update.failed_version)):
        return f"{failed.name} failed: {failed.status.message}"
    if state.newest_merge is None:
        start = "Collecting: no vector yet" + (" for the new base model" if state.merges else "")
        trainers = [name for name in state.members if not state.agent(name).training_refusal]
        if trainers and (state.merges or state.policy.spec.expected_members):
            return _naming(f"{start}; waiting for {{}}", trainers)
        return f"{start}; waiting for {format_count(state.policy.spec.trigger.min_hospitals, 'hospital')}"
    if held := state.held_at_gate:
        return f"{held[-1].name} is not served: {held[-1].condition(SERVED).message}"
    due = next_update(state, now)
    wait = f"; new data wait until {due.not_before:{TIME_FORMAT}}" if due.reason and due.not_before else ""
    if state.served is None:
        return "no model is served"
    return f"{state.served.name} is served{', as it is pinned' if state.served.pin_source else ''}{wait}"


def _describe_step(state: PolicyState, update: UpdateStatus, now: datetime) -> str:
    delivered = len(update.delivered or ())
    awaited = update.awaited_hospitals or ()
    missing = update.missing_vectors or 0
    request = state.policy.status.training
    start = f"{update.step}: {delivered} of {delivered + max(len(awaited), missing)} have {WORK[update.step]}"
    deadline = f"{update.waits_until:{TIME_FORMAT}}" if update.waits_until and now < update.waits_until else ""
    if not deadline and update.step is StepName.RETRAINING:
        deadline = f"{retraining_limit(state, update, now):{TIME_FORMAT}}"
    if request and request.candidates and not (awaited and deadline):
        share = f"{request.top_ups} of " if request.top_ups < len(request.candidates) else ""
        return _naming(f"{start}; waiting for a cohort: {share}{{}} must train again", request.candidates)
    if awaited:
        return _naming(f"{start}; waiting for {{}}" + (f" until {deadline}" if deadline else ""), awaited)
    if request and (willing := request.hospitals.keys() - (update.declined or {})):
        return _naming(f"{start}; waiting for any of {{}}", willing)
    if not missing:
        return f"{start}; merging at {deadline} unless more arrive" if deadline else start
    cause = ", as a vector is quarantined" if state.vectors.quarantined else ""
    if len(state.first_vectors) >= state.policy.spec.trigger.min_hospitals:
        return f"{start}; waiting for a cohort{cause or ', and no other hospital accepts top-ups'}"
    sentence = f"{start}; waiting for {format_count(missing, 'more hospital')}"
    if update.declined:
        return _naming(f"{sentence}; declined by {{}}", update.declined)
    return sentence + (cause or " to join")


def _naming(template: str, hospitals: Collection[str]) -> str:
    """Fill in as many of the hospitals' names as fit, or else their number."""
    names = sorted(hospitals)
    sentences = (template.format(format_list(names, limit)) for limit in range(min(len(names), 10), 0, -1))
    fitting = (sentence for sentence in sentences if len(sentence) <= MAX_LENGTH)
    return next(fitting, template.format(format_count(len(names), "hospital")))
