import numpy as np
import pytest

from datavector.merge.outliers import find_fully_tuned_outliers, find_outliers

RNG = np.random.default_rng(0)
# A component that all hospitals share, plus an independent one per hospital.
HONEST = RNG.standard_normal(5000) + RNG.standard_normal((5, 5000))
NOISE = 1.4 * RNG.standard_normal(5000)


def screen(*vectors, statistics=None):
    rows = np.stack(vectors)
    return find_outliers(
        rows @ rows.T, np.ones(len(rows)) if statistics is None else np.array(statistics), np.ones(len(rows))
    )


@pytest.mark.parametrize("count", [1, 2, 3, 5])
def test_honest_vectors_are_not_flagged_as_outliers(count):
    assert screen(*HONEST[:count]) == [""] * count


@pytest.mark.parametrize(
    ("outlier", "expected_message"),
    [
        (100 * HONEST[0], " times the median of 5 vectors"),
        (-HONEST[0], "mean cosine to the others is -0."),
        (NOISE, "mean cosine to the others is "),
        (0 * HONEST[0], "nothing was learnt"),
    ],
)
def test_scaled_flipped_noise_or_zero_vector_is_flagged_with_reason(outlier, expected_message):
    reason, *other_reasons = screen(outlier, *HONEST[1:])
    assert expected_message in reason
    assert other_reasons == [""] * 4


def test_small_norm_vector_is_not_flagged_as_outlier():
    assert screen(HONEST[0] / 10, *HONEST[1:]) == [""] * 5


def test_extreme_batchnorm_statistics_are_flagged_as_outlier():
    reason, *other_reasons = screen(*HONEST, statistics=[1e9, 30.0, 1.0, 1.0, 0.0])
    assert "BatchNorm statistics is 1e+09 times the median of 5 vectors" in reason
    assert other_reasons == [""] * 4


def test_norm_outlier_is_not_flagged_among_only_two_vectors():
    assert screen(100 * HONEST[0], HONEST[1]) == ["", ""]


def test_cosine_outlier_check_needs_at_least_four_vectors():
    assert screen(-HONEST[0], *HONEST[1:3]) == ["", "", ""]
    assert screen(-HONEST[0], *HONEST[1:4])[0]


# The cosines of four real clinics' fully fine-tuned vectors, and a fifth direction that is orthogonal to all.
CLINICS = np.linalg.cholesky(
    [
        [1, 0.123, 0.059, 0.059, 0],
        [0.123, 1, 0.045, 0.063, 0],
        [0.059, 0.045, 1, 0.024, 0],
        [0.059, 0.063, 0.024, 1, 0],
        [0, 0, 0, 0, 1],
    ]
)


def screen_clinics(vector, *, head=1.0, steps=200.0):
    """Screen `vector` with three honest ones, assert that those pass, and return its outlier reason."""
    rows = np.stack([vector, *CLINICS[1:4]])
    reason, *other_reasons = find_fully_tuned_outliers(
        rows @ rows.T, np.array([head, 1, 1, 1]), np.array([steps, 200, 200, 200])
    )
    assert other_reasons == [""] * 3
    return reason


@pytest.mark.parametrize(
    ("vector", "changes"),
    [
        (CLINICS[0], {}),
        (10 * CLINICS[0], {"steps": 6000.0}),
        (0.05 * CLINICS[0] + CLINICS[4], {}),
        (0.005 * CLINICS[4], {"head": 0.0}),
    ],
    ids=["typical", "fifty times the images", "very different patients", "one class"],
)
def test_honest_fully_tuned_vectors_are_not_flagged_as_outliers(vector, changes):
    assert screen_clinics(vector, **changes) == ""


@pytest.mark.parametrize(
    ("vector", "changes", "expected_message"),
    [
        (10 * CLINICS[0], {}, "norm is 10 times"),
        (100 * CLINICS[0], {"steps": 1e8}, "norm is 20 times"),
        (-CLINICS[0], {}, "cosine to the others is -0.080"),
        (CLINICS[4], {}, "cosine to the others is 0.000"),
        (CLINICS[0], {"head": 50.0}, "head is 50 times"),
        (0 * CLINICS[0], {}, "nothing was learnt"),
    ],
    ids=["large norm", "large norm with inflated steps", "flipped", "noise", "large head", "zero"],
)
def test_faulty_fully_tuned_vectors_are_flagged_with_reason(vector, changes, expected_message):
    assert expected_message in screen_clinics(vector, **changes)


@pytest.mark.parametrize("screen", [find_outliers, find_fully_tuned_outliers])
@pytest.mark.parametrize(("norms", "outliers"), [((4, 1, 1), []), ((40, 1, 1), [0]), ((4, 1, 10), [2])])
def test_large_hospital_neither_is_an_outlier_nor_hides_one(screen, norms, outliers):
    reasons = screen(np.diag(np.square(norms)).astype(float), np.ones(3), np.array([680, 32, 32]))
    assert [index for index, reason in enumerate(reasons) if reason] == outliers
