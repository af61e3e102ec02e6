"""Certificate renewal while the receiver runs, as with a mounted Kubernetes Secret."""

import shutil
import socket
import ssl
from datetime import timedelta
from pathlib import Path

import pytest

from agent.transport.client import Client
from agent.transport.connection import CertificateFiles
from aggregator.resources.common import utc_now
from datavector.errors import CertificateError
from datavector.pki.authority import init_authority, issue_aggregator, issue_hospital
from tests.integration.processes import until
from tests.peers.serving import Serving

SECRET = {"tls.crt": "aggregator.crt", "tls.key": "aggregator.key", "ca.crt": "ca.crt"}


class SecretMount:
    """A mounted Secret: its files link through `..data`, which an update replaces atomically."""

    def __init__(self, folder: Path) -> None:
        self.folder = folder
        self._count = 0
        folder.mkdir()
        for name in SECRET:
            (folder / name).symlink_to(f"..data/{name}")

    def update(self, ca_folder: Path, **overrides: Path) -> None:
        """Mount the aggregator's files from a CA's folder, except for those in `overrides`."""
        self._count += 1
        version = self.folder / f"..{self._count}"
        version.mkdir()
        for name, file in SECRET.items():
            shutil.copy(overrides.get(name.removeprefix("tls."), ca_folder / file), version / name)
        new_link = self.folder / "..data_tmp"
        new_link.symlink_to(version.name)
        new_link.replace(self.folder / "..data")


@pytest.fixture
def old_ca(tmp_path):
    return make_authority(tmp_path / "old")


@pytest.fixture
def new_ca(tmp_path):
    return make_authority(tmp_path / "new")


@pytest.fixture
def mount(tmp_path, old_ca):
    secret = SecretMount(tmp_path / "tls")
    secret.update(old_ca)
    return secret


@pytest.fixture
def receiver(mount, start_receiver, small_base) -> Serving:
    files = {"certificate": mount.folder / "tls.crt", "key": mount.folder / "tls.key", "ca": mount.folder / "ca.crt"}
    return start_receiver(small_base, **files)


def make_authority(folder: Path) -> Path:
    init_authority(folder)
    issue_aggregator(folder, server_names=["localhost"])
    issue_hospital(folder, "north")
    return folder


def authenticated_as(receiver: Serving, ca_folder: Path, *, trusting: Path | None = None) -> str:
    """Connect with north's certificate from this CA, and return the hospital that the receiver identifies."""
    ca = (trusting or ca_folder) / "ca.crt"
    with Client(
        receiver.address, CertificateFiles(ca_folder / "north.crt", ca_folder / "north.key", ca), patience_seconds=0
    ) as client:
        return client.describe().hospital


def server_certificate(receiver: Serving, ca_folder: Path) -> bytes:
    """Return the certificate that the receiver presents, as DER."""
    context = ssl.create_default_context(cafile=str(ca_folder / "ca.crt"))
    context.set_alpn_protocols(["h2"])
    host, port = receiver.address.split(":")
    with socket.create_connection((host, int(port))) as plain:
        return context.wrap_socket(plain, server_hostname=host).getpeercert(binary_form=True) or b""


def der(certificate: Path) -> bytes:
    return ssl.PEM_cert_to_DER_cert(certificate.read_text())


def test_renewed_certificate_is_presented_without_restart(receiver, mount, old_ca):
    before = der(old_ca / "aggregator.crt")
    assert server_certificate(receiver, old_ca) == before
    issue_aggregator(old_ca, server_names=["localhost"])
    assert server_certificate(receiver, old_ca) == before
    mount.update(old_ca)
    assert server_certificate(receiver, old_ca) == der(old_ca / "aggregator.crt") != before
    assert authenticated_as(receiver, old_ca) == "north"


@pytest.fixture
def ca_bundle(tmp_path, old_ca, new_ca) -> Path:
    """A folder whose `ca.crt` has the certificates of both CAs."""
    folder = tmp_path / "both"
    folder.mkdir()
    (folder / "ca.crt").write_bytes((old_ca / "ca.crt").read_bytes() + (new_ca / "ca.crt").read_bytes())
    return folder


def test_hospital_of_removed_ca_is_rejected(receiver, mount, old_ca, new_ca, ca_bundle):
    assert authenticated_as(receiver, old_ca) == "north"
    mount.update(new_ca)
    with pytest.raises(CertificateError, match="rejects this hospital's certificate"):
        authenticated_as(receiver, old_ca, trusting=ca_bundle)
    assert authenticated_as(receiver, new_ca) == "north"


