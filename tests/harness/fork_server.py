"""The server behind forking.py: `python fork_server.py SOCKET_DESCRIPTOR CHECKOUT`. CHECKOUT may be empty."""

import atexit
import ctypes
import gc
import importlib
import json
import os
import platform
import runpy
import select
import socket
import sys
import tempfile
import warnings
import weakref
from collections.abc import Mapping, Sequence
from contextlib import suppress
from functools import cache
from pathlib import Path

THIRD_PARTY_MODULES = (
    "torch", "torchvision.models", "torchvision.transforms.v2", "onnxscript", "cryptography.x509", "grpc", "jinja2",
    "prometheus_client", "pydantic", "rich.progress", "typer", "yaml", "numpy.ma", "pydantic.fields", "pydantic.main",
    "pydantic.type_adapter", "pydicom", "onnxscript.function_libs.torch_lib.ops",
)  # fmt: skip
# These import onnxruntime. Its telemetry thread would not survive a fork, but datavector turns telemetry off.
PROJECT_MODULES = (
    "datavector.commands.main", "agent.commands", "aggregator.commands", "agent.main", "agent.training.finetune",
    "agent.training.retraining", "agent.evaluation.evaluator", "aggregator.embedded.main",
    "aggregator.pipeline.builder", "datavector.inference.predict",
    "datavector.base_creation.create_and_warm_start",
)  # fmt: skip
GC_THRESHOLD = 20_000  # allocations between garbage collections; Python's default is 700
MALLOC_PARAMETERS = {-1: 1 << 30, -2: 16 << 20, -3: 32 << 20}  # M_TRIM_THRESHOLD, M_TOP_PAD, M_MMAP_THRESHOLD, in bytes
MAX_REQUEST_BYTES = 1 << 20


@cache
def preload(checkout: str) -> None:
    """Do once what each command would repeat: for third-party packages, and for the code of `checkout`, if any."""
    trade_memory_for_speed()
    for module in THIRD_PARTY_MODULES:
        importlib.import_module(module)
    if checkout:
        sys.path[0] = checkout
        for module in PROJECT_MODULES:
            importlib.import_module(module)
        _compile_release_templates()
        reuse_onnx_registry()
        warnings.filterwarnings("ignore", ".* found in sys.modules", RuntimeWarning)  # runpy's, for a preloaded module
    for finalizer in list(weakref.finalize._registry):  # torch's would unregister its operators at each exit
        finalizer.atexit = False
    gc.freeze()  # or a child's garbage collections would copy the imported modules' memory


def trade_memory_for_speed() -> None:
    """Collect garbage less often, and keep freed memory in the heap, which spares page faults."""
    gc.set_threshold(GC_THRESHOLD)
    if platform.libc_ver()[0] == "glibc":
        for parameter, value in MALLOC_PARAMETERS.items():
            ctypes.CDLL(None).mallopt(parameter, value)


def _compile_release_templates() -> None:
    from datavector import templates
    from datavector.release import pages

    environment = templates._environment(Path(pages.__file__).parent)
    for name in environment.list_templates(extensions=["html", "md"]):
        environment.get_template(name)


def reuse_onnx_registry() -> None:
    """Build the ONNX exporter's registry of operators once per opset. Each export would spend a second on it."""
    from torch.onnx._internal.exporter._registration import ONNXRegistry

    from datavector.base_creation.trace_base_model import OPSET

    ONNXRegistry.from_torchlib = staticmethod(cache(ONNXRegistry.from_torchlib))
    ONNXRegistry.from_torchlib(opset_version=OPSET)


def serve(listener: socket.socket, checkout: str) -> list[str] | None:
    """Serve until standard input closes, then return None. In each forked child, return the command to run."""
    while sys.stdin not in select.select([listener, sys.stdin], [], [])[0]:
        reap_children()
        connection, _ = listener.accept()
        with connection:
            with suppress(Exception):  # the command meets a broken module too, and its log gets the traceback
                preload(checkout)
            if not os.fork():
                return fork(connection)
    reap_children()
    return None


def reap_children() -> None:
    """Wait for exited children, so that their CPU time counts in `time make test`."""
    with suppress(ChildProcessError):
        while os.waitpid(-1, os.WNOHANG)[0]:
            pass


def fork(connection: socket.socket) -> list[str]:
    """Fork, and return the command in the child. The parent waits for the child and reports its exit code."""
    request, files, *_ = socket.recv_fds(connection, MAX_REQUEST_BYTES, 3)
    if pid := os.fork():
        for file in files:
            os.close(file)
        code = os.waitstatus_to_exitcode(os.waitpid(pid, 0)[1])
        with suppress(BrokenPipeError):  # an aggregator was killed before its job ended
            connection.send(f"exit code {code}".encode())
        os._exit(0)
    command = set_up_child(files, **json.loads(request))
    connection.send(f"id {os.getpid()}".encode())
    return command


def set_up_child(files: Sequence[int], command: list[str], environment: dict[str, str], folder: str) -> list[str]:
    """Set up the session, working directory, environment, import path and standard streams as for `python -m`."""
    os.setsid()
    os.chdir(folder)
    os.environ.clear()
    os.environ.update(environment)
    _reset_inherited_state()
    sys.path[:1] = import_path(folder, environment)
    sys.argv = command.copy()
    for number, file in enumerate(files):
        os.dup2(file, number)
        os.close(file)
    return command


def import_path(folder: str, environment: Mapping[str, str]) -> list[str]:
    """The folders that `python -m` searches before the installed packages."""
    return [folder, *filter(None, environment.get("PYTHONPATH", "").split(os.pathsep))]


def _reset_inherited_state() -> None:
    """Give the child the temporary folder, random seeds and default variables that a new interpreter would have."""
    tempfile.tempdir = None
    importlib.import_module("numpy.random").seed()
    importlib.import_module("torch").default_generator.seed()
    if "datavector" in sys.modules:
        importlib.reload(sys.modules["datavector"])


def run(module: str) -> None:
    """Run the module, and record its exit code for `skip_teardown`: tearing down 2,600 modules takes 0.7 s."""
    try:
        runpy.run_module(module, run_name="__main__", alter_sys=True)
    except SystemExit as system_exit:
        if isinstance(system_exit.code, int):
            exit_codes.append(system_exit.code)
        raise


def skip_teardown() -> None:
    if exit_codes:
        sys.stdout.flush()
        sys.stderr.flush()
        os._exit(exit_codes[0])


if __name__ == "__main__":
    exit_codes: list[int] = []
    atexit.register(skip_teardown)  # registered first, so called last
    with socket.socket(fileno=int(sys.argv[1])) as server_socket:
        child_command = serve(server_socket, sys.argv[2])
    if child_command:
        run(child_command[0])
