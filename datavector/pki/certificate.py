"""Reads and checks certificates. Each has one URI SAN, a SPIFFE ID, which names its bearer:

- `spiffe://<trust-domain>/hospital/<name>`: a hospital. The certificate is for clients only and has no DNS name, so no
  hospital can pose as the aggregator.
- `spiffe://<trust-domain>/reader/<name>`: a program or team that may only fetch releases.
- `spiffe://<trust-domain>/aggregator`: the aggregator. The certificate also has the DNS names and addresses that agents
  dial.
- `spiffe://<trust-domain>/releases`: the signer of releases.

SPIFFE IDs are described at https://github.com/spiffe/spiffe/blob/main/standards/SPIFFE-ID.md.
"""

from __future__ import annotations

import codecs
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

TRUST_DOMAIN = "datavector.local"
WARN_DAYS = 14  # before a certificate ends; cert-manager renews it 30 days before

HOSPITAL, READER = "hospital", "reader"  # roles of many, who have names
AGGREGATOR, RELEASES = "aggregator", "releases"  # roles of one

HOSPITAL_NAME = re.compile(r"[a-z0-9]([a-z0-9-]{0,61}[a-z0-9])?")
TRUST_DOMAIN_NAME = re.compile(r"[a-z0-9]([a-z0-9._-]{0,253}[a-z0-9])?")

_PEM_BLOCK = re.compile(rb"-----BEGIN [A-Z0-9 ]+-----(?:(?!-----).)*-----END [A-Z0-9 ]+-----", re.DOTALL)
_DER_SEQUENCE = b"\x30\x82"  # the first bytes of a certificate in DER


@dataclass(frozen=True)
class Bearer:
    """The bearer of a certificate.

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
        """The hospital's name; None for anybody else."""
        return self.name if self.role == HOSPITAL else None

    def __str__(self) -> str:
        return self.hospital or {READER: f"reader {self.name}", AGGREGATOR: "the aggregator"}.get(self.role, self.role)


@dataclass(frozen=True)
class CertificateReport:
    """The facts that are read from a certificate.

    Attributes:
        serial: the number that its authority gave it, hexadecimal. Unlike a fingerprint, nobody else can change it.
        fingerprint: SHA-256 of the whole certificate, 64 hexadecimal digits.
        thumbprint: its SHA-1, 40 hexadecimal digits, which browsers and Windows show.
    """

    identity: Bearer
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
    """Certificate, key and trusted authorities of one side of mutual TLS, in PEM. They were checked together.

    Attributes:
        ends: when the other side stops to accept them: the end of the certificate, or of an authority above it.
        ending: the file with the certificate that ends first.
    """

    certificate: bytes
    key: bytes
    ca: bytes
    report: CertificateReport
    ends: datetime
    ending: Path

    def warning(self) -> str:
        """A sentence if they end within WARN_DAYS, another one each day; else ""."""
        if (days := days_until(self.ends)) >= WARN_DAYS:
            return ""
        when = (
            f"ends in {format_count(days, 'day')}, on {minute(self.ends)}"
            if days >= 0
            else f"ended on {minute(self.ends)}"
        )
        return f"{self.ending} {when}; renew it: new files are taken without a restart"


# --- Reading and checking -------------------------------------------------------------------------------------


def read_report(certificate: bytes) -> CertificateReport:
    """Reads a certificate in PEM, without checking its dates or issuer."""
    return _report(_parse_all(certificate, "the file")[0])


