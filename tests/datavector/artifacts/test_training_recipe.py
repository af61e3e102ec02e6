"""Serialization and validation of the training recipe in base.json."""

import json
from dataclasses import asdict

import pytest

from datavector.artifacts.training_recipe import (
    CNN_RECIPE,
    LAST_BLOCKS_RECIPE,
    RULES,
    Mode,
    Recipe,
    full_fine_tuning_recipe,
    timm_recipe,
)
from datavector.errors import UsageError

FULL = full_fine_tuning_recipe(any_orientation=True)


@pytest.mark.parametrize("recipe", [CNN_RECIPE, LAST_BLOCKS_RECIPE, FULL])
def test_recipe_json_round_trip(recipe):
    assert Recipe.parse(json.loads(json.dumps(asdict(recipe)))) == recipe


@pytest.mark.parametrize(("images", "dinov2_steps", "timm_steps"), [(48, 156, 150), (200, 204, 200), (2560, 1920, 800)])
def test_default_training_lengths(images, dinov2_steps, timm_steps):
    timm = timm_recipe(is_batchnorm_cnn=False, is_plain_vit=True, any_orientation=True)
    assert (FULL.expected_steps(images), timm.expected_steps(images)) == (dinov2_steps, timm_steps)


def test_every_mode_has_rules():
    assert RULES.keys() == {*Mode}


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
        Recipe.parse(asdict(FULL) | changes)
