"""Fixtures: consortia of real agents, and each kind of registry."""

from tests.aggregator.registries.conftest import backend, no_refused_writes
from tests.histories.consortium import new_consortium

__all__ = ["backend", "new_consortium", "no_refused_writes"]
