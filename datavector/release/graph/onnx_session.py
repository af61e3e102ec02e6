"""ONNX Runtime sessions: on the GPU where one works, and else on the CPU."""

import contextlib
import ctypes
import io
import logging
import os
import platform
import time
from collections.abc import Callable, Mapping, Sequence
from functools import cached_property
from pathlib import Path
from threading import Lock
from typing import Any

import numpy as np
import onnxruntime

from datavector.errors import NotReady, ReleaseError
from datavector.release import IMAGES, PIXELS
from datavector.release.graph.gpu_check import Contention, GpuFailed, compare_outputs, is_gpu_full, require_parity
from datavector.release.graph.parity_probes import ImageArray, Logits, Probes
from datavector.utils import nvidia_driver
from datavector.utils.cpu_memory import available_cores
from datavector.utils.extras import install_remedy
from datavector.utils.paths import is_file

logger = logging.getLogger(__name__)

CPU = "CPUExecutionProvider"
CUDA = "CUDAExecutionProvider"
FATAL = 4  # ONNX Runtime's log severity; hides its warnings about missing CUDA libraries
REQUIRE_GPU_VARIABLE = "DATAVECTOR_REQUIRE_GPU"  # if it is 1, the CPU does not replace a failed GPU
CUDNN = "libcudnn.so.9"
GPU_RETRY_SECONDS = 10  # between attempts to load a model on a full GPU, each of which delays a batch
# ONNX Runtime's default, TF32, rounds the factors of matrix products to 10 bits of mantissa. That exceeds the export's
# parity tolerance, and a release's thresholds and signed figures are those of float32.
CUDA_OPTIONS = {"use_tf32": "0"}

INSTALL_REMEDY = (
    f"install NVIDIA's driver 580 or newer, and the CUDA libraries: {install_remedy('gpu')} "
    "(not beside a CUDA 12 build of torch), or use the image datavector-aggregator-gpu; see docs/serving.md#gpu"
)
PACKAGE_REMEDY = (
    "run `pip uninstall onnxruntime onnxruntime-gpu`, as they share files, then install only onnxruntime-gpu"
)
DEVICE_REMEDY = "check the driver and the GPU's free memory with `nvidia-smi`; see docs/serving.md#gpu"

Provider = str | tuple[str, dict[str, str]]
"""An execution provider's name, alone or with its options."""
GPU_PROVIDERS: list[Provider] = [(CUDA, CUDA_OPTIONS), CPU]


def log_fallback(description: str) -> None:
    logger.warning("the model %s", description)


class SplitSession:
    """Stands in for the session of a whole graph, given its halves; see `split_at_pixels`. It takes `pixels` too.

    Args:
        network: the session of the second half, which has the graph's outputs and metadata.
        resizing: the model of the first half. It is loaded on the same device, once a client sends `images`.
    """

    def __init__(self, network: onnxruntime.InferenceSession, resizing: bytes) -> None:
        self._network = network
        self._resizing = resizing

    def __getattr__(self, name: str) -> Any:
        return getattr(self._network, name)

    @cached_property
    def _resizing_session(self) -> onnxruntime.InferenceSession:
        return _session(self._resizing, GPU_PROVIDERS if CUDA in self._network.get_providers() else [CPU])

    def run(self, output_names: Sequence[str] | None, inputs: Mapping[str, Any]) -> Any:
        if IMAGES in inputs:
            inputs = {PIXELS: self._resizing_session.run(None, inputs)[0]}
        return self._network.run(output_names, inputs)


