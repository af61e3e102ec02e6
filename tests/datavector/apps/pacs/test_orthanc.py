"""End-to-end test of `datavector serve --pacs` with Orthanc as the PACS, killed and restarted midway."""

import json
import shutil
import subprocess
import time
from collections.abc import Callable, Iterator
from pathlib import Path
from urllib.request import Request, urlopen

import pytest

from devcluster.ports import free_port
from tests.datavector.apps.pacs.conftest import WriteStudy
from tests.integration.processes import ROOT, Process

pytestmark = pytest.mark.skipif(not shutil.which("Orthanc"), reason="needs Orthanc")


class Orthanc:
    """An Orthanc server that has the DICOM listener configured as a modality."""

    def __init__(self, folder: Path, listener_port: int) -> None:
        self.http, self.dicom = free_port(), free_port()
        settings = {
            "StorageDirectory": str(folder / "db"), "IndexDirectory": str(folder / "db"), "HttpPort": self.http,
            "DicomPort": self.dicom, "RemoteAccessAllowed": False, "AuthenticationEnabled": False, "Plugins": [],
            "DicomModalities": {"datavector": ["DATAVECTOR", "127.0.0.1", listener_port]}, "StableAge": 1,
            "LuaScripts": [str(folder / "forward.lua")],
        }  # fmt: skip
        (folder / "orthanc.json").write_text(json.dumps(settings))
        page = (ROOT / "docs" / "pacs.md").read_text()
        (folder / "forward.lua").write_text(page.partition("```lua\n")[2].partition("```")[0])
        command = ["Orthanc", str(folder / "orthanc.json")]
        self.process = subprocess.Popen(command, stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL, cwd=folder)

    def request(self, path: str, body: bytes | None = None) -> object:
        with urlopen(Request(f"http://127.0.0.1:{self.http}/{path}", body), timeout=30) as response:
            return json.load(response)

    def series(self, study: str) -> list[str]:
        return sorted(entry["MainDicomTags"]["Modality"] for entry in self.request(f"studies/{study}/series"))


def wait_until(condition: Callable[[], object]) -> None:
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
def listener_port() -> int:
    return free_port()


@pytest.fixture
def orthanc(tmp_path: Path, listener_port: int) -> Iterator[Orthanc]:
    server = Orthanc(tmp_path, listener_port)
    yield server
    server.process.terminate()
    server.process.wait()


def test_orthanc_receives_one_result_after_server_is_killed_and_restarted(
    orthanc: Orthanc, listener_port: int, release: Path, write_study: WriteStudy, tmp_path: Path
):
    (tmp_path / "archive.toml").write_text(f"""
spool_dir = "node"
listen = "127.0.0.1:{listener_port}"
quiet_seconds = 1
senders = {{ORTHANC = "127.0.0.1"}}
results = {{ae_title = "ORTHANC", address = "127.0.0.1:{orthanc.dicom}"}}
""")
    command = ["serve", str(release), "--unsigned", "--listen=127.0.0.1:0", f"--pacs={tmp_path / 'archive.toml'}"]
    wait_until(lambda: orthanc.request("system"))
    server = Process(command, tmp_path / "first.log")
    server.wait_for("receiving studies as DATAVECTOR")
    for path in write_study(StudyDescription="MR Brain routine"):
        study = orthanc.request("instances", path.read_bytes())["ParentStudy"]
    wait_until(lambda: len(list((tmp_path / "node" / "waiting").rglob("*.dcm"))) == 3)
    wait_until(lambda: not list((tmp_path / "node" / "transfers").iterdir()))
    server.kill()
    server = Process(command, tmp_path / "second.log")
    try:
        wait_until(lambda: orthanc.series(study) == ["DX", "OT", "SR"])
        orthanc.request("modalities/datavector/store", study.encode())  # resend the study, now with its results
        wait_until(lambda: not list((tmp_path / "node" / "waiting").iterdir()))
        assert orthanc.series(study) == ["DX", "OT", "SR"]
    finally:
        assert server.terminate() == 0
