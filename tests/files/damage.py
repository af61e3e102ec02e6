"""File corruption as power cuts, full disks and interrupted copies cause it."""

import errno
import os
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from unittest.mock import patch


def damages(file: Path) -> Iterator[str]:
    """Corrupt a file in several ways in turn, yielding a label for each. Restore the file at the end."""
    original = file.read_bytes()
    half = original[: len(original) // 2]
    for name, content in {"empty": b"", "half": half, "half zeros": half.ljust(len(original), b"\0")}.items():
        file.write_bytes(content)
        yield f"{file.name}: {name}"
    file.write_bytes(bytes(len(original)))
    yield f"{file.name}: zeros"
    file.write_bytes(original)


@contextmanager
def read_errors(*paths: Path) -> Iterator[None]:
    """Within the block, these files give EIO when they are opened for reading, as on a soft mount."""
    open_file = open

    def open_or_fail(file, mode="r", *arguments, **options):
        if mode == "rb" and str(file) in map(str, paths):
            raise OSError(errno.EIO, os.strerror(errno.EIO), str(file))
        return open_file(file, mode, *arguments, **options)

    with patch("io.open", open_or_fail), patch("builtins.open", open_or_fail):
        yield
