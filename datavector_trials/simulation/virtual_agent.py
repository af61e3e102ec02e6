"""Runs a hospital's real agent on a virtual clock, and connects it to a `VirtualAggregator`.

The agent's loop has a thread, which runs only during `step`. Whenever the loop sleeps or trains, `step` returns, and
`consortium` moves the clock on.

Tests: tests/histories/test_timing.py.
"""

import threading
from abc import ABC, abstractmethod
from collections.abc import Callable, Iterable, Iterator
from concurrent.futures import Future, ThreadPoolExecutor
from contextvars import copy_context
from dataclasses import dataclass, field
from datetime import datetime, timedelta
from pathlib import Path
from typing import Any

from agent.metrics import Metrics
from agent.participant import Loop, Participant
from agent.patient.scheduling import repeat_withdrawals
from agent.runtime import Agent
from agent.settings import AgentSettings
from agent.state_folder import StateFolder
from agent.training.preflight import check_state
from agent.transport.client import Client
from agent.transport.connection import CertificateFiles
from datavector.errors import DataVectorError, Interrupted
from datavector.pki.certificate import AGGREGATOR, Identity
from datavector.utils.clock import DAY, utc_now
from datavector.wire.names import POLL, SUBMIT_EVALUATION
from datavector.wire.v1.exchange_pb2 import Chunk, FetchRequest, FileInfo, UploadReply
from datavector_trials.simulation.virtual_aggregator import NEVER, VirtualAggregator

Call = Callable[[str, Iterable[bytes]], list[bytes]]
"""Makes a gRPC call: `(method, requests) -> replies`."""

# An idle agent polls every minute. While nothing changes, the answer differs only once a timeout or a daily limit has
# passed. So only the polls at these times after the last change are made.
IDLE_POLLS = (timedelta(seconds=1), timedelta(minutes=61), DAY + timedelta(minutes=1))


class LocalClient(Client):
    """The agent's client, with a function in place of the network."""

    def __init__(self, settings: AgentSettings, call: Call, stop: threading.Event) -> None:
        files = CertificateFiles(settings.tls.certificate, settings.tls.key, settings.tls.ca)
        super().__init__(settings.aggregator, files, ledger=StateFolder(settings.state).ledger)
        self._call = call
        self._stopping = stop

    def unary[Result](self, method: str, request: Any, reply_type: type[Result]) -> Result:
        (content,) = self._call(method, [request.SerializeToString()])
        reply: Result = reply_type.FromString(content)  # type: ignore[attr-defined]
        return reply

    def send_upload(self, messages: Iterator[bytes]) -> UploadReply:
        return UploadReply.FromString(*self._call("Upload", messages))

    def _fetch_remainder(self, request: FetchRequest, _info: FileInfo, partial: Path, _on_progress: object) -> None:
        chunks = map(Chunk.FromString, self._call("Fetch", [request.SerializeToString()]))
        partial.write_bytes(b"".join(chunk.data for chunk in chunks))

    def _handshake(self) -> list[str]:
        return [Identity(self.report.identity.trust_domain, AGGREGATOR).uri]


@dataclass
class Work:
    """What a hospital has done. A connection is a start or a poll that leads to a training or an evaluation."""

    trainings: int = 0
    evaluations: int = 0
    connections: int = 0
    bytes_down: int = 0


