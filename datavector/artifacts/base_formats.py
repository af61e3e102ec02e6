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
WRITTEN_FORMATS = (
    FORMAT_BASIC,
    FORMAT_PARTLY_FROZEN,
    FORMAT_MULTILABEL,
    FORMAT_CASE_LEVEL,
    FORMAT_FULL_RECIPE,
    FORMAT_TIMM,
    FORMAT_WITH_MODE,
    FORMAT_LOW_RANK_HEAD,
)
READABLE_FORMATS = (FORMAT_LEGACY, *WRITTEN_FORMATS)

# The first version of DataVector that reads each format.
MIN_VERSION_LOW_RANK_HEAD = "0.16.0"
MIN_VERSION_WITH_MODE = "0.15.0"
MIN_VERSION_TIMM = "0.14.0"
MIN_VERSION_FULL_RECIPE = "0.14.0"
MIN_VERSION_CASE_LEVEL = "0.8.0"
MIN_VERSION_MULTILABEL = "0.3.0"
MIN_VERSION_PARTLY_FROZEN = "0.2.0"


def format_fields(
    classes: Classes, trainable_modules: tuple[str, ...], recipe: Recipe, timm: TimmSpec | None
) -> dict[str, str]:
    """Return the oldest format that can describe a base model, and the first version of DataVector that reads it."""
    if recipe.mode is Mode.LOW_RANK_HEAD:
        return {"format": FORMAT_LOW_RANK_HEAD, "needs": MIN_VERSION_LOW_RANK_HEAD}
    if "mode" in recipe.dump():
        return {"format": FORMAT_WITH_MODE, "needs": MIN_VERSION_WITH_MODE}
    if timm is not None:
        return {"format": FORMAT_TIMM, "needs": MIN_VERSION_TIMM}
    if not recipe.is_basic:
        return {"format": FORMAT_FULL_RECIPE, "needs": MIN_VERSION_FULL_RECIPE}
    if classes.is_case_level:
        return {"format": FORMAT_CASE_LEVEL, "needs": MIN_VERSION_CASE_LEVEL}
    if classes.is_multilabel:
        return {"format": FORMAT_MULTILABEL, "needs": MIN_VERSION_MULTILABEL}
    if trainable_modules:
        return {"format": FORMAT_PARTLY_FROZEN, "needs": MIN_VERSION_PARTLY_FROZEN}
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
