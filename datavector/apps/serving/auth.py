"""Bearer tokens for clients, and the server's TLS certificate.

Tests: tests/datavector/apps/serving/test_serving.py.
"""

import hmac
import logging
import ssl
from base64 import b64decode
from pathlib import Path

import grpc

from datavector.errors import CertificateError, UsageError
from datavector.utils.fs import read_text

logger = logging.getLogger(__name__)

TOKEN_REQUIRED_MESSAGE = "this endpoint requires a token: send `Authorization: Bearer TOKEN`"  # noqa: S105  a message, not a secret


class Tokens:
    """The valid tokens: each line of a file that is no comment. The file is read again for every request."""

    def __init__(self, path: Path) -> None:
        self._path = path
        self._logged_problem = ""
        self._read()

    def _read(self) -> list[bytes]:
        try:
            lines = [line.strip() for line in read_text(self._path).splitlines()]
        except (OSError, ValueError) as error:
            raise UsageError(
                f"{self._path} cannot be read ({error})", remedy="give a text file in UTF-8, with one token per line"
            ) from error
        tokens = [line.encode() for line in lines if line and not line.startswith("#")]
        if not tokens:
            raise UsageError(
                f"{self._path} has no token", remedy="write one into it, such as `openssl rand -hex 32` prints"
            )
        return tokens

    def is_authorized(self, authorization: str) -> bool:
        """Check an `Authorization` header: a bearer token, or a token as the password of HTTP Basic."""
        scheme, _, credential = authorization.partition(" ")
        if scheme.lower() == "basic":
            try:
                credential = b64decode(credential).decode().partition(":")[2]
            except ValueError:  # not Base64, or not UTF-8
                return False
        try:
            tokens = self._read()
        except UsageError as error:
            if str(error) != self._logged_problem:
                logger.error("no client is admitted: %s", error)
            self._logged_problem = str(error)
            return False
        self._logged_problem = ""
        return any(hmac.compare_digest(credential.encode(), token) for token in tokens)


class Certificate:
    """The server's certificate and key, as PEM files. Renewed files apply to new connections.

    Attributes:
        context: the TLS context for HTTP.
    """

    def __init__(self, certificate: Path, key: Path) -> None:
        self._files = (certificate, key)
        self.context = ssl.create_default_context(ssl.Purpose.CLIENT_AUTH)
        self._loaded_mtime_ns = 0
        self.renew()

    def renew(self) -> None:
        """Reload the files if they have changed. If they are unusable, raise CertificateError and keep the old pair."""
        try:
            mtime_ns = max(path.stat().st_mtime_ns for path in self._files)
            if mtime_ns != self._loaded_mtime_ns:
                # Try the pair on a scratch context first: a mismatched one would break the live context.
                ssl.create_default_context(ssl.Purpose.CLIENT_AUTH).load_cert_chain(*self._files)
                self.context.load_cert_chain(*self._files)
                self._loaded_mtime_ns = mtime_ns
        except OSError as error:  # includes ssl.SSLError
            raise CertificateError(
                f"{self._files[0]} and {self._files[1]} cannot be used ({error.strerror or error})",
                remedy="give a certificate with its chain, and its key without a password, as PEM files",
            ) from error

    def grpc_credentials(self) -> grpc.ServerCredentials:
        """Return gRPC credentials that read the files again before every handshake."""
        return grpc.dynamic_ssl_server_credentials(self._pair(), self._pair)

    def _pair(self) -> grpc.ServerCertificateConfiguration:
        certificate, key = (path.read_bytes() for path in self._files)
        return grpc.ssl_server_certificate_configuration([(key, certificate)])
