"""Base model artifacts: content-addressed, and verified on every load."""

import json
import shutil
from dataclasses import asdict, replace
from pathlib import Path

import numpy as np
import pytest

from datavector.artifacts.base_model import (
    BASE_DESCRIPTION_FILE,
    DISTRIBUTED_FILES,
    BaseModelFolder,
    Input,
    Origin,
    find_head,
    is_batchnorm_statistic,
    save_base,
)
from datavector.artifacts.training_recipe import Recipe
from datavector.errors import BaseModelError, UsageError
from datavector.labels import Classes
from datavector.utils.fs import canonical_json, sha256_file

INPUT = Input(32, (0.5, 0.4, 0.3), (0.2, 0.2, 0.2))


def save_tiny_base(path: Path, **changes: object) -> BaseModelFolder:
    tensors = {
        "bn.running_mean": np.zeros(3, np.float32),
        "bn.running_var": np.ones(3, np.float32),
        "bn.weight": np.ones(3, np.float32),
        "head.weight": np.arange(6, dtype=np.float32).reshape(2, 3),
    }
    arguments = {
        "name": "tiny", "architecture": "handmade", "classes": ("cat", "dog"), "input": INPUT, "head_seed": 7,
        "pretrained": "", "tensors": tensors,
    }  # fmt: skip
    return save_base(path, **{**arguments, **changes})


@pytest.fixture
def base(tmp_path: Path) -> BaseModelFolder:
    return save_tiny_base(tmp_path / "base")


def rewrite_description(path: Path, **changes: object) -> None:
    """Change keys of base.json (None removes one), and update its digest."""
    content = {**json.loads((path / BASE_DESCRIPTION_FILE).read_text()), **changes}
    content = {key: value for key, value in content.items() if key != "digest" and value is not None}
    (path / "canonical").write_bytes(canonical_json(content))
    (path / BASE_DESCRIPTION_FILE).write_text(
        json.dumps({**content, "digest": f"sha256:{sha256_file(path / 'canonical')}"})
    )


def test_base_model_save_load_round_trip(base):
    loaded = BaseModelFolder.load(base.path, digest=base.digest)
    assert loaded == base
    assert (loaded.name, loaded.classes, loaded.input, loaded.head_seed) == ("tiny", ("cat", "dog"), INPUT, 7)
    assert not loaded.is_retired
    with loaded.open() as weights:
        assert weights.read("head.weight").tolist() == [[0, 1, 2], [3, 4, 5]]


def test_legacy_base_without_training_fields_is_retired_and_keeps_its_vector_layout(base):
    rewrite_description(base.path, format="datavector-base/3", origin=None, trained=None, recipe=None)
    legacy = BaseModelFolder.load(base.path)
    assert (legacy.origin, legacy.is_retired, legacy.recipe.noise) == (Origin(), True, 0)
    assert legacy.vector_layout.tensors == legacy.layout.tensors


def test_partially_trainable_base_keeps_its_recipe(tmp_path):
    recipe = Recipe(epochs=4, learning_rate=1e-4)
    base = save_tiny_base(tmp_path / "part", trained=("head",), recipe=recipe)
    assert (list(base.trainable_layout.by_name), base.recipe.epochs) == (["head.weight"], 4)
    changed = base.with_weights(tmp_path / "changed", {"head.weight": np.ones((2, 3), np.float32)})
    assert (changed.trained, changed.recipe) == (base.trained, base.recipe)


@pytest.mark.parametrize("recipe", [{"epochs": 0}, {"learning_rate": 0.1}, {"epochs": "many"}, {"method": 1}])
def test_load_rejects_invalid_recipe(base, recipe):
    rewrite_description(base.path, recipe=recipe)
    with pytest.raises(BaseModelError, match="does not describe"):
        BaseModelFolder.load(base.path)


def test_base_digest_is_independent_of_its_path(base, tmp_path):
    assert save_tiny_base(tmp_path / "again").digest == base.digest
    assert BaseModelFolder.load(shutil.copytree(base.path, tmp_path / "copy")).digest == base.digest


