"""Withdraws the uploads that an erasure lists: once nobody needs them, and at its deadline in any case.

The loop calls `withdraw_due_erasures` first in each round, and a training after each epoch. The replacement needs no
code here: a listed vector is of no use to `image_choice`, so the agent trains another.

Tests: tests/agent/participant/test_erasure.py, tests/agent/histories/test_erasure_histories.py.
"""

from __future__ import annotations

import json
import logging
from collections.abc import Set
from contextlib import suppress
from datetime import datetime, timedelta

from agent.identity import SentVector, find_unlisted, has_results_of_former_name, record_withdrawn
from agent.releases.personalised_folder import PersonalisedFolder
from agent.releases.revocation import end_models
from agent.runtime import Agent
from agent.state_folder import StateFolder
from agent.transport.erasure_request import ErasureRequest, open_erasures, read_erasures, unconfirmed_erasures
from agent.transport.withdrawal_replay import DAY
from datavector.errors import ArtifactError, DiskFull, InternalError, Refused, TryAgain, Unreachable
from datavector.utils.clock import utc_now
from datavector.utils.fs import write_json
from datavector.wire.v1.exchange_pb2 import WithdrawReply

logger = logging.getLogger(__name__)

RETRYABLE_ERRORS = (ArtifactError, DiskFull, InternalError, Refused, TryAgain, Unreachable)  # a later call may succeed
ASSUMED_GAP_SECONDS = 7 * DAY  # between runs with --once, if there has been none
RECENT_SECONDS = 60 * DAY
HANDOVER_SECONDS = 120.0  # for servers to fetch and load the replacement, before the old model is revoked
WARNING_PERIOD = timedelta(days=3)  # before a withdrawal that would take the clients' model away
MIN_REFIT_PERIOD = timedelta(days=1)  # a personalised model has this long to be replaced, whatever the deadline
LOSS = "clients may be without a model until its replacement is built"


def expect_next_run(state: StateFolder) -> timedelta:
    """Record a run with --once, and return by when the next is expected: the longest recent gap, plus a day."""
    now = utc_now().timestamp()
    try:
        runs = [float(run) for run in json.loads(state.runs.read_bytes())]
    except (OSError, ValueError, TypeError):
        runs = []
    gaps = [(start, end) for start, end in zip(runs, [*runs[1:], now], strict=False) if end > now - RECENT_SECONDS]
    with suppress(DiskFull, OSError):  # the next run then sees a longer gap
        write_json(state.runs, [*(start for start, _ in gaps), now])
    return timedelta(seconds=max((end - start for start, end in gaps), default=ASSUMED_GAP_SECONDS) + DAY)


def withdraw_due_erasures(agent: Agent, needed: Set[SentVector] | None = None) -> None:
    """Withdraw what is due, with one attempt to tell the aggregator, and warn of what will soon be. It reads no image.

    Args:
        needed: the vectors that the aggregator's last poll has called needed; None if it has not said.
    """
    ledger = agent.state.ledger
    for request in open_erasures(ledger):
        time_left = request.deadline - utc_now()
        if needed is not None and needed.isdisjoint(request.vectors):
            seconds = min(HANDOVER_SECONDS, max(time_left.total_seconds(), 0))
            logger.info("%s: withdrawing its uploads in %.0f s, as no model that is in use has them", request, seconds)
            if seconds and agent.stop.wait(seconds):
                continue  # the next run does it
        elif time_left <= timedelta(0):
            logger.warning("%s: withdrawing its uploads, as the deadline has come; %s", request, LOSS)
        elif time_left < agent.next_run_within:
            logger.warning("%s: withdrawing its uploads now, as the next run may miss the deadline; %s", request, LOSS)
        else:
            if time_left < max(2 * agent.next_run_within, WARNING_PERIOD):
                date = f"{request.deadline:%Y-%m-%d %H:%M}Z"
                message = f"{request} is due by {date}, and {LOSS}; ask the aggregator's team who is missing"
                agent.status.update(str(request), message, logging.WARNING)
            continue
        begin_withdrawal(agent.state, request)
    if _unconfirmed(agent.state):
        with agent.client.single_attempts():
            repeat_withdrawals(agent)
    _erase_overdue_models(agent.state)


