"""The gate that every call to the receiver passes. It checks who calls, and gives errors the form of gRPC."""

from __future__ import annotations

import asyncio
import time
from collections import Counter
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator
from contextlib import asynccontextmanager, contextmanager
from functools import lru_cache
from pathlib import Path
from typing import Any

import grpc

from aggregator.receiver.access_log import Contact, ContactLog
from aggregator.receiver.deny_list import DenyList
from aggregator.receiver.metrics import Metrics
from aggregator.receiver.upload_stream import Ending, endable
from aggregator.resources.common import utc_now
from aggregator.settings import Limits, Tls
from datavector.errors import (
    CertificateError,
    DataVectorError,
    Denied,
    DiskFull,
    InternalError,
    ProtocolError,
    QuotaExceeded,
    TryAgain,
)
from datavector.pki.certificate import HOSPITAL, READER, CertificateReport, minute, read_report
from datavector.wire.error_status import MOST, status_code, trailers

DENIAL_SECONDS = 1.0  # between looks for running calls whose callers are denied by now

Behaviour = Callable[[Any, "Call"], Awaitable[Any]]


# The methods that readers may call. BeginVisit tells them only which of their releases were revoked.
READING = frozenset({"Describe", "DescribeRelease", "Fetch", "BeginVisit", "Post"})

WRITTEN_AT = "written_at"  # in the auth context of a call that came in a letter


class Call:
    """A call that has passed the gate.

    Args:
        hospital: name of the caller; empty for a reader, who may see releases only.
        idle_timeout_seconds: how long the caller may neither send nor take a message. Then `read` and `write` raise
            TryAgain.
    """

    def __init__(
        self, hospital: str, contact: Contact, context: grpc.aio.ServicerContext, idle_timeout_seconds: float
    ) -> None:
        self.hospital = hospital
        self._contact = contact
        self._context = context
        self._idle_timeout = idle_timeout_seconds

    @property
    def written_at(self) -> int | None:
        """When the hospital wrote the call into a letter, in Unix time; 0 if it never did. None for a live call."""
        values = self._context.auth_context().get(WRITTEN_AT)
        return int(values[0]) if values else None

    def note(self, **facts: object) -> None:
        """Adds facts to the call's line in the log: `call.note(vector="north-1a2b")`. Empty values are left out."""
        self._contact.facts |= {name: value for name, value in facts.items() if value}

    async def read(self) -> Any:
        """The next message of the request stream, or None when the stream is closed."""
        async with self._impatience("nothing arrived"):
            message = await self._context.read()
        if message is grpc.aio.EOF:
            return None
        self._contact.bytes += _size(message)
        return message

    async def write(self, message: Any) -> None:
        """Sends a message, and waits until it is taken."""
        async with self._impatience("no answer was taken"):
            await self._context.write(message)
        self._contact.bytes += _size(message)

    @asynccontextmanager
    async def _impatience(self, what: str) -> AsyncIterator[None]:
        try:
            async with asyncio.timeout(self._idle_timeout):
                yield
        except TimeoutError:
            raise TryAgain(
                f"{what} for {self._idle_timeout:g} seconds", remedy="what arrived is kept: run it again to go on"
            ) from None
        except grpc.aio.InternalError as error:
            raise TryAgain("the connection was cut", remedy="what arrived is kept: run it again to go on") from error


