"""A small certificate authority for tests, demos and small collaborations. In production, use your own."""

from __future__ import annotations

import ipaddress
from collections.abc import Sequence
from contextlib import suppress
from datetime import UTC, datetime, timedelta
from pathlib import Path
from urllib.parse import urlsplit

from cryptography import x509
from cryptography.hazmat.primitives import hashes
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.hazmat.primitives.serialization import Encoding
from cryptography.x509.oid import ExtendedKeyUsageOID, NameOID

from datavector.errors import CertificateError, UsageError
from datavector.pki.certificate import (
    AGGREGATOR,
    HOSPITAL,
    READER,
    RELEASES,
    TRUST_DOMAIN,
    TRUST_DOMAIN_NAME,
    Bearer,
    identity_of,
    load_certificates,
    load_key,
    require_name,
    uris_of,
    write_key,
)
from datavector.pki.signing_request import PublicKey, requested_key
from datavector.utils.fs import atomic_write

AUTHORITY_DAYS = 3650
CERTIFICATE_DAYS = 365
_BACKDATE = timedelta(minutes=5)  # certificates begin earlier, because the other side's clock may be slow
_USAGE = {AGGREGATOR: ExtendedKeyUsageOID.SERVER_AUTH, RELEASES: ExtendedKeyUsageOID.CODE_SIGNING}  # others dial


def init_authority(folder: Path, *, trust_domain: str = TRUST_DOMAIN) -> Path:
    """Makes an authority in `folder`: `ca.crt`, and `ca.key` with mode 0600 (ECDSA P-256).

    Returns:
        Path of the authority's certificate.
    """
    if not TRUST_DOMAIN_NAME.fullmatch(trust_domain):
        raise UsageError(f"{trust_domain!r} is no trust domain", remedy="use lower-case letters, digits, dots, dashes")
    if (folder / "ca.key").exists() or (folder / "ca.crt").exists():
        raise UsageError(f"{folder} has an authority already", remedy="issue from it, or give another folder")
    key = ec.generate_private_key(ec.SECP256R1())
    name = _common_name(f"DataVector authority of {trust_domain}")
    builder = (
        _builder(name, key.public_key(), AUTHORITY_DAYS, issuer=name, ca=True)
        .add_extension(
            x509.SubjectAlternativeName([x509.UniformResourceIdentifier(f"spiffe://{trust_domain}")]), critical=False
        )
        .add_extension(x509.SubjectKeyIdentifier.from_public_key(key.public_key()), critical=False)
    )
    return _write(folder / "ca.crt", builder.sign(key, hashes.SHA256()), key)


def issue_hospital(folder: Path, hospital: str, *, days: float = CERTIFICATE_DAYS) -> Path:
    """Makes a hospital's key and certificate, for tests and demos: `<hospital>.crt`, and `.key` with mode 0600.

    Args:
        days: how long the certificate is valid; negative for an expired one.
    Returns:
        Path of the certificate.
    """
    return issue(folder, HOSPITAL, hospital, days=days)


def issue_reader(folder: Path, reader: str, *, days: float = CERTIFICATE_DAYS) -> Path:
    """Issues a certificate that may only read releases: `<reader>.crt`, and `.key`; otherwise as `issue_hospital`."""
    return issue(folder, READER, reader, days=days)


def issue_releases(folder: Path, *, days: float = AUTHORITY_DAYS) -> Path:
    """Issues the certificate that signs releases: `releases.crt`, and `releases.key`; otherwise as `issue_hospital`."""
    return issue(folder, RELEASES, days=days)


def sign_request(folder: Path, request: Path, hospital: str, *, days: float = CERTIFICATE_DAYS) -> Path:
    """Issues a certificate for the key that a hospital made itself: `<hospital>.crt`.

    Args:
        folder: the authority's folder.
        request: the hospital's PKCS #10 request, in PEM. Only its key counts, not the names in it.
        hospital: name of the hospital for which the certificate speaks.
        days: as in `issue_hospital`.

    Returns:
        The certificate's path.
    """
    return issue(folder, HOSPITAL, hospital, days=days, public=requested_key(request))


def issue_aggregator(folder: Path, *, server_names: Sequence[str], days: float = CERTIFICATE_DAYS) -> Path:
    """Issues the aggregator's certificate from the authority in `folder`: `aggregator.crt`, `aggregator.key`.

    Args:
        server_names: DNS names and IP addresses that agents dial.
        days: as in `issue_hospital`.
    Returns:
        Path of the certificate.
    """
    return issue(folder, AGGREGATOR, server_names=server_names, days=days)


