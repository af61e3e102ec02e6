"""Runs the embedded reconciler in tests."""

import asyncio
import contextlib
import time
from collections.abc import AsyncIterator, Callable

from aggregator.control.planning.snapshot import Snapshot
from aggregator.control.reconciler import Reconciler
from aggregator.embedded.jobs import SubprocessJobRunner
from aggregator.embedded.registry import SqliteRegistry
from aggregator.resources.version import ModelVersion, Phase
from aggregator.store.files import Store


class RunningReconciler:
    """A running reconciler. `until` waits for a condition; `waiting` has each policy's `status.waitingFor`."""

    def __init__(self, store: Store, registry: SqliteRegistry) -> None:
        self.waiting: dict[str, str] = {}
        self.registry = registry
        self.jobs = SubprocessJobRunner(store.root)
        self.reconciler = Reconciler(store, registry, self.jobs, self._on_settled)
        self.jobs.wake = self.reconciler.wake
        self._settled = asyncio.Event()

    def _on_settled(self, _: Snapshot, waiting: dict[str, str]) -> None:
        self.waiting = waiting
        self._settled.set()

    async def until(self, condition: Callable[[], bool]) -> None:
        self.reconciler.wake()
        while not condition():
            self._settled.clear()
            await self._settled.wait()

    def in_phase(self, phase: Phase) -> list[ModelVersion]:
        return [version for version in self.registry.versions() if version.status.phase is phase]


@contextlib.asynccontextmanager
async def reconciling(store: Store, registry: SqliteRegistry) -> AsyncIterator[RunningReconciler]:
    running = RunningReconciler(store, registry)
    task = asyncio.create_task(running.reconciler.run())
    task.add_done_callback(lambda _: running._settled.set())
    try:
        yield running
    finally:
        task.cancel()
        with contextlib.suppress(asyncio.CancelledError):
            await task
        await running.jobs.close()


def wait_for_merge(store: Store) -> None:
    """Block until a merge job has started to write weights, or has finished."""
    while not any(store.root.glob("versions/*/*weights.safetensors*")) and not any(
        store.root.glob("versions/*/report.json")
    ):
        time.sleep(0.001)
