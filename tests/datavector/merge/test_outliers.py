import numpy as np
import pytest

from datavector.merge.outliers import find_fully_tuned_outliers, find_outliers

RANDOM = np.random.default_rng(0)
# What all hospitals learn, and what each learns besides.
HONEST = RANDOM.standard_normal(5000) + RANDOM.standard_normal((5, 5000))
NOISE = 1.4 * RANDOM.standard_normal(5000)


def screen(*vectors, statistics=None):
    rows = np.stack(vectors)
    return find_outliers(rows @ rows.T, np.ones(len(rows)) if statistics is None else np.array(statistics))


@pytest.mark.parametrize("count", [1, 2, 3, 5])
def test_honest_vectors_are_in_line(count):
    assert screen(*HONEST[:count]) == [""] * count


@pytest.mark.parametrize(
    ("odd", "says"),
    [
        (100 * HONEST[0], " times the median of 5 vectors"),
        (-HONEST[0], "mean cosine to the others is -0."),
        (NOISE, "mean cosine to the others is "),
        (0 * HONEST[0], "nothing was learnt"),
    ],
)
def test_what_is_no_training_is_out_of_line_with_its_figure(odd, says):
    first, *others = screen(odd, *HONEST[1:])
    assert says in first
    assert others == [""] * 4


def test_a_hospital_with_few_images_learns_little_and_is_in_line():
    assert screen(HONEST[0] / 10, *HONEST[1:]) == [""] * 5


def test_statistics_out_of_proportion_are_out_of_line():
    first, *others = screen(*HONEST, statistics=[1e9, 30.0, 1.0, 1.0, 0.0])
    assert "BatchNorm statistics is 1e+09 times the median of 5 vectors" in first
    assert others == [""] * 4


def test_of_two_vectors_nobody_can_say_which_is_out_of_line():
    assert screen(100 * HONEST[0], HONEST[1]) == ["", ""]


def test_of_three_vectors_nobody_can_say_whose_direction_is_odd():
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


def screen_clinics(first, *, head=1.0, steps=200.0):
    """The reason for the first of four vectors. The others must be in line."""
    rows = np.stack([first, *CLINICS[1:4]])
    reason, *others = find_fully_tuned_outliers(
        rows @ rows.T, np.array([head, 1, 1, 1]), np.array([steps, 200, 200, 200])
    )
    assert others == [""] * 3
    return reason


@pytest.mark.parametrize(
    ("vector", "changes"),
    [
        (CLINICS[0], {}),
        (10 * CLINICS[0], {"steps": 6000.0}),
        (0.05 * CLINICS[0] + CLINICS[4], {}),
        (0.005 * CLINICS[4], {"head": 0.0}),
    ],
    ids=["usual", "fifty times the images", "very different patients", "one class"],
)
def test_honest_fully_tuned_vectors_are_in_line(vector, changes):
    assert screen_clinics(vector, **changes) == ""


@pytest.mark.parametrize(
    ("vector", "changes", "says"),
    [
        (10 * CLINICS[0], {}, "norm is 10 times"),
        (100 * CLINICS[0], {"steps": 1e8}, "norm is 100 times"),
        (-CLINICS[0], {}, "cosine to the others is -0.080"),
        (CLINICS[4], {}, "cosine to the others is 0.000"),
        (CLINICS[0], {"head": 50.0}, "head is 50 times"),
        (0 * CLINICS[0], {}, "nothing was learnt"),
    ],
    ids=["long", "long, whatever images it claims", "flipped", "noise", "head", "zero"],
)
def test_faulty_fully_tuned_vectors_are_out_of_line(vector, changes, says):
    assert says in screen_clinics(vector, **changes)
