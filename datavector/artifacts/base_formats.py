"""The formats of `base.json`: which one a base model is written in, and what the older ones omit.

`datavector.artifacts.base_model` calls this when it writes or reads the file, and otherwise knows only the newest.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from datavector.artifacts.timm_spec import TimmSpec
from datavector.artifacts.training_recipe import Mode, Recipe
from datavector.labels import Classes

# A base model is written in the oldest format that can describe it, so that older agents can read it.
FORMAT_LOW_RANK_HEAD = "datavector-base/10"  # has the mode of that name
FORMAT_WITH_MODE = "datavector-base/9"  # has a recipe that names its mode
FORMAT_TIMM = "datavector-base/8"  # has a timm backbone
FORMAT_FULL_RECIPE = "datavector-base/7"  # has a recipe with more than the basic fields
FORMAT_CASE_LEVEL = "datavector-base/6"
FORMAT_MULTILABEL = "datavector-base/5"
FORMAT_PARTLY_FROZEN = "datavector-base/4"
FORMAT_BASIC = "datavector-base/3"
FORMAT_LEGACY = "datavector-base/1"  # read, but no longer written

# The first version of DataVector that reads each format after the basic one, oldest first.
MIN_VERSIONS = {
    FORMAT_PARTLY_FROZEN: "0.2.0",
    FORMAT_MULTILABEL: "0.3.0",
    FORMAT_CASE_LEVEL: "0.8.0",
    FORMAT_FULL_RECIPE: "0.14.0",
    FORMAT_TIMM: "0.14.0",
    FORMAT_WITH_MODE: "0.15.0",
    FORMAT_LOW_RANK_HEAD: "0.16.0",
}
WRITTEN_FORMATS = (FORMAT_BASIC, *MIN_VERSIONS)
READABLE_FORMATS = (FORMAT_LEGACY, *WRITTEN_FORMATS)


def format_fields(
    classes: Classes, trainable_modules: tuple[str, ...], recipe: Recipe, timm: TimmSpec | None
) -> dict[str, str]:
    """Return the oldest format that can describe a base model, and the first version of DataVector that reads it."""
    is_needed_by_format = {
        FORMAT_LOW_RANK_HEAD: recipe.mode is Mode.LOW_RANK_HEAD,
        FORMAT_WITH_MODE: "mode" in recipe.dump(),
        FORMAT_TIMM: timm is not None,
        FORMAT_FULL_RECIPE: not recipe.is_basic,
        FORMAT_CASE_LEVEL: classes.is_case_level,
        FORMAT_MULTILABEL: classes.is_multilabel,
        FORMAT_PARTLY_FROZEN: bool(trainable_modules),
    }
    for file_format, is_needed in is_needed_by_format.items():  # newest first
        if is_needed:
            return {"format": file_format, "needs": MIN_VERSIONS[file_format]}
    return {"format": FORMAT_BASIC}


def upgrade_description(description: Mapping[str, Any]) -> dict[str, Any]:
    """Add default values for the keys that the description's format may omit."""
    file_format = description["format"]
    upgraded = dict(description)
    if file_format == FORMAT_LEGACY:
        upgraded["input"] = upgrade_legacy_input(description["input"])
        upgraded["taught"] = {}
    if file_format in (FORMAT_LEGACY, FORMAT_BASIC):
        upgraded = {"origin": {}, "trained": (), "recipe": {}, **upgraded}
    if file_format not in (FORMAT_MULTILABEL, FORMAT_CASE_LEVEL):
        upgraded.setdefault("several", False)
    if file_format != FORMAT_CASE_LEVEL:
        upgraded.setdefault("pictures", 1)
    if file_format not in (FORMAT_WITH_MODE, FORMAT_LOW_RANK_HEAD):
        upgraded["recipe"] = {**upgraded["recipe"], "mode": _implied_mode(upgraded)}
    return upgraded


def _implied_mode(description: Mapping[str, Any]) -> Mode:
    """Return the training mode of a format that does not store it."""
    if description["format"] in (FORMAT_FULL_RECIPE, FORMAT_TIMM):
        return Mode.FULL_RANK_HEAD if description["recipe"].get("head_scale") else Mode.TUNED_HEAD
    return Mode.LAST_BLOCKS if description["trained"] else Mode.CNN


def upgrade_legacy_input(content: Mapping[str, Any]) -> dict[str, Any]:
    """Complete the `input` of the formats datavector-base/1 and datavector-release/2 for `Input.parse`."""
    return {**content, "values": "colour", "window": None, "percentiles": None, "fit": "stretch", "mirror": "both"}
