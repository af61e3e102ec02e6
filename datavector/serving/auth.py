"""Tokens that let clients in, and the certificate that clients see."""

from __future__ import annotations

import hmac
import ssl
from base64 import b64decode
from contextlib import suppress
from pathlib import Path

import grpc

from datavector.errors import CertificateError, UsageError
from datavector.utils.fs import read_text

NO_TOKEN = "this address wants a token: send `Authorization: Bearer TOKEN`"  # noqa: S105  no token, but a sentence


class Tokens:
    """The tokens in a file, one a line. A changed file counts at once."""

    def __init__(self, path: Path) -> None:
        self._path = path
        self._tokens = self._read()
        if not self._tokens:
            raise UsageError(f"{path} has no token", remedy="write one into it, such as `openssl rand -hex 32` prints")

    def _read(self) -> list[bytes]:
        return read_text(self._path).encode().split()

    def admit(self, authorization: str) -> bool:
        """True if the header `Authorization` has a token, after `Bearer` or as the password that a browser sends."""
        scheme, _, given = authorization.partition(" ")
        if scheme.lower() == "basic":
            try:
                given = b64decode(given).decode().partition(":")[2]
            except ValueError:  # neither Base64 nor UTF-8
                return False
        with suppress(OSError, ValueError):  # while the file is away, the tokens read last count
            self._tokens = self._read()
        return any(hmac.compare_digest(given.encode(), token) for token in self._tokens)


class Certificate:
    """A server's certificate and its key, as PEM files. Renewed files count for new connections, if they fit.

    Attributes:
        context: for HTTP.
    """

    def __init__(self, certificate: Path, key: Path) -> None:
        self._files = (certificate, key)
        self.context = ssl.create_default_context(ssl.Purpose.CLIENT_AUTH)
        self._loaded = 0
        self.renew()

    def renew(self) -> None:
        """Loads the files if they have changed."""
        try:
            changed = max(path.stat().st_mtime_ns for path in self._files)
            if changed != self._loaded:
                # A pair that does not fit is refused here: in `context` it would end TLS.
                ssl.create_default_context(ssl.Purpose.CLIENT_AUTH).load_cert_chain(*self._files)
                self.context.load_cert_chain(*self._files)
                self._loaded = changed
        except OSError as error:  # ssl.SSLError is one
            raise CertificateError(
                f"{self._files[0]} and {self._files[1]} cannot be used ({error.strerror or error})",
                remedy="give a certificate with its chain, and its key without a password, as PEM files",
            ) from error

    def for_grpc(self) -> grpc.ServerCredentials:
        """Credentials for gRPC, which asks before each handshake for the present ones."""
        return grpc.dynamic_ssl_server_credentials(self._pair(), self._pair)

    def _pair(self) -> grpc.ServerCertificateConfiguration:
        certificate, key = (path.read_bytes() for path in self._files)
        return grpc.ssl_server_certificate_configuration([(key, certificate)])
