"""Tells a server that follows a folder when the aggregator last confirmed its model, for `--max-stale-days`."""

import json
import time
from datetime import UTC, datetime, timedelta
from pathlib import Path

from datavector.release import CONFIRMATION_FILE
from datavector.utils.fs import write_json
from datavector.utils.paths import is_file

CONFIRMATION_INTERVAL_SECONDS = 60  # between rewrites of the file
_STARTED_AT = time.time()  # a starting server waits for its fetcher's first confirmation


def was_ever_confirmed(folder: Path) -> bool:
    """Return whether a poll is recorded. In a watched folder, the file begins as `claim_folder`'s empty one."""
    path = folder / CONFIRMATION_FILE
    return is_file(path) and path.stat().st_size > 0


def is_stale(folder: Path, max_days: float) -> bool:
    """Return whether the last recorded poll is older than this; never for 0."""
    if not (max_days and was_ever_confirmed(folder)):
        return False
    confirmed = datetime.fromisoformat(json.loads((folder / CONFIRMATION_FILE).read_bytes())["confirmed"])
    return datetime.now(UTC) - confirmed > timedelta(days=max_days)


def write_confirmation(folder: Path, *, no_release: bool = False) -> None:
    """Record a successful poll for revocations.

    Args:
        no_release: the aggregator is certain that it has none, so the chart's readiness probe expects no model.
    """
    path = folder / CONFIRMATION_FILE
    written_at = path.stat().st_mtime if was_ever_confirmed(folder) else 0
    is_old = written_at < _STARTED_AT or abs(time.time() - written_at) > CONFIRMATION_INTERVAL_SECONDS
    if is_old or json.loads(path.read_bytes()).get("no_release") != no_release:
        now = datetime.now(UTC).isoformat(timespec="seconds")
        write_json(path, {"format": "datavector-watch/1", "confirmed": now, "no_release": no_release})
