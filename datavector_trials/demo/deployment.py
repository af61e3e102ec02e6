"""Run an aggregator and hospitals' agents as local processes, each with its own configuration file.

Tests: tests/integration/test_demo.py.
"""

import os
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import AbstractContextManager, ExitStack, contextmanager
from pathlib import Path
from typing import Any

from agent.identity import Identity
from agent.state_folder import AGENT, StateFolder
from aggregator.embedded.start_kit import StartKit
from aggregator.resources.update import UpdateStatus
from aggregator.resources.version import Phase
from aggregator.store.inbox import View
from datavector.config import write_toml
from datavector.errors import DataError, DataVectorError, NotReady
from datavector.utils.cpu_memory import available_cores
from datavector.utils.fs import claim_folder
from datavector.utils.paths import is_file
from datavector_trials.demo.processes import Process, running

LISTENING = "listening on "  # precedes the address in the aggregator's log
MAX_START_SECONDS = 120
MAX_MERGE_SECONDS = 600
POLL_SECONDS = 0.2
QUOTED_LOG_LINES = 3
MAX_CONCURRENT_AGENTS = 4  # each needs about 1 GiB to train


class LocalDeployment:
    """Starts the processes. Each has its files in `folder/<name>/`, and its log in `folder/<name>.log`.

    Attributes:
        kit: writes their files.
        address: the aggregator's host:port, once it runs.
    """

    def __init__(self, folder: Path, certificates: Path) -> None:
        self.folder = folder
        self.kit = StartKit(folder, certificates, is_trial=True)
        self.address = ""

    @contextmanager
    def aggregator(self, base: Path, policy: Mapping[str, Any]) -> Iterator[Path]:
        """Run an aggregator on a free loopback port while the block runs. Yields the folder of its store."""
        config = self.kit.write_aggregator(base, policy, listen="127.0.0.1:0")
        log = self.log("aggregator")
        with running(["aggregator", "--config", str(config)], log, available_cores()) as process:
            self.address = _wait_for_address(process, log)
            yield config.parent / "store"

    def write_agent(self, hospital: str, manifest: str, settings: Mapping[str, Any], about: Mapping[str, str]) -> None:
        """Write a hospital's folder, with the about.toml that describes its images."""
        write_toml(self.folder / hospital / "about.toml", about)
        self.kit.write_hospital(hospital, self.address, manifest, datasheet="about.toml", **settings)

    def fix_noise(self, hospital: str, seed: int) -> None:
        """Make the noise on a hospital's vectors follow from the seed. It then hides nothing, but runs repeat."""
        state = StateFolder(self.state_folder(hospital))
        state.root.mkdir(mode=0o700)
        claim_folder(state.root, AGENT)
        Identity().write(state, vector_secret=f"{hospital} {seed}".encode().hex())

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
        if not is_file(path):
            remedy = f"give a larger --images; see {self.log(hospital)}"
            raise DataError(f"{hospital} has too few images to train", remedy=remedy)
        return path

    def last_log_line(self, hospitals: Sequence[str]) -> str:
        """Return the newest line of these hospitals' logs, with the hospital's name instead of the timestamp."""
        log = max(filter(is_file, map(self.log, hospitals)), key=os.path.getmtime, default=None)
        if log is None:
            return "starting"
        _, _, message = _tail(log, num_lines=1).partition(" ")
        return f"{log.stem}: {message or 'starting'}"

    def log(self, name: str) -> Path:
        return self.folder / f"{name}.log"


def wait_for_update(store: Path, has_advanced: Callable[[UpdateStatus], bool]) -> UpdateStatus:
    """Wait until `has_advanced` is true of the policy's update, and return its status.

    Raises:
        NotReady: A vector is quarantined, a merge has failed, or MAX_MERGE_SECONDS have passed.
    """
    deadline = time.monotonic() + MAX_MERGE_SECONDS
    while True:
        view = View.read(store)  # from which the receiver answers
        (policy,) = view.policies
        for vector in view.vectors:
            if vector.quarantine_reason:
                raise NotReady(
                    f"the data vector of {vector.spec.hospital} is quarantined: {vector.quarantine_reason}",
                    remedy="check that hospital's images and labels with `datavector check`",
                )
        for version in view.versions:
            if version.status.phase is Phase.FAILED:
                raise NotReady(version.status.message, remedy="see the aggregator's log")
        if policy.status.update and has_advanced(policy.status.update):
            return policy.status.update
        if time.monotonic() > deadline:
            raise NotReady(f"the update is stuck: {policy.status.waiting_for}", remedy="see the aggregator's log")
        time.sleep(POLL_SECONDS)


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
