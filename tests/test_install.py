"""images/install.sh: another index for torch is asked for torch and torchvision, and for nothing else."""

from __future__ import annotations

import os
import re
import subprocess
import sys
import zipfile
from http.server import SimpleHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from threading import Thread

import pytest

IMAGES = Path(__file__).parent.parent / "images"


def write_wheel(folder: Path, name: str, version: str, *needs: str) -> None:
    """An empty package, where an index has it."""
    folder.mkdir(parents=True)
    info = f"{name}-{version}.dist-info"
    with zipfile.ZipFile(folder / f"{name}-{version}-py3-none-any.whl", "w") as wheel:
        needed = "".join(f"Requires-Dist: {each}\n" for each in needs)
        wheel.writestr(f"{info}/METADATA", f"Metadata-Version: 2.1\nName: {name}\nVersion: {version}\n{needed}")
        wheel.writestr(f"{info}/WHEEL", "Wheel-Version: 1.0\nRoot-Is-Purelib: true\nTag: py3-none-any\n")
        wheel.writestr(f"{info}/RECORD", "")


@pytest.mark.slow
def test_another_index_for_torch_is_asked_for_nothing_else(tmp_path: Path):
    asked = set()

    class Index(SimpleHTTPRequestHandler):
        def log_message(self, *_: object) -> None:
            asked.add(self.path.split("/")[1])

    pinned = dict(re.findall(r"^(torch|torchvision)==(\S+)", (IMAGES / "requirements.txt").read_text(), re.MULTILINE))
    for name, version in pinned.items():
        cuda = ["nvidia-nvtx-cu12==12.6.77", "cuda-bindings<13"] if name == "torch" else []  # not those of the lock
        write_wheel(tmp_path / "index" / name, name, f"{version}+cu126", *cuda)
    with ThreadingHTTPServer(("127.0.0.1", 0), lambda *given: Index(*given, directory=tmp_path / "index")) as server:
        Thread(target=server.serve_forever, daemon=True).start()
        environment = {**os.environ, "TORCH_INDEX": f"http://127.0.0.1:{server.server_port}"}
        install = ["sh", IMAGES / "install.sh", tmp_path / "venv", "torch", "torchvision", "safetensors"]
        done = subprocess.run(install, env=environment, capture_output=True, text=True)
        server.shutdown()
    assert done.returncode == 0, done.stderr
    assert asked == {"torch", "torchvision"}
    installed = {path.name for path in (tmp_path / "venv").rglob("*.dist-info")}
    assert {f"{name}-{version}+cu126.dist-info" for name, version in pinned.items()} < installed
    assert any(name.startswith("safetensors") for name in installed)


@pytest.mark.parametrize(
    ("wanted", "card", "build"),
    [
        ("auto", "", "cpu"),
        ("auto", "580.65.06, 7.0", "cu126"),  # a V100
        ("auto", "550.54.15, 8.6", "cu126"),
        ("auto", "580.65.06, 7.5", ""),
        ("auto", "590.10, 6.1\n590.10, 12.0", ""),  # the older one only has a screen
        ("auto", "570.10, 12.0", ""),  # only the usual build has code for it, and says that the driver is too old
        ("cu126", "580.65.06, 7.5", "cu126"),
        ("", "", ""),  # images are built where no GPU is seen
    ],
)
def test_the_build_of_torch_suits_the_machine(tmp_path: Path, wanted: str, card: str, build: str):
    """No index answers here, so the usual build is installed unless another one was demanded."""
    programs = {
        "uv": f'echo "$@" >> {tmp_path}/asked; case "$*" in *--torch-backend*) exit 2;; *freeze) echo idna==1;; esac',
        "nvidia-smi": f"[ -n '{card}' ] && echo '{card}'",
    }
    for name, text in programs.items():
        (tmp_path / name).write_text(f"#!/bin/sh\n{text}\n")
        (tmp_path / name).chmod(0o755)
    (tmp_path / "install.sh").write_text((IMAGES / "install.sh").read_text())
    (tmp_path / "requirements.txt").write_text("idna==1\ntorch==2\ntorchvision==3\n")
    environment = {
        **os.environ,
        "TORCH_BACKEND": wanted,
        "TORCH_INDEX": "",
        "UV_PROGRAM": str(tmp_path / "uv"),
        "PATH": f"{tmp_path}:{os.environ['PATH']}",
    }
    done = subprocess.run(["sh", tmp_path / "install.sh", tmp_path / "venv", "torch"], env=environment)
    asked = (tmp_path / "asked").read_text()
    assert re.findall(r"--torch-backend (\S+) torch==2 torchvision==3", asked) == [build] * bool(build)
    assert done.returncode == (wanted == "cu126")
    assert ("--constraints" in asked) == (wanted != "cu126")


@pytest.mark.parametrize("exit_code", [0, 1])
def test_make_shows_the_installers_output_only_if_it_fails(tmp_path: Path, exit_code: int):
    (tmp_path / "images").mkdir()
    (tmp_path / "images" / "install.sh").write_text(f'mkdir "$1"; echo resolving; echo warned >&2; exit {exit_code}')
    (tmp_path / "images" / "requirements.txt").touch()
    (tmp_path / "pyproject.toml").touch()
    command = ["make", "--file", IMAGES.parent / "Makefile", f"PYTHON={sys.executable}", ".venv/.ready"]

    process = subprocess.run(command, cwd=tmp_path, env={"PATH": os.environ["PATH"]}, capture_output=True, text=True)

    has_failed = exit_code != 0
    assert (process.returncode != 0) == has_failed
    assert ("resolving\nwarned" in process.stdout + process.stderr) == has_failed
    assert (tmp_path / ".venv" / ".ready").exists() != has_failed
    assert (tmp_path / ".cache" / "install.log").read_text() == "resolving\nwarned\n"
