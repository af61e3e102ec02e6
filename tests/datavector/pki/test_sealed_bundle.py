"""Offline bundles: signed by the sender, and encrypted for the recipient."""

from __future__ import annotations

import random
import subprocess
from collections.abc import Callable
from datetime import UTC, datetime
from pathlib import Path

import pytest
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.hazmat.primitives.serialization import Encoding

from datavector.errors import ArtifactError, CertificateError
from datavector.pki import sealed_bundle
from datavector.pki.authority import init_authority, issue_hospital
from datavector.pki.certificate import load_certificates
from datavector.pki.sealed_bundle import bundle_from_certificate, read_bundle, write_bundle

Write = Callable[..., Path]

SITE, SOUTH = (ec.generate_private_key(ec.SECP256R1()) for _ in range(2))
PARTS = [b"a vector", b"", bytes(1 << 20)]


@pytest.fixture
def write(authority: Path, tmp_path: Path) -> Write:
    def make(name: str = "south", folder: Path = authority, parts: list[bytes] = PARTS) -> Path:
        path = tmp_path / f"{name}.letter"
        with (
            path.open("wb") as file,
            write_bundle(
                file, folder / f"{name}.crt", folder / f"{name}.key",
                sequence=7, acknowledged=3, recipient_key=SITE.public_key(), reply_to=SOUTH.public_key(),
            ) as seal,
        ):  # fmt: skip
            for part in parts:
                seal(part)
        return path

    return make


def test_a_letter_arrives_as_it_was_written(write: Write, authority: Path) -> None:
    path = write()
    letter = read_bundle(path, authority / "ca.crt")
    assert (letter.sender.hospital, letter.sequence, letter.acknowledged) == ("south", 7, 3)
    assert letter.reply_to == SOUTH.public_key()
    assert letter.is_encrypted_for(SITE)
    assert [*letter.decrypt_parts(SITE)] == PARTS
    assert b"a vector" not in path.read_bytes()


def test_somebody_else_cannot_read_it(write: Write, authority: Path) -> None:
    letter = read_bundle(write(), authority / "ca.crt")
    assert not letter.is_encrypted_for(SOUTH)
    with pytest.raises(ArtifactError, match="encrypted for another recipient"):
        next(letter.decrypt_parts(SOUTH))


def test_whatever_is_changed_or_cut_off_is_noticed(write: Write, authority: Path) -> None:
    path = write(parts=[b"a vector"])
    whole = path.read_bytes()
    draw = random.Random(0)
    for _ in range(60):
        place = draw.randrange(len(whole))
        changed = bytes([whole[place] ^ 1 << draw.randrange(8)])
        for content in (whole[:place], whole[:place] + changed + whole[place + 1 :], whole + changed):
            path.write_bytes(content)
            with pytest.raises((ArtifactError, CertificateError)):
                read_bundle(path, authority / "ca.crt")


def test_sealed_parts_in_somebody_elses_letter_cannot_be_read(write: Write, authority: Path, monkeypatch) -> None:
    """North must not send south's vector as its own."""
    letter = read_bundle(write(), authority / "ca.crt")
    with letter.path.open("rb") as file:
        file.seek(letter.parts_offset)
        stolen = [*sealed_bundle._read_encrypted_parts(file)]

    class Stealing:
        def encrypt(self, part: bytes, *_: object, **__: object) -> bytes:
            return stolen[int(part)]

    with monkeypatch.context() as patched:
        patched.setattr(sealed_bundle, "SUITE", Stealing())
        path = write("north", parts=[b"0"])
    copied = read_bundle(path, authority / "ca.crt")
    assert copied.sender.hospital == "north"
    with pytest.raises(ArtifactError, match="encrypted for another recipient"):
        next(copied.decrypt_parts(SITE))


def test_a_stranger_with_a_genuine_certificate_in_his_chain_is_none_of_us(
    write: Write, authority: Path, tmp_path: Path
) -> None:
    folder = tmp_path / "strangers"
    init_authority(folder)
    issue_hospital(folder, "south")
    genuine = load_certificates(authority / "south.crt")[0].public_bytes(Encoding.PEM)
    (folder / "south.crt").write_bytes((folder / "south.crt").read_bytes() + genuine)
    for read, path in ((read_bundle, write(folder=folder)), (bundle_from_certificate, folder / "south.crt")):
        with pytest.raises(CertificateError, match=r"which is not a CA in ca.crt; do not trust it"):
            read(path, authority / "ca.crt")


def test_a_letter_counts_as_long_as_its_certificate(write: Write, authority: Path, monkeypatch) -> None:
    path = write()

    class Later(datetime):
        @classmethod
        def now(cls, _: object = None) -> datetime:
            return datetime(2100, 1, 1, tzinfo=UTC)

    monkeypatch.setattr(sealed_bundle, "datetime", Later)
    with pytest.raises(CertificateError, match="the certificate of this bundle expired on"):
        read_bundle(path, authority / "ca.crt")


@pytest.mark.parametrize("kind", ["rsa:2048", "ed25519"])
def test_certificates_of_other_authorities_sign_too(authority: Path, tmp_path: Path, write: Write, kind: str) -> None:
    for name in ("ca.key", "ca.crt"):
        (tmp_path / name).write_bytes((authority / name).read_bytes())
    name = "URI:spiffe://datavector.local/hospital/south"
    subprocess.run(
        ["openssl", "req", "-x509", "-newkey", kind, "-nodes", "-days", "2", "-subj", "/CN=south",
         "-CA", tmp_path / "ca.crt", "-CAkey", tmp_path / "ca.key", "-addext", f"subjectAltName={name}",
         "-addext", "basicConstraints=critical,CA:FALSE",
         "-keyout", tmp_path / "south.key", "-out", tmp_path / "south.crt"],
        check=True, capture_output=True,
    )  # fmt: skip
    assert [*read_bundle(write(folder=tmp_path), authority / "ca.crt").decrypt_parts(SITE)] == PARTS
    with pytest.raises(CertificateError, match="has no P-256 key; have the hospital write the first bundle"):
        bundle_from_certificate(tmp_path / "south.crt", authority / "ca.crt")


def test_a_letter_of_countless_parts_is_refused(write: Write, authority: Path, monkeypatch) -> None:
    path = write(parts=[b""] * 9)
    monkeypatch.setattr(sealed_bundle, "MAX_PARTS", 9)
    with pytest.raises(ArtifactError):
        read_bundle(path, authority / "ca.crt")


@pytest.mark.parametrize("content", [b"", b"{}", b"[]\n", b'{"format": 1}\n', b"\x00" * 100, b"x" * (1 << 17)])
def test_what_is_no_letter_is_refused(tmp_path: Path, authority: Path, content: bytes) -> None:
    (tmp_path / "no.letter").write_bytes(content)
    with pytest.raises(ArtifactError):
        read_bundle(tmp_path / "no.letter", authority / "ca.crt")
