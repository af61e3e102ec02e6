"""Runs the aggregation site and the hospitals, each as a process with a configuration file of its own."""

from __future__ import annotations

import json
import os
import signal
import subprocess
import time
from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager
from pathlib import Path
from typing import Any

from aggregator.embedded.registry import SqliteRegistry
from aggregator.resources.policy import PolicyStatus
from aggregator.resources.version import ModelVersion, Phase, newest_ready
from datavector.errors import DataVectorError, NotReady
from datavector.utils.child_python import python_module

LISTENING = "listening on "  # the aggregator logs this, and its address
START_SECONDS, READY_SECONDS = 120, 600  # longest waits for the aggregator's start, and for a merged model


class LocalDeployment:
    """Starts processes. Each has a folder in `folder`, and writes `folder`/<name>.log.

    Attributes:
        certificates: folder with the certificates of all sites.
        address: host:port of the aggregator, once it runs.
    """

    def __init__(self, folder: Path, certificates: Path) -> None:
        self.folder = folder
        self.certificates = certificates
        self.address = ""

    @contextmanager
    def aggregator(self, base: Path, policy: Mapping[str, Any]) -> Iterator[Path]:
        """Runs an aggregator on a free port of this machine while the block runs. Yields its store's folder."""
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
                "tls": self._tls("aggregator"),
                "signing": {
                    "certificate": self.certificates / "releases.crt",
                    "key": self.certificates / "releases.key",
                },
                "limits": {"poll_seconds": 1},
            },
        )
        log = self._log("aggregator")
        with _running(["aggregator", "--config", str(folder / "aggregator.toml")], log) as process:
            self.address = _wait_for_address(process, log)
            yield folder / "store"

    def write_agent(self, hospital: str, data: Path, training: Mapping[str, Any], about: Mapping[str, str]) -> None:
        """Writes the configuration of a hospital's agent, and what is said of its images."""
        folder = self.folder / hospital
        write_toml(folder / "about.toml", about)
        write_toml(
            folder / "agent.toml",
            {
                "hospital": hospital,
                "aggregator": self.address,
                "state": folder / "state",
                "about": folder / "about.toml",
                "tls": self._tls(hospital),
                "data": {"path": data},
                "training": training,
            },
        )

    def run(self, hospitals: Collection[str], *command: str) -> None:
        """Runs a command of `datavector` with each hospital's configuration, all at once, and waits for their ends."""
        with ExitStack() as running:
            processes = {}
            for hospital in hospitals:
                config = self.folder / hospital / "agent.toml"
                started = _running([*command, "--config", str(config)], self._log(hospital))
                processes[hospital] = running.enter_context(started)
            for hospital, process in processes.items():
                if process.wait() != 0:
                    last = " ".join(self._log(hospital).read_text(encoding="utf-8").strip().splitlines()[-3:])
                    raise DataVectorError(
                        f"{hospital}: `{' '.join(command)}` failed: {last}", remedy=f"see {self._log(hospital)}"
                    )

    def _log(self, name: str) -> Path:
        return self.folder / f"{name}.log"

    def _tls(self, name: str) -> dict[str, Path]:
        return {
            "certificate": self.certificates / f"{name}.crt",
            "key": self.certificates / f"{name}.key",
            "ca": self.certificates / "ca.crt",
        }


def wait_for_model(registry: SqliteRegistry, wanted: Callable[[ModelVersion], bool]) -> ModelVersion:
    """Waits until the aggregator has a merged model for which `wanted` is true, but at most READY_SECONDS."""
    found = list[ModelVersion]()

    def is_ready() -> bool:
        versions = [*filter(wanted, registry.versions())]
        if failed := next((each for each in versions if each.status.phase is Phase.FAILED), None):
            raise NotReady(failed.status.message, remedy="see the aggregator's log")
        found[:] = [version for version in versions if version.status.phase is Phase.READY]
        return bool(found)

    _wait(is_ready)
    return found[0]


def wait_for_company(registry: SqliteRegistry, hospitals: Collection[str]) -> tuple[ModelVersion | None, PolicyStatus]:
    """Waits until each of these hospitals is in the newest model, or waits for company.

    Returns:
        The newest model, if there is one; and the policy's status, which says who waits.
    """

    def is_settled() -> bool:
        (policy,), versions = registry.policies(), registry.versions()
        newest, pending = newest_ready(versions), any(each.status.phase is Phase.PENDING for each in versions)
        there = {*(newest.hospitals if newest else ()), *policy.status.alone, *policy.status.parted}
        return not pending and there >= {*hospitals}

    _wait(is_settled)
    (policy,) = registry.policies()
    return newest_ready(registry.versions()), policy.status


def _wait(condition: Callable[[], object]) -> None:
    """Waits until a condition is true, but at most READY_SECONDS."""
    deadline = time.monotonic() + READY_SECONDS
    while not condition():
        if time.monotonic() > deadline:
            raise NotReady(f"there was no such model in {READY_SECONDS} s", remedy="see the aggregator's log")
        time.sleep(0.05)


@contextmanager
def _running(arguments: Sequence[str], log: Path) -> Iterator[subprocess.Popen[bytes]]:
    """Runs a command of `datavector` while the block runs, and ends it then."""
    process = None
    try:
        with log.open("a", encoding="utf-8") as output, _signals_later():
            process = subprocess.Popen(
                [*python_module("datavector"), *arguments], stdout=output, stderr=subprocess.STDOUT
            )
        yield process
    finally:
        if process:
            process.terminate()
            try:
                process.wait(timeout=30)
            except subprocess.TimeoutExpired:
                process.kill()
                process.wait()


@contextmanager
def _signals_later() -> Iterator[None]:
    """Delays Ctrl-C and SIGTERM until the block ends. During `Popen` they would leave a process that nobody ends."""
    came: list[int] = []
    handlers = {
        number: signal.signal(number, lambda number, _frame: came.append(number))
        for number in (signal.SIGINT, signal.SIGTERM)
    }
    try:
        yield
    finally:
        for known, handler in handlers.items():
            signal.signal(known, handler)
        for number in came:
            signal.raise_signal(number)


def write_toml(path: Path, content: Mapping[str, Any]) -> None:
    """Writes settings, which may have one level of tables. Paths become relative to the file."""

    def line(name: str, value: Any) -> str:
        value = os.path.relpath(value, path.parent) if isinstance(value, Path) else value
        return f"{name} = {json.dumps(value, ensure_ascii=False)}"  # texts, numbers and lists are the same in TOML

    lines = [line(*item) for item in content.items() if not isinstance(item[1], Mapping)]
    for name, table in content.items():
        if isinstance(table, Mapping):
            lines += ["", f"[{name}]", *(line(*item) for item in table.items())]
    path.parent.mkdir(parents=True, exist_ok=True)
    path.write_text("\n".join(lines) + "\n", encoding="utf-8")


def _wait_for_address(process: subprocess.Popen[bytes], log: Path) -> str:
    deadline = time.monotonic() + START_SECONDS
    while time.monotonic() < deadline and process.poll() is None:
        for line in log.read_text(encoding="utf-8").splitlines():
            if LISTENING in line:
                return line.partition(LISTENING)[2].split()[0]
        time.sleep(0.05)
    last = log.read_text(encoding="utf-8").strip().splitlines()[-3:]
    raise DataVectorError(f"the aggregator did not start: {' '.join(last)}", remedy=f"see {log}")
