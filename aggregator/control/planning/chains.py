"""How the planner treats a *chain*: a version that DataVector 0.15 or older has built (`ModelVersion.is_chain`).

Those releases combined vectors by other rules, so today's slot table gives a different model from the same vectors. An
upgrade alone must not release a new model. `PolicyState` therefore keeps a chain as the policy's model until a hospital
sends something new. `versions` retires the chain once clients get a newer version.

Tests: tests/released/test_chains.py.
"""

from __future__ import annotations

from aggregator.control.planning.slot_table import SlotTable
from aggregator.resources.version import ModelVersion
from aggregator.store.updates import Update


def resting_chain(newest: ModelVersion | None, table: SlotTable, update: Update | None) -> ModelVersion | None:
    """Return the newest version if it is a chain and nothing has happened since it was built; otherwise None.

    Such a chain *rests*: it stays the policy's model until a hospital uploads or withdraws a vector.
    """
    has_had_next_update = update is not None and update.number > 1
    if newest is None or not newest.is_chain or has_had_next_update:
        return None
    vectors = filter(table.has_valid_start, table.vectors.oldest_first)
    latest = {vector.spec.hospital: vector.name for vector in vectors if vector.is_usable}
    is_complete = latest.keys() <= set(newest.hospitals) and table.released_names.issuperset(latest.values())
    return newest if is_complete else None


def is_kept_chain(newest: ModelVersion, table: SlotTable, update: Update | None) -> bool:
    """Whether the newest version is a chain that stays the policy's model.

    A chain stays while it rests, and also while the slot table has no new vector that could be merged.
    """
    return newest.is_chain and (resting_chain(newest, table, update) is not None or not table.has_news(newest))


def is_left_behind(version: ModelVersion, table: SlotTable) -> bool:
    """Whether a Ready version is obsolete in kind: it is a chain, or it belongs to the policy's former base model."""
    return version.is_chain or version.name not in table.versions
