"""One poll of the aggregator, and what an agent does about revocations and withdrawals whatever else fails."""

from __future__ import annotations

import logging
import shutil
from collections.abc import Collection
from contextlib import suppress

from agent.consent.answers import Answers
from agent.identity import Identity
from agent.participant.notices import report_notices
from agent.releases.confirmation import write_confirmation
from agent.releases.personalised_folder import PersonalisedFolder
from agent.releases.watch import delete_local_heads, fetched_releases, log_revoked
from agent.runtime import Agent
from agent.transport.offline_client import OfflineClient
from datavector.errors import ArtifactError, DiskFull, InternalError, Refused, TryAgain, Unreachable
from datavector.wire.poll_reply import PollReply
from datavector.wire.v1.exchange_pb2 import AgentLimits

logger = logging.getLogger(__name__)

RETRYABLE_ERRORS = (ArtifactError, DiskFull, InternalError, Refused, TryAgain, Unreachable)  # a later call may succeed


def poll_aggregator(
    agent: Agent,
    policy: str,
    limits: AgentLimits | None = None,
    images_read_for: int | None = None,
    *,
    can_train: bool = True,
) -> PollReply:
    """Poll the aggregator once, and return its reply, which names the release to evaluate if there is a new one.

    Also act on revoked releases, record the vectors that the aggregator has withdrawn, and schedule a replay of
    withdrawals that the aggregator lacks, as it may after a restore from backup.
    """
    settings = agent.settings
    agent.status.update("certificate", agent.client.expiry_warning(), logging.WARNING)
    trains = settings.accepts_retraining and can_train
    personalised = PersonalisedFolder(agent.state.personalised)
    versions = {*fetched_releases(agent.state), *personalised.releases()}
    # Older aggregators take a poll that names versions without `trains` for `release fetch`, which confirms no restore.
    # In offline bundles, further versions could crowd out the fetched ones.
    if trains and not settings.offline_dir:
        versions |= agent.state.local_head_versions()
    message = agent.client.poll(
        policy,
        sorted(versions),
        as_guest=settings.privacy.as_guest,
        trains=trains,
        repeats_withdrawals=not settings.offline_dir,
        limits=None if settings.offline_dir else limits,
        images_read_for=None if settings.offline_dir else images_read_for,
        corrected=() if settings.privacy.as_guest else Answers(agent.state).corrected_versions(),
    )
    poll = PollReply.from_message(message)
    agent.metrics.last_poll.set_to_current_time()
    logger.debug("release to evaluate: %s; revoked: %s", poll.version or "none", ", ".join(poll.revoked) or "none")
    _act_on_revocations(agent, poll.revoked)
    ledger = agent.client.ledger
    if ledger and poll.withdrawn_vectors is not None:
        for sha256 in ledger.record_aggregator_withdrawals(poll.withdrawn_vectors):
            logger.warning("the aggregator has withdrawn vector %s of this hospital", sha256[:16])
        unconfirmed = set(ledger.vectors(withdrawn=True)) - poll.withdrawn_vectors
        unconfirmed -= Identity.read(agent.state).former_vectors
        has_withdrawn_results = not poll.evaluated.isdisjoint(ledger.withdrawn_results())
        agent.withdrawal_replay.update(is_missing=bool(unconfirmed) or has_withdrawn_results)
    if personalised.releases():
        personalised.erase_withdrawn(agent.state.ledger.vectors(withdrawn=True))
        if not settings.offline_dir:  # a bundle's reply may be weeks old
            with suppress(DiskFull, OSError):
                write_confirmation(personalised.root)
    else:
        shutil.rmtree(agent.state.personalised_outputs, ignore_errors=True)
    report_notices(agent, poll.notices)
    return poll


def act_on_offline_revocations(agent: Agent) -> None:
    """If the agent is air-gapped, act on the last bundle's revocations, and make the next bundle ask for new ones.

    Such an agent polls only after its contribution, which may fail.
    """
    if not isinstance(agent.client, OfflineClient):
        return
    state = agent.state
    releases = {*fetched_releases(state), *PersonalisedFolder(state.personalised).releases()}
    _act_on_revocations(agent, agent.client.revoked_versions() & (releases | state.local_head_versions()))
    agent.client.ask_if_revoked(releases)  # last, as a failed write must not keep a revoked model


def _act_on_revocations(agent: Agent, revoked: Collection[str]) -> None:
    """Erase the personalised models and local heads of revoked releases, and warn of the fetched ones."""
    PersonalisedFolder(agent.state.personalised).erase_revoked(revoked)
    delete_local_heads(agent.state, set(revoked) - agent.revoked)
    fetched = fetched_releases(agent.state)
    revoked_releases = fetched.keys() & revoked
    if revoked_releases != agent.revoked:
        agent.revoked = revoked_releases
        agent.metrics.revoked_releases.set(len(revoked_releases))
        log_revoked(sorted(revoked_releases), fetched)


def repeat_withdrawals(agent: Agent) -> None:
    """Send earlier withdrawals again if that is due, as the aggregator may have lost them. Log a changed outcome."""
    try:
        if agent.withdrawal_replay.replay_if_due(agent.client):
            agent.status.update("withdrawal", "the aggregator has confirmed this hospital's withdrawal")
    except (*RETRYABLE_ERRORS, OSError) as error:
        message = f"the aggregator did not accept this hospital's withdrawal, which will be sent again: {error}"
        agent.status.update("withdrawal", message, logging.WARNING)
