"""A hospital's connection to the aggregator, with mutual TLS. Calls are repeated while nobody answers."""

from __future__ import annotations

import errno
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
from typing import Any, Self, TypedDict, TypeVar

import grpc
from cryptography import x509

from agent.transport.disclosure_ledger import Sending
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
    Bearer,
    CertificateReport,
    minute,
    read_credentials,
    require_current,
)
from datavector.pki.reload import Renewable
from datavector.utils.fs import MEMORY
from datavector.wire.error_status import read_error
from datavector.wire.upload_chunks import MAX_MESSAGE
from datavector.wire.v1.exchange_pb2_grpc import ExchangeStub

FIRST_DELAY, LONGEST_DELAY = 0.5, 2.5  # seconds between tries; with 4, some uploads ended 5 s after the link was back
CALL_SECONDS = 60.0
CONNECT_SECONDS = 5
OTHER_NAME = (62, 64)  # OpenSSL's X509_V_ERR_HOSTNAME_MISMATCH and X509_V_ERR_IP_ADDRESS_MISMATCH
OTHER_TIME = (9, 10)  # X509_V_ERR_CERT_NOT_YET_VALID and X509_V_ERR_CERT_HAS_EXPIRED
NO_TLS = "it connects, but gets no answer to TLS: a firewall, or packets too large for a VPN (MTU)"
HANG_UPS = 3  # in a row, right after the handshake, mean a refusal; fewer may come from a server that stops

Result = TypeVar("Result")

