"""Turns a failed import into advice on which extra of `datavector` to install."""

import sys
from collections.abc import Sequence

from datavector.errors import DataVectorError
from datavector.utils.extras import install_remedy

# The commands that need each extra. `predict` and `verify` need none.
_COMMANDS_BY_EXTRA = {
    "pacs": ("results",),
    "agent": ("agent", "check", "evaluate", "patient"),
    "aggregator": (
        "aggregator", "accept", "add-hospital", "approve", "backup", "base import", "init", "pin", "release report",
        "restore", "retry", "status", "unblock",
    ),
    "base": ("base",),
    "client": ("certs", "lineage", "rejoin", "relay", "release", "withdraw"),
    "merge": ("merge",),
    "operator": ("receiver",),
    "serve": ("serve",),
    "simulate": ("demo", "simulate"),
}  # fmt: skip
_PACS_OPTIONS = {"--pacs", "--dicom"}  # with any of these, a command needs the extra `pacs`
_EXTRAS_WITH_TORCH = {"agent", "base", "simulate"}  # other extras need `torch` as well to read PyTorch files


def explain_import_error(error: ImportError, arguments: Sequence[str]) -> DataVectorError:
    """Build the error for an import that failed while the command line `arguments` was running."""
    positionals = [argument for argument in arguments if not argument.startswith("-")]
    command = " ".join(["datavector", *positionals[:1]])
    package = (error.name or "").partition(".")[0]
    if package in sys.stdlib_module_names:
        if sys.platform == "win32":
            return DataVectorError("DataVector runs on Linux and macOS only", remedy="on Windows use WSL or Docker")
        return DataVectorError(
            f"`{command}` needs the standard module {package}, which this Python lacks",
            remedy="use a complete build of Python, such as that of your distribution",
        )
    extras = _required_extras(positionals, {argument.partition("=")[0] for argument in arguments})
    if package in ("torch", "torchvision") and _EXTRAS_WITH_TORCH.isdisjoint(extras):
        extras.append("torch")
    if isinstance(error, ModuleNotFoundError):
        message = f"`{command}` needs the package {error.name}, which is not installed"
    else:
        message = f"`{command}` needs a package that is too old or broken ({error})"
    return DataVectorError(message, remedy=install_remedy(",".join(extras)))


def _required_extras(positionals: Sequence[str], options: set[str]) -> list[str]:
    if options & _PACS_OPTIONS:
        return ["pacs"]
    extra_by_command = {command: extra for extra, commands in _COMMANDS_BY_EXTRA.items() for command in commands}
    extra = extra_by_command.get(" ".join(positionals[:2])) or extra_by_command.get(" ".join(positionals[:1]))
    return [extra] if extra else []
