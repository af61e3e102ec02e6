"""Downloads a release to a staging folder, and installs it once it is verified."""

import logging
import shutil
from collections.abc import Callable, Iterable
from dataclasses import dataclass
from pathlib import Path

from agent.releases.revoked_versions import forget_revoked
from agent.runtime import Agent, policy_name
from agent.transport.client import is_up_to_date, safe_join
from datavector.errors import NotFound, ReleaseError
from datavector.release import CHECKSUMS_FILE, SIGNATURE_FILE
from datavector.release.states import new_state, newest_state
from datavector.utils.console import progress
from datavector.utils.fs import fsync, link_or_copy
from datavector.utils.paths import exists, is_file
from datavector.wire.v1.exchange_pb2 import DescribeReleaseReply, FileInfo

logger = logging.getLogger(__name__)

Verify = Callable[[Path], None]
"""Raises DataVectorError if a release folder fails verification."""


def describe_release(
    agent: Agent, fetched: Iterable[str], *, newest: bool = False, allow_none: bool = False
) -> DescribeReleaseReply:
    """Describe the served, or the newest, release of the configured policy.

    If no policy is configured and the aggregator has several, use the policy of a fetched release, or else the one that
    the agent used at its last start.

    Args:
        fetched: versions of the local releases. Each begins with its policy's name, as in lesions-0123456789.
        allow_none: as for `Client.describe_release`.
    """
    try:
        return agent.client.describe_release(agent.settings.policy or "", newest=newest, allow_none=allow_none)
    except NotFound:
        policy = next((version.rpartition("-")[0] for version in fetched), "") or policy_name(agent.settings)
        if agent.settings.policy or not policy:
            raise
        return agent.client.describe_release(policy, newest=newest, allow_none=allow_none)


def verify_download(release: Path, ca: Path | None, report: Callable[[str], None] = logger.info) -> None:
    """Verify a release as `datavector verify` does. `ca=None` skips the signer check.

    Args:
        report: gets a line for each check, if all have passed. Failed ones are only in the error.
    """
    from datavector.release.verify import verify_release

    checks = verify_release(release, ca).checks
    if failures := [f"FAIL  {check.name:<12} {check.detail}" for check in checks if not check.ok]:
        raise ReleaseError(f"{release} does not verify: {'; '.join(failures)}", remedy="fetch the release again")
    for check in checks:
        report(f"ok    {check.name:<12} {check.detail}")


def staging_folder(folder: Path) -> Path:
    """Return the folder into which the release for `folder` is downloaded."""
    return folder.with_name(f".{folder.name}.partial")


@dataclass(frozen=True)
class ReleaseDownload:
    """A release that the aggregator offers, and the folder in which to install it."""

    release: DescribeReleaseReply
    folder: Path

    @property
    def _staging(self) -> Path:
        return staging_folder(self.folder)

    def is_installed(self) -> bool:
        """Whether the folder is up to date. The model is not read."""
        return all(
            self._installed(file) for file in self.release.files if file.name in (CHECKSUMS_FILE, SIGNATURE_FILE)
        )

    def _reuse_installed_files(self) -> None:
        """Stage the files that have not changed, so that `fetch` skips them."""
        for file in self.release.files:
            staged = safe_join(self._staging, file.name)
            if not exists(staged) and (installed := self._installed(file)):
                link_or_copy(installed, staged)

    def fetch(self, agent: Agent, verify: Verify) -> None:
        """Complete the staging folder, resuming if possible, and verify it."""
        self._reuse_installed_files()
        version = self.release.version
        targets = {safe_join(self._staging, file.name): file for file in self.release.files}
        with progress(f"release {version}") as on_progress:
            # Small files first: of a state that is replaced meanwhile, the aggregator soon has only the model.
            for target in sorted(targets, key=lambda path: targets[path].size):
                agent.client.fetch(targets[target], target, release=version, on_progress=on_progress)
        for path in self._staging.rglob("*"):
            if is_file(path) and path not in targets:  # left by an interrupted download of another version
                path.unlink()
        verify(self._staging)
        forget_revoked(agent.state, version)

    def replace_folder(self) -> None:
        """Install the fetched release instead of whichever the folder has."""
        old = self.folder.with_name(f".{self.folder.name}.old")
        shutil.rmtree(old, ignore_errors=True)
        if exists(self.folder):
            self.folder.rename(old)
        self._staging.rename(self.folder)
        fsync(self.folder.parent)
        shutil.rmtree(old, ignore_errors=True)

    def install(self) -> None:
        """Install the fetched release as the newest state of its version, beside those that may be in use."""
        if not exists(newest_state(self.folder)):
            self.replace_folder()
            return
        with new_state(self.folder) as state:
            self._staging.rename(state)

    def _installed(self, file: FileInfo) -> Path | None:
        path = safe_join(newest_state(self.folder), file.name)
        return path if is_up_to_date(path, file) else None
