"""The noise that `write_vector` adds."""

import hashlib
from dataclasses import replace

import numpy as np
import pytest

from datavector.artifacts.base_model import Input, save_base
from datavector.artifacts.training_recipe import Recipe
from datavector.artifacts.vector import open_vector, write_vector
from datavector.artifacts.vector_noise import add_noise, default_min_noise, noise_scales

SHAPES = {"a.weight": (201, 99), "b.weight": (201, 99), "a.bias": (201,), "head.weight": (2, 99), "head.bias": (2,)}
DELTA = np.float32(2**-7)


@pytest.fixture
def base(tmp_path):
    tensors = {name: np.full(shape, -0.5, np.float32) for name, shape in SHAPES.items()}
    tensors |= {"frozen.weight": np.ones((3, 3), np.float32), "zero.weight": np.zeros((3, 3), np.float32)}
    return save_base(
        tmp_path / "base", name="noisy", architecture="handmade", classes=("cat", "dog"), head_seed=0, pretrained="",
        input=Input(8, (0.5,) * 3, (0.5,) * 3), tensors=tensors, trained=("a", "b", "head", "zero"),
        recipe=Recipe(noise=0.08), measured_noise=0.02,
    )  # fmt: skip


def with_recipe(base, **changes):
    return replace(base, recipe=replace(base.recipe, **changes))


def fine_tune(base):
    with base.open() as weights:
        return {name: weights.read(name) + DELTA for name in base.trainable_layout.by_name}


def noise_of(base, tuned, secret=b"north"):
    path = base.path / "vector"
    write_vector(path, base, tuned, secret)
    with open_vector(path, base) as vector:
        return {name: (vector.read(name) - DELTA).ravel() for name in vector.layout.by_name}


def is_uncorrelated(first, second):
    return abs(np.corrcoef(first, second)[0, 1]) < 0.03


def test_only_trained_matrices_get_noise(base):
    assert noise_scales(base) == pytest.approx({"a.weight": 0.04, "b.weight": 0.04})
    assert {name for name, noise in noise_of(base, fine_tune(base)).items() if noise.any()} == {"a.weight", "b.weight"}
    assert noise_scales(with_recipe(base, head_rate_factor=6)).keys() == {"a.weight", "b.weight", "head.weight"}
    assert not noise_scales(with_recipe(base, noise=0))


def test_noise_is_gaussian_and_has_the_stated_energy(base):
    noise = noise_of(base, fine_tune(base))
    assert np.quantile(noise["a.weight"] / 0.04, [0.0228, 0.1587, 0.5, 0.8413, 0.9772]) == pytest.approx(
        [-2, -1, 0, 1, 2], abs=0.05
    )
    energy = 0.04**2 * (noise["a.weight"].size + noise["b.weight"].size)
    assert sum(np.square(values).sum() for values in noise.values()) == pytest.approx(energy, rel=0.02)


def test_same_weights_give_the_same_bytes(base, tmp_path):
    assert len({write_vector(tmp_path / name, base, fine_tune(base), b"north") for name in ("first", "second")}) == 1


def test_noise_is_never_shared(base):
    tuned = fine_tune(base)
    noise = noise_of(base, tuned)
    others = [
        noise_of(base, tuned, b"south"),
        noise_of(base, tuned | {"head.bias": np.nextafter(tuned["head.bias"], 0)}),
        noise_of(with_recipe(base, noise=0.16), tuned),  # two multiples of one draw would give the weights away
        noise_of(replace(base, digest="sha256:" + 64 * "0"), tuned),
    ]
    assert all(is_uncorrelated(noise["a.weight"], other["a.weight"]) for other in others)
    assert is_uncorrelated(noise["a.weight"], noise["b.weight"])
    assert is_uncorrelated(*np.split(noise["a.weight"][:-1], 2))


def test_noise_is_the_same_on_every_machine_and_in_every_version():
    noisy = add_noise(np.zeros(100_000, np.float32), "a.weight", 0.04, bytes(32))
    assert hashlib.sha256(noisy.tobytes()).hexdigest()[:16] == "6e3b7c21eaf6d950"


def test_default_minimum_for_dinov2_small_ignores_what_the_base_model_records(base):
    assert default_min_noise(base) == 0.02
    assert default_min_noise(replace(base, architecture="dinov2_small")) == 0.08
