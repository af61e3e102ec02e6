"""Each command that reads a table without an agent's settings takes the options that its errors name."""

import pytest
from typer.testing import CliRunner

from datavector.commands.main import command_line
from tests.datavector.data.index.test_spreadsheet import write_xlsx

ROWS = [["file", "label", "consent"], ["gone.png", "bösartig", "yes"]]


@pytest.mark.parametrize("command", ["check", "simulate --hospitals 2", "base create --output base --images"])
def test_each_option_resolves_its_error(tmp_path, monkeypatch, command):
    def run(*arguments):
        result = CliRunner().invoke(command_line(), [*command.split(), *arguments])
        return " ".join(f"{result.output} {result.exception}".split())

    monkeypatch.chdir(tmp_path)
    (tmp_path / "a.csv").write_text("\n".join(map(",".join, ROWS)), encoding="cp1252")
    write_xlsx(tmp_path / "a.xlsx", ROWS, after={"old": ROWS})
    assert "--encoding" in run("a.csv")
    assert "--ignore-column" in run("a.csv", "--encoding", "cp1252")
    assert "--ignore-sheet" in run("a.xlsx", "--ignore-column", "consent")
    assert "the file does not exist" in run("a.xlsx", "--ignore-column", "consent", "--ignore-sheet", "old")
