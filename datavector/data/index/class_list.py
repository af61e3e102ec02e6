"""The file of `--classes`."""

from pathlib import Path

from datavector.errors import UsageError
from datavector.utils.fs import read_text


def read_classes(file: Path) -> tuple[str, ...]:
    """Read a text file with one class name per line."""
    remedy = "give a text file in UTF-8, with one class per line"
    try:
        text = read_text(file)
    except (OSError, ValueError) as error:
        raise UsageError(f"{file} cannot be read ({error})", remedy=remedy) from error
    classes = tuple(line.strip() for line in text.splitlines() if line.strip())
    if not classes:
        raise UsageError(f"{file} names no class", remedy=remedy)
    return classes
