"""Downloads a release to a staging folder, and installs it once it is verified."""

from __future__ import annotations

import shutil
from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path

from agent.transport.client import Client, is_up_to_date, safe_join
from datavector.release import CHECKSUMS_FILE, DESCRIPTION_FILE, SIGNATURE_FILE, local_model_path
from datavector.utils.console import progress
from datavector.utils.fs import fsync, link_or_copy
from datavector.wire.v1.exchange_pb2 import DescribeReleaseReply, FileInfo

# One of these changes whenever a release does. They are replaced last and in this order, because a server reloads when
# the signature changes or, if it verifies none, the description.
UPDATE_MARKERS = (CHECKSUMS_FILE, DESCRIPTION_FILE, SIGNATURE_FILE)

Verify = Callable[[Path], None]
"""Raises DataVectorError if a release folder fails verification."""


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
        return all(self._has(file) for file in self.release.files if file.name in UPDATE_MARKERS)

    def reuse_installed_files(self) -> None:
        """Stage the files that have not changed, so that `fetch` skips them."""
        for file in self.release.files:
            staged = safe_join(self._staging, file.name)
            if not staged.exists() and self._has(file):
                link_or_copy(safe_join(self.folder, file.name), staged)

    def fetch(self, client: Client, verify: Verify) -> None:
        """Complete the staging folder, resuming if possible, and verify it."""
        version = self.release.version
        targets = {safe_join(self._staging, file.name): file for file in self.release.files}
        with progress(f"release {version}") as on_progress:
            # Small files first: the reports may be rewritten while the model is still downloading.
            for target in sorted(targets, key=lambda path: targets[path].size):
                client.fetch(targets[target], target, release=version, on_progress=on_progress)
        for path in self._staging.rglob("*"):
            if path.is_file() and path not in targets:  # left by an interrupted download of another version
                path.unlink()
        verify(self._staging)

    def replace_folder(self) -> None:
        """Install the fetched release instead of whichever the folder has."""
        old = self.folder.with_name(f".{self.folder.name}.old")
        shutil.rmtree(old, ignore_errors=True)
        local_model_path(self.folder).unlink(missing_ok=True)
        if self.folder.exists():
            self.folder.rename(old)
        self._staging.rename(self.folder)
        fsync(self.folder.parent)
        shutil.rmtree(old, ignore_errors=True)

    def update_folder(self) -> None:
        """Install the changed files of the same version. A server would take a missing folder for a revocation."""
        changed = {file.name for file in self.release.files if not self._has(file)}
        for name in [*changed.difference(UPDATE_MARKERS), *(name for name in UPDATE_MARKERS if name in changed)]:
            target = safe_join(self.folder, name)
            target.parent.mkdir(parents=True, exist_ok=True)
            safe_join(self._staging, name).replace(target)
        fsync(self.folder)
        shutil.rmtree(self._staging)

    def _has(self, file: FileInfo) -> bool:
        return is_up_to_date(safe_join(self.folder, file.name), file)
