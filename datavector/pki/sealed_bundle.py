"""Letters: what one side signs, and seals for the other. Whoever carries one can neither read nor change it.

a line of JSON    who wrote the letter, its number, and the keys for which it and its answer are sealed
parts             each after its length, sealed with HPKE (RFC 9180)
a length of 0     and the signature of all that comes before
"""

from __future__ import annotations

import hashlib
import json
import time
from base64 import b64decode, b64encode
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from datetime import UTC, datetime
from pathlib import Path
from typing import Any, BinaryIO

from cryptography import x509
from cryptography.exceptions import InvalidSignature, InvalidTag
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec, padding, rsa
from cryptography.hazmat.primitives.hpke import AEAD, KDF, KEM, Suite
from cryptography.hazmat.primitives.serialization import Encoding, PublicFormat

from datavector.errors import ArtifactError, CertificateError
from datavector.pki.certificate import (
    Bearer,
    identity_of,
    load_certificates,
    load_key,
    load_pair,
    require_current,
    write_key,
)
from datavector.pki.chain import is_issued

FORMAT = "datavector-letter/1"
SUITE = Suite(KEM.P256, KDF.HKDF_SHA256, AEAD.AES_256_GCM)
LENGTH = 4  # bytes of a part's length
MOST_HEAD, MOST_PART, MOST_SIGNATURE = 1 << 16, 2 << 20, 1 << 12  # bytes
MOST_PARTS = 10_000
MOST_CERTIFICATE = 1 << 18  # bytes of a chain with its description as text
DAMAGED = "the letter was changed or cut short on its way"
COPY = "copy it again from where it was written"


@dataclass(frozen=True)
class Envelope:
    """What the first line of a letter claims, before its signature is verified. Attributes are as in `Letter`."""

    path: Path
    bearer: Bearer
    number: int
    sealed_for: str


@dataclass(frozen=True)
class Letter:
    """A letter whose signature is good, by somebody whom the authority knows.

    Attributes:
        certificate: of who wrote it, in PEM.
        number: higher in each later letter of the same writer; 0 if there is no letter, but only a certificate.
        answers: the number of the letter that the writer had from the reader last; 0 if there was none.
        reply_to: the key for which an answer is sealed.
        sealed_for: the digest of the key that opens it; "" if the writer knew none, and there are no parts.
    """

    path: Path
    certificate: bytes
    bearer: Bearer
    number: int
    reply_to: ec.EllipticCurvePublicKey
    answers: int = 0
    sealed_for: str = ""
    begin: int = 0

    def opens_with(self, key: ec.EllipticCurvePrivateKey) -> bool:
        return self.sealed_for == digest_of(key.public_key())

    def parts(self, key: ec.EllipticCurvePrivateKey) -> Iterator[bytes]:
        """The parts, one after the other.

        Raises:
            ArtifactError: somebody else has sealed them, or for another key.
        """
        with self.path.open("rb") as file:
            file.seek(self.begin)
            for sealed in _sealed(file):
                try:
                    yield SUITE.decrypt(sealed, key, info=_bound_to(self.certificate))
                except (InvalidTag, ValueError) as error:
                    raise ArtifactError("the letter is sealed for somebody else", remedy=COPY) from error


@contextmanager
def write_letter(
    file: BinaryIO,
    certificate: Path,
    key: Path,
    *,
    number: int,
    answers: int,
    to: ec.EllipticCurvePublicKey | None,
    reply_to: ec.EllipticCurvePublicKey,
) -> Iterator[Callable[[bytes], None]]:
    """Writes a letter, of which the block adds the parts. Without `to` there can be none.

    Args:
        certificate, key: PEM files of who writes it.
        number: as `next_number` gives it.
        answers: as `Letter` has it.
    """
    (leaf, *others), private = load_pair(certificate, key)
    pem = leaf.public_bytes(Encoding.PEM)
    digest = hashlib.sha256()

    def write(data: bytes) -> None:
        digest.update(data)
        file.write(data)

    def add(part: bytes) -> None:
        assert to is not None  # noqa: S101
        sealed = SUITE.encrypt(part, to, info=_bound_to(pem))
        write(len(sealed).to_bytes(LENGTH, "big") + sealed)

    head = {
        "format": FORMAT,
        "number": number,
        "answers": answers,
        "from": [each.public_bytes(Encoding.PEM).decode() for each in (leaf, *others)],
        "sealed_for": digest_of(to) if to else "",
        "reply_to": pack_key(reply_to),
    }
    write(json.dumps(head).encode() + b"\n")
    yield add
    write(bytes(LENGTH))
    file.write(private.sign(digest.digest(), *_scheme(private.public_key())))


def read_letter(path: Path, ca: Path) -> Letter:
    """Checks who wrote a letter, and that nobody changed it.

    Args:
        ca: PEM file of the authorities that are trusted.
    Raises:
        ArtifactError: it was changed or cut short.
        CertificateError: it is by somebody whom no authority knows now.
    """
    head, begin = _read_head(path)
    digest = hashlib.sha256()
    try:
        with path.open("rb") as file:
            digest.update(file.read(begin))
            for sealed in _sealed(file):
                digest.update(len(sealed).to_bytes(LENGTH, "big") + sealed)
            digest.update(bytes(LENGTH))
            signature = file.read(MOST_SIGNATURE)
        chain = x509.load_pem_x509_certificates("".join(head["from"]).encode())
        public: Any = chain[0].public_key()
        public.verify(signature, digest.digest(), *_scheme(public))
        letter = Letter(
            path,
            chain[0].public_bytes(Encoding.PEM),
            _require_known(chain, ca),
            int(head["number"]),
            unpack_key(head["reply_to"]),
            int(head["answers"]),
            str(head["sealed_for"]),
            begin,
        )
    except (ValueError, KeyError, TypeError, InvalidSignature) as error:
        raise ArtifactError(DAMAGED, remedy=COPY) from error
    return letter