def _erase_overdue_models(state: StateFolder) -> None:
    """Stop serving a personalised model whose refit has missed the deadline. `patient erase` deletes `last_fit`."""
    for request in () if state.last_fit.exists() else read_erasures(state.ledger):
        if utc_now() > max(request.deadline, datetime.fromisoformat(request.requested) + MIN_REFIT_PERIOD):
            PersonalisedFolder(state.personalised).erase_models(request.models, f"the deadline of {request} has come")


def begin_withdrawal(state: StateFolder, request: ErasureRequest) -> None:
    """Record that a request's uploads are withdrawn, and end the models here that have them."""
    if not request.withdrawn:
        request.record_withdrawal(state.ledger)
    end_models(state)


def repeat_withdrawals(agent: Agent) -> None:
    """Send all withdrawals if that is due, as the aggregator may lack them. Log a changed outcome."""
    pending = _unconfirmed(agent.state)  # before the call: `patient erase` may add to the ledger meanwhile
    agent.withdrawal_replay.schedule_for({request.name for request in pending})
    subject = "this hospital's " + ("list of withdrawals" if agent.withdrawal_replay.is_requested else "withdrawal")
    try:
        if reply := agent.withdrawal_replay.replay_if_due(agent.client):
            agent.status.update("withdrawal", f"the aggregator has confirmed {subject}")
            for request in pending:
                obstacle = confirm(agent, request, reply)
                message = obstacle or f"{request}: the aggregator has withdrawn its uploads"
                agent.status.update(str(request), message, logging.ERROR if obstacle else logging.INFO)
    except (*RETRYABLE_ERRORS, OSError) as error:
        message = f"the aggregator did not accept {subject}, which will be sent again: {error}"
        agent.status.update("withdrawal", message, logging.WARNING)


def confirm(agent: Agent, request: ErasureRequest, reply: WithdrawReply) -> str:
    """Record the aggregator's confirmation if a replay's reply covers all that a request lists. Else return why not."""
    state = agent.state
    end_models(state, reply.revoked_versions)
    remedy = "the erasure is NOT confirmed; run `datavector withdraw`"
    if any(pending.name == request.name and not pending.is_answered for pending in _unconfirmed(state)):
        return f"{request}: the aggregator's last bundle is older than its withdrawal; carry the next one"
    if has_other_name(state, agent.client.hospital, request, reply):
        return f"{request}: some listed uploads were sent under another name of this hospital, so {remedy}"
    record_withdrawn(state, agent.client.hospital, reply.vectors)
    request.record_confirmation(state.ledger, reply.revoked_versions)
    return ""


def confirm_all(agent: Agent, reply: WithdrawReply) -> None:
    """Finish the requests with the reply to `withdraw`, which covers all uploads under this name."""
    for request in unconfirmed_erasures(agent.state.ledger):
        if not has_other_name(agent.state, agent.client.hospital, request, reply):
            begin_withdrawal(agent.state, request)
            request.record_confirmation(agent.state.ledger, reply.revoked_versions)


def has_other_name(state: StateFolder, hospital: str, request: ErasureRequest, reply: WithdrawReply) -> bool:
    """Whether a listed upload was sent under another name. A withdrawal then succeeds, but leaves it in force."""
    has_other_vector = not find_unlisted(state, hospital, reply.vectors).isdisjoint(request.vectors)
    return has_other_vector or has_results_of_former_name(state, hospital, request.results)


def _unconfirmed(state: StateFolder) -> list[ErasureRequest]:
    return [request for request in unconfirmed_erasures(state.ledger) if request.withdrawn]
