"""Jobs without a cluster: each in a child process of the aggregator."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable, Mapping
from pathlib import Path

from aggregator.control.job_runner import EXIT_PASSING, Failure
from aggregator.resources.common import utc_now
from aggregator.resources.version import ModelVersion
from datavector.utils.child_python import python_module

log = logging.getLogger(__name__)

AT_ONCE = 2  # each takes the cores for some seconds


class ChildJobs:
    """Makes versions in child processes, two at once.

    Attributes:
        wake: called when a job has ended. Set it to be told.
    """

    def __init__(self, store: Path) -> None:
        self.wake: Callable[[], None] = lambda: None
        self._store = store
        self._tasks: dict[str, asyncio.Task[None]] = {}
        self._failures: dict[str, Failure] = {}
        self._free_to_run = asyncio.Semaphore(AT_ONCE)

    def running(self) -> frozenset[str]:
        return frozenset(self._tasks)

    def stopping(self) -> frozenset[str]:
        return frozenset(name for name, task in self._tasks.items() if task.cancelling())

    def failures(self) -> Mapping[str, Failure]:
        return self._failures

    def troubles(self) -> Mapping[str, tuple[str, str]]:
        return {}

    def next_look(self) -> None:
        return None

    def start(self, version: ModelVersion) -> None:
        name = version.name
        self._failures.pop(name, None)
        self._tasks[name] = asyncio.create_task(self._run(name), name=f"make {name}")
        self._tasks[name].add_done_callback(lambda _: self._ended(name))

    def stop(self, version: str) -> None:
        self._tasks[version].cancel()

    async def close(self) -> None:
        """Ends running jobs."""
        tasks = list(self._tasks.values())
        for task in tasks:
            task.cancel()
        await asyncio.gather(*tasks, return_exceptions=True)

    async def _run(self, name: str) -> None:
        try:
            async with self._free_to_run:
                failure = await run_job(self._store, name)
        except OSError as error:
            log.error("%s: its Job could not be run: %s", name, error)
            failure = Failure(f"the process could not be started ({error})", passing=True, at=utc_now())
        if failure:
            self._failures[name] = failure

    def _ended(self, name: str) -> None:
        del self._tasks[name]
        self.wake()


async def run_job(store: Path, version: str) -> Failure | None:
    """Makes a version in a child process that never outlives this one.

    Returns:
        None if the version is made.
    """
    process = await asyncio.create_subprocess_exec(
        *python_module("aggregator.job"), "--end-with-parent", str(store), version,
        stdin=asyncio.subprocess.PIPE, stderr=asyncio.subprocess.PIPE,
    )  # fmt: skip
    try:
        assert process.stderr  # noqa: S101  it is a pipe
        # communicate() would close stdin, which tells the child that its parent is gone.
        errors = await process.stderr.read()
        code = await process.wait()
    except asyncio.CancelledError:
        process.kill()
        await process.wait()
        raise
    if code == 0:
        return None
    if code < 0:
        return Failure(f"the process was killed by signal {-code}", passing=True, at=utc_now())
    output = errors.decode(errors="replace").strip()
    log.debug("the Job of %s wrote:\n%s", version, output)
    message = output.rpartition("\n")[2] or f"the process ended with {code}"
    return Failure(message, passing=code == EXIT_PASSING, at=utc_now())
