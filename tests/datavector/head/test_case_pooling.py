"""Pooling image-level logits into case-level logits."""

import numpy as np
import pytest
import torch

from datavector.backbones.factory import log_mean_exp_pool
from datavector.head.case_pooling import (
    SHARPNESS,
    find_decisive_images,
    pool_logits,
    pool_without_images,
    pooling_weights,
)

CASE_SIZES = (1, 3, 2)


def random_logits(classes: int) -> np.ndarray:
    return np.random.default_rng(0).normal(size=(sum(CASE_SIZES), classes)).astype(np.float32)


def test_single_high_logit_image_dominates_pooled_case_logit() -> None:
    logits = np.zeros((40, 2), np.float32)
    logits[17, 1] = 3
    pooled = pool_logits(logits, (40,), is_multilabel=False)
    assert pooled[0, 0] == 0
    assert pooled[0, 1] == pytest.approx(3 - np.log(40) / SHARPNESS, abs=0.01), "the mean would be 0.075"
    assert find_decisive_images(logits, (40,), is_multilabel=False)[0, 1] == 17
    assert pooling_weights(logits, (40,), is_multilabel=False)[17, 1] > 0.99


def test_pooling_a_single_image_case_returns_its_logits() -> None:
    logits = random_logits(3)
    np.testing.assert_allclose(pool_logits(logits, CASE_SIZES, is_multilabel=False)[0], logits[0], rtol=1e-6)


def test_numpy_pooling_matches_torch_log_mean_exp_pool() -> None:
    logits = random_logits(3)
    expected = torch.cat([log_mean_exp_pool(case_logits) for case_logits in torch.from_numpy(logits).split(CASE_SIZES)])
    np.testing.assert_allclose(pool_logits(logits, CASE_SIZES, is_multilabel=False), expected, rtol=1e-5)


def test_multilabel_pooling_depends_only_on_present_minus_absent_logits() -> None:
    logits = random_logits(4)
    pooled = pool_logits(logits, CASE_SIZES, is_multilabel=True)
    differences = pool_logits(logits[:, 1::2] - logits[:, ::2], CASE_SIZES, is_multilabel=False)
    np.testing.assert_allclose(pooled[:, 1::2] - pooled[:, ::2], differences, rtol=1e-5)
    shifted = logits + np.repeat(np.arange(sum(CASE_SIZES)), 4).reshape(-1, 4).astype(np.float32)
    np.testing.assert_allclose(pool_logits(shifted, CASE_SIZES, is_multilabel=True), pooled, atol=1e-5)
    assert (
        find_decisive_images(logits, CASE_SIZES, is_multilabel=True)[:, 0].tolist()
        == find_decisive_images(logits, CASE_SIZES, is_multilabel=True)[:, 1].tolist()
    )


def test_pooling_weights_sum_to_one_per_case() -> None:
    weights = pooling_weights(random_logits(3), CASE_SIZES, is_multilabel=False)
    np.testing.assert_allclose(np.add.reduceat(weights, np.cumsum((0, *CASE_SIZES[:-1]))), 1, rtol=1e-5)


def test_pool_without_images_equals_pooling_the_remaining_images() -> None:
    logits = random_logits(3)
    is_excluded = np.array([False, True, False, False, True, False])
    pooled = pool_without_images(
        pool_logits(logits, (6,), is_multilabel=False)[0],
        pooling_weights(logits, (6,), is_multilabel=False),
        is_excluded,
    )
    np.testing.assert_allclose(pooled, pool_logits(logits[~is_excluded], (4,), is_multilabel=False)[0], rtol=1e-4)
