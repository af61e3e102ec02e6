"""Start `datavector` commands as processes of their own.

The demo starts an agent twelve times, and each would spend seconds on importing torch. On Linux, the processes are
therefore forked from a server that has imported it once. On macOS, a forked process cannot use the GPU.
"""

import gc
import multiprocessing
import os
import runpy
import signal
import sys
from collections.abc import Iterator, Sequence
from contextlib import chdir, contextmanager
from multiprocessing import forkserver
from multiprocessing.process import BaseProcess
from pathlib import Path

from threadpoolctl import threadpool_limits

MAX_STOP_SECONDS = 30
PROGRAM: Sequence[str] = ("datavector",)  # a module and its first arguments
# Not onnxruntime: it starts a thread, which would not survive a fork.
PRELOADED_MODULES = ["torchvision.models", "cryptography.x509", "grpc", "jinja2", "onnx", "pydantic.main", "typer"]
USES_FORK_SERVER = sys.platform == "linux"

Process = BaseProcess


def start_fork_server() -> None:
    """Let the server import in the background. Without this call, each process imports for itself."""
    if USES_FORK_SERVER:
        multiprocessing.set_forkserver_preload(PRELOADED_MODULES)
        # The server must not import a user's random.py from the working directory, and must outlast Ctrl-C quietly.
        handler = signal.signal(signal.SIGINT, signal.SIG_IGN)
        with chdir(sys.prefix):
            forkserver.ensure_running()
        signal.signal(signal.SIGINT, handler)
    else:
        os.environ["PYTHONSAFEPATH"] = "1"  # nor must a spawned interpreter import it


@contextmanager
def running(arguments: Sequence[str], log: Path, threads: int) -> Iterator[Process]:
    """Run a command while the block runs, and stop it afterwards. Its output is appended to `log`."""
    context = multiprocessing.get_context("forkserver") if USES_FORK_SERVER else multiprocessing.get_context("spawn")
    process = context.Process(target=_run, args=([*PROGRAM, *arguments], log, threads))
    log.touch()
    try:
        with _deferred_signals():
            process.start()
        yield process
    finally:
        if process.is_alive():
            process.terminate()
            process.join(MAX_STOP_SECONDS)
            process.kill()
            process.join()


def _run(command: list[str], log: Path, threads: int) -> None:
    with log.open("ab") as output:
        os.dup2(output.fileno(), sys.stdout.fileno())
        os.dup2(output.fileno(), sys.stderr.fileno())
    os.environ["OMP_NUM_THREADS"] = str(threads)
    if torch := sys.modules.get("torch"):  # the server's libraries have read that variable already
        torch.set_num_threads(threads)
    threadpool_limits(threads)
    gc.freeze()  # or the first collection copies the memory that is shared with the server
    sys.argv = command
    runpy.run_module(command[0], run_name="__main__", alter_sys=True)


@contextmanager
def _deferred_signals() -> Iterator[None]:
    """Defer Ctrl-C and SIGTERM until the block ends. During a start, they would leave an orphaned process."""
    received: list[int] = []
    previous_handlers = {
        number: signal.signal(number, lambda number, _frame: received.append(number))
        for number in (signal.SIGINT, signal.SIGTERM)
    }
    try:
        yield
    finally:
        for signal_number, handler in previous_handlers.items():
            signal.signal(signal_number, handler)
        for number in received:
            signal.raise_signal(number)
