"""Loading and validation of certificates.

A certificate's identity is a SPIFFE ID: the only URI among its subject alternative names (SANs). It is one of:

- `spiffe://<trust-domain>/hospital/<name>`: a hospital. This is a client certificate without a DNS name, so a hospital
  cannot impersonate the aggregator.
- `spiffe://<trust-domain>/reader/<name>`: a read-only client, which may only fetch releases.
- `spiffe://<trust-domain>/aggregator`: the aggregator. The certificate also has the DNS names and IP addresses that
  agents connect to.
- `spiffe://<trust-domain>/releases`: the key that signs releases.

SPIFFE IDs are described at https://github.com/spiffe/spiffe/blob/main/standards/SPIFFE-ID.md.
"""

import math
import re
import ssl
from dataclasses import dataclass
from datetime import UTC, datetime
from pathlib import Path
from urllib.parse import urlsplit

from cryptography import x509
from cryptography.exceptions import InvalidSignature
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.hazmat.primitives.serialization import Encoding, NoEncryption, PrivateFormat

from datavector.errors import CertificateError, UsageError
from datavector.utils.console import format_count
from datavector.utils.fs import atomic_write
from datavector.utils.paths import exists

DEFAULT_TRUST_DOMAIN = "datavector.local"
EXPIRY_WARNING_DAYS = 14  # before a certificate expires; cert-manager renews 30 days before

# Roles with many members, each of which has a name.
HOSPITAL = "hospital"
READER = "reader"
# Roles with one member.
AGGREGATOR = "aggregator"
RELEASES = "releases"

HOSPITAL_NAME_PATTERN = re.compile(r"[a-z0-9]([a-z0-9-]{0,61}[a-z0-9])?")
TRUST_DOMAIN_PATTERN = re.compile(r"[a-z0-9]([a-z0-9._-]{0,253}[a-z0-9])?")

_PEM_BLOCK = re.compile(rb"-----BEGIN [A-Z0-9 ]+-----(?:(?!-----).)*-----END [A-Z0-9 ]+-----", re.DOTALL)
_DER_SEQUENCE = b"\x30\x82"  # the first bytes of a certificate in DER


@dataclass(frozen=True)
class Identity:
    """The SPIFFE identity in a certificate.

    Attributes:
        role: HOSPITAL, READER, AGGREGATOR or RELEASES.
        name: name of a hospital or a reader; empty for the other roles.
    """

    trust_domain: str
    role: str
    name: str = ""

    @property
    def uri(self) -> str:
        return f"spiffe://{self.trust_domain}/{self.role}" + (f"/{self.name}" if self.name else "")

    @property
    def hospital(self) -> str | None:
        """The hospital's name; None for other roles."""
        return self.name if self.role == HOSPITAL else None

    def __str__(self) -> str:
        if self.hospital:
            return self.hospital
        if self.role == READER:
            return f"reader {self.name}"
        return "the aggregator" if self.role == AGGREGATOR else self.role


@dataclass(frozen=True)
class CertificateReport:
    """Identity, validity period and identifiers of a certificate.

    Attributes:
        serial: serial number, hexadecimal. The CA signs it, so the holder cannot change it. A fingerprint can be
            changed, by re-encoding the signature.
        fingerprint: SHA-256 of the whole certificate, 64 hexadecimal digits.
        thumbprint: SHA-1 of the whole certificate, 40 hexadecimal digits, as browsers and Windows show it.
    """

    identity: Identity
    not_before: datetime
    not_after: datetime
    serial: str
    fingerprint: str
    thumbprint: str

    @property
    def hospital(self) -> str | None:
        return self.identity.hospital

    def days_left(self) -> int:
        return days_until(self.not_after)


@dataclass(frozen=True)
class Credentials:
    """Certificate, private key and CA bundle for mutual TLS, in PEM, validated against each other.

    Attributes:
        expires_at: the earliest expiry in the chain, including the CA.
        expiring_file: the file with the certificate that expires first.
    """

    certificate: bytes
    key: bytes
    ca: bytes
    report: CertificateReport
    expires_at: datetime
    expiring_file: Path

    def expiry_warning(self) -> str:
        """Return a warning if the chain expires within EXPIRY_WARNING_DAYS, otherwise "". The text changes daily."""
        days = days_until(self.expires_at)
        if days >= EXPIRY_WARNING_DAYS:
            return ""
        if days >= 0:
            expiry_text = f"expires in {format_count(days, 'day')}, on {format_utc_minute(self.expires_at)}"
        else:
            expiry_text = f"expired on {format_utc_minute(self.expires_at)}"
        return f"{self.expiring_file} {expiry_text}; renew it: new files are loaded without a restart"


# --- Validation -----------------------------------------------------------------------------------------------


def parse_certificate(certificate: bytes) -> CertificateReport:
    """Parse a PEM certificate without validating its dates or issuer."""
    return _describe(_parse_certificates(certificate, "the file")[0])


