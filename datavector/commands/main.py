"""The program `datavector`: all commands together, and errors in words.

Each command imports what it needs when it runs, so that `--help` and `predict` stay light.
"""

from __future__ import annotations

import errno
import io
import os
import sys
from collections.abc import Callable
from importlib import import_module, metadata
from importlib.util import find_spec
from typing import Annotated

import typer

from datavector.commands import certs as certs
from datavector.commands import models as models
from datavector.commands.groups import app
from datavector.commands.missing_extras import explain_import_error
from datavector.errors import DataVectorError, Interrupted, UsageError
from datavector.utils.log import log_to_stdout

_WRONG_PATH = {errno.EACCES, errno.EEXIST, errno.EISDIR, errno.ENOENT, errno.ENOTDIR, errno.EPERM, errno.EROFS}

INTERRUPTED = 130  # typer's exit code after Ctrl-C


def main() -> None:
    """Entry point."""
    run(command_line())


def command_line() -> typer.Typer:
    """All commands: the library's, and those that agent and aggregator name as entry points `datavector.commands`."""
    for commands in metadata.entry_points(group="datavector.commands"):
        commands.load()
    return app


def run(command: Callable[[], object]) -> None:
    """Runs a command. A DataVectorError ends the process with its message and what to do next, without a traceback."""
    if isinstance(sys.stdout, io.TextIOWrapper):  # a file's name may not be UTF-8
        sys.stdout.reconfigure(errors="backslashreplace")
    log_to_stdout()
    os.environ.setdefault("GRPC_VERBOSITY", "NONE")  # gRPC's own log; its errors are reported as ours
    try:
        command()
    except Interrupted as stopped:
        print(f"{stopped.message}; {stopped.remedy}", file=sys.stderr)
        sys.exit(stopped.exit_code)
    except Exception as raised:
        if (error := _in_words(raised)) is None:
            raise
        print(f"error: {error.message}\n       {error.remedy}", file=sys.stderr)
        sys.exit(error.exit_code)
    except SystemExit as ended:
        if ended.code != INTERRUPTED:
            raise
        print("interrupted", file=sys.stderr)
        sys.exit(1)


def _in_words(error: Exception) -> DataVectorError | None:
    """The error as people read it; None for a fault of this program, which is shown with its traceback."""
    match error:
        case DataVectorError():
            return error
        case MemoryError():
            return DataVectorError("there is not enough memory", remedy="give this program more, or fewer images")
        case ImportError():
            return explain_import_error(error, sys.argv[1:])
        case OSError() if error.errno in _WRONG_PATH and error.filename is not None:
            what = f"{error.filename}: {error.strerror}"
            return DataVectorError(what, remedy="check the path, and who may write there")
    return None


def _show_version(wanted: bool) -> None:
    if wanted:
        typer.echo(f"datavector {metadata.version('datavector')}")
        raise typer.Exit


@app.command(
    hidden=True, add_help_option=False, context_settings={"ignore_unknown_options": True, "allow_extra_args": True}
)
def demo(context: typer.Context, with_controls: Annotated[bool, typer.Option("--with-controls")] = False) -> None:
    """The older name of `python -m demo`."""
    if find_spec("demo") is None:
        raise UsageError("the demo is not installed with datavector", remedy="run `python -m demo` in a checkout")
    if with_controls:
        typer.echo("--with-controls is ignored: the demo has no controls any more", err=True)
    import_module("demo.__main__").app(context.args, prog_name="datavector demo")


@app.callback()
def common(
    _: Annotated[
        bool, typer.Option("--version", callback=_show_version, is_eager=True, help="Show the version, and exit.")
    ] = False,
) -> None:
    """Merge hospitals' fine-tuned classifiers without their images, without rounds, without waiting."""


if __name__ == "__main__":
    main()
