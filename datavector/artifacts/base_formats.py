"""The formats of `base.json`, and the adapter that completes the older ones in memory: a file's digest is its identity.

`datavector.artifacts.base_model` calls this when it reads the file, and otherwise knows only the newest.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from datavector.artifacts.training_recipe import Mode

BASE_FORMAT = "datavector-base/11"  # has every field
FIRST_READER = "0.23.0"  # the version of DataVector that older ones ask for
FIRST_FORMAT = "datavector-base/1"
READABLE_FORMATS = (FIRST_FORMAT, *(f"datavector-base/{number}" for number in range(3, 11)), BASE_FORMAT)
FULL_FINE_TUNING_FORMATS = ("datavector-base/7", "datavector-base/8")  # they do not name their mode yet

# What the older formats mean by a key that they omit.
IMPLIED_KEYS: Mapping[str, Any] = {
    "origin": {},
    "trained": (),
    "recipe": {},
    "several": False,
    "pictures": 1,
    "fast_bfloat16": False,
}


def upgrade_description(description: Mapping[str, Any]) -> Mapping[str, Any]:
    """Add the keys that the description's format omits."""
    if description["format"] == BASE_FORMAT:
        return description
    upgraded = {**IMPLIED_KEYS, **description}
    if description["format"] == FIRST_FORMAT:
        upgraded |= {"input": upgrade_legacy_input(description["input"]), "taught": {}}
    upgraded["recipe"] = {"mode": _implied_mode(upgraded), **upgraded["recipe"]}
    return upgraded


def _implied_mode(description: Mapping[str, Any]) -> Mode:
    """Return the training mode of a format that does not store it."""
    if description["format"] in FULL_FINE_TUNING_FORMATS:
        return Mode.FULL_RANK_HEAD if description["recipe"].get("head_scale") else Mode.TUNED_HEAD
    return Mode.LAST_BLOCKS if description["trained"] else Mode.CNN


def upgrade_legacy_input(content: Mapping[str, Any]) -> dict[str, Any]:
    """Complete the `input` of the formats datavector-base/1 and datavector-release/2 for `Input.parse`."""
    return {**content, "values": "colour", "window": None, "percentiles": None, "fit": "stretch", "mirror": "both"}
