"""The file format of offline bundles (`*.letter`): signed by the sender and encrypted for the recipient.

Each part is one serialised message. Whoever carries the file can neither read nor modify the parts. The layout is:

    header       one line of JSON: sender's certificate, sequence number, recipient's key digest, key for the reply
    parts        each a 4-byte big-endian length, then the part encrypted with HPKE (RFC 9180)
    terminator   a length of 0
    signature    over the SHA-256 of everything above
"""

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
    Identity,
    load_certificates,
    load_chain_and_key,
    load_key,
    parse_identity,
    require_valid_at,
    write_key,
)
from datavector.pki.chain import is_issued_by
from datavector.utils.paths import is_file

FORMAT = "datavector-letter/1"
SUITE = Suite(KEM.P256, KDF.HKDF_SHA256, AEAD.AES_256_GCM)
LENGTH_PREFIX_BYTES = 4
MAX_HEADER_BYTES = 1 << 16
MAX_PART_BYTES = 5 << 20  # more than a message of the protocol
MAX_SIGNATURE_BYTES = 1 << 12
MAX_PARTS = 10_000
MAX_CERTIFICATE_FILE_BYTES = 1 << 18  # enough for a chain with the output of `openssl x509 -text`
DAMAGED_MESSAGE = "the bundle was modified or truncated in transit"
RECOPY_REMEDY = "copy it again from where it was written"


@dataclass(frozen=True)
class BundleHeader:
    """The unverified header of a bundle: its claimed sender, sequence number and recipient's key digest."""

    path: Path
    sender: Identity
    sequence: int
    recipient_key_digest: str


@dataclass(frozen=True)
class Bundle:
    """An offline bundle with a valid signature from a sender that the CA has certified.

    Attributes:
        certificate: the sender's certificate, in PEM.
        sender: the identity in that certificate.
        sequence: increases with each bundle of a sender; 0 if a bare certificate stands in for the first bundle.
        reply_to: the public key for which a reply must be encrypted.
        acknowledged: sequence number of the last bundle that the sender received from the recipient; 0 for none.
        recipient_key_digest: digest of the key that the parts are encrypted for; "" if the sender knew no key, in
            which case there are no parts.
        parts_offset: byte offset of the first part in the file.
    """

    path: Path
    certificate: bytes
    sender: Identity
    sequence: int
    reply_to: ec.EllipticCurvePublicKey
    acknowledged: int = 0
    recipient_key_digest: str = ""
    parts_offset: int = 0

    def is_encrypted_for(self, key: ec.EllipticCurvePrivateKey) -> bool:
        return self.recipient_key_digest == key_digest(key.public_key())

    def decrypt_parts(self, key: ec.EllipticCurvePrivateKey) -> Iterator[bytes]:
        """Decrypt and yield the parts in order.

        Raises:
            ArtifactError: a part was encrypted by another sender, or for another key.
        """
        with self.path.open("rb") as file:
            file.seek(self.parts_offset)
            for ciphertext in _read_encrypted_parts(file):
                try:
                    yield SUITE.decrypt(ciphertext, key, info=_hpke_info(self.certificate))
                except (InvalidTag, ValueError) as error:
                    raise ArtifactError(
                        "the bundle is encrypted for another recipient", remedy=RECOPY_REMEDY
                    ) from error


