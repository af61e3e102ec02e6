"""Measure time and memory, of functions and of processes. Linux only."""

import os
import re
import subprocess
import sys
import time
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import NamedTuple

CLOCK_TICKS_PER_SECOND = os.sysconf("SC_CLK_TCK")
TIMED_CALLS = 5
# getrusage never reports a lower peak for a child than for the process that forked it, so a small process forks it.
LAUNCHER = """
import resource, subprocess, sys, time
started = time.perf_counter()
subprocess.run(sys.argv[1:], check=True, stdout=subprocess.DEVNULL)
usage = resource.getrusage(resource.RUSAGE_CHILDREN)
print(time.perf_counter() - started, usage.ru_utime + usage.ru_stime, usage.ru_maxrss / 1024)
"""


class Usage(NamedTuple):
    wall_seconds: float
    cpu_seconds: float
    peak_mib: float


def measure_command(command: Sequence[str]) -> Usage:
    """Run a command and measure its whole process."""
    result = subprocess.run([sys.executable, "-c", LAUNCHER, *command], check=False, capture_output=True, text=True)
    if result.returncode:
        raise RuntimeError(f"{' '.join(command)} failed: {result.stderr[-2000:]}")
    return Usage(*map(float, result.stdout.split()[-3:]))


def fastest_seconds(function: Callable[[], object]) -> float:
    """Time the fastest of several calls, after one to warm up."""
    function()
    durations = []
    for _ in range(TIMED_CALLS):
        started = time.perf_counter()
        function()
        durations.append(time.perf_counter() - started)
    return min(durations)


def cpu_seconds(pid: int) -> float:
    """The user and system time of a running process."""
    fields = Path(f"/proc/{pid}/stat").read_text(encoding="utf-8").rpartition(")")[2].split()
    return (int(fields[11]) + int(fields[12])) / CLOCK_TICKS_PER_SECOND


def resident_mib(pid: int, *, peak: bool = False) -> float:
    """The current or the peak resident memory of a process; NaN if it has died."""
    field = "VmHWM" if peak else "VmRSS"
    match = re.search(rf"{field}:\s+(\d+)", Path(f"/proc/{pid}/status").read_text(encoding="utf-8"))
    return int(match[1]) / 1024 if match else float("nan")