def read_credentials(certificate: Path, key: Path, ca: Path, *, now: datetime | None = None) -> Credentials:
    """Load certificate, key and CA bundle, and validate dates, issuer, key and identity as the TLS peer will.

    Raises:
        CertificateError: a file is missing or unreadable; the certificate or its CA is expired or not yet valid; the
            certificate is from another CA or has no SPIFFE ID; or the key does not match.
    """
    pem = {path: _read_pem(path) for path in (certificate, key, ca)}
    chain = _parse_certificates(pem[certificate], certificate)
    authorities = _parse_certificates(pem[ca], ca)
    leaf = chain[0]
    now = now or datetime.now(UTC)
    _require_usable(leaf, certificate, _parse_key(pem[key], key), key, now)

    issuers = [authority for link in chain for authority in authorities if _is_directly_issued_by(link, authority)]
    if not issuers:
        raise CertificateError(
            f"{certificate} was issued by {leaf.issuer.rfc4514_string()!r}, which is not the CA in {ca}",
            remedy="use the CA file that came with the certificate, or request a certificate from this CA",
        )
    valid_issuers = [issuer for issuer in issuers if issuer.not_valid_before_utc <= now < issuer.not_valid_after_utc]
    # If the bundle holds both an old and a renewed CA certificate, use the renewed one.
    authority = max(valid_issuers or issuers, key=lambda issuer: issuer.not_valid_after_utc)
    require_valid_at(authority, ca, now, renewal="replace it with the CA's new certificate")

    expiries = [(link.not_valid_after_utc, certificate) for link in chain]
    expiries.append((authority.not_valid_after_utc, ca))
    expires_at, expiring_file = min(expiries)
    return Credentials(pem[certificate], pem[key], pem[ca], _describe(leaf), expires_at, expiring_file)


def load_chain_and_key(certificate: Path, key: Path) -> tuple[list[x509.Certificate], ec.EllipticCurvePrivateKey]:
    """Load a certificate chain, leaf first, and the leaf's private key. The issuer is not validated.

    Raises:
        CertificateError: a file is missing or unreadable, the leaf is not valid now, or the key does not match.
    """
    chain = load_certificates(certificate)
    private_key = load_key(key)
    _require_usable(chain[0], certificate, private_key, key, datetime.now(UTC))
    return chain, private_key


def expiry_timestamp(certificate: Path) -> float:
    """Return in Unix time when a certificate, its chain, or its issuer in the `ca.crt` beside it expires first.

    The result is NaN if a file is unreadable.
    """
    ca = certificate.with_name("ca.crt")
    try:
        chain = load_certificates(certificate)
        authorities = load_certificates(ca) if exists(ca) else []
    except CertificateError:
        return math.nan
    expiries = [link.not_valid_after_utc for link in chain]
    if issuers := [authority for authority in authorities if _is_directly_issued_by(chain[-1], authority)]:
        expiries.append(max(issuer.not_valid_after_utc for issuer in issuers))  # a renewed CA keeps its key
    return min(expiries).timestamp()


def _require_usable(
    leaf: x509.Certificate, certificate: Path, private_key: ec.EllipticCurvePrivateKey, key: Path, now: datetime
) -> None:
    """Raise CertificateError unless `leaf` is valid at `now` and matches the key. The paths are for the message."""
    require_valid_at(leaf, certificate, now, renewal="replace it with a new certificate from the aggregator's team")
    if private_key.public_key() != leaf.public_key():
        raise CertificateError(f"{key} is not the key of {certificate}", remedy="use the matching private key")


def require_valid_at(leaf: x509.Certificate, name: Path | str, now: datetime, *, renewal: str) -> None:
    """Raise CertificateError unless a certificate is valid at `now`.

    The error shows both bounds and the current time, because the local clock may be the fault.

    Args:
        name: what the error calls the certificate.
        renewal: the remedy for an expired certificate.
    """
    not_before = leaf.not_valid_before_utc
    not_after = leaf.not_valid_after_utc
    if now < not_before:
        raise CertificateError(
            f"{name} is valid only from {format_utc_minute(not_before)} until {format_utc_minute(not_after)}",
            remedy=f"set this machine's clock, if {format_utc_minute(now)} is wrong, or wait",
        )
    if now >= not_after:
        raise CertificateError(
            f"{name} expired on {format_utc_minute(not_after)}, and was valid from {format_utc_minute(not_before)}",
            remedy=f"{renewal}; or set this machine's clock, if {format_utc_minute(now)} is wrong",
        )


def days_until(time: datetime) -> int:
    """Return the whole days until `time`, rounded down; negative for a past time."""
    return (time - datetime.now(UTC)).days


def format_utc_minute(time: datetime) -> str:
    """Format a UTC time for messages: 2026-12-22 04:09Z."""
    return f"{time:%Y-%m-%d %H:%M}Z"


