"""The gRPC channel to the aggregator: mutual TLS, certificate reloading, retries, and diagnosis of TLS errors.

Tests: tests/agent/transport/test_client.py, tests/agent/transport/test_http_proxy.py.
"""

import errno
import logging
import os
import random
import re
import ssl
import tempfile
import threading
import time
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from datetime import UTC, datetime
from pathlib import Path
from types import TracebackType
from typing import Any, Self, TypedDict

import grpc
from cryptography import x509
from google.protobuf.message import Message

from agent.transport.disclosure_ledger import Disclosure
from agent.transport.http_proxy import dial, split_address
from datavector.errors import (
    CertificateError,
    DataVectorError,
    Interrupted,
    TryAgain,
    Unreachable,
    WrongHospital,
)
from datavector.pki.certificate import (
    AGGREGATOR,
    READER,
    CertificateReport,
    Identity,
    format_utc_minute,
    read_credentials,
    require_valid_at,
)
from datavector.pki.reload import ReloadableCredentials
from datavector.utils.fs import SHARED_MEMORY_DIR
from datavector.utils.paths import is_dir
from datavector.wire.error_status import error_from_status
from datavector.wire.upload_chunks import MAX_MESSAGE_BYTES
from datavector.wire.v1.exchange_pb2_grpc import ExchangeStub

logger = logging.getLogger(__name__)

MIN_RETRY_DELAY_SECONDS = 0.5
MAX_RETRY_DELAY_SECONDS = 2.5  # with 4 s, some uploads finished only 5 s after the link was back
CALL_SECONDS = 60.0  # timeout of a unary call
CONNECT_SECONDS = 5  # timeout of a connection attempt
NAME_MISMATCH_CODES = (62, 64)  # OpenSSL's X509_V_ERR_HOSTNAME_MISMATCH and X509_V_ERR_IP_ADDRESS_MISMATCH
VALIDITY_PERIOD_CODES = (9, 10)  # X509_V_ERR_CERT_NOT_YET_VALID and X509_V_ERR_CERT_HAS_EXPIRED
NO_CHECK_TIME = 0x200000  # X509_V_FLAG_NO_CHECK_TIME, for which `ssl` has no name
TLS_TIMEOUT_REASON = "it connects, but gets no answer to TLS: a firewall, or packets too large for a VPN (MTU)"
MAX_HANG_UPS = 3  # this many in a row after the handshake mean a rejection; fewer may come from a server shutdown

ImageCheck = Callable[[Message | None], None]

_OPTIONS = [
    ("grpc.max_receive_message_length", MAX_MESSAGE_BYTES),
    ("grpc.max_send_message_length", MAX_MESSAGE_BYTES),
    ("grpc.keepalive_permit_without_calls", 0),
    ("grpc.http2.max_pings_without_data", 0),
    # A fixed flow-control window, like the aggregator's. gRPC would otherwise size it by probing the bandwidth-delay
    # product (BDP) with pings, which on a slow link queue behind the data until they time out.
    ("grpc.http2.bdp_probe", 0),
    ("grpc.http2.lookahead_bytes", 4 << 20),
    # Despite its name, gRPC uses this option as the timeout of a connection attempt.
    ("grpc.min_reconnect_backoff_ms", CONNECT_SECONDS * 1000),
    ("grpc.initial_reconnect_backoff_ms", int(MIN_RETRY_DELAY_SECONDS * 1000)),
    ("grpc.max_reconnect_backoff_ms", int(MAX_RETRY_DELAY_SECONDS * 1000)),
    ("grpc.use_local_subchannel_pool", 1),
    ("grpc.enable_retries", 0),
]


@dataclass(frozen=True)
class CertificateFiles:
    """The files for a hospital's mutual TLS."""

    certificate: Path
    key: Path
    ca: Path