def test_hospitals_of_both_cas_are_accepted_during_ca_rotation(receiver, mount, old_ca, new_ca, ca_bundle):
    mount.update(new_ca, **{"ca.crt": ca_bundle / "ca.crt"})
    assert authenticated_as(receiver, old_ca, trusting=ca_bundle) == authenticated_as(receiver, new_ca) == "north"


def test_ca_is_rotated_in_its_own_folder(receiver, mount, old_ca, new_ca, ca_bundle):
    """The hospital connects after each step of docs/certificates.md#rotate-the-ca that concerns TLS."""
    for step in (
        lambda: shutil.copy(ca_bundle / "ca.crt", old_ca),
        lambda: shutil.copy(new_ca / "ca.key", old_ca),
        lambda: issue_aggregator(old_ca, server_names=["localhost"]),
        lambda: issue_hospital(old_ca, "north"),
        lambda: shutil.copy(new_ca / "ca.crt", old_ca),
    ):
        step()
        mount.update(old_ca)
        assert authenticated_as(receiver, old_ca) == "north"


def invalid_files(kind: str, old_ca: Path, new_ca: Path, folder: Path) -> dict[str, Path]:
    """Return an unusable certificate (crt) or key for the Secret."""
    if kind == "half":
        return {"key": new_ca / "aggregator.key"}
    if kind == "garbled":
        (folder / "garbled").write_text("-----BEGIN CERTIFICATE-----\n")
        return {"crt": folder / "garbled"}
    if kind == "expired":
        issue_aggregator(old_ca, server_names=["localhost"], days=-1)
        return {}
    if kind == "a hospital's":
        return {"crt": old_ca / "north.crt", "key": old_ca / "north.key"}
    other = folder / "other"
    init_authority(other, trust_domain="other.example")
    issue_aggregator(other, server_names=["localhost"])
    return {"crt": other / "aggregator.crt", "key": other / "aggregator.key"}


@pytest.mark.parametrize(
    ("kind", "reason"),
    [
        ("half", "is not the key of"),
        ("garbled", "holds no readable certificate"),
        ("expired", "expired on"),
        ("a hospital's", "is the certificate of spiffe://datavector.local/hospital/north"),
        ("another authority's", "was issued by"),
    ],
)
def test_invalid_renewal_is_logged_once_and_previous_certificate_stays_in_use(
    receiver, mount, old_ca, new_ca, tmp_path, caplog, kind, reason
):
    before = der(old_ca / "aggregator.crt")
    overrides = invalid_files(kind, old_ca, new_ca, tmp_path)
    mount.update(old_ca)
    if overrides:
        mount.update(old_ca, **overrides)
    for _ in range(3):
        assert server_certificate(receiver, old_ca) == before
        assert authenticated_as(receiver, old_ca) == "north"
    errors = [record.getMessage() for record in caplog.records if record.levelname == "ERROR"]
    assert len(errors) == 1
    assert reason in errors[0]
    assert "the previous ones stay in use" in errors[0]
    issue_aggregator(old_ca, server_names=["localhost"])
    mount.update(old_ca)
    assert server_certificate(receiver, old_ca) == der(old_ca / "aggregator.crt")


def test_renewal_from_another_trust_domain_is_ignored(receiver, mount, old_ca, tmp_path, caplog):
    other = tmp_path / "other"
    init_authority(other, trust_domain="other.example")
    issue_aggregator(other, server_names=["localhost"])
    before = der(old_ca / "aggregator.crt")
    mount.update(other)
    assert server_certificate(receiver, old_ca) == before
    assert "belongs to the trust domain 'other.example'" in caplog.text


def test_missing_certificate_files_do_not_affect_new_connections(receiver, mount, old_ca, caplog):
    (mount.folder / "..data").unlink()
    assert authenticated_as(receiver, old_ca) == authenticated_as(receiver, old_ca) == "north"
    assert caplog.text.count("cannot be read") == 1


def test_expiring_certificate_is_reported_in_log_and_metric(start_receiver, small_base, old_ca, caplog):
    certificate = issue_aggregator(old_ca, server_names=["localhost"], days=13.5)
    receiver = start_receiver(
        small_base, certificate=certificate, key=certificate.with_suffix(".key"), ca=old_ca / "ca.crt"
    )
    until(lambda: f"{certificate} expires in " in caplog.text, "the warning")
    registry = receiver.receiver.metrics.registry
    value = registry.get_sample_value("datavector_certificate_expiry_timestamp_seconds")
    assert value == pytest.approx((utc_now() + timedelta(days=13.5)).timestamp(), abs=60)
    issue_aggregator(old_ca, server_names=["localhost"])
    assert authenticated_as(receiver, old_ca) == "north"
    value = registry.get_sample_value("datavector_certificate_expiry_timestamp_seconds")
    assert value == pytest.approx((utc_now() + timedelta(days=365)).timestamp(), abs=60)
