"""`datavector release fetch --watch`: keeps a folder at the served release, and removes a revoked one.

Tests: tests/agent/releases/test_releases.py.
"""

import logging
import shutil
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager, suppress
from datetime import UTC, datetime
from functools import partial
from pathlib import Path
from threading import Event

from agent.releases.confirmation import is_stale, was_ever_confirmed, write_confirmation
from agent.releases.download import ReleaseDownload, Verify, describe_release
from agent.releases.fetched import find_rejection, linked_version
from agent.releases.personalised_folder import PersonalisedFolder
from agent.releases.revocation import ask_what_has_ended
from agent.releases.triton import Triton
from agent.runtime import Agent, connect, open_agent, require_connection
from agent.settings import AgentSettings
from agent.state_folder import StateFolder
from agent.transport.client import Client, safe_join
from datavector.errors import CertificateError, DataVectorError, Denied, Interrupted, NotReady, TryAgain, UsageError
from datavector.release import CURRENT_LINK, DEFAULT_MAX_STALE_DAYS
from datavector.release.personalised import SIGNER_FILE
from datavector.release.states import (
    delete_replaced_states,
    is_linked,
    is_past_grace,
    link_newest_state,
    list_homes,
    version_in,
)
from datavector.utils.fs import claim_folder
from datavector.utils.log import configure_logging
from datavector.utils.paths import is_dir, is_file
from datavector.utils.prometheus import serve_metrics

logger = logging.getLogger(__name__)

POLL_SECONDS = 3.0  # between polls for a newer release and for revocations
CUT_OFF = "Triton serves nothing until the aggregator is reached again, as --max-stale-days have passed"
MODELS = "models"  # Triton's model repository in a watched folder
OTHER_FOLDERS = (MODELS, "lost+found")


def watch_releases(
    settings: AgentSettings,
    output: Path,
    verify: Verify,
    *,
    newest: bool = False,
    triton: str | None = None,
    triton_header: str = "",
    max_stale_days: float = DEFAULT_MAX_STALE_DAYS,
) -> None:
    """Keep the symlink `output/current` at the served release, until stopped by a signal.

    The link moves to a new release once that is complete and verified, and older releases are deleted soon after.
    A revoked release is deleted at the next poll, even if there is no newer one. There is no link while the hospital
    rejects the release. In an agent's folder `personalised`, revoked models are deleted, and none is added. Errors are
    retried, except those that `_ends_watch` names.

    Args:
        newest: follow the newest Ready release, even if the policy's gate holds it back.
        triton: HTTP address of a Triton server to keep up to date, with `output/models` as its repository.
        triton_header: KEY=VALUE of Triton's --http-restricted-api; empty for none.
        max_stale_days: Triton unloads the model after this long without contact with the aggregator; 0 for never.
    """
    configure_logging(settings.log_format, settings.log_level)
    require_connection(settings, "with `offline_dir` there is no --watch")
    output = output.resolve()
    output.mkdir(parents=True, exist_ok=True)
    if triton is None and is_dir(output / MODELS):
        raise UsageError(f"{output / MODELS} is for a Triton", remedy="name it with --triton, or remove that folder")
    agents_folder = StateFolder(settings.state).personalised
    is_agents_folder = output == agents_folder.resolve() or is_file(output / SIGNER_FILE)
    if is_agents_folder and (newest or triton is not None):
        raise UsageError(f"only the agent puts models into {output}", remedy="for --newest or --triton, give another")
    if not is_agents_folder:
        claim_folder(output, "watch", allowed=[MODELS])
        if settings.personalised_model:
            logger.warning("%s gets the release itself; the personalised model is in %s", output, agents_folder)
    with open_agent(settings, patience_seconds=0, reading=True) as agent:
        server = None
        if triton is not None:
            on_status = partial(agent.status.update, "Triton")
            server = Triton(
                triton, triton_header, output / MODELS, on_status, agent.metrics.serving_revoked, max_stale_days
            )
        if settings.metrics_port:
            try:
                serve_metrics(agent.metrics.registry, settings.metrics_port)
            except UsageError as error:  # an agent with the same settings may be using the port
                logger.warning("%s", error)
        failing_since = None
        while not agent.stop.is_set():
            pause = POLL_SECONDS
            try:
                if is_agents_folder:
                    _poll_for_agent(agent, PersonalisedFolder(output))
                elif _poll(agent, output, verify, server, newest=newest):
                    pause = 0
                if failing_since:  # otherwise the error would stay the last line until there is a new release
                    logger.info("polling succeeds again")
                agent.status.clear("poll")
                failing_since = None
            except Interrupted:
                break
            except DataVectorError as error:
                if _ends_watch(error, output):
                    raise
                failing_since = failing_since or datetime.now(UTC)
                retrying = f"retrying every {POLL_SECONDS:g} seconds since {failing_since:%Y-%m-%d %H:%M:%S}Z"
                # A remedy can contain the current time, and must not repeat the line every minute.
                agent.status.update("poll", f"{retrying}: {error.message}", logging.WARNING, detail=f"; {error.remedy}")
            agent.stop.wait(pause)
    logger.info("stopped; %s stays as it is, even if its release is revoked", output / CURRENT_LINK)


def _ends_watch(error: DataVectorError, output: Path) -> bool:
    """Return whether waiting cannot help: this client is rejected, or does not trust the receiver.

    A misnamed or expired receiver certificate is waited out, unless the aggregator has never confirmed this folder.
    At such a first contact, the likelier cause is a wrong address in the settings.
    """
    if isinstance(error, CertificateError):
        return not (error.is_outage and was_ever_confirmed(output))
    return isinstance(error, Denied)


