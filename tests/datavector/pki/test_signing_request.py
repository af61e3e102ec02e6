"""Certificate signing requests (CSRs): the hospital's private key never leaves the hospital."""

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


def load_certificate(path: Path) -> x509.Certificate:
    return x509.load_pem_x509_certificate(path.read_bytes())


def run_certs(*arguments: str | Path) -> str:
    result = CliRunner().invoke(app, ["certs", *map(str, arguments)], catch_exceptions=False)
    assert result.exit_code == 0, result.output
    return result.output


@pytest.fixture
def ca_folder(authority: Path, tmp_path: Path) -> Path:
    """A CA folder that has no hospital certificates yet."""
    (tmp_path / "site").mkdir()
    for name in ("ca.crt", "ca.key"):
        shutil.copy(authority / name, tmp_path / "site")
    return tmp_path / "site"


def write_csr(path: Path, key: object, *names: x509.GeneralName, subject: str = "south") -> Path:
    """Write a CSR as an external tool would, and its private key beside it."""
    builder = x509.CertificateSigningRequestBuilder().subject_name(
        x509.Name([x509.NameAttribute(NameOID.COMMON_NAME, subject)])
    )
    if names:
        builder = builder.add_extension(x509.SubjectAlternativeName(names), critical=False)
    algorithm = None if isinstance(key, ed25519.Ed25519PrivateKey) else hashes.SHA256()
    path.write_bytes(builder.sign(key, algorithm).public_bytes(Encoding.PEM))
    path.with_suffix(".key").write_bytes(key.private_bytes(Encoding.PEM, PrivateFormat.PKCS8, NoEncryption()))
    return path


def test_hospital_enrols_by_csr_without_sharing_private_key(receiver, ca_folder, tmp_path):
    hospital = tmp_path / "hospital"
    assert "north.key: the private key; it stays here" in run_certs(
        "request", "--hospital", "north", "--output", hospital
    )
    assert (hospital / "north.key").stat().st_mode & 0o777 == 0o600
    assert "speaks for north, valid for 30 days" in run_certs(
        "sign", hospital / "north.csr", "--hospital", "north", "--ca-dir", ca_folder, "--days", "30"
    )
    assert not (ca_folder / "north.key").exists()
    for name in ("north.crt", "ca.crt"):
        shutil.copy(ca_folder / name, hospital)
    report = read_credentials(hospital / "north.crt", hospital / "north.key", hospital / "ca.crt").report
    assert (report.hospital, report.days_left()) == ("north", 29)
    files = CertificateFiles(*(hospital / name for name in ("north.crt", "north.key", "ca.crt")))
    with Client(receiver.address, files, patience_seconds=0) as client:
        assert client.describe().hospital == "north"
    assert '"name": "north-tls"' in run_certs("secret", "--hospital", "north", "--ca-dir", hospital)


def test_renewal_reuses_existing_private_key(ca_folder, tmp_path):
    first = sign_request(ca_folder, create_request(tmp_path, "north"), "north", days=1)
    before = load_certificate(first)
    key = (tmp_path / "north.key").read_bytes()
    renewed = sign_request(ca_folder, create_request(tmp_path, "north"), "north")
    assert (tmp_path / "north.key").read_bytes() == key
    assert load_certificate(renewed).not_valid_after_utc > before.not_valid_after_utc
    assert read_credentials(renewed, tmp_path / "north.key", ca_folder / "ca.crt").report.hospital == "north"


@pytest.mark.parametrize(
    "key",
    [ec.generate_private_key(ec.SECP384R1()), rsa.generate_private_key(65537, 2048)],
    ids=["P-384", "RSA of 2048 bits"],
)
def test_external_csr_is_signed_with_identity_chosen_by_ca(receiver, ca_folder, tmp_path, key):
    names = x509.UniformResourceIdentifier("spiffe://datavector.local/aggregator"), x509.DNSName("merge.example")
    certificate = sign_request(ca_folder, write_csr(tmp_path / "any.csr", key, *names), "north")
    extensions = load_certificate(certificate).extensions
    alternative_names = extensions.get_extension_for_class(x509.SubjectAlternativeName).value
    assert [name.value for name in alternative_names] == ["spiffe://datavector.local/hospital/north"]
    files = CertificateFiles(certificate, tmp_path / "any.key", ca_folder / "ca.crt")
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
def test_csr_with_weak_or_unsupported_key_is_rejected(ca_folder, tmp_path, key):
    with pytest.raises(CertificateError, match="too weak, or of an unsupported type"):
        sign_request(ca_folder, write_csr(tmp_path / "weak.csr", key), "north")
    assert not (ca_folder / "north.crt").exists()


def test_csr_with_substituted_public_key_is_rejected(ca_folder, tmp_path):
    """The signature proves possession of the private key; here the public key is that of another CSR."""
    requests = [x509.load_pem_x509_csr(create_request(tmp_path, name).read_bytes()) for name in ("north", "south")]
    north_key, south_key = (
        request.public_key().public_bytes(Encoding.X962, PublicFormat.UncompressedPoint) for request in requests
    )
    forged = requests[1].public_bytes(Encoding.DER).replace(south_key, north_key)
    (tmp_path / "forged.csr").write_bytes(x509.load_der_x509_csr(forged).public_bytes(Encoding.PEM))
    with pytest.raises(CertificateError, match="is not signed with the key that it contains"):
        sign_request(ca_folder, tmp_path / "forged.csr", "north")


def test_signing_rejects_file_that_is_not_csr(ca_folder, tmp_path):
    (tmp_path / "north.csr").write_text("garbage")
    for path in (tmp_path / "north.csr", ca_folder / "ca.crt", ca_folder / "ca.key"):
        with pytest.raises(CertificateError, match="holds no readable certificate request"):
            sign_request(ca_folder, path, "north")


@pytest.mark.parametrize("name", ["../north", "ca", "aggregator", "North"])
def test_invalid_hospital_name_is_rejected_by_request_and_sign(ca_folder, tmp_path, name):
    with pytest.raises(UsageError, match="is not a valid hospital name"):
        create_request(tmp_path, name)
    request = create_request(tmp_path, "north")
    with pytest.raises(UsageError, match="is not a valid hospital name"):
        sign_request(ca_folder, request, name)
