"""Certificates as Kubernetes Secrets."""

from base64 import b64decode
from pathlib import Path

import pytest
import yaml
from typer.testing import CliRunner

from datavector.commands.main import app
from datavector.errors import CertificateError, UsageError
from datavector.pki.authority import issue_hospital
from datavector.pki.certificate import read_credentials
from datavector.pki.kubernetes_secret import tls_secret
from datavector.pki.signing_request import create_request


def print_secret(*arguments: str | Path) -> dict:
    result = CliRunner().invoke(app, ["certs", "secret", *map(str, arguments)])
    assert result.exit_code == 0
    return yaml.safe_load(result.output)


@pytest.mark.parametrize(
    "identity_flags",
    [("--hospital", "north"), ("--read-only", "serving"), ("--aggregator",), ("--releases",)],
    ids=lambda identity_flags: identity_flags[0],
)
def test_tls_secret_contains_certificate_key_and_ca(authority, tmp_path, identity_flags):
    secret = print_secret("--ca-dir", authority, *identity_flags)
    assert (secret["apiVersion"], secret["kind"], secret["type"]) == ("v1", "Secret", "kubernetes.io/tls")
    assert secret["metadata"] == {"name": f"{identity_flags[-1].strip('-')}-tls"}
    assert sorted(secret["data"]) == ["ca.crt", "tls.crt", "tls.key"]
    for name, content in secret["data"].items():
        (tmp_path / name).write_bytes(b64decode(content, validate=True))
    report = read_credentials(tmp_path / "tls.crt", tmp_path / "tls.key", tmp_path / "ca.crt").report
    identity = "/".join(identity_flags).strip("-").replace("read-only", "reader")
    assert report.identity.uri == f"spiffe://datavector.local/{identity}"


def test_secret_name_and_namespace_can_be_set(authority):
    secret = print_secret("--ca-dir", authority, "--hospital", "north", "--name", "tls", "--namespace", "datavector")
    assert secret["metadata"] == {"name": "tls", "namespace": "datavector"}


def test_site_flag_prints_restricted_namespace_and_both_aggregator_secrets(authority):
    namespace, *secrets = print_secret("--ca-dir", authority, "--server", "--namespace", "dv")["items"]
    assert namespace["metadata"] == {"name": "dv", "labels": {"pod-security.kubernetes.io/enforce": "restricted"}}
    assert [secret["metadata"] for secret in secrets] == [
        {"name": name, "namespace": "dv"} for name in ("aggregator-tls", "releases-tls")
    ]


@pytest.mark.parametrize(
    ("flags", "kinds"),
    [
        (("--server", "--no-create-namespace"), ["Secret", "Secret"]),
        (("--hospital", "north", "--create-namespace"), ["Namespace", "Secret"]),
    ],
)
def test_create_namespace_flags_control_namespace_manifest(authority, flags, kinds):
    items = print_secret("--ca-dir", authority, "--namespace", "dv", *flags)["items"]
    assert [item["kind"] for item in items] == kinds


def test_missing_key_or_certificate_error_says_how_to_get_it(authority, tmp_path):
    with pytest.raises(UsageError, match=r"new\.key does not exist; .* datavector certs request --hospital new"):
        tls_secret(authority, "hospital", "new")
    with pytest.raises(UsageError, match=r"aggregator\.key does not exist; .* datavector certs init --output"):
        tls_secret(tmp_path, "aggregator")
    create_request(tmp_path, "east")
    with pytest.raises(UsageError, match=r"east\.crt does not exist; .* the aggregator's team sends it"):
        tls_secret(tmp_path, "hospital", "east")


def test_expired_certificate_is_not_exported_as_secret(authority, tmp_path):
    for name in ("ca.crt", "ca.key"):
        (tmp_path / name).write_bytes((authority / name).read_bytes())
    issue_hospital(tmp_path, "north", days=-1)
    with pytest.raises(CertificateError, match="expired on"):
        tls_secret(tmp_path, "north")


def test_secret_command_rejects_missing_or_conflicting_flags():
    for arguments in (
        [],
        ["--aggregator", "--hospital", "north"],
        ["--server", "--name", "tls"],
        ["--aggregator", "--create-namespace"],
    ):
        assert isinstance(CliRunner().invoke(app, ["certs", "secret", *arguments]).exception, UsageError)
