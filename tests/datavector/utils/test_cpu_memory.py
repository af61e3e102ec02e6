"""A process takes as many threads as its container grants."""

import os
import subprocess
import sys
from pathlib import Path

import pytest

from datavector.utils.cpu_memory import available_cores, cpu_quotas, memory_limits


def write(folder: Path, **files: str) -> None:
    folder.mkdir(parents=True, exist_ok=True)
    for name, text in files.items():
        (folder / name.replace("__", ".")).write_text(text)


@pytest.mark.parametrize(
    ("groups", "expected"),
    [
        ("0::/pod/container", [1.5, 4]),
        ("0::/pod/free", [4]),
        ("0::/", []),
        ("0::/not/visible/in/a/container", []),
        ("7:memory:/old\n4:cpu,cpuacct:/old", [0.5]),
        ("4:cpu,cpuacct:/", []),
    ],
)
def test_every_quota_from_a_group_up_to_the_root_counts(tmp_path, groups, expected):
    write(tmp_path / "pod", cpu__max="400000 100000\n")
    write(tmp_path / "pod" / "container", cpu__max="150000 100000\n")
    write(tmp_path / "pod" / "free", cpu__max="max 100000\n")
    write(tmp_path / "cpu", cpu__cfs_quota_us="-1\n", cpu__cfs_period_us="100000\n")
    write(tmp_path / "cpu" / "old", cpu__cfs_quota_us="50000\n", cpu__cfs_period_us="100000\n")
    assert list(cpu_quotas(groups, tmp_path)) == expected


@pytest.mark.parametrize(
    ("groups", "expected"),
    [("0::/pod/container", [2**31, 2**32]), ("7:memory:/old\n4:cpu,cpuacct:/old", [2**30]), ("0::/", [])],
)
def test_every_memory_limit_from_a_group_up_to_the_root_counts(tmp_path, groups, expected):
    write(tmp_path / "pod", memory__max=f"{2**32}\n")
    write(tmp_path / "pod" / "container", memory__max=f"{2**31}\n")
    write(tmp_path / "memory" / "old", memory__limit_in_bytes=f"{2**30}\n")
    assert list(memory_limits(groups, tmp_path)) == expected


@pytest.mark.skipif(not hasattr(os, "sched_setaffinity"), reason="only Linux binds processes to cores")
@pytest.mark.slow
def test_a_process_that_is_bound_to_one_core_takes_one_thread_and_hardly_spins():
    script = """
import os
os.sched_setaffinity(0, {min(os.sched_getaffinity(0))})
import datavector, torch
print(torch.get_num_threads(), os.environ["GOMP_SPINCOUNT"])
"""
    environment = {name: value for name, value in os.environ.items() if not name.startswith(("OMP_", "GOMP_"))}
    answer = subprocess.run([sys.executable, "-c", script], capture_output=True, text=True, env=environment)
    assert answer.stdout.split() == ["1", "1000"], answer.stderr
    assert available_cores() >= 1
