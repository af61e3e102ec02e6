"""Run a module with its Python subprocesses forked: `python -m tests.harness.forked demo --output out`.

The module, and the agents that it starts, also know the architecture `dinov2_tiny`.
"""

import runpy
import subprocess
import sys
from collections.abc import Sequence
from typing import Any
from unittest.mock import patch

from datavector.backbones.dinov2 import DINOV2_CONFIGS
from datavector_trials.demo import processes
from tests.datavector.training.dinov2 import ARCHITECTURE, TINY_SHAPE
from tests.harness import forking

WORKER = "datavector.training.distributed"


def patch_process(program: Sequence[str], worker_program: Sequence[str] = ()) -> None:
    """Register `dinov2_tiny` in this process, cache its ONNX exports, and fork its subprocesses and merge jobs.

    Args:
        program: the module and arguments that the demo runs instead of `datavector`.
        worker_program: those that precede the module of a training process.
    """

    def popen(command: Sequence[str], **options: Any) -> Any:
        if WORKER in command:
            module_index = command.index(WORKER)
            command = [*command[:module_index], *worker_program, *command[module_index:]]
        return forking.popen(command, **options)

    subprocess.Popen = popen  # type: ignore[assignment,misc]
    forking.fork_merge_jobs()
    processes.PROGRAM = program
    DINOV2_CONFIGS[ARCHITECTURE] = TINY_SHAPE
    if {"create", "simulate", "demo"} & set(sys.argv):
        from tests.files.graph_cache import write_graph_cached  # which is slow to import

        patch("datavector.base_creation.create_and_warm_start.write_graph", write_graph_cached).start()


if __name__ == "__main__":
    patch_process(["tests.harness.forked", "datavector"])
    del sys.argv[0]
    runpy.run_module(sys.argv[0], run_name="__main__", alter_sys=True)
