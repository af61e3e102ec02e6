"""Sends erasures to the aggregator, which keeps their deadlines, and follows its `Account` of them.

Each replay of withdrawals carries all requests, so a restored aggregator has them before it serves a model again. The
replacement needs no code here: a listed vector is of no use to `image_choice`, so the agent trains another.

Tests: tests/agent/participant/test_erasure.py, tests/histories/test_erasures.py.
"""

import logging
import math
from collections.abc import Sequence
from contextlib import suppress
from datetime import datetime, timedelta

from agent.catalogue_file import record_lost_uploads
from agent.identity import has_other_name, record_withdrawn
from agent.releases.personalised_folder import PersonalisedFolder
from agent.releases.revocation import end_models
from agent.runtime import Agent, policy_name
from agent.settings import AgentSettings
from agent.state_folder import StateFolder
from agent.transport.client import Client
from agent.transport.disclosure_ledger import EntryKind, Ledger
from agent.transport.erasure_request import ErasureRequest, read_erasures
from datavector.artifacts.vector import vector_name
from datavector.errors import (
    ArtifactError,
    DiskFull,
    InternalError,
    NotReady,
    OtherVersion,
    Refused,
    TryAgain,
    Unreachable,
    UnreadableData,
)
from datavector.utils.clock import utc_now
from datavector.utils.paths import exists
from datavector.wire.poll_reply import vector_keys
from datavector.wire.v1.exchange_pb2 import Account, Erasure, WithdrawReply

logger = logging.getLogger(__name__)

RETRYABLE_ERRORS = (ArtifactError, DiskFull, InternalError, Refused, TryAgain, Unreachable)  # a later call may succeed
MIN_REFIT_PERIOD = timedelta(days=1)  # a personalised model has this long to be replaced, whatever the deadline


def keep_deadlines(agent: Agent) -> None:
    """End the models here whose deadline has come, and try once to send what the aggregator has not confirmed."""
    state = agent.state
    for request in read_erasures(state.ledger):
        if utc_now() >= request.deadline and not request.confirmed:
            end_models(state)
        refit_deadline = max(request.deadline, datetime.fromisoformat(request.requested) + MIN_REFIT_PERIOD)
        if utc_now() > refit_deadline and not exists(state.last_fit):  # `patient erase` deletes that file
            PersonalisedFolder(state.personalised).delete_models(request.models, f"the deadline of {request} has come")
    pending = [request for request in read_erasures(state.ledger) if request.awaits_aggregator]
    agent.withdrawal_replay.schedule_for({(request.name, request.deadline, request.received) for request in pending})
    if pending:
        with agent.client.single_attempts():
            repeat_withdrawals(agent)


def repeat_withdrawals(agent: Agent) -> None:
    """Send all withdrawals and erasures if that is due, as the aggregator may lack them. Log a changed outcome."""
    replay = agent.withdrawal_replay
    subject = "this hospital's list of withdrawals and erasures"
    try:
        if replay.replay_if_due(lambda: send_withdrawals(agent, even_if_empty=replay.is_requested)):
            agent.status.update("withdrawal", f"the aggregator has confirmed {subject}")
    except (*RETRYABLE_ERRORS, OSError) as error:
        message = f"the aggregator did not accept {subject}, which will be sent again: {error}"
        agent.status.update("withdrawal", message, logging.WARNING)


def send_withdrawals(agent: Agent, *, even_if_empty: bool = False) -> WithdrawReply | None:
    """Send all withdrawals and erasures, and return the reply; None if there was nothing to send.

    Raises:
        OtherVersion: the aggregator has answered without knowing an erasure.
    """
    client, state = agent.client, agent.state
    if any(not (request.received or request.confirmed) for request in read_erasures(state.ledger)):
        catch_up(agent.settings, client)
    for _ in range(2):  # a reply can still add uploads that the ledger lacks
        reply = client.replay_withdrawals(erasure_messages(state.ledger), even_if_empty=even_if_empty)
        if reply is None or follow_account(state, client.hospital, reply.account):
            return reply
    raise OtherVersion(
        "the aggregator does not know this hospital's erasure", remedy="ask its team to upgrade it to this version"
    )


def erasure_messages(ledger: Ledger) -> list[Erasure]:
    return [request.to_message() for request in read_erasures(ledger)]


