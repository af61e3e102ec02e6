"""The folders into which a hospital has fetched releases. The state folder lists them, for a later revocation."""

import json
import os
from collections.abc import Iterable
from contextlib import suppress
from pathlib import Path

from agent.state_folder import StateFolder
from datavector.release import DESCRIPTION_FILE
from datavector.release.rejections import read_rejection
from datavector.utils.fs import write_json
from datavector.utils.paths import is_file


def register_release(state: StateFolder, release: Path) -> bool:
    """Tell the agent of a fetched release; False if no agent uses this state folder."""
    if not is_file(state.ledger.path):
        return False
    if str(release) not in (folders := state.release_folders()):
        write_json(state.releases, sorted([*folders, str(release)]), mode=0o600)
    return True


def fetched_releases(state: StateFolder) -> dict[Path, str]:
    """Return the version of each fetched release that is still on disk, by folder."""
    return versions_in(map(Path, state.release_folders()))


def find_rejection(state: StateFolder, version: str) -> str:
    """Return why the hospital rejects a version, or "". A client beside another user's agent cannot know."""
    return read_rejection(state.personalised, version) if os.access(state.root, os.X_OK) else ""


def versions_in(folders: Iterable[Path]) -> dict[Path, str]:
    """Return the version in each of those folders that contain a release."""
    versions = {}
    for folder in folders:
        with suppress(OSError, ValueError, KeyError):
            versions[folder] = json.loads((folder / DESCRIPTION_FILE).read_bytes())["version"]
    return versions


def linked_version(current: Path) -> str:
    """Return the version that the symlink `current` points to; "" if there is no link."""
    return current.readlink().name if current.is_symlink() else ""
