"""Ends a hospital's models when their release is revoked, or when the hospital withdraws.

Whoever hears of that first calls `end_models`: the agent, `withdraw`, `release fetch`, or a server's watcher.
A new kind of derived model belongs there, and in tests/agent/participant/test_end_of_models.py.
"""

import logging
import shutil
from collections.abc import Collection
from contextlib import suppress
from pathlib import Path

from agent.consent.deletion import delete_reports
from agent.releases.fetched import fetched_releases, linked_version, versions_in
from agent.releases.page_header import update_page_header, version_on_page
from agent.releases.personalised_folder import PersonalisedFolder
from agent.releases.revoked_versions import record_revoked
from agent.runtime import Agent
from agent.state_folder import StateFolder, read_stored
from agent.transport.client import Client
from agent.transport.erasure_request import read_erasures
from agent.transport.offline_client import OfflineClient
from datavector.errors import DataVectorError, UnreadableData
from datavector.release import CURRENT_LINK
from datavector.release.personalised import SIGNER_FILE
from datavector.release.states import delete_release, list_homes
from datavector.utils.paths import is_file
from datavector.wire.v1.exchange_pb2 import PolicyInfo

logger = logging.getLogger(__name__)

REVOKED = "is revoked: a hospital has withdrawn its data, or the aggregator no longer has a record of it"


def end_models(
    state: StateFolder, revoked: Collection[str] = (), output: Path | None = None, *, reported: Collection[str] = ()
) -> set[str]:
    """Record the revoked releases, and delete what is derived from them, and what the withdrawals in the ledger end.

    A fetched release is the user's, so it only gets a warning. Files that this process may not delete, as a server may
    not, are left to the agent.

    Args:
        output: the calling command's own folder, which the state folder need not list: a fetched release, a watched
            folder, or a folder `personalised`.
        reported: what the last call has returned.
    Returns:
        The revoked versions that are still in a fetched folder.
    """
    record_revoked(state, revoked)
    personalised = PersonalisedFolder(state.personalised)
    if output is None:
        personalised.delete_revoked(revoked)
    else:
        _delete_from_served_folder(output, revoked)
        with suppress(OSError):  # this command may not be the agent's user
            personalised.delete_revoked(revoked)

    fetched = fetched_releases(state) | versions_in([output] if output else [])
    for version in sorted({*revoked} - {*reported}):
        for folder in (folder for folder in fetched if fetched[folder] == version):
            logger.critical("STOP USING %s: %s %s; fetch a newer release", folder, version, REVOKED)

    with suppress(UnreadableData, OSError):  # the agent's checks report an unreadable ledger
        _act_on_withdrawals(state, personalised)
    if not personalised.releases():
        shutil.rmtree(state.personalised_outputs, ignore_errors=True)
    if revoked or output is None:  # a watcher polls every few seconds, and the page can have megabytes
        update_page_header(state)
    return {*fetched.values()} & {*revoked}


def _delete_from_served_folder(folder: Path, revoked: Collection[str]) -> None:
    """Take a revoked model away from the server that follows this folder. A fetched release has no link, and stays."""
    current = folder / CURRENT_LINK
    version = linked_version(current)
    if is_file(folder / SIGNER_FILE):
        PersonalisedFolder(folder).delete_revoked(revoked)
        return
    if version in revoked:
        current.unlink()
        logger.warning("%s is removed: %s %s", current, version, REVOKED)
    for home in list_homes(folder):
        if home.name in revoked:
            with suppress(OSError):  # the watcher's next poll deletes any remains
                delete_release(home)


def _act_on_withdrawals(state: StateFolder, personalised: PersonalisedFolder) -> None:
    """Delete the decoded images, the reports, and what was fitted on the patients, even if no release contains them."""
    ledger = state.ledger
    if not (ledger.decisions() or read_erasures(ledger)):
        return
    if personalised.delete_withdrawn(ledger):
        with suppress(OSError):
            state.last_fit.unlink()
        shutil.rmtree(state.personalised_outputs, ignore_errors=True)
    # The policy names the base model in use, in every role. A withdrawal from another one must not disturb a training.
    if ledger.active_withdrawal((read_stored(state.policy, PolicyInfo()) or PolicyInfo()).base_digest):
        shutil.rmtree(state.images, ignore_errors=True)
        delete_reports(state)


def act_on_revocations(agent: Agent, revoked: Collection[str], output: Path | None = None) -> None:
    """Call `end_models` for a process that polls: it warns once, and keeps a metric."""
    agent.revoked = end_models(agent.state, revoked, output, reported=agent.revoked)
    agent.metrics.revoked_releases.set(len(agent.revoked))


def ask_what_has_ended(
    agent: Agent, versions: Collection[str], output: Path | None = None, client: Client | None = None
) -> Collection[str]:
    """Ask the aggregator which of these versions are revoked, act on that, and return them. No work is asked for.

    Args:
        client: a connection other than the agent's.
    """
    revoked: Collection[str] = ()
    if versions:
        revoked = (client or agent.client).poll(agent.settings.policy or "", sorted(versions), trains=False).revoked
    act_on_revocations(agent, revoked, output)
    return revoked


def check_held_models(agent: Agent) -> None:
    """Act on what has ended since the last run. This comes first in each run, whose other steps may all fail."""
    state = agent.state
    client = agent.client
    end_models(state)  # a withdrawal needs no aggregator
    with suppress(DataVectorError, OSError), client.single_attempts():  # the preflight checks explain a failure better
        if isinstance(client, OfflineClient):
            act_on_revocations(agent, client.revoked_versions() & held_versions(state))
            client.ask_if_revoked(versions_for_poll(state, trains=agent.settings.accepts_retraining))
        else:
            ask_what_has_ended(agent, held_versions(state))


def held_versions(state: StateFolder) -> set[str]:
    """Return the versions of which this hospital has any model, or the agent's page."""
    return held_releases(state) | version_on_page(state)


def versions_for_poll(state: StateFolder, *, trains: bool) -> set[str]:
    """Return the versions to name in a poll that also asks for work.

    In a bundle, a poll that names versions without `trains` passes for `release fetch`, so the aggregator does not
    count it as the agent's. The agent's page alone is not worth that.
    """
    return held_versions(state) if trains or held_releases(state) else set()


def held_releases(state: StateFolder) -> set[str]:
    return {*fetched_releases(state).values(), *PersonalisedFolder(state.personalised).releases()}
