"""Serialization and validation of the training recipe in base.json, and the coordinator's options."""

import json
from dataclasses import asdict

import pytest

from datavector.artifacts.training_recipe import Augmentation, Recipe, default_recipe
from datavector.errors import UsageError


def test_recipe_json_round_trip():
    recipe = Recipe(noise=0.08, augmentation=Augmentation(degrees=180))
    assert Recipe.parse(json.loads(json.dumps(asdict(recipe)))) == recipe


@pytest.mark.parametrize(
    "changes",
    [
        {"min_steps": 10**9},
        {"learning_rate": 2e-4},
        {"max_learning_rate": 1},
        {"patch_dropout": 1},
        {"layer_decay": float("nan")},
        {"noise": -0.08},
        {"noise": float("nan")},
        {"augmentation": {"zoom": 0}},
    ],
    ids=str,
)
def test_recipe_parse_rejects_out_of_range_values(changes):
    with pytest.raises(UsageError):
        Recipe.parse(asdict(Recipe()) | changes)


@pytest.mark.parametrize(
    ("options", "expected"),
    [
        ({"epochs": None, "noise": None}, Recipe(noise=0.08)),
        ({"epochs": 3}, Recipe(epochs=3, min_steps=0, noise=0.08)),
        ({"epochs": 3, "min_steps": 800}, Recipe(epochs=3, min_steps=800, noise=0.08)),
        ({"learning_rate": 5e-4}, Recipe(learning_rate=5e-4, max_learning_rate=5e-4, noise=0.08)),
        ({"augmentation": {"degrees": 0}}, Recipe(augmentation=Augmentation(degrees=0), noise=0.08)),
        ({"noise": 0}, Recipe()),
    ],
    ids=str,
)
def test_options_change_only_what_they_name(options, expected):
    assert Recipe(noise=0.08).with_options(options) == expected


@pytest.mark.parametrize(
    ("options", "remedy"),
    [
        ({"noise": 8}, "such as 0.08"),
        ({"learning_rate": 0.01}, "at most 0.001"),
        ({"min_steps": -1}, "from 0 to 100,000"),
        ({"augmentation": {"blur": 1}}, "degrees, shift"),
    ],
    ids=str,
)
def test_invalid_option_names_the_valid_values(options, remedy):
    with pytest.raises(UsageError) as caught:
        Recipe().with_options(options)
    assert remedy in caught.value.remedy


@pytest.mark.parametrize(
    ("has_attention", "options", "length"),
    [(True, {}, (12, 0)), (False, {}, (5, 200)), (False, {"epochs": 8}, (8, 200))],
)
def test_transformer_trains_more_epochs_and_cnn_has_a_minimum_of_steps(has_attention, options, length):
    recipe = default_recipe(
        has_attention=has_attention, has_batchnorm=False, drops_patches=False, any_orientation=False
    ).with_options(options)
    assert (recipe.epochs, recipe.min_steps) == length
