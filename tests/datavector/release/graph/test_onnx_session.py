"""Predictions on a machine whose GPU is visible, but unusable. The driver and the CUDA provider are stand-ins."""

import ctypes
import json
import math
import shutil
from contextlib import nullcontext
from dataclasses import dataclass
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import numpy as np
import onnxruntime
import pytest
from onnxruntime.capi.onnxruntime_inference_collection import check_and_normalize_provider_args
from onnxruntime.capi.onnxruntime_pybind11_state import Fail, InvalidArgument
from PIL import Image
from typer.testing import CliRunner

from datavector import load_release
from datavector.apps.serving.model_pool import ModelPool
from datavector.apps.serving.release_watcher import ReleaseWatcher
from datavector.commands.main import command_line
from datavector.errors import NotReady, ReleaseError, UsageError
from datavector.inference.predict import Model
from datavector.release import MODEL_FILE, OOD_SCORE, PROBES_FILE
from datavector.release.checksums import hash_files
from datavector.release.graph.ensemble import Ensemble, Output
from datavector.release.graph.onnx_session import Runtime
from datavector.release.graph.parity_probes import load_probes, save_probes
from datavector.release.signature import write_signature
from datavector.utils.fs import replace_symlink
from tests.datavector.inference.edited_releases import notice_bright
from tests.datavector.inference.raw_predictions import predict

CPU, CUDA = "CPUExecutionProvider", "CUDAExecutionProvider"
IMAGES = np.full((1, 9, 9, 3), 90, np.uint8)
FULL_GPU_ERRORS = {  # in the words of the locked libraries
    "arena": "Failed to allocate memory for requested buffer of size 144000000",
    "arena's limit": "Available memory of 0 is smaller than requested bytes of 144000000",
    "allocator": "Memory allocation failed. Size=144000000",
    "output": "Memcpy: Failed to allocate output tensor.",
    "cudaMalloc": "CUDA failure 2: out of memory",
    "kernel": "CUDA error cudaErrorMemoryAllocation:out of memory",
    "exclusive mode": "CUDA failure 46: CUDA-capable device(s) is/are busy or unavailable",
    "cuBLAS memory": "CUBLAS failure 3: the resource allocation failed",
    "cuBLAS memory, by name": "CUBLAS failure 3: CUBLAS_STATUS_ALLOC_FAILED",
    "cuBLAS handle": "CUBLAS failure 1: the library was not initialized",
    "cuDNN memory": "CUDNN failure 4004: CUDNN_STATUS_INTERNAL_ERROR_DEVICE_ALLOCATION_FAILED",
    "cuDNN handle": "CUDNN failure 1001: CUDNN_STATUS_NOT_INITIALIZED",
    "cuDNN stream": "CUDNN failure 4000: CUDNN_STATUS_INTERNAL_ERROR ; GPU=0",
}
STICKY_ERROR = "CUDA failure 700: an illegal memory access was encountered"
SESSION_ERRORS = {"session": STICKY_ERROR, "full at load": FULL_GPU_ERRORS["cuBLAS memory"]}
SESSION_ERRORS["busy at load"] = FULL_GPU_ERRORS["exclusive mode"]
RUN_ERRORS = {"inference": "CUDA error cudaErrorNoKernelImageForDevice", **FULL_GPU_ERRORS}
OFFSETS = {"rounding": 1e-5, "values": 0.01, "NaN": np.nan}  # added to every output


@dataclass
class Gpu:
    """The emulated GPU.

    Attributes:
        fails_at: the stage at which it fails; "" if it works.
        options: the CUDA provider's options in the last session.
        wrong_output: the name of the only output that it gets wrong.
        runs: how many batches it has computed.
    """

    fails_at: str = ""
    options: dict[str, str] | None = None
    wrong_output: str = ""
    runs: int = 0


