"""Certificates as Kubernetes Secrets."""

from __future__ import annotations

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


def printed(*arguments: str | Path) -> dict:
    shown = CliRunner().invoke(app, ["certs", "secret", *map(str, arguments)])
    assert shown.exit_code == 0
    return yaml.safe_load(shown.output)


@pytest.mark.parametrize(
    "who",
    [("--hospital", "north"), ("--reader", "serving"), ("--aggregator",), ("--releases",)],
    ids=lambda who: who[0],
)
def test_a_secret_holds_the_certificate_its_key_and_the_authority(authority, tmp_path, who):
    secret = printed("--authority", authority, *who)
    assert (secret["apiVersion"], secret["kind"], secret["type"]) == ("v1", "Secret", "kubernetes.io/tls")
    assert secret["metadata"] == {"name": f"{who[-1].strip('-')}-tls"}
    assert sorted(secret["data"]) == ["ca.crt", "tls.crt", "tls.key"]
    for name, content in secret["data"].items():
        (tmp_path / name).write_bytes(b64decode(content, validate=True))
    report = read_credentials(tmp_path / "tls.crt", tmp_path / "tls.key", tmp_path / "ca.crt").report
    assert report.identity.uri == f"spiffe://datavector.local/{'/'.join(who).strip('-')}"


def test_its_name_and_namespace_can_be_given(authority):
    secret = printed("--authority", authority, "--hospital", "north", "--name", "tls", "--namespace", "datavector")
    assert secret["metadata"] == {"name": "tls", "namespace": "datavector"}


def test_the_site_gets_its_restricted_namespace_and_both_secrets(authority):
    namespace, *secrets = printed("--authority", authority, "--site", "--namespace", "dv")["items"]
    assert namespace["metadata"] == {"name": "dv", "labels": {"pod-security.kubernetes.io/enforce": "restricted"}}
    assert [secret["metadata"] for secret in secrets] == [
        {"name": name, "namespace": "dv"} for name in ("aggregator-tls", "releases-tls")
    ]


@pytest.mark.parametrize(
    ("flags", "kinds"),
    [
        (("--site", "--no-create-namespace"), ["Secret", "Secret"]),
        (("--hospital", "north", "--create-namespace"), ["Namespace", "Secret"]),
    ],
)
def test_the_namespace_is_printed_on_request(authority, flags, kinds):
    items = printed("--authority", authority, "--namespace", "dv", *flags)["items"]
    assert [item["kind"] for item in items] == kinds


def test_where_a_file_is_missing_the_way_to_it_is_named(authority, tmp_path):
    with pytest.raises(UsageError, match=r"east\.key does not exist; .* datavector certs request --hospital east"):
        tls_secret(authority, "hospital", "east")
    with pytest.raises(UsageError, match=r"aggregator\.key does not exist; .* datavector certs init --output"):
        tls_secret(tmp_path, "aggregator")
    create_request(tmp_path, "east")
    with pytest.raises(UsageError, match=r"east\.crt does not exist; .* the aggregator's team sends it"):
        tls_secret(tmp_path, "hospital", "east")


def test_a_certificate_that_nobody_would_take_is_not_printed(authority, tmp_path):
    for name in ("ca.crt", "ca.key"):
        (tmp_path / name).write_bytes((authority / name).read_bytes())
    issue_hospital(tmp_path, "north", days=-1)
    with pytest.raises(CertificateError, match="expired on"):
        tls_secret(tmp_path, "north")


def test_a_secret_is_for_a_hospital_or_the_aggregator():
    for arguments in (
        [],
        ["--aggregator", "--hospital", "north"],
        ["--site", "--name", "tls"],
        ["--aggregator", "--create-namespace"],
    ):
        assert isinstance(CliRunner().invoke(app, ["certs", "secret", *arguments]).exception, UsageError)
