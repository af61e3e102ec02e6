"""File corruption as power cuts, full disks and interrupted copies cause it."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path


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
