"""Screening of data vectors with noise: real files, of a base model whose noise is five times a vector's norm."""

from dataclasses import replace

import numpy as np
import pytest

from datavector.artifacts.base_model import BaseModelFolder
from datavector.merge.outliers import find_outliers, measure_vectors
from tests.datavector.merge.helpers import NOISY_SHAPES, SIZE, honest_deltas, noisy_input

BIASES = ("body.bias",)


def scaled(deltas, factor, names=tuple(NOISY_SHAPES)):
    return {name: factor * values if name in names else values for name, values in deltas.items()}


@pytest.fixture
def screen(noisy_base: BaseModelFolder, tmp_path):
    """Return a function that gives the reasons for some weight deltas, which are written with their noise."""

    def run(*deltas, steps=None, base=noisy_base):
        inputs = [noisy_input(tmp_path / str(index), base, delta) for index, delta in enumerate(deltas)]
        return find_outliers(measure_vectors(base, inputs), np.array(steps or [200] * len(deltas)))

    return run


HONEST = [honest_deltas(seed) for seed in range(5)]
RANDOM = honest_deltas(9, cosine=0)


@pytest.mark.parametrize("count", [1, 2, 3, 5])
def test_honest_vectors_pass(screen, count):
    assert screen(*HONEST[:count]) == [""] * count


@pytest.mark.parametrize("size", [0, 0.5, SIZE])
def test_size_is_measured_without_the_noise(noisy_base, tmp_path, size):
    measures = measure_vectors(noisy_base, [noisy_input(tmp_path / "a", noisy_base, scaled(HONEST[0], size / SIZE))])
    assert measures.sizes[0] == pytest.approx(size, rel=0.05)


@pytest.mark.parametrize(
    ("deltas", "steps"),
    [(scaled(HONEST[0], 10), 6000), (honest_deltas(0, cosine=0.05), 200), (scaled(HONEST[0], 0.3), 50)],
    ids=["thirty times the steps", "very different patients", "small hospital"],
)
def test_unusual_honest_vector_passes(screen, deltas, steps):
    assert screen(deltas, *HONEST[1:4], steps=[steps, 200, 200, 200]) == [""] * 4


@pytest.mark.parametrize(
    ("deltas", "steps", "expected"),
    [
        (scaled(HONEST[0], 0), 200, "nothing was learnt"),
        (scaled(HONEST[0], 0, BIASES), 200, "nothing was learnt"),
        (scaled(HONEST[0], 4), 200, "its norm is "),  # with the noise, it is only 1.3 times as long
        (scaled(HONEST[0], 100), 1e8, "its norm is "),
        (scaled(HONEST[0], 5, BIASES), 200, "the norm of its biases is "),
        (scaled(HONEST[0], 500, ("head.bias",)), 200, "the norm of its head is "),
        (scaled(HONEST[0], -1), 200, "mean cosine to the others is -0."),
        (RANDOM, 200, "mean cosine to the others is "),
        (scaled(HONEST[0], 0.1), 200, "which a release would then reveal"),
    ],
    ids=["only noise", "only decay", "outsized", "inflated steps", "biases", "head", "flipped", "random", "short"],
)
def test_faulty_vector_is_flagged_with_reason(screen, deltas, steps, expected):
    reason, *others = screen(deltas, *HONEST[1:4], steps=[steps, 200, 200, 200])
    assert expected in reason
    assert others == [""] * 3


def test_sampling_error_of_the_noise_makes_no_vector_outsized(screen):
    """These vectors are far shorter than the error with which the noise's energy is known."""
    for seed in range(5):
        assert not any(screen(*(scaled(honest_deltas(4 * seed + index), 0.02) for index in range(4))))


def test_outsized_vector_needs_two_others_and_direction_three(screen):
    assert screen(scaled(HONEST[0], 100), HONEST[1]) == ["", ""]
    assert screen(scaled(HONEST[0], -1), *HONEST[1:3]) == ["", "", ""]


def test_majority_of_untrained_vectors_condemns_no_trained_one(screen):
    reasons = screen(*HONEST[:2], *(scaled(deltas, 0.001) for deltas in HONEST[2:]))
    assert [bool(reason) for reason in reasons] == [False, False, True, True, True]


def test_outsized_vector_makes_no_short_one_too_short(screen):
    reasons = screen(scaled(HONEST[0], 0.2), scaled(HONEST[1], 0.2), scaled(HONEST[2], 100))
    assert [bool(reason) for reason in reasons] == [False, False, True]


@pytest.mark.parametrize(("norms", "outliers"), [((4, 1, 1), []), ((40, 1, 1), [0]), ((4, 1, 10), [2])])
def test_large_hospital_neither_is_an_outlier_nor_hides_one(screen, noisy_base, norms, outliers):
    without_noise = replace(noisy_base, recipe=replace(noisy_base.recipe, noise=0))
    reasons = screen(*map(scaled, HONEST, norms, strict=False), steps=[680, 32, 32], base=without_noise)
    assert [index for index, reason in enumerate(reasons) if reason] == outliers
