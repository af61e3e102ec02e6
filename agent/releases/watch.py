"""`datavector release fetch`: downloads the served release once, or keeps a folder up to date with `--watch`.

The reply to a poll also reports revocations.
"""

from __future__ import annotations

import json
import logging
import shutil
from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager, suppress
from datetime import UTC, datetime
from functools import partial
from pathlib import Path
from threading import Event

from agent.releases.confirmation import write_confirmation
from agent.releases.download import ReleaseDownload, Verify, staging_folder
from agent.releases.personalised_folder import PersonalisedFolder
from agent.releases.triton import Triton
from agent.runtime import Agent, connect, open_agent, policy_name, require_connection
from agent.settings import AgentSettings
from agent.state_folder import StateFolder
from agent.transport.client import Client, safe_join
from datavector.errors import (
    ArtifactError,
    CertificateError,
    DataVectorError,
    Denied,
    Interrupted,
    NotFound,
    NotReady,
    ProtocolError,
    ReleaseError,
    TryAgain,
    UsageError,
)
from datavector.release import (
    CURRENT_LINK,
    DESCRIPTION_FILE,
    local_model_path,
)
from datavector.release.checksums import compare_checksums
from datavector.release.inference.prevalence import Prevalence
from datavector.release.lineage import read_description
from datavector.release.personalised import SIGNER_FILE
from datavector.utils.console import print_line
from datavector.utils.fs import claim_folder, replace_symlink, write_json
from datavector.utils.log import configure_logging
from datavector.utils.prometheus import serve_metrics
from datavector.wire.v1.exchange_pb2 import DescribeReleaseReply

logger = logging.getLogger(__name__)

FETCH_RETRY_SECONDS = 120  # how long to retry; partial downloads are kept, so giving up loses nothing
POLL_SECONDS = 3.0  # between polls for a newer release and for revocations
MAX_DOWNLOAD_ATTEMPTS = 5
SIGNING_SECONDS = 1.0  # longer than the aggregator takes to sign a release again after updating its reports
MODELS = "models"  # Triton's model repository in a watched folder
REVOKED = "is revoked: a hospital has withdrawn its data, or the aggregator no longer has a record of it"


def fetch_release(settings: AgentSettings, output: Path, verify: Verify, *, newest: bool = False) -> None:
    """Download the served release into the folder `output`, replacing an older release.

    The folder must contain nothing else. The download fails if the aggregator is unreachable for FETCH_RETRY_SECONDS.

    Also register `output` in the agent's state folder, so that the agent reports a later revocation, and write this
    hospital's class counts beside the release (setting `export_class_counts`).

    Args:
        newest: take the newest Ready release, even if the policy's gate holds it back.
    """
    output = output.resolve()
    _require_replaceable(output)
    with open_agent(settings, patience_seconds=FETCH_RETRY_SECONDS, reading=True) as agent:
        if fetched := _folders_by_version([output]):
            with suppress(NotFound):  # raised by old aggregators, whose polls report no revocations
                revoked = agent.client.poll(settings.policy or "", fetched, trains=False).revoked
                log_revoked(revoked, fetched)
                delete_local_heads(agent.state, revoked, output)
        version = _download_served(agent, fetched, output, verify, newest=newest)
    print_line(f"{output}: {version}")
    if not _register(agent.state, output):
        logger.warning(
            "no agent works in %s, so a revocation will not be reported: fetch again regularly", settings.state
        )
    _export_class_counts(settings, output)
    export_local_head(agent, output, version)


def _register(state: StateFolder, release: Path) -> bool:
    """Tell the agent of a fetched release; False if no agent uses this state folder."""
    if not state.ledger.path.is_file():
        return False
    if str(release) not in (folders := state.release_folders()):
        write_json(state.releases, sorted([*folders, str(release)]), mode=0o600)
    return True


def fetched_releases(state: StateFolder) -> dict[str, Path]:
    """Map the version of each fetched release that is still on disk to its folder."""
    return _folders_by_version(map(Path, state.release_folders()))