@pytest.fixture
def gpu(monkeypatch: pytest.MonkeyPatch) -> Gpu:
    gpu = Gpu()
    load_library = ctypes.CDLL

    def count_devices(count: Any) -> int:
        count._obj.value = 1
        return 0

    def load_driver(name: str, *arguments: Any, **options: Any) -> Any:
        if name == "libcudnn.so.9":
            if gpu.fails_at == "cuDNN":
                raise OSError(f"{name}: cannot open shared object file")
            return SimpleNamespace()
        if name != "libcuda.so.1":
            return load_library(name, *arguments, **options)
        if gpu.fails_at == "no driver":
            raise OSError(name)
        return SimpleNamespace(cuInit=lambda _: 803 if gpu.fails_at == "driver" else 0, cuDeviceGetCount=count_devices)

    def preload() -> None:
        if gpu.fails_at == "libraries":
            raise OSError("libcudnn.so.9: file too short")

    class Session(onnxruntime.InferenceSession):
        def __init__(self, model: Any, options: Any, providers: list[Any], **kwargs: Any) -> None:
            providers, provider_options = check_and_normalize_provider_args(providers, None, [CUDA, CPU])
            if CUDA in providers:
                gpu.options = provider_options[providers.index(CUDA)]
            self.on_gpu = CUDA in providers and gpu.fails_at != "provider"
            super().__init__(model, options, providers=[CPU], **kwargs)

        def _create_inference_session(self, *arguments: Any) -> None:
            if self.on_gpu and gpu.fails_at in SESSION_ERRORS:
                self.on_gpu = False  # ONNX Runtime's own fallback, if it is enabled, calls this method again
                self._fallback_providers = [CPU]
                raise RuntimeError(SESSION_ERRORS[gpu.fails_at])
            super()._create_inference_session(*arguments)

        def get_providers(self) -> list[str]:
            return [CUDA, CPU] if self.on_gpu else [CPU]

        def run(self, *arguments: Any) -> Any:
            outputs = super().run(*arguments)
            if not self.on_gpu:
                return outputs
            if gpu.fails_at in RUN_ERRORS:
                raise Fail(RUN_ERRORS[gpu.fails_at])
            gpu.runs += 1
            names = arguments[0] or [output.name for output in self.get_outputs()]
            offsets = (0.1 if name == gpu.wrong_output else OFFSETS.get(gpu.fails_at, 0) for name in names)
            return [output + offset for output, offset in zip(outputs, offsets, strict=True)]

    monkeypatch.setattr(ctypes, "CDLL", load_driver)
    monkeypatch.setattr(
        onnxruntime, "get_available_providers", lambda: [CPU] if gpu.fails_at == "package" else [CUDA, CPU]
    )
    monkeypatch.setattr(onnxruntime, "preload_dlls", preload)
    monkeypatch.setattr(onnxruntime, "InferenceSession", Session)
    return gpu


@pytest.fixture
def image(tmp_path: Path) -> Path:
    Image.new("RGB", (9, 9), "brown").save(tmp_path / "brown.png")
    return tmp_path / "brown.png"


def run_predict(release: Path, image: Path) -> tuple[dict[str, Any], str]:
    """The prediction, and the last line of the log."""
    result = CliRunner().invoke(command_line(), ["predict", "--unsigned", str(release), str(image)])
    assert result.exit_code == 0, (result.exception, result.stdout)
    return json.loads(result.stdout), result.stderr.splitlines()[-1]


@pytest.mark.parametrize(
    ("stage", "cause", "remedy"),
    [
        ("package", "has no CUDA", "onnxruntime-gpu"),
        ("driver", "803", "nvidia-smi"),
        ("libraries", "file too short", "pip install '.[gpu]'"),
        ("cuDNN", "libcudnn.so.9", "pip install '.[gpu]'"),
        ("provider", CUDA, "pip install '.[gpu]'"),
        ("session", "illegal memory access", "nvidia-smi"),
        ("full at load", "allocation failed", "nvidia-smi"),
        ("inference", "cudaErrorNoKernelImageForDevice", "nvidia-smi"),
        ("values", "differ from the CPU's by 0.01", "another driver"),
        ("arena", "Failed to allocate", "nvidia-smi"),
    ],
)
def test_predict_falls_back_to_the_cpu_and_logs_cause_and_remedy(
    gpu: Gpu, tiny_release: Path, image: Path, stage: str, cause: str, remedy: str
):
    expected, _ = run_predict(tiny_release, image)
    gpu.fails_at = stage
    prediction, log = run_predict(tiny_release, image)
    assert prediction == expected
    assert CPU in log
    assert cause in log.partition(CPU)[2]
    assert remedy in log.partition(cause)[2]


