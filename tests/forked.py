"""Run a module with its Python subprocesses forked by tests/forking.py: `python -m tests.forked demo --output out`.

The module, and the agents that it starts, also know the architecture `dinov2_tiny`.
"""

from __future__ import annotations

import runpy
import subprocess
import sys
from collections.abc import Callable, Sequence
from typing import Any
from unittest.mock import patch

from datavector.backbones.dinov2 import DINOV2_CONFIGS
from tests import forking
from tests.datavector.training.dinov2 import ARCHITECTURE, TINY_SHAPE

AGENT = ["datavector", "agent"]


def patch_process(wrap: Callable[[list[str]], list[str]]) -> None:
    """Register `dinov2_tiny` in this process, cache its ONNX exports, and fork its Python subprocesses.

    Args:
        wrap: gets the module and arguments of a subprocess, and returns those to run instead.
    """

    def popen(command: Sequence[str], **options: Any) -> Any:
        if "-m" in command:
            module_index = command.index("-m") + 1
            command = [*command[:module_index], *wrap([*command[module_index:]])]
        return forking.popen(command, **options)

    subprocess.Popen = popen  # type: ignore[assignment,misc]
    DINOV2_CONFIGS[ARCHITECTURE] = TINY_SHAPE
    if {"create", "simulate", "demo"} & set(sys.argv):
        from tests.graph_cache import write_graph_cached  # which is slow to import

        patch("datavector.training.create_base.write_graph", write_graph_cached).start()


if __name__ == "__main__":
    patch_process(lambda child: ["tests.forked", *child] if child[:2] == AGENT else child)
    del sys.argv[0]
    runpy.run_module(sys.argv[0], run_name="__main__", alter_sys=True)
