"""A release's thresholds on a hospital's own patients, beside what the release promises."""

from __future__ import annotations

import numpy as np

from agent.evaluation.threshold_check import ThresholdResult, evaluate_thresholds

ILL = np.arange(200) < 50
NEWER = {
    "sensitivity95": {"threshold": 0.2, "sensitivity": [0.97, 0.9, 0.99], "specificity": [0.5, 0.4, 0.6]},
    "specificity90": {"threshold": 0.6, "sensitivity": [0.8, 0.7, 0.9], "specificity": [0.91, 0.85, 0.95]},
}
BOTH = {"screening": NEWER["sensitivity95"], "confirming": NEWER["specificity90"], **NEWER}


def reach(found: int, alarms: int, threshold: float = 0.2, **points: object) -> ThresholdResult:
    """The first threshold, which so many of the 50 ill and of the 150 others reach."""
    scores = np.where(ILL, np.arange(200) < found, np.arange(200) < 50 + alarms) * 0.3
    return next(evaluate_thresholds("melanoma", ILL, scores, points or NEWER))


def test_what_is_worse_than_promised_and_no_chance_is_said_in_words():
    assert list(reach(47, 75).shortfalls()) == []
    assert list(reach(40, 75).shortfalls()) == ["melanoma, sensitivity95: finds 80 % (67 to 89) instead of 95 %."]
    said = "melanoma, sensitivity95: 80 % (73 to 86) false positives instead of 50 % (40 to 60)."
    assert list(reach(50, 120).shortfalls()) == [said], "to find all is no breach"
    alone = reach(50, 30, confirming={"threshold": 0.2})
    assert list(alone.shortfalls()) == ["melanoma, confirming: 20 % (14 to 27) false positives instead of 10 %."]
    assert (alone.format_target(), alone.format_ppv()) == ("10 % false positives", "50 of 80")


def test_a_threshold_with_two_names_is_shown_once():
    scores = np.zeros(200)
    assert [each.name for each in evaluate_thresholds("melanoma", ILL, scores, BOTH)] == [
        "sensitivity95",
        "specificity90",
    ]
    same = {**NEWER, "specificity90": NEWER["sensitivity95"]}
    (both,) = evaluate_thresholds("melanoma", ILL, scores, same)
    assert (both.name, both.format_target()) == (
        "sensitivity95, specificity90",
        "95 % sensitivity, 10 % false positives",
    )


def test_a_class_that_nobody_has_still_gives_false_alarms():
    reached = next(evaluate_thresholds("melanoma", np.zeros(20, dtype=bool), np.full(20, 0.3), NEWER))
    assert (reached.true_positives.format(), reached.false_positives.format()) == (
        "nobody here",
        "20 of 20: 100 % (84 to 100)",
    )
    assert len(list(reached.shortfalls())) == 1