@pytest.mark.parametrize("stage", ["no driver", "package", "session", "inference", "values", "NaN"])
def test_required_gpu_that_is_unusable_is_an_error(gpu: Gpu, tiny_release: Path, monkeypatch, stage: str):
    monkeypatch.setenv("DATAVECTOR_REQUIRE_GPU", "1")
    assert CUDA in Model.open(tiny_release, None).runtime.description
    gpu.fails_at = stage
    with pytest.raises(ReleaseError, match="a GPU is required"):
        Model.open(tiny_release, None)


@pytest.mark.parametrize("output", ["logits", "probabilities", OOD_SCORE])
def test_self_test_compares_every_output(gpu: Gpu, tiny_release: Path, tmp_path: Path, monkeypatch, output: str):
    monkeypatch.setenv("DATAVECTOR_REQUIRE_GPU", "1")
    release = notice_bright(tiny_release, tmp_path / "release")
    assert output in Model.open(release, None).outputs
    gpu.wrong_output = output
    with pytest.raises(ReleaseError, match="differ from the CPU's"):
        Model.open(release, None)


def publish(release: Path, folder: Path, name: str) -> Path:
    """Copy a release into a watched folder, and move the link to it."""
    shutil.copytree(release, folder / name)
    replace_symlink(folder / "current", name)
    return folder / name


@pytest.mark.parametrize("stage", ["session", "inference", "values", "driver", "no driver"])
async def test_required_gpu_that_fails_during_a_load_needs_a_restart_once_no_model_is_left(
    gpu, tiny_release, tmp_path, monkeypatch, stage
):
    monkeypatch.setenv("DATAVECTOR_REQUIRE_GPU", "1")
    old = publish(tiny_release, tmp_path, "old")
    models, watcher = ModelPool(), ReleaseWatcher(tmp_path, None)
    await watcher.poll(models)
    gpu.fails_at = stage
    publish(tiny_release, tmp_path, "new")
    await watcher.poll(models)
    assert (models.live, models.find().folder) == (True, old)
    shutil.rmtree(old)
    await watcher.poll(models)
    assert not models.live
    with pytest.raises(NotReady, match="required GPU has failed; restart"):
        models.find()

    gpu.fails_at = ""
    newest = publish(tiny_release, tmp_path, "newest")
    await watcher.poll(models)
    shutil.rmtree(newest)
    await watcher.poll(models)
    assert (models.live, models.ready) == (True, False), "a revocation after the GPU has recovered needs no restart"


async def test_damaged_release_does_not_restart_a_server_that_requires_its_gpu(
    gpu, tiny_release, tmp_path, monkeypatch
):
    monkeypatch.setenv("DATAVECTOR_REQUIRE_GPU", "1")
    (publish(tiny_release, tmp_path, "damaged") / MODEL_FILE).write_bytes(b"no model")
    models = ModelPool()
    await ReleaseWatcher(tmp_path, None).poll(models)
    assert (models.live, models.ready) == (True, False)


@pytest.mark.parametrize("required", ["0", "1"])
@pytest.mark.parametrize("stage", ["full at load", "cuBLAS memory", "cuBLAS handle"])
async def test_gpu_that_is_full_during_a_load_is_used_once_it_has_memory(
    gpu, tiny_release, monkeypatch, stage, required
):
    monkeypatch.setenv("DATAVECTOR_REQUIRE_GPU", required)
    monkeypatch.setattr("datavector.release.graph.onnx_session.GPU_RETRY_SECONDS", 0)
    gpu.fails_at = stage
    models = ModelPool()
    await ReleaseWatcher(tiny_release, None).poll(models)
    by_cpu = await models.find().infer(IMAGES)
    assert (gpu.runs, models.live, models.ready) == (0, True, True)
    gpu.fails_at = ""
    np.testing.assert_equal(await models.find().infer(IMAGES), by_cpu)
    assert gpu.runs
    assert models.find().model.runtime.description == f"runs on {CUDA}"


def test_full_gpu_is_not_asked_to_load_the_model_for_every_batch(gpu, tiny_release, monkeypatch):
    monkeypatch.setattr("datavector.release.graph.onnx_session.GPU_RETRY_SECONDS", math.inf)
    gpu.fails_at = "full at load"
    model = Model.open(tiny_release, None)
    gpu.options = None
    model.run(IMAGES)
    assert gpu.options is None


