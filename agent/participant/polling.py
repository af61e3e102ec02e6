"""Polls the aggregator once, and deletes local models that its reply has revoked.

Deleting is part of the poll, so that it happens even while the agent's other tasks keep failing.
"""

import logging
from contextlib import suppress

from agent.consent.answers import Answers
from agent.participant.notices import report_notices
from agent.patient.scheduling import follow_account
from agent.releases.confirmation import write_confirmation
from agent.releases.personalised_folder import PersonalisedFolder
from agent.releases.revocation import act_on_revocations, end_models, versions_for_poll
from agent.runtime import Agent
from datavector.errors import DiskFull
from datavector.release import CONFIRMATION_FILE
from datavector.release.personalised import release_of
from datavector.wire.poll_reply import PollReply, vector_keys
from datavector.wire.v1.exchange_pb2 import AgentLimits
from datavector.wire.withdrawals import WithdrawalRecords

logger = logging.getLogger(__name__)


def poll_aggregator(
    agent: Agent,
    policy: str,
    limits: AgentLimits | None = None,
    images_read_for: int | None = None,
    *,
    can_train: bool = True,
) -> PollReply:
    """Ask the aggregator for work, such as a release to evaluate, and return its reply.

    Delete local models that depend on a revoked release or a withdrawn vector. If the aggregator has forgotten that
    this hospital withdrew something, schedule sending that withdrawal again.
    """
    settings = agent.settings
    agent.status.update("certificate", agent.client.expiry_warning(), logging.WARNING)
    trains = settings.accepts_retraining and can_train
    # An offline agent's poll travels on removable media, and may arrive weeks later. Fields that would be outdated by
    # then are sent only if `is_online`.
    is_online = not settings.offline_dir
    message = agent.client.poll(
        policy,
        sorted(versions_for_poll(agent.state, trains=trains)),
        trains=trains,
        repeats_withdrawals=is_online,
        limits=limits,
        images_read_for=images_read_for if is_online else None,
        corrected=Answers(agent.state).corrected_versions(),
        serves=release_of(PersonalisedFolder(agent.state.personalised).served) if is_online else None,
    )
    poll = PollReply.from_message(message)
    agent.metrics.last_poll.set_to_current_time()
    logger.debug("release to evaluate: %s; revoked: %s", poll.version or "none", ", ".join(poll.revoked) or "none")
    act_on_revocations(agent, poll.revoked)
    agent.client.complete_account(message.account)  # after the revocations, which a failed download must not delay
    ledger = agent.client.ledger
    # The account comes first: an erasure's withdrawal must not pass for one by the aggregator's team.
    lacks_erasure = poll.account is not None and not follow_account(agent.state, agent.client.hospital, poll.account)
    if ledger and poll.withdrawn_vectors is not None:  # None means that the aggregator does not report them
        for sha256 in ledger.record_aggregator_withdrawals(poll.withdrawn_vectors):
            logger.warning("the aggregator has withdrawn vector %s of this hospital", sha256[:16])
            end_models(agent.state)  # delete this hospital's personalised models that were built on that vector
        # An aggregator that was restored from a backup may have forgotten this hospital's withdrawals. Send them again
        # if it still holds a withdrawn vector or withdrawn evaluation results.
        unconfirmed = vector_keys(message.account.vectors).intersection(ledger.vectors(withdrawn=True))
        has_withdrawn_results = not poll.evaluated.isdisjoint(ledger.withdrawn_results())
        lacks_decision = ledger.withdrawal_records() - WithdrawalRecords.from_message(message.account)
        is_missing = bool(unconfirmed or has_withdrawn_results or lacks_erasure or lacks_decision)
        agent.withdrawal_replay.update(is_missing=is_missing, is_requested=poll.awaits_withdrawals)
    if not is_online:  # the time of the last connection would stop the hospital's servers after a week
        (agent.state.personalised / CONFIRMATION_FILE).unlink(missing_ok=True)
    elif PersonalisedFolder(agent.state.personalised).releases():
        with suppress(DiskFull, OSError):
            write_confirmation(agent.state.personalised)
    report_notices(agent, poll.notices)
    return poll
