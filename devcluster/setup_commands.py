"""Runs the commands that build images and create clusters, and logs each one first."""

import logging
import os
import shlex
import subprocess
import time
from collections.abc import Mapping
from contextlib import AbstractContextManager

from datavector.utils.console import live_status
from devcluster.processes import describe_exit

logger = logging.getLogger(__name__)

TAIL_LINES = 40  # BuildKit quotes the Dockerfile below the cause


class SetupFailed(Exception):
    """A command has failed. This fails a test run instead of skipping its tests."""


def run(*command: str, environment: Mapping[str, str] | None = None, capture: bool = True) -> str:
    """Run a command, and return its stdout. Without `capture`, it prints its own progress."""
    logger.info("$ %s", shlex.join(command))
    variables = {**os.environ, **(environment or {})}
    result = subprocess.run(
        command, env=variables, stdin=subprocess.DEVNULL, capture_output=capture, text=True, check=False
    )
    if result.returncode:
        log_tail = (result.stderr or result.stdout or "").strip().splitlines()[-TAIL_LINES:]
        raise SetupFailed(
            "\n".join([f"{' '.join(command[:2])} failed with {describe_exit(result.returncode)}", *log_tail])
        )
    return result.stdout or ""


def succeeds(*command: str) -> bool:
    return subprocess.run(command, stdin=subprocess.DEVNULL, capture_output=True, check=False).returncode == 0


def progress(activity: str) -> AbstractContextManager[None]:
    """Show what a silent command is doing, and for how long."""
    started_at = time.monotonic()
    return live_status(lambda: f"{activity}: {time.monotonic() - started_at:.0f} s")
