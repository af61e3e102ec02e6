from __future__ import annotations

import subprocess
from collections.abc import Callable, Iterator
from pathlib import Path

import numpy as np
import pytest

from datavector.labels import Classes
from datavector.pacs import listener as node
from datavector.pacs.settings import ArchiveSettings, Peer
from tests.datavector.pacs.pacs import Pacs
from tests.datavector.release.samples import CLASSES, release_of
from tests.dicom import write_dicom
from tests.integration.processes import free_port

Scan = Callable[..., list[Path]]


@pytest.fixture(scope="session")
def release(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """A release of a case-level model of up to 5 images; never changed."""
    return release_of(tmp_path_factory.mktemp("cases"), Classes(CLASSES, pictures=5))


@pytest.fixture
def scan(tmp_path: Path) -> Scan:
    """Writes a study of a patient with an umlaut, as a scanner does: three pictures unless `pictures` says more."""

    def write(study: str = "1.2.3", pictures: int = 3, **elements: object) -> list[Path]:
        random = np.random.default_rng(len(study))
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
                random.integers(0, 255, (40, 50), dtype=np.uint8),
                **{"SOPInstanceUID": f"{study}.1.{number}", "InstanceNumber": number, **header},
            )
            for number in range(1, pictures + 1)
        ]

    return write


@pytest.fixture
def archive() -> Iterator[Pacs]:
    pacs = Pacs(free_port())
    yield pacs
    pacs.close()


@pytest.fixture
def settings(archive: Pacs, tmp_path: Path) -> ArchiveSettings:
    return ArchiveSettings(
        folder=tmp_path / "node",
        results=Peer(title="PACS", address=f"127.0.0.1:{archive.port}"),
        senders={"PACS": "127.0.0.1"},
        listen=f"127.0.0.1:{free_port()}",
        quiet_seconds=0.2,
    )


@pytest.fixture
def pair(tmp_path: Path) -> tuple[Path, Path]:
    """A certificate for both sides, which has signed itself, and its key."""
    return self_signed(tmp_path / "node", "DNS:localhost,IP:127.0.0.1")


def self_signed(stem: Path, hosts: str) -> tuple[Path, Path]:
    certificate = stem.with_suffix(".crt")
    key = stem.with_suffix(".key")
    names = f"subjectAltName={hosts}"
    subprocess.run(
        ["openssl", "req", "-x509", "-newkey", "ec", "-pkeyopt", "ec_paramgen_curve:prime256v1", "-nodes", "-days", "2",
         "-subj", f"/CN={stem.name}", "-addext", names, "-keyout", key, "-out", certificate],
        check=True, capture_output=True,
    )  # fmt: skip
    return certificate, key


@pytest.fixture
def listener(settings: ArchiveSettings, monkeypatch: pytest.MonkeyPatch) -> ArchiveSettings:
    """Settings under which a study is complete only when the test lets time pass, and retries come at once."""
    monkeypatch.setattr(node, "POLL_SECONDS", 0.02)
    monkeypatch.setattr(node, "RETRY_SECONDS", 0.01)
    return settings.model_copy(update={"quiet_seconds": 3600.0})
