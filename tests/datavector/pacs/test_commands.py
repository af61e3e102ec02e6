"""Answers as DICOM from the command line, and over HTTP."""

from __future__ import annotations

import json
from email.parser import BytesParser
from io import BytesIO
from pathlib import Path
from urllib.error import HTTPError
from urllib.request import Request, urlopen

import pytest
from pydicom import dcmread

from tests.datavector.pacs.conftest import Scan
from tests.datavector.serving.conftest import serving
from tests.integration.processes import Process

pytestmark = pytest.mark.slow


def run(*arguments: str | Path, log: Path) -> list[str]:
    return Process([*map(str, arguments)], log).succeed().splitlines()


def test_predict_writes_two_files_for_each_study_and_a_list(release: Path, scan: Scan, tmp_path: Path):
    folders = [scan(study)[0].parent for study in ("1.2.3", "1.2.4")]
    run("predict", release, *folders, "--unsigned", "--dicom", tmp_path / "out", log=tmp_path / "predict.log")
    found = [dcmread(path) for path in sorted((tmp_path / "out").glob("*.dcm"))]
    assert [(each.StudyInstanceUID, each.Modality) for each in found] == [
        ("1.2.3", "OT"), ("1.2.3", "SR"), ("1.2.4", "OT"), ("1.2.4", "SR"),
    ]  # fmt: skip
    listed = [json.loads(line) for line in run("results", tmp_path / "out", log=tmp_path / "results.log")]
    assert [each["study"] for each in listed] == ["1.2.3", "1.2.4"]
    version = f"--version={listed[0]['version']}x"
    assert run("results", tmp_path / "out", version, log=tmp_path / "other.log") == []


def test_over_http_the_answer_comes_as_dicom_where_a_client_wants_that(release: Path, scan: Scan, tmp_path: Path):
    path = scan()[0]
    with serving(release) as server:
        wanted = {"Accept": 'multipart/related; type="application/dicom"'}
        with urlopen(Request(f"{server.url}/predict", path.read_bytes(), wanted), timeout=60) as answer:
            whole = f"Content-Type: {answer.headers['Content-Type']}\r\n\r\n".encode() + answer.read()
        parts = [
            dcmread(BytesIO(part.get_payload(decode=True))) for part in BytesParser().parsebytes(whole).get_payload()
        ]
        assert [(part.StudyInstanceUID, part.Modality) for part in parts] == [("1.2.3", "SR"), ("1.2.3", "OT")]
        with pytest.raises(HTTPError) as refused:
            urlopen(Request(f"{server.url}/predict", png(tmp_path), wanted), timeout=60)
        assert "does not say to which DICOM study it belongs" in json.load(refused.value)["error"]


def png(folder: Path) -> bytes:
    from PIL import Image

    Image.new("RGB", (40, 30), "white").save(folder / "white.png")
    return (folder / "white.png").read_bytes()
