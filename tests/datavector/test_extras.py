"""A command whose packages are missing says which extra to install."""

from __future__ import annotations

import sys
from collections.abc import Callable

import pytest
import typer

from datavector.commands.main import command_line, run

Fail = Callable[[str, ImportError], str]


@pytest.fixture
def fail(monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]) -> Fail:
    """Runs a command line in which an import fails, and returns what is printed."""

    def run_failing(typed: str, error: ImportError) -> str:
        def command() -> None:
            raise error

        monkeypatch.setattr(sys, "argv", ["datavector", *typed.split()])
        with pytest.raises(SystemExit) as end:
            run(command)
        assert end.value.code == 1
        return capsys.readouterr().err

    return run_failing


@pytest.mark.parametrize(
    ("typed", "module", "extras"),
    [
        ("backup --store store --to copy", "obstore", "aggregator"),
        ("restore --store store", "obstore", "aggregator"),
        ("admit north", "pydantic", "aggregator"),
        ("uses", "grpc", "exchange"),
        ("carry agent", "google", "exchange"),
        ("serve release", "uvicorn", "serve"),
        ("serve release --pacs a.toml", "uvicorn", "archive"),
        ("serve release --archive=a.toml", "uvicorn", "archive"),
        ("predict --dicom out model scan.dcm", "highdicom", "archive"),
        ("merge --base a.pth b.pth", "torch", "merge,networks"),
        ("base import base --store store", "obstore", "aggregator"),
    ],
)
def test_the_advice_installs_the_missing_package(fail: Fail, typed: str, module: str, extras: str):
    printed = fail(typed, ModuleNotFoundError(name=module))
    assert f"`datavector {typed.split()[0]}` needs the package {module}" in printed
    assert f"pip install 'datavector[{extras}]'" in printed


def test_an_argument_is_not_taken_for_a_command(fail: Fail):
    assert "pip install 'datavector'" in fail("verify release", ModuleNotFoundError(name="onnx"))


def test_a_package_that_is_too_old_or_broken_is_named_with_the_cause(fail: Fail):
    printed = fail("backup", ImportError("cannot import name 'LocalStore'", name="obstore.store"))
    assert "cannot import name 'LocalStore'" in printed
    assert "'datavector[aggregator]'" in printed


@pytest.mark.parametrize(("platform", "module", "advice"), [("win32", "fcntl", "WSL"), ("linux", "_sqlite3", "Python")])
def test_no_extra_is_advised_for_a_part_of_python(fail: Fail, monkeypatch, platform: str, module: str, advice: str):
    monkeypatch.setattr(sys, "platform", platform)
    printed = fail("status", ModuleNotFoundError(name=module))
    assert advice in printed
    assert "pip" not in printed


def test_every_command_names_an_extra_unless_it_needs_none(fail: Fail):
    for command in typer.main.get_command(command_line()).commands.keys() - {"demo", "predict", "verify"}:
        assert "pip install 'datavector[" in fail(command, ModuleNotFoundError(name="pydantic")), command
