"""Keeps a user's scripts from being imported: `python -m` puts the working directory first on the module path."""

from __future__ import annotations

import sys
from pathlib import Path

_ROOT = Path(__file__).parents[2]  # the folder that holds DataVector's packages


def python_module(module: str) -> tuple[str, ...]:
    """The command that runs a module of DataVector in a child process, with the same code as this process."""
    is_checkout = _imports_from_working_directory() and _ROOT.samefile(".")
    return (sys.executable, "-m", module) if is_checkout else (sys.executable, "-P", "-m", module)


def ignore_working_directory() -> None:
    """Take the working directory off this process's module path, unless DataVector itself was found there."""
    if _imports_from_working_directory() and not _ROOT.samefile("."):
        del sys.path[0]


def _imports_from_working_directory() -> bool:
    try:
        return not sys.flags.safe_path and Path(sys.path[0]).samefile(".")
    except OSError:
        return False