@contextmanager
def write_bundle(
    file: BinaryIO,
    certificate: Path,
    key: Path,
    *,
    sequence: int,
    acknowledged: int,
    recipient_key: ec.EllipticCurvePublicKey | None,
    reply_to: ec.EllipticCurvePublicKey,
) -> Iterator[Callable[[bytes], None]]:
    """Write a bundle. Yields a function that appends one part; the signature is written when the block ends.

    Args:
        certificate, key: the sender's PEM files.
        sequence: this bundle's number, from `next_sequence_number`.
        acknowledged: sequence number of the last bundle received from the recipient; 0 for none.
        recipient_key: the public key to encrypt for. With None, no parts may be added.
        reply_to: the public key for which the recipient must encrypt its reply.
    """
    chain, private_key = load_chain_and_key(certificate, key)
    pem = chain[0].public_bytes(Encoding.PEM)
    digest = hashlib.sha256()

    def write(data: bytes) -> None:
        digest.update(data)
        file.write(data)

    def add_part(part: bytes) -> None:
        assert recipient_key is not None  # noqa: S101
        ciphertext = SUITE.encrypt(part, recipient_key, info=_hpke_info(pem))
        write(len(ciphertext).to_bytes(LENGTH_PREFIX_BYTES, "big") + ciphertext)

    header = {
        "format": FORMAT,
        "number": sequence,
        "answers": acknowledged,
        "from": [link.public_bytes(Encoding.PEM).decode() for link in chain],
        "sealed_for": key_digest(recipient_key) if recipient_key else "",
        "reply_to": encode_public_key(reply_to),
    }
    write(json.dumps(header).encode() + b"\n")
    yield add_part
    write(bytes(LENGTH_PREFIX_BYTES))  # the terminator
    file.write(private_key.sign(digest.digest(), *_signature_arguments(private_key.public_key())))


def read_bundle(path: Path, ca: Path) -> Bundle:
    """Verify the signature and the sender of a bundle. The parts are not decrypted.

    Args:
        ca: PEM file of the trusted CAs.

    Raises:
        ArtifactError: the bundle was modified or truncated.
        CertificateError: the sender's certificate is not valid now, or not from a trusted CA.
    """
    # In the header, "number" is `Bundle.sequence`, "answers" is `acknowledged`, and "from" is the certificate chain.
    header, parts_offset = _read_header(path)
    digest = hashlib.sha256()
    try:
        with path.open("rb") as file:
            digest.update(file.read(parts_offset))
            for ciphertext in _read_encrypted_parts(file):
                digest.update(len(ciphertext).to_bytes(LENGTH_PREFIX_BYTES, "big") + ciphertext)
            digest.update(bytes(LENGTH_PREFIX_BYTES))
            signature = file.read(MAX_SIGNATURE_BYTES)
        chain = x509.load_pem_x509_certificates("".join(header["from"]).encode())
        public_key: Any = chain[0].public_key()
        public_key.verify(signature, digest.digest(), *_signature_arguments(public_key))
        bundle = Bundle(
            path,
            chain[0].public_bytes(Encoding.PEM),
            _verify_sender(chain, ca),
            int(header["number"]),
            decode_public_key(header["reply_to"]),
            int(header["answers"]),
            str(header["sealed_for"]),
            parts_offset,
        )
    except (ValueError, KeyError, TypeError, InvalidSignature) as error:
        raise ArtifactError(DAMAGED_MESSAGE, remedy=RECOPY_REMEDY) from error
    return bundle


def bundle_from_certificate(path: Path, ca: Path) -> Bundle:
    """Treat a hospital's certificate as its first, empty bundle. The reply is encrypted for the certificate's key.

    Raises:
        CertificateError: the certificate is not valid now, is not from a trusted CA, or has no P-256 key.
    """
    chain = load_certificates(path)
    sender = _verify_sender(chain, ca)
    public_key = chain[0].public_key()
    if not isinstance(public_key, ec.EllipticCurvePublicKey) or not isinstance(public_key.curve, ec.SECP256R1):
        raise CertificateError(
            "no bundle can be encrypted for this certificate, because it has no P-256 key",
            remedy="have the hospital write the first bundle: `datavector agent --once` in offline mode",
        )
    return Bundle(path, chain[0].public_bytes(Encoding.PEM), sender, 0, public_key)


def read_bundle_header(path: Path) -> BundleHeader:
    """Parse the header of a bundle without verifying it.

    Raises:
        ArtifactError: the file has no valid header.
    """
    header, _ = _read_header(path)
    try:
        certificate = x509.load_pem_x509_certificate(header["from"][0].encode())
        return BundleHeader(path, parse_identity(certificate), int(header["number"]), str(header["sealed_for"]))
    except (ValueError, LookupError, TypeError, AttributeError, OverflowError, CertificateError) as error:
        raise ArtifactError(DAMAGED_MESSAGE, remedy=RECOPY_REMEDY) from error


