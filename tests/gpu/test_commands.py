"""Whole commands on a GPU, each in a process of its own."""

import json
import re

import pytest

from datavector.artifacts.base_model import BaseModelFolder
from tests.conftest import build_once
from tests.datavector.training.dinov2 import ARCHITECTURE
from tests.gpu.conftest import emulated_only
from tests.gpu.emulator import OTHER_ACCELERATOR
from tests.integration.conftest import draw_images
from tests.integration.processes import Process

TINY = ("--architecture", ARCHITECTURE, "--weights", "random", "--size", "42")
DEMO = ("demo", *TINY[:4], "--hospitals", "2", "--images", "24", "--epochs", "1")
SUMMARY = re.compile(r"products on the GPU: (.*); on the CPU: (.*)")


@pytest.fixture(scope="module")
def images(tmp_path_factory):
    def make(folder):
        for seed, name in enumerate(("north", "south", "test", "aggregator")):
            draw_images(folder / name, seed=seed, images=16 if seed < 2 else 12)

    return build_once("gpu-images", tmp_path_factory, make)


@pytest.fixture
def run(tmp_path):
    """A function that runs a command on the named hardware, and returns its output."""

    def run(name, *arguments, **environment):
        process = Process(["tests.gpu.run", name, *arguments], tmp_path / "log", **environment)
        try:
            return process.succeed()
        finally:
            process.terminate()

    return run


def gpu_dtypes(output: str) -> set[str]:
    """Return the types in which the processes of a log computed on the GPU. No network may have run on the CPU."""
    summaries = SUMMARY.findall(output)
    assert {on_cpu for _, on_cpu in summaries} == {"none"}
    return {dtype for on_gpu, _ in summaries for dtype in on_gpu.split(", ")} - {"none"}


def simulate(images, *options):
    data = (images / "north", images / "south", "--test", images / "test", "--reference-images", images / "aggregator")
    return ("simulate", *data, *TINY, "--epochs", "1", "--set", "training.batch_size=32", *options)


def test_simulate_on_gpu_produces_all_result_rows_and_release(run, hardware, images, tmp_path):
    output = run(hardware.name, *simulate(images, "--set", f"training.precision={hardware.precision}"))
    assert gpu_dtypes(output) == {str(hardware.dtype), "torch.float32"}
    assert len(json.loads((tmp_path / "simulation/results.json").read_bytes())["rows"]) == 8
    assert (tmp_path / "simulation/release/1/model.onnx").is_file()


@emulated_only
def test_simulate_runs_on_an_accelerator_other_than_cuda(run, images, tmp_path):
    output = run(OTHER_ACCELERATOR, *simulate(images, "--rows", "merged", "--generations", "0"))
    assert f"device: {OTHER_ACCELERATOR}" in output
    assert gpu_dtypes(output) == {"torch.float32"}
    assert (tmp_path / "simulation/release/1/model.onnx").is_file()


@emulated_only
def test_simulate_trains_on_two_gpus(run, images):
    options = ("--rows", "alone", "--set", "training.processes=2")
    output = run("2xT4", *simulate(images, *options))
    assert "torch.float16" in gpu_dtypes(output)


def test_base_create_fits_the_head_on_gpu(run, hardware, images, tmp_path):
    output = run(hardware.name, "base", "create", *TINY, "--images", images / "north", "--output", "base")
    assert gpu_dtypes(output) == {"torch.float32"}
    assert BaseModelFolder.load(tmp_path / "base").reference_summary


def test_demo_on_gpu_produces_release(run, hardware, tmp_path):
    output = run(hardware.name, *DEMO, DATAVECTOR_AGENT_TRAINING__PRECISION=hardware.precision)
    assert gpu_dtypes(output)
    assert gpu_dtypes((tmp_path / "demo-out/sites/north.log").read_text()) == {str(hardware.dtype), "torch.float32"}
    assert (tmp_path / "demo-out/release/1/model.onnx").is_file()


@emulated_only
@pytest.mark.parametrize("command", ["simulate", "demo"])
def test_device_cpu_option_keeps_all_computation_off_gpu(run, command, images, tmp_path):
    arguments = {
        "simulate": simulate(images, "--rows", "alone", "--device", "cpu"),
        "demo": (*DEMO, "--device", "cpu"),
    }
    logs = run("T4", *arguments[command])
    logs += "".join(log.read_text() for log in tmp_path.glob("demo-out/sites/*.log"))
    assert {on_gpu for on_gpu, _ in SUMMARY.findall(logs)} == {"none"}
