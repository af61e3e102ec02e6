"""`model.sig`: a signature over every file of a release, by a certificate of the collaboration's CA.

The format is OpenSSF's model signing 1.0 with a certificate (https://github.com/sigstore/model-transparency), which
`model_signing verify certificate` reads, too: a Sigstore bundle of the signer's certificates and a signed list of the
other files, each with its SHA-256.

A personalised model is signed by its hospital's agent instead. No CA vouches for that key, so a client must pin it.
"""

import hashlib
import json
from base64 import b64decode, b64encode
from collections.abc import Mapping
from pathlib import Path
from typing import Any, NamedTuple
from urllib.parse import urlsplit

from cryptography import x509
from cryptography.exceptions import InvalidSignature
from cryptography.hazmat.primitives import hashes
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.hazmat.primitives.serialization import Encoding

from datavector.errors import CertificateError, ReleaseError, UsageError
from datavector.pki.authority import AGENT_SIGNER
from datavector.pki.certificate import RELEASES, load_certificates, load_chain_and_key, parse_identity, san_uris
from datavector.pki.chain import is_issued_by
from datavector.release import SIGNATURE_FILE
from datavector.release.personalised import PERSONALISED_FOLDER, SIGNER_FILE
from datavector.utils.fs import atomic_write, user_path

# The type identifiers that the format prescribes.
BUNDLE = "application/vnd.dev.sigstore.bundle.v0.3+json"
PAYLOAD = "application/vnd.in-toto+json"
STATEMENT = "https://in-toto.io/Statement/v1"
PREDICATE = "https://model_signing/signature/v1.0"

_UNREADABLE = (OSError, ValueError, KeyError, TypeError, IndexError)
# The hash to sign with, by the size of the key's curve in bits.
_HASHES: Mapping[int, hashes.HashAlgorithm] = {256: hashes.SHA256(), 384: hashes.SHA384(), 521: hashes.SHA512()}


class Signers(NamedTuple):
    """PEM files of the trusted CAs, for the aggregator's releases, and of an agent's certificate, for its models."""

    ca: Path | None
    agent: Path | None


Trust = Path | Signers
"""Whose signatures are accepted. A path alone is that of the CAs."""


def trust_in(ca: str | Path | None, signer: str | Path | None, *, unsigned: bool) -> Trust | None:
    """Combine the arguments of a command or a public function; None if the user has waived the signature."""
    if unsigned:
        return None
    if ca is None and signer is None:
        raise UsageError(
            "no certificate is given against which to verify the release's signature",
            remedy="pass --ca ca.crt, the collaboration's CA, or set DATAVECTOR_CA to its path; for a release that you "
            'have made yourself, as in a simulation, pass --unsigned. In Python: ca="ca.crt", or unsigned=True',
        )
    return Signers(None if ca is None else user_path(ca), None if signer is None else user_path(signer))


def write_signature(folder: Path, files: Mapping[str, str], *, certificate: Path, key: Path) -> None:
    """Sign a release by writing `model.sig` into its folder.

    Args:
        files: SHA-256 of every file but the signature, by path in the folder.
        certificate, key: PEM files of the signer, whose identity is an agent's or `spiffe://DOMAIN/releases`.

    Raises:
        CertificateError: the key is not ECDSA, or the certificate is not for signing releases.
    """
    chain, private_key = load_chain_and_key(certificate, key)
    if not isinstance(private_key, ec.EllipticCurvePrivateKey):
        raise CertificateError(f"{key} is not an ECDSA key", remedy="make one: `datavector certs issue --releases`")
    if chain[0].subject != AGENT_SIGNER and parse_identity(chain[0]).role != RELEASES:
        raise CertificateError(
            f"{certificate} is not for signing releases (it is for {parse_identity(chain[0]).uri})",
            remedy="use the one that `datavector certs issue --releases` makes, with its key",
        )
    payload = json.dumps(_statement(folder.name, files)).encode()
    signature = private_key.sign(_signed_bytes(payload), ec.ECDSA(_HASHES[private_key.curve.key_size]))
    certificates = [{"rawBytes": _base64(link.public_bytes(Encoding.DER))} for link in chain]
    bundle = {
        "mediaType": BUNDLE,
        "verificationMaterial": {"x509CertificateChain": {"certificates": certificates}, "tlogEntries": []},
        "dsseEnvelope": {
            "payload": _base64(payload),
            "payloadType": PAYLOAD,
            "signatures": [{"sig": _base64(signature), "keyid": ""}],
        },
    }
    with atomic_write(folder / SIGNATURE_FILE) as file:
        file.write(json.dumps(bundle).encode())


def is_signed_by_agent(folder: Path) -> bool:
    """Whether a release claims an agent's signature. Nothing is verified."""
    try:
        chain, _, _ = _parse(json.loads((folder / SIGNATURE_FILE).read_bytes()))
    except _UNREADABLE:
        return False
    return chain[0].subject == AGENT_SIGNER


