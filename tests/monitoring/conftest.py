"""Prometheus' command-line tools, and fixtures re-exported from other test packages."""

import shutil
from collections.abc import Callable
from pathlib import Path

import pytest

from tests.aggregator.conftest import arrive, deliver, space, start_operator, store
from tests.integration.conftest import empty_consortium, new_consortium

__all__ = ["arrive", "deliver", "empty_consortium", "new_consortium", "space", "start_operator", "store"]

RULES = Path(__file__).parent.parent.parent / "charts" / "aggregator" / "rules.yaml"


@pytest.fixture(scope="session")
def tool() -> Callable[[str], str]:
    """A function that finds a Prometheus program, or skips the test: `tool("promtool")`."""

    def find(name: str) -> str:
        path = shutil.which(name)
        if path is None:
            pytest.skip(f"there is no {name} here; Debian's package prometheus has it")
        return path

    return find
