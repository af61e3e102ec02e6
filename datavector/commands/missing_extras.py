"""Explains a failed import: which extra of pyproject.toml to install."""

from __future__ import annotations

import sys
from collections.abc import Sequence

from datavector.errors import DataVectorError

# The commands that need each extra. `predict` and `verify` need none.
_COMMANDS = {
    "archive": ("results",),
    "agent": ("agent", "check", "evaluate"),
    "aggregator": (
        "aggregator", "accept", "admit", "approve", "backup", "base import", "release-quarantine", "restore", "status",
    ),
    "base": ("base",),
    "exchange": ("carry", "certs", "rejoin", "release", "uses", "withdraw"),
    "merge": ("merge",),
    "operator": ("receiver",),
    "serve": ("serve",),
}  # fmt: skip
_ARCHIVE_OPTIONS = {"--archive", "--dicom"}  # with them a command needs the extra `archive`
_WITH_TORCH = {"agent", "base"}  # other commands need `networks` besides for PyTorch's files


def explain_import_error(error: ImportError, arguments: Sequence[str]) -> DataVectorError:
    """The error for a command line during which an import failed."""
    words = [word for word in arguments if not word.startswith("-")]
    command = " ".join(["datavector", *words[:1]])
    package = (error.name or "").partition(".")[0]
    if package in sys.stdlib_module_names:
        if sys.platform == "win32":
            return DataVectorError("DataVector runs on Linux and macOS only", remedy="on Windows use WSL or Docker")
        return DataVectorError(
            f"`{command}` needs the standard module {package}, which this Python lacks",
            remedy="use a complete build of Python, such as that of your distribution",
        )
    extras = _extras_of(words, {word.partition("=")[0] for word in arguments})
    if package in ("torch", "torchvision") and _WITH_TORCH.isdisjoint(extras):
        extras.append("networks")
    requirement = f"datavector[{','.join(extras)}]" if extras else "datavector"
    if isinstance(error, ModuleNotFoundError):
        message = f"`{command}` needs the package {error.name}, which is not installed"
    else:
        message = f"`{command}` needs a package that is too old or broken ({error})"
    return DataVectorError(message, remedy=f"run: pip install '{requirement}'")


def _extras_of(words: Sequence[str], options: set[str]) -> list[str]:
    if options & _ARCHIVE_OPTIONS:
        return ["archive"]
    extra_of = {command: extra for extra, commands in _COMMANDS.items() for command in commands}
    extra = extra_of.get(" ".join(words[:2])) or extra_of.get(" ".join(words[:1]))
    return [extra] if extra else []
