"""Advice on installing DataVector's optional dependencies (extras)."""

from collections.abc import Iterator
from contextlib import contextmanager

from datavector.errors import UsageError


def install_remedy(extras: str) -> str:
    """Word the remedy that installs these comma-separated extras; "" installs the required dependencies only.

    It installs from the source folder, because the name `datavector` on a package index is not this project's.
    """
    requirement = f"'.[{extras}]'" if extras else "."
    return (
        f"run `pip install {requirement}` in the DataVector source folder; for a wheel or Git, see docs/installation.md"
    )


@contextmanager
def requires_extra(extras: str, message: str) -> Iterator[None]:
    """Turn an ImportError into a UsageError that says how to install the comma-separated `extras`."""
    try:
        yield
    except ImportError as error:
        raise UsageError(message, remedy=install_remedy(extras)) from error
