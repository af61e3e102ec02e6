"""A hospital makes its own key, and the aggregation site certifies it; no private key travels."""

from __future__ import annotations

import shutil
from pathlib import Path

import pytest
from cryptography import x509
from cryptography.hazmat.primitives import hashes
from cryptography.hazmat.primitives.asymmetric import ec, ed25519, rsa
from cryptography.hazmat.primitives.serialization import Encoding, NoEncryption, PrivateFormat, PublicFormat
from cryptography.x509.oid import NameOID
from typer.testing import CliRunner

from agent.transport.client import Client
from agent.transport.connection import CertificateFiles
from datavector.commands.main import app
from datavector.errors import CertificateError, UsageError
from datavector.pki.authority import sign_request
from datavector.pki.certificate import read_credentials
from datavector.pki.signing_request import create_request


def loaded(path: Path) -> x509.Certificate:
    return x509.load_pem_x509_certificate(path.read_bytes())


def run(*arguments: str | Path) -> str:
    shown = CliRunner().invoke(app, ["certs", *map(str, arguments)], catch_exceptions=False)
    assert shown.exit_code == 0, shown.output
    return shown.output


@pytest.fixture
def site(authority: Path, tmp_path: Path) -> Path:
    """The authority's folder as it is before any hospital has a certificate."""
    (tmp_path / "site").mkdir()
    for name in ("ca.crt", "ca.key"):
        shutil.copy(authority / name, tmp_path / "site")
    return tmp_path / "site"


def requested(path: Path, key: object, *names: x509.GeneralName, subject: str = "south") -> Path:
    """A request as another program makes it, with the key beside it."""
    builder = x509.CertificateSigningRequestBuilder().subject_name(
        x509.Name([x509.NameAttribute(NameOID.COMMON_NAME, subject)])
    )
    if names:
        builder = builder.add_extension(x509.SubjectAlternativeName(names), critical=False)
    algorithm = None if isinstance(key, ed25519.Ed25519PrivateKey) else hashes.SHA256()
    path.write_bytes(builder.sign(key, algorithm).public_bytes(Encoding.PEM))
    path.with_suffix(".key").write_bytes(key.private_bytes(Encoding.PEM, PrivateFormat.PKCS8, NoEncryption()))
    return path


def test_a_hospital_takes_part_with_a_key_that_never_left_it(receiver, site, tmp_path):
    hospital = tmp_path / "hospital"
    assert "north.key: the private key; it stays here" in run("request", "--hospital", "north", "--output", hospital)
    assert (hospital / "north.key").stat().st_mode & 0o777 == 0o600
    assert "speaks for north, valid for 30 days" in run(
        "sign", hospital / "north.csr", "--hospital", "north", "--authority", site, "--days", "30"
    )
    assert not (site / "north.key").exists()
    for name in ("north.crt", "ca.crt"):
        shutil.copy(site / name, hospital)
    report = read_credentials(hospital / "north.crt", hospital / "north.key", hospital / "ca.crt").report
    assert (report.hospital, report.days_left()) == ("north", 29)
    files = CertificateFiles(*(hospital / name for name in ("north.crt", "north.key", "ca.crt")))
    with Client(receiver.address, files, patience_seconds=0) as client:
        assert client.describe().hospital == "north"
    assert '"name": "north-tls"' in run("secret", "--hospital", "north", "--authority", hospital)


def test_a_renewal_keeps_the_key_that_the_running_agent_uses(site, tmp_path):
    first = sign_request(site, create_request(tmp_path, "north"), "north", days=1)
    before = loaded(first)
    key = (tmp_path / "north.key").read_bytes()
    renewed = sign_request(site, create_request(tmp_path, "north"), "north")
    assert (tmp_path / "north.key").read_bytes() == key
    assert loaded(renewed).not_valid_after_utc > before.not_valid_after_utc
    assert read_credentials(renewed, tmp_path / "north.key", site / "ca.crt").report.hospital == "north"


@pytest.mark.parametrize(
    "key",
    [ec.generate_private_key(ec.SECP384R1()), rsa.generate_private_key(65537, 2048)],
    ids=["P-384", "RSA of 2048 bits"],
)
def test_a_request_of_another_program_is_taken_and_the_site_decides_for_whom_it_speaks(receiver, site, tmp_path, key):
    names = x509.UniformResourceIdentifier("spiffe://datavector.local/aggregator"), x509.DNSName("merge.example")
    certificate = sign_request(site, requested(tmp_path / "any.csr", key, *names), "north")
    extensions = loaded(certificate).extensions
    shown = extensions.get_extension_for_class(x509.SubjectAlternativeName).value
    assert [name.value for name in shown] == ["spiffe://datavector.local/hospital/north"]
    files = CertificateFiles(certificate, tmp_path / "any.key", site / "ca.crt")
    with Client(receiver.address, files, patience_seconds=0) as client:
        assert client.describe().hospital == "north"


@pytest.mark.parametrize(
    "key",
    [
        rsa.generate_private_key(65537, 1024),
        ec.generate_private_key(ec.SECP192R1()),
        ed25519.Ed25519PrivateKey.generate(),
    ],
    ids=["RSA of 1024 bits", "P-192", "Ed25519"],
)
def test_a_weak_key_is_refused_and_one_that_the_receiver_would_refuse(site, tmp_path, key):
    with pytest.raises(CertificateError, match="too weak, or of an unsupported type"):
        sign_request(site, requested(tmp_path / "weak.csr", key), "north")
    assert not (site / "north.crt").exists()


def test_a_request_for_somebody_elses_key_is_refused(site, tmp_path):
    """Its signature proves that the sender has the private key; here it is another request's."""
    requests = [x509.load_pem_x509_csr(create_request(tmp_path, name).read_bytes()) for name in ("north", "south")]
    theirs, ours = (
        request.public_key().public_bytes(Encoding.X962, PublicFormat.UncompressedPoint) for request in requests
    )
    forged = requests[1].public_bytes(Encoding.DER).replace(ours, theirs)
    (tmp_path / "forged.csr").write_bytes(x509.load_der_x509_csr(forged).public_bytes(Encoding.PEM))
    with pytest.raises(CertificateError, match="is not signed with the key that it contains"):
        sign_request(site, tmp_path / "forged.csr", "north")


def test_what_is_no_request_is_refused(site, tmp_path):
    (tmp_path / "north.csr").write_text("garbage")
    for path in (tmp_path / "north.csr", site / "ca.crt", site / "ca.key"):
        with pytest.raises(CertificateError, match="holds no readable certificate request"):
            sign_request(site, path, "north")


@pytest.mark.parametrize("name", ["../north", "ca", "aggregator", "North"])
def test_a_name_that_could_be_another_file_is_refused_at_both_ends(site, tmp_path, name):
    with pytest.raises(UsageError, match="is not a valid hospital name"):
        create_request(tmp_path, name)
    request = create_request(tmp_path, "north")
    with pytest.raises(UsageError, match="is not a valid hospital name"):
        sign_request(site, request, name)
