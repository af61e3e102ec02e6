"""Run a module with its Python subprocesses forked by tests/forking.py: `python -m tests.forked demo --output out`.

The module, and the agents that it starts, also know the architecture `dinov2_tiny`.
"""

from __future__ import annotations

import runpy
import subprocess
import sys
from collections.abc import Sequence
from typing import Any

from datavector.backbones.dinov2 import DINOV2_CONFIGS
from tests import forking
from tests.datavector.training.dinov2 import ARCHITECTURE, TINY_SHAPE


def popen(command: Sequence[str], **options: Any) -> Any:
    child = command[command.index("-m") + 1 :] if "-m" in command else []
    if list(child[:2]) == ["datavector", "agent"]:
        command = [sys.executable, "-m", "tests.forked", *child]
    return forking.popen(command, **options)


if __name__ == "__main__":
    subprocess.Popen = popen  # type: ignore[assignment,misc]
    DINOV2_CONFIGS[ARCHITECTURE] = TINY_SHAPE
    del sys.argv[0]
    runpy.run_module(sys.argv[0], run_name="__main__", alter_sys=True)
