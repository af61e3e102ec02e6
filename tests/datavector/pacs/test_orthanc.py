"""The whole way with an archive of others: `datavector serve --archive` beside Orthanc, killed in the middle."""

from __future__ import annotations

import json
import shutil
import subprocess
import time
from collections.abc import Callable, Iterator
from pathlib import Path
from urllib.request import Request, urlopen

import pytest

from tests.datavector.pacs.conftest import Scan
from tests.integration.processes import ROOT, Process, free_port

pytestmark = [pytest.mark.slow, pytest.mark.skipif(not shutil.which("Orthanc"), reason="needs Orthanc")]


class Orthanc:
    """An Orthanc that knows the node."""

    def __init__(self, folder: Path, node: int) -> None:
        self.http, self.dicom = free_port(), free_port()
        settings = {
            "StorageDirectory": str(folder / "db"), "IndexDirectory": str(folder / "db"), "HttpPort": self.http,
            "DicomPort": self.dicom, "RemoteAccessAllowed": False, "AuthenticationEnabled": False, "Plugins": [],
            "DicomModalities": {"datavector": ["DATAVECTOR", "127.0.0.1", node]}, "StableAge": 1,
            "LuaScripts": [str(folder / "forward.lua")],
        }  # fmt: skip
        (folder / "orthanc.json").write_text(json.dumps(settings))
        page = (ROOT / "docs" / "pacs.md").read_text()
        (folder / "forward.lua").write_text(page.partition("```lua\n")[2].partition("```")[0])
        command = ["Orthanc", str(folder / "orthanc.json")]
        self.process = subprocess.Popen(command, stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL, cwd=folder)

    def ask(self, path: str, body: bytes | None = None) -> object:
        with urlopen(Request(f"http://127.0.0.1:{self.http}/{path}", body), timeout=30) as answer:
            return json.load(answer)

    def series(self, study: str) -> list[str]:
        return sorted(each["MainDicomTags"]["Modality"] for each in self.ask(f"studies/{study}/series"))


def until(condition: Callable[[], object]) -> None:
    deadline = time.monotonic() + 50
    while True:
        try:
            if condition():
                return
        except OSError:
            pass  # it has not started yet
        assert time.monotonic() < deadline
        time.sleep(0.1)


@pytest.fixture
def node() -> int:
    return free_port()


@pytest.fixture
def orthanc(tmp_path: Path, node: int) -> Iterator[Orthanc]:
    found = Orthanc(tmp_path, node)
    yield found
    found.process.terminate()
    found.process.wait()


def test_a_study_of_orthanc_has_its_answer_a_moment_later_also_after_a_kill(
    orthanc: Orthanc, node: int, release: Path, scan: Scan, tmp_path: Path
):
    (tmp_path / "archive.toml").write_text(f"""
folder = "node"
listen = "127.0.0.1:{node}"
quiet_seconds = 1
senders = {{ORTHANC = "127.0.0.1"}}
results = {{title = "ORTHANC", address = "127.0.0.1:{orthanc.dicom}"}}
""")
    command = ["serve", str(release), "--unsigned", "--listen=127.0.0.1:0", f"--archive={tmp_path / 'archive.toml'}"]
    until(lambda: orthanc.ask("system"))
    server = Process(command, tmp_path / "first.log")
    server.wait_for("receiving studies as DATAVECTOR")
    for path in scan(StudyDescription="MR Brain routine"):
        study = orthanc.ask("instances", path.read_bytes())["ParentStudy"]
    until(lambda: len(list((tmp_path / "node" / "waiting").rglob("*.dcm"))) == 3)
    until(lambda: not list((tmp_path / "node" / "transfers").iterdir()))
    server.kill()
    server = Process(command, tmp_path / "second.log")
    try:
        until(lambda: orthanc.series(study) == ["DX", "OT", "SR"])
        orthanc.ask("modalities/datavector/store", study.encode())  # with the answers, as its rules forward what is new
        until(lambda: not list((tmp_path / "node" / "waiting").iterdir()))
        assert orthanc.series(study) == ["DX", "OT", "SR"]
    finally:
        assert server.terminate() == 0
