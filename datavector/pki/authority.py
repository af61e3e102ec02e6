"""A minimal certificate authority (CA) for tests, demos and small collaborations. In production, use your own CA.

A certificate identifies its holder by a SPIFFE ID, such as `spiffe://datavector.local/hospital/north`, whose host is
the trust domain. The roles are hospital, reader, aggregator, and releases (the key that signs them).

Tests: tests/datavector/pki/test_certificate.py, tests/datavector/pki/test_server_names.py.
"""

import ipaddress
import re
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
    DEFAULT_TRUST_DOMAIN,
    HOSPITAL,
    READER,
    RELEASES,
    TRUST_DOMAIN_PATTERN,
    Identity,
    load_certificates,
    load_key,
    parse_identity,
    san_uris,
    validate_name,
    write_key,
)
from datavector.pki.signing_request import PublicKey, load_requested_key
from datavector.utils.fs import atomic_write
from datavector.utils.paths import exists

AGENT_SIGNER = x509.Name([x509.NameAttribute(NameOID.COMMON_NAME, "DataVector personalised models")])
CA_VALIDITY_DAYS = 3650
CERTIFICATE_VALIDITY_DAYS = 365
_DNS_NAME = re.compile(r"(\*\.)?([\w-]{1,63}\.)*(?!\d+\.?$)[\w-]{1,63}\.?", re.ASCII)  # the last label is no number
_BACKDATE = timedelta(minutes=5)  # tolerates a peer whose clock is slow
# Extended key usage by role. All other roles get client authentication.
_EXTENDED_KEY_USAGE = {AGGREGATOR: ExtendedKeyUsageOID.SERVER_AUTH, RELEASES: ExtendedKeyUsageOID.CODE_SIGNING}


def init_authority(folder: Path, *, trust_domain: str = DEFAULT_TRUST_DOMAIN) -> Path:
    """Create a self-signed CA in `folder`: `ca.crt`, and `ca.key` with mode 0600 (ECDSA P-256).

    Returns:
        Path of the CA certificate.
    """
    if not TRUST_DOMAIN_PATTERN.fullmatch(trust_domain):
        raise UsageError(
            f"{trust_domain!r} is not a valid trust domain", remedy="use lower-case letters, digits, dots and dashes"
        )
    if exists(folder / "ca.key") or exists(folder / "ca.crt"):
        raise UsageError(f"{folder} already contains a CA", remedy="issue certificates from it, or use another folder")
    key = ec.generate_private_key(ec.SECP256R1())
    name = _common_name(f"DataVector authority of {trust_domain}")
    builder = (
        _certificate_builder(name, key.public_key(), CA_VALIDITY_DAYS, issuer=name, ca=True)
        .add_extension(
            x509.SubjectAlternativeName([x509.UniformResourceIdentifier(f"spiffe://{trust_domain}")]), critical=False
        )
        .add_extension(x509.SubjectKeyIdentifier.from_public_key(key.public_key()), critical=False)
    )
    return _write_certificate(folder / "ca.crt", builder.sign(key, hashes.SHA256()), key)


def issue_hospital(folder: Path, hospital: str, *, days: float = CERTIFICATE_VALIDITY_DAYS) -> Path:
    """Issue `<hospital>.crt` and `<hospital>.key` (mode 0600). For tests and demos: real hospitals use `sign_request`.

    Args:
        folder: the CA's folder, which also receives the files.
        days: validity period; negative for an expired certificate.

    Returns:
        Path of the certificate.
    """
    return issue(folder, HOSPITAL, hospital, days=days)


def issue_releases(folder: Path, *, days: float = CA_VALIDITY_DAYS) -> Path:
    """Issue the release-signing `releases.crt` and `.key` from the CA in `folder`; return the certificate's path."""
    return issue(folder, RELEASES, days=days)


def sign_request(folder: Path, request: Path, hospital: str, *, days: float = CERTIFICATE_VALIDITY_DAYS) -> Path:
    """Issue `<hospital>.crt` for the public key in a certificate signing request (CSR).

    Args:
        folder: the CA's folder, which also receives the certificate.
        request: the hospital's PKCS #10 request, in PEM. Only its key is used; its subject is ignored.
        hospital: the hospital that the certificate identifies.
        days: validity period.

    Returns:
        The certificate's path.
    """
    return issue(folder, HOSPITAL, hospital, days=days, public_key=load_requested_key(request))


def issue_aggregator(folder: Path, *, server_names: Sequence[str], days: float = CERTIFICATE_VALIDITY_DAYS) -> Path:
    """Issue `aggregator.crt` and `aggregator.key` from the CA in `folder`.

    Args:
        server_names: DNS names and IP addresses that agents connect to.
        days: validity period.

    Returns:
        Path of the certificate.
    """
    return issue(folder, AGGREGATOR, server_names=server_names, days=days)


def create_agent_signer(certificate: Path, key_path: Path) -> None:
    """Create the key with which an agent signs personalised models, and its self-signed certificate."""
    key = ec.generate_private_key(ec.SECP256R1())
    builder = _certificate_builder(AGENT_SIGNER, key.public_key(), CA_VALIDITY_DAYS, issuer=AGENT_SIGNER, ca=False)
    builder = builder.add_extension(x509.ExtendedKeyUsage([ExtendedKeyUsageOID.CODE_SIGNING]), critical=False)
    write_key(key_path, key)
    _write_certificate(certificate, builder.sign(key, hashes.SHA256()), None)


