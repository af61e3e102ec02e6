"""A hospital *rejects* a release that is clearly worse than chance on its own test split. Its servers then refuse it.

A rejection is the file `rejected/VERSION.json` in the agent's folder `personalised`, which is the `folder` of these
functions. Only the agent writes and removes it. It also covers the personalised models of that release.
"""

from __future__ import annotations

import json
from contextlib import suppress
from pathlib import Path

from datavector.release.personalised import release_of
from datavector.utils.fs import write_json

REJECTED_FOLDER = "rejected"
FORMAT = "datavector-rejection/1"
_READ_ERRORS = (OSError, ValueError, KeyError, TypeError)


def read_rejection(folder: Path, version: str) -> str:
    """Return why the hospital has rejected a version; "" if it has not. A record that cannot be read rejects too."""
    path = _path(folder, version)
    try:
        return str(json.loads(path.read_bytes())["reason"])
    except (FileNotFoundError, NotADirectoryError):
        return ""
    except _READ_ERRORS as error:
        return f"{path} cannot be read ({error})"


def list_rejections(folder: Path) -> dict[str, str]:
    """Return the rejected versions, each with the `labels` of its record; "" if that cannot be read."""
    rejections = {}
    for path in (folder / REJECTED_FOLDER).glob("*.json"):
        rejections[path.stem] = ""
        with suppress(*_READ_ERRORS):
            rejections[path.stem] = json.loads(path.read_bytes())["labels"]
    return rejections


def write_rejection(folder: Path, version: str, reason: str, labels: str = "") -> None:
    """Reject a version. `labels` is a digest of the labelled images on which it was judged."""
    write_json(_path(folder, version), {"format": FORMAT, "reason": reason, "labels": labels})


def lift_rejection(folder: Path, version: str) -> None:
    _path(folder, version).unlink(missing_ok=True)


def _path(folder: Path, version: str) -> Path:
    return folder / REJECTED_FOLDER / f"{release_of(Path(version).name)}.json"  # the aggregator names no folder