_OPTIONS = [
    ("grpc.max_receive_message_length", MAX_MESSAGE),
    ("grpc.max_send_message_length", MAX_MESSAGE),
    ("grpc.keepalive_permit_without_calls", 0),
    ("grpc.http2.max_pings_without_data", 0),
    # A fixed window, as the receiver has. One that grows with the link is measured with pings, and on a slow link these
    # wait behind the data for so long that they count as lost.
    ("grpc.http2.bdp_probe", 0),
    ("grpc.http2.lookahead_bytes", 4 << 20),
    ("grpc.min_reconnect_backoff_ms", CONNECT_SECONDS * 1000),
    ("grpc.initial_reconnect_backoff_ms", int(FIRST_DELAY * 1000)),
    ("grpc.max_reconnect_backoff_ms", int(LONGEST_DELAY * 1000)),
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
    """The options of a `Connection`, which describes them."""

    hospital: str | None
    reading: bool
    on_waiting: Callable[[str], None] | None
    on_return: Callable[[str], None] | None
    patience_seconds: float | None
    proxy: str | None
    keepalive_seconds: float


class Connection:
    """A hospital's connection to an aggregator. Calls are made from one thread. `interrupt` may come from any.

    The certificate's files are looked at before every call, and renewed ones are used at once. If the renewed files
    cannot be used, that is logged, and the old certificate stays in use.

    Args:
        address: host:port.
        hospital: if given, the certificate must be this hospital's.
        reading: accepts a reader's certificate, too.
        on_waiting: called with a sentence whenever the aggregator cannot be reached and a new try is due.
        on_return: called with a sentence when it answers again.
        patience_seconds: how long calls keep trying after the last sign of life. None is for ever, 0 a single try.
        proxy: the HTTP proxy through which the address is dialled, as `find_proxy` returns it. With None there is no
            proxy, whatever the environment says.
        keepalive_seconds: the time after which a silent link is asked for a sign of life. The link is given up after
            half as long again if no packet gets through. It is given up after three times as long if a proxy takes the
            packets, as the answer may only wait behind what a slow link still carries.
    """

    def __init__(
        self,
        address: str,
        files: CertificateFiles,
        *,
        hospital: str | None = None,
        reading: bool = False,
        on_waiting: Callable[[str], None] | None = None,
        on_return: Callable[[str], None] | None = None,
        patience_seconds: float | None = None,
        proxy: str | None = None,
        keepalive_seconds: float = 10,
    ) -> None:
        self.address = address
        self.files = files
        self._expected = hospital
        self._reading = reading
        self._renewable = Renewable(files.certificate, files.key, files.ca, self._require_own)
        self.hospital = self._expected = self.report.hospital or ""
        self._on_waiting = on_waiting or (lambda _: None)
        self._on_return = on_return or (lambda _: None)
        self._patience = patience_seconds
        self._proxy = proxy
        self._stall_seconds = 3 * keepalive_seconds
        self._options = [
            *_OPTIONS,
            ("grpc.http_proxy", proxy) if proxy else ("grpc.enable_http_proxy", 0),
            ("grpc.keepalive_time_ms", int(keepalive_seconds * 1000)),
            ("grpc.keepalive_timeout_ms", int(keepalive_seconds * 500)),
            ("grpc.http2.ping_timeout_ms", int(self._stall_seconds * 1000)),
        ]
        self._channel: grpc.Channel | None = None
        self._active: set[Any] = set()
        self._stopping = threading.Event()
        self._answered = False
        self._away = False
        self._server = ""

    @property
    def report(self) -> CertificateReport:
        """The report on the certificate in use."""
        return self._renewable.current.report

    def expiry(self) -> float:
        """The time at which the certificate in use expires, or its authority's, in Unix time."""
        return self._renewable.current.ends.timestamp()

    def ending(self) -> str:
        """A sentence each day, if the certificate in use ends soon; else ""."""
        return self._renewable.current.warning()

    # --- One call

    def unary(self, method: str, request: Any, _reply: type[Result]) -> Result:
        """Makes one try of a call with one request and one reply."""
        return self.result(getattr(self._stub(), method).future(request, timeout=CALL_SECONDS), _reply)

    def result(self, call: Any, _reply: type[Result]) -> Result:
        """The reply of a running call. gRPC's errors become DataVectorErrors."""
        with self.streaming(call):
            reply: Result = call.result()
        return reply

    @contextmanager
    def streaming(self, call: Any) -> Iterator[Any]:
        """Cancels a running call at the end of the block, or at `interrupt`. gRPC's errors become DataVectorErrors."""
        self._active.add(call)
        try:
            if self._stopping.is_set():
                raise Interrupted("stopped", remedy="start it again to go on")
            yield call
            self._heard()
        except (grpc.RpcError, grpc.FutureCancelledError) as error:
            raise self._translate(call) from error
        finally:
            self._active.discard(call)
            call.cancel()

    def _translate(self, call: Any) -> DataVectorError:
        if self._stopping.is_set():
            return Interrupted("stopped", remedy="start it again to go on")
        details = call.details() or ""
        translated = read_error(call.code(), details, call.trailing_metadata())
        if not isinstance(translated, Unreachable):
            self._heard()
            return translated
        if "CERTIFICATE_VERIFY_FAILED" in details:
            with suppress(Unreachable):
                self._names_shown()  # raises what gRPC does not tell: what is wrong with the server's certificate
            return _foreign_server(self.address, "certificate verify failed")
        return self._refusal(details) or self._unreachable(_reason(details))

    def _heard(self) -> None:
        """Notes a sign of life."""
        self._answered = True
        if self._away:
            self._away = False
            self._on_return(f"{self.address}: reachable again")

    def _unreachable(
        self, reason: str, remedy: str = "check the address, the network, and whether the aggregator runs"
    ) -> Unreachable:
        message = f"the aggregator at {self.address} is not reachable ({reason})"
        return Unreachable(message, remedy=remedy, reason=reason)

    def patiently(self, attempt: Callable[[], Result], sending: Sending | None = None) -> Result:
        """Calls `attempt` until it succeeds, with growing pauses, as long as the errors are ones that pass.

        Args:
            sending: what each try sends. The hospital's consent is then checked before every try.
        Raises:
            AlreadyWithdrawn: the hospital has withdrawn since `sending` began.
            Unreachable, TryAgain: patience is at its end.
            Interrupted: `interrupt` was called.
            DataVectorError: the aggregator refuses, or the certificates do not fit. Neither is tried again.
        """
        began, since, delay = time.monotonic(), datetime.now(UTC), FIRST_DELAY
        while True:
            self._answered = False
            if sending is not None:
                sending.require_consent()
            try:
                return attempt()
            except (Unreachable, TryAgain) as error:
                if self._answered:  # it worked in between: a new outage
                    since, delay = datetime.now(UTC), FIRST_DELAY
                    if isinstance(error, Unreachable):
                        began = time.monotonic()
                else:
                    try:
                        self._handshake()  # tells what gRPC does not: a refused certificate, a proxy's demands
                    except Unreachable as found:
                        error = found
                if self._patience is not None and time.monotonic() - began + delay > self._patience:
                    raise error
                pause = delay * random.uniform(0.75, 1)  # noqa: S311  many agents must not come back in step
                what, reason = error.message, ""
                if isinstance(error, Unreachable):
                    what, reason = "not reachable", f" ({error.reason})"
                    self._away = True
                self._on_waiting(f"{self.address}: {what} since {since:%H:%M:%S}Z{reason}; next try in {pause:.1f} s")
            self._disconnect()
            if self._stopping.wait(pause):
                raise Interrupted("stopped while waiting for the aggregator", remedy="start it again to go on")
            delay = min(2 * delay, LONGEST_DELAY)

    # --- The connection

    def server_identity(self) -> str:
        """The SPIFFE ID in the server's certificate, which must be that of this collaboration's aggregator."""
        self._renew()
        if not self._server:
            names = self.patiently(self._handshake)
            expected = Bearer(self.report.identity.trust_domain, AGGREGATOR).uri
            if expected not in names:
                raise _foreign_server(self.address, f"it names {', '.join(names) or 'nobody'}, not {expected}")
            self._server = expected
        return self._server

    def interrupt(self) -> None:
        """Ends the running call and every later one with Interrupted. For signal handlers."""
        self._stopping.set()
        for call in list(self._active):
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
        return ExchangeStub(self._connected())  # type: ignore[no-untyped-call]

    def _connected(self) -> grpc.Channel:
        self._renew()
        if self._channel is None:
            current = self._renewable.current
            credentials = grpc.ssl_channel_credentials(current.ca, current.key, current.certificate)
            self._channel = grpc.secure_channel(self.address, credentials, options=self._options)
        return self._channel

    def _renew(self) -> None:
        """Drops the channel if the certificate's files were renewed. Does nothing while a call is running."""
        if not self._active and self._renewable.renew():
            self._disconnect()
            self._server = ""

    def _require_own(self, report: CertificateReport) -> None:
        if not (self._reading and report.identity.role == READER):
            require_hospital(report, self._expected)

    def _disconnect(self) -> None:
        """Drops the channel, so that the next call dials at once, without the channel's own pause."""
        if self._channel is not None:
            self._channel.close()
            self._channel = None

    def _handshake(self) -> list[str]:
        """Makes TLS handshakes without gRPC, which does not tell a refused certificate from an absent aggregator.

        Returns:
            The URIs that the aggregator's certificate names.

        Raises:
            CertificateError: either side refuses the other's certificate.
            Unreachable: nobody answers.
        """
        for hang_ups in range(HANG_UPS):
            if hang_ups and self._stopping.wait(FIRST_DELAY):
                raise Interrupted("stopped while waiting for the aggregator", remedy="start it again to go on")
            names = self._names_shown()
            if names is not None:
                return names
        raise self._refused("closes the connection on seeing it")

    def _names_shown(self) -> list[str] | None:
        """The URIs that the server's certificate names in one handshake; None if the server hangs up right after it."""
        host, _ = split_address(self.address)
        plain = None
        try:
            with (
                dial(self.address, self._proxy, timeout=CONNECT_SECONDS) as plain,
                self._tls().wrap_socket(plain, server_hostname=host) as secure,
            ):
                if secure.version() is None:  # the server was gone before the handshake, which Python skips
                    raise ConnectionResetError(errno.ECONNRESET, os.strerror(errno.ECONNRESET))
                # In TLS 1.3 the client is done before the server has judged the client's certificate. A server that
                # accepts it sends HTTP/2 settings. One that refuses it and is built on BoringSSL closes without an
                # alert.
                return _uris(secure.getpeercert() or {}) if secure.recv(1) else None
        except ssl.SSLCertVerificationError as error:
            if error.verify_code in OTHER_NAME:
                raise _misnamed_server(self.address, host) from error
            if error.verify_code in OTHER_TIME:
                with suppress(OSError, ValueError, Unreachable):
                    self._require_current_server()
            raise _foreign_server(self.address, error.verify_message) from error
        except OSError as error:
            tls_reason = error.reason if isinstance(error, ssl.SSLError) else None
            if tls_reason and (refusal := self._refusal(tls_reason)):
                raise refusal from error
            if plain and isinstance(error, TimeoutError):
                raise self._unreachable(NO_TLS, remedy="ask whoever runs the network, or set a smaller MTU") from error
            raise self._unreachable(tls_reason or error.strerror or str(error)) from error

    def _require_current_server(self) -> None:
        """Raises CertificateError if the server's certificate is not valid now. Python does not tell its dates."""
        context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
        context.minimum_version = ssl.TLSVersion.TLSv1_3
        context.check_hostname, context.verify_mode = False, ssl.CERT_NONE  # it is only looked at
        host, _ = split_address(self.address)
        with (
            dial(self.address, self._proxy, timeout=CONNECT_SECONDS) as plain,
            context.wrap_socket(plain, server_hostname=host) as secure,
        ):
            shown = x509.load_der_x509_certificate(secure.getpeercert(binary_form=True) or b"")
        name = f"the certificate of the server at {self.address}"
        require_current(shown, name, datetime.now(UTC), renewal="tell the aggregation site")

    def _refusal(self, details: str) -> CertificateError | None:
        """The error for a TLS library's text, if that says that the server refuses the hospital's certificate."""
        match = _CLIENT_REFUSED.search(details)
        return self._refused(match[1].lower().replace("_", " ")) if match else None

    def _refused(self, reason: str) -> CertificateError:
        """The error for a refused certificate. If it has expired since this process began, raises that."""
        own = read_credentials(self.files.certificate, self.files.key, self.files.ca).report
        return CertificateError(
            f"the aggregator refuses this hospital's certificate ({reason}), which is valid from "
            f"{minute(own.not_before)} until {minute(own.not_after)}",
            remedy="use one that the aggregator's own authority issued, and ask the aggregation site whether it holds, "
            f"and whether the clock there says {minute(datetime.now(UTC))}, too",
        )

    def _tls(self) -> ssl.SSLContext:
        """A context with gRPC's demands and its credentials. The files are not read again: they may be half renewed."""
        current = self._renewable.current
        context = ssl.create_default_context(cadata=current.ca.decode())
        context.verify_flags &= ~ssl.VERIFY_X509_STRICT  # Python's default since 3.13, which gRPC does not share
        context.verify_flags |= ssl.VERIFY_X509_PARTIAL_CHAIN  # the issuing authority is enough, as for gRPC
        context.minimum_version = ssl.TLSVersion.TLSv1_3
        # Python reads a key only from a file. If there is shared memory, the key is never written to a disk.
        with tempfile.NamedTemporaryFile(dir=MEMORY if MEMORY.is_dir() else None) as pair:
            pair.write(current.key + b"\n" + current.certificate)
            pair.flush()
            context.load_cert_chain(pair.name)
        context.set_alpn_protocols(["h2"])
        return context


def require_hospital(report: CertificateReport, expected: str | None) -> None:
    """Checks that a certificate is a hospital's. If a hospital is expected, it must be that one's.

    Raises:
        CertificateError: the certificate is no hospital's.
        WrongHospital: the certificate is another hospital's.
    """
    if report.hospital is None:
        raise CertificateError(f"this certificate is for {report.identity.uri}", remedy="use a hospital's certificate")
    if expected not in (None, report.hospital):
        raise WrongHospital(certificate=report.hospital, claimed=expected)


_CLIENT_REFUSED = re.compile(r"ALERT_(UNKNOWN_CA|CERTIFICATE_\w+|BAD_CERTIFICATE|DECRYPT_ERROR|ACCESS_DENIED)", re.I)


def _foreign_server(address: str, reason: str) -> CertificateError:
    return CertificateError(
        f"the server at {address} shows a certificate that is not to be trusted ({reason})",
        remedy="check the address, and that tls.ca is the authority that signed the aggregator's certificate",
    )


def _misnamed_server(address: str, host: str) -> CertificateError:
    return CertificateError(
        f"the server at {address} shows a certificate that is not for the name {host}",
        remedy="dial a name that is in it, or have the aggregation site add this one: "
        f"datavector certs issue --aggregator --server-name {host}",
    )


def _uris(certificate: Mapping[str, Any]) -> list[str]:
    """The URIs that a certificate names, in the form of `ssl.SSLSocket.getpeercert`."""
    return [str(name) for kind, name in certificate.get("subjectAltName", ()) if kind == "URI"]


def _reason(details: str) -> str:
    """The last cause in gRPC's text, without the addresses that it tried and the system's number of the error."""
    cause = details.rpartition("last error: ")[2].rpartition(": ")[2]
    return re.sub(r"( \(\d+\))?[])]*$", "", cause) or "no answer"
