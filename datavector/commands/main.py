"""Entry point of the `datavector` program: assembles the commands, and turns errors into messages and exit codes.

Commands import their dependencies when they run, so that `--help` and `predict` start quickly.
"""

import atexit
import errno
import gc
import io
import os
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from importlib import import_module, metadata
from typing import Annotated

import typer

# --help lists the commands, and their headings, in the order of these imports, after TRIAL_COMMANDS.
# isort: off
from datavector.commands import certs as certs
from datavector.commands import inference as inference
from datavector.commands import models as models
from datavector.commands import serve as serve

# isort: on
from datavector.commands.groups import app
from datavector.commands.missing_extras import explain_import_error
from datavector.errors import DataVectorError, Interrupted
from datavector.utils.log import log_to_stdout

_PATH_ERRNOS = {errno.EACCES, errno.EEXIST, errno.EISDIR, errno.ENOENT, errno.ENOTDIR, errno.EPERM, errno.EROFS}

CTRL_C_EXIT_CODE = 130  # as Typer sets it
TRIAL_COMMANDS = ("demo", "simulate")


def main() -> None:
    """Entry point."""
    atexit.register(gc.freeze)  # spares the last garbage collections, which take a second once torch is imported
    # pip installs Triton with torch. Nothing here needs it, and importing it prints leak warnings at exit.
    sys.modules.setdefault("triton", None)  # type: ignore[arg-type]
    command = command_line()
    with exit_on_error():
        command()


def command_line() -> typer.Typer:
    """Return the Typer app with all commands, including those of the packages that stand on this library."""
    for name in TRIAL_COMMANDS:
        import_module(f"datavector_trials.commands.{name}")
    for entry_point in metadata.entry_points(group="datavector.commands"):
        entry_point.load()
    app.registered_commands.sort(key=lambda command: command.name not in TRIAL_COMMANDS)
    return app


@contextmanager
def exit_on_error() -> Iterator[None]:
    """Wrap a command. A DataVectorError ends the process with its message, remedy and exit code, and no traceback."""
    if isinstance(sys.stdout, io.TextIOWrapper):  # a file's name may not be UTF-8
        sys.stdout.reconfigure(errors="backslashreplace")
    log_to_stdout()
    os.environ.setdefault("GRPC_VERBOSITY", "NONE")  # gRPC's failures surface as DataVectorErrors instead
    try:
        yield
    except Interrupted as interruption:
        print(f"{interruption.message}; {interruption.remedy}", file=sys.stderr)
        sys.exit(interruption.exit_code)
    except Exception as raised:
        error = _as_user_error(raised)
        if error is None:
            raise
        print(f"error: {error.message}\n       {error.remedy}", file=sys.stderr)
        sys.exit(error.exit_code)
    except SystemExit as system_exit:
        if system_exit.code != CTRL_C_EXIT_CODE:
            raise
        print("interrupted", file=sys.stderr)
        sys.exit(1)


def _as_user_error(error: Exception) -> DataVectorError | None:
    """Translate an exception into an error for the user; None for a bug, which keeps its traceback."""
    match error:
        case DataVectorError():
            return error
        case MemoryError():
            return DataVectorError(
                "there is not enough memory", remedy="give this program more memory, or use fewer images"
            )
        case ImportError():
            return explain_import_error(error, sys.argv[1:])
        case OSError() if error.errno in _PATH_ERRNOS and error.filename is not None:
            message = f"{error.filename}: {error.strerror}"
            return DataVectorError(message, remedy="check the path and its permissions")
    return None


def _show_version(requested: bool) -> None:
    if requested:
        typer.echo(f"datavector {metadata.version('datavector')}")
        raise typer.Exit


@app.callback()
def global_options(
    _: Annotated[
        bool, typer.Option("--version", callback=_show_version, is_eager=True, help="Show the version, and exit.")
    ] = False,
) -> None:
    """Asynchronous federated learning for medical image classifiers.

    Hospitals keep their images and upload weight deltas, which an aggregator merges and releases as an ONNX model.
    """


if __name__ == "__main__":
    main()
