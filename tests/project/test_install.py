"""images/install.sh: the choice of torch build, and the use of a separate index for torch and torchvision."""

import os
import re
import subprocess
import sys
import zipfile
from http.server import SimpleHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from threading import Thread

import pytest

IMAGES = Path(__file__).parents[2] / "images"


def write_wheel(folder: Path, name: str, version: str, *requirements: str) -> None:
    """Write an empty wheel into a package's folder of an index."""
    folder.mkdir(parents=True)
    info = f"{name}-{version}.dist-info"
    with zipfile.ZipFile(folder / f"{name}-{version}-py3-none-any.whl", "w") as wheel:
        requires_dist = "".join(f"Requires-Dist: {requirement}\n" for requirement in requirements)
        wheel.writestr(f"{info}/METADATA", f"Metadata-Version: 2.1\nName: {name}\nVersion: {version}\n{requires_dist}")
        wheel.writestr(f"{info}/WHEEL", "Wheel-Version: 1.0\nRoot-Is-Purelib: true\nTag: py3-none-any\n")
        wheel.writestr(f"{info}/RECORD", "")


def test_torch_index_is_queried_only_for_torch_and_torchvision(tmp_path: Path):
    requested = set()

    class Index(SimpleHTTPRequestHandler):
        def log_message(self, *_: object) -> None:
            requested.add(self.path.split("/")[1])

    pinned = dict(re.findall(r"^(torch|torchvision)==(\S+)", (IMAGES / "requirements.txt").read_text(), re.MULTILINE))
    for name, version in pinned.items():
        cuda = ["nvidia-nvtx-cu12==12.6.77", "cuda-bindings<13"] if name == "torch" else []  # not the locked versions
        write_wheel(tmp_path / "index" / name, name, f"{version}+cu126", *cuda)
    with ThreadingHTTPServer(("127.0.0.1", 0), lambda *args: Index(*args, directory=tmp_path / "index")) as server:
        Thread(target=server.serve_forever, daemon=True).start()
        environment = {**os.environ, "TORCH_INDEX": f"http://127.0.0.1:{server.server_port}"}
        install = ["sh", IMAGES / "install.sh", tmp_path / "venv", "torch", "torchvision", "safetensors"]
        process = subprocess.run(install, env=environment, capture_output=True, text=True)
        server.shutdown()
    assert process.returncode == 0, process.stderr
    assert requested == {"torch", "torchvision"}
    installed = {path.name for path in (tmp_path / "venv").rglob("*.dist-info")}
    assert {f"{name}-{version}+cu126.dist-info" for name, version in pinned.items()} < installed
    assert any(name.startswith("safetensors") for name in installed)


@pytest.mark.parametrize(
    ("backend", "gpus", "build"),
    [
        ("auto", "", "cpu"),
        ("auto", "580.65.06, 7.0", "cu126"),  # a V100
        ("auto", "550.54.15, 8.6", "cu126"),
        ("auto", "580.65.06, 7.5", ""),
        ("auto", "590.10, 6.1\n590.10, 12.0", ""),  # the older GPU only drives a display
        ("auto", "570.10, 12.0", ""),  # only the default build supports this GPU, and it reports the outdated driver
        ("cu126", "580.65.06, 7.5", "cu126"),
        ("", "", ""),  # images are built without a visible GPU
    ],
)
def test_torch_build_matches_gpu_and_driver(tmp_path: Path, backend: str, gpus: str, build: str):
    """The fake index always fails, so the default build is installed unless another one was requested explicitly."""
    programs = {
        "uv": f'echo "$@" >> {tmp_path}/asked; case "$*" in *--torch-backend*) exit 2;; *freeze) echo idna==1;; esac',
        "uname": "echo Linux",
        "nvidia-smi": f"[ -n '{gpus}' ] && echo '{gpus}'",
    }
    for name, text in programs.items():
        (tmp_path / name).write_text(f"#!/bin/sh\n{text}\n")
        (tmp_path / name).chmod(0o755)
    (tmp_path / "install.sh").write_text((IMAGES / "install.sh").read_text())
    (tmp_path / "requirements.txt").write_text("idna==1\ntorch==2\ntorchvision==3\n")
    environment = {
        **os.environ,
        "TORCH_BACKEND": backend,
        "TORCH_INDEX": "",
        "UV_PROGRAM": str(tmp_path / "uv"),
        "PATH": f"{tmp_path}:{os.environ['PATH']}",
    }
    process = subprocess.run(["sh", tmp_path / "install.sh", tmp_path / "venv", "torch"], env=environment)
    uv_calls = (tmp_path / "asked").read_text()
    assert re.findall(r"--torch-backend (\S+) torch==2 torchvision==3", uv_calls) == [build] * bool(build)
    assert process.returncode == (backend == "cu126")
    assert ("--constraints" in uv_calls) == (backend != "cu126")


@pytest.mark.parametrize("exit_code", [0, 1])
def test_make_shows_installer_output_only_on_failure(tmp_path: Path, exit_code: int):
    (tmp_path / "images").mkdir()
    (tmp_path / "images" / "install.sh").write_text(f'mkdir -p "$1"; echo resolving; echo warned >&2; exit {exit_code}')
    (tmp_path / "images" / "requirements.txt").touch()
    (tmp_path / "pyproject.toml").touch()
    command = ["make", "--file", IMAGES.parent / "Makefile", f"PYTHON={sys.executable}", ".venv/.ready"]

    process = subprocess.run(command, cwd=tmp_path, env={"PATH": os.environ["PATH"]}, capture_output=True, text=True)

    has_failed = exit_code != 0
    assert (process.returncode != 0) == has_failed
    assert ("resolving\nwarned" in process.stdout + process.stderr) == has_failed
    assert (tmp_path / ".venv" / ".ready").exists() != has_failed
    assert (tmp_path / ".cache" / "install.log").read_text() == "resolving\nwarned\n"
