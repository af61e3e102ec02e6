"""The receiver's certificate, its key, and the authorities of hospitals; renewed files count for new connections."""

from __future__ import annotations

import asyncio
import logging

import grpc

from aggregator.settings import Tls
from datavector.errors import CertificateError
from datavector.pki.certificate import AGGREGATOR, CertificateReport, Credentials, minute
from datavector.pki.reload import Renewable

log = logging.getLogger(__name__)

RENEWAL_SECONDS = 10.0  # between looks at the files while nobody connects


class ServerKeys:
    """The credentials that the receiver serves with. The certificate must be the aggregator's of the trust domain."""

    def __init__(self, tls: Tls) -> None:
        self._tls = tls
        self._files = Renewable(tls.certificate, tls.key, tls.ca, self._require_own)
        self._served = self._files.current

    def expiry(self) -> float:
        """The expiry of the certificate in use, or of its authority's, in Unix time."""
        return self._files.current.ends.timestamp()

    def credentials(self) -> grpc.ServerCredentials:
        """Credentials for gRPC, which asks before each handshake whether there are newer ones."""
        return grpc.dynamic_ssl_server_credentials(
            _configuration(self._served), self._newer, require_client_authentication=True
        )

    async def watch(self) -> None:
        """Keeps looking for renewed files, and warns once a day if the certificate expires soon."""
        warned = ""
        while True:
            self._renew()
            if (warning := self._files.current.warning()) and warning != warned:
                log.warning("%s", warning)
            warned = warning
            await asyncio.sleep(RENEWAL_SECONDS)

    def _newer(self) -> grpc.ServerCertificateConfiguration | None:
        """The credentials if they are new, else None. gRPC calls this in its own threads, one at a time."""
        self._renew()
        if (current := self._files.current) is self._served:
            return None
        self._served = current
        return _configuration(current)

    def _renew(self) -> None:
        if self._files.renew():
            log.info(
                "renewed certificate files are in use; the certificate is valid until %s",
                minute(self._files.current.ends),
            )

    def _require_own(self, report: CertificateReport) -> None:
        certificate, trust_domain = self._tls.certificate, self._tls.trust_domain
        if report.identity.role != AGGREGATOR:
            raise CertificateError(
                f"{certificate} is the certificate of {report.identity.uri}",
                remedy="use the one for the aggregator that `datavector certs init` makes",
            )
        if report.identity.trust_domain != trust_domain:
            raise CertificateError(
                f"{certificate} is of the trust domain {report.identity.trust_domain!r}, "
                f"tls.trust_domain is {trust_domain!r}",
                remedy="set tls.trust_domain to the certificates'",
            )


def _configuration(credentials: Credentials) -> grpc.ServerCertificateConfiguration:
    pair = (credentials.key, credentials.certificate)
    return grpc.ssl_server_certificate_configuration([pair], root_certificates=credentials.ca)