def _poll(agent: Agent, output: Path, verify: Verify, triton: Triton | None, *, newest: bool) -> bool:
    """Remove `current` if its release is revoked, and move it to a newer release if there is one.

    A release also gets new states under the same name, as when an evaluation changes its report.

    Returns:
        Whether a release was installed or updated, in which case the next poll is due immediately.
    """
    current = output / CURRENT_LINK
    _remove_revoked(agent, agent.client, current, triton)
    installed = linked_version(current)
    release = None
    try:
        release = describe_release(agent, [installed] if installed else [], newest=newest, allow_none=True)
        agent.status.clear("offer")
    except NotReady as error:  # as after a restore of the aggregator: the installed release stays valid
        agent.status.update("offer", f"no release is offered: {error}")
    offered = release.version if release else ""
    logger.debug("installed release: %s; offered: %s", installed or "none", offered or "none")
    _record_confirmation(agent, output, no_release=release is not None and not offered)
    _delete_releases_except(output, installed, offered)
    if release is None or not offered:
        return False
    download = ReleaseDownload(release, safe_join(output, offered))
    is_rejected = _is_rejected(agent, offered)  # it is downloaded all the same, so that a server can name it
    if is_rejected:
        current.unlink(missing_ok=True)
    if (is_rejected or is_linked(current, offered)) and download.is_installed():
        delete_replaced_states(download.folder)
        return False
    try:
        with _polling_revocations(agent, current, triton):
            download.fetch(agent, verify)
    except Interrupted:
        raise
    except DataVectorError as error:
        raise TryAgain(f"{offered} is not taken: {error.message}", remedy=error.remedy) from error
    is_rejected = _is_rejected(agent, offered)
    if is_rejected or offered != installed or current.is_symlink():  # not revoked meanwhile
        download.install()
        if not is_rejected:
            link_newest_state(current, offered)
            logger.info("%s: %s%s", current, offered, " is updated" if offered == installed else "")
    _delete_releases_except(output, offered if is_rejected else linked_version(current))
    return True


def _poll_for_agent(agent: Agent, folder: PersonalisedFolder) -> None:
    """Delete revoked models within seconds, also while the agent trains or is off."""
    if releases := folder.releases():
        ask_what_has_ended(agent, releases, folder.root)
        _record_confirmation(agent, folder.root)


def _record_confirmation(agent: Agent, output: Path, *, no_release: bool = False) -> None:
    """Record a successful poll for revocations: in a metric, and periodically in a file for `datavector serve`."""
    agent.metrics.last_poll.set_to_current_time()
    write_confirmation(output, no_release=no_release)


@contextmanager
def _polling_revocations(agent: Agent, current: Path, triton: Triton | None) -> Iterator[None]:
    """Keep removing revoked releases in a background thread while the block downloads another release.

    The thread has its own connection, because replies would queue behind the download. If the release being downloaded
    is revoked, the aggregator aborts the download.
    """
    finished = Event()

    def poll() -> None:
        try:
            while not finished.wait(POLL_SECONDS / 3):  # more often, since a busy link delays the replies
                with suppress(DataVectorError):  # the download fails with the same error, and reports it
                    _remove_revoked(agent, client, current, triton)
                    _record_confirmation(agent, current.parent)
        except BaseException:  # unexpected: the download must not continue without revocation checks
            agent.client.interrupt()
            raise

    with connect(agent.settings, patience_seconds=0, reading=True) as client, ThreadPoolExecutor(1) as pool:
        polling = pool.submit(poll)
        try:
            yield
        finally:
            finished.set()
            client.interrupt()
            polling.result()


def _remove_revoked(agent: Agent, client: Client, current: Path, triton: Triton | None) -> None:
    """Delete the symlink `current` if its release is revoked or rejected, and bring Triton up to date."""
    if current.is_symlink() and _is_rejected(agent, linked_version(current)):
        current.unlink(missing_ok=True)
    is_cut_off = False
    try:
        held = (home.name for home in list_homes(current.parent) if home.name not in OTHER_FOLDERS)
        versions = {linked_version(current), *held, *(triton.releases if triton else ())} - {""}
        revoked = ask_what_has_ended(agent, versions, current.parent, client)
        if triton:
            triton.revoked = revoked
    except DataVectorError:
        is_cut_off = bool(triton and is_stale(current.parent, triton.max_stale_days))
        raise
    finally:  # even while the aggregator is unreachable
        if triton:
            agent.status.update("contact", CUT_OFF if is_cut_off else "", logging.ERROR)
            triton.reconcile(current.resolve() if current.is_symlink() and not is_cut_off else None)


def _is_rejected(agent: Agent, version: str) -> bool:
    reason = find_rejection(agent.state, version)
    agent.status.update(f"rejection of {version}", reason and f"{version} is not served: {reason}", logging.WARNING)
    return bool(reason)


def _delete_releases_except(output: Path, *versions: str) -> None:
    """Delete all complete and partial releases in `output`, except those of `versions`."""
    current = output / CURRENT_LINK
    if current.is_symlink() and not is_past_grace(current.lstat().st_mtime_ns):  # a reader may still have the last one
        return
    protected = {*OTHER_FOLDERS, *filter(None, versions)}
    for path in output.iterdir():
        if is_dir(path) and not path.is_symlink() and version_in(path.name) not in protected:
            shutil.rmtree(path)
