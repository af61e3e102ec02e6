"""CSV files that people open in a spreadsheet."""

import codecs
import csv
import io
from collections.abc import Iterable
from pathlib import Path
from typing import Literal

from datavector.utils.fs import atomic_write


def _as_text(cell: str) -> str:
    """Put a space before text that a spreadsheet would compute."""
    return f" {cell}" if cell.startswith(("=", "+", "-", "@", "\t", "\r")) else cell


def write_table(
    path: Path, rows: Iterable[Iterable[object]], *, bom: Literal["always", "if_needed", "never"], mode: int = 0o600
) -> None:
    """Write a table in UTF-8, by default for its owner alone.

    Args:
        bom: when to begin with the byte order mark. Excel needs it for non-ASCII text, and some scripts trip over it.
    """
    text = io.StringIO()
    csv.writer(text).writerows([_as_text(cell) if isinstance(cell, str) else cell for cell in row] for row in rows)
    content = text.getvalue().encode(errors="backslashreplace")
    with atomic_write(path, mode=mode) as file:
        if bom == "always" or (bom == "if_needed" and not content.isascii()):
            file.write(codecs.BOM_UTF8)
        file.write(content)
