"""Compatibility with what users wrote for a release: scripts, settings, policy files and Python clients."""

from __future__ import annotations

import os
import shutil
from pathlib import Path

from agent.settings import PLACEHOLDER_CONNECTION
from tests.harness.forking import start
from tests.integration.processes import ENVIRONMENT, ROOT

HERE = Path(__file__).parent
PACKAGES = ("datavector", "agent", "aggregator", "devcluster")
TESTS = COMMANDS, INFERENCE, README = [
    f"tests/integration/test_{name}.py" for name in ("commands", "inference", "readme")
]

# The released tests that may fail, and why.
MAY_FAIL = {
    f"{README}::test_the_readmes_steps_by_hand_end_in_a_release": "takes minutes; test_protocol.py does the same",
    f"{COMMANDS}::test_every_setting_can_be_set_on_the_command_line_and_is_checked[training.epochs=0-input should be "
    "greater than or equal to 1]": "0 was rejected, and now selects the base model's default",
    f"{README}::test_the_steps_by_hand_end_in_a_release": "takes minutes; test_protocol.py does the same",
    f"{README}::test_quickstart_manual_setup_produces_release": "takes minutes; test_protocol.py does the same",
}
# Messages use the current names of flags, and the loader, not a settings class, translates old names.
ADAPTED = {
    "--base excludes --classes, --values,": "--base excludes --classes, --pixel-type,",
    'Data(**tomllib.loads(text)["data"])': f"load_settings(AgentSettings, file, {PLACEHOLDER_CONNECTION}, "
    'prefix="", environment={}).data',
}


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
        source = (checkout / file).read_text()
        for old, new in ADAPTED.items():
            source = source.replace(old, new)
        (tree / file).write_text(source)
    return tree