class Runtime:
    """Runs a model on the GPU if there is one, and switches to the CPU for good if the GPU fails. Threads may share it.

    No result of a GPU is used before all its outputs have matched the CPU's: on the release's probes, or else on a
    first batch. Later, a result that is not finite is compared too: NaN reaches no threshold, and counts as negative.
    A GPU that is merely full has not failed. The CPU computes meanwhile, and later batches try the GPU again.

    Args:
        resizing: the first half of a split graph, of which `model` is the second; see `SplitSession`.
        read_probes: called only if there is a GPU to test. It may raise any error if the probes are unusable.
    Attributes:
        gpu_failure: why a GPU that is present goes unused, with a remedy; otherwise "".
        on_fallback: called with a line like `description` whenever the CPU takes over, for good or for a while.
    Raises:
        ReleaseError: the model is missing or cannot be loaded.
        GpuFailed: REQUIRE_GPU_VARIABLE is set, and no GPU works.
    """

    def __init__(
        self,
        model: Path | bytes,
        *,
        resizing: bytes | None = None,
        use_gpu: bool = True,
        read_probes: Callable[[], Probes] | None = None,
        on_fallback: Callable[[str], None] = log_fallback,
    ) -> None:
        self.on_fallback = on_fallback
        self.resizing = resizing
        self.gpu_failure = ""
        self._is_gpu_proven = False
        self._lock = Lock()
        self._full_gpu_error = ""
        self._contention = Contention()
        self._retry_gpu_at = 0.0  # on the monotonic clock
        self._model = b""  # kept unless the GPU is given up: the file may be replaced before another session opens
        self._requires_gpu = use_gpu and os.environ.get(REQUIRE_GPU_VARIABLE) == "1"
        self.session = self._whole(open_model(model))  # first, so that a damaged model is not blamed on the GPU
        self._cpu_session: onnxruntime.InferenceSession | None = self.session
        try:
            if use_gpu and nvidia_driver.has_gpu():
                self._model = model.read_bytes() if isinstance(model, Path) else model
                if self._move_to_gpu() and read_probes:
                    self._self_test(read_probes)
                return
        except Exception as error:  # ONNX Runtime's exceptions have no narrower base class
            self._give_up_gpu(error)
        if self._requires_gpu:
            raise GpuFailed(
                f"a GPU is required, but unusable: {self.gpu_failure or 'none is visible'}",
                remedy=f"to use the CPU, unset {REQUIRE_GPU_VARIABLE} (with Helm, serving.gpu.enabled)",
            )

    @property
    def description(self) -> str:
        """A log line that names the execution provider, with reason and remedy if a GPU is present but unusable."""
        if self.gpu_failure:
            return f"runs on {CPU}, as the GPU is unusable: {self.gpu_failure}"
        if self._waits_for_gpu:
            return f"runs on {CPU} while the GPU is full: {self._full_gpu_error}"
        return f"runs on {CPU if self.session is self._cpu_session else CUDA}"

    @property
    def _waits_for_gpu(self) -> bool:
        return bool(self._model) and self.session is self._cpu_session

    @property
    def is_broken(self) -> bool:
        """Whether a required GPU has failed. After most CUDA errors, only a new process can use it again."""
        return self._requires_gpu and bool(self.gpu_failure)

    def _broken_error(self) -> NotReady:
        return NotReady(f"the required GPU has failed: {self.gpu_failure}", remedy="retry after a restart")

    def run(self, inputs: Mapping[str, Any]) -> list[Any]:
        """Run the model and return all its outputs. A call that fails on the GPU is repeated on the CPU.

        Raises:
            NotReady: a required GPU has failed on a valid input.
        """
        if self.is_broken:
            raise self._broken_error()
        is_on_cpu = False
        try:
            if self._waits_for_gpu:
                with self._lock:
                    if self._waits_for_gpu and time.monotonic() >= self._retry_gpu_at and self._move_to_gpu():
                        logger.info("the GPU has memory again, and the model %s", self.description)
            session = self.session
            is_on_cpu = session is self._cpu_session
            outputs = list(session.run(None, inputs))
            if not is_on_cpu:
                self._contention = Contention()
            if is_on_cpu or (self._is_gpu_proven and _are_finite(outputs)):
                return outputs
            with self._lock:
                cpu_outputs = self._run_on_cpu(inputs)
                self._judge_gpu(cpu_outputs, outputs)
            return cpu_outputs
        except Exception as error:
            if is_on_cpu:
                raise
            return self._fall_back(inputs, error)

    def _can_wait(self, error: Exception) -> bool:
        """Whether to try the GPU again after this error. An optional GPU gets no restart, so it has no time limit."""
        return is_gpu_full(error) and not (self._requires_gpu and self._contention.record(error))

    def _move_to_gpu(self) -> bool:
        """Load the model on the GPU. Return False if the GPU is full, and raise any other failure."""
        try:
            self.session = self._open_on_gpu()
        except Exception as error:
            if not self._can_wait(error):
                raise
            self._retry_gpu_at = time.monotonic() + GPU_RETRY_SECONDS
            self._full_gpu_error = _explain_gpu_failure(error)
            self.on_fallback(self.description)
            return False
        return True

    def _open_on_gpu(self) -> onnxruntime.InferenceSession:
        if CUDA not in onnxruntime.get_available_providers():
            is_supported = platform.machine() in ("x86_64", "AMD64")
            remedy = PACKAGE_REMEDY if is_supported else "DataVector installs onnxruntime-gpu only on x86-64"
            raise ReleaseError("this build of ONNX Runtime has no CUDA", remedy=remedy)
        _load_cuda_libraries()
        session = _session(self._model, GPU_PROVIDERS)
        if CUDA not in session.get_providers():
            raise ReleaseError(f"ONNX Runtime cannot load {CUDA}", remedy=INSTALL_REMEDY)
        return self._whole(session)

    def _whole(self, session: onnxruntime.InferenceSession) -> onnxruntime.InferenceSession:
        return SplitSession(session, self.resizing) if self.resizing else session

    def _self_test(self, read_probes: Callable[[], Probes]) -> None:
        """Compare GPU and CPU on the probes, and raise the GPU's failure. Without a result, a first batch decides."""
        try:
            batches = [{IMAGES: images} for images in read_probes()[0]]
            cpu_outputs = [output for inputs in batches for output in self._run_on_cpu(inputs)]
        except Exception:  # a damaged archive raises errors of many kinds, and none is the GPU's fault
            return
        try:
            self._judge_gpu(cpu_outputs, [output for inputs in batches for output in self.session.run(None, inputs)])
        except Exception as error:
            if not is_gpu_full(error):
                raise

    def _judge_gpu(self, cpu_outputs: Sequence[Any], gpu_outputs: Sequence[Any]) -> None:
        """Trust the GPU from now on, or raise ReleaseError if its outputs differ. The caller holds the lock."""
        # A client's NaN must neither prove the GPU nor fail it. Another thread may have failed it meanwhile.
        is_comparable = all(output.size for output in cpu_outputs) and _are_finite(cpu_outputs)
        if is_comparable and not self.gpu_failure:
            require_parity(compare_outputs(cpu_outputs, gpu_outputs))
            self._is_gpu_proven = True
            self._cpu_session = None  # frees a copy of the weights

    def _run_on_cpu(self, inputs: Mapping[str, Any]) -> list[Any]:
        """The caller holds the lock."""
        self._cpu_session = self._cpu_session or self._whole(open_model(self._model))
        return list(self._cpu_session.run(None, inputs))

    def _fall_back(self, inputs: Mapping[str, Any], failure: Exception) -> list[Any]:
        with self._lock:
            outputs = self._run_on_cpu(inputs)  # if this fails too, the input is at fault
            if self._can_wait(failure):
                self.on_fallback(f"ran one batch on {CPU}, as the GPU is full: {_explain_gpu_failure(failure)}")
            elif not self.gpu_failure:
                self._give_up_gpu(failure)
            if self.is_broken:
                raise self._broken_error() from failure
            return outputs

    def _give_up_gpu(self, failure: Exception) -> None:
        """Switch to the CPU for good. If the GPU is required, `is_broken` becomes true instead."""
        self.gpu_failure = _explain_gpu_failure(failure)
        self.session = self._cpu_session
        self._model = b""
        if not self._requires_gpu:
            self.on_fallback(self.description)


