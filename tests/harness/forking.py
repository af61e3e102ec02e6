"""Start commands from a fork server that has imported torch, which saves about 6 CPU seconds per command.

    agent = start("datavector", "agent", "--once", code=ROOT, output=Path("agent.log"), environment=os.environ)
    assert agent.wait() == 0

A command runs as under `python -m`: from any checkout, as `__main__`, with its own process id, signals and exit code.
Only what Python or a preloaded module reads at start-up, such as `-P` or PYTHONHASHSEED, has no effect.

Two servers serve all workers of a test run. One has imported this checkout's code too, and the other is for older
releases. pytest starts them, they import at their first command, and they exit with pytest, even if pytest is killed.
Outside pytest, and on systems other than Linux, `start` starts new interpreters.
"""

import asyncio
import gc
import json
import os
import select
import signal
import socket
import subprocess
import sys
import weakref
from collections.abc import Mapping, Sequence
from contextlib import ExitStack, suppress
from functools import partial
from pathlib import Path
from types import SimpleNamespace
from typing import IO, TYPE_CHECKING, Any

from tests.harness import fork_server

if TYPE_CHECKING:
    import pytest

ADDRESS_VARIABLE = "TESTS_FORK_AT"  # the environment variable with the prefix of the servers' socket names
ROOT = Path(__file__).parents[2]
PRELOADED_CHECKOUTS = {"current": str(ROOT), "released": ""}  # by server; the one for releases preloads no checkout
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
    needs_real_child = options.get("stderr") == subprocess.PIPE or options.get("preexec_fn")
    if ADDRESS_VARIABLE not in os.environ or not is_module or needs_real_child:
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
                files[0], self.stdin = map(open, os.pipe(), "rw", strict=True)
                child_files.enter_context(files[0])
            if stdin == subprocess.DEVNULL:
                files[0] = child_files.enter_context(open(os.devnull))  # noqa: PTH123
            if stdout == subprocess.PIPE:
                self.stdout, files[1] = map(open, os.pipe(), "rw", strict=True)
                child_files.enter_context(files[1])
            files.append(2 if stderr is None else files[1] if stderr == subprocess.STDOUT else stderr)
            descriptors = [file if isinstance(file, int) else file.fileno() for file in files]
            self._connection = socket.socket(socket.AF_UNIX, socket.SOCK_SEQPACKET)
            weakref.finalize(self, self._connection.close)
            self._connection.connect(_socket_name(_choose_server(cwd, environment)))
            socket.send_fds(self._connection, [json.dumps(request).encode()], descriptors)
            self.pid = self._receive("id")

    def __enter__(self) -> Forked:
        return self

    def __exit__(self, *_: object) -> None:
        for file in (self.stdin, self.stdout):
            if file:
                file.close()
        self.wait()

    def poll(self) -> int | None:
        if self.returncode is None and select.select([self._connection], [], [], 0)[0]:
            self.wait()
        return self.returncode

    def wait(self, timeout: float | None = None) -> int:
        if self.returncode is None:
            if not select.select([self._connection], [], [], timeout)[0]:
                raise subprocess.TimeoutExpired("the forked command", timeout or 0)
            self.returncode = self._receive("exit code", socket.MSG_PEEK)  # another thread may be waiting, too
        return self.returncode

    def send_signal(self, number: int) -> None:
        if self.poll() is None:
            with suppress(ProcessLookupError):  # it has ended, and its exit code is on the way
                os.kill(self.pid, number)

    def terminate(self) -> None:
        self.send_signal(signal.SIGTERM)

    def kill(self) -> None:
        self.send_signal(signal.SIGKILL)

    def _receive(self, name: str, flags: int = 0) -> int:
        label, _, number = self._connection.recv(100, flags).decode().rpartition(" ")
        if label != name:
            raise ChildProcessError(f"the forked process gave no {name}, but {label!r} {number!r}")
        return int(number)


class ForkedJob:
    """A forked merge job, with the subset of `asyncio.subprocess.Process` that the standalone aggregator uses."""

    def __init__(self, command: Sequence[str]) -> None:
        errors, child_errors = map(open, os.pipe(), ("rb", "wb"), strict=True)
        with child_errors:
            self._process = popen(command, stdin=subprocess.PIPE, stderr=child_errors)
        self.pid = self._process.pid
        self.kill = self._process.kill
        self.stderr = SimpleNamespace(read=partial(asyncio.to_thread, errors.read))

    async def wait(self) -> int:
        return await asyncio.to_thread(self._process.wait)


def fork_merge_jobs() -> None:
    """Let a standalone aggregator in this process fork its merge jobs. They are then not its children."""
    start_process = asyncio.create_subprocess_exec

    async def start_job_or_process(*command: str, **options: Any) -> ForkedJob | asyncio.subprocess.Process:
        return ForkedJob(command) if "aggregator.job" in command else await start_process(*command, **options)

    asyncio.create_subprocess_exec = start_job_or_process


def _choose_server(folder: Path, environment: Mapping[str, str]) -> str:
    """Choose by the first package `datavector` on a command's import path."""
    import_path = [*fork_server.import_path(str(folder), environment), ROOT]
    package = next(path for entry in import_path if (path := Path(entry, "datavector")).is_dir())
    return "current" if package.samefile(ROOT / "datavector") else "released"


def _socket_name(server: str) -> str:
    return f"\0{os.environ[ADDRESS_VARIABLE]}-{server}"


def pytest_collection_finish() -> None:
    if "datavector.base_creation.trace_base_model" in sys.modules:
        fork_server.reuse_onnx_registry()
    gc.freeze()  # spares later garbage collections the imported modules, such as torch


def pytest_configure(config: pytest.Config) -> None:
    """Start the fork servers, once for all workers and nested runs of pytest."""
    fork_server.trade_memory_for_speed()
    if sys.platform != "linux" or ADDRESS_VARIABLE in os.environ:
        return
    environment = {name: value for name, value in os.environ.items() if name != "PYTHONPATH"}
    os.environ[ADDRESS_VARIABLE] = f"datavector-tests-{os.getpid()}"
    config.add_cleanup(lambda: os.environ.pop(ADDRESS_VARIABLE))
    for name, checkout in PRELOADED_CHECKOUTS.items():
        with socket.socket(socket.AF_UNIX, socket.SOCK_SEQPACKET) as listener:
            listener.bind(_socket_name(name))
            listener.listen()
            server = subprocess.Popen(
                [sys.executable, fork_server.__file__, str(listener.fileno()), checkout], pass_fds=[listener.fileno()],
                stdin=subprocess.PIPE, env=environment | {"OMP_NUM_THREADS": "1"}, start_new_session=True,
            )  # fmt: skip
        config.add_cleanup(server.communicate)
