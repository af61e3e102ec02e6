"""Finds and erases the local heads in a state folder, with their cached features and their exports."""

import shutil
from collections.abc import Iterable
from contextlib import suppress
from pathlib import Path

from agent.state_folder import StateFolder
from datavector.release import local_model_path


def local_head_path(state: StateFolder, version: str) -> Path:
    """The file of a release's local head. The aggregator chooses the version, but not the folder."""
    return state.local_heads / f"{Path(version).name}.npz"


def local_head_versions(state: StateFolder) -> set[str]:
    """The versions that have a local head."""
    return {path.stem for path in state.local_heads.glob("*.npz")}


def erase_revoked_local_head(state: StateFolder, version: str, releases: Iterable[Path]) -> None:
    """Delete a version's head, its exports beside these releases, and the features, as far as that is permitted."""
    _delete(local_head_path(state, version), *map(local_model_path, releases))
    with suppress(OSError):
        _delete(*state.local_heads.glob("*.npy"))  # the features


def erase_local_heads(state: StateFolder) -> None:
    """Delete the local heads, and their exports as far as that is permitted."""
    if state.local_heads.is_dir():
        shutil.rmtree(state.local_heads)
    else:
        state.local_heads.unlink(missing_ok=True)
    _delete(*(local_model_path(Path(folder)) for folder in state.release_folders()))


def _delete(*files: Path) -> None:
    for file in files:
        with suppress(OSError):
            file.unlink()
