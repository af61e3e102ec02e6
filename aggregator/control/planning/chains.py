"""Keeps a software upgrade from replacing a model that DataVector 0.15 or older has built.

Such a model is called a *chain* (`ModelVersion.is_chain`). It was merged by other rules, so today's code would build a
different model from the same vectors. `PolicyState` therefore keeps a chain until a hospital sends something new.
`versions._retire_left_behind` retires the chain once clients get a newer model.

Tests: tests/released/test_chains.py.
"""

from __future__ import annotations

from aggregator.control.planning.slot_table import SlotTable
from aggregator.resources.version import ModelVersion
from aggregator.store.updates import Update


def resting_chain(newest: ModelVersion | None, table: SlotTable, update: Update | None) -> ModelVersion | None:
    """Return `newest` if it is a chain (a model built by DataVector 0.15 or older) and is still up to date; else None.

    Up to date means that:

    - the policy has not begun a second training cycle (`update`);
    - every hospital with a usable vector is part of `newest`;
    - each hospital's latest usable vector is already in a released model.
    """
    has_had_next_update = update is not None and update.number > 1
    if newest is None or not newest.is_chain or has_had_next_update:
        return None
    vectors = filter(table.has_valid_start, table.vectors.oldest_first)
    latest = {vector.spec.hospital: vector.name for vector in vectors if vector.is_usable}
    is_complete = latest.keys() <= set(newest.hospitals) and table.released_names.issuperset(latest.values())
    return newest if is_complete else None


def is_kept_chain(newest: ModelVersion, table: SlotTable, update: Update | None) -> bool:
    """Whether `newest` is a chain (a model built by DataVector 0.15 or older) that should not be replaced yet.

    A chain is kept while it is up to date (`resting_chain`), or while `table` has no new vector that can be merged.
    """
    return newest.is_chain and (resting_chain(newest, table, update) is not None or not table.has_news(newest))


def is_left_behind(version: ModelVersion, table: SlotTable) -> bool:
    """Whether a Ready version is outdated: built by DataVector 0.15 or older, or from a former base model.

    `table.versions` holds only the versions of the policy's current base model.
    """
    return version.is_chain or version.name not in table.versions
