"""Keeps a user's scripts from shadowing imports.

`python -m` puts the working directory on `sys.path`, so a `random.py` there would replace the standard module.
"""

import sys
from pathlib import Path

_ROOT = Path(__file__).parents[2]  # the folder that holds DataVector's packages


def python_module(module: str) -> tuple[str, ...]:
    """Return the command that runs a DataVector module in a child process, from the same code as this process."""
    # -P keeps the working directory off `sys.path`. It is omitted if DataVector itself is imported from there.
    is_checkout = _imports_from_working_directory() and _ROOT.samefile(".")
    return (sys.executable, "-m", module) if is_checkout else (sys.executable, "-P", "-m", module)


def ignore_working_directory() -> None:
    """Remove the working directory from `sys.path`, unless DataVector itself was imported from there."""
    if _imports_from_working_directory() and not _ROOT.samefile("."):
        del sys.path[0]


def _imports_from_working_directory() -> bool:
    try:
        return not sys.flags.safe_path and Path(sys.path[0]).samefile(".")
    except OSError:
        return False
