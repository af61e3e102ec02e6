"""Runs the commands that build images and create clusters, and logs each one first."""

from __future__ import annotations

import logging
import os
import shlex
import subprocess
from collections.abc import Mapping

logger = logging.getLogger(__name__)

TAIL_LINES = 12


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
        raise SetupFailed("\n".join([f"{' '.join(command[:2])} failed", *log_tail]))
    return result.stdout or ""