def read_signature(folder: Path, trust: Trust) -> dict[str, str]:
    """Verify a release's signature, and return the signed SHA-256 digests by file path.

    The files themselves are not read: the caller must compare them with these digests.

    Raises:
        ReleaseError: there is no valid signature by the agent, or by `spiffe://DOMAIN/releases` of a trusted CA.
    """
    ca, agent = trust if isinstance(trust, Signers) else (trust, None)
    authorities = load_certificates(ca) if ca else []
    path = folder / SIGNATURE_FILE
    try:
        chain, payload, signature = _parse(json.loads(path.read_bytes()))
    except FileNotFoundError:
        raise ReleaseError(
            f"{folder} is not signed: it has no {SIGNATURE_FILE}",
            remedy="take a release from where it was signed; --unsigned accepts it without verification",
        ) from None
    except _UNREADABLE as error:
        raise _signature_error(path, f"cannot be read ({type(error).__name__}: {error})") from error
    if chain[0].subject == AGENT_SIGNER:
        _require_agent(chain[0], agent, folder)
    elif ca:
        _require_signer(chain, authorities, path, ca)
    else:
        raise ReleaseError(f"{folder} is no personalised model", remedy="give the collaboration's CA with --ca")
    public_key = chain[0].public_key()
    try:
        if not isinstance(public_key, ec.EllipticCurvePublicKey):
            raise InvalidSignature
        public_key.verify(signature, _signed_bytes(payload), ec.ECDSA(_HASHES[public_key.curve.key_size]))
        statement = json.loads(payload)
        if (statement["_type"], statement["predicateType"]) != (STATEMENT, PREDICATE):
            raise InvalidSignature
        resources = statement["predicate"]["resources"]
        return {resource["name"]: resource["digest"] for resource in resources if resource["algorithm"] == "sha256"}
    except (InvalidSignature, ValueError, KeyError, TypeError) as error:
        raise _signature_error(path, "was altered, or signs something else") from error


def _require_agent(signer: x509.Certificate, trusted: Path | None, folder: Path) -> None:
    remedy = f"give --signer with {PERSONALISED_FOLDER}/{SIGNER_FILE} of your own agent's state folder"
    if trusted is None:
        raise ReleaseError(f"{folder} is a personalised model, which no CA has signed", remedy=remedy)
    if signer not in load_certificates(trusted):
        raise ReleaseError(f"{folder} is signed by another agent than that of {trusted}", remedy=remedy)


def _require_signer(chain: list[x509.Certificate], authorities: list[x509.Certificate], path: Path, ca: Path) -> None:
    """Check that the signer's certificate is from a trusted CA, and is for signing releases.

    Signatures have no trusted timestamp, so they stay valid after the certificate expires. The chain is checked as of
    the first moment at which both the certificate and the (possibly renewed) CA certificate were valid.
    """
    valid_from = chain[0].not_valid_before_utc
    if not any(
        is_issued_by(chain, authority, max(valid_from, authority.not_valid_before_utc)) for authority in authorities
    ):
        raise _signature_error(path, f"is by another authority than that of {ca}")
    try:
        identity = parse_identity(chain[0])
    except CertificateError as error:
        raise _signature_error(path, f"is by somebody else ({error.message})") from error
    domains = {urlsplit(uri).netloc for authority in authorities for uri in san_uris(authority)}
    if identity.role != RELEASES or (domains and identity.trust_domain not in domains):
        raise _signature_error(path, f"is by {identity.uri}, who may not sign releases")


def _statement(name: str, files: Mapping[str, str]) -> dict[str, Any]:
    """Build the in-toto statement. Its subject's digest is the hash of the files' digests, sorted by path."""
    release_digest = hashlib.sha256(b"".join(bytes.fromhex(files[path]) for path in sorted(files))).hexdigest()
    return {
        "_type": STATEMENT,
        "subject": [{"name": name, "digest": {"sha256": release_digest}}],
        "predicateType": PREDICATE,
        "predicate": {
            "serialization": {
                "method": "files", "hash_type": "sha256", "allow_symlinks": False, "ignore_paths": [SIGNATURE_FILE],
            },
            "resources": [{"name": path, "algorithm": "sha256", "digest": files[path]} for path in sorted(files)],
        },
    }  # fmt: skip


def _parse(bundle: dict[str, Any]) -> tuple[list[x509.Certificate], bytes, bytes]:
    """Return the certificate chain (the signer first), the payload and the signature.

    An empty chain raises IndexError, because `chain[0]` is read explicitly.
    """
    envelope = bundle["dsseEnvelope"]
    if (bundle["mediaType"], envelope["payloadType"]) != (BUNDLE, PAYLOAD):
        raise ValueError("not a model signature")
    encoded = bundle["verificationMaterial"]["x509CertificateChain"]["certificates"]
    chain = [x509.load_der_x509_certificate(b64decode(entry["rawBytes"])) for entry in encoded]
    return [chain[0], *chain[1:]], b64decode(envelope["payload"]), b64decode(envelope["signatures"][0]["sig"])


def _signed_bytes(payload: bytes) -> bytes:
    """The bytes that a DSSE signature signs: https://github.com/secure-systems-lab/dsse/blob/v1.0.0/protocol.md."""
    return f"DSSEv1 {len(PAYLOAD)} {PAYLOAD} {len(payload)} ".encode() + payload


def _base64(content: bytes) -> str:
    return b64encode(content).decode()


def _signature_error(path: Path, reason: str) -> ReleaseError:
    return ReleaseError(
        f"the signature {path} {reason}", remedy="do not use this release; contact the aggregator's operator"
    )
