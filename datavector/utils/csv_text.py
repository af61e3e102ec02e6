"""CSV files that people open in a spreadsheet."""

from __future__ import annotations

import csv
import io
from collections.abc import Iterable
from pathlib import Path

from datavector.utils.fs import atomic_write


def as_text(cell: str) -> str:
    """Put a space before text that a spreadsheet would compute."""
    return f" {cell}" if cell.startswith(("=", "+", "-", "@", "\t", "\r")) else cell


def write_private_csv(path: Path, rows: Iterable[Iterable[object]], *, encoding: str = "utf-8") -> None:
    """Write a table that only its owner can read."""
    text = io.StringIO()
    csv.writer(text).writerows([as_text(cell) if isinstance(cell, str) else cell for cell in row] for row in rows)
    with atomic_write(path, mode=0o600) as file:
        file.write(text.getvalue().encode(encoding, errors="backslashreplace"))
