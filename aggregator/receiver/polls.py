"""What a polling agent is told: whether to send new images, what to train, and what to evaluate.

Nothing here reads a file or a clock, so that simulations ask the same code as real agents.

Tests: tests/aggregator/control/planning/test_updates.py, tests/aggregator/receiver/test_generations.py.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import replace
from datetime import datetime
from typing import NamedTuple

from aggregator.control.planning.policy_state import PolicyState
from aggregator.control.planning.trainings import TrainingRequest
from aggregator.receiver.training_requests import RetrainingCoordinator
from aggregator.resources.version import ModelVersion, newest_served
from aggregator.store.updates import AgentStatus, Stage
from datavector.wire.causes import Cause, read_cause
from datavector.wire.names import PollRequest
from datavector.wire.v1.exchange_pb2 import NextUpdate


class PollAnswer(NamedTuple):
    """The agent's status, which the caller records, and the training that it is asked for."""

    status: AgentStatus
    training: TrainingRequest | None


def answer_poll(
    hospital: str, poll: PollRequest, state: PolicyState, coordinator: RetrainingCoordinator, now: datetime
) -> PollAnswer:
    """Take note of a poll, and choose a training. The last member to answer can be asked for a top-up at once."""
    status = _status_after_poll(state.agents.get(hospital, AgentStatus()), poll, state)
    if poll.only_looks:
        return PollAnswer(status, None)
    if status != state.agents.get(hospital) and not _must_retrain_first(hospital, state, now):
        state = replace(state, agents={**state.agents, hospital: status})
    return PollAnswer(status, coordinator.request_for(hospital, state, now))


def version_to_offer(state: PolicyState, is_due: Callable[[ModelVersion], bool]) -> ModelVersion | None:
    """Return the newest version, or else the served one, if a hospital has yet to evaluate it.

    The release gate compares the two at the hospitals that have evaluated both.
    """
    candidates = (state.version_to_evaluate, newest_served(state.versions))
    return next((version for version in candidates if version and is_due(version)), None)


def status_after_evaluation(status: AgentStatus, version: str, decline_cause: str = "") -> AgentStatus:
    changes = {"last_evaluated": version, "version_refusal": read_cause(decline_cause), "evaluation_refusal": ""}
    return status.model_copy(update=changes)


def status_after_withdrawal(status: AgentStatus) -> AgentStatus:
    return status.model_copy(update={"evaluation_refusal": Cause.WITHDRAWAL.value})


def next_update(hospital: str, state: PolicyState, now: datetime) -> NextUpdate:
    """Say when a hospital's next first vector is wanted."""
    update = state.admission.update
    message = NextUpdate(is_paced=bool(state.policy.spec.trigger.min_interval_seconds))
    if update:
        message.number = update.number
        message.new_images_wait = _new_images_wait(hospital, state, now)
        if not_before := state.next_start.not_before(now):
            message.not_before = int(not_before.timestamp())
    return message


def _new_images_wait(hospital: str, state: PolicyState, now: datetime) -> bool:
    """Whether a hospital should keep to the images of its last first vector.

    One that has missed the collection need not: its vector then waits for the next update, which it may miss too.
    """
    admission = state.admission
    if admission.stage is Stage.MERGING:
        has_min_interval = bool(state.policy.spec.trigger.min_interval_seconds) and admission.has_final_model
        is_held = has_min_interval or state.training_plan.uploads_in_vain(hospital, now)
        return is_held and hospital in state.table.generations[0].waiting
    if hospital not in admission.members | admission.with_new_data or state.training_plan.takes_corrections(now):
        return False
    if admission.update and admission.update.failed_version:  # the remedy may be a corrected vector
        return hospital in admission.with_new_data
    if _must_retrain_first(hospital, state, now):
        return True
    if admission.stage is Stage.COLLECTING:
        return hospital in admission.uploaders
    is_idle = admission.stage is Stage.ENDED and state.next_start.not_before(now) is None
    has_missed = hospital in admission.unanswered and not (admission.update and admission.update.is_repair)
    return not (is_idle or has_missed)


def _must_retrain_first(hospital: str, state: PolicyState, now: datetime) -> bool:
    """Whether a hospital is asked to retrain on images that are only in generation 0. Newer ones would prevent that."""
    plan = state.training_plan
    request = plan.requests(now).get(hospital) if hospital in plan.unretrained else None
    return request is not None and request.generation > 0 and not plan.decline_cause(hospital, request.generation)


def _status_after_poll(status: AgentStatus, poll: PollRequest, state: PolicyState) -> AgentStatus:
    limits = poll.limits
    in_use = {poll.serves} if poll.HasField("serves") else {*poll.held}
    changes: dict[str, object] = {
        "retraining_refusal": read_cause(limits.retraining_refusal) or ("its settings" if poll.only_looks else ""),
        "max_generation": limits.max_generation if poll.HasField("limits") else None,
        "evaluation_refusal": read_cause(limits.evaluation_refusal),
        "failure": read_cause(limits.failure),
        "releases": tuple(sorted({version.name for version in state.versions} & in_use)),
    }
    is_standing_by = status.evaluation_refusal == Cause.WITHDRAWAL and not poll.HasField("limits")
    if is_standing_by:
        del changes["evaluation_refusal"]
    if update := state.admission.update:
        changes["connected"] = update.number
        if update.is_open and (not poll.HasField("images_read_for") or poll.images_read_for == update.number):
            changes["answered"] = update.number
    return status.model_copy(update=changes)
