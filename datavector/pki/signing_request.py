"""Certificate signing requests (CSR, PKCS #10). A hospital generates its private key and sends only the request.

At the hospital, `create_request(folder, "north")` writes north.key and north.csr. At the aggregator,
`load_requested_key(folder / "north.csr")` returns the public key to certify.
"""

from pathlib import Path

from cryptography import x509
from cryptography.exceptions import UnsupportedAlgorithm
from cryptography.hazmat.primitives import hashes
from cryptography.hazmat.primitives.asymmetric import ec, rsa
from cryptography.hazmat.primitives.serialization import Encoding
from cryptography.x509.oid import NameOID

from datavector.errors import CertificateError
from datavector.pki.certificate import load_key, validate_name, write_key
from datavector.utils.fs import atomic_write, sha256_file
from datavector.utils.paths import exists

PublicKey = ec.EllipticCurvePublicKey | rsa.RSAPublicKey

SUPPORTED_CURVES = ("secp256r1", "secp384r1")  # the curves that gRPC accepts in a certificate
MIN_RSA_BITS = 2048


def create_request(folder: Path, hospital: str) -> Path:
    """Write `<hospital>.csr`, and `<hospital>.key` (ECDSA P-256, mode 0600) unless it exists.

    An existing key is reused: it must match the current certificate until the new one arrives.

    Returns:
        The request's path.
    """
    validate_name(hospital)
    path = folder / f"{hospital}.key"
    if exists(path):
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
    """Raise CertificateError unless a request file has this SHA-256, ignoring letter case, spaces and colons."""
    expected = "".join(fingerprint.lower().replace(":", " ").split())
    if sha256_file(path) != expected:
        raise CertificateError(
            f"{path} has the fingerprint {sha256_file(path)}, not {fingerprint!r}",
            remedy="compare all 64 digits with the hospital; if they differ, have the request sent again",
        )


def load_requested_key(path: Path) -> PublicKey:
    """Return the public key of a request, whose signature proves possession of the private key.

    Weak keys, and key types that gRPC does not accept, are rejected.
    """
    try:
        request = x509.load_pem_x509_csr(path.read_bytes())
        key = request.public_key()
        is_signature_valid = request.is_signature_valid
    except (ValueError, UnsupportedAlgorithm) as error:
        raise CertificateError(
            f"{path} holds no readable certificate request", remedy="use the .csr from `datavector certs request`"
        ) from error
    if not is_signature_valid:
        raise CertificateError(
            f"{path} is not signed with the key that it contains", remedy="have the hospital create and send it again"
        )
    if isinstance(key, ec.EllipticCurvePublicKey) and key.curve.name in SUPPORTED_CURVES:
        return key
    if isinstance(key, rsa.RSAPublicKey) and key.key_size >= MIN_RSA_BITS:
        return key
    raise CertificateError(
        f"the key of {path} is too weak, or of an unsupported type",
        remedy=f"have the hospital create a P-256 or P-384 key, or an RSA key with at least {MIN_RSA_BITS} bits",
    )
