"""A watched folder, like an agent's `personalised`, has a link to its release. Commands take either of the two."""

from pathlib import Path

from datavector.errors import ReleaseError
from datavector.release import CONFIRMATION_FILE, CURRENT_LINK, MODEL_FILE
from datavector.release.personalised import PERSONALISED_FOLDER, SIGNER_FILE
from datavector.release.states import resolve_link
from datavector.utils.paths import exists, is_file


def find_release(path: Path) -> Path:
    """Return the state of a release that such a folder, or any link, leads to now; any other path as it is."""
    folder = find_followed_folder(path)
    if not _is_maintained(folder):
        return resolve_link(path)
    if not exists(folder / CURRENT_LINK):
        raise ReleaseError(
            f"{folder} has no model: none has arrived yet, or it was revoked, or this hospital has rejected it",
            remedy="see the log of the agent, or of `release fetch --watch`, which brings the next one",
        )
    return resolve_link(folder / CURRENT_LINK)


def find_followed_folder(path: Path) -> Path:
    """Return the folder for such a link, which need not exist, and any other path as it is."""
    is_link = path.name == CURRENT_LINK and (path.is_symlink() or not exists(path))
    # A server may start before the agent has marked its folder.
    is_followed = is_link and (_is_maintained(path.parent) or path.parent.name == PERSONALISED_FOLDER)
    return path.parent if is_followed else path


def _is_maintained(folder: Path) -> bool:
    is_marked = any(is_file(folder / name) for name in (SIGNER_FILE, CONFIRMATION_FILE))
    return is_marked and not exists(folder / MODEL_FILE)
