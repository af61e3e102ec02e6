"""CPU and memory available to this process, respecting cgroup limits, and a thread pool of matching size."""

import gc
import math
import os
from collections.abc import Callable, Iterable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager, suppress
from pathlib import Path

CGROUP_ROOT = Path("/sys/fs/cgroup")
MAX_THREADS = 4  # in the pool of `thread_map`
RARE_COLLECTION_THRESHOLD = 50_000  # new objects between two garbage collections; Python's default is 2,000


def available_cores() -> int:
    """Return the number of cores in the CPU affinity mask, or the cgroup CPU quota, rounded up, if that is lower."""
    cores = os.process_cpu_count() or 1
    try:
        membership = Path("/proc/self/cgroup").read_text(encoding="utf-8")
    except OSError:  # not Linux
        return cores
    return min([cores, *map(math.ceil, cpu_quotas(membership, CGROUP_ROOT))])


def available_memory() -> int:
    """Return the physical memory in bytes, or the cgroup memory limit if that is lower."""
    memory = os.sysconf("SC_PAGE_SIZE") * os.sysconf("SC_PHYS_PAGES")
    try:
        membership = Path("/proc/self/cgroup").read_text(encoding="utf-8")
    except OSError:  # not Linux
        return memory
    return min([memory, *memory_limits(membership, CGROUP_ROOT)])


def cpu_quotas(membership: str, root: Path) -> Iterator[float]:
    """Yield the CPU quotas, in cores, of a process's cgroups and their ancestors.

    Args:
        membership: content of /proc/self/cgroup.
        root: mount point of the cgroup file system.
    """
    for group, is_v1 in _cgroup_folders("cpu", membership, root):
        with suppress(OSError, ValueError):  # groups without a quota have no such file, or "max" in it
            quota, period = _read_cpu_quota(group, is_v1=is_v1)
            if quota > 0:  # cgroup v1 writes -1 for no quota
                yield quota / period


def memory_limits(membership: str, root: Path) -> Iterator[int]:
    """Yield the memory limits, in bytes, of a process's cgroups and their ancestors.

    Args:
        membership: content of /proc/self/cgroup.
        root: mount point of the cgroup file system.
    """
    for group, is_v1 in _cgroup_folders("memory", membership, root):
        with suppress(OSError, ValueError):
            yield int((group / ("memory.limit_in_bytes" if is_v1 else "memory.max")).read_text(encoding="utf-8"))


def _cgroup_folders(controller: str, membership: str, root: Path) -> Iterator[tuple[Path, bool]]:
    """Yield the folder of each of a process's cgroups and their ancestors, and whether it is cgroup v1.

    Args:
        controller: "cpu" or "memory".
        membership: content of /proc/self/cgroup, such as "0::/system.slice" (v2) or "4:cpu,cpuacct:/docker/1a2b" (v1).
        root: mount point of the cgroup file system. In a container, this may already be the process's cgroup.
    """
    for line in membership.splitlines():
        _, controllers, path = line.split(":", 2)
        if controllers and controller not in controllers.split(","):
            continue
        mount = root / controller if controllers else root
        leaf = mount / path.lstrip("/")
        for group in (leaf, *leaf.parents):
            yield group, bool(controllers)
            if group == mount:
                break


def _read_cpu_quota(group: Path, *, is_v1: bool) -> tuple[int, int]:
    """Return a cgroup's CPU quota and period, in microseconds."""
    names = ("cpu.cfs_quota_us", "cpu.cfs_period_us") if is_v1 else ("cpu.max",)
    quota, period = " ".join((group / name).read_text(encoding="utf-8") for name in names).split()
    return int(quota), int(period)


def thread_map[Item, Result](function: Callable[[Item], Result], items: Iterable[Item]) -> Iterator[Result]:
    """Apply `function` in a thread pool and yield results in order. An error or early exit cancels pending items.

    This only uses several cores if `function` releases the GIL, as numpy does.
    """
    with ThreadPoolExecutor(min(MAX_THREADS, available_cores())) as pool:
        try:
            yield from pool.map(function, items)
        finally:
            pool.shutdown(wait=True, cancel_futures=True)


@contextmanager
def collecting_rarely() -> Iterator[None]:
    """Run the garbage collector less often, for work that builds many objects and keeps them.

    Each full collection also visits all of torch's objects. The collector stays on, so that garbage stays bounded.
    """
    thresholds = gc.get_threshold()
    gc.set_threshold(RARE_COLLECTION_THRESHOLD)
    try:
        yield
    finally:
        gc.set_threshold(*thresholds)