def _folders_by_version(folders: Iterable[Path]) -> dict[str, Path]:
    """Map versions to those of `folders` that contain a release."""
    by_version = {}
    for folder in folders:
        with suppress(OSError, ValueError, KeyError):
            by_version[json.loads((folder / DESCRIPTION_FILE).read_bytes())["version"]] = folder
    return by_version


def _describe(agent: Agent, fetched: Iterable[str], *, newest: bool = False) -> DescribeReleaseReply:
    """Describe the served, or the newest, release of the configured policy.

    If no policy is configured and the aggregator has several, use the policy of a fetched release, or else the one that
    the agent used at its last start.

    Args:
        fetched: versions of the local releases. Each begins with its policy's name, as in lesions-0123456789.
    """
    try:
        return agent.client.describe_release(agent.settings.policy or "", newest=newest)
    except NotFound:
        policy = next((version.rpartition("-")[0] for version in fetched), "") or policy_name(agent.settings)
        if agent.settings.policy or not policy:
            raise
        return agent.client.describe_release(policy, newest=newest)


def log_revoked(revoked: Iterable[str], folders: Mapping[str, Path]) -> None:
    """Log a critical STOP USING line for each revoked version. `folders` maps versions to their local folders."""
    for version in revoked:
        logger.critical("STOP USING %s: %s %s; fetch a newer release", folders[version], version, REVOKED)


def delete_local_heads(state: StateFolder, revoked: Collection[str], *folders: Path) -> None:
    """Delete the local heads of revoked versions, with their features and their exports, as far as that is permitted.

    Args:
        folders: of releases, besides those that the state folder lists.
    """
    if not revoked:
        return
    paths = [*map(state.local_head, revoked), *state.local_heads.glob("*.npy")]
    for folder in (*folders, *map(Path, state.release_folders())):
        if not _folders_by_version([folder]).keys().isdisjoint(revoked):
            paths.append(local_model_path(folder))
    for path in paths:
        with suppress(OSError):
            path.unlink()


def verify_and_log(release: Path, ca: Path | None, level: int = logging.INFO) -> None:
    """Verify a release like `datavector release verify`, but log the checks. `ca=None` skips the signer check."""
    from datavector.release.verify import verify_release

    report = verify_release(release, ca)
    for check in report.checks:
        if check.ok:
            logger.log(level, "ok    %-12s %s", check.name, check.detail)
        else:
            logger.error("FAIL  %-12s %s", check.name, check.detail)
    if not report.ok:
        raise ReleaseError(f"{release} does not verify", remedy="fetch or make the release again")


def watch_releases(
    settings: AgentSettings,
    output: Path,
    verify: Verify,
    *,
    newest: bool = False,
    triton: str | None = None,
    triton_header: str = "",
) -> None:
    """Keep the symlink `output/current` at the served release, until stopped by a signal.

    The link moves to a new release once that is complete and verified, and older releases are deleted. A revoked
    release is deleted at the next poll, even if there is no newer one. A refused certificate ends the loop with an
    error; other errors are retried. In an agent's folder `personalised`, revoked models are deleted, and none is added.

    Args:
        newest: follow the newest Ready release, even if the policy's gate holds it back.
        triton: HTTP address of a Triton server to keep up to date, with `output/models` as its repository.
        triton_header: KEY=VALUE of Triton's --http-restricted-api; empty for none.
    """
    configure_logging(settings.log_format, settings.log_level)
    require_connection(settings, "with `offline_dir` there is no --watch")
    output = output.resolve()
    output.mkdir(parents=True, exist_ok=True)
    if triton is None and (output / MODELS).is_dir():
        raise UsageError(f"{output / MODELS} is for a Triton", remedy="name it with --triton, or remove that folder")
    agents_folder = StateFolder(settings.state).personalised
    is_agents_folder = output == agents_folder.resolve() or (output / SIGNER_FILE).is_file()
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
            server = Triton(triton, triton_header, output / MODELS, on_status, agent.metrics.serving_revoked)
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
                agent.status.clear("poll")
                failing_since = None
            except Interrupted:
                break
            except (CertificateError, Denied):
                raise
            except DataVectorError as error:
                failing_since = failing_since or datetime.now(UTC)
                message = f"retrying every {POLL_SECONDS:g} seconds since {failing_since:%Y-%m-%d %H:%M:%S}Z: {error}"
                agent.status.update("poll", message, logging.WARNING)
            agent.stop.wait(pause)
    logger.info("stopped; %s stays as it is, even if its release is revoked", output / CURRENT_LINK)


