"""The states of a release on disk. `tests/aggregator/embedded/test_publishing.py` has them in use."""

import time
from pathlib import Path

import pytest

from datavector.release.states import (
    GRACE_NS,
    delete_release,
    delete_replaced_states,
    home_of,
    list_homes,
    list_states,
    new_state,
    newest_state,
)


@pytest.fixture
def home(tmp_path: Path) -> Path:
    (tmp_path / "brain-1").mkdir()
    return tmp_path / "brain-1"


def add_state(home: Path) -> Path:
    with new_state(home) as state:
        state.mkdir()
    return newest_state(home)


def test_state_is_named_after_its_version_and_knows_its_home(home):
    state = add_state(home)
    assert (state.name, home_of(state), home_of(home)) == (home.name, home, home)
    assert state != home


def test_state_whose_build_fails_leaves_nothing(home):
    with pytest.raises(ZeroDivisionError), new_state(home) as state:
        state.mkdir(1 // 0)
    assert list_states(home) == [home]
    assert not list(home.parent.rglob("partial"))


def test_new_state_is_the_newest_although_the_clock_has_gone_back(home, monkeypatch):
    first = add_state(home)
    monkeypatch.setattr(time, "time_ns", lambda: 1)
    assert [add_state(home), first, home] == list_states(home)


def test_grace_period_counts_from_the_replacement(home, monkeypatch):
    first = add_state(home)
    later = time.time_ns() + 2 * GRACE_NS
    monkeypatch.setattr(time, "time_ns", lambda: later)
    second = add_state(home)
    delete_replaced_states(home)
    assert [state.exists() for state in (home, first, second)] == [False, True, True]
    assert list_homes(home.parent) == {home}


def test_deletion_leaves_no_state(home):
    add_state(home)
    delete_release(home)
    assert not list(home.parent.iterdir())
