from collections.abc import Iterator
from contextlib import ExitStack
from pathlib import Path

import pytest

from tests.released.deployment import Deployment
from tests.released.recording import RECORDED, unpack


@pytest.fixture(params=RECORDED)
def recording_name(request: pytest.FixtureRequest) -> str:
    return request.param


@pytest.fixture
def recorded(recording_name: str, tmp_path: Path) -> Iterator[Deployment]:
    """A recording, unpacked for one test."""
    unpack(recording_name, tmp_path)
    with ExitStack() as exit_stack:
        yield Deployment(tmp_path, exit_stack)