class CallGate:
    """Wraps behaviours `(request, call) -> reply` for gRPC.

    Every call must come over TLS 1.3. Its certificate must be of the trust domain, be valid now, name a hospital or a
    reader, and not be on the deny list. Each caller has a limited number of calls at once. While `watch` runs, a call
    ends within seconds of its caller's denial.

    A DataVectorError reaches the caller with message and remedy. Any other error is logged, and reaches the caller as
    INTERNAL without its text.

    Args:
        admitted: called with the hospital of each call that is let in.

    Attributes:
        deny_list: None if the settings name none.
    """

    def __init__(self, tls: Tls, limits: Limits, metrics: Metrics, admitted: Callable[[str], None]) -> None:
        self.deny_list = DenyList(tls.deny_list) if tls.deny_list else None
        self._trust_domain = tls.trust_domain
        self._calls: dict[Ending, CertificateReport] = {}
        self._limits = limits
        self._metrics = metrics
        self._admitted = admitted
        self._log = ContactLog()
        self._running: Counter[tuple[str, str]] = Counter()
        self._begun: Counter[str] = Counter()  # calls by hospital, in this minute
        self._next_minute = time.monotonic() + 60

    def __call__(
        self, method: str, behaviour: Behaviour, *, reads_first: bool
    ) -> Callable[[Any, grpc.aio.ServicerContext], Awaitable[Any]]:
        """Wraps the behaviour of a method.

        Args:
            reads_first: True for a behaviour that takes the first message as its request, and reads no other.
        """

        async def guarded(_: object, context: grpc.aio.ServicerContext) -> Any:
            session = context.auth_context()
            contact = Contact(method, session["x509_pem_cert"][0])
            with self._metrics.running_calls.labels(method).track_inprogress():
                try:
                    peer = self._admit(session, contact)
                    with self._counted(method, str(peer.identity)):
                        call = Call(peer.hospital or "", contact, context, self._limits.idle_timeout_seconds)
                        reply = await self._until_denied(peer, self._run(behaviour, call, reads_first))
                    self._log.ended(contact)
                    return reply
                except grpc.aio.AbortError:
                    raise
                except asyncio.CancelledError:
                    self._log.ended(contact, "interrupted")
                    raise
                except Exception as error:
                    self._log.refused(contact, error)
                    outward = _outward(error)
                    self._metrics.refused_calls.labels(type(outward).__name__).inc()
                    await context.abort(status_code(outward), str(outward)[:MOST], trailers(outward))

        return guarded

    async def _run(self, behaviour: Behaviour, call: Call, reads_first: bool) -> Any:
        request = await call.read() if reads_first else None
        if reads_first and request is None:
            raise ProtocolError("a call came without its request", remedy="use DataVector's agent")
        return await behaviour(request, call)

    async def watch(self) -> None:
        """Ends running calls whose callers are denied by now, and begins the counts of each minute. Never returns."""
        while True:
            await asyncio.sleep(DENIAL_SECONDS)
            if time.monotonic() > self._next_minute:
                self._next_minute = time.monotonic() + 60
                self._begun.clear()
                self._log.begin_minute()
            denied = {peer for peer in set(self._calls.values()) if self._is_denied(peer)}
            for ending, peer in self._calls.items():
                if peer in denied:
                    ending.end(_denied(peer))

    async def _until_denied(self, peer: CertificateReport, behaviour: Awaitable[Any]) -> Any:
        async with endable() as ending:
            self._calls[ending] = peer
            try:
                return await behaviour
            finally:
                del self._calls[ending]

    def _is_denied(self, peer: CertificateReport) -> bool:
        try:
            return self.deny_list is not None and self.deny_list.names(peer)
        except Denied:
            return True

    def _admit(self, session: dict[str, list[bytes]], contact: Contact) -> CertificateReport:
        """Checks that the caller may make this call, notes its name in `contact`, and returns its certificate."""
        if session.get("ssl_tls_version") != [b"TLSv1.3"]:
            version = b"".join(session.get("ssl_tls_version", [b"an unknown version"])).decode()
            raise CertificateError(f"this connection uses {version}", remedy="connect with TLS 1.3")
        peer = _report(session["x509_pem_cert"][0])
        if peer.identity.trust_domain == self._trust_domain:
            contact.caller = {peer.identity.role: peer.identity.name}
        self.require_welcome(peer)
        if peer.hospital is None and contact.method not in READING:
            raise only_reads()
        if peer.hospital:
            self._admitted(peer.hospital)
        return peer

    def require_welcome(self, peer: CertificateReport) -> None:
        """Raises CertificateError or Denied if nobody with this certificate is let in now."""
        if peer.identity.trust_domain != self._trust_domain:
            raise CertificateError(
                f"this certificate is of the trust domain {peer.identity.trust_domain!r}, here is "
                f"{self._trust_domain!r}",
                remedy="use a certificate of this collaboration",
            )
        if (now := utc_now()) >= peer.not_after:
            raise CertificateError(
                f"this certificate expired on {minute(peer.not_after)}, and the site's clock says {minute(now)}",
                remedy="ask the aggregation site for a new one",
            )
        if peer.identity.role not in (HOSPITAL, READER):
            raise CertificateError(
                f"this certificate is for {peer.identity.uri}", remedy="use a hospital's certificate"
            )
        if self.deny_list and self.deny_list.names(peer):
            raise _denied(peer)

    @contextmanager
    def _counted(self, method: str, hospital: str) -> Iterator[None]:
        """Counts a call while it runs. Limits keep a hospital from taking what the others need.

        Withdrawals have room of their own.
        """
        self._begun[hospital] += 1
        if self._begun[hospital] > self._limits.calls_per_minute:
            raise TryAgain(
                f"{hospital!r} has begun {self._limits.calls_per_minute} calls in this minute", remedy="wait a minute"
            )
        limits, kind = self._limits, "Withdraw" if "Withdraw" in method else ""
        if self._running[hospital, kind] >= limits.calls_per_hospital:
            raise QuotaExceeded(
                f"{hospital!r} has {limits.calls_per_hospital} calls running", remedy="let one end first"
            )
        if not kind and sum(self._running.values()) >= limits.calls:
            raise TryAgain("the aggregator is busy with other hospitals", remedy="run it again in a minute")
        self._running[hospital, kind] += 1
        try:
            yield
        finally:
            self._running[hospital, kind] -= 1


def only_reads() -> Denied:
    return Denied("this certificate may only read releases", remedy="use a hospital's certificate")


def _denied(peer: CertificateReport) -> Denied:
    return Denied(f"{peer.identity.name!r} or its certificate is on the deny list", remedy="ask the aggregation site")


def _size(message: Any) -> int:
    """The size of a message in bytes. The message is raw if the behaviour parses it."""
    return len(message) if isinstance(message, bytes) else message.ByteSize()


def _outward(error: Exception) -> DataVectorError:
    """The error that the caller sees. It tells nothing about this machine."""
    if isinstance(error, DiskFull):
        outward = DiskFull(Path())
        outward.args = ("the aggregator's disk is full; nothing of this call was kept",)
        outward.message, outward.remedy = outward.args[0], "tell the aggregation site, and run it again later"
        return outward
    if isinstance(error, DataVectorError):
        return error
    return InternalError(
        "the aggregator failed on this call", remedy="tell the aggregation site; its log has the cause"
    )


@lru_cache(maxsize=1024)
def _report(certificate: bytes) -> CertificateReport:
    return read_report(certificate)