def server_names(certificate: Path) -> list[str]:
    """Return the DNS names and IP addresses in the aggregator's certificate, so that a renewal can keep them."""
    names = load_certificates(certificate)[0].extensions.get_extension_for_class(x509.SubjectAlternativeName).value
    addresses = names.get_values_for_type(x509.IPAddress)
    hosts = filter(_DNS_NAME.fullmatch, names.get_values_for_type(x509.DNSName))  # a stored one may be any text
    return [*hosts, *(str(address) for address in addresses)]


def validate_server_names(names: Sequence[str]) -> None:
    """Raise UsageError unless every name is a DNS name or an IP address."""
    for name in names:
        _parse_server_name(name)


def issue(
    folder: Path,
    role: str,
    name: str = "",
    *,
    server_names: Sequence[str] = (),
    days: float,
    public_key: PublicKey | None = None,
) -> Path:
    """Issue a certificate from the CA in `folder`, write it there, and return its path.

    An existing certificate of the same name and role is overwritten, and so is its key unless `public_key` is given.

    Args:
        role: HOSPITAL, READER, AGGREGATOR or RELEASES.
        name: name of the hospital or reader; empty for the other roles.
        server_names: DNS names and IP addresses for the subject alternative names.
        days: validity period.
        public_key: the key to certify. By default a new key is generated and written next to the certificate.
    """
    if role in (HOSPITAL, READER):
        validate_name(name, role)
    authority, authority_key = _load_authority(folder)
    identity = Identity(_trust_domain(folder / "ca.crt", authority), role, name)
    stem = name or role
    path = folder / f"{stem}.crt"
    if exists(path):
        existing = parse_identity(load_certificates(path)[0])
        if existing.role != role:
            raise UsageError(f"{path} is the certificate of {existing.uri}", remedy="choose another name")
    key = None
    if public_key is None:
        key = ec.generate_private_key(ec.SECP256R1())
        public_key = key.public_key()
    names = [x509.UniformResourceIdentifier(identity.uri), *(_parse_server_name(name) for name in server_names)]
    builder = (
        _certificate_builder(_common_name(stem), public_key, days, issuer=authority.subject, ca=False)
        .add_extension(
            x509.ExtendedKeyUsage([_EXTENDED_KEY_USAGE.get(role, ExtendedKeyUsageOID.CLIENT_AUTH)]), critical=False
        )
        .add_extension(x509.SubjectAlternativeName(names), critical=False)
        .add_extension(
            x509.AuthorityKeyIdentifier.from_issuer_public_key(authority.public_key()),  # type: ignore[arg-type]
            critical=False,
        )
    )
    return _write_certificate(path, builder.sign(authority_key, hashes.SHA256()), key)


def _load_authority(folder: Path) -> tuple[x509.Certificate, ec.EllipticCurvePrivateKey]:
    """Load the CA's certificate and key. During a rotation, `ca.crt` also has another CA's certificate."""
    certificates = load_certificates(folder / "ca.crt")
    key = load_key(folder / "ca.key")
    for certificate in certificates:
        if certificate.public_key() == key.public_key():
            return certificate, key
    raise CertificateError(
        f"{folder / 'ca.key'} is not the key of any certificate in {folder / 'ca.crt'}",
        remedy="append the certificate of that key's CA, or restore the right key",
    )


def _trust_domain(path: Path, authority: x509.Certificate) -> str:
    for uri in san_uris(authority):
        if uri.startswith("spiffe://"):
            return urlsplit(uri).netloc
    raise CertificateError(
        f"{path} has no trust domain",
        remedy="create the CA with `datavector certs init`, or issue the certificate with the CA's own tools",
    )


def _write_certificate(path: Path, certificate: x509.Certificate, key: ec.EllipticCurvePrivateKey | None) -> Path:
    """Write a certificate and, if given, its private key next to it."""
    if key is not None:
        write_key(path.with_suffix(".key"), key)
    with atomic_write(path) as file:
        file.write(certificate.public_bytes(Encoding.PEM))
    return path


def _common_name(name: str) -> x509.Name:
    return x509.Name([x509.NameAttribute(NameOID.COMMON_NAME, name)])


def _certificate_builder(
    subject: x509.Name, public_key: PublicKey, days: float, *, issuer: x509.Name, ca: bool
) -> x509.CertificateBuilder:
    """Start a CA or leaf certificate with its validity period, basic constraints and key usage."""
    now = datetime.now(UTC)
    # With negative `days`, the validity must still begin before it ends.
    not_before = min(now, now + timedelta(days=days)) - _BACKDATE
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
        .public_key(public_key)
        .serial_number(x509.random_serial_number())
        .not_valid_before(not_before)
        .not_valid_after(now + timedelta(days=days))
        .issuer_name(issuer)
        .add_extension(x509.BasicConstraints(ca=ca, path_length=0 if ca else None), critical=True)
        .add_extension(usage, critical=True)
    )


def _parse_server_name(name: str) -> x509.GeneralName:
    with suppress(ValueError):
        return x509.IPAddress(ipaddress.ip_address(name))
    if not _DNS_NAME.fullmatch(name):
        raise UsageError(
            f"{name!r} is neither a DNS name nor an IP address",
            remedy="use a name such as --server-name host.example, without https:// or a port, and repeat the option "
            "for each name; write non-ASCII names in Punycode (xn--...)",
        )
    return x509.DNSName(name)
