"""Python subprocesses must not import modules from the user's working directory."""

import asyncio
import re
import subprocess
import sys
from pathlib import Path

import pytest

from aggregator.embedded.jobs import run_job
from datavector.commands.main import command_line
from datavector.utils.child_python import python_module
from datavector.utils.log import PACKAGES

ROOT = Path(__file__).parents[3]


@pytest.fixture
def import_marker(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """Put shadowing modules in the working directory, and return the file that they create if imported."""
    for name in ("aggregator", "agent", "typer", "argparse"):
        (tmp_path / f"{name}.py").write_text("open('imported', 'w').close(); raise SystemExit(9)")
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("PYTHONPATH", str(ROOT))
    return tmp_path / "imported"


def test_merge_job_does_not_import_from_working_directory(import_marker: Path):
    failure = asyncio.run(run_job(import_marker.with_name("store"), "brain-1"))
    assert not import_marker.exists()
    assert "store" in failure.message


def test_fetch_subprocess_of_serve_does_not_import_from_working_directory(
    import_marker: Path, monkeypatch: pytest.MonkeyPatch
):
    server_options = {}
    monkeypatch.setattr("datavector.apps.serving.server.run", lambda *_, **options: server_options.update(options))
    Path("reader.toml").touch()
    command_line()(["serve", "models", "--config", "reader.toml", "--unsigned"], standalone_mode=False)
    fetch = subprocess.run([*server_options["fetch_command"], "--help"], capture_output=True, text=True)
    assert not import_marker.exists()
    assert fetch.returncode == 0, fetch.stderr


def test_python_m_datavector_does_not_import_from_working_directory(import_marker: Path):
    process = subprocess.run([sys.executable, "-m", "datavector", "--version"], capture_output=True, text=True)
    assert not import_marker.exists()
    assert process.returncode == 0, process.stderr


def test_child_python_omits_safe_path_flag_in_a_source_checkout(monkeypatch: pytest.MonkeyPatch):
    monkeypatch.chdir(ROOT)
    monkeypatch.syspath_prepend(ROOT)
    assert "-P" not in python_module("aggregator.job")


def test_only_child_python_module_starts_interpreters_without_safe_path_flag():
    unsafe = re.compile(r'sys\.executable(?!, "-P")|multiprocessing|ProcessPoolExecutor')
    sources = [path for package in PACKAGES for path in (ROOT / package).rglob("*.py")]
    starters = {path.name for path in sources if unsafe.search(path.read_text(encoding="utf-8"))}
    assert starters == {"child_python.py", "processes.py"}  # the next test covers the demo's


@pytest.mark.parametrize("forks", [True, False])
def test_demo_processes_ignore_modules_in_working_directory(tmp_path, forks):
    for name in ("random", "socket"):
        (tmp_path / f"{name}.py").write_text("raise SystemExit('shadowed')")
    script = f"""
from pathlib import Path
from datavector_trials.demo import processes
processes.USES_FORK_SERVER = {forks}
processes.PRELOADED_MODULES = ["random"]
processes.start_fork_server()
with processes.running(["--version"], Path("log"), 1) as process:
    process.join()
"""
    subprocess.run([sys.executable, "-P", "-c", script], cwd=tmp_path, check=True)
    assert (tmp_path / "log").read_text().startswith("datavector ")
