"""The receiver's certificate, key and client CAs. Renewed files apply to new connections without a restart.

Tests: tests/aggregator/receiver/test_certificate_renewal.py.
"""

import asyncio
import logging
from datetime import datetime

import grpc

from aggregator.settings import Tls
from datavector.errors import CertificateError
from datavector.pki.certificate import AGGREGATOR, CertificateReport, Credentials, format_utc_minute
from datavector.pki.reload import ReloadableCredentials

logger = logging.getLogger(__name__)

RELOAD_INTERVAL_SECONDS = 10.0  # the files are also checked before every handshake


class ReloadingCredentials:
    """The server's TLS credentials.

    The certificate's SPIFFE URI must name the aggregator role, and the configured trust domain.
    """

    def __init__(self, tls: Tls) -> None:
        self._tls = tls
        self._files = ReloadableCredentials(tls.certificate, tls.key, tls.ca, self._require_aggregator_identity)
        self._in_use = self._files.current

    def expiry(self) -> datetime:
        """Return when the certificate or its CA expires, whichever is earlier."""
        return self._files.current.expires_at

    def for_grpc(self) -> grpc.ServerCredentials:
        """Return dynamic credentials, which gRPC refreshes before each handshake."""
        return grpc.dynamic_ssl_server_credentials(
            _to_grpc_configuration(self._in_use), self._fetch_if_renewed, require_client_authentication=True
        )

    async def watch(self) -> None:
        """Poll for renewed files, and warn once a day if the certificate expires soon. Runs until cancelled."""
        last_warning = ""
        while True:
            self._reload()
            warning = self._files.current.expiry_warning()
            if warning and warning != last_warning:
                logger.warning("%s", warning)
            last_warning = warning
            await asyncio.sleep(RELOAD_INTERVAL_SECONDS)

    def _fetch_if_renewed(self) -> grpc.ServerCertificateConfiguration | None:
        """Return the credentials if they have changed. gRPC calls this from its own threads, one at a time."""
        self._reload()
        current = self._files.current
        if current is self._in_use:
            return None
        self._in_use = current
        return _to_grpc_configuration(current)

    def _reload(self) -> None:
        if self._files.reload():
            logger.info(
                "renewed certificate files are in use; the certificate is valid until %s",
                format_utc_minute(self._files.current.expires_at),
            )

    def _require_aggregator_identity(self, report: CertificateReport) -> None:
        path = self._tls.certificate
        if report.identity.role != AGGREGATOR:
            raise CertificateError(
                f"{path} is the certificate of {report.identity.uri}",
                remedy="use the aggregator's certificate, which `datavector certs init` creates",
            )
        if report.identity.trust_domain != self._tls.trust_domain:
            raise CertificateError(
                f"{path} belongs to the trust domain {report.identity.trust_domain!r}, "
                f"but tls.trust_domain is {self._tls.trust_domain!r}",
                remedy="set tls.trust_domain to the trust domain of the certificates",
            )


def _to_grpc_configuration(credentials: Credentials) -> grpc.ServerCertificateConfiguration:
    key_pair = (credentials.key, credentials.certificate)
    return grpc.ssl_server_certificate_configuration([key_pair], root_certificates=credentials.ca)
