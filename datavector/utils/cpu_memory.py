"""Work in threads, and the CPU cores and memory for it. A container may grant less than the machine has."""

from __future__ import annotations

import math
import os
from collections.abc import Callable, Iterable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from pathlib import Path
from typing import TypeVar

CGROUPS = Path("/sys/fs/cgroup")
MOST_THREADS = 4

Given = TypeVar("Given")
Result = TypeVar("Result")


def available_cores() -> int:
    """The number of cores that this process is bound to, or its CPU quota, rounded up, if that is less."""
    cores = len(os.sched_getaffinity(0)) if hasattr(os, "sched_getaffinity") else os.cpu_count() or 1
    try:
        groups = Path("/proc/self/cgroup").read_text(encoding="utf-8")
    except OSError:  # not Linux
        return cores
    return min([cores, *map(math.ceil, quotas(groups, CGROUPS))])


def available_memory() -> int:
    """Bytes of memory that this process may take: the machine's, or those that its control groups grant."""
    memory = os.sysconf("SC_PAGE_SIZE") * os.sysconf("SC_PHYS_PAGES")
    try:
        groups = Path("/proc/self/cgroup").read_text(encoding="utf-8")
    except OSError:  # not Linux
        return memory
    return min([memory, *memory_limits(groups, CGROUPS)])


def quotas(groups: str, root: Path) -> Iterator[float]:
    """CPU quotas, in cores, of a process's control groups and all groups above them. Arguments: `_control_groups`."""
    for group, old in _control_groups("cpu", groups, root):
        with suppress(OSError, ValueError):  # groups without a quota have no such file, or "max" in it
            quota, period = _quota(group, old=old)
            if quota > 0:
                yield quota / period


def memory_limits(groups: str, root: Path) -> Iterator[int]:
    """Memory limits, in bytes, of a process's control groups and all groups above them, as `quotas`."""
    for group, old in _control_groups("memory", groups, root):
        with suppress(OSError, ValueError):
            yield int((group / ("memory.limit_in_bytes" if old else "memory.max")).read_text(encoding="utf-8"))


def _control_groups(controller: str, groups: str, root: Path) -> Iterator[tuple[Path, bool]]:
    """The folders of a process's control groups and all groups above them, and whether they are of version 1.

    Args:
        controller: what the groups must limit.
        groups: content of /proc/self/cgroup, such as "0::/system.slice" or, of version 1, "4:cpu,cpuacct:/docker/1a2b".
        root: folder where control groups are mounted. In a container, this may already be the process's own group.
    """
    for line in groups.splitlines():
        _, controllers, path = line.split(":", 2)
        if controllers and controller not in controllers.split(","):
            continue
        mount = root / controller if controllers else root
        own = mount / path.lstrip("/")
        for group in (own, *own.parents):
            yield group, bool(controllers)
            if group == mount:
                break


def _quota(group: Path, *, old: bool) -> tuple[int, int]:
    """The CPU time that a group may use in each period, and the period's length, in microseconds."""
    names = ("cpu.cfs_quota_us", "cpu.cfs_period_us") if old else ("cpu.max",)
    quota, period = " ".join((group / name).read_text(encoding="utf-8") for name in names).split()
    return int(quota), int(period)


def in_threads(work: Callable[[Given], Result], items: Iterable[Given]) -> Iterator[Result]:
    """Yields the results in the items' order. An error, or leaving early, cancels the work that has not begun.

    Several cores are used where the work is numpy's, which lets go of the interpreter while it computes.
    """
    with ThreadPoolExecutor(min(MOST_THREADS, available_cores())) as threads:
        try:
            yield from threads.map(work, items)
        finally:
            threads.shutdown(wait=True, cancel_futures=True)
