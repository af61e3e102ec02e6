"""The demo and the merge of this checkout beside those of another commit, one after the other. Linux only.

    python -m bench.versions f1e9f8d --seeds 0 1 2

Both use this environment's packages. Bytes are counted at the disk, so keep the machine idle. Memory is all processes'
proportional set size, which counts shared pages once. The merge is timed by `bench.latency`.
"""

from __future__ import annotations

import io
import os
import re
import subprocess
import sys
import tarfile
import tempfile
import time
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path

from bench.cli import create_parser
from bench.latency import QUIET_SECONDS
from bench.tables import print_table

ROOT = Path(__file__).parent.parent
SAMPLING_SECONDS = 1.0
SECTOR_BYTES = 512
LATENCY = f"from bench import latency; latency.QUIET_SECONDS = {QUIET_SECONDS}; latency.main()"  # the same for both


def main() -> None:
    parser = create_parser(__doc__)
    parser.add_argument("commit")
    parser.add_argument("--seeds", type=int, nargs="+", default=[0], help="the other commit runs only the first")
    arguments = parser.parse_args()
    with tempfile.TemporaryDirectory() as folder:
        other = Path(folder)
        with tarfile.open(fileobj=io.BytesIO(_run(ROOT, "git", "archive", arguments.commit))) as archive:
            archive.extractall(other, filter="data")
        baseline = measure_demo(other, arguments.seeds[0])
        rows = {arguments.commit: [f"{value:.1f}" for value in baseline]}
        for seed in arguments.seeds:
            pairs = zip(measure_demo(ROOT, seed), baseline, strict=True)
            rows[f"This checkout, seed {seed}"] = [f"{value:.1f} ({value / before:.2f})" for value, before in pairs]
        print_table("The demo", ("Seconds", "Written, GB", "Peak memory, GB"), rows)
        for title, checkout in ((arguments.commit, other), ("This checkout", ROOT)):
            print(f"\n{title}:\n{_run(checkout, sys.executable, '-c', LATENCY).decode()}", flush=True)


def measure_demo(checkout: Path, seed: int) -> tuple[float, float, float]:
    """Run a checkout's demo, and return its seconds, and its written bytes and peak memory in GB."""
    with tempfile.TemporaryDirectory() as output:
        command = [sys.executable, "-m", "datavector", "demo", "--output", output, "--seed", str(seed)]
        written_before = _written_bytes(output)
        started_at = time.monotonic()
        peak_bytes = 0
        with subprocess.Popen(command, cwd=checkout) as demo:
            while demo.poll() is None:
                peak_bytes = max(peak_bytes, sum(_memory_bytes(demo.pid)))
                time.sleep(SAMPLING_SECONDS)
        if demo.returncode:
            sys.exit(f"the demo of {checkout} failed")
        return time.monotonic() - started_at, (_written_bytes(output) - written_before) / 1e9, peak_bytes / 1e9


def _run(checkout: Path, *command: str) -> bytes:
    return subprocess.check_output(command, cwd=checkout)


def _written_bytes(folder: str) -> int:
    """All bytes that have been written to a folder's disk."""
    os.sync()
    device = Path(folder).stat().st_dev
    statistics = Path(f"/sys/dev/block/{os.major(device)}:{os.minor(device)}/stat")
    if not statistics.is_file():
        sys.exit(f"{folder} is not on a block device: set TMPDIR to a folder that is")
    return SECTOR_BYTES * int(statistics.read_text(encoding="utf-8").split()[6])


def _memory_bytes(root: int) -> Iterator[int]:
    """Yield the proportional set size of a process, and of each of its descendants."""
    family = {root}
    for pid in sorted((int(path.name) for path in Path("/proc").glob("[0-9]*")), key=lambda pid: (pid < root, pid)):
        with suppress(OSError, IndexError):  # it has just ended
            parent = int(Path(f"/proc/{pid}/stat").read_bytes().rpartition(b")")[2].split()[1])
            if pid == root or parent in family:
                family.add(pid)
                yield 1024 * int(re.findall(rb"Pss: +(\d+)", Path(f"/proc/{pid}/smaps_rollup").read_bytes())[0])


if __name__ == "__main__":
    main()