def catch_up(settings: AgentSettings, client: Client) -> Account:
    """Ask for the aggregator's account, follow it, and return it. It is empty if no offline bundle has brought one."""
    accounts = []
    with suppress(NotReady):
        accounts = [
            policy.account for policy in client.describe().policies if policy_name(settings) in ("", policy.name)
        ]
    account = accounts[0] if len(accounts) == 1 else Account()
    follow_account(StateFolder(settings.state), client.hospital, account)
    return account


def follow_account(state: StateFolder, hospital: str, account: Account) -> bool:
    """Record what the aggregator's account adds to the ledger, and return whether it has every request."""
    ledger = state.ledger
    bases = own_bases(ledger, account)
    if ledger.recover_withdrawals(account, bases):
        end_models(state)
    copies = {message.name: ErasureRequest.from_message(message, account.now) for message in account.erasures}
    # 1. Recover the requests that a restore has lost. The agent then uses no image until a person repeats them.
    recorded = {request.name for request in read_erasures(ledger)}
    recovered = [copy for name, copy in copies.items() if name not in recorded and copy.bases & bases]
    for copy in recovered:
        copy.record(ledger)
        copy.record_receipt(ledger, copy.agreed)
    # 2. Note each request's progress. Until the aggregator has one, it takes in the uploads that the ledger lacks.
    vectors, results = unknown_uploads(ledger, account)
    is_complete = True
    for request in read_erasures(ledger):
        if not request.received:
            request.extend(ledger, bases=bases)
        if not (request.received or request.confirmed):
            request.extend(ledger, vectors=vectors, results=results)
        if request.has_uploads and not request.confirmed and has_other_name(state, hospital, request.results):
            continue  # the aggregator takes the request, but withdraws nothing of another name
        is_complete &= _follow_request(state, hospital, request, copies.get(request.name))
    if vectors or results or _lists_unknown_uploads(ledger, recovered):
        with suppress(DiskFull):  # the next account shows them again
            record_lost_uploads(state)
    return is_complete


def own_bases(ledger: Ledger, account: Account) -> set[str]:
    """Return the base models of this agent's policy, and those that its state folder has worked for."""
    worked_for = (entry.base for entry in ledger.entries() if entry.what in (EntryKind.VECTOR, EntryKind.EVALUATION))
    return {*account.base_digests, *worked_for, *(base for base, _ in ledger.vectors())} - {""}


def unknown_uploads(ledger: Ledger, account: Account) -> tuple[set[tuple[str, str]], set[str]]:
    """Return the vectors, and the versions with results, that the aggregator has of this agent and the ledger lacks."""
    bases = own_bases(ledger, account)
    vectors = {(base, sha256) for base, sha256 in vector_keys(account.vectors) if base in bases}
    results = {sent.version for sent in account.results if sent.base_digest in bases}
    return vectors.difference(ledger.vectors()), results - ledger.evaluated_versions()


def _lists_unknown_uploads(ledger: Ledger, requests: Sequence[ErasureRequest]) -> bool:
    return any(
        request.vectors.difference(ledger.vectors()) or request.results - ledger.evaluated_versions()
        for request in requests
    )


def _follow_request(state: StateFolder, hospital: str, request: ErasureRequest, copy: ErasureRequest | None) -> bool:
    """Return whether the aggregator's `copy` of a request is up to date."""
    if copy is None or not copy.covers(request):
        return False
    if not request.confirmed and (not request.received or copy.agreed < request.agreed):
        request.record_receipt(state.ledger, copy.agreed)
    if copy.withdrawn and not request.confirmed:
        if not request.withdrawn:
            request.record_withdrawal(state.ledger)
        end_models(state, copy.revoked)
        with suppress(DiskFull):  # only a later change of name needs this record
            record_withdrawn(state, hospital, [vector_name(hospital, *vector) for vector in request.vectors])
        request.record_confirmation(state.ledger, copy.withdrawn, copy.revoked)
        if request.has_uploads:
            logger.info("%s: the aggregator has withdrawn its uploads", request)
    return bool(copy.withdrawn or not request.withdrawn)


def unconfirmed_deadline(ledger: Ledger) -> float:
    """Return the Unix time of the first deadline that the aggregator lacks; 0 if there is none, NaN if unknown."""
    with suppress(UnreadableData):
        unsent = (request for request in read_erasures(ledger) if not (request.received or request.confirmed))
        return min((request.deadline.timestamp() for request in unsent), default=0)
    return math.nan