def try_load_certificates(path: Path) -> list[x509.Certificate]:
    """Load the certificates of a file that may stand in for a first bundle; empty for a bundle or any other file."""
    if path.stat().st_size > MAX_CERTIFICATE_FILE_BYTES:
        return []
    try:
        return load_certificates(path)
    except CertificateError:  # also raised for a bundle, whose certificates are JSON-escaped
        return []


def next_sequence_number(last: int) -> int:
    """Return the Unix time, or `last + 1` if that is greater. Using the time keeps numbers rising if `last` is lost."""
    return max(last + 1, int(time.time()))


def load_or_create_key(path: Path) -> ec.EllipticCurvePrivateKey:
    """Load the key that decrypts incoming bundles, creating it on first use.

    It is separate from the TLS key, which may be renewed while bundles are in transit.
    """
    if not is_file(path):
        write_key(path, ec.generate_private_key(ec.SECP256R1()))
    return load_key(path)


def key_digest(key: ec.EllipticCurvePublicKey) -> str:
    return hashlib.sha256(key.public_bytes(Encoding.DER, PublicFormat.SubjectPublicKeyInfo)).hexdigest()


def encode_public_key(key: ec.EllipticCurvePublicKey) -> str:
    return b64encode(key.public_bytes(Encoding.DER, PublicFormat.SubjectPublicKeyInfo)).decode()


def decode_public_key(text: str) -> ec.EllipticCurvePublicKey:
    """Decode the result of `encode_public_key`. Raise ValueError unless it is a P-256 key."""
    key = serialization.load_der_public_key(b64decode(text))
    if not isinstance(key, ec.EllipticCurvePublicKey) or not isinstance(key.curve, ec.SECP256R1):
        raise ValueError("not a P-256 key")
    return key


def _read_header(path: Path) -> tuple[dict[str, Any], int]:
    """Return the parsed header and its length in bytes."""
    try:
        with path.open("rb") as file:
            line = file.readline(MAX_HEADER_BYTES)
        header = json.loads(line)
        file_format = header["format"]
    except (ValueError, KeyError, TypeError, RecursionError) as error:
        raise ArtifactError(DAMAGED_MESSAGE, remedy=RECOPY_REMEDY) from error
    if file_format != FORMAT:
        raise ArtifactError(
            f"the bundle has the format {file_format!r}", remedy="use the same DataVector version on both sides"
        )
    return header, len(line)


def _read_encrypted_parts(file: BinaryIO) -> Iterator[bytes]:
    """Yield the encrypted parts from the current file position up to the terminator."""
    for _ in range(MAX_PARTS):
        size = int.from_bytes(_read_exactly(file, LENGTH_PREFIX_BYTES), "big")
        if size == 0:
            return
        if size > MAX_PART_BYTES:
            raise ValueError("a part is too long")
        yield _read_exactly(file, size)
    raise ValueError("there are too many parts")


def _read_exactly(file: BinaryIO, size: int) -> bytes:
    data = file.read(size)
    if len(data) < size:
        raise ValueError("the file is truncated")
    return data


def _verify_sender(chain: Sequence[x509.Certificate], ca: Path) -> Identity:
    """Validate a sender's certificate chain against the CAs in `ca`, and return the sender's identity."""
    now = datetime.now(UTC)
    require_valid_at(
        chain[0], "the certificate of this bundle", now, renewal="have the bundle written again with a new certificate"
    )
    if not any(is_issued_by(chain, authority, now) for authority in load_certificates(ca)):
        raise CertificateError(
            f"the bundle is signed by {chain[0].issuer.rfc4514_string()!r}, which is not a CA in {ca.name}",
            remedy="do not trust it: find out who wrote it",
        )
    return parse_identity(chain[0])


def _hpke_info(certificate: bytes) -> bytes:
    """Return the HPKE `info`. It binds parts to their sender, so they cannot be replayed in another's bundle."""
    return FORMAT.encode() + hashlib.sha256(certificate).digest()


def _signature_arguments(key: object) -> tuple[Any, ...]:
    """Return the extra arguments that `sign` and `verify` need for this type of key."""
    match key:
        case ec.EllipticCurvePublicKey():
            return (ec.ECDSA(hashes.SHA256()),)
        case rsa.RSAPublicKey():
            return padding.PKCS1v15(), hashes.SHA256()
    return ()
