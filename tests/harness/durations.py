"""With --measure FILE, appends the seconds of each test and of each shared fixture to a file of JSON lines."""

import json
import time
from pathlib import Path

import pytest


def pytest_addoption(parser):
    parser.addoption("--measure", type=Path, metavar="FILE", help="append the seconds of tests and fixtures to FILE")


def pytest_configure(config):
    if path := config.getoption("measure"):
        config.pluginmanager.register(Stopwatch(path.resolve()))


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
