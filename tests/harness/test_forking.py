"""A forked command inherits nothing from the fork server that could let a test pass wrongly."""

import sys

import pytest

from tests.harness.forking import ROOT, Forked, start

pytestmark = pytest.mark.skipif(sys.platform != "linux", reason="commands are forked only on Linux")


def evaluate(expression, folder, code=ROOT, **variables) -> str:
    (folder / "evaluate.py").write_text(f"import datavector, numpy, os, tempfile, torch\nprint({expression})")
    log = folder / "log"
    process = start("evaluate", code=code, output=log, environment=variables, folder=folder)
    assert isinstance(process, Forked)
    assert process.wait() == 0, log.read_text()
    return log.read_text().strip()


def test_forked_command_imports_the_given_checkout(tmp_path):
    old_package = tmp_path / "old/datavector/__init__.py"
    old_package.parent.mkdir(parents=True)
    old_package.touch()
    assert evaluate("datavector.__file__", tmp_path) == str(ROOT / "datavector/__init__.py")
    assert evaluate("datavector.__file__", tmp_path, code=tmp_path / "old") == str(old_package)


def test_forked_command_has_its_own_temporary_folder_and_default_variables(tmp_path):
    expression = "tempfile.gettempdir(), os.environ['ORT_DISABLE_TELEMETRY']"
    assert evaluate(expression, tmp_path, TMPDIR=str(tmp_path)) == f"{tmp_path} 1"


@pytest.mark.parametrize("expression", ["numpy.random.rand()", "torch.rand(4).tolist()"])
def test_forked_commands_draw_different_random_numbers(expression, tmp_path):
    assert evaluate(expression, tmp_path) != evaluate(expression, tmp_path)
