"""Runs merge jobs as child processes, for the embedded aggregator (a single process, without Kubernetes).

Tests: tests/aggregator/embedded/test_reconciler.py.
"""

import asyncio
import logging
from collections.abc import Callable, Mapping
from pathlib import Path

from aggregator.control.job_runner import EXIT_TRANSIENT, JobFailure
from aggregator.resources.common import utc_now
from aggregator.resources.version import ModelVersion
from datavector.utils.child_python import python_module

logger = logging.getLogger(__name__)

MAX_CONCURRENT_JOBS = 2  # a job uses all cores for a few seconds


class SubprocessJobRunner:
    """Builds versions in child processes. Implements the protocol of aggregator.control.job_runner.

    Attributes:
        wake: Called whenever a job ends. Set it to the reconciler's `wake`.
    """

    def __init__(self, store: Path) -> None:
        self.wake: Callable[[], None] = lambda: None
        self._store = store
        self._tasks: dict[str, asyncio.Task[None]] = {}
        self._failures: dict[str, JobFailure] = {}
        self._slots = asyncio.Semaphore(MAX_CONCURRENT_JOBS)

    def running(self) -> frozenset[str]:
        """Return the names of the versions whose job is queued or running."""
        return frozenset(self._tasks)

    def stopping(self) -> frozenset[str]:
        return frozenset(name for name, task in self._tasks.items() if task.cancelling())

    def failures(self) -> Mapping[str, JobFailure]:
        return self._failures

    def troubles(self) -> Mapping[str, tuple[str, str]]:
        """Return the stalled jobs: none, because a child process, unlike a Pod, cannot get stuck before it starts."""
        return {}

    def next_check_time(self) -> None:
        # Jobs need no polling, because `wake` is called when one ends.
        return None

    def start(self, version: ModelVersion) -> None:
        name = version.name
        self._failures.pop(name, None)
        self._tasks[name] = asyncio.create_task(self._run(name), name=f"build {name}")
        self._tasks[name].add_done_callback(lambda _: self._on_job_done(name))

    def stop(self, version: str) -> None:
        """Cancel the queued or running job of the version with this name."""
        self._tasks[version].cancel()

    async def close(self) -> None:
        """Kill the running jobs, and wait for them to exit."""
        tasks = list(self._tasks.values())
        for task in tasks:
            task.cancel()
        await asyncio.gather(*tasks, return_exceptions=True)

    async def _run(self, name: str) -> None:
        try:
            async with self._slots:
                failure = await run_job(self._store, name)
        except OSError as error:
            logger.error("%s: its Job could not be run: %s", name, error)
            failure = JobFailure(f"the process could not be started ({error})", is_transient=True, at=utc_now())
        if failure:
            self._failures[name] = failure

    def _on_job_done(self, name: str) -> None:
        del self._tasks[name]
        self.wake()


async def run_job(store: Path, version: str) -> JobFailure | None:
    """Build the version with this name in a child process that never outlives this one.

    Returns:
        The failure, or None on success.
    """
    process = await asyncio.create_subprocess_exec(
        *python_module("aggregator.job"), "--end-with-parent", str(store), version,
        stdin=asyncio.subprocess.PIPE, stderr=asyncio.subprocess.PIPE,
    )  # fmt: skip
    logger.debug("started the Job of %s as process %d", version, process.pid)
    try:
        assert process.stderr  # noqa: S101  never None, as stderr=PIPE
        # communicate() would close stdin, which tells the child that its parent is gone.
        stderr = await process.stderr.read()
        exit_code = await process.wait()
    except asyncio.CancelledError:
        process.kill()
        await process.wait()
        raise
    if exit_code == 0:
        return None
    if exit_code < 0:
        return JobFailure(f"the process was killed by signal {-exit_code}", is_transient=True, at=utc_now())
    output = stderr.decode(errors="replace").strip()
    logger.debug("the Job of %s wrote:\n%s", version, output)
    last_line = output.rpartition("\n")[2]
    message = last_line or f"the process exited with status {exit_code}"
    return JobFailure(message, is_transient=exit_code == EXIT_TRANSIENT, at=utc_now())
