"""Serialization and validation of the training recipe in base.json."""

import json

import pytest

from datavector.artifacts.training_recipe import CNN_RECIPE, LAST_BLOCKS_RECIPE, Recipe, full_fine_tuning_recipe
from datavector.errors import UsageError

FULL = full_fine_tuning_recipe(any_orientation=True)


@pytest.mark.parametrize("recipe", [CNN_RECIPE, LAST_BLOCKS_RECIPE, FULL])
def test_recipe_json_round_trip(recipe):
    assert Recipe.parse(json.loads(json.dumps({"mode": recipe.mode, **recipe.dump()}))) == recipe


def test_last_blocks_recipe_dumps_only_legacy_fields():
    assert LAST_BLOCKS_RECIPE.dump() == {"epochs": 8, "learning_rate": 2e-4, "method": "mean"}


@pytest.mark.parametrize(
    "changes",
    [
        {"min_steps": 10**9},
        {"learning_rate": 2e-4},
        {"max_learning_rate": 1},
        {"patch_dropout": 1},
        {"layer_decay": float("nan")},
        {"head_ridge": 0},
        {"augmentation": {"zoom": 0}},
    ],
    ids=str,
)
def test_recipe_parse_rejects_out_of_range_values(changes):
    with pytest.raises(UsageError):
        Recipe.parse({"mode": FULL.mode} | FULL.dump() | changes)
