"""What becomes of a *chain*, a version that DataVector 0.15 or older has built (`ModelVersion.is_chain`).

The slot table gives another model from the same vectors, but an upgrade alone must release nothing. So `PolicyState`
keeps a chain until there is something new, and `versions` retires it once clients have moved on.
"""

from __future__ import annotations

from aggregator.control.planning.slot_table import SlotTable
from aggregator.resources.version import ModelVersion
from aggregator.store.updates import Update


def resting_chain(newest: ModelVersion | None, table: SlotTable, update: Update | None) -> ModelVersion | None:
    """Return the newest version if it is a chain, until a hospital uploads or withdraws."""
    has_had_next_update = update is not None and update.number > 1
    if newest is None or not newest.is_chain or has_had_next_update:
        return None
    vectors = filter(table.has_valid_start, table.vectors.oldest_first)
    latest = {vector.spec.hospital: vector.name for vector in vectors if vector.is_usable}
    is_complete = latest.keys() <= set(newest.hospitals) and table.released_names.issuperset(latest.values())
    return newest if is_complete else None


def is_kept_chain(newest: ModelVersion, table: SlotTable, update: Update | None) -> bool:
    """Whether the newest version is a chain that rests, or to which the table would add nothing."""
    return newest.is_chain and (resting_chain(newest, table, update) is not None or not table.has_news(newest))


def is_left_behind(version: ModelVersion, table: SlotTable) -> bool:
    """Whether a Ready version is none that the table would build: a chain, or one of a former base model."""
    return version.is_chain or version.name not in table.versions
