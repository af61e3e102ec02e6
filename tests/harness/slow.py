"""Marks tests as slow by their measured time, and as core if tests/core.txt names them or their file.

`pytest --measure FILE` appends the seconds of each test and shared fixture to a file of JSON lines, from which
`python -m tests.harness.slow FILE` writes tests/slow.txt. `make mark-slow` does both.
"""

import json
import sys
import time
from collections import Counter, defaultdict
from pathlib import Path

import pytest

SLOW_LIST = Path(__file__).parents[1] / "slow.txt"
CORE_LIST = SLOW_LIST.with_name("core.txt")
MAX_QUICK_SECONDS = 1


def pytest_addoption(parser):
    parser.addoption("--measure", type=Path, metavar="FILE", help="append the seconds of tests and fixtures to FILE")


def pytest_configure(config):
    if path := config.getoption("measure"):
        config.pluginmanager.register(Stopwatch(path.resolve()))


@pytest.hookimpl(tryfirst=True)  # before -m deselects
def pytest_collection_modifyitems(items):
    listed = set(SLOW_LIST.read_text(encoding="utf-8").splitlines())
    core = set(CORE_LIST.read_text(encoding="utf-8").splitlines())
    for item in items:
        if core & {_function(item.nodeid), item.nodeid.partition("::")[0]}:
            item.add_marker("core")
        if listed & {item.nodeid, _function(item.nodeid)} and not item.get_closest_marker("story"):
            item.add_marker("slow")


def find_slow_tests(records):
    """Return the slow tests' IDs, or a function's if all its tests are slow.

    A shared fixture's time is divided among those of its tests that would otherwise be quick.
    """
    tests = {record["test"]: record for record in records if "test" in record}
    fixture_seconds = defaultdict(float)
    for record in records:
        if name := record.get("fixture"):
            fixture_seconds[name] = max(fixture_seconds[name], record["seconds"])
    candidates = [record for record in tests.values() if record["seconds"] < MAX_QUICK_SECONDS]
    users = Counter(name for record in candidates for name in record["fixtures"])
    shares = {name: fixture_seconds[name] / count for name, count in users.items()}
    quick = {
        record["test"]
        for record in candidates
        if record["seconds"] + sum(shares[name] for name in record["fixtures"]) < MAX_QUICK_SECONDS
    }
    partly_quick = set(map(_function, quick))
    return sorted({test if _function(test) in partly_quick else _function(test) for test in tests.keys() - quick})


class Stopwatch:
    """A shared fixture's time is its own, and does not count for the test that happens to need it first."""

    def __init__(self, path):
        self._path = path
        self._fixture_seconds = 0.0

    @pytest.hookimpl(wrapper=True)
    def pytest_fixture_setup(self, fixturedef):
        start = self._clock()
        try:
            return (yield)
        finally:
            if fixturedef.scope != "function":
                seconds = self._clock() - start
                self._fixture_seconds += seconds
                self._append(fixture=_name(fixturedef), seconds=seconds)

    @pytest.hookimpl(wrapper=True)
    def pytest_runtest_protocol(self, item):
        start = self._clock()
        request = item._request
        try:
            return (yield)
        finally:
            shared = [_name(fixture) for fixture in request._fixture_defs.values() if fixture.scope != "function"]
            self._append(test=item.nodeid, seconds=self._clock() - start, fixtures=shared)

    def _clock(self):
        return time.perf_counter() - self._fixture_seconds

    def _append(self, **record):
        with self._path.open("a") as file:
            print(json.dumps(record), file=file)


def _name(fixture):
    return f"{fixture.func.__module__}.{fixture.argname}"


def _function(test):
    return test.partition("[")[0]


if __name__ == "__main__":
    measured = [json.loads(line) for line in Path(sys.argv[1]).read_text().splitlines()]
    SLOW_LIST.write_text("".join(f"{test}\n" for test in find_slow_tests(measured)), encoding="utf-8")
