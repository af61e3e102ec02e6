"""Certificate requests (PKCS #10): a hospital makes its own key, which stays there, and sends only a request.

At the hospital, `make_request(folder, "north")` makes north.key and north.csr. At the aggregation site,
`requested_key(folder / "north.csr")` is the public key to certify.
"""

from __future__ import annotations

from pathlib import Path

from cryptography import x509
from cryptography.exceptions import UnsupportedAlgorithm
from cryptography.hazmat.primitives import hashes
from cryptography.hazmat.primitives.asymmetric import ec, rsa
from cryptography.hazmat.primitives.serialization import Encoding
from cryptography.x509.oid import NameOID

from datavector.errors import CertificateError
from datavector.pki.certificate import load_key, require_name, write_key
from datavector.utils.fs import atomic_write, sha256_file

PublicKey = ec.EllipticCurvePublicKey | rsa.RSAPublicKey

CURVES = ("secp256r1", "secp384r1")  # curves that gRPC takes in a certificate
RSA_BITS = 2048


def make_request(folder: Path, hospital: str) -> Path:
    """Makes `<hospital>.csr`, and `<hospital>.key` with mode 0600 (ECDSA P-256) if there is none yet.

    A key that is there is kept: it must fit the certificate in use until the next one has come.

    Returns:
        The request's path.
    """
    require_name(hospital)
    path = folder / f"{hospital}.key"
    if path.exists():
        key = load_key(path)
    else:
        key = ec.generate_private_key(ec.SECP256R1())
        write_key(path, key)
    name = x509.Name([x509.NameAttribute(NameOID.COMMON_NAME, hospital)])
    request = x509.CertificateSigningRequestBuilder().subject_name(name).sign(key, hashes.SHA256())
    with atomic_write(path.with_suffix(".csr")) as file:
        file.write(request.public_bytes(Encoding.PEM))
    return path.with_suffix(".csr")


def require_fingerprint(path: Path, fingerprint: str) -> None:
    """Raise CertificateError unless a request file has this SHA-256. Case, spaces and colons do not count."""
    expected = "".join(fingerprint.lower().replace(":", " ").split())
    if sha256_file(path) != expected:
        raise CertificateError(
            f"{path} has the fingerprint {sha256_file(path)}, not {fingerprint!r}",
            remedy="compare all 64 digits with the hospital; if they differ, have the request sent again",
        )


def requested_key(path: Path) -> PublicKey:
    """The public key of a request. The request's signature proves that its sender has the private key.

    Weak keys, and kinds that gRPC does not take in a certificate, are refused.
    """
    try:
        request = x509.load_pem_x509_csr(path.read_bytes())
        key, signed = request.public_key(), request.is_signature_valid
    except (ValueError, UnsupportedAlgorithm) as error:
        raise CertificateError(
            f"{path} holds no readable certificate request", remedy="give the .csr that `datavector certs request` made"
        ) from error
    if not signed:
        raise CertificateError(
            f"{path} is not signed with the key that it names", remedy="have the hospital make and send it again"
        )
    if isinstance(key, ec.EllipticCurvePublicKey) and key.curve.name in CURVES:
        return key
    if isinstance(key, rsa.RSAPublicKey) and key.key_size >= RSA_BITS:
        return key
    raise CertificateError(
        f"the key of {path} is too weak, or of a kind that TLS does not take here",
        remedy=f"have the hospital make one on the curve P-256 or P-384, or for RSA with at least {RSA_BITS} bits",
    )
