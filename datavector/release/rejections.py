"""A hospital *rejects* a release that is clearly worse than chance on its own test split. Its servers then refuse it.

A rejection is the file `rejected/VERSION.json` in the agent's folder `personalised`, which is the `folder` of these
functions. Only the agent writes and removes it. It also covers the personalised models of that release.
"""

import json
from pathlib import Path

from datavector.release.personalised import release_of
from datavector.utils.fs import write_json

REJECTED_FOLDER = "rejected"
FORMAT = "datavector-rejection/1"


def read_rejection(folder: Path, version: str) -> str:
    """Return why the hospital has rejected a version; "" if it has not. A record that cannot be read rejects too."""
    path = _path(folder, version)
    try:
        return str(json.loads(path.read_bytes())["reason"])
    except FileNotFoundError, NotADirectoryError:
        return ""
    except (OSError, ValueError, KeyError, TypeError) as error:
        return f"{path} cannot be read ({error})"


def write_rejection(folder: Path, version: str, reason: str) -> None:
    write_json(_path(folder, version), {"format": FORMAT, "reason": reason})


def lift_rejection(folder: Path, version: str) -> None:
    _path(folder, version).unlink(missing_ok=True)


def _path(folder: Path, version: str) -> Path:
    return folder / REJECTED_FOLDER / f"{release_of(Path(version).name)}.json"  # the aggregator names no folder
