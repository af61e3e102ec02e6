import numpy as np
import pytest

from datavector.evaluation.bootstrap import bootstrap
from datavector.evaluation.paired import PairedTest
from datavector.labels import Classes


def make_test(labels, patients=None):
    return PairedTest(Classes("abc"), labels, patients or [""] * len(labels), np.ones(3, dtype=bool))


def test_ten_against_two_discordant_patients_of_48_are_clearly_worse():
    labels = np.arange(48) % 3
    release = np.eye(3)[(labels + (np.arange(48) < 10)) % 3]
    local = np.eye(3)[(labels + (np.arange(48) >= 46)) % 3]
    gain = make_test(labels).gain(release, local)
    assert gain.accuracy == pytest.approx((-0.167, -0.306, -0.027), abs=0.001)
    assert (gain.is_clearly_worse, make_test(labels).row("", release).errors) == (True, 10)


def test_intervals_agree_with_a_paired_bootstrap():
    random = np.random.default_rng(0)
    labels = np.arange(300) % 3
    first = np.eye(3)[labels] + random.normal(size=(300, 3))
    second = first + random.normal(size=(300, 3))
    patients = [*map(str, range(300))]
    expected = bootstrap(first, labels, patients) - bootstrap(second, labels, patients)
    for metric, estimate in make_test(labels).gain(first, second)._asdict().items():
        assert estimate == pytest.approx(expected.estimate(metric), abs=0.008)


def test_copies_of_a_patients_image_narrow_no_interval():
    labels = np.arange(60) % 3
    logits = np.random.default_rng(0).normal(size=(2, 60, 3))
    tripled = make_test(np.tile(labels, 3), 3 * [*map(str, range(60))]).gain(*np.tile(logits, (1, 3, 1)))
    np.testing.assert_allclose(tripled, make_test(labels).gain(*logits))


def test_gain_is_the_difference_of_the_rows_also_where_scores_saturate():
    labels = np.arange(60) % 3
    first, second = np.eye(3)[labels] + np.random.default_rng(0).normal(size=(2, 60, 3))
    second[:, 0] -= 30
    test = make_test(labels)
    difference = test.row("", first).auroc.value - test.row("", second).auroc.value
    assert test.gain(first, second).auroc.value == pytest.approx(difference)