def read_as_letter(path: Path, ca: Path) -> Letter:
    """A hospital's certificate in place of its first letter. Its own key opens the answer.

    Raises:
        CertificateError: no authority knows it now, or its key can open nothing.
    """
    chain = load_certificates(path)
    bearer, public = _require_known(chain, ca), chain[0].public_key()
    if not isinstance(public, ec.EllipticCurvePublicKey) or not isinstance(public.curve, ec.SECP256R1):
        raise CertificateError(
            "nothing can be sealed for this certificate, as its key is not of the kind P-256",
            remedy="let the hospital write first: `datavector agent --once` with `post`",
        )
    return Letter(path, chain[0].public_bytes(Encoding.PEM), bearer, 0, public)


def read_envelope(path: Path) -> Envelope:
    """Read the first line of a letter, and verify nothing.

    Raises:
        ArtifactError: the file does not begin like a letter.
    """
    head, _ = _read_head(path)
    try:
        writer = x509.load_pem_x509_certificate(head["from"][0].encode())
        return Envelope(path, identity_of(writer), int(head["number"]), str(head["sealed_for"]))
    except (ValueError, LookupError, TypeError, AttributeError, OverflowError, CertificateError) as error:
        raise ArtifactError(DAMAGED, remedy=COPY) from error


def certificates_in(path: Path) -> list[x509.Certificate]:
    """The certificates of a file that may stand in for a first letter; none for a letter, or any other file."""
    if path.stat().st_size > MOST_CERTIFICATE:
        return []
    try:
        return load_certificates(path)
    except CertificateError:  # also of a letter, whose certificates are escaped as JSON
        return []


def next_number(last: int) -> int:
    """The number of the next letter: the time, which goes on where all is lost, but always more than the `last` one."""
    return max(last + 1, int(time.time()))


def own_key(path: Path) -> ec.EllipticCurvePrivateKey:
    """The key that opens letters to this side, which is made when first needed.

    Unlike the certificate's, it stays the same while letters travel.
    """
    if not path.is_file():
        write_key(path, ec.generate_private_key(ec.SECP256R1()))
    return load_key(path)


def digest_of(key: ec.EllipticCurvePublicKey) -> str:
    return hashlib.sha256(key.public_bytes(Encoding.DER, PublicFormat.SubjectPublicKeyInfo)).hexdigest()


def pack_key(key: ec.EllipticCurvePublicKey) -> str:
    return b64encode(key.public_bytes(Encoding.DER, PublicFormat.SubjectPublicKeyInfo)).decode()


def unpack_key(text: str) -> ec.EllipticCurvePublicKey:
    key = serialization.load_der_public_key(b64decode(text))
    if not isinstance(key, ec.EllipticCurvePublicKey) or not isinstance(key.curve, ec.SECP256R1):
        raise ValueError("it is no key of the kind P-256")
    return key


def _read_head(path: Path) -> tuple[dict[str, Any], int]:
    """The first line, and where it ends."""
    try:
        with path.open("rb") as file:
            line = file.readline(MOST_HEAD)
        head = json.loads(line)
        found = head["format"]
    except (ValueError, KeyError, TypeError, RecursionError) as error:
        raise ArtifactError(DAMAGED, remedy=COPY) from error
    if found != FORMAT:
        raise ArtifactError(f"the letter has the format {found!r}", remedy="use the same DataVector on both sides")
    return head, len(line)


def _sealed(file: BinaryIO) -> Iterator[bytes]:
    """The sealed parts from here on, up to the length of 0."""
    for _ in range(MOST_PARTS):
        size = int.from_bytes(_read(file, LENGTH), "big")
        if size == 0:
            return
        if size > MOST_PART:
            raise ValueError("a part is too long")
        yield _read(file, size)
    raise ValueError("there are too many parts")


def _read(file: BinaryIO, size: int) -> bytes:
    if len(data := file.read(size)) < size:
        raise ValueError("it is cut short")
    return data


def _require_known(chain: Sequence[x509.Certificate], ca: Path) -> Bearer:
    """Whose certificate the first one is. An authority must have issued it, itself or through the others."""
    now = datetime.now(UTC)
    require_current(chain[0], "the certificate behind this letter", now, renewal="have it written again with a new one")
    if not any(is_issued(chain, authority, now) for authority in load_certificates(ca)):
        raise CertificateError(
            f"the letter is signed by {chain[0].issuer.rfc4514_string()!r}, whom {ca.name} does not vouch for",
            remedy="do not trust it: ask who has written it",
        )
    return identity_of(chain[0])


def _bound_to(certificate: bytes) -> bytes:
    """Binds sealed parts to who wrote them: nobody else can put them into a letter of his own."""
    return FORMAT.encode() + hashlib.sha256(certificate).digest()


def _scheme(key: object) -> tuple[Any, ...]:
    """How a certificate's key signs, in the arguments of `sign` and `verify`."""
    match key:
        case ec.EllipticCurvePublicKey():
            return (ec.ECDSA(hashes.SHA256()),)
        case rsa.RSAPublicKey():
            return padding.PKCS1v15(), hashes.SHA256()
    return ()
