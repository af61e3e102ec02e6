"""CPU and memory limits from cgroups and CPU affinity."""

import os
import subprocess
import sys
from pathlib import Path

import pytest

from datavector.utils.cpu_memory import available_cores, cpu_quotas, memory_limits


def write_cgroup_files(folder: Path, **files: str) -> None:
    folder.mkdir(parents=True, exist_ok=True)
    for name, text in files.items():
        (folder / name.replace("__", ".")).write_text(text)


@pytest.mark.parametrize(
    ("cgroups", "expected"),
    [
        ("0::/pod/container", [1.5, 4]),
        ("0::/pod/free", [4]),
        ("0::/", []),
        ("0::/not/visible/in/a/container", []),
        ("7:memory:/old\n4:cpu,cpuacct:/old", [0.5]),
        ("4:cpu,cpuacct:/", []),
    ],
)
def test_cpu_quotas_include_all_ancestor_cgroups(tmp_path, cgroups, expected):
    write_cgroup_files(tmp_path / "pod", cpu__max="400000 100000\n")
    write_cgroup_files(tmp_path / "pod" / "container", cpu__max="150000 100000\n")
    write_cgroup_files(tmp_path / "pod" / "free", cpu__max="max 100000\n")
    write_cgroup_files(tmp_path / "cpu", cpu__cfs_quota_us="-1\n", cpu__cfs_period_us="100000\n")
    write_cgroup_files(tmp_path / "cpu" / "old", cpu__cfs_quota_us="50000\n", cpu__cfs_period_us="100000\n")
    assert list(cpu_quotas(cgroups, tmp_path)) == expected


@pytest.mark.parametrize(
    ("cgroups", "expected"),
    [("0::/pod/container", [2**31, 2**32]), ("7:memory:/old\n4:cpu,cpuacct:/old", [2**30]), ("0::/", [])],
)
def test_memory_limits_include_all_ancestor_cgroups(tmp_path, cgroups, expected):
    write_cgroup_files(tmp_path / "pod", memory__max=f"{2**32}\n")
    write_cgroup_files(tmp_path / "pod" / "container", memory__max=f"{2**31}\n")
    write_cgroup_files(tmp_path / "memory" / "old", memory__limit_in_bytes=f"{2**30}\n")
    assert list(memory_limits(cgroups, tmp_path)) == expected


@pytest.mark.skipif(not hasattr(os, "sched_setaffinity"), reason="only Linux binds processes to cores")
def test_process_pinned_to_one_core_uses_one_thread_and_low_spin_count():
    script = """
import os
os.sched_setaffinity(0, {min(os.sched_getaffinity(0))})
import datavector, torch
print(torch.get_num_threads(), os.environ["GOMP_SPINCOUNT"])
"""
    environment = {name: value for name, value in os.environ.items() if not name.startswith(("OMP_", "GOMP_"))}
    process = subprocess.run([sys.executable, "-c", script], capture_output=True, text=True, env=environment)
    assert process.stdout.split() == ["1", "1000"], process.stderr
    assert available_cores() >= 1
