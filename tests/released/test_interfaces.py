"""Today's code offers the commands, settings, schemas, protocol, metrics and Python API of every recorded release."""

import json
import tarfile

import pytest
from typer.main import get_command

from datavector.commands.main import command_line
from tests.integration.processes import ROOT
from tests.released.conftest import PROMISED
from tests.released.recording import RECORDINGS, read_interfaces

pytestmark = pytest.mark.xdist_group("interfaces")


@pytest.fixture(scope="module")
def recorded_interfaces():
    interfaces = {}
    for commit in PROMISED:
        with tarfile.open(RECORDINGS / f"{commit[:7]}.tar.xz") as archive:
            interfaces[commit[:7]] = json.load(archive.extractfile("./interfaces.json"))
    return interfaces


def test_released_commands_and_flags_are_still_accepted(recorded_interfaces, monkeypatch):
    monkeypatch.setattr("typer.rich_utils.rich_format_help", lambda **_: None)  # rendering takes most of the time
    program = get_command(command_line())

    def is_accepted(line):
        with pytest.raises(SystemExit) as ended:
            program.main([*line.split(), "--help"])
        return ended.value.code == 0

    lines = {line for interfaces in recorded_interfaces.values() for line in interfaces["commands"]}
    assert not is_accepted("predict --unknown 1")
    assert [line for line in lines if not is_accepted(line)] == []


def test_other_interfaces_are_a_superset(recorded_interfaces, tmp_path):
    current = read_interfaces(ROOT, tmp_path)
    del current["commands"]
    assert all(recorded_interfaces[PROMISED[-1][:7]].values())
    first, second, *later = recorded_interfaces.values()
    for kind, names in current.items():
        # The second release replaced the first one's tasks and meetings. Where releases differ, the later one counts.
        promised = [second, *later, *([first] if kind == "settings" else [])]
        assert {name for interfaces in promised for name in interfaces[kind]} - {*names} == set()
