"""The embedded aggregator without a socket, child processes or timers. `consortium` runs it on a virtual clock."""

import asyncio
from collections.abc import Iterable, Iterator, Mapping
from dataclasses import dataclass, field
from datetime import UTC, datetime
from pathlib import Path
from types import SimpleNamespace

import grpc

from aggregator.control.executor import EventSink
from aggregator.control.job_runner import JobRunner
from aggregator.control.planning.actions import Action, WakeAt
from aggregator.control.planning.snapshot import Snapshot
from aggregator.control.reconciler import Reconciler
from aggregator.control.registry import Registry
from aggregator.embedded.jobs import SubprocessJobRunner
from aggregator.job import build_version
from aggregator.receiver.service import SERVICE, Receiver
from aggregator.resources.version import ModelVersion
from aggregator.settings import Limits, ReceiverSettings, Tls
from aggregator.store.files import Store
from datavector.utils.clock import utc_now
from datavector.wire.error_status import error_from_status

NEVER = datetime.max.replace(tzinfo=UTC)
UNUSED_TLS = Tls(certificate=Path("unused"), key=Path("unused"), ca=Path("unused"))
# The receiver's timer, which would reset the count of calls every minute, does not run.
RECEIVER_SETTINGS = ReceiverSettings(tls=UNUSED_TLS, limits=Limits(calls_per_minute=10**9))


class InProcessJobRunner(SubprocessJobRunner):
    """Builds each version at once, in this process."""

    def start(self, version: ModelVersion) -> None:
        build_version(Store(self._store), version.name)


class _StrictReconciler(Reconciler):
    """Raises errors instead of retrying, and skips the rounds that only look for changes by other processes."""

    def _next_round_time(self, _snapshot: Snapshot, plan: Mapping[str, list[Action]], _errors: object) -> datetime:
        times = [action.time for actions in plan.values() for action in actions if isinstance(action, WakeAt)]
        return min([*times, self.jobs.next_check_time() or NEVER])

    def _log_error(self, error: Exception) -> None:
        raise error


@dataclass
class VirtualAggregator:
    """A reconciler and a receiver.

    Attributes:
        due_at: when `step` must be called next.
        changed_at: when a vector, a version or a policy's status last changed.
    """

    store: Store
    registry: Registry
    jobs: JobRunner
    on_event: EventSink
    due_at: datetime = NEVER
    changed_at: datetime = NEVER

    def start(self) -> None:
        """Start with nothing in memory, as a new process does."""
        self._content: object = None
        self._reconciler = _StrictReconciler(
            self.store, self.registry, self.jobs, self._on_settled, on_event=self.on_event
        )
        self._handlers = Receiver(self.store, RECEIVER_SETTINGS, self.wake)._build_handlers()
        self.step()

    def wake(self) -> None:
        self.due_at = utc_now()

    def step(self) -> None:
        self.due_at = self._reconciler.reconcile()

    def call(self, certificate: bytes, method: str, requests: Iterable[bytes]) -> list[bytes]:
        """Serve one gRPC call of the certificate's holder, and return its replies."""
        handler = self._handlers.service(SimpleNamespace(method=f"/{SERVICE.full_name}/{method}"))
        context = _CallContext(certificate, map(handler.request_deserializer or bytes, requests))
        reply = asyncio.run((handler.stream_unary or handler.stream_stream)(None, context))
        return [*map(handler.response_serializer, context.replies if reply is None else [reply])]

    def _on_settled(self, snapshot: Snapshot, _statuses: dict[str, str]) -> None:
        content = (snapshot.vectors, snapshot.versions, self.registry.policies())
        if content != self._content:
            self._content = content
            self.changed_at = utc_now()


@dataclass
class _CallContext:
    """Stands in for gRPC's `ServicerContext`."""

    certificate: bytes
    requests: Iterator[object]
    replies: list[object] = field(default_factory=list)

    def auth_context(self) -> dict[str, list[bytes]]:
        return {"ssl_tls_version": [b"TLSv1.3"], "x509_pem_cert": [self.certificate]}

    async def read(self) -> object:
        return next(self.requests, grpc.aio.EOF)

    async def write(self, reply: object) -> None:
        self.replies.append(reply)

    async def abort(self, code: grpc.StatusCode, details: str, trailers: Iterable[tuple[str, str | bytes]]) -> None:
        raise error_from_status(code, details, trailers)