class ConnectionOptions(TypedDict, total=False):
    """The keyword arguments of `Connection`, which documents them."""

    hospital: str | None
    reading: bool
    on_retry: Callable[[str], None] | None
    on_reconnect: Callable[[str], None] | None
    patience_seconds: float | None
    proxy: str | None
    keepalive_seconds: float


class Connection:
    """A connection to the aggregator. Calls must come from one thread; `interrupt` is thread-safe.

    The certificate files are checked before every call, and renewed ones take effect immediately. If renewed files
    are unusable, that is logged and the old certificate stays in use.

    Args:
        address: host:port.
        hospital: if given, the certificate must be this hospital's.
        reading: also accept the certificate of a read-only client.
        on_retry: called with a message before each retry.
        on_reconnect: called with a message when the aggregator is reachable again.
        patience_seconds: how long to retry after the last sign of life; None is forever, 0 a single attempt.
        proxy: URL of the HTTP proxy, from `find_proxy`. None connects directly, regardless of the environment.
        keepalive_seconds: idle time before a keepalive ping. With the default of 10 s, the link is dropped 5 s after
            the ping if no TCP packet is acknowledged. If a proxy acknowledges the packets, the link is dropped only
            after 30 s without a reply, because on a slow link the reply may merely be queued behind data.
    """

    def __init__(
        self,
        address: str,
        files: CertificateFiles,
        *,
        hospital: str | None = None,
        reading: bool = False,
        on_retry: Callable[[str], None] | None = None,
        on_reconnect: Callable[[str], None] | None = None,
        patience_seconds: float | None = None,
        proxy: str | None = None,
        keepalive_seconds: float = 10,
    ) -> None:
        self.address = address
        self.files = files
        self._expected_hospital = hospital
        self._reading = reading
        self._renewable = ReloadableCredentials(files.certificate, files.key, files.ca, self._require_identity)
        self.hospital = self.report.hospital or ""
        self._expected_hospital = self.hospital  # a renewed certificate must be for the same hospital
        self._on_retry = on_retry or (lambda _: None)
        self._on_reconnect = on_reconnect or (lambda _: None)
        self._patience_seconds = patience_seconds
        self._check_images: ImageCheck = lambda _: None
        self.retries_while_busy = True  # if False, TryAgain is left to the caller
        self._proxy = proxy
        self._stall_seconds = 3 * keepalive_seconds
        self._options = [
            *_OPTIONS,
            ("grpc.http_proxy", proxy) if proxy else ("grpc.enable_http_proxy", 0),
            ("grpc.keepalive_time_ms", int(keepalive_seconds * 1000)),
            ("grpc.keepalive_timeout_ms", int(keepalive_seconds * 500)),  # half of keepalive_seconds, in ms
            ("grpc.http2.ping_timeout_ms", int(self._stall_seconds * 1000)),
        ]
        self._channel: grpc.Channel | None = None
        self._active_calls: set[Any] = set()
        self._stopping = threading.Event()
        self._has_responded = False
        self._is_unreachable = False
        self._server_identity = ""

    @property
    def report(self) -> CertificateReport:
        """The identity and validity of the certificate in use."""
        return self._renewable.current.report

    def expiry(self) -> float:
        """Return the Unix time at which the certificate in use, or its CA, expires."""
        return self._renewable.current.expires_at.timestamp()

    def expiry_warning(self) -> str:
        """Return a warning, which changes daily, if the certificate in use expires soon; otherwise ""."""
        return self._renewable.current.expiry_warning()

    # --- One call

    def unary[Result](self, method: str, request: Any, _reply_type: type[Result]) -> Result:
        """Make a unary call, without retrying. `_reply_type` only tells the type checker what it returns."""
        logger.debug("RPC %s", method)
        return self.result(getattr(self._stub(), method).future(request, timeout=CALL_SECONDS), _reply_type)

    def result[Result](self, call: Any, _reply_type: type[Result]) -> Result:
        """Wait for the reply to a running call. gRPC errors are raised as DataVectorErrors."""
        with self.streaming(call):
            reply: Result = call.result()
        return reply

    @contextmanager
    def streaming(self, call: Any) -> Iterator[Any]:
        """Track a running call, and cancel it on exit or `interrupt`. gRPC errors are raised as DataVectorErrors."""
        self._active_calls.add(call)
        try:
            if self._stopping.is_set():
                raise Interrupted("stopped", remedy="start it again to go on")
            yield call
            self._mark_reachable()
        except (grpc.RpcError, grpc.FutureCancelledError) as error:
            raise self._translate(call) from error
        finally:
            self._active_calls.discard(call)
            call.cancel()

    def _translate(self, call: Any) -> DataVectorError:
        """Convert a failed call to a DataVectorError. Raise CertificateError if a TLS probe finds the precise cause."""
        if self._stopping.is_set():
            return Interrupted("stopped", remedy="start it again to go on")
        details = call.details() or ""
        logger.debug("RPC failed with %s: %s", call.code(), details)
        if proxy := self._error_for_terminating_proxy(details):
            return proxy
        translated = error_from_status(call.code(), details, call.trailing_metadata())
        if not isinstance(translated, Unreachable):
            self._mark_reachable()
            return translated
        if "CERTIFICATE_VERIFY_FAILED" in details:
            with suppress(Unreachable):
                self._probe_tls()  # raises the specific certificate error, which gRPC hides
            # The receiver has stopped since the call failed, or has renewed its certificate.
            return _as_outage(_untrusted_server_error(self.address, "certificate verify failed"))
        return self._error_for_tls_alert(details) or self._unreachable_error(_root_cause(details))

    def _mark_reachable(self) -> None:
        """Record that the aggregator has responded."""
        self._has_responded = True
        if self._is_unreachable:
            self._is_unreachable = False
            self._on_reconnect(f"{self.address}: reachable again")

    def _unreachable_error(
        self, reason: str, remedy: str = "check the address, the network, and whether the aggregator runs"
    ) -> Unreachable:
        message = f"the aggregator at {self.address} is not reachable ({reason})"
        return Unreachable(message, remedy=remedy, reason=reason)

    @contextmanager
    def single_attempts(self) -> Iterator[None]:
        """Do not wait for an unreachable aggregator within the block."""
        patience_seconds = self._patience_seconds
        self._patience_seconds = 0
        try:
            yield
        finally:
            self._patience_seconds = patience_seconds

    @contextmanager
    def checking(self, check_images: ImageCheck) -> Iterator[None]:
        """Within the block, call `check_images` before each attempt to disclose something. It raises to stop it.

        It gets the announcement or the report that is about to enter the ledger, and otherwise None.
        """
        outer_check = self._check_images
        self._check_images = check_images
        try:
            yield
        finally:
            self._check_images = outer_check

    def with_retries[Result](self, attempt: Callable[[], Result], sending: Disclosure | None = None) -> Result:
        """Call `attempt` until it succeeds, retrying transient errors with exponential backoff and jitter.

        Args:
            sending: the ledger's record of the data that `attempt` sends. If given, every attempt first checks that the
                hospital has not withdrawn its consent.
        Raises:
            AlreadyWithdrawn: the hospital has withdrawn since `sending` began.
            Unreachable, TryAgain: `patience_seconds` have passed.
            Interrupted: `interrupt` was called.
            DataVectorError: the aggregator rejects the call, or a certificate is rejected. Neither is retried.
        """
        started = time.monotonic()
        outage_start = datetime.now(UTC)
        delay = MIN_RETRY_DELAY_SECONDS
        while True:
            self._has_responded = False
            if sending is not None:
                sending.require_consent()
            try:
                return attempt()
            except (Unreachable, TryAgain) as error:
                if isinstance(error, TryAgain) and not self.retries_while_busy:
                    raise
                if self._has_responded:  # the link worked in between, so this is a new outage
                    outage_start = datetime.now(UTC)
                    delay = MIN_RETRY_DELAY_SECONDS
                    if isinstance(error, Unreachable):  # an aggregator that keeps replying TryAgain gets no more time
                        started = time.monotonic()
                else:
                    try:
                        self._handshake()  # finds what gRPC hides: a rejected certificate, a proxy's login
                    except Unreachable as diagnosis:
                        error = diagnosis
                if self._patience_seconds is not None and time.monotonic() - started + delay > self._patience_seconds:
                    raise error
                pause = delay * random.uniform(0.75, 1)  # noqa: S311  jitter
                since = f"since {outage_start:%H:%M:%S}Z"
                problem = f"{error.message} {since}"
                if isinstance(error, Unreachable):
                    problem = f"not reachable {since} ({error.reason})"
                    self._is_unreachable = True
                self._on_retry(f"{self.address}: {problem}; next try in {pause:.1f} s")
            self._disconnect()
            if self._stopping.wait(pause):
                raise Interrupted("stopped while waiting for the aggregator", remedy="start it again to go on")
            delay = min(2 * delay, MAX_RETRY_DELAY_SECONDS)
            if sending is not None:
                self._check_images(None)  # an outage can last for days

    # --- The connection

    def server_identity(self) -> str:
        """Return the SPIFFE ID (URI) in the server's certificate, after checking that it is the aggregator's."""
        self._renew()
        if not self._server_identity:
            names = self.with_retries(self._handshake)
            expected = Identity(self.report.identity.trust_domain, AGGREGATOR).uri
            if expected not in names:
                raise _untrusted_server_error(self.address, f"it names {', '.join(names) or 'nobody'}, not {expected}")
            self._server_identity = expected
        return self._server_identity

    def interrupt(self) -> None:
        """Make the running call and all later ones raise Interrupted. Safe to call from a signal handler."""
        self._stopping.set()
        for call in list(self._active_calls):
            call.cancel()

    def close(self) -> None:
        self._disconnect()

    def __enter__(self) -> Self:
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        self.close()

    def _stub(self) -> ExchangeStub:
        return ExchangeStub(self._get_channel())  # type: ignore[no-untyped-call]

    def _get_channel(self) -> grpc.Channel:
        self._renew()
        if self._channel is None:
            logger.debug("opening a channel to %s%s", self.address, " through a proxy" if self._proxy else "")
            current = self._renewable.current
            credentials = grpc.ssl_channel_credentials(current.ca, current.key, current.certificate)
            self._channel = grpc.secure_channel(self.address, credentials, options=self._options)
        return self._channel

    def _renew(self) -> None:
        """Drop the channel if the certificate files were renewed, unless a call is running."""
        if not self._active_calls and self._renewable.reload():
            self._disconnect()
            self._server_identity = ""

    def _require_identity(self, report: CertificateReport) -> None:
        if not (self._reading and report.identity.role == READER):
            require_hospital(report, self._expected_hospital)

    def _disconnect(self) -> None:
        """Drop the channel, so that the next call reconnects immediately, bypassing gRPC's own backoff."""
        if self._channel is not None:
            self._channel.close()
            self._channel = None

    def _handshake(self) -> list[str]:
        """Probe the server with plain TLS, since gRPC cannot distinguish a rejected certificate from an outage.

        Returns:
            The URI SANs of the aggregator's certificate.

        Raises:
            CertificateError: either side rejects the other's certificate.
            Unreachable: the server does not respond.
        """
        for hang_ups in range(MAX_HANG_UPS):
            if hang_ups and self._stopping.wait(MIN_RETRY_DELAY_SECONDS):
                raise Interrupted("stopped while waiting for the aggregator", remedy="start it again to go on")
            names = self._probe_tls()
            if names is not None:
                return names
        raise self._rejected_certificate_error("closes the connection on seeing it")

    def _probe_tls(self) -> list[str] | None:
        """Make one TLS handshake. Return the server's URI SANs, or None if it hangs up right afterwards."""
        host, _ = split_address(self.address)
        plain = None
        try:
            with (
                dial(self.address, self._proxy, timeout=CONNECT_SECONDS) as plain,
                self._tls_context().wrap_socket(plain, server_hostname=host) as secure,
            ):
                if secure.version() is None:  # the server was gone before the handshake, which Python skips
                    raise ConnectionResetError(errno.ECONNRESET, os.strerror(errno.ECONNRESET))
                # In TLS 1.3 the client is done before the server has judged the client's certificate. A server that
                # accepts it sends HTTP/2 settings. One that rejects it and is built on BoringSSL closes without an
                # alert.
                return _uris(secure.getpeercert() or {}) if secure.recv(1) else None
        except ssl.SSLCertVerificationError as error:
            if error.verify_code in (*NAME_MISMATCH_CODES, *VALIDITY_PERIOD_CODES):
                raise self._name_or_date_error(host, error) from error
            raise _untrusted_server_error(self.address, error.verify_message) from error
        except OSError as error:
            tls_reason = error.reason if isinstance(error, ssl.SSLError) else None
            if tls_reason and (rejection := self._error_for_tls_alert(tls_reason)):
                raise rejection from error
            if proxy := self._error_for_terminating_proxy(str(error)):
                raise proxy from error
            if plain and isinstance(error, TimeoutError):
                raise self._unreachable_error(
                    TLS_TIMEOUT_REASON, remedy="ask whoever runs the network, or set a smaller MTU"
                ) from error
            raise self._unreachable_error(tls_reason or error.strerror or str(error)) from error

    def _name_or_date_error(self, host: str, failure: ssl.SSLCertVerificationError) -> CertificateError:
        """Explain a server certificate that is misnamed or not valid now. That is an outage if nothing else is wrong.

        OpenSSL reports only the first fault. So a second handshake verifies the chain, and ignores name and dates.
        """
        if self.expiry() <= time.time():  # no renewal at the aggregator would help
            return self._rejected_certificate_error("it has expired")
        context = self._tls_context()
        context.check_hostname = False
        context.verify_flags |= NO_CHECK_TIME
        try:
            with (
                dial(self.address, self._proxy, timeout=CONNECT_SECONDS) as plain,
                context.wrap_socket(plain, server_hostname=host) as secure,
            ):
                certificate = x509.load_der_x509_certificate(secure.getpeercert(binary_form=True) or b"")
            name = f"the certificate of the server at {self.address}"
            require_valid_at(certificate, name, datetime.now(UTC), renewal="tell the aggregator's team")
        except ssl.SSLCertVerificationError as other_failure:
            return _untrusted_server_error(self.address, other_failure.verify_message)
        except CertificateError as error:  # unlike OpenSSL's error, it gives the dates
            return _as_outage(error)
        except (OSError, ValueError, Unreachable) as error:
            logger.debug("the second handshake failed: %s", error)
        if failure.verify_code in NAME_MISMATCH_CODES:
            return _as_outage(_hostname_mismatch_error(self.address, host))
        return _as_outage(_untrusted_server_error(self.address, failure.verify_message))

    def _error_for_tls_alert(self, details: str) -> CertificateError | None:
        """Translate a TLS alert that rejects the hospital's certificate; return None for any other text."""
        match = _CLIENT_REJECTED.search(details)
        return self._rejected_certificate_error(match[1].lower().replace("_", " ")) if match else None

    def _error_for_terminating_proxy(self, details: str) -> Unreachable | None:
        """Translate the signs of a web server that has ended the TLS connection; return None for any other text."""
        match = _WEB_SERVER.search(details)
        return match and self._unreachable_error(
            f"a proxy answers in its place: {match[0]}",
            remedy="ask the aggregator's team to have their load balancer pass TCP through, and not terminate TLS",
        )

    def _rejected_certificate_error(self, reason: str) -> CertificateError:
        """Build the error for a rejected certificate. If the certificate has expired meanwhile, raise that instead."""
        report = read_credentials(self.files.certificate, self.files.key, self.files.ca).report
        return CertificateError(
            f"the aggregator rejects this hospital's certificate ({reason}), which is valid from "
            f"{format_utc_minute(report.not_before)} until {format_utc_minute(report.not_after)}",
            remedy="use one that the aggregator's own CA issued, and ask the aggregator's team whether it is valid, "
            f"and whether the clock there says {format_utc_minute(datetime.now(UTC))}, too",
        )

    def _tls_context(self) -> ssl.SSLContext:
        """Build a TLS context equivalent to gRPC's, from the loaded credentials: the files may be mid-renewal."""
        current = self._renewable.current
        context = ssl.create_default_context(cadata=current.ca.decode())
        context.verify_flags &= ~ssl.VERIFY_X509_STRICT  # Python's default, which gRPC does not share
        context.verify_flags |= ssl.VERIFY_X509_PARTIAL_CHAIN  # the issuing CA is enough, as for gRPC
        context.minimum_version = ssl.TLSVersion.TLSv1_3
        # Python reads a key only from a file. If there is shared memory, the key is never written to a disk.
        with tempfile.NamedTemporaryFile(dir=SHARED_MEMORY_DIR if is_dir(SHARED_MEMORY_DIR) else None) as pair:
            pair.write(current.key + b"\n" + current.certificate)
            pair.flush()
            context.load_cert_chain(pair.name)
        context.set_alpn_protocols(["h2"])
        return context


