"""A forked command runs the code that it is given. Otherwise tests of old releases would pass on today's code."""

import os

from tests.forking import ROOT, start


def imported_package(code, folder) -> str:
    (folder / "locate.py").write_text("import datavector\nprint(datavector.__file__)")
    log = folder / "log"
    assert start("locate", code=code, output=log, environment=os.environ, folder=folder).wait() == 0, log.read_text()
    return log.read_text().strip()


def test_forked_command_imports_the_given_checkout(tmp_path):
    old_package = tmp_path / "old/datavector/__init__.py"
    old_package.parent.mkdir(parents=True)
    old_package.touch()
    assert imported_package(ROOT, tmp_path) == str(ROOT / "datavector/__init__.py")
    assert imported_package(tmp_path / "old", tmp_path) == str(old_package)
