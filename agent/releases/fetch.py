"""`datavector release fetch`: downloads the served release, or a named one, once."""

import logging
from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path

from agent.releases.download import ReleaseDownload, Verify, describe_release
from agent.releases.fetched import find_rejection, register_release, versions_in
from agent.releases.revocation import ask_what_has_ended
from agent.runtime import open_agent
from agent.settings import AgentSettings
from datavector.errors import ReleaseError, UsageError
from datavector.release import CONFIRMATION_FILE, DESCRIPTION_FILE
from datavector.release.checksums import compare_checksums
from datavector.release.personalised import SIGNER_FILE
from datavector.utils.console import print_line
from datavector.utils.paths import is_dir, is_file

logger = logging.getLogger(__name__)

FETCH_RETRY_SECONDS = 120  # how long to retry; partial downloads are kept, so giving up loses nothing


def fetch_release(
    settings: AgentSettings, output: Path, verify: Verify, *, newest: bool = False, version: str | None = None
) -> None:
    """Download the served release into the folder `output`, replacing an older release.

    The folder must contain nothing else. The download fails if the aggregator is unreachable for FETCH_RETRY_SECONDS.

    Also register `output` in the agent's state folder, so that the agent reports a later revocation.

    Args:
        newest: take the newest Ready release, even if the policy's gate holds it back.
        version: take the release of this name. It replaces no other, since a server may be following that.
    """
    output = output.resolve()
    if version is not None:
        _require_unfollowed(output, version)
    _require_replaceable(output)
    with open_agent(settings, patience_seconds=FETCH_RETRY_SECONDS, reading=True) as agent:
        installed = [*versions_in([output]).values()]
        ask_what_has_ended(agent, installed, output)
        if version is None:
            download = ReleaseDownload(describe_release(agent, installed, newest=newest), output)
        else:
            download = ReleaseDownload(agent.client.describe_version(version), output)
        download.fetch(agent, verify)
        download.replace_folder()
    version = download.release.version
    print_line(f"{output}: {version}")
    if reason := find_rejection(agent.state, version):  # it is still fetched, as `evaluate` needs it to find the cause
        logger.critical("DO NOT SERVE %s, only evaluate it: %s is rejected, because %s", output, version, reason)
    if not register_release(agent.state, output):
        logger.warning(
            "a revocation will not be reported, as no agent uses these settings: fetch again regularly, or add --watch"
        )


def _require_unfollowed(output: Path, version: str) -> None:
    """Raise UsageError if fetching `version` into `output` could change the model of a server."""
    remedy = "give another folder; to change what servers get, pin the version at the aggregator"
    if not version:
        raise UsageError("--version is empty", remedy="give a version's name, or leave --version out")
    for folder in output.parents:
        if is_file(folder / CONFIRMATION_FILE) or is_file(folder / SIGNER_FILE):
            raise UsageError(f"{folder} follows the served model", remedy=remedy)
    installed = versions_in([output]).get(output, version)
    if installed != version:
        raise UsageError(f"{output} holds {installed}, which a server may be using", remedy=remedy)


def _require_replaceable(output: Path) -> None:
    """Raise UsageError unless `output` is absent, empty, or a release with no other files in it."""
    if output.is_mount():
        raise UsageError(f"{output} is a volume, and cannot be replaced", remedy=f"give a folder in it: {output}/model")
    if is_file(output):
        unexpected: Sequence[str] = [output.name]
    else:
        unexpected = sorted(path.relative_to(output).as_posix() for path in output.rglob("*") if not is_dir(path))
        if is_file(output / DESCRIPTION_FILE):
            with suppress(ReleaseError):
                unexpected = compare_checksums(output).extra
    if unexpected:
        raise UsageError(f"{output} holds other files ({unexpected[0]})", remedy="give an empty folder")
