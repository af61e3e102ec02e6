"""A release's operating points on a hospital's patients, compared with the rates that the release states."""

import numpy as np

from agent.evaluation.threshold_check import ThresholdResult, evaluate_thresholds

IS_POSITIVE = np.arange(200) < 50
POINTS = {
    "sensitivity95": {"threshold": 0.2, "sensitivity": [0.97, 0.9, 0.99], "specificity": [0.5, 0.4, 0.6]},
    "specificity90": {"threshold": 0.6, "sensitivity": [0.8, 0.7, 0.9], "specificity": [0.91, 0.85, 0.95]},
}


def first_threshold_result(
    true_positives: int, false_positives: int, threshold: float = 0.2, **points: object
) -> ThresholdResult:
    """Evaluate the first threshold, with this many of the 50 positives and 150 negatives above it."""
    scores = np.where(IS_POSITIVE, np.arange(200) < true_positives, np.arange(200) < 50 + false_positives) * 0.3
    return next(evaluate_thresholds("melanoma", IS_POSITIVE, scores, points or POINTS))


def test_only_significant_shortfalls_from_stated_rates_are_reported():
    assert list(first_threshold_result(47, 75).shortfalls()) == []
    assert list(first_threshold_result(40, 75).shortfalls()) == [
        "melanoma, sensitivity95: finds 80 % (67 to 89) instead of 95 %."
    ]
    message = "melanoma, sensitivity95: 80 % (73 to 86) false positives instead of 50 % (40 to 60)."
    assert list(first_threshold_result(50, 120).shortfalls()) == [message], "a sensitivity of 100 % is no shortfall"
    without_stated_rates = first_threshold_result(50, 30, specificity90={"threshold": 0.2})
    assert list(without_stated_rates.shortfalls()) == [
        "melanoma, specificity90: 20 % (14 to 27) false positives instead of 10 %."
    ]
    assert (without_stated_rates.format_target(), without_stated_rates.format_ppv()) == (
        "10 % false positives",
        "50 of 80",
    )


def test_threshold_with_two_names_is_listed_once():
    scores = np.zeros(200)
    assert [result.name for result in evaluate_thresholds("melanoma", IS_POSITIVE, scores, POINTS)] == [
        "sensitivity95",
        "specificity90",
    ]
    same = {**POINTS, "specificity90": POINTS["sensitivity95"]}
    (both,) = evaluate_thresholds("melanoma", IS_POSITIVE, scores, same)
    assert (both.name, both.format_target()) == (
        "sensitivity95, specificity90",
        "95 % sensitivity, 10 % false positives",
    )


def test_class_without_positives_still_reports_false_positives():
    result = next(evaluate_thresholds("melanoma", np.zeros(20, dtype=bool), np.full(20, 0.3), POINTS))
    assert (result.true_positives.format(), result.false_positives.format()) == (
        "nobody here",
        "20 of 20: 100 % (84 to 100)",
    )
    assert len(list(result.shortfalls())) == 1
