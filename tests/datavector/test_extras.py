"""A command with a missing dependency names the pip extra to install."""

import sys
from collections.abc import Callable

import pytest
import typer

from datavector.commands.main import command_line, exit_on_error

RunFailing = Callable[[str, ImportError], str]


@pytest.fixture
def run_with_import_error(monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]) -> RunFailing:
    """Return a function that runs a command line with a failing import, and returns its stderr."""

    def run_failing(arguments: str, error: ImportError) -> str:
        def command() -> None:
            raise error

        monkeypatch.setattr(sys, "argv", ["datavector", *arguments.split()])
        with pytest.raises(SystemExit) as exit_info, exit_on_error():
            command()
        assert exit_info.value.code == 1
        return capsys.readouterr().err

    return run_failing


@pytest.mark.parametrize(
    ("arguments", "module", "extras"),
    [
        ("backup --store store --to copy", "obstore", "aggregator"),
        ("restore --store store", "obstore", "aggregator"),
        ("unblock north", "pydantic", "aggregator"),
        ("release report release --output paper", "jinja2", "aggregator"),
        ("lineage", "grpc", "client"),
        ("relay agent", "google", "client"),
        ("serve release", "uvicorn", "serve"),
        ("serve release --pacs a.toml", "uvicorn", "pacs"),
        ("serve release --pacs=a.toml", "uvicorn", "pacs"),
        ("predict --dicom out model scan.dcm", "highdicom", "pacs"),
        ("merge --base a.pth b.pth", "torch", "merge,torch"),
        ("base import base --store store", "obstore", "aggregator"),
    ],
)
def test_missing_package_error_names_the_extra_for_the_command(
    run_with_import_error: RunFailing, arguments: str, module: str, extras: str
):
    stderr = run_with_import_error(arguments, ModuleNotFoundError(name=module))
    assert f"`datavector {arguments.split()[0]}` needs the package {module}" in stderr
    assert f"pip install '.[{extras}]'" in stderr


def test_argument_is_not_mistaken_for_a_subcommand_when_choosing_the_extra(run_with_import_error: RunFailing):
    assert "`pip install .`" in run_with_import_error("verify release", ModuleNotFoundError(name="onnx"))


def test_broken_package_error_shows_cause_and_extra(run_with_import_error: RunFailing):
    stderr = run_with_import_error("backup", ImportError("cannot import name 'LocalStore'", name="obstore.store"))
    assert "cannot import name 'LocalStore'" in stderr
    assert "'.[aggregator]'" in stderr


@pytest.mark.parametrize(("platform", "module", "advice"), [("win32", "fcntl", "WSL"), ("linux", "_sqlite3", "Python")])
def test_missing_stdlib_module_error_does_not_advise_pip(
    run_with_import_error: RunFailing, monkeypatch, platform: str, module: str, advice: str
):
    monkeypatch.setattr(sys, "platform", platform)
    stderr = run_with_import_error("status", ModuleNotFoundError(name=module))
    assert advice in stderr
    assert "pip" not in stderr


def test_every_command_names_an_extra_unless_it_needs_none(run_with_import_error: RunFailing):
    for command in typer.main.get_command(command_line()).commands.keys() - {"demo", "predict", "verify"}:
        assert "pip install '.[" in run_with_import_error(command, ModuleNotFoundError(name="pydantic")), command
