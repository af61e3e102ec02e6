from collections.abc import Callable, Iterator
from ipaddress import ip_address
from pathlib import Path

import numpy as np
import pytest
from cryptography import x509
from cryptography.hazmat.primitives.asymmetric import ec

from datavector.apps.pacs import listener as listener_module
from datavector.apps.pacs.settings import ArchiveSettings, Peer
from datavector.labels import Classes
from devcluster.ports import free_port
from tests.datavector.apps.pacs.pacs import Pacs
from tests.datavector.pki.foreign_certificates import write_certificate
from tests.datavector.release.samples import CLASSES, release_of
from tests.files.dicom import write_dicom

WriteStudy = Callable[..., list[Path]]


@pytest.fixture(scope="session")
def release(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """A release of a case-level model of up to 5 images; never changed."""
    return release_of(tmp_path_factory.mktemp("cases"), Classes(CLASSES, max_images=5))


@pytest.fixture
def write_study(tmp_path: Path) -> WriteStudy:
    """Return a function that writes a DICOM study, three images by default, with a non-ASCII patient name."""

    def write(study: str = "1.2.3", image_count: int = 3, **elements: object) -> list[Path]:
        rng = np.random.default_rng(len(study))
        header = {
            "PatientName": "Müller^Jörg",
            "SpecificCharacterSet": "ISO_IR 100",
            "PatientID": "P7",
            "Modality": "DX",
        }
        header |= {"StudyInstanceUID": study, "SeriesInstanceUID": f"{study}.1", "SeriesNumber": 4} | elements
        return [
            write_dicom(
                tmp_path / study / f"{number}.dcm",
                rng.integers(0, 255, (40, 50), dtype=np.uint8),
                **{"SOPInstanceUID": f"{study}.1.{number}", "InstanceNumber": number, **header},
            )
            for number in range(1, image_count + 1)
        ]

    return write


@pytest.fixture
def pacs() -> Iterator[Pacs]:
    server = Pacs(free_port())
    yield server
    server.close()


@pytest.fixture
def settings(pacs: Pacs, tmp_path: Path) -> ArchiveSettings:
    return ArchiveSettings(
        spool_dir=tmp_path / "node",
        results=Peer(ae_title="PACS", address=f"127.0.0.1:{pacs.port}"),
        senders={"PACS": "127.0.0.1"},
        listen=f"127.0.0.1:{free_port()}",
        quiet_seconds=0.2,
    )


@pytest.fixture
def tls_pair(tmp_path: Path) -> tuple[Path, Path]:
    """A self-signed certificate and its key, used by both peers."""
    return self_signed(tmp_path / "node", "DNS:localhost,IP:127.0.0.1")


def self_signed(stem: Path, hosts: str) -> tuple[Path, Path]:
    entries = [host.split(":") for host in hosts.split(",")]
    names = [x509.DNSName(name) if kind == "DNS" else x509.IPAddress(ip_address(name)) for kind, name in entries]
    return write_certificate(stem, ec.generate_private_key(ec.SECP256R1()), names)


@pytest.fixture
def listener_settings(settings: ArchiveSettings, monkeypatch: pytest.MonkeyPatch) -> ArchiveSettings:
    """Settings under which a study completes only when the test expires the quiet period, with fast retries."""
    monkeypatch.setattr(listener_module, "POLL_SECONDS", 0.02)
    monkeypatch.setattr(listener_module, "RETRY_SECONDS", 0.01)
    return settings.model_copy(update={"quiet_seconds": 3600.0})
