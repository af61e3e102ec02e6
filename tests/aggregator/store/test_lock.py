"""The store lock: a second process is rejected, or waits for the first to exit."""

import threading
from pathlib import Path

import pytest

from aggregator.store import files
from aggregator.store.files import lock_store
from datavector.errors import UsageError


def test_locking_locked_store_raises_usage_error(tmp_path: Path):
    with (
        lock_store(tmp_path),
        pytest.raises(UsageError, match="another aggregator uses the store"),
        lock_store(tmp_path),
    ):
        pass


def test_lock_with_wait_blocks_until_holder_releases(tmp_path: Path, monkeypatch: pytest.MonkeyPatch):
    acquired = threading.Event()
    is_waiting = threading.Event()
    monkeypatch.setattr(files.logger, "info", lambda *_: is_waiting.set())

    def acquire_lock() -> None:
        with lock_store(tmp_path, wait=True):
            acquired.set()

    with lock_store(tmp_path):
        second = threading.Thread(target=acquire_lock)
        second.start()
        assert is_waiting.wait(60)
        assert not acquired.is_set()
    second.join(10)
    assert acquired.is_set()
