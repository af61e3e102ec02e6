"""Python processes that DataVector starts run DataVector's code, whatever lies in the working directory."""

from __future__ import annotations

import asyncio
import re
import subprocess
import sys
from pathlib import Path

import pytest

from aggregator.embedded.jobs import run_job
from datavector.commands.main import command_line
from datavector.utils.child_python import python_module

ROOT = Path(__file__).parents[3]


@pytest.fixture
def imported(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """The file that the user's scripts in the working directory write if they are run."""
    for name in ("aggregator", "agent", "typer", "argparse"):
        (tmp_path / f"{name}.py").write_text("open('imported', 'w').close(); raise SystemExit(9)")
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("PYTHONPATH", str(ROOT))
    return tmp_path / "imported"


def test_a_merge_job_imports_no_script_of_the_user(imported: Path):
    failure = asyncio.run(run_job(imported.with_name("store"), "brain-1"))
    assert not imported.exists()
    assert "store" in failure.message


def test_the_fetch_beside_a_server_imports_no_script_of_the_user(imported: Path, monkeypatch: pytest.MonkeyPatch):
    started = {}
    monkeypatch.setattr("datavector.serving.server.run", lambda *_, **options: started.update(options))
    Path("reader.toml").touch()
    command_line()(["serve", "models", "--config", "reader.toml", "--unsigned"], standalone_mode=False)
    fetch = subprocess.run([*started["fetch_command"], "--help"], capture_output=True, text=True)
    assert not imported.exists()
    assert fetch.returncode == 0, fetch.stderr


def test_python_m_datavector_imports_no_script_of_the_user(imported: Path):
    version = subprocess.run([sys.executable, "-m", "datavector", "--version"], capture_output=True, text=True)
    assert not imported.exists()
    assert version.returncode == 0, version.stderr


def test_a_child_of_a_process_in_a_checkout_runs_that_checkout(monkeypatch: pytest.MonkeyPatch):
    monkeypatch.chdir(ROOT)
    monkeypatch.syspath_prepend(ROOT)
    assert "-P" not in python_module("aggregator.job")


def test_no_interpreter_is_started_with_the_working_directory_on_its_path():
    unsafe = re.compile(r'sys\.executable(?!, "-P")|multiprocessing|ProcessPoolExecutor')
    sources = [path for package in ("agent", "aggregator", "datavector") for path in (ROOT / package).rglob("*.py")]
    assert {path.name for path in sources if unsafe.search(path.read_text(encoding="utf-8"))} == {"child_python.py"}
