"""A fork server that has imported torch, which saves about 6 CPU seconds per command.

    agent = start("datavector", "agent", "--once", code=ROOT, output=Path("agent.log"), environment=os.environ)
    assert agent.wait() == 0

A command runs as under `python -m`: from any checkout, as `__main__`, with its own process id, signals and exit code.
Only third-party modules are preloaded.

One server serves all workers of a test run. pytest starts it, it imports at the first command, and it exits with
pytest, even if pytest is killed. Outside pytest, and on systems other than Linux, `start` starts new interpreters.
"""

from __future__ import annotations

import atexit
import gc
import importlib
import json
import os
import runpy
import select
import signal
import socket
import subprocess
import sys
import weakref
from collections.abc import Mapping, Sequence
from contextlib import ExitStack, suppress
from pathlib import Path
from typing import IO, TYPE_CHECKING, Any

if TYPE_CHECKING:
    import pytest

ADDRESS_VARIABLE = "TESTS_FORK_AT"  # the environment variable that names the socket
# Not onnxruntime, which starts a thread: locks that the thread holds during a fork would never be released.
PRELOADED_MODULES = (
    "torch", "torchvision.models", "torchvision.transforms.v2", "onnxscript", "cryptography.x509", "grpc", "jinja2",
    "prometheus_client", "pydantic", "rich.progress", "typer", "yaml", "numpy.ma", "pydantic.fields", "pydantic.main",
    "pydantic.type_adapter", "pydicom", "onnxscript.function_libs.torch_lib.ops",
)  # fmt: skip
GC_THRESHOLD = 20_000  # allocations between garbage collections; Python's default is 700
MAX_REQUEST_BYTES = 1 << 20  # bytes
subprocess_popen = subprocess.Popen  # the original, for programs in which `popen` replaces it


def start(
    module: str, *arguments: str | Path, code: Path, output: Path, environment: Mapping[str, str], folder: Path = Path()
) -> subprocess.Popen[bytes] | Forked:
    """Start `python -m module` in a new session, without standard input.

    Args:
        code: the folder to import packages from, before those on the PYTHONPATH of `environment`.
        output: the file for both standard output and standard error.
        environment: the complete environment.
        folder: the working directory.
    """
    path = os.pathsep.join(filter(None, [str(code), environment.get("PYTHONPATH")]))
    environment = {**environment, "PYTHONPATH": path}
    command = [module, *map(str, arguments)]
    with output.open("w") as file:
        return popen(
            [sys.executable, "-m", *command], stdin=subprocess.DEVNULL, stdout=file, stderr=subprocess.STDOUT,
            env=environment, cwd=folder, start_new_session=True,
        )  # fmt: skip


def popen(args: Sequence[str], **options: Any) -> subprocess.Popen[Any] | Forked:
    """Replace `subprocess.Popen`, also in product code: fork `[sys.executable, "-m", ...]` commands if possible."""
    is_module = args[0] == sys.executable and "-m" in args[1:3]
    if ADDRESS_VARIABLE not in os.environ or not is_module or options.get("stderr") == subprocess.PIPE:
        return subprocess_popen(args, **options)
    return Forked(list(args[args.index("-m") + 1 :]), **options)