def server_names(certificate: Path) -> list[str]:
    """The DNS names and addresses in an aggregator's certificate, for issuing the next one."""
    names = load_certificates(certificate)[0].extensions.get_extension_for_class(x509.SubjectAlternativeName).value
    addresses = names.get_values_for_type(x509.IPAddress)
    return [*names.get_values_for_type(x509.DNSName), *(str(address) for address in addresses)]


def require_server_names(names: Sequence[str]) -> None:
    """Raises UsageError if one of the names is neither a DNS name nor an address."""
    for name in names:
        _server_name(name)


def issue(
    folder: Path,
    role: str,
    name: str = "",
    *,
    server_names: Sequence[str] = (),
    days: float,
    public: PublicKey | None = None,
) -> Path:
    """Writes a certificate for the key `public`. Without one, makes a new key, and writes it beside the certificate."""
    if role in (HOSPITAL, READER):
        require_name(name, role)
    authority, authority_key = load_certificates(folder / "ca.crt")[0], load_key(folder / "ca.key")
    identity = Bearer(_authority_domain(folder / "ca.crt", authority), role, name)
    stem = name or role
    path = folder / f"{stem}.crt"
    if path.exists() and (other := identity_of(load_certificates(path)[0])).role != role:
        raise UsageError(f"{path} is the certificate of {other.uri}", remedy="take another name")
    key = None
    if public is None:
        key = ec.generate_private_key(ec.SECP256R1())
        public = key.public_key()
    names = [x509.UniformResourceIdentifier(identity.uri), *(_server_name(name) for name in server_names)]
    builder = (
        _builder(_common_name(stem), public, days, issuer=authority.subject, ca=False)
        .add_extension(x509.ExtendedKeyUsage([_USAGE.get(role, ExtendedKeyUsageOID.CLIENT_AUTH)]), critical=False)
        .add_extension(x509.SubjectAlternativeName(names), critical=False)
        .add_extension(
            x509.AuthorityKeyIdentifier.from_issuer_public_key(authority.public_key()),  # type: ignore[arg-type]
            critical=False,
        )
    )
    return _write(path, builder.sign(authority_key, hashes.SHA256()), key)


def _authority_domain(path: Path, authority: x509.Certificate) -> str:
    for uri in uris_of(authority):
        if uri.startswith("spiffe://"):
            return urlsplit(uri).netloc
    raise CertificateError(
        f"{path} names no trust domain", remedy="make the authority with `datavector certs init`, or issue elsewhere"
    )


def _write(path: Path, certificate: x509.Certificate, key: ec.EllipticCurvePrivateKey | None) -> Path:
    """Writes a certificate. Its key, if one is given, is written beside it."""
    if key is not None:
        write_key(path.with_suffix(".key"), key)
    with atomic_write(path) as file:
        file.write(certificate.public_bytes(Encoding.PEM))
    return path


def _common_name(name: str) -> x509.Name:
    return x509.Name([x509.NameAttribute(NameOID.COMMON_NAME, name)])


def _builder(
    subject: x509.Name, public: PublicKey, days: float, *, issuer: x509.Name, ca: bool
) -> x509.CertificateBuilder:
    """A certificate, of an authority or not, with the extensions that every one has."""
    now = datetime.now(UTC)
    begin = min(now, now + timedelta(days=days)) - _BACKDATE
    usage = x509.KeyUsage(
        digital_signature=not ca,
        key_cert_sign=ca,
        crl_sign=ca,
        content_commitment=False,
        key_encipherment=False,
        data_encipherment=False,
        key_agreement=False,
        encipher_only=False,
        decipher_only=False,
    )
    return (
        x509.CertificateBuilder()
        .subject_name(subject)
        .public_key(public)
        .serial_number(x509.random_serial_number())
        .not_valid_before(begin)
        .not_valid_after(now + timedelta(days=days))
        .issuer_name(issuer)
        .add_extension(x509.BasicConstraints(ca=ca, path_length=0 if ca else None), critical=True)
        .add_extension(usage, critical=True)
    )


def _server_name(name: str) -> x509.GeneralName:
    with suppress(ValueError):
        return x509.IPAddress(ipaddress.ip_address(name))
    try:
        return x509.DNSName(name)
    except ValueError as error:
        raise UsageError(
            f"{name!r} is neither a DNS name nor an address",
            remedy="give e.g. --server-name host.example, in its ASCII form (xn--...) where it has other letters",
        ) from error
