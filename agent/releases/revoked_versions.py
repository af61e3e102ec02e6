"""The folder `revoked` in a state folder: an empty file for each release that it knows to be revoked.

Several processes hear of revocations, and separate files need no lock. The verdict reads them.
"""

from collections.abc import Collection
from contextlib import suppress
from pathlib import Path

from agent.state_folder import AGENT, StateFolder
from datavector.release.personalised import release_of
from datavector.utils.paths import exists, is_file


def record_revoked(state: StateFolder, versions: Collection[str]) -> None:
    """Record them, if permitted. A folder that no agent has claimed stays as it is, or none could start there."""
    with suppress(OSError):
        if exists(state.root / f".datavector-{AGENT}"):
            for version in versions:
                _marker(state, version).parent.mkdir(exist_ok=True)
                _marker(state, version).touch()


def forget_revoked(state: StateFolder, version: str) -> None:
    """An aggregator that is restored from a backup calls the versions that it lacks revoked, and may rebuild them."""
    with suppress(OSError):
        _marker(state, version).unlink()


def is_revoked(state: StateFolder, version: str) -> bool:
    """Whether a release, or the release of a personalised model, is known to be revoked."""
    return is_file(_marker(state, version))


def _marker(state: StateFolder, version: str) -> Path:
    """The aggregator chooses the version, but not the folder."""
    return state.root / "revoked" / Path(release_of(version)).name