@dataclass
class VirtualAgent(ABC):
    """A hospital's agent.

    Attributes:
        wake_at: when it starts, or its sleep ends.
        period: between two runs with `--once`; None if it keeps running.
    """

    settings: AgentSettings
    aggregator: VirtualAggregator
    training_time: timedelta
    wake_at: datetime
    period: timedelta | None = field(default=None, kw_only=True)

    def __post_init__(self) -> None:
        self.work = Work()
        self.errors: list[DataVectorError] = []  # those with which the agent has exited
        self._certificate = self.settings.tls.certificate.read_bytes()
        self._started_at = self._worked_at = self.wake_at
        self._idle_since: datetime | None = None
        self._is_connection_counted = False
        self._run: Future[None] | None = None
        self._stop = _Stop(self._sleep)
        self._resumed, self._paused = threading.Semaphore(0), threading.Semaphore(0)

    @property
    def due_at(self) -> datetime:
        """When `step` must be called next."""
        if self._idle_since is None:
            return self.wake_at
        changed_at = max(self.aggregator.changed_at, self._worked_at)
        polls = (changed_at + delay for delay in IDLE_POLLS)
        return max(self.wake_at, next((poll for poll in polls if poll > self._idle_since), NEVER))

    @property
    def failures(self) -> int:
        """How often in a row a task of the running agent has failed."""
        return max((retry.failures for retry in self._loop._retries.values()), default=0)

    def step(self) -> None:
        """Start or resume the agent, and return once it sleeps or exits."""
        if self._run is None:
            self._started_at = utc_now()
            executor = ThreadPoolExecutor(1)
            self._run = executor.submit(copy_context().run, self._main)
            self._run.add_done_callback(lambda _: self._paused.release())
            executor.shutdown(wait=False)
        else:
            self._resumed.release()
        self._paused.acquire()
        if self._run.done():
            run, self._run = self._run, None
            self.wake_at = self._next_run_time()
            run.result()

    def stop(self) -> None:
        """Stop the agent, as SIGTERM does."""
        self._stop.set()
        if self._run:
            self._resumed.release()
            self._run.result()
        self._run, self.wake_at = None, NEVER

    def call(self, method: str, requests: Iterable[bytes]) -> list[bytes]:
        replies = self.aggregator.call(self._certificate, method, requests)
        self.work.bytes_down += sum(map(len, replies))
        if method == POLL:
            self._is_connection_counted = False
        elif method == SUBMIT_EVALUATION:
            self.work.evaluations += 1
            self._count_connection()
        if self.aggregator.due_at <= utc_now():
            self._sleep(0)  # the reconciler is faster than an agent's next call
        return replies

    def pass_training_time(self) -> None:
        """Count a training that the agent has begun, and sleep while it lasts."""
        self.work.trainings += 1
        self._count_connection()
        if self._stop.wait(self.training_time.total_seconds()):
            raise Interrupted("stopped while training", remedy="start it again to go on")

    @abstractmethod
    def train(self, *arguments: Any, **options: Any) -> Any:
        """Take the place of `Agent.train`, and call `pass_training_time`."""

    def _main(self) -> None:
        """Do what `agent.main.run` does, without its signal handlers and its log."""
        once = self.period is not None
        check_state(self.settings)
        agent = Agent(self.settings, LocalClient(self.settings, self.call, self._stop), Metrics(), self._stop)
        agent.train = self.train  # type: ignore[method-assign]
        self._loop = Loop(Participant(agent, scans=not once), once=once)
        try:
            with agent.client.single_attempts():
                repeat_withdrawals(agent)
            self._loop.run()
        except DataVectorError as error:
            if not self._stop.is_set():
                self.errors.append(error)

    def _next_run_time(self) -> datetime:
        if self.period is None:
            return NEVER
        return utc_now() + self.period - (utc_now() - self._started_at) % self.period

    def _sleep(self, seconds: float) -> None:
        if self._stop.is_set():
            return
        self.wake_at = utc_now() + timedelta(seconds=seconds)
        # A retry counts the seconds that the loop has slept, so no poll is skipped while one is pending.
        is_idle = not self.period and seconds == self._loop._poll_seconds and not self._loop._retries
        self._idle_since = utc_now() if is_idle else None
        self._paused.release()
        self._resumed.acquire()
        self._idle_since = None

    def _count_connection(self) -> None:
        self.work.connections += not self._is_connection_counted
        self._is_connection_counted = True
        self._worked_at = utc_now()


class _Stop(threading.Event):
    """`Agent.stop`, on which the agent sleeps."""

    def __init__(self, sleep: Callable[[float], None]) -> None:
        super().__init__()
        self._sleep = sleep

    def wait(self, timeout: float | None = None) -> bool:
        self._sleep(timeout or 0)
        return self.is_set()
