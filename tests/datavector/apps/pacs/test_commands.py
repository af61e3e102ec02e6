"""DICOM results from the command line and over HTTP."""

import json
from email.parser import BytesParser
from io import BytesIO
from pathlib import Path
from urllib.error import HTTPError
from urllib.request import Request, urlopen

import pytest
from pydicom import dcmread

from tests.datavector.apps.pacs.conftest import WriteStudy
from tests.datavector.apps.serving.conftest import serving
from tests.integration.processes import Process


def run(*arguments: str | Path, log: Path) -> list[str]:
    return Process([*map(str, arguments)], log).succeed().splitlines()


def test_predict_dicom_writes_two_objects_per_study_and_results_lists_them(
    release: Path, write_study: WriteStudy, tmp_path: Path
):
    folders = [write_study(study)[0].parent for study in ("1.2.3", "1.2.4")]
    run("predict", release, *folders, "--unsigned", "--dicom", tmp_path / "out", log=tmp_path / "predict.log")
    datasets = [dcmread(path) for path in sorted((tmp_path / "out").glob("*.dcm"))]
    assert [(entry.StudyInstanceUID, entry.Modality) for entry in datasets] == [
        ("1.2.3", "OT"), ("1.2.3", "SR"), ("1.2.4", "OT"), ("1.2.4", "SR"),
    ]  # fmt: skip
    records = [json.loads(line) for line in run("results", tmp_path / "out", log=tmp_path / "results.log")]
    assert [entry["study"] for entry in records] == ["1.2.3", "1.2.4"]
    version = f"--version={records[0]['version']}x"
    assert run("results", tmp_path / "out", version, log=tmp_path / "other.log") == []


def test_http_predict_returns_dicom_when_client_accepts_it(release: Path, write_study: WriteStudy, tmp_path: Path):
    path = write_study()[0]
    with serving(release) as server:
        headers = {"Accept": 'multipart/related; type="application/dicom"'}
        with urlopen(Request(f"{server.url}/api/v1/predict", path.read_bytes(), headers), timeout=60) as response:
            message = f"Content-Type: {response.headers['Content-Type']}\r\n\r\n".encode() + response.read()
        parts = [
            dcmread(BytesIO(part.get_payload(decode=True))) for part in BytesParser().parsebytes(message).get_payload()
        ]
        assert [(part.StudyInstanceUID, part.Modality) for part in parts] == [("1.2.3", "SR"), ("1.2.3", "OT")]
        with pytest.raises(HTTPError) as error:
            urlopen(Request(f"{server.url}/api/v1/predict", png_bytes(tmp_path), headers), timeout=60)
        assert "does not say to which DICOM study it belongs" in json.load(error.value)["error"]


def png_bytes(folder: Path) -> bytes:
    from PIL import Image

    Image.new("RGB", (40, 30), "white").save(folder / "white.png")
    return (folder / "white.png").read_bytes()
