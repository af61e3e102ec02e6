"""The built-in CA, and the validation of credentials before connecting."""

import time
from datetime import UTC, datetime, timedelta

import pytest
from cryptography import x509
from cryptography.hazmat.primitives import hashes
from cryptography.hazmat.primitives.serialization import Encoding

from datavector.errors import CertificateError, UsageError
from datavector.pki.authority import (
    CERTIFICATE_VALIDITY_DAYS,
    init_authority,
    issue,
    issue_aggregator,
    issue_hospital,
    issue_releases,
)
from datavector.pki.certificate import (
    READER,
    Identity,
    days_until,
    expiry_timestamp,
    load_certificates,
    load_key,
    parse_certificate,
    read_credentials,
)


@pytest.fixture(scope="module")
def ca_folder(tmp_path_factory):
    folder = tmp_path_factory.mktemp("authority")
    init_authority(folder, trust_domain="trial.example")
    issue_hospital(folder, "north", days=90)
    issue_aggregator(folder, server_names=["merge.example", "10.0.0.7"])
    return folder


def credentials_report(ca_folder, name="north", **overrides):
    paths = {"certificate": ca_folder / f"{name}.crt", "key": ca_folder / f"{name}.key", "ca": ca_folder / "ca.crt"}
    now = overrides.pop("now", None)
    return read_credentials(**{**paths, **overrides}, now=now).report


def test_hospital_certificate_has_spiffe_identity_in_trust_domain(ca_folder):
    identity = parse_certificate((ca_folder / "north.crt").read_bytes()).identity
    assert identity == Identity("trial.example", "hospital", "north")
    assert identity.uri == "spiffe://trial.example/hospital/north"


def test_aggregator_certificate_has_aggregator_identity(ca_folder):
    assert parse_certificate((ca_folder / "aggregator.crt").read_bytes()).identity == Identity(
        "trial.example", "aggregator"
    )


def test_valid_certificate_reports_hospital_and_days_left(ca_folder):
    report = credentials_report(ca_folder)
    assert report.hospital == "north"
    assert report.days_left() == 89


def reissue_ca(ca_folder, days):
    """Return a PEM certificate of the same CA that expires in `days` days."""
    old = load_certificates(ca_folder / "ca.crt")[0]
    key = load_key(ca_folder / "ca.key")
    now = datetime.now(UTC)
    builder = x509.CertificateBuilder(old.subject, old.subject, old.public_key(), 7, now, now + timedelta(days=days))
    for extension in old.extensions:
        builder = builder.add_extension(extension.value, extension.critical)
    return builder.sign(key, hashes.SHA256()).public_bytes(Encoding.PEM)


def test_credentials_expire_no_later_than_ca_certificate(ca_folder, tmp_path):
    paths = (ca_folder / "north.crt", ca_folder / "north.key")
    ca = tmp_path / "ca.crt"
    ca.write_bytes(reissue_ca(ca_folder, 3.5))
    credentials = read_credentials(*paths, ca)
    assert (days_until(credentials.expires_at), credentials.report.days_left()) == (3, 89)
    assert credentials.expiry_warning().startswith(f"{ca} expires in 3 days, on ")
    with pytest.raises(CertificateError, match=r"ca\.crt expired on .*; replace it with the CA's new certificate"):
        read_credentials(*paths, ca, now=datetime.now(UTC) + timedelta(days=4))
    ca.write_bytes(ca.read_bytes() + reissue_ca(ca_folder, 50))  # during CA rotation, the file has both
    credentials = read_credentials(*paths, ca)
    assert (days_until(credentials.expires_at), credentials.expiry_warning()) == (49, "")


def test_private_keys_have_mode_0600(ca_folder):
    assert {path.stat().st_mode & 0o777 for path in ca_folder.glob("*.key")} == {0o600}


@pytest.mark.parametrize("name", ["", "-north", "North", "no/rth", "..", "a" * 64, "ca", "aggregator", "releases"])
def test_invalid_or_reserved_hospital_name_is_rejected(ca_folder, name):
    with pytest.raises(UsageError):
        issue_hospital(ca_folder, name)