def read_credentials(certificate: Path, key: Path, ca: Path, *, now: datetime | None = None) -> Credentials:
    """Reads the three files, and checks dates, issuer, key and identity of the certificate, as the other side will.

    Raises:
        CertificateError: a file is missing or unreadable; the certificate or its authority's has expired, or is not yet
            valid; it was issued by another authority, or names nobody; or the key does not belong to it.
    """
    content = {path: _read(path) for path in (certificate, key, ca)}
    chain, authorities = (_parse_all(content[path], path) for path in (certificate, ca))
    leaf = chain[0]
    _require_usable(leaf, certificate, _parse_key(content[key], key), key, now or datetime.now(UTC))
    issuers = [authority for link in chain for authority in authorities if _issued_by(link, authority)]
    if not issuers:
        raise CertificateError(
            f"{certificate} was issued by {leaf.issuer.rfc4514_string()!r}, which is not the authority in {ca}",
            remedy="give the authority file that came with the certificate, or ask for a certificate of this authority",
        )
    now = now or datetime.now(UTC)
    valid = [each for each in issuers if each.not_valid_before_utc <= now < each.not_valid_after_utc]
    # Of an old and a renewed authority the new one counts.
    authority = max(valid or issuers, key=lambda each: each.not_valid_after_utc)
    require_current(authority, ca, now, renewal="put the authority's new certificate there")
    links = [(each.not_valid_after_utc, certificate) for each in chain]
    ends, ending = min([*links, (authority.not_valid_after_utc, ca)])
    return Credentials(content[certificate], content[key], content[ca], _report(leaf), ends, ending)


def load_pair(certificate: Path, key: Path) -> tuple[list[x509.Certificate], ec.EllipticCurvePrivateKey]:
    """A certificate that can be used now, with what follows it in its file, and its private key.

    Raises:
        CertificateError: a file is missing or unreadable, the certificate is not valid now, or the key is another's.
    """
    chain, private = load_certificates(certificate), load_key(key)
    _require_usable(chain[0], certificate, private, key, datetime.now(UTC))
    return chain, private


def expiry(certificate: Path) -> float:
    """The expiry of the certificate in a file, in Unix time; NaN if no certificate can be read."""
    try:
        return load_certificates(certificate)[0].not_valid_after_utc.timestamp()
    except CertificateError:
        return math.nan


def _require_usable(
    leaf: x509.Certificate, certificate: Path, private: ec.EllipticCurvePrivateKey, key: Path, now: datetime
) -> None:
    require_current(leaf, certificate, now, renewal="put a new certificate there, which the aggregation site issues")
    if private.public_key() != leaf.public_key():
        raise CertificateError(f"{key} is not the key of {certificate}", remedy="give the key that belongs to it")


def require_current(leaf: x509.Certificate, name: Path | str, now: datetime, *, renewal: str) -> None:
    """Raises CertificateError if a certificate is not valid `now`. The error has all times, as the clock may be wrong.

    Args:
        renewal: what to do about an expired certificate.
    """
    begins, ends = leaf.not_valid_before_utc, leaf.not_valid_after_utc
    if now < begins:
        raise CertificateError(
            f"{name} is valid only from {minute(begins)} on, until {minute(ends)}",
            remedy=f"set this machine's clock, if {minute(now)} is wrong, or wait",
        )
    if now >= ends:
        raise CertificateError(
            f"{name} expired on {minute(ends)}, and was valid from {minute(begins)} on",
            remedy=f"{renewal}; or set this machine's clock, if {minute(now)} is wrong",
        )


def days_until(time: datetime) -> int:
    return (time - datetime.now(UTC)).days


def minute(time: datetime) -> str:
    """A time in UTC for messages: 2026-12-22 04:09Z."""
    return f"{time:%Y-%m-%d %H:%M}Z"


def require_name(name: str, role: str = HOSPITAL) -> None:
    """Raises UsageError for a name that a certificate or a file beside `ca.crt` cannot have."""
    if not HOSPITAL_NAME.fullmatch(name) or name in ("ca", AGGREGATOR, RELEASES):
        raise UsageError(
            f"{name!r} is no {role}'s name", remedy="use up to 63 lower-case letters, digits and inner dashes"
        )


def _report(leaf: x509.Certificate) -> CertificateReport:
    fingerprint, thumbprint = (leaf.fingerprint(kind).hex() for kind in (hashes.SHA256(), hashes.SHA1()))  # noqa: S303
    dates = leaf.not_valid_before_utc, leaf.not_valid_after_utc
    return CertificateReport(identity_of(leaf), *dates, f"{leaf.serial_number:x}", fingerprint, thumbprint)


