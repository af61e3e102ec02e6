"""The middleware of every call to the receiver: authentication, rate limits, access log and gRPC error mapping.

Callers are hospitals or readers. A certificate's *trust domain* is the SPIFFE name of the collaboration that issued it.

Tests: tests/aggregator/receiver/test_service.py, tests/aggregator/receiver/test_overload.py.
"""

import asyncio
import logging
import time
from collections import Counter
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator
from contextlib import asynccontextmanager, contextmanager
from functools import lru_cache
from typing import Any

import grpc

from aggregator.receiver.access_log import AccessLog, AccessLogEntry
from aggregator.receiver.deny_list import DenyList
from aggregator.receiver.metrics import Metrics
from aggregator.receiver.upload_stream import AbortHandle, abortable
from aggregator.resources.common import utc_now
from aggregator.settings import ReceiverSettings
from datavector.errors import (
    CertificateError,
    DataVectorError,
    Denied,
    DiskFull,
    InternalError,
    ProtocolError,
    QuotaExceeded,
    TryAgain,
    rebuild_error,
)
from datavector.pki.certificate import (
    HOSPITAL,
    READER,
    CertificateReport,
    Identity,
    format_utc_minute,
    parse_certificate,
)
from datavector.wire.error_status import MAX_TRAILER_CHARS, error_trailers, status_code
from datavector.wire.names import POLL
from datavector.wire.upload_chunks import require_fits

logger = logging.getLogger(__name__)

DENY_CHECK_INTERVAL_SECONDS = 1.0
RATE_WINDOW_SECONDS = 60

# The methods open to readers (read-only clients). A poll tells a reader only which of its
# releases were revoked. Post delivers an offline bundle: a file with the recorded calls of an air-gapped hospital.
READER_METHODS = frozenset({"Describe", "DescribeRelease", "Fetch", POLL, "Post"})
WITHDRAWAL_METHODS = frozenset({"Withdraw", "PreviewWithdrawal", "RepeatWithdrawal"})

# Key in the auth context of a call that is replayed from an offline bundle: see `Call.written_at`.
WRITTEN_AT_KEY = "written_at"

Handler = Callable[[Any, "Call"], Awaitable[Any]]
"""The implementation of an RPC method: `(request, call) -> reply`."""

GatedHandler = Callable[[Any, Any], Awaitable[Any]]
"""A `Handler` wrapped by the `CallGate`, with gRPC's signature: `(request iterator, context) -> reply`."""


class Call:
    """An authenticated call.

    Args:
        hospital: The caller's name. Empty for a reader, which may only download releases.
        idle_timeout_seconds: How long `read` and `write` wait for the caller before they raise TryAgain.
    """

    def __init__(
        self, hospital: str, log_entry: AccessLogEntry, context: grpc.aio.ServicerContext, idle_timeout_seconds: float
    ) -> None:
        self.hospital = hospital
        self._log_entry = log_entry
        self._context = context
        self._idle_timeout_seconds = idle_timeout_seconds

    @property
    def written_at(self) -> int | None:
        """The Unix time at which the hospital wrote this call into an offline bundle.

        None for a live call, and 0 for a default query that the aggregator runs on an offline hospital's behalf.
        """
        values = self._context.auth_context().get(WRITTEN_AT_KEY)
        return int(values[0]) if values else None

    def add_log_fields(self, **fields: object) -> None:
        """Add fields to the call's access log line, such as `vector="north-1a2b"`. Empty values are omitted."""
        self._log_entry.fields |= {name: value for name, value in fields.items() if value}

    async def read(self) -> Any:
        """Return the next message of the request stream, or None at its end."""
        async with self._idle_timeout("nothing arrived"):
            message = await self._context.read()
        if message is grpc.aio.EOF:
            return None
        self._log_entry.transferred_bytes += _message_size(message)
        return message

    async def write(self, message: Any) -> None:
        """Send a message, and wait until flow control accepts it."""
        async with self._idle_timeout("the client read nothing"):
            await self._context.write(message)
        self._log_entry.transferred_bytes += _message_size(message)

    @asynccontextmanager
    async def _idle_timeout(self, symptom: str) -> AsyncIterator[None]:
        """Raise TryAgain if the block exceeds the idle timeout or the connection drops."""
        remedy = "the data transferred so far is kept: run it again to resume"
        try:
            async with asyncio.timeout(self._idle_timeout_seconds):
                yield
        except TimeoutError:
            raise TryAgain(f"{symptom} for {self._idle_timeout_seconds:g} seconds", remedy=remedy) from None
        except grpc.aio.InternalError as error:
            raise TryAgain("the connection was lost", remedy=remedy) from error


