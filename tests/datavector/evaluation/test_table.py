"""The evaluation table, and the rule that says which of its differences are clear."""

import numpy as np
import pytest

from datavector.evaluation.bootstrap import ACCURACY, AUROC, AUROC_WITHIN, SENSITIVITY, SPECIFICITY
from datavector.evaluation.gain import Gain, Outcome
from datavector.evaluation.roc import Estimate, wilson_estimate
from datavector.evaluation.samples import Samples
from datavector.evaluation.table import evaluate
from datavector.labels import Classes

LABELS = np.arange(60) % 3
PATIENTS = [*map(str, range(60))]
LOGITS = np.eye(3)[LABELS] + np.random.default_rng(0).normal(size=(2, 60, 3))


def compare(labels, first, second, patients=None, hospitals=()):
    samples = Samples(Classes("abc"), labels, patients or [""] * len(labels), hospitals)
    return evaluate(samples, {"first": first, "second": second}, [("first", "second")])


def test_ten_against_two_discordant_patients_of_48_are_clearly_worse():
    labels = np.arange(48) % 3
    release = np.eye(3)[(labels + (np.arange(48) < 10)) % 3]
    local = np.eye(3)[(labels + (np.arange(48) >= 46)) % 3]
    table = compare(labels, release, local)
    gain = Gain.read(table, "first", "second")
    assert gain.accuracy == pytest.approx((-0.167, -0.306, -0.027), abs=0.02)  # the normal approximation's
    assert (gain.outcome, table.counts("first", ACCURACY)) == (Outcome.WORSE, (38, 48))


def test_copies_of_a_patients_image_change_no_figure():
    tripled = compare(np.tile(LABELS, 3), *np.tile(LOGITS, (1, 3, 1)), 3 * PATIENTS)
    assert [*tripled] == [*map(pytest.approx, compare(LABELS, *LOGITS, PATIENTS))]


def test_order_of_the_samples_changes_no_figure():
    backwards = compare(LABELS[::-1], *LOGITS[:, ::-1], PATIENTS[::-1])
    assert [*backwards] == [*map(pytest.approx, compare(LABELS, *LOGITS, PATIENTS))]


def test_gain_is_the_difference_of_the_rows_also_where_scores_saturate():
    table = compare(LABELS, LOGITS[0], LOGITS[1] - [30, 0, 0])
    difference = table.get("first", AUROC).value - table.get("second", AUROC).value
    assert table.get("first", AUROC, minus="second").value == pytest.approx(difference)


def test_hospitals_that_number_their_patients_alike_share_no_score():
    table = compare(LABELS, *LOGITS, 2 * PATIENTS[:30], ["north"] * 30 + ["south"] * 30)
    assert table.counts("first", ACCURACY) == ((LOGITS[0].argmax(axis=1) == LABELS).sum(), 60)
    at_hospitals = [table.get("first", AUROC, hospital=name).value for name in ("north", "south")]
    assert table.get("first", AUROC_WITHIN).value == pytest.approx(np.mean(at_hospitals))


def test_rates_of_a_class_have_wilsons_interval():
    logits = np.eye(3)[np.where(np.arange(60) < 9, 0, LABELS)]
    table = evaluate(Samples(Classes("abc"), LABELS, PATIENTS), {"m": logits}, metrics=(SENSITIVITY, SPECIFICITY))
    assert table.estimate("m", SENSITIVITY, label="b") == pytest.approx(wilson_estimate(17, 20))
    assert table.estimate("m", SPECIFICITY, label="a") == pytest.approx(wilson_estimate(34, 40))


def test_test_set_without_a_known_label_has_no_figures():
    assert [*compare(np.full(60, -1), *LOGITS)] == []


GAIN, LOSS, TOUCHING = Estimate(0.1, 0.01, 0.2), Estimate(-0.1, -0.2, -0.01), Estimate(0.05, 0, 0.1)


@pytest.mark.parametrize(
    ("gain", "outcome"),
    [
        (Gain(GAIN, TOUCHING), Outcome.BETTER),
        (Gain(None, GAIN), Outcome.BETTER),
        (Gain(LOSS, GAIN), Outcome.WORSE),
        (Gain(GAIN, LOSS), Outcome.WORSE),
        (Gain(TOUCHING, Estimate(-0.05, -0.1, 0)), Outcome.UNCLEAR),
        (Gain(None, None), Outcome.UNCLEAR),
    ],
)
def test_difference_is_clear_only_if_its_interval_excludes_zero_and_a_loss_counts_first(gain, outcome):
    assert gain.outcome is outcome


def test_seeds_are_averaged_and_their_variation_widens_an_interval():
    """Each seed's gain alone is clear. Two that differ so much do not show that the next one's will be."""
    baseline = np.eye(3)[(LABELS + (np.arange(60) < 50)) % 3]
    seeds = np.eye(3)[[(LABELS + (np.arange(60) < errors)) % 3 for errors in (0, 30)]]
    single = [compare(LABELS, logits, baseline).estimate("first", ACCURACY, minus="second") for logits in seeds]
    mean = compare(LABELS, seeds, np.stack([baseline] * 2)).estimate("first", ACCURACY, minus="second")
    assert mean.value == pytest.approx((single[0].value + single[1].value) / 2)
    assert [*map(Outcome.of, (*single, mean))] == [Outcome.BETTER, Outcome.BETTER, Outcome.UNCLEAR]


def test_equal_seeds_have_the_figures_of_one():
    repeated = compare(LABELS, *np.stack([LOGITS] * 3, axis=1), hospitals=["north", "south"] * 30)
    assert [*repeated] == [*map(pytest.approx, compare(LABELS, *LOGITS, hospitals=["north", "south"] * 30))]