def identity_of(leaf: x509.Certificate) -> Bearer:
    """The bearer of a certificate.

    Raises:
        CertificateError: the certificate does not have exactly one SPIFFE ID, of a known role.
    """
    uris = uris_of(leaf)
    if len(uris) == 1:
        uri = urlsplit(uris[0])
        role, _, name = uri.path.removeprefix("/").partition("/")
        if uri.scheme == "spiffe" and TRUST_DOMAIN_NAME.fullmatch(uri.netloc) and not uri.query and not uri.fragment:
            if role in (HOSPITAL, READER) and HOSPITAL_NAME.fullmatch(name):
                return Bearer(uri.netloc, role, name)
            if uri.path in (f"/{AGGREGATOR}", f"/{RELEASES}"):
                return Bearer(uri.netloc, role)
    raise CertificateError(
        f"the certificate names {uris or 'nobody'} in its URI SAN",
        remedy="use one with exactly one URI, spiffe://<trust-domain>/hospital/<name>",
    )


def uris_of(certificate: x509.Certificate) -> list[str]:
    try:
        names = certificate.extensions.get_extension_for_class(x509.SubjectAlternativeName).value
    except (x509.ExtensionNotFound, ValueError):
        return []
    return names.get_values_for_type(x509.UniformResourceIdentifier)


def _issued_by(leaf: x509.Certificate, authority: x509.Certificate) -> bool:
    try:
        leaf.verify_directly_issued_by(authority)
    except (ValueError, TypeError, InvalidSignature):
        return False
    return True


# --- Files ----------------------------------------------------------------------------------------------------


def load_certificates(path: Path) -> list[x509.Certificate]:
    return _parse_all(_read(path), path)


def load_key(path: Path) -> ec.EllipticCurvePrivateKey:
    return _parse_key(_read(path), path)


def write_key(path: Path, key: ec.EllipticCurvePrivateKey) -> None:
    """Writes a private key that only its owner may read (mode 0600)."""
    with atomic_write(path, mode=0o600) as file:
        file.write(key.private_bytes(Encoding.PEM, PrivateFormat.PKCS8, NoEncryption()))


def _parse_all(content: bytes, name: Path | str) -> list[x509.Certificate]:
    try:
        return x509.load_pem_x509_certificates(content)
    except ValueError as error:
        raise _unreadable(name, "certificate") from error


def _parse_key(content: bytes, path: Path) -> ec.EllipticCurvePrivateKey:
    try:
        key = serialization.load_pem_private_key(content, password=None)
    except (ValueError, TypeError) as error:
        raise _unreadable(path, "private key") from error
    return key  # type: ignore[return-value]  # keys of other authorities may be RSA or Ed25519, which also work


def _plain_pem(content: bytes) -> bytes:
    """The PEM blocks of a file, in the one form that every TLS library reads.

    Tools put text around the blocks (RFC 7468, section 2), save them in UTF-16, or export a certificate as DER.
    """
    if content.startswith(_DER_SEQUENCE):
        return ssl.DER_cert_to_PEM_cert(content).encode()
    if content.startswith((codecs.BOM_UTF16_LE, codecs.BOM_UTF16_BE)):
        content = content.decode("utf-16", errors="replace").encode()
    return b"".join(line.strip() + b"\n" for block in _PEM_BLOCK.findall(content) for line in block.splitlines())


def _read(path: Path) -> bytes:
    try:
        return _plain_pem(path.read_bytes())
    except OSError as error:
        raise CertificateError(
            f"{path} cannot be read ({error.strerror})", remedy="check the path and the file's permissions"
        ) from error


def _unreadable(name: Path | str, kind: str) -> CertificateError:
    return CertificateError(f"{name} holds no readable {kind}", remedy="give a PEM file, without a passphrase")
