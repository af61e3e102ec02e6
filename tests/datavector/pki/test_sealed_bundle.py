"""Offline bundles: signed by the sender, and encrypted for the recipient."""

import random
from collections.abc import Callable
from datetime import UTC, datetime
from pathlib import Path

import pytest
from cryptography import x509
from cryptography.hazmat.primitives.asymmetric import ec, ed25519, rsa
from cryptography.hazmat.primitives.serialization import Encoding

from datavector.errors import ArtifactError, CertificateError
from datavector.pki import sealed_bundle
from datavector.pki.authority import init_authority, issue_hospital
from datavector.pki.certificate import load_certificates
from datavector.pki.sealed_bundle import bundle_from_certificate, read_bundle, write_bundle
from tests.datavector.pki.foreign_certificates import write_certificate

MakeBundle = Callable[..., Path]

AGGREGATOR_KEY, SOUTH_KEY = (ec.generate_private_key(ec.SECP256R1()) for _ in range(2))
PARTS = [b"a vector", b"", bytes(1 << 20)]


@pytest.fixture
def make_bundle(authority: Path, tmp_path: Path) -> MakeBundle:
    def write(name: str = "south", folder: Path = authority, parts: list[bytes] = PARTS) -> Path:
        path = tmp_path / f"{name}.letter"
        with (
            path.open("wb") as file,
            write_bundle(
                file, folder / f"{name}.crt", folder / f"{name}.key",
                sequence=7, acknowledged=3, recipient_key=AGGREGATOR_KEY.public_key(), reply_to=SOUTH_KEY.public_key(),
            ) as seal,
        ):  # fmt: skip
            for part in parts:
                seal(part)
        return path

    return write


def test_bundle_round_trips_and_is_encrypted(make_bundle: MakeBundle, authority: Path) -> None:
    path = make_bundle()
    bundle = read_bundle(path, authority / "ca.crt")
    assert (bundle.sender.hospital, bundle.sequence, bundle.acknowledged) == ("south", 7, 3)
    assert bundle.reply_to == SOUTH_KEY.public_key()
    assert bundle.is_encrypted_for(AGGREGATOR_KEY)
    assert [*bundle.decrypt_parts(AGGREGATOR_KEY)] == PARTS
    assert b"a vector" not in path.read_bytes()


def test_bundle_cannot_be_decrypted_with_other_key(make_bundle: MakeBundle, authority: Path) -> None:
    bundle = read_bundle(make_bundle(), authority / "ca.crt")
    assert not bundle.is_encrypted_for(SOUTH_KEY)
    with pytest.raises(ArtifactError, match="encrypted for another recipient"):
        next(bundle.decrypt_parts(SOUTH_KEY))


def test_modified_truncated_or_extended_bundle_is_rejected(make_bundle: MakeBundle, authority: Path) -> None:
    path = make_bundle(parts=[b"a vector"])
    original = path.read_bytes()
    rng = random.Random(0)
    for _ in range(60):
        offset = rng.randrange(len(original))
        changed = bytes([original[offset] ^ 1 << rng.randrange(8)])
        for content in (original[:offset], original[:offset] + changed + original[offset + 1 :], original + changed):
            path.write_bytes(content)
            with pytest.raises((ArtifactError, CertificateError)):
                read_bundle(path, authority / "ca.crt")


def test_ciphertext_copied_into_other_senders_bundle_cannot_be_decrypted(
    make_bundle: MakeBundle, authority: Path, monkeypatch
) -> None:
    """North must not be able to pass off south's encrypted vector as its own."""
    bundle = read_bundle(make_bundle(), authority / "ca.crt")
    with bundle.path.open("rb") as file:
        file.seek(bundle.parts_offset)
        ciphertexts = [*sealed_bundle._read_encrypted_parts(file)]

    class ReplayingSuite:
        def encrypt(self, part: bytes, *_: object, **__: object) -> bytes:
            return ciphertexts[int(part)]

    with monkeypatch.context() as patched:
        patched.setattr(sealed_bundle, "SUITE", ReplayingSuite())
        path = make_bundle("north", parts=[b"0"])
    copied = read_bundle(path, authority / "ca.crt")
    assert copied.sender.hospital == "north"
    with pytest.raises(ArtifactError, match="encrypted for another recipient"):
        next(copied.decrypt_parts(AGGREGATOR_KEY))


def test_untrusted_certificate_is_rejected_despite_genuine_one_in_chain(
    make_bundle: MakeBundle, authority: Path, tmp_path: Path
) -> None:
    folder = tmp_path / "strangers"
    init_authority(folder)
    issue_hospital(folder, "south")
    genuine = load_certificates(authority / "south.crt")[0].public_bytes(Encoding.PEM)
    (folder / "south.crt").write_bytes((folder / "south.crt").read_bytes() + genuine)
    for read, path in ((read_bundle, make_bundle(folder=folder)), (bundle_from_certificate, folder / "south.crt")):
        with pytest.raises(CertificateError, match=r"which is not a CA in ca.crt; do not trust it"):
            read(path, authority / "ca.crt")


def test_bundle_with_expired_certificate_is_rejected(make_bundle: MakeBundle, authority: Path, monkeypatch) -> None:
    path = make_bundle()

    class FutureDatetime(datetime):
        @classmethod
        def now(cls, _: object = None) -> datetime:
            return datetime(2100, 1, 1, tzinfo=UTC)

    monkeypatch.setattr(sealed_bundle, "datetime", FutureDatetime)
    with pytest.raises(CertificateError, match="the certificate of this bundle expired on"):
        read_bundle(path, authority / "ca.crt")


@pytest.mark.parametrize("key_type", ["rsa:2048", "ed25519"])
def test_non_p256_certificate_can_sign_bundle_but_not_serve_as_recipient_key(
    authority: Path, tmp_path: Path, make_bundle: MakeBundle, key_type: str
) -> None:
    key = rsa.generate_private_key(65537, 2048) if key_type == "rsa:2048" else ed25519.Ed25519PrivateKey.generate()
    identity = x509.UniformResourceIdentifier("spiffe://datavector.local/hospital/south")
    (tmp_path / "ca.crt").write_bytes((authority / "ca.crt").read_bytes())
    write_certificate(tmp_path / "south", key, [identity], authority)
    assert [*read_bundle(make_bundle(folder=tmp_path), authority / "ca.crt").decrypt_parts(AGGREGATOR_KEY)] == PARTS
    with pytest.raises(CertificateError, match="has no P-256 key; have the hospital write the first bundle"):
        bundle_from_certificate(tmp_path / "south.crt", authority / "ca.crt")


def test_bundle_with_too_many_parts_is_rejected(make_bundle: MakeBundle, authority: Path, monkeypatch) -> None:
    path = make_bundle(parts=[b""] * 9)
    monkeypatch.setattr(sealed_bundle, "MAX_PARTS", 9)
    with pytest.raises(ArtifactError):
        read_bundle(path, authority / "ca.crt")


@pytest.mark.parametrize("content", [b"", b"{}", b"[]\n", b'{"format": 1}\n', b"\x00" * 100, b"x" * (1 << 17)])
def test_malformed_bundle_file_is_rejected(tmp_path: Path, authority: Path, content: bytes) -> None:
    (tmp_path / "no.letter").write_bytes(content)
    with pytest.raises(ArtifactError):
        read_bundle(tmp_path / "no.letter", authority / "ca.crt")
