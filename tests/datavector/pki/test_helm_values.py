"""`certs sign` checks the request's fingerprint, and writes the hospital's Helm values."""

import hashlib
from pathlib import Path

import pytest
import yaml
from typer.testing import CliRunner, Result

from datavector.commands.main import app
from datavector.errors import CertificateError, UsageError
from datavector.pki.helm_values import default_address

DIGEST = "sha256:" + "a" * 64
VALUES = Path("certs/north.yaml")


def certs(*arguments: str) -> Result:
    return CliRunner().invoke(app, ["certs", *arguments])


def sign(*options: str) -> Result:
    return certs("sign", "north/north.csr", "--hospital", "north", *options)


@pytest.fixture(autouse=True)
def fingerprint(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> str:
    """Create a CA and a CSR in the working directory, and return the CSR's fingerprint."""
    monkeypatch.chdir(tmp_path)
    certs("init", "--server-name", "merge.example.org")
    return certs("request", "--hospital", "north", "--output", "north").output.split()[-1]


def test_outside_a_kit_only_a_guessed_address_is_called_one():
    assert ["guessed" in sign(*options).output for options in ((), ("--address", "a.org:443"))] == [True, False]


def test_helm_values_contain_public_address_and_secret_name():
    assert sign().exit_code == 0
    expected = {"aggregator": "merge.example.org:8443", "hospital": "north", "tls": {"secret": "north-tls"}}
    assert yaml.safe_load(VALUES.read_text()) == expected


@pytest.mark.parametrize(
    ("image", "expected"),
    [
        ("example.org:5000/agent", ("example.org:5000/agent", "", "")),
        ("example.org/agent:1.10", ("example.org/agent", "1.10", "")),
        (f"agent:1@{DIGEST}", ("agent", "1", DIGEST)),
    ],
)
def test_image_reference_is_split_into_repository_tag_and_digest(image: str, expected: tuple[str, str, str]):
    sign("--image", image)
    assert yaml.safe_load(VALUES.read_text())["image"] == dict(
        zip(("repository", "tag", "digest"), expected, strict=True)
    )


def test_renewal_keeps_helm_values_unless_overridden():
    sign("--address", "gateway.example.org:443", "--policy", "2026")
    assert sign().exit_code == 0
    values = yaml.safe_load(VALUES.read_text())
    assert (values["aggregator"], values["policy"]) == ("gateway.example.org:443", "2026")
    sign("--policy", "skin")
    assert yaml.safe_load(VALUES.read_text())["policy"] == "skin"


@pytest.mark.parametrize("option", [("--address", "https://a.org"), ("--image", "a b"), ("--policy", "Brain")])
def test_invalid_helm_value_prevents_signing(option: tuple[str, str]):
    assert isinstance(sign(*option).exception, UsageError)
    assert not Path("certs/north.crt").exists()


def test_sign_requires_given_fingerprint_to_match_csr(fingerprint: str):
    assert fingerprint == hashlib.sha256(Path("north/north.csr").read_bytes()).hexdigest()
    for wrong in ("", fingerprint[:-1], "0" * 64):
        assert isinstance(sign("--fingerprint", wrong).exception, CertificateError)
    assert not Path("certs/north.crt").exists()
    assert sign("--fingerprint", f"{fingerprint[:32].upper()} {fingerprint[32:]}").exit_code == 0


@pytest.mark.parametrize(
    ("names", "address"),
    [
        (["localhost", "site-receiver.datavector.svc", "127.0.0.1"], "site-receiver.datavector.svc:8443"),
        (["localhost", "site-receiver.datavector.svc", "2001:db8::1"], "[2001:db8::1]:8443"),
        (["site-receiver.datavector.svc", "a.datavector.svc"], "a.datavector.svc:8443"),
        ([], ""),
    ],
)
def test_default_address_prefers_most_public_server_name(names: list[str], address: str):
    assert default_address(names) == address
