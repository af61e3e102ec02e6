"""The file of `--classes`."""

from __future__ import annotations

from pathlib import Path

from datavector.data.index.label_spelling import require_legible
from datavector.errors import UsageError
from datavector.utils.fs import read_text_and_guess


def read_classes(file: Path) -> tuple[str, ...]:
    """Read a text file with one class name per line."""
    remedy = "give a text file with one class per line"
    try:
        text, is_guessed = read_text_and_guess(file)
    except (OSError, ValueError) as error:
        raise UsageError(f"{file} cannot be read ({error})", remedy=remedy) from error
    classes = tuple(line.strip() for line in text.splitlines() if line.strip())
    if is_guessed:
        require_legible(classes, file)
    if not classes:
        raise UsageError(f"{file} names no class", remedy=remedy)
    return classes
