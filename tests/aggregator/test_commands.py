"""The aggregator's command line: options that have both a current and a released name."""

from __future__ import annotations

from pathlib import Path

import pytest
from typer.testing import CliRunner

from datavector.commands.main import command_line
from datavector.errors import ConfigError


@pytest.mark.parametrize("flag", ["--max-stale-days", "--at-most"])
def test_serve_takes_the_staleness_limit_under_both_names(flag: str, monkeypatch: pytest.MonkeyPatch):
    server_options = []
    monkeypatch.setattr("datavector.apps.serving.server.run", lambda _, options, **__: server_options.append(options))
    result = CliRunner().invoke(command_line(), ["serve", "models", "--unsigned", flag, "2.5"])
    assert result.exit_code == 0, result.output
    assert server_options[0].max_stale_days == 2.5


@pytest.mark.parametrize("flag", ["--pacs", "--archive"])
def test_serve_reads_the_pacs_settings_under_both_names(flag: str, tmp_path: Path):
    settings = tmp_path / "pacs.toml"
    settings.write_text("no_such_setting = 1")
    result = CliRunner().invoke(command_line(), ["serve", "models", "--unsigned", flag, str(settings)])
    assert isinstance(result.exception, ConfigError)
    assert f"{settings}: unknown setting 'no_such_setting'" in result.exception.message