def open_model(model: Path | bytes, *, optimised: bool = True) -> onnxruntime.InferenceSession:
    """A session on the CPU for an ONNX file, or for its content.

    Args:
        optimised: False runs the graph node by node, as it is written.
    Raises:
        ReleaseError: there is no such file, or ONNX Runtime cannot load it.
    """
    if isinstance(model, Path) and not is_file(model):
        raise ReleaseError(f"{model} does not exist", remedy="give the folder of a release")
    try:
        return _session(model, [CPU], optimised=optimised)
    except Exception as error:  # ONNX Runtime's exceptions have no narrower base class
        raise ReleaseError(
            f"ONNX Runtime cannot load {model if isinstance(model, Path) else 'the model'} ({_first_line(error)})",
            remedy="check it with `datavector verify`, or fetch the release again",
        ) from error


def onnx_logits(session: onnxruntime.InferenceSession, batches: Sequence[ImageArray]) -> list[Logits]:
    """The logits of ONNX Runtime: one array of shape (images, classes) for each batch of images of one shape."""
    return [session.run(["logits"], {IMAGES: images})[0] for images in batches]


def _are_finite(outputs: Sequence[Any]) -> bool:
    return all(np.isfinite(output).all() for output in outputs)


def _session(model: Path | bytes, providers: list[Provider], *, optimised: bool = True) -> onnxruntime.InferenceSession:
    options = onnxruntime.SessionOptions()
    options.log_severity_level = FATAL
    options.intra_op_num_threads = available_cores()
    options.add_session_config_entry("session.intra_op.allow_spinning", "0")  # idle threads must not use the CPU
    options.enable_cpu_mem_arena = False  # the arena would never release the memory of the largest image
    if not optimised:
        options.graph_optimization_level = onnxruntime.GraphOptimizationLevel.ORT_DISABLE_ALL
    # ONNX Runtime's own fallback would hide why the GPU failed, and print to stdout, among the predictions.
    session = onnxruntime.InferenceSession(model, options, providers=providers, enable_fallback=0)
    session._model_bytes = None  # a second copy of the weights, which it keeps only for that fallback
    return session


def _load_cuda_libraries() -> None:
    """Load the CUDA libraries, from Python packages or else from the system.

    Raises:
        ReleaseError: cuDNN is missing, or a library is damaged.
    """
    onnxruntime.set_default_logger_severity(FATAL)
    try:
        with contextlib.redirect_stdout(io.StringIO()):  # it prints the names of missing libraries
            onnxruntime.preload_dlls()
        ctypes.CDLL(CUDNN)  # the provider opens without cuDNN, and would fail only at the first image
    except OSError as error:
        raise ReleaseError(_first_line(error), remedy=INSTALL_REMEDY) from error


def _explain_gpu_failure(error: Exception) -> str:
    return str(error) if isinstance(error, ReleaseError) else f"{_first_line(error)}; {DEVICE_REMEDY}"


def _first_line(error: Exception) -> str:
    return (str(error).strip().splitlines() or [type(error).__name__])[0]
