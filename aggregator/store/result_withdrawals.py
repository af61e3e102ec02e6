"""The permanent record that a hospital has withdrawn its evaluation results.

    withdrawn/results.<hospital>.<version>.<time in ns>    an empty file; without a version, it is about all

A record covers the results whose files were written until its time, and so spares those sent after a rejoin. These can
have the same bytes, so a digest would not do. Backups keep the times of files, and never roll this folder back.
"""

import re
import time
from pathlib import Path

from datavector.utils.disk_reserve import with_reserve
from datavector.utils.fs import atomic_write
from datavector.utils.paths import glob

ALL_VERSIONS = ""
DAY_NS = 86_400 * 10**9
_RECORD_NAME = re.compile(r"results\.([^.]+)\.(.*)\.(\d+)")


class ResultWithdrawals:
    """The records of a store, as they were when this object was created."""

    def __init__(self, store: Path) -> None:
        self._store = store
        self._times: dict[tuple[str, str], int] = {}
        for path in glob(store, "withdrawn/results.*"):
            if match := _RECORD_NAME.fullmatch(path.name):
                key = (match[1], match[2])
                self._times[key] = max(self._times.get(key, 0), int(match[3]))

    def last_time(self, hospital: str, version: str) -> int:
        """Return when a hospital last withdrew its results on a version, in ns; -1 if it never has."""
        return max(self._times.get((hospital, scope), -1) for scope in (version, ALL_VERSIONS))

    def covers(self, path: str, mtime_ns: int | None = None) -> bool:
        """Whether a file, relative to the store, holds withdrawn results. `mtime_ns` is that of a backup's copy."""
        match path.split("/"):
            case ["versions", version, "evaluations", name]:
                withdrawn_at = self.last_time(name.removesuffix(".json"), version)
                return (_mtime_ns(self._store / path) if mtime_ns is None else mtime_ns) <= withdrawn_at
        return False

    def versions_with_results(self, hospital: str) -> dict[str, int]:
        """Return the versions of which the store has a hospital's results, not withdrawn, with the files' times."""
        files = glob(self._store, f"versions/*/evaluations/{hospital}.json")
        times = {path.parents[1].name: _mtime_ns(path) for path in files}
        return {version: mtime for version, mtime in times.items() if mtime > self.last_time(hospital, version)}

    def record(self, hospital: str, version: str = ALL_VERSIONS) -> None:
        """Withdraw the results that a hospital has sent so far. A repetition within a day writes nothing."""
        times = [
            mtime for name, mtime in self.versions_with_results(hospital).items() if version in (name, ALL_VERSIONS)
        ]
        now = max([time.time_ns(), *times])  # the clock may have been set back
        if not times and now - self.last_time(hospital, version) < DAY_NS:
            return

        def write() -> None:
            with atomic_write(self._store / "withdrawn" / f"results.{hospital}.{version}.{now}", mode=0o600):
                pass

        with_reserve(self._store, write)
        self._times[hospital, version] = now


def _mtime_ns(path: Path) -> int:
    try:
        return path.stat().st_mtime_ns
    except FileNotFoundError:  # just deleted
        return 0
