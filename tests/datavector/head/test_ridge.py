import numpy as np
import pytest

from datavector.errors import ArtifactError
from datavector.head.ridge import fit_ridge

CLASSES, FEATURES = 3, 6


def hospital_data(seed, images=40, classes=(0, 1, 2)):
    rng = np.random.default_rng(seed)
    labels = rng.choice(classes, images)
    centres = np.random.default_rng(0).normal(0, 2, (CLASSES, FEATURES))
    return centres[labels] + rng.normal(0, 1, (images, FEATURES)) + 5, labels


def random_head(seed=1):
    rng = np.random.default_rng([0, seed])
    return rng.normal(size=(CLASSES, FEATURES)).astype(np.float32), rng.normal(size=CLASSES).astype(np.float32)


def solve(features, labels, penalty=1.0, head=None):
    return fit_ridge(features, labels, *(head or random_head()), softmax_size=CLASSES, penalty=penalty)


def head_logits(head, features):
    return features @ head[0].T + head[1]


@pytest.mark.parametrize("penalty", [0.1, 1.0, 30.0])
def test_head_equals_ridge_regression_on_residuals_of_prior_head(penalty):
    """With balanced classes, the solution is ordinary ridge regression on the residuals of the scaled prior."""
    rng = np.random.default_rng(4)
    labels = np.repeat([0, 1, 2], 30)
    features = np.random.default_rng(0).normal(0, 2, (CLASSES, FEATURES))[labels] + rng.normal(size=(90, FEATURES))
    centred = features - features.mean(axis=0)
    targets = np.eye(CLASSES)[labels] - 1 / CLASSES
    ridge_lambda = penalty * (centred**2).sum() / FEATURES
    # An informative prior, and an anti-correlated one, whose scale is clamped to 0.
    for prior in (rng.normal(size=(CLASSES, FEATURES)) / 9 + targets.T @ centred / 90, -targets.T @ centred):
        prior_logits = centred @ (prior - prior.mean(axis=0)).T
        prior_scale = max(0.0, (prior_logits * targets).sum() / (prior_logits**2).sum())
        residuals = targets - prior_scale * prior_logits
        step = np.linalg.solve(centred.T @ centred + ridge_lambda * np.eye(FEATURES), centred.T @ residuals)
        expected = prior_scale * prior_logits + centred @ step
        expected *= CLASSES * (expected * targets).sum() / (expected**2).sum()
        head = solve(features, labels, penalty, (prior.astype(np.float32), np.ones(3, np.float32)))
        np.testing.assert_allclose(head_logits(head, features), expected, rtol=1e-3, atol=1e-3)


def test_larger_ridge_penalty_keeps_head_closer_to_prior():
    data = hospital_data(1)
    fitted = solve(*data)
    prior = fitted[0] + np.random.default_rng(3).normal(0, 0.1, fitted[0].shape).astype(np.float32), fitted[1]

    def distance(penalty):
        centred = [weight - weight.mean(axis=0) for weight in (solve(*data, penalty, prior)[0], prior[0])]
        return np.linalg.norm(np.subtract(*(weight / np.linalg.norm(weight) for weight in centred)))

    assert distance(1e6) < 1e-3 < distance(10.0) < distance(0.01)


def test_ridge_logit_scale_is_least_squares_optimal():
    features, labels = hospital_data(1, images=3000)
    balanced = np.concatenate([np.flatnonzero(labels == label)[:900] for label in range(CLASSES)])
    features = features[balanced]
    labels = labels[balanced]
    for penalty in (0.1, 100.0):
        logits = head_logits(solve(features, labels, penalty), features)
        targets = CLASSES * np.eye(CLASSES)[labels] - 1
        assert (logits * targets).sum() / (logits**2).sum() == pytest.approx(1, abs=1e-3)


def test_ridge_head_recalls_minority_classes_despite_imbalance():
    majority = hospital_data(1, images=400, classes=(0,))
    minority = hospital_data(2, images=12, classes=(1, 2))
    head = solve(*map(np.concatenate, zip(majority, minority, strict=True)), 0.1)
    features, labels = hospital_data(9, images=300)
    is_correct = head_logits(head, features).argmax(1) == labels
    assert min(is_correct[labels == label].mean() for label in range(CLASSES)) > 0.75


def test_all_classes_are_equally_likely_at_centre_of_class_means():
    features, labels = hospital_data(1, images=300)
    centre = np.mean([features[labels == label].mean(axis=0) for label in range(CLASSES)], axis=0)
    np.testing.assert_allclose(head_logits(solve(features, labels), centre), 0, atol=1e-4)


@pytest.mark.parametrize("rows", [[0, 1, 2], [2, 1, 0]], ids=["correct prior", "prior with other classes swapped"])
def test_class_without_training_images_keeps_logits_of_prior_head(rows):
    features, labels = hospital_data(1, images=300)
    prior = [tensor[rows] for tensor in solve(features, labels, 0.1)]
    is_included = labels != 1
    head = solve(features[is_included], labels[is_included], 1.0, prior)
    is_correct = head_logits(head, features).argmax(1) == labels
    assert min(is_correct[labels == label].mean() for label in range(CLASSES)) > 0.75

    margin, prior_margin = (
        logits[:, 1] - logits[:, [0, 2]].mean(axis=1)
        for logits in (head_logits(head, features), head_logits(prior, features))
    )
    factor = np.linalg.norm(margin) / np.linalg.norm(prior_margin)
    np.testing.assert_allclose(margin, factor * prior_margin, rtol=1e-3, atol=1e-3 * np.abs(margin).max())


@pytest.mark.parametrize("images", [0, 40])
def test_fewer_than_two_classes_leave_the_prior_head(images):
    for fitted, prior in zip(solve(*hospital_data(1, images, classes=(2,))), random_head(), strict=True):
        np.testing.assert_array_equal(fitted, prior)


def test_features_that_are_not_finite_are_rejected():
    features, labels = hospital_data(1)
    with pytest.raises(ArtifactError, match="not finite"):
        solve(features * np.nan, labels)


@pytest.mark.parametrize("value", [0.0, 0.1, 1.0, 1e3, 1e30])
def test_constant_features_give_finite_ridge_head(value):
    data = (np.full((6, FEATURES), value), np.array([0, 1, 2, 0, 1, 2]))
    for head in (random_head(), (np.zeros((CLASSES, FEATURES), np.float32), np.zeros(CLASSES, np.float32))):
        solved = solve(*data, head=head)
        assert all(np.isfinite(tensor).all() for tensor in solved)
        assert np.abs(head_logits(solved, np.full((1, FEATURES), value))).max() < 100
