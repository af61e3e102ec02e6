"""The pool attack finds planted members, and none in its control."""

import numpy as np
import pytest
import torch

from bench.privacy.membership import Sample, stratified_auroc
from bench.privacy.pool_attack import HeadAttack, match_statistics
from datavector.head.ridge import compute_feature_statistics, solve_ridge_head

CLASSES = 3
WIDTH = 64
MEMBERS = 60


def draw(seed, images):
    features = np.random.default_rng(seed).standard_normal((images, 2 * WIDTH))
    return Sample(features, np.arange(images) % CLASSES, np.arange(images).astype(str))


@pytest.mark.parametrize(("seed", "low", "high"), [(0, 0.85, 1), (1, 0.35, 0.65)], ids=["members", "control"])
def test_attacks_recognise_only_the_images_behind_an_upload(seed, low, high):
    pool = draw(0, 4 * MEMBERS)
    trained = draw(seed, MEMBERS)
    statistics = compute_feature_statistics(trained.features, trained.labels, CLASSES)
    prior = draw(2, CLASSES).features
    head, _ = solve_ridge_head(statistics, prior, np.zeros(CLASSES), penalty=1)
    halves = torch.from_numpy(head[1:]).reshape(-1, WIDTH)
    attack = HeadAttack(torch.linalg.pinv(halves) @ halves, statistics.counts, prior, penalty=1)
    projection = np.eye(2 * WIDTH)[:10]
    projected = compute_feature_statistics(trained.project(projection).features, trained.labels, CLASSES)
    uniform = np.zeros(len(pool.labels))
    for scores in (attack.score_pool(pool), match_statistics(pool.project(projection), projected, uniform)):
        areas, _ = stratified_auroc(scores, np.arange(len(scores)) < MEMBERS, pool.labels, np.ones((1, len(scores))))
        assert low <= areas[0] <= high
