"""The rule by which hospitals set the out-of-distribution detector's threshold."""

import numpy as np
import pytest

from agent.evaluation.ood_need import describe_misfit
from datavector.evaluation.score_noise import ScoreNoise
from datavector.release.ood_threshold import MIN_PATIENTS, choose_threshold, find_need, is_beyond

LIMITS = (0.8, 1.4)


def draw_scores(median: float, count: int, seed: int) -> np.ndarray:
    return (median * np.random.default_rng(seed).lognormal(sigma=0.1, size=count)).astype(np.float32)


def need_of(scores: np.ndarray, secret: int = 0, limits: tuple[float, float] = LIMITS) -> float | None:
    return find_need(scores, np.arange(len(scores)), limits, ScoreNoise(secret))


@pytest.mark.parametrize("patients", [20, 50, 500])
@pytest.mark.parametrize("median", [0.7, 0.9])
def test_hospital_loses_about_three_percent_of_new_images_at_its_need(median, patients):
    needs = [need_of(draw_scores(median, patients, seed), seed) for seed in range(1, 101)]
    assert 0.01 < np.mean(draw_scores(median, 5000, 0)[:, None] >= needs) < 0.045


def test_need_takes_twenty_patients_however_many_images_they_have():
    scores = draw_scores(0.8, 200, 0)
    too_few, enough = (find_need(scores, np.arange(200) % count, LIMITS, ScoreNoise(0)) for count in (19, 20))
    assert (too_few, enough is None, MIN_PATIENTS) == (None, False, 20)


def test_patient_with_many_images_counts_once():
    scores = np.concatenate([draw_scores(0.7, 200, 0), np.full(300, 1.3, np.float32)])
    assert find_need(scores, np.minimum(np.arange(500), 200), LIMITS, ScoreNoise(0)) < 0.9


def test_need_is_coarse_and_has_noise_that_only_another_secret_redraws():
    scores = draw_scores(0.8, 20, 0)
    needs = [need_of(scores, secret) for secret in range(20)]
    assert needs == [need_of(scores, secret) for secret in range(20)]
    assert len(set(needs)) > 2
    assert all(round(100 * need) % 2 == 0 for need in needs)


def test_need_says_nothing_of_scores_outside_the_limits():
    assert [need_of(draw_scores(median, 50, 0)) for median in (0.1, 0.4, 2, 9)] == [0.8, 0.8, 1.42, 1.42]
    assert is_beyond(need_of(draw_scores(0.95, 50, 0), limits=(0.8, 1.05)), (0.8, 1.05))


def test_scores_that_are_no_numbers_give_no_need():
    assert need_of(np.append(draw_scores(0.8, 50, 0), np.float32("nan"))) is None


@pytest.mark.parametrize("wrong", [10, 30, 70, 100])
def test_hospital_with_images_of_the_wrong_kind_does_not_open_the_detector(wrong):
    foreign = (1.25 * np.random.default_rng(1).lognormal(sigma=0.04, size=100)).astype(np.float32)
    assert np.quantile(foreign, 0.97) < LIMITS[1], "the limits alone would let them pass"
    mixed = np.concatenate([foreign[:wrong], draw_scores(0.7, 100 - wrong, 2)])
    threshold = choose_threshold([need_of(draw_scores(0.7, 100, 3)), need_of(mixed)], LIMITS)
    assert (foreign >= threshold).all()


@pytest.mark.parametrize("patients", [20, 35, 100])
def test_hospital_is_told_if_its_need_was_cut_and_hardly_otherwise(patients):
    def share_warned(far_share: float) -> float:
        warnings = []
        for seed in range(50):
            scores = draw_scores(0.7, patients, seed)
            scores[: round(far_share * patients)] = 1.25
            need = need_of(scores, seed)
            warnings.append(bool(describe_misfit(scores >= need, need, LIMITS)))
        return np.mean(warnings)

    assert share_warned(0.15) == 1
    assert share_warned(0) <= 0.05


@pytest.mark.parametrize(
    ("needs", "threshold"),
    [
        ([0.9, 1.2], 1.2),
        ([0.9, 0.84], 0.9),
        ([0.01], 0.8),
        ([0.9, None], 1),
        ([1.2, None], 1.2),
        ([0.9, 1.42], 1),
        ([1.4, 99], 1.4),
        ([], 1),
    ],
)
def test_highest_need_sets_the_threshold_and_lowers_it_only_if_all_contributors_have_one(needs, threshold):
    assert choose_threshold(needs, LIMITS) == threshold