def test_gpu_session_disables_tf32(gpu: Gpu, tiny_release: Path):
    Model.open(tiny_release, None)
    assert gpu.options == {"use_tf32": "0"}


@pytest.mark.parametrize(("stage", "provider"), [("", CUDA), ("no driver", CPU)])
def test_predict_always_logs_the_provider(gpu: Gpu, tiny_release: Path, image: Path, stage: str, provider: str):
    gpu.fails_at = stage
    assert run_predict(tiny_release, image)[1].endswith(provider)


@pytest.mark.parametrize("stage", ["inference", "NaN"])
async def test_serve_falls_back_to_cpu_if_gpu_fails_between_requests(gpu, tiny_release, image: Path, caplog, stage):
    caplog.set_level("INFO", "datavector")
    models, content = ModelPool(), image.read_bytes()  # noqa: ASYNC240
    await ReleaseWatcher(tiny_release, None).poll(models)
    expected = await models.classify(content)
    gpu.fails_at = stage
    assert [await models.classify(content), await models.classify(content)] == [expected, expected]
    log = caplog.text
    assert (log.count(CUDA), log.count(CPU)) == (1, 1)


@pytest.mark.parametrize("stage", ["inference", "NaN"])
async def test_server_whose_required_gpu_fails_asks_for_a_restart(gpu: Gpu, tiny_release: Path, monkeypatch, stage):
    monkeypatch.setenv("DATAVECTOR_REQUIRE_GPU", "1")
    models = ModelPool()
    await ReleaseWatcher(tiny_release, None).poll(models)
    with pytest.raises(UsageError):
        await models.find().infer(np.zeros((1, 9, 9, 7), np.uint8))
    assert (models.live, models.ready) == (True, True), "a client cannot cause a restart"
    gpu.fails_at = stage
    for _ in range(2):
        with pytest.raises(NotReady, match="GPU has failed"):
            await models.find().infer(np.zeros((1, 9, 9, 3), np.uint8))
    assert (models.live, models.ready) == (False, False)


def test_invalid_input_does_not_trigger_cpu_fallback(gpu: Gpu, tiny_release: Path):
    model = Model.open(tiny_release, None)
    with pytest.raises(InvalidArgument):
        model.run(np.zeros((1, 9, 9, 7), np.uint8))
    assert model.session.get_providers()[0] == CUDA


def test_corrupt_model_raises_release_error_with_gpu_present(gpu: Gpu):
    with pytest.raises(ReleaseError, match="cannot load"):
        Runtime(b"no model")


def spoil_probes(release: Path, damage: str) -> None:
    path = release / PROBES_FILE
    images, logits = load_probes(path)
    if damage == "missing":
        path.unlink()
    elif damage == "truncated":
        path.write_bytes(path.read_bytes()[:1000])
    else:  # of a model that takes measured values
        save_probes(path, [batch.mean(axis=3) for batch in images], logits)


@pytest.mark.parametrize("damage", ["missing", "truncated", "another model's"])
@pytest.mark.parametrize(("stage", "provider"), [("rounding", CUDA), ("values", CPU), ("NaN", CPU)])
def test_without_usable_probes_the_first_image_is_compared_with_the_cpu(gpu, release_copy, damage, stage, provider):
    expected = Model.open(release_copy, None, use_gpu=False).run(IMAGES)["logits"]
    spoil_probes(release_copy, damage)
    gpu.fails_at = stage
    model = Model.open(release_copy, None)
    assert np.array_equal(model.run(IMAGES)["logits"], expected)
    assert model.session.get_providers()[0] == provider
    assert np.array_equal(model.run(IMAGES)["logits"], expected) == (provider == CPU)


def test_signed_release_tests_the_gpu_only_with_its_signed_probes(gpu, release_copy, authority):
    signer = {"certificate": authority / "releases.crt", "key": authority / "releases.key"}
    write_signature(release_copy, hash_files(release_copy), **signer)
    gpu.fails_at = "values"
    assert Model.open(release_copy, authority / "ca.crt").runtime.gpu_failure
    images, logits = load_probes(release_copy / PROBES_FILE)
    save_probes(release_copy / PROBES_FILE, images, [rows + OFFSETS["values"] for rows in logits])
    model = Model.open(release_copy, authority / "ca.crt")
    model.run(IMAGES)
    assert model.runtime.gpu_failure


