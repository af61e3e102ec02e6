"""Every `base.json` that a release has written keeps its meaning: the same recipe, field by field.

The expected values are those that DataVector 0.22.0 reads. They must never change.
"""

from __future__ import annotations

import hashlib
import json
import tarfile
from dataclasses import asdict
from pathlib import Path
from typing import Any

import pytest

from datavector.artifacts.base_model import BaseModelFolder
from datavector.utils.fs import canonical_json
from tests.released.recording import RECORDED, RECORDINGS

CNN = {
    "epochs": 8,
    "learning_rate": 3e-4,
    "method": "scaled-sum",
    "min_steps": 0,
    "max_learning_rate": 1e-3,
    "layer_decay": 1.0,
    "head_rate_factor": 1.0,
    "max_gradient_norm": 0.0,
    "patch_dropout": 0.0,
    "head_scale": 0.0,
    "head_ridge": 0.3,
    "augmentation": {"degrees": 10, "shift": 0.05, "zoom": 1.0, "zoom_spread": 0.05, "light": 0.1, "smooth": False},
    "mode": "cnn",
    "trains_on_validation": False,
}
LAST_BLOCKS = CNN | {"learning_rate": 2e-4, "method": "mean", "mode": "last-blocks"}
STORED_IN_FORMAT_7 = {
    "epochs": 5,
    "learning_rate": 5e-5,
    "method": "rescaled-mean",
    "min_steps": 200,
    "max_learning_rate": 1e-4,
    "layer_decay": 0.9,
    "head_rate_factor": 6.0,
    "max_gradient_norm": 1.0,
    "patch_dropout": 0.5,
    "head_scale": 0.25,
    "head_ridge": 0.01,
    "augmentation": {"degrees": 12, "shift": 0.04, "zoom": 1.1, "zoom_spread": 0.15, "light": 0.15, "smooth": True},
}
FULL_RANK = STORED_IN_FORMAT_7 | {"mode": "local-head", "trains_on_validation": False}
LOW_RANK = FULL_RANK | {"mode": "low-rank-head", "trains_on_validation": True}

RECIPES = {
    "609bb02": CNN,  # format 1
    "0d774f8": CNN,  # format 3
    "5b3a581": LAST_BLOCKS,  # format 4
    "d6fc5a7": LAST_BLOCKS,
    "7f81322": LAST_BLOCKS,
    "b8274f9": LAST_BLOCKS,
    "5b87d57": LAST_BLOCKS,
    "4a1ee38": LAST_BLOCKS,
    "6317dc6": LAST_BLOCKS,
    "fd211c7": LAST_BLOCKS,
    "fb87f4a": LAST_BLOCKS,
    "02d2591": LAST_BLOCKS,
    "916b1fd": LAST_BLOCKS,
    "0f5697a": LAST_BLOCKS,
    "0f5697a-guest": LAST_BLOCKS,
    "d6fc5a7-multilabel": LAST_BLOCKS,  # format 5
    "fd211c7-cases": LAST_BLOCKS | {"learning_rate": 5e-5},  # format 6
    "889db01": FULL_RANK,  # format 7
    "f1e9f8d": FULL_RANK | {"trains_on_validation": True},  # format 9
    "1ce9ec3": LOW_RANK,  # format 10
    "2524efa": LOW_RANK,
    "6ade160": LOW_RANK | {"epochs": 12},
    "9c8c35c": LOW_RANK | {"epochs": 12},
    "d4256ac": LOW_RANK | {"epochs": 12},
    "299b788": LOW_RANK | {"epochs": 12},
    "7a039ed": LOW_RANK | {"epochs": 12},
    "7a039ed-erasures": LOW_RANK | {"epochs": 12},
    "7a039ed-offline": LOW_RANK | {"epochs": 12},
    "7a039ed-cases": FULL_RANK | {"epochs": 12, "trains_on_validation": True},
    "7a039ed-multilabel": FULL_RANK | {"trains_on_validation": True},
}
STORED_CNN = {"epochs": 8, "learning_rate": 3e-4, "method": "scaled-sum"}
TUNED_HEAD = {"head_scale": 0.0, "mode": "tuned-head"}
# What no recording has: the format's number, the trained modules, the stored recipe, and its meaning.
UNRECORDED = [
    (3, [], STORED_CNN, CNN),
    (5, [], STORED_CNN, CNN),
    (6, [], STORED_CNN, CNN),
    (7, ["head"], STORED_IN_FORMAT_7 | {"head_scale": 0.0}, FULL_RANK | TUNED_HEAD),
    (8, ["head"], STORED_IN_FORMAT_7 | {"head_scale": 0.0}, FULL_RANK | TUNED_HEAD),
    (8, ["head"], STORED_IN_FORMAT_7, FULL_RANK),
    (
        9,
        ["head"],
        {"mode": "local-head", "augmentation": {"degrees": 180}},
        CNN | {"mode": "local-head", "augmentation": CNN["augmentation"] | {"degrees": 180}},
    ),
]


def recorded_description(name: str) -> bytes:
    with tarfile.open(RECORDINGS / f"{name}.tar.xz") as archive:
        return archive.extractfile("./base/base.json").read()


def assert_recipe(folder: Path, expected: dict[str, Any]) -> None:
    fields = asdict(BaseModelFolder.load_description(folder).recipe)
    assert {name: fields[name] for name in expected} == expected
    assert canonical_json(fields) == canonical_json(expected)  # 10 and 10.0 would give a copy another digest


@pytest.mark.parametrize("name", RECORDED)
def test_recorded_base_model_keeps_its_recipe(name: str, tmp_path: Path):
    (tmp_path / "base.json").write_bytes(recorded_description(name))
    assert_recipe(tmp_path, RECIPES[name])


@pytest.mark.parametrize(("number", "trained", "stored", "expected"), UNRECORDED)
def test_unrecorded_format_or_mode_keeps_its_recipe(number, trained, stored, expected, tmp_path: Path):
    content = json.loads(recorded_description("fd211c7-cases"))
    del content["digest"]
    content |= {"format": f"datavector-base/{number}", "trained": trained, "recipe": stored}
    digest = "sha256:" + hashlib.sha256(canonical_json(content)).hexdigest()
    (tmp_path / "base.json").write_text(json.dumps(content | {"digest": digest}))
    assert_recipe(tmp_path, expected)
