"""Fixtures: consortia of real agents, and each kind of registry."""

from tests.aggregator.registries.conftest import backend, no_refused_writes
from tests.histories.consortium import found

__all__ = ["backend", "found", "no_refused_writes"]