def _poll(agent: Agent, output: Path, verify: Verify, triton: Triton | None, *, newest: bool) -> bool:
    """Remove `current` if its release is revoked, and move it to a newer release if there is one.

    A release also changes under the same name, as when an evaluation moves its thresholds.

    Returns:
        Whether a release was installed or updated, in which case the next poll is due immediately.
    """
    current = output / CURRENT_LINK
    _remove_revoked(agent, agent.client, current, triton)
    _export_class_counts(agent.settings, current)
    installed = _linked_version(current)
    if agent.settings.export_local_head:  # only the agent can fit it again, as after an objection
        with suppress(OSError, DataVectorError):
            _register(agent.state, current)
    if installed:
        export_local_head(agent, output / installed, installed)
    release = None
    with suppress(NotReady):  # no release yet, or the aggregator is being restored: the installed one stays valid
        release = _describe(agent, [installed] if installed else [], newest=newest)
    offered = release.version if release else ""
    logger.debug("installed release: %s; offered: %s", installed or "none", offered or "none")
    _record_confirmation(agent, output)
    _delete_releases_except(output, installed, offered)
    if release is None:
        return False
    download = ReleaseDownload(release, safe_join(output, offered))
    if offered == installed:
        if download.is_installed():
            return False
        download.reuse_installed_files()
    try:
        with _polling_revocations(agent, current, triton):
            download.fetch(agent.client, verify)
    except Interrupted:
        raise
    except DataVectorError as error:  # may be a race: the reports change whenever a hospital evaluates the release
        raise TryAgain(f"{offered} is not taken: {error.message}", remedy=error.remedy) from error
    if offered != installed:
        download.replace_folder()
        replace_symlink(current, offered)
        logger.info("%s: %s", current, offered)
    elif current.is_symlink():  # not revoked meanwhile
        download.update_folder()
        logger.info("%s: %s is updated", current, offered)
    _delete_releases_except(output, _linked_version(current))
    return True


def _poll_for_agent(agent: Agent, folder: PersonalisedFolder) -> None:
    """Erase revoked models within seconds, also while the agent trains or is off."""
    if releases := folder.releases():
        folder.erase_revoked(agent.client.poll(agent.settings.policy or "", releases, trains=False).revoked)
        _record_confirmation(agent, folder.root)


def _export_class_counts(settings: AgentSettings, release: Path) -> None:
    """Write this hospital's class counts beside a release, so that predictions can be adjusted to its prevalence.

    The counts can be computed from any adjusted prediction, so small ones are suppressed. The file is deleted if the
    export is disabled or there are no counts for the release's base model. A hand-written file is left alone.
    """
    target = Prevalence.path_beside(release)
    with suppress(OSError, KeyError, DataVectorError):  # for example, no agent runs here; the fetch still succeeds
        previous = Prevalence.read(target) if target.is_file() else None
        if previous and not previous.base:  # only a hand-written file names no base model
            return
        counts = Prevalence.read(StateFolder(settings.state).frequencies) if settings.export_class_counts else None
        if counts and counts.base != (base := read_description(release)["base"]["digest"]):
            # While the agent trains a new base model, the old release is still served.
            counts = previous if previous and previous.base == base else None
        if counts is None:
            target.unlink(missing_ok=True)
            return
        exported = counts.suppressed(settings.privacy.min_class_size)
        if exported != previous:
            exported.write(target, mode=0o644)
            logger.info(
                "%s: this hospital's class counts, for prevalence-adjusted probabilities. Whoever sees such a "
                "probability can compute the counts; export_class_counts=false omits the file",
                target,
            )