class CallGate:
    """Wraps RPC handlers with authentication, limits and logging.

    Every call must use TLS 1.3. Its certificate must belong to the trust domain, be valid now, name a hospital or a
    reader, and not be on the deny list. Each caller's concurrent calls and calls per minute are limited. While `watch`
    runs, a call is aborted within seconds after its caller is denied.

    A DataVectorError reaches the caller with its message and remedy. Any other error is logged, and reaches the caller
    as INTERNAL without its text.

    Args:
        on_authenticated: Called with the certificate for every authenticated call of a hospital.

    Attributes:
        deny_list: None if no deny list is configured.
    """

    def __init__(
        self, settings: ReceiverSettings, metrics: Metrics, on_authenticated: Callable[[CertificateReport], None]
    ) -> None:
        tls = settings.tls
        self.deny_list = DenyList(tls.deny_list) if tls.deny_list else None
        self._trust_domain = tls.trust_domain
        self._limits = settings.limits
        self._serving_reader = settings.serving_reader
        self._metrics = metrics
        self._on_authenticated = on_authenticated
        self._access_log = AccessLog()
        self._peer_by_call: dict[AbortHandle, CertificateReport] = {}
        self._running_calls: Counter[tuple[str, bool]] = Counter()  # by caller, and whether they are withdrawals
        self._calls_in_window: Counter[str] = Counter()  # by caller
        self._window_ends_at = time.monotonic() + RATE_WINDOW_SECONDS

    def wrap(self, method: str, handler: Handler, *, is_unary: bool) -> GatedHandler:
        """Wrap the handler of a method.

        Args:
            is_unary: Read the only request message and pass it to the handler. Otherwise the handler gets None as its
                request, and reads the stream itself.
        """

        async def gated_handler(_: object, context: grpc.aio.ServicerContext) -> Any:
            auth_context = context.auth_context()
            log_entry = AccessLogEntry(method, auth_context["x509_pem_cert"][0])
            with self._metrics.running_calls.labels(method).track_inprogress():
                try:
                    peer = self._authenticate(auth_context, log_entry)
                    with self._enforce_limits(method, peer.identity):
                        call = Call(peer.hospital or "", log_entry, context, self._limits.idle_timeout_seconds)
                        reply = await self._run_until_denied(peer, _invoke(handler, call, is_unary=is_unary))
                    if reply is not None:
                        require_fits(reply, f"the reply to {method}")
                    self._access_log.log_end(log_entry)
                    return reply
                except grpc.aio.AbortError:
                    raise
                except asyncio.CancelledError:
                    self._access_log.log_end(log_entry, "interrupted")
                    raise
                except Exception as error:
                    self._access_log.log_error(log_entry, error)
                    public_error = _sanitize_error(error)
                    self._metrics.failed_calls.labels(type(public_error).__name__).inc()
                    await context.abort(
                        status_code(public_error), str(public_error)[:MAX_TRAILER_CHARS], error_trailers(public_error)
                    )

        return gated_handler

    async def watch(self) -> None:
        """Abort the calls of newly denied callers, and reset the rate limits every minute. Runs until cancelled."""
        while True:
            await asyncio.sleep(DENY_CHECK_INTERVAL_SECONDS)
            if time.monotonic() > self._window_ends_at:
                self._window_ends_at = time.monotonic() + RATE_WINDOW_SECONDS
                self._calls_in_window.clear()
                self._access_log.reset_rate_limit()
            denied_peers = {peer for peer in set(self._peer_by_call.values()) if self._is_denied(peer)}
            for handle, peer in self._peer_by_call.items():
                if peer in denied_peers:
                    logger.debug("aborting a running call of %s, which is now denied", peer.identity.name)
                    handle.abort(_denied_error(peer))

    def require_authorized(self, peer: CertificateReport) -> None:
        """Raise CertificateError or Denied unless the holder of this certificate may call the receiver now."""
        if peer.identity.trust_domain != self._trust_domain:
            raise CertificateError(
                f"this certificate belongs to the trust domain {peer.identity.trust_domain!r}, but the aggregator's is "
                f"{self._trust_domain!r}",
                remedy="use a certificate of this collaboration",
            )
        now = utc_now()
        if now >= peer.not_after:
            raise CertificateError(
                f"this certificate expired on {format_utc_minute(peer.not_after)}, "
                f"and the aggregator's clock says {format_utc_minute(now)}",
                remedy="ask the aggregator's administrator for a new one",
            )
        if peer.identity.role not in (HOSPITAL, READER):
            raise CertificateError(
                f"this certificate is for {peer.identity.uri}", remedy="use a hospital's certificate"
            )
        if self.deny_list and self.deny_list.denies(peer):
            raise _denied_error(peer)

    async def _run_until_denied(self, peer: CertificateReport, invocation: Awaitable[Any]) -> Any:
        """Await a handler's invocation, which `watch` may abort."""
        async with abortable() as handle:
            self._peer_by_call[handle] = peer
            try:
                return await invocation
            finally:
                del self._peer_by_call[handle]

    def _is_denied(self, peer: CertificateReport) -> bool:
        try:
            return self.deny_list is not None and self.deny_list.denies(peer)
        except Denied:  # the list is unreadable, so every caller is denied
            return True

    def _authenticate(self, auth_context: dict[str, list[bytes]], log_entry: AccessLogEntry) -> CertificateReport:
        """Check that the caller may make this call, add its name to `log_entry`, and return its certificate."""
        if auth_context.get("ssl_tls_version") != [b"TLSv1.3"]:
            tls_version = b"".join(auth_context.get("ssl_tls_version", [b"an unknown version"])).decode()
            raise CertificateError(f"this connection uses {tls_version}", remedy="connect with TLS 1.3")
        peer = _parse_certificate(auth_context["x509_pem_cert"][0])
        if peer.identity.trust_domain == self._trust_domain:
            log_entry.caller = {peer.identity.role: peer.identity.name}
        self.require_authorized(peer)
        if peer.hospital is None and log_entry.method not in READER_METHODS:
            raise read_only_error()
        if peer.hospital:
            self._on_authenticated(peer)
        return peer

    @contextmanager
    def _enforce_limits(self, method: str, identity: Identity) -> Iterator[None]:
        """Count a call while it runs, and reject it above the limits, so that no caller can starve the others.

        Withdrawals of consent must get through, so they have a separate concurrency limit per caller, and are exempt
        from the global one. They do count towards the calls per minute.

        The aggregator's own inference servers share a certificate, and an autoscaler changes their number. With one
        caller's limits, they would keep each other from hearing of a revocation.
        """
        limits = self._limits
        caller = str(identity)
        is_own_server = identity.role == READER and identity.name == self._serving_reader
        self._calls_in_window[caller] += 1
        if self._calls_in_window[caller] > limits.calls_per_minute and not is_own_server:
            raise TryAgain(
                f"{caller!r} has reached the limit of {limits.calls_per_minute} calls per minute",
                remedy="wait a minute",
            )
        is_withdrawal = method in WITHDRAWAL_METHODS
        max_running = max(limits.calls // 2, 1) if is_own_server else limits.calls_per_hospital
        if self._running_calls[caller, is_withdrawal] >= max_running:
            raise QuotaExceeded(f"{caller!r} has {max_running} calls running", remedy="wait for one to finish")
        if not is_withdrawal and sum(self._running_calls.values()) >= limits.calls:
            raise TryAgain("the aggregator is busy with other hospitals", remedy="run it again in a minute")
        self._running_calls[caller, is_withdrawal] += 1
        try:
            yield
        finally:
            self._running_calls[caller, is_withdrawal] -= 1


def read_only_error() -> Denied:
    """Return the error for a reader that requests anything but a release."""
    return Denied("this certificate may only read releases", remedy="use a hospital's certificate")


def _denied_error(peer: CertificateReport) -> Denied:
    return Denied(
        f"{peer.identity.name!r} or its certificate is on the deny list",
        remedy="contact the aggregator's administrator",
    )


async def _invoke(handler: Handler, call: Call, *, is_unary: bool) -> Any:
    if not is_unary:
        return await handler(None, call)
    request = await call.read()
    if request is None:
        raise ProtocolError("the call has no request message", remedy="use DataVector's agent")
    return await handler(request, call)


def _message_size(message: Any) -> int:
    """Return the size in bytes of a protobuf message, or of a raw one that the handler parses itself."""
    return len(message) if isinstance(message, bytes) else message.ByteSize()


def _sanitize_error(error: Exception) -> DataVectorError:
    """Return the error that the caller sees, which reveals nothing about this machine."""
    if isinstance(error, DiskFull):
        return rebuild_error(
            DiskFull.__name__,
            "the aggregator's disk is full; nothing of this call was kept",
            "notify the aggregator's administrator, and run it again later",
        )
    if isinstance(error, DataVectorError):
        return error
    return InternalError(
        "the aggregator failed on this call", remedy="notify the aggregator's administrator; its log has the cause"
    )


@lru_cache(maxsize=1024)
def _parse_certificate(pem: bytes) -> CertificateReport:
    return parse_certificate(pem)
