"""Run an aggregator and hospitals' agents as local processes, each with its own configuration file.

Tests: tests/integration/test_demo.py.
"""

from __future__ import annotations

import json
import os
import time
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence
from contextlib import AbstractContextManager, ExitStack, contextmanager
from pathlib import Path
from typing import Any, TypeVar

from aggregator.control.planning.input_status import awaits_cohort
from aggregator.embedded.registry import SqliteRegistry
from aggregator.resources.policy import PolicyStatus
from aggregator.resources.version import ModelVersion, Phase, newest_ready
from aggregator.store.inbox import Inbox
from datavector.apps.demo.processes import Process, running
from datavector.errors import DataError, DataVectorError, NotReady
from datavector.utils.cpu_memory import available_cores

LISTENING = "listening on "  # precedes the address in the aggregator's log
MAX_START_SECONDS = 120
MAX_MERGE_SECONDS = 600
POLL_SECONDS = 0.2
QUOTED_LOG_LINES = 3
MAX_CONCURRENT_AGENTS = 4  # each needs about 1 GiB to train

Result = TypeVar("Result")


class LocalDeployment:
    """Starts the processes. Each has its files in `folder/<name>/`, and its log in `folder/<name>.log`.

    Attributes:
        certificates: the folder with all certificates and keys.
        address: the aggregator's host:port, once it runs.
    """

    def __init__(self, folder: Path, certificates: Path) -> None:
        self.folder = folder
        self.certificates = certificates
        self.address = ""

    @contextmanager
    def aggregator(self, base: Path, policy: Mapping[str, Any]) -> Iterator[Path]:
        """Run an aggregator on a free loopback port while the block runs. Yields the folder of its store."""
        folder = self.folder / "aggregator"
        folder.mkdir(parents=True, exist_ok=True)
        (folder / "policy.yaml").write_text(json.dumps(policy, indent=2), encoding="utf-8")  # JSON is also YAML
        write_toml(
            folder / "aggregator.toml",
            {
                "store": folder / "store",
                "policy": folder / "policy.yaml",
                "base": base,
                "listen": "127.0.0.1:0",
                "tls": self.tls("aggregator"),
                "signing": {
                    "certificate": self.certificates / "releases.crt",
                    "key": self.certificates / "releases.key",
                },
                "limits": {"poll_seconds": 1},
            },
        )
        log = self.log("aggregator")
        with running(["aggregator", "--config", str(folder / "aggregator.toml")], log, available_cores()) as process:
            self.address = _wait_for_address(process, log)
            yield folder / "store"

    def write_agent(self, hospital: str, data: Path, training: Mapping[str, Any], about: Mapping[str, str]) -> None:
        """Write a hospital's agent.toml, and the about.toml that describes its images."""
        folder = self.folder / hospital
        write_toml(folder / "about.toml", about)
        write_toml(
            folder / "agent.toml",
            {
                "hospital": hospital,
                "aggregator": self.address,
                "state": self.state_folder(hospital),
                "datasheet": folder / "about.toml",
                "tls": self.tls(hospital),
                "data": {"path": data},
                "training": training,
            },
        )

    def run(self, hospitals: Sequence[str], *command: str) -> None:
        """Run a `datavector` command for each hospital, several at a time, and wait until all have succeeded."""
        for first in range(0, len(hospitals), MAX_CONCURRENT_AGENTS):
            self._run_concurrently(hospitals[first : first + MAX_CONCURRENT_AGENTS], command)

    def start(self, hospital: str, command: Sequence[str], threads: int) -> AbstractContextManager[Process]:
        """Run a hospital's `datavector` command while the block runs."""
        config = self.folder / hospital / "agent.toml"
        return running([*command, "--config", str(config)], self.log(hospital), threads)

    def _run_concurrently(self, hospitals: Sequence[str], command: Sequence[str]) -> None:
        threads = max(1, available_cores() // len(hospitals))
        with ExitStack() as stack:
            processes = {name: stack.enter_context(self.start(name, command, threads)) for name in hospitals}
            for hospital, process in processes.items():
                process.join()
                if process.exitcode != 0:
                    log = self.log(hospital)
                    raise DataVectorError(
                        f"{hospital}: `{' '.join(command)}` failed: {_tail(log)}", remedy=f"see {log}"
                    )

    def state_folder(self, hospital: str) -> Path:
        return self.folder / hospital / "state"

    def vector(self, hospital: str) -> Path:
        """Return the file of the vector that a hospital has trained from the base model."""
        path = self.state_folder(hospital) / "vector.safetensors"
        if not path.is_file():
            remedy = f"give it more images of each class, or a larger --images; see {self.log(hospital)}"
            raise DataError(f"{hospital} has too few images to train", remedy=remedy)
        return path

    def last_log_line(self, hospitals: Sequence[str]) -> str:
        """Return the newest line of these hospitals' logs, with the hospital's name instead of the timestamp."""
        log = max(filter(Path.is_file, map(self.log, hospitals)), key=os.path.getmtime, default=None)
        if log is None:
            return "starting"
        _, _, message = _tail(log, num_lines=1).partition(" ")
        return f"{log.stem}: {message or 'starting'}"

    def log(self, name: str) -> Path:
        return self.folder / f"{name}.log"

    def tls(self, name: str) -> dict[str, Path]:
        return {
            "certificate": self.certificates / f"{name}.crt",
            "key": self.certificates / f"{name}.key",
            "ca": self.certificates / "ca.crt",
        }


def wait_for_inbox(inbox: Inbox) -> None:
    """Wait until every upload is in the aggregator's registry."""
    _poll(lambda: not inbox.names())


def wait_for_revocation(registry: SqliteRegistry, hospital: str) -> None:
    """Wait until no Ready version contains a hospital that has withdrawn."""
    _poll(lambda: not newest_ready(version for version in registry.versions() if hospital in version.hospitals))


def wait_for_model(registry: SqliteRegistry, is_wanted: Callable[[ModelVersion], bool]) -> ModelVersion:
    """Wait until the aggregator has a Ready version for which `is_wanted` is true."""

    def find_ready_version() -> ModelVersion | None:
        versions = [version for version in registry.versions() if is_wanted(version)]
        _require_no_failure(versions)
        return next((version for version in versions if version.status.phase is Phase.READY), None)

    return _poll(find_ready_version)


def wait_for_cohorts(registry: SqliteRegistry, hospitals: Collection[str]) -> tuple[ModelVersion | None, PolicyStatus]:
    """Wait until the last upload of each of these hospitals is in the newest model, or is held for lack of a cohort.

    Returns:
        The newest model, if there is one, and the policy's status, which lists the held vectors.

    Raises:
        NotReady: A vector is quarantined, or the merge has failed.
    """

    def find_outcome() -> tuple[ModelVersion | None, PolicyStatus] | None:
        (policy,) = registry.policies()
        vectors = sorted(registry.vectors(), key=lambda vector: vector.spec.sequence)
        for vector in vectors:
            if vector.quarantine_reason and vector.spec.hospital in hospitals:
                raise NotReady(
                    f"the data vector of {vector.spec.hospital} is quarantined: {vector.quarantine_reason}",
                    remedy="check that hospital's images and labels with `datavector check`",
                )
        versions = registry.versions()
        _require_no_failure(version for version in versions if set(hospitals) <= set(version.hospitals))
        if any(version.status.phase is Phase.PENDING for version in versions):
            return None
        newest = newest_ready(versions)
        merged = newest.vector_names if newest else frozenset()
        released = {name for version in versions if version.status.ready_at for name in version.vector_names}
        last_uploads = {vector.spec.hospital: vector for vector in vectors if vector.is_usable}
        # The policy's status is saved last, so it may still describe a hospital's previous vector.
        settled = {
            hospital
            for hospital, vector in last_uploads.items()
            if vector.name in merged
            or (hospital in policy.status.alone and awaits_cohort(vector))
            or (hospital in policy.status.parted and vector.name in released)
        }
        is_current = policy.status.latest_version == (newest.name if newest else None)
        return (newest, policy.status) if is_current and settled >= set(hospitals) else None

    return _poll(find_outcome)


def _require_no_failure(versions: Iterable[ModelVersion]) -> None:
    for version in versions:
        if version.status.phase is Phase.FAILED:
            raise NotReady(version.status.message, remedy="see the aggregator's log")


def _poll(find: Callable[[], Result | None]) -> Result:
    """Call `find` until it returns a true value, for at most MAX_MERGE_SECONDS."""
    deadline = time.monotonic() + MAX_MERGE_SECONDS
    while time.monotonic() < deadline:
        result = find()
        if result:
            return result
        time.sleep(POLL_SECONDS)
    raise NotReady(f"the expected model was not ready after {MAX_MERGE_SECONDS} s", remedy="see the aggregator's log")


def write_toml(path: Path, content: Mapping[str, Any]) -> None:
    """Write settings with at most one level of tables. Paths become relative to the file."""

    def format_setting(name: str, value: Any) -> str:
        if isinstance(value, Path):
            value = os.path.relpath(value, path.parent)
        return f"{name} = {json.dumps(value, ensure_ascii=False)}"  # JSON's strings, numbers and lists are valid TOML

    lines = [format_setting(name, value) for name, value in content.items() if not isinstance(value, Mapping)]
    for table_name, table in content.items():
        if isinstance(table, Mapping):
            lines += ["", f"[{table_name}]"]
            lines += [format_setting(name, value) for name, value in table.items()]
    path.parent.mkdir(parents=True, exist_ok=True)
    path.write_text("\n".join(lines) + "\n", encoding="utf-8")


def _wait_for_address(process: Process, log: Path) -> str:
    deadline = time.monotonic() + MAX_START_SECONDS
    while time.monotonic() < deadline and process.is_alive():
        for line in log.read_text(encoding="utf-8").splitlines():
            if LISTENING in line:
                return line.partition(LISTENING)[2].split()[0]
        time.sleep(POLL_SECONDS)
    raise DataVectorError(f"the aggregator did not start: {_tail(log)}", remedy=f"see {log}")


def _tail(log: Path, num_lines: int = QUOTED_LOG_LINES) -> str:
    """Return the last lines of a log, joined into one."""
    return " ".join(log.read_text(encoding="utf-8", errors="replace").strip().splitlines()[-num_lines:])
