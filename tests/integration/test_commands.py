"""The command line: help texts, unknown flags, settings, and certificate commands."""

from collections.abc import Iterator
from pathlib import Path

import click
import pytest
import typer
from cryptography import x509
from typer.testing import CliRunner

from datavector.commands.main import command_line
from datavector.errors import UsageError
from datavector.pki.certificate import read_credentials


def command_paths(command: click.Command, path: tuple[str, ...] = ()) -> Iterator[tuple[str, ...]]:
    """Yield the paths of a command and of all its subcommands."""
    yield path
    for name, subcommand in getattr(command, "commands", {}).items():
        yield from command_paths(subcommand, (*path, name))


PATHS = sorted(command_paths(typer.main.get_command(command_line())))


@pytest.mark.parametrize("path", PATHS, ids=" ".join)
def test_every_command_has_help(path: tuple[str, ...]):
    result = CliRunner().invoke(command_line(), [*path, "--help"])
    assert result.exit_code == 0
    assert " ".join(("Usage:", "datavector", *path)) in result.output
    assert "--help" in result.output


def test_help_begins_with_the_commands_for_newcomers():
    assert [*typer.main.get_command(command_line()).commands][:2] == ["demo", "simulate"]


@pytest.mark.parametrize("path", PATHS, ids=" ".join)
def test_every_command_rejects_unknown_flag(path: tuple[str, ...]):
    result = CliRunner().invoke(command_line(), [*path, "--no-such-flag"])
    assert result.exit_code == 2
    assert "--no-such-flag" in result.output


@pytest.mark.parametrize(
    ("assignment", "message"),
    [
        ("training.epcohs=3", "--set training.epcohs: unknown setting 'training.epcohs'; did you mean 'epochs'?"),
        ("training.epochs=-1", "input should be greater than or equal to 0"),
        ("training.epochs", "--set training.epochs gives no value; write --set NAME=VALUE"),
    ],
)
def test_set_flag_rejects_unknown_invalid_or_valueless_setting(assignment: str, message: str):
    required_flags = [f"--set=tls.{name}=x" for name in ("certificate", "key", "ca")]
    result = CliRunner().invoke(
        command_line(), ["agent", "--preflight", "--set=aggregator=a:1", *required_flags, "--set", assignment]
    )
    assert message in str(result.exception)


def test_fetch_triton_requires_watch():
    result = CliRunner().invoke(command_line(), ["release", "fetch", "--output", "o", "--triton", "localhost:8000"])
    assert isinstance(result.exception, UsageError)


@pytest.mark.parametrize(("flags", "answers"), [([], []), (["--yes"], [True]), (["--preview"], [False])])
def test_withdraw_needs_yes_without_a_terminal(monkeypatch: pytest.MonkeyPatch, flags: list[str], answers: list[bool]):
    confirmations = []
    monkeypatch.setattr("agent.commands._settings_without_data", lambda *_: None)
    monkeypatch.setattr(
        "agent.withdrawal.withdraw", lambda *_, confirm, **__: confirmations.append(confirm("this revokes: a"))
    )
    result = CliRunner().invoke(command_line(), ["withdraw", *flags])
    assert (result.output, confirmations) == ("this revokes: a\n", answers)
    assert isinstance(result.exception, UsageError) == (not flags)


def test_certs_init_with_invalid_server_name_leaves_no_ca_behind(tmp_path: Path):
    command = ["certs", "init", "--output", str(tmp_path / "certs"), "--server-name"]
    assert CliRunner().invoke(command_line(), [*command, "bücher.example"]).exit_code == 1
    assert CliRunner().invoke(command_line(), [*command, "xn--bcher-kva.example"]).exit_code == 0


def test_check_rejects_preprocessing_options_together_with_base():
    for option in (["--classes", "x"], ["--pixel-type", "gray"], ["--window", "0", "1"], ["--percentiles", "1", "99"]):
        result = CliRunner().invoke(command_line(), ["check", "IMAGES", "--base", "DIR", *option])
        assert "--base excludes --classes, --pixel-type, --window and --percentiles" in str(result.exception)


def test_aggregator_certificate_renewal_keeps_ca_and_server_names(tmp_path: Path):
    folder = tmp_path / "certs"
    init = ["certs", "init", "--output", str(folder), "--server-name", "merge.example"]
    assert CliRunner().invoke(command_line(), init).exit_code == 0
    ca_before = (folder / "ca.crt").read_bytes()
    before = (folder / "aggregator.crt").read_bytes()
    command = ["certs", "issue", "--aggregator", "--ca-dir", str(folder), "--days", "30"]
    result = CliRunner().invoke(command_line(), [*command, "--server-name", "site-receiver.datavector.svc"])
    assert result.exit_code == 0
    names = ["localhost", "merge.example", "site-receiver.datavector.svc"]
    assert "merge.example, 127.0.0.1, site-receiver.datavector.svc), valid for 30 days" in result.output
    assert (folder / "ca.crt").read_bytes() == ca_before
    renewed = folder / "aggregator.crt"
    assert renewed.read_bytes() != before
    report = read_credentials(renewed, folder / "aggregator.key", folder / "ca.crt").report
    assert (report.hospital, report.days_left()) == (None, 29)
    alternative_names = x509.load_pem_x509_certificate(renewed.read_bytes()).extensions.get_extension_for_class(
        x509.SubjectAlternativeName
    )
    assert alternative_names.value.get_values_for_type(x509.DNSName) == names