class Forked:
    """A forked command in its own session, with the subset of `subprocess.Popen` that tests and product code use.

    Pipes are in text mode.
    """

    def __init__(
        self, command: Sequence[str], *, stdin: IO[Any] | int | None = None, stdout: IO[Any] | int | None = None,
        stderr: IO[Any] | int | None = None, env: Mapping[str, str] | None = None, cwd: Path = Path(), **_: bool,
    ) -> None:  # fmt: skip
        self.returncode: int | None = None
        self.stdin = self.stdout = None
        environment = {
            **(env or os.environ),
            ADDRESS_VARIABLE: os.environ[ADDRESS_VARIABLE],
        }  # the child may fork commands too
        request = {"command": command, "environment": environment, "folder": str(cwd.absolute())}
        with ExitStack() as child_files:
            files: list[IO[Any] | int] = [0 if stdin is None else stdin, 1 if stdout is None else stdout]
            if stdin == subprocess.PIPE:
                files[0], self.stdin = map(open, os.pipe(), "rw")
                child_files.enter_context(files[0])
            if stdin == subprocess.DEVNULL:
                files[0] = child_files.enter_context(open(os.devnull))  # noqa: PTH123
            if stdout == subprocess.PIPE:
                self.stdout, files[1] = map(open, os.pipe(), "rw")
                child_files.enter_context(files[1])
            files.append(2 if stderr is None else files[1] if stderr == subprocess.STDOUT else stderr)
            descriptors = [file if isinstance(file, int) else file.fileno() for file in files]
            self._parent = socket.socket(socket.AF_UNIX, socket.SOCK_SEQPACKET)
            weakref.finalize(self, self._parent.close)
            self._parent.connect("\0" + os.environ[ADDRESS_VARIABLE])
            socket.send_fds(self._parent, [json.dumps(request).encode()], descriptors)
            self.pid = self._receive("id")

    def __enter__(self) -> Forked:
        return self

    def __exit__(self, *_: object) -> None:
        for file in (self.stdin, self.stdout):
            if file:
                file.close()
        self.wait()

    def poll(self) -> int | None:
        if self.returncode is None and select.select([self._parent], [], [], 0)[0]:
            self.wait()
        return self.returncode

    def wait(self, timeout: float | None = None) -> int:
        if self.returncode is None:
            if not select.select([self._parent], [], [], timeout)[0]:
                raise subprocess.TimeoutExpired("the forked command", timeout or 0)
            self.returncode = self._receive("exit code", socket.MSG_PEEK)  # another thread may be waiting, too
        return self.returncode

    def send_signal(self, number: int) -> None:
        if self.poll() is None:
            os.kill(self.pid, number)

    def terminate(self) -> None:
        self.send_signal(signal.SIGTERM)

    def kill(self) -> None:
        self.send_signal(signal.SIGKILL)

    def _receive(self, name: str, flags: int = 0) -> int:
        label, _, number = self._parent.recv(100, flags).decode().rpartition(" ")
        if label != name:
            raise ChildProcessError(f"the forked process gave no {name}, but {label!r} {number!r}")
        return int(number)


def pytest_collection_finish() -> None:
    _collect_less_garbage()


def _collect_less_garbage() -> None:
    """Spare later collections the imported modules, such as torch. In a forked child, they would copy that memory."""
    gc.freeze()
    gc.set_threshold(GC_THRESHOLD)


def pytest_configure(config: pytest.Config) -> None:
    """Start the fork server, once for all workers."""
    if sys.platform != "linux" or hasattr(config, "workerinput"):
        return
    address = f"datavector-tests-{os.getpid()}"
    with socket.socket(socket.AF_UNIX, socket.SOCK_SEQPACKET) as listener:
        listener.bind("\0" + address)
        listener.listen()
        environment = {name: value for name, value in os.environ.items() if name != "PYTHONPATH"}
        server = subprocess.Popen(
            [sys.executable, __file__, str(listener.fileno())], pass_fds=[listener.fileno()], stdin=subprocess.PIPE,
            env=environment | {"OMP_NUM_THREADS": "1"}, start_new_session=True,
        )  # fmt: skip
    os.environ[ADDRESS_VARIABLE] = address

    def stop_server() -> None:
        del os.environ[ADDRESS_VARIABLE]
        server.communicate()

    config.add_cleanup(stop_server)


# --- The fork server ---------------------------------------------------------------------------------------------


def serve(listener: socket.socket) -> list[str] | None:
    """Serve until standard input closes, then return None. In each forked child, return the command to run."""
    while sys.stdin not in select.select([listener, sys.stdin], [], [])[0]:
        reap_children()
        connection, _ = listener.accept()
        with connection:
            for module in PRELOADED_MODULES:
                importlib.import_module(module)
            _collect_less_garbage()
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
    sys.path[:1] = [folder, *filter(None, environment.get("PYTHONPATH", "").split(os.pathsep))]
    sys.argv = command.copy()
    for number, file in enumerate(files):
        os.dup2(file, number)
        os.close(file)
    return command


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
        child_command = serve(server_socket)
    if child_command:
        run(child_command[0])