@pytest.mark.parametrize(
    "change",
    [
        {"name": "other"},
        {"classes": ("dog", "cat")},
        {"head_seed": 8},
        {"input": Input(33, INPUT.mean, INPUT.std)},
        {"reference_summary": {"images": {"cat": 9, "dog": 11}}},
    ],
    ids=lambda change: next(iter(change)),
)
def test_base_digest_covers_metadata(base, tmp_path, change):
    assert save_tiny_base(tmp_path / "other", **change).digest != base.digest


def test_base_digest_covers_weights(base, tmp_path):
    with base.open() as weights:
        tensors = {spec.name: weights.read(spec.name) for spec in base.layout.tensors}
    tensors["bn.weight"] = tensors["bn.weight"] * 2
    assert save_tiny_base(tmp_path / "other", tensors=tensors).digest != base.digest


@pytest.mark.parametrize("name", DISTRIBUTED_FILES)
def test_load_rejects_corrupted_truncated_or_missing_base_file(base, name):
    path = base.path / name
    content = path.read_bytes()
    for position in range(0, len(content), max(len(content) // 40, 1)):
        path.write_bytes(content[:position] + bytes([content[position] ^ 1]) + content[position + 1 :])
        with pytest.raises(BaseModelError):
            BaseModelFolder.load(base.path)
    path.write_bytes(content[:-2])
    with pytest.raises(BaseModelError):
        BaseModelFolder.load(base.path)
    path.unlink()
    with pytest.raises(BaseModelError):
        BaseModelFolder.load(base.path)


def test_load_rejects_base_with_unexpected_digest(base):
    with pytest.raises(BaseModelError, match=f"is {base.digest}, but sha256:0 was requested"):
        BaseModelFolder.load(base.path, digest="sha256:0")


@pytest.mark.parametrize("text", ["[]", "null", "3", "{}", "{", '"x"', "\ud800".encode("utf-8", "surrogatepass")])
def test_load_rejects_malformed_base_json(base, text):
    (base.path / BASE_DESCRIPTION_FILE).write_bytes(text if isinstance(text, bytes) else text.encode())
    with pytest.raises(BaseModelError):
        BaseModelFolder.load(base.path)


@pytest.mark.parametrize(
    "change",
    [
        {"classes": None},
        {"input": {"size": 3}},
        {"input": None},
        {"taught": None},
        {"weights_sha256": None},
        {"tensors": [["a"]]},
        {"tensors": [["b", [1]], ["a", [1]]]},
        {"tensors": [["a", [1]]]},
        {"tensors": 5},
        {"input": {**INPUT.dump(), "fit": "bent"}},
        {"input": {**INPUT.dump(), "window": [0, 1]}},
    ],
    ids=str,
)
def test_load_rejects_base_json_with_valid_digest_but_invalid_fields(base, change):
    rewrite_description(base.path, **change)
    with pytest.raises(BaseModelError):
        BaseModelFolder.load(base.path)


def test_format_1_base_loads_with_its_digest_and_legacy_preprocessing(base):
    preprocessing = {"size": 32, "mean": [0.5, 0.4, 0.3], "std": [0.2] * 3}
    rewrite_description(base.path, format="datavector-base/1", input=preprocessing, taught=None, recipe=None)
    digest = json.loads((base.path / BASE_DESCRIPTION_FILE).read_text())["digest"]
    loaded = BaseModelFolder.load(base.path, digest=digest)
    assert loaded.input == replace(INPUT, values="colour", fit="stretch", mirror="both", orient_dicom=False)
    assert (loaded.classes, loaded.reference_summary) == (base.classes, {})


@pytest.mark.parametrize(
    ("changes", "expected_message"),
    [
        (
            {"format": "datavector-base/12", "needs": None},
            "datavector-base/12, .* reads datavector-base/11 at most; .*a newer DataVector",
        ),
        ({"format": "datavector-base/12", "needs": "7.1"}, "it is intact, and needs DataVector 7.1 or newer"),
        ({"format": "datavector-base/2"}, "has the format 'datavector-base/2', and this software reads"),
    ],
)
def test_unsupported_base_format_error_explains_version_mismatch(base, changes, expected_message):
    rewrite_description(base.path, **changes)
    with pytest.raises(BaseModelError, match=expected_message):
        BaseModelFolder.load(base.path)


@pytest.mark.parametrize(
    ("options", "message"),
    [
        ({"values": "measured"}, "have no window; say which values become black and white"),
        ({"values": "measured", "window": (0, 9), "percentiles": (1, 99)}, "have a window and percentiles"),
        ({"window": (0, 9)}, "colour images have a window"),
        ({"values": "measured", "window": (240, -160)}, "values from 240 to -160; give the lower one first"),
        ({"values": "measured", "window": (0, np.inf)}, "values from 0 to inf"),
        ({"values": "measured", "percentiles": (1, 101)}, "give two from 0 to 100"),
        ({"fit": "bent"}, "fit is 'bent'; give one of pad, crop, stretch"),
    ],
)
def test_invalid_preprocessing_options_are_rejected(options, message):
    with pytest.raises(UsageError, match=message):
        replace(INPUT, **options)


def test_preprocessing_survives_save_and_has_readable_description(tmp_path):
    preprocessing = replace(INPUT, values="measured", window=(-160.0, 240.0), fit="crop", mirror="left-right")
    assert save_tiny_base(tmp_path, input=preprocessing).input == preprocessing
    assert str(preprocessing) == (
        "raw intensities, of which -160 is black and 240 white, centre-cropped to a square, scaled to 32 x 32 pixels"
    )


@pytest.mark.parametrize("classes", [(), ("cat",), ("cat", "cat")])
def test_save_base_requires_at_least_two_distinct_classes(tmp_path, classes):
    with pytest.raises(BaseModelError, match="classes are"):
        save_tiny_base(tmp_path / "base", classes=classes)
    assert not (tmp_path / "base").exists()


@pytest.mark.parametrize("non_finite", [np.nan, np.inf])
def test_save_base_rejects_non_finite_weights(tmp_path, non_finite):
    with pytest.raises(BaseModelError, match=r"tensor w is not finite"):
        save_tiny_base(tmp_path / "base", tensors={"w": np.array([1, non_finite], np.float32)})


def test_vector_layout_metadata_contains_base_digest(base):
    assert dict(base.vector_layout.metadata) == {"format": "datavector/1", "base": base.digest}
    assert list(base.vector_layout.by_name) == ["bn.weight", "head.weight"]


def test_is_batchnorm_statistic_matches_only_running_mean_and_var():
    assert is_batchnorm_statistic("bn.running_mean")
    assert is_batchnorm_statistic("bn.running_var")
    assert not is_batchnorm_statistic("bn.weight")
    assert not is_batchnorm_statistic("running_mean.bias")


@pytest.mark.parametrize("unknown", [{"label_smoothing": 0.1}, {"augmentation": {"blur": 1}}], ids=str)
def test_unknown_recipe_field_error_advises_upgrade(tmp_path, unknown):
    recipe = Recipe()
    base = save_tiny_base(tmp_path / "base", recipe=recipe)
    rewrite_description(base.path, recipe=asdict(recipe) | unknown)
    with pytest.raises(BaseModelError) as caught:
        BaseModelFolder.load(base.path)
    assert caught.value.remedy.startswith("upgrade")


def test_every_base_model_has_one_format_with_every_field(base, tmp_path):
    other = save_tiny_base(
        tmp_path / "other", classes=Classes("ab", max_images=4), recipe=Recipe(), measured_noise=0.04
    )
    descriptions = [json.loads((folder.path / "base.json").read_bytes()) for folder in (base, other)]
    assert descriptions[0].keys() == descriptions[1].keys()
    for description in descriptions:
        assert (description["format"], description["needs"]) == ("datavector-base/11", "0.23.0")
        assert description["recipe"].keys() == Recipe.__dataclass_fields__.keys()
        assert description["input"]["orient_dicom"] is True


def test_head_is_found_among_inner_layers_of_its_size():
    shapes = {
        f"{layer}.{kind}": shape
        for layer in ("blocks.0.fc", "head")
        for kind, shape in (("weight", (4, 9)), ("bias", (4,)))
    }
    assert find_head(shapes | {"norm.weight": (4,), "norm.bias": (4,)}, 4) == "head"
