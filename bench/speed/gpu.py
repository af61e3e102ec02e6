"""Qualify this machine's GPU: `make bench-gpu` runs tests/gpu, times training and inference, and writes a report.

Leave the GPU otherwise idle. The images are synthetic. Without a GPU the CPU is measured, with fewer images.
"""

import os
import platform
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator, Mapping
from pathlib import Path

import onnxruntime
import torch

from bench.common.cli import create_parser
from bench.common.tables import format_columns
from bench.speed import gpu_inference, gpu_training
from datavector.errors import DataVectorError
from datavector.release.graph.onnx_session import REQUIRE_GPU_VARIABLE
from datavector.training.device import (
    DRIVER_REMEDY,
    choose_device,
    find_gpu_problem,
    find_matching_gpus,
    list_gpus,
    release_gpu_memory,
)
from datavector.utils.console import print_line
from datavector.utils.cpu_memory import available_cores
from datavector.utils.fs import atomic_write

ROOT = Path(__file__).parents[2]
MAX_TEST_WORKERS = 8  # each holds a CUDA context


def main() -> None:
    parser = create_parser(__doc__)
    parser.add_argument("--output", type=Path, default=Path("out/gpu-report.txt"), help="default: %(default)s")
    parser.add_argument("--weights", help="a file with DINOv2-S's weights, or `random`; by default they are downloaded")
    parser.add_argument("--no-tests", action="store_true", help="only measure")
    arguments = parser.parse_args()
    started = time.perf_counter()
    if problem := find_gpu_problem():  # or the CPU would be measured in its place
        raise SystemExit(f"this machine's GPU is unusable, as {problem}; {DRIVER_REMEDY}")
    device = choose_device("auto")
    report = [describe_machine(device)]
    have_tests_passed = True
    try:
        if not arguments.no_tests:
            have_tests_passed, summary = run_tests(device)
            report.append(summary)
        for heading, columns in measure(device, arguments.weights):
            report.append(format_columns(heading, columns))
        report.append(f"All this took {time.perf_counter() - started:.0f} s.")
    except BaseException as error:
        report.append(f"FAILED, with {type(error).__name__}: {error}")
        if isinstance(error, DataVectorError):
            raise SystemExit(error.exit_code) from error
        raise
    finally:
        text = "\n\n".join(report)
        with atomic_write(arguments.output) as file:
            file.write(f"{text}\n".encode())
        print(f"\n{text}\n\nThis report is in {arguments.output}.")
    if not have_tests_passed:
        raise SystemExit("tests/gpu has failed: see its output above, and do not train on this GPU")


def describe_machine(device: torch.device) -> str:
    gpus = "No GPU" if device.type == "cpu" else f"{len(find_matching_gpus(device))} x {list_gpus(device)[0]}"
    versions = f"Python {platform.python_version()}, torch {torch.__version__}, ONNX Runtime {onnxruntime.__version__}"
    return f"{gpus}, {available_cores()} cores; {versions}"


def run_tests(device: torch.device) -> tuple[bool, str]:
    """Return whether tests/gpu passes, and a line on it. Without a GPU, only its quick tests run, on the emulator."""
    print_line("running tests/gpu")
    selection = ["-m", "not slow"] if device.type == "cpu" else []
    workers = min(available_cores(), MAX_TEST_WORKERS)
    command = [sys.executable, "-m", "pytest", "tests/gpu", "--quiet", f"--numprocesses={workers}", *selection]
    environment = os.environ | {"OMP_NUM_THREADS": "1"}
    result = subprocess.run(command, cwd=ROOT, env=environment, stdout=subprocess.PIPE, text=True, check=False)
    print(result.stdout)
    last_line = result.stdout.strip().rpartition("\n")[2]
    return result.returncode == 0, f"tests/gpu{' on the emulator' if device.type == 'cpu' else ''}: {last_line}"


def measure(device: torch.device, weights: str | None) -> Iterator[tuple[str, Mapping[str, Mapping[str, str]]]]:
    """Yield the heading and the columns of each table."""
    if device.type == "cuda":
        os.environ[REQUIRE_GPU_VARIABLE] = "1"  # or the CPU would answer for a failed GPU
    with tempfile.TemporaryDirectory(prefix="dv-bench-") as folder:
        yield gpu_training.measure(Path(folder), device)
        release_gpu_memory()
        yield gpu_inference.measure(gpu_inference.create_release(Path(folder), weights), Path(folder))


if __name__ == "__main__":
    main()
