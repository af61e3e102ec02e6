"""Handles *chains*: model versions that DataVector 0.15 or older has built (`ModelVersion.is_chain`).

DataVector 0.15 combined vectors by other rules, so today's code would build a different model from the same vectors.
But a software upgrade alone must not release a new model. `PolicyState` therefore keeps a chain as the policy's model
until a hospital sends something new. The module `versions` retires the chain once clients get a newer version.

Tests: tests/released/test_chains.py.
"""

from __future__ import annotations

from aggregator.control.planning.slot_table import SlotTable
from aggregator.resources.version import ModelVersion
from aggregator.store.updates import Update


def resting_chain(newest: ModelVersion | None, table: SlotTable, update: Update | None) -> ModelVersion | None:
    """Return the newest version if DataVector 0.15 or older built it, and nothing has happened since; otherwise None.

    Such a version is called a *resting chain*. It stays the policy's model until a hospital uploads or withdraws a
    vector.
    """
    has_had_next_update = update is not None and update.number > 1
    if newest is None or not newest.is_chain or has_had_next_update:
        return None
    vectors = filter(table.has_valid_start, table.vectors.oldest_first)
    latest = {vector.spec.hospital: vector.name for vector in vectors if vector.is_usable}
    is_complete = latest.keys() <= set(newest.hospitals) and table.released_names.issuperset(latest.values())
    return newest if is_complete else None


def is_kept_chain(newest: ModelVersion, table: SlotTable, update: Update | None) -> bool:
    """Whether the newest version was built by DataVector 0.15 or older (a "chain"), and should stay the policy's model.

    It stays if nothing has happened since it was built. It also stays if no new vector can be merged yet.
    """
    return newest.is_chain and (resting_chain(newest, table, update) is not None or not table.has_news(newest))


def is_left_behind(version: ModelVersion, table: SlotTable) -> bool:
    """Whether a Ready version was built by DataVector 0.15 or older, or belongs to the policy's former base model."""
    return version.is_chain or version.name not in table.versions
