"""Old commands, flags, keywords and listener settings mean what their current names do."""

import pytest
from typer.main import get_command
from typer.testing import CliRunner

from datavector.apps.pacs.settings import PACS_ENV_PREFIX, ArchiveSettings
from datavector.apps.simulation.old_names import network_options
from datavector.commands.main import command_line
from datavector.commands.old_names import OLD_COMMANDS, _translate_flags
from datavector.config import load_settings
from datavector.errors import ConfigError, UsageError


@pytest.mark.parametrize(("old", "new"), OLD_COMMANDS.items())
def test_old_command_runs_the_current_one(old, new):
    assert f"datavector {new} " in CliRunner().invoke(command_line(), [old, "--help"]).stdout


@pytest.mark.parametrize(
    ("typed", "expected"),
    [
        ("grey --values=grey --names --labels several", "grey --pixel-type gray --show-filenames --task multilabel"),
        ("--page --list -- --list", "--report --list -- --list"),
        ("--set=a=b --window=-1 2", "--set a=b --window -1 2"),
        ("--labels one --task multiclass", "--task multiclass --task multiclass"),
    ],
)
def test_only_flags_and_their_choices_are_translated(typed, expected):
    assert [*_translate_flags(get_command(command_line()).commands["check"], typed.split())] == expected.split()


def test_two_names_with_different_values_are_wrong_usage():
    result = CliRunner().invoke(command_line(), ["simulate", ".", "--skew=1", "--dirichlet-alpha", "2"])
    assert (result.exit_code, "differs" in result.stderr) == (2, True)
    assert network_options({"values": "grey"}, pixel_type="gray", flip=None) == {"values": "grey"}
    with pytest.raises(UsageError, match="flip differs"):
        network_options({"mirror": "both"}, flip="horizontal")


def test_listener_reads_old_settings_and_variables(tmp_path):
    file = tmp_path / "pacs.toml"
    file.write_text('folder = "spool"\nsenders = {A = "a"}\nresults = {title = "A", address = "a:1"}')
    environment = {"DATAVECTOR_ARCHIVE_TITLE": "B", "DATAVECTOR_ARCHIVE_MODEL": "m"}
    settings = load_settings(ArchiveSettings, file, {}, prefix=PACS_ENV_PREFIX, environment=environment)
    assert (settings.spool_dir, settings.results.ae_title, settings.ae_title) == (tmp_path / "spool", "A", "B")
    for name in ("DATAVECTOR_PACS_AE_TITLE", "DATAVECTOR_PACS_MODEL"):
        with pytest.raises(ConfigError, match=r"DATAVECTOR_ARCHIVE_MODEL|older name title"):
            load_settings(ArchiveSettings, file, {}, prefix=PACS_ENV_PREFIX, environment=environment | {name: "C"})
