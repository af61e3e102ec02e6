"""The *states* of a release: whole, signed folders that never change.

New results, or the end of an update, give a release a new state. It is built beside the earlier ones, with hard links
to the unchanged files, and a link such as `current` is then switched. A reader resolves that link once.

    VERSION/                          the release's *home*, which holds its first state
    .VERSION.states/TIME/VERSION/     each later state

A replaced state stays for GRACE_NS, so that its readers can finish.

Tests: tests/datavector/release/test_states.py.
"""

import shutil
import time
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from itertools import pairwise
from pathlib import Path

from datavector.utils.fs import fsync, fsync_tree, replace_symlink, translate_disk_full
from datavector.utils.paths import glob, is_dir

GRACE_NS = 5 * 60 * 10**9
_SUFFIX = ".states"


def states_folder(home: Path) -> Path:
    return home.with_name(f".{home.name}{_SUFFIX}")


def trash_folder(home: Path) -> Path:
    return home.with_name(f".{home.name}.erased")


def list_states(home: Path) -> list[Path]:
    """Return a release's states, newest first. The last is `home`, which need not exist."""
    return [*(path / home.name for path in sorted(glob(states_folder(home), "[0-9]*"), reverse=True)), home]


def newest_state(home: Path) -> Path:
    return list_states(home)[0]


def home_of(state: Path) -> Path:
    states = state.parent.parent
    return states.with_name(state.name) if states.name == f".{state.name}{_SUFFIX}" else state


def list_homes(folder: Path) -> set[Path]:
    """Return the homes of the releases in a folder. An incomplete one's folder is hidden, and does not count."""
    names = (path.name for path in glob(folder, "*") if is_dir(path) and not path.is_symlink())
    return {folder / version_in(name) for name in names if name.endswith(_SUFFIX) or not name.startswith(".")}


def version_in(name: str) -> str:
    """Return the version to which a folder of this name belongs: a home, or a hidden one such as .VERSION.partial."""
    return name[1:].rpartition(".")[0] if name.startswith(".") else name


def resolve_link(release: Path) -> Path:
    """Return the state that a link leads to now, and any other path as it is."""
    return release.resolve() if release.is_symlink() else release


def is_linked(link: Path, version: str) -> bool:
    """Whether a link leads to the newest state of the release beside it."""
    return link.is_symlink() and link.parent / link.readlink() == newest_state(link.with_name(version))


def link_newest_state(link: Path, version: str) -> None:
    if not is_linked(link, version):
        replace_symlink(link, str(newest_state(link.with_name(version)).relative_to(link.parent)))


@contextmanager
def new_state(home: Path) -> Iterator[Path]:
    """Yield a path at which to create a folder. It becomes the newest state when the block ends without an error."""
    staging = states_folder(home) / "partial"
    shutil.rmtree(staging, ignore_errors=True)
    previous = newest_state(home)
    created_at = max(time.time_ns(), 0 if previous == home else int(previous.parent.name) + 1)
    try:
        with translate_disk_full(home):
            staging.mkdir(parents=True)
            yield staging / home.name
            fsync_tree(staging)
            staging.rename(staging.with_name(f"{created_at:020}"))
    finally:
        shutil.rmtree(staging, ignore_errors=True)
    fsync(staging.parent)
    fsync(home.parent)


def is_past_grace(replaced_at_ns: int) -> bool:
    return abs(time.time_ns() - replaced_at_ns) > GRACE_NS  # the clock may have been set back


def delete_replaced_states(home: Path) -> None:
    """Delete the states that were replaced before the grace period. No link may lead to one of them any more."""
    for successor, state in pairwise(list_states(home)):
        if is_past_grace(int(successor.parent.name)):
            shutil.rmtree(state if state == home else state.parent, ignore_errors=True)


def delete_release(home: Path) -> None:
    """Delete all states. Each folder is hidden first, so that a kill leaves no partial or outdated state the newest."""
    trash = trash_folder(home)
    shutil.rmtree(trash, ignore_errors=True)
    for folder in (home, states_folder(home)):
        with suppress(FileNotFoundError):
            folder.rename(trash)
            shutil.rmtree(trash)
