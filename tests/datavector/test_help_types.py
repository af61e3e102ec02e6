"""The types that `--help` shows."""

import pytest
from typer.testing import CliRunner

from datavector.commands.main import command_line


@pytest.mark.parametrize("command", ["", "predict", "agent", "certs init"])
def test_help_shows_no_value_for_a_switch_and_no_python_type(command):
    printed = CliRunner().invoke(command_line(), [*command.split(), "--help"]).output
    assert "Usage" in printed
    assert "<bool>" not in printed
    assert "list[" not in printed