def export_local_head(agent: Agent, release: Path, version: str) -> None:
    """Write the model with the local head beside a release, or remove it, as the setting `export_local_head` says."""
    source = agent.state.local_head(version)
    target = local_model_path(release)
    if not agent.settings.export_local_head:
        target.unlink(missing_ok=True)
    elif not source.is_file():
        target.unlink(missing_ok=True)
        message = f"{version} has no local head yet: run the agent with export_local_head, then fetch it again"
        agent.status.update("local head", message, logging.WARNING)
    elif not target.is_file():
        from datavector.release.inference.local_head import LocalHead  # imports onnx

        try:
            LocalHead.read(source).export(release)
            logger.info("%s: has the local head, which reveals who was a patient; keep it in this hospital", target)
        except DataVectorError as error:  # must not keep a newer release away
            agent.status.update("local head", f"the local head is not exported: {error}", logging.WARNING)


def _record_confirmation(agent: Agent, output: Path) -> None:
    """Record a successful poll for revocations: in a metric, and periodically in a file for `datavector serve`."""
    agent.metrics.last_poll.set_to_current_time()
    write_confirmation(output)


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
    """Delete the symlink `current` and its target if that release is revoked, and bring Triton up to date."""
    try:
        installed = _linked_version(current)
        versions = {installed, *(triton.releases if triton else ())} - {""}
        revoked = client.poll(agent.settings.policy or "", versions, trains=False).revoked if versions else ()
        if triton:
            triton.revoked = revoked
        if installed in revoked:
            delete_local_heads(agent.state, [installed], current)
            current.unlink()
            shutil.rmtree(current.with_name(installed), ignore_errors=True)  # the next poll deletes any remains
            logger.warning("%s is removed: %s %s", current, installed, REVOKED)
    finally:  # even while the aggregator is unreachable
        if triton:
            triton.reconcile(current.resolve() if current.is_symlink() else None)


def _linked_version(current: Path) -> str:
    """Return the version that the symlink `current` points to; "" if there is no link."""
    return current.readlink().name if current.is_symlink() else ""


def _delete_releases_except(output: Path, *versions: str) -> None:
    """Delete all complete and partial releases in `output`, except those of `versions`."""
    partial_names = [staging_folder(output / version).name for version in versions if version]
    protected = {MODELS, "lost+found", *versions, *partial_names}
    for path in output.iterdir():
        if path.is_dir() and not path.is_symlink() and path.name not in protected:
            local_model_path(path).unlink(missing_ok=True)
            shutil.rmtree(path)


def _download_served(agent: Agent, fetched: Iterable[str], output: Path, verify: Verify, *, newest: bool) -> str:
    """Download the served, or the newest, release and return its version.

    A release's reports are rewritten whenever a hospital has evaluated it, and signed a moment later. So a download
    that fails its checksums or verification is retried if the release has changed meanwhile.
    """
    release = _describe(agent, fetched, newest=newest)
    for attempt in range(1, MAX_DOWNLOAD_ATTEMPTS + 1):
        try:
            download = ReleaseDownload(release, output)
            download.fetch(agent.client, verify)
            download.replace_folder()
            break
        except (ArtifactError, ProtocolError):
            agent.stop.wait(SIGNING_SECONDS)
            previous = release
            release = _describe(agent, fetched, newest=newest)
            if release == previous or attempt == MAX_DOWNLOAD_ATTEMPTS:
                raise
            logger.warning("the aggregator has just updated this release; fetching it again")
    return release.version


def _require_replaceable(output: Path) -> None:
    """Raise UsageError unless `output` is absent, empty, or a release with no other files in it."""
    if output.is_mount():
        raise UsageError(f"{output} is a volume, and cannot be replaced", remedy=f"give a folder in it: {output}/model")
    if output.is_file():
        unexpected: Sequence[str] = [output.name]
    else:
        unexpected = sorted(path.relative_to(output).as_posix() for path in output.rglob("*") if not path.is_dir())
        if (output / DESCRIPTION_FILE).is_file():
            with suppress(ReleaseError):
                unexpected = compare_checksums(output).extra
    if unexpected:
        raise UsageError(f"{output} holds other files ({unexpected[0]})", remedy="give an empty folder")