@pytest.mark.parametrize("stage", FULL_GPU_ERRORS)
async def test_cpu_answers_one_request_while_a_required_gpu_is_full(gpu, tiny_release, monkeypatch, caplog, stage):
    monkeypatch.setenv("DATAVECTOR_REQUIRE_GPU", "1")
    models = ModelPool()
    await ReleaseWatcher(tiny_release, None).poll(models)
    gpu.fails_at = stage
    gpu.runs = 0
    by_cpu = await models.find().infer(IMAGES)
    gpu.fails_at = ""
    by_gpu = await models.find().infer(IMAGES)
    assert np.array_equal(by_cpu["logits"], by_gpu["logits"])
    assert (gpu.runs, models.live, models.ready) == (2, True, True)  # the two halves of the graph
    (warning,) = (record.getMessage() for record in caplog.records if record.levelname == "WARNING")
    assert FULL_GPU_ERRORS[stage] in warning


@pytest.mark.parametrize(
    ("required", "stage", "minutes", "success_at", "fails"),
    [
        ("1", "exclusive mode", range(11), None, True),
        ("1", "cuBLAS handle", range(11), None, True),
        ("1", "cuDNN stream", range(11), None, True),
        ("1", "busy at load", range(11), None, True),
        ("1", "exclusive mode", [0, 60, 120], None, True),
        ("1", "exclusive mode", [0, 60], None, False),
        ("1", "exclusive mode", range(20), 9, False),
        ("1", "cuDNN memory", range(20), None, False),
        ("0", "exclusive mode", range(20), None, False),
    ],
)
def test_required_gpu_has_failed_after_ten_minutes_of_contention(
    gpu, tiny_release, monkeypatch, required, stage, minutes, success_at, fails
):
    monkeypatch.setenv("DATAVECTOR_REQUIRE_GPU", required)
    monkeypatch.setattr("datavector.release.graph.onnx_session.GPU_RETRY_SECONDS", 0)
    monkeypatch.setattr("datavector.release.graph.gpu_check.time", SimpleNamespace(monotonic=lambda: minute * 60))
    minute = 0
    gpu.fails_at = stage
    model = Model.open(tiny_release, None)
    for minute in minutes:
        gpu.fails_at = "" if minute == success_at else stage
        with pytest.raises(NotReady) if fails and minute == minutes[-1] else nullcontext():
            model.run(IMAGES)
    assert (model.runtime.is_broken, bool(model.runtime.gpu_failure)) == (fails, fails)


@pytest.mark.parametrize("full_at", ["arena", "full at load"])
@pytest.mark.parametrize(("stage", "cause"), [("values", "differ from the CPU's"), ("inference", "NoKernelImage")])
def test_gpu_that_was_too_full_for_the_probes_must_still_prove_itself(
    gpu, tiny_release, monkeypatch, full_at, stage, cause
):
    monkeypatch.setenv("DATAVECTOR_REQUIRE_GPU", "1")
    monkeypatch.setattr("datavector.release.graph.onnx_session.GPU_RETRY_SECONDS", 0)
    gpu.fails_at = full_at
    model = Model.open(tiny_release, None)
    model.run(IMAGES)
    gpu.fails_at = stage
    with pytest.raises(NotReady, match=cause):
        model.run(IMAGES)


@pytest.mark.parametrize("stage", ["provider", "inference", "values", "arena"])
@pytest.mark.parametrize("caller", ["load_release", "predict", "personalisation"])
def test_no_fallback_is_silent(gpu, tiny_release, base, image, caplog, caller, stage):
    ensemble = Ensemble(tiny_release, base, own_weights=None, block=0)
    pixels = np.zeros((1, 3, base.input.size, base.input.size), np.uint8)
    compute = {
        "load_release": lambda: load_release(tiny_release, unsigned=True).classify(image),
        "predict": lambda: [*predict(tiny_release, [image], ca=None)],
        "personalisation": lambda: ensemble.run(pixels, [Output.RELEASE_LOGITS], use_gpu=True),
    }[caller]
    expected = compute()
    gpu.fails_at = stage
    np.testing.assert_equal(compute(), expected)
    assert [record.levelname for record in caplog.records if CPU in record.getMessage()] == ["WARNING"]
