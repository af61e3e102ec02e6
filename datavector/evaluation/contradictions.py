"""Finds evaluation results that contradict the model, as those of swapped labels do.

They may also be true: a model can fail at one hospital. So they are shown and counted, but choose no thresholds and no
calibration. `python -m bench.safeguards.result_screening` measures both error rates.
"""

from __future__ import annotations

import math
from collections.abc import Iterable, Sequence
from statistics import NormalDist

import numpy as np

from datavector.evaluation.patient_counts import EvaluationResults
from datavector.evaluation.roc import ScoreHistograms
from datavector.utils.console import format_list

SIGNIFICANCE = 0.05  # for all tests of one hospital together, if the model only guesses there
LEFT_OUT = "are not used for thresholds or calibration"


def find_contradicted_classes(results: EvaluationResults) -> tuple[int, ...]:
    """Return the classes or findings, as indices of the model's outputs, on which it is clearly worse than chance.

    Each is ranked against all others. Two rare classes that resemble each other pass that test even if they are
    swapped, so each pair of classes is tested too, on the confusion matrix.
    """
    p_values: dict[tuple[int, ...], float] = {}
    if results.scores is not None:
        for index, (negatives, positives) in enumerate(results.scores[results.classes.output_slice]):
            if negatives.any() and positives.any():
                p_values[index,] = _mann_whitney(negatives, positives)
    tests = len(p_values)
    if not results.is_multilabel:
        confusion = results.confusion.astype(np.float64)
        tests += math.comb(int(confusion.any(axis=1).sum()), 2)
        is_reversed = confusion * confusion.T > np.outer(confusion.diagonal(), confusion.diagonal())
        for pair in np.argwhere(np.triu(is_reversed)).tolist():  # the few pairs that can fail
            p_values[tuple(pair)] = _fisher_exact(results.confusion[np.ix_(pair, pair)].tolist())
    contradicted = (classes for classes, p_value in p_values.items() if p_value < SIGNIFICANCE / tests)
    return tuple(sorted({index for classes in contradicted for index in classes}))


def plausible(results: Iterable[EvaluationResults]) -> list[EvaluationResults]:
    """Return the results that may choose thresholds and calibration."""
    return [result for result in results if not find_contradicted_classes(result)]


def describe_contradiction(indices: Iterable[int], names: Sequence[str]) -> str:
    return f"the model does clearly worse than chance on {format_list([names[index] for index in indices])}"


def _mann_whitney(negatives: ScoreHistograms, positives: ScoreHistograms) -> float:
    """Return the one-sided p-value of an AUROC below 0.5, by the normal approximation. Ties make it conservative."""
    pairs = float(negatives.sum()) * float(positives.sum())
    area = float(positives @ (np.cumsum(negatives) - negatives / 2)) / pairs
    return NormalDist(0.5, math.sqrt((negatives.sum() + positives.sum() + 1) / (12 * pairs))).cdf(area)


def _fisher_exact(confusion: Sequence[Sequence[int]]) -> float:
    """Return an upper bound of the one-sided p-value of so few correct predictions among two classes."""
    (hits, misses), (false_alarms, rejections) = confusion
    if hits * rejections >= misses * false_alarms:
        return 1.0
    log_probability = (
        _log_choose(hits + misses, hits)
        + _log_choose(false_alarms + rejections, false_alarms)
        - _log_choose(hits + misses + false_alarms + rejections, hits + false_alarms)
    )
    # The tail's terms fall at least by this ratio, so a geometric series bounds it, however large the counts are.
    ratio = hits * rejections / ((misses + 1) * (false_alarms + 1))
    return math.exp(log_probability) / (1 - ratio)


def _log_choose(total: int, chosen: int) -> float:
    return math.lgamma(total + 1) - math.lgamma(chosen + 1) - math.lgamma(total - chosen + 1)