def test_reader_certificate_cannot_overwrite_hospital_certificate(ca_folder):
    issue(ca_folder, READER, "serving", days=CERTIFICATE_VALIDITY_DAYS)
    assert (
        parse_certificate((ca_folder / "serving.crt").read_bytes()).identity.uri
        == "spiffe://trial.example/reader/serving"
    )
    with pytest.raises(UsageError, match=r"north\.crt is the certificate of .*/hospital/north; choose another name"):
        issue(ca_folder, READER, "north", days=CERTIFICATE_VALIDITY_DAYS)


def test_init_does_not_overwrite_existing_ca(ca_folder):
    with pytest.raises(UsageError, match="already contains a CA"):
        init_authority(ca_folder)


def test_issuing_without_ca_raises_certificate_error(tmp_path):
    with pytest.raises(CertificateError, match=r"ca\.crt cannot be read"):
        issue_hospital(tmp_path, "north")


def test_expired_certificate_error_gives_expiry_date_and_local_time(ca_folder):
    now = datetime.now(UTC) + timedelta(days=91)
    with pytest.raises(CertificateError, match=rf"expired on \d{{4}}-.*from.*new certificate.*clock, if {now:%Y-%m}"):
        credentials_report(ca_folder, now=now)


def test_not_yet_valid_certificate_error_suggests_checking_clock(ca_folder):
    now = datetime.now(UTC) - timedelta(days=1)
    with pytest.raises(CertificateError, match=rf"valid only from.*until.*clock, if {now:%Y-%m-%d}"):
        credentials_report(ca_folder, now=now)


def test_certificate_from_other_ca_is_rejected(ca_folder, tmp_path):
    init_authority(tmp_path, trust_domain="trial.example")
    with pytest.raises(CertificateError, match="not the CA in"):
        credentials_report(ca_folder, ca=tmp_path / "ca.crt")


def test_mismatched_private_key_is_rejected(ca_folder):
    with pytest.raises(CertificateError, match="is not the key of"):
        credentials_report(ca_folder, key=ca_folder / "aggregator.key")


@pytest.mark.parametrize("part", ["certificate", "key", "ca"])
def test_missing_or_invalid_pem_file_is_rejected(ca_folder, tmp_path, part):
    with pytest.raises(CertificateError, match="cannot be read"):
        credentials_report(ca_folder, **{part: tmp_path / "absent.pem"})
    (tmp_path / "garbage.pem").write_text("garbage")
    with pytest.raises(CertificateError, match=r"garbage\.pem holds no readable"):
        credentials_report(ca_folder, **{part: tmp_path / "garbage.pem"})


def test_certificate_without_uri_san_is_rejected(ca_folder):
    with pytest.raises(CertificateError, match="URI SAN"):
        parse_certificate((ca_folder / "ca.crt").read_bytes())


def test_signing_certificate_expires_with_its_ca(tmp_path, monkeypatch):
    monkeypatch.setattr("datavector.pki.authority.CA_VALIDITY_DAYS", 10)
    init_authority(tmp_path)
    days = (expiry_timestamp(issue_releases(tmp_path, days=100)) - time.time()) / 86_400
    assert round(days) == 10


def test_new_ca_in_the_bundle_does_not_hide_the_old_ones_expiry(tmp_path, monkeypatch):
    new_ca = init_authority(tmp_path / "new")
    monkeypatch.setattr("datavector.pki.authority.CA_VALIDITY_DAYS", 10)
    bundle = init_authority(tmp_path)
    certificate = issue_releases(tmp_path, days=100)
    before = expiry_timestamp(certificate)
    bundle.write_bytes(bundle.read_bytes() + new_ca.read_bytes())
    assert expiry_timestamp(certificate) == before


def test_key_of_another_ca_replaces_no_certificate(tmp_path):
    init_authority(tmp_path)
    before = issue_hospital(tmp_path, "north").read_bytes()
    init_authority(tmp_path / "other").with_suffix(".key").replace(tmp_path / "ca.key")
    with pytest.raises(CertificateError, match="is not the key of any certificate in"):
        issue_hospital(tmp_path, "north")
    assert (tmp_path / "north.crt").read_bytes() == before
