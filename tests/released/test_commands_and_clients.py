"""Compatibility with what users wrote for a release: scripts, settings, policy files and Python clients."""

from __future__ import annotations

import json
import os
import shutil
from itertools import chain
from pathlib import Path

from typer.testing import CliRunner

from datavector.commands.main import command_line
from tests.forking import start
from tests.integration.processes import ENVIRONMENT, ROOT

HERE = Path(__file__).parent
PACKAGES = ("datavector", "agent", "aggregator", "demo")
TESTS = COMMANDS, INFERENCE, README = [
    f"tests/integration/test_{name}.py" for name in ("commands", "inference", "readme")
]

# What may fail, and why: a command with a flag, such as "merge --method 1", or a released test.
MAY_FAIL = {
    f"{README}::test_the_readmes_steps_by_hand_end_in_a_release": "takes minutes; test_protocol.py does the same",
    f"{COMMANDS}::test_every_setting_can_be_set_on_the_command_line_and_is_checked[training.epochs=0-input should be "
    "greater than or equal to 1]": "0 was rejected, and now selects the base model's default",
    f"{README}::test_the_steps_by_hand_end_in_a_release": "takes minutes; test_protocol.py does the same",
    f"{README}::test_quickstart_manual_setup_produces_release": "takes minutes; test_protocol.py does the same",
}


def test_released_commands_and_flags_are_still_accepted(checkouts: list[Path], tmp_path: Path, monkeypatch):
    output = tmp_path / "commands.json"
    commands = []
    for checkout in checkouts:
        assert start("command_tree", code=checkout, output=output, environment=ENVIRONMENT, folder=HERE).wait() == 0
        commands += [command for command in json.loads(output.read_text()) if command not in commands]
    app = command_line()
    monkeypatch.setattr("typer.rich_utils.rich_format_help", lambda **_: None)  # rendering takes most of the time
    rejected = set()

    def is_accepted(*words: str) -> bool:
        return CliRunner().invoke(app, [*words, "--help"]).exit_code == 0

    for command, flags in commands:
        if not is_accepted(*command, *chain(*flags)):  # find the flag that fails
            rejected |= {" ".join([*command, *flag]) for flag in ([], *flags) if not is_accepted(*command, *flag)}
    assert rejected - MAY_FAIL.keys() == set()


def test_released_cli_inference_and_readme_tests_pass_on_current_code(checkout: Path, tmp_path: Path):
    tree = with_current_code(checkout, tmp_path / "tree")
    log = tmp_path / "tests.log"
    environment = ENVIRONMENT | {"PYTHONPATH": f"{HERE}{os.pathsep}{os.environ.get('PYTHONPATH', '')}"}
    flags = ["-p", "moved", f"--basetemp={tmp_path / 'theirs'}", *(f"--deselect={name}" for name in MAY_FAIL)]
    tests = start("pytest", *flags, *TESTS, code=tree, output=log, environment=environment, folder=tree)
    assert tests.wait() == 0, log.read_text()


def with_current_code(checkout: Path, tree: Path) -> Path:
    """Build a tree with a release's docs and TESTS, and the current packages and test support code."""
    shutil.copytree(checkout, tree, ignore=lambda folder, _: (*PACKAGES, "tests") if Path(folder) == checkout else ())
    for name in PACKAGES:
        (tree / name).symlink_to(ROOT / name)
    # Another test run may be renaming files in __pycache__.
    shutil.copytree(ROOT / "tests", tree / "tests", ignore=shutil.ignore_patterns("__pycache__"))
    shutil.copy(ROOT / "pyproject.toml", tree)
    for file in TESTS:
        shutil.copy(checkout / file, tree / file)
    return tree
