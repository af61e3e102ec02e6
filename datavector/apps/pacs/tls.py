"""Mutual TLS for DICOM connections. Failed handshakes are reported here, as pynetdicom only logs them."""

import ssl
from collections.abc import Callable
from socket import socket
from typing import Any, cast

from datavector.apps.pacs.settings import Tls
from datavector.errors import CertificateError

OnFailure = Callable[[str, str], None]
"""Called with the peer's address and the cause."""


def tls_context(tls: Tls | None, on_failure: OnFailure, *, server: bool) -> ssl.SSLContext | None:
    """Create a context that requires the peer's certificate; None without TLS settings."""
    if tls is None:
        return None
    try:
        context = _Context(ssl.PROTOCOL_TLS_SERVER if server else ssl.PROTOCOL_TLS_CLIENT)
        context.load_verify_locations(tls.ca)
        context.load_cert_chain(tls.certificate, tls.key)
    except OSError as error:  # includes ssl.SSLError
        raise CertificateError(
            f"`tls` cannot be used ({error.strerror or error})",
            remedy="give a certificate, its key without a password, and the CA of the PACS, as PEM files",
        ) from error
    context.verify_mode = ssl.CERT_REQUIRED
    context.on_failure = on_failure
    return context


class _Socket(ssl.SSLSocket):
    peer = ""  # noted early, as a connection that was reset no longer has an address

    def do_handshake(self, block: bool = False) -> None:
        try:
            super().do_handshake(block)
        except OSError as error:
            self._report(error)
            raise

    def recv(self, buflen: int = 1024, flags: int = 0) -> bytes:
        """Receive data, and report TLS errors.

        Two handshake failures surface only here: a server's, because its handshake is deferred to the first read, and
        that of a TLS 1.3 client whose certificate is rejected.
        """
        try:
            return super().recv(buflen, flags)
        except ssl.SSLError as error:
            self._report(error)
            raise

    def _report(self, error: OSError) -> None:
        if isinstance(error, ssl.SSLCertVerificationError):
            cause = error.verify_message
        else:
            cause = str(getattr(error, "reason", None) or error).lower().replace("_", " ")
        cast(_Context, self.context).on_failure(self.peer, cause)


class _Context(ssl.SSLContext):
    """A server's context defers the handshake to the first read, so that one slow sender does not block the others."""

    sslsocket_class = _Socket
    on_failure: OnFailure

    def wrap_socket(self, sock: socket, server_side: bool = False, **options: Any) -> ssl.SSLSocket:  # type: ignore[override]
        if not server_side:
            return super().wrap_socket(sock, **options)
        peer = sock.getpeername()[0]
        wrapped = cast(_Socket, super().wrap_socket(sock, server_side=True, do_handshake_on_connect=False))
        wrapped.peer = peer
        return wrapped