def require_hospital(report: CertificateReport, expected: str | None) -> None:
    """Check that a certificate is a hospital's, and that of `expected` unless that is None.

    Raises:
        CertificateError: the certificate is not a hospital's.
        WrongHospital: the certificate is another hospital's.
    """
    if report.hospital is None:
        raise CertificateError(f"this certificate is for {report.identity.uri}", remedy="use a hospital's certificate")
    if expected not in (None, report.hospital):
        raise WrongHospital(certificate=report.hospital, claimed=expected)


# The aggregator always speaks HTTP/2, and always answers with the HTTP status 200.
_WEB_SERVER = re.compile(r"http2 header with status: \d+|no.application.protocol|missing selected ALPN", re.IGNORECASE)
_CLIENT_REJECTED = re.compile(r"ALERT_(UNKNOWN_CA|CERTIFICATE_\w+|BAD_CERTIFICATE|DECRYPT_ERROR|ACCESS_DENIED)", re.I)


def _as_outage(error: CertificateError) -> CertificateError:
    error.is_outage = True
    return error


def _untrusted_server_error(address: str, reason: str) -> CertificateError:
    return CertificateError(
        f"the server at {address} shows a certificate that is not to be trusted ({reason})",
        remedy="check the address, and that tls.ca is the CA that signed the aggregator's certificate",
    )


def _hostname_mismatch_error(address: str, host: str) -> CertificateError:
    return CertificateError(
        f"the server at {address} shows a certificate that is not for the name {host}",
        remedy="dial a name that is in it, or have the aggregator's team add this one: "
        f"datavector certs issue --aggregator --server-name {host}",
    )


def _uris(certificate: Mapping[str, Any]) -> list[str]:
    """Extract the URI SANs from the result of `ssl.SSLSocket.getpeercert`."""
    return [str(name) for kind, name in certificate.get("subjectAltName", ()) if kind == "URI"]


def _root_cause(details: str) -> str:
    """Extract the root cause from gRPC's error details, without addresses and errno."""
    cause = details.rpartition("last error: ")[2].rpartition(": ")[2]
    return re.sub(r"( \(\d+\))?[])]*$", "", cause) or "no answer"