def validate_name(name: str, role: str = HOSPITAL) -> None:
    """Raise UsageError unless `name` is a DNS label that does not collide with a file of the CA's folder."""
    if name in ("ca", AGGREGATOR, RELEASES):
        raise UsageError(f"{name!r} is not a valid {role} name", remedy="it is reserved, so choose another")
    if not HOSPITAL_NAME_PATTERN.fullmatch(name):
        raise UsageError(
            f"{name!r} is not a valid {role} name", remedy="use up to 63 lower-case letters, digits and inner dashes"
        )


def _describe(leaf: x509.Certificate) -> CertificateReport:
    return CertificateReport(
        identity=parse_identity(leaf),
        not_before=leaf.not_valid_before_utc,
        not_after=leaf.not_valid_after_utc,
        serial=f"{leaf.serial_number:x}",
        fingerprint=leaf.fingerprint(hashes.SHA256()).hex(),
        thumbprint=leaf.fingerprint(hashes.SHA1()).hex(),  # noqa: S303
    )


def parse_identity(leaf: x509.Certificate) -> Identity:
    """Parse the SPIFFE ID of a certificate.

    Raises:
        CertificateError: the certificate does not have exactly one SPIFFE ID with a known role.
    """
    uris = san_uris(leaf)
    if len(uris) == 1:
        uri = urlsplit(uris[0])
        role, _, name = uri.path.removeprefix("/").partition("/")
        if uri.scheme == "spiffe" and TRUST_DOMAIN_PATTERN.fullmatch(uri.netloc) and not uri.query and not uri.fragment:
            if role in (HOSPITAL, READER) and HOSPITAL_NAME_PATTERN.fullmatch(name):
                return Identity(uri.netloc, role, name)
            if uri.path in (f"/{AGGREGATOR}", f"/{RELEASES}"):
                return Identity(uri.netloc, role)
    raise CertificateError(
        f"the certificate has {uris or 'no identity'} in its URI SAN",
        remedy="use a certificate with exactly one URI, spiffe://<trust-domain>/hospital/<name>",
    )


def san_uris(certificate: x509.Certificate) -> list[str]:
    """Return the URIs among the subject alternative names; empty if the extension is missing or malformed."""
    try:
        names = certificate.extensions.get_extension_for_class(x509.SubjectAlternativeName).value
    except x509.ExtensionNotFound, ValueError:
        return []
    return names.get_values_for_type(x509.UniformResourceIdentifier)


def _is_directly_issued_by(leaf: x509.Certificate, authority: x509.Certificate) -> bool:
    try:
        leaf.verify_directly_issued_by(authority)
    except ValueError, TypeError, InvalidSignature:
        return False
    return True


# --- Files ----------------------------------------------------------------------------------------------------


def load_certificates(path: Path) -> list[x509.Certificate]:
    """Load all certificates in a PEM or DER file. Raise CertificateError if it is unreadable or has none."""
    return _parse_certificates(_read_pem(path), path)


def load_key(path: Path) -> ec.EllipticCurvePrivateKey:
    """Load an unencrypted PEM private key. Raise CertificateError if the file is unreadable or has none."""
    return _parse_key(_read_pem(path), path)


def write_key(path: Path, key: ec.EllipticCurvePrivateKey) -> None:
    """Write an unencrypted private key with mode 0600."""
    with atomic_write(path, mode=0o600) as file:
        file.write(key.private_bytes(Encoding.PEM, PrivateFormat.PKCS8, NoEncryption()))


def _parse_certificates(content: bytes, name: Path | str) -> list[x509.Certificate]:
    try:
        return x509.load_pem_x509_certificates(content)
    except ValueError as error:
        raise _unreadable_error(name, "certificate") from error


def _parse_key(content: bytes, path: Path) -> ec.EllipticCurvePrivateKey:
    try:
        key = serialization.load_pem_private_key(content, password=None)
    except (ValueError, TypeError) as error:
        raise _unreadable_error(path, "private key") from error
    return key  # type: ignore[return-value]  # keys from other CAs may be RSA or Ed25519, which also work


def _normalize_pem(content: bytes) -> bytes:
    """Extract the PEM blocks of a file, in a form that every TLS library accepts.

    Some tools add text around the blocks (RFC 7468, section 2), or export DER.
    """
    if content.startswith(_DER_SEQUENCE):
        return ssl.DER_cert_to_PEM_cert(content).encode()
    return b"".join(line.strip() + b"\n" for block in _PEM_BLOCK.findall(content) for line in block.splitlines())


def _read_pem(path: Path) -> bytes:
    try:
        return _normalize_pem(path.read_bytes())
    except OSError as error:
        raise CertificateError(
            f"{path} cannot be read ({error.strerror})", remedy="check the path and the file's permissions"
        ) from error


def _unreadable_error(name: Path | str, kind: str) -> CertificateError:
    return CertificateError(f"{name} holds no readable {kind}", remedy="use a PEM file in UTF-8, without a passphrase")
