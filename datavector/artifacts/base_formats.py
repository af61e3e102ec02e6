"""The formats of `base.json`, and the adapter that completes the older ones in memory: a file's digest is its identity.

A base model of an older format is *retired*. Its releases are served and evaluated, but nothing is trained or merged
for it, and `datavector base upgrade` creates its successor.

`datavector.artifacts.base_model` calls this when it reads the file, and otherwise knows only the newest.
"""

from collections.abc import Mapping
from typing import Any

BASE_FORMAT = "datavector-base/11"  # has every field
FIRST_READER = "0.23.0"  # the version of DataVector that older ones ask for
FIRST_FORMAT = "datavector-base/1"
READABLE_FORMATS = (FIRST_FORMAT, *(f"datavector-base/{number}" for number in range(3, 11)), BASE_FORMAT)

# What the older formats mean by a key that they omit.
IMPLIED_KEYS: Mapping[str, Any] = {"origin": {}, "recipe": {}, "several": False, "pictures": 1, "measured_noise": 0.0}
# The fields of an older recipe that still matter: for the status, and for a hospital's test split.
IMPLIED_RECIPE: Mapping[str, Any] = {"method": "scaled-sum", "trains_on_validation": False}


def upgrade_description(description: Mapping[str, Any]) -> Mapping[str, Any]:
    """Add the keys that the description's format omits."""
    if description["format"] == BASE_FORMAT:
        return description
    upgraded = {**IMPLIED_KEYS, **description}
    if description["format"] == FIRST_FORMAT:
        upgraded |= {"input": upgrade_legacy_input(description["input"]), "taught": {}}
    upgraded["trained"] = description.get("trained") or [name for name, _ in description["tensors"]]
    upgraded["recipe"] = {name: upgraded["recipe"].get(name, implied) for name, implied in IMPLIED_RECIPE.items()}
    return upgraded


def upgrade_legacy_input(content: Mapping[str, Any]) -> dict[str, Any]:
    """Complete the `input` of the formats datavector-base/1 and datavector-release/2 for `Input.parse`."""
    return {**content, "values": "colour", "window": None, "percentiles": None, "fit": "stretch", "mirror": "both"}
