"""Finds evaluation results that contradict the model, as those of swapped labels do.

They may also be true: a model can fail at one hospital. So they are shown and counted, but choose no thresholds and no
calibration. `python -m bench.safeguards.result_screening` measures both error rates.
"""

import math
from collections.abc import Iterable, Sequence
from dataclasses import replace
from statistics import NormalDist

import numpy as np

from datavector.evaluation.patient_counts import EvaluationResults
from datavector.evaluation.roc import ScoreHistograms
from datavector.utils.console import format_list

SIGNIFICANCE = 0.05  # for all tests of one hospital together, if the model only guesses there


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
    """Return the results that may choose thresholds and calibration.

    Classes share a softmax, so one contradiction taints them all. Findings do not, and are left out one by one.
    """
    usable = []
    for result in results:
        contradicted = find_contradicted_classes(result)
        if not contradicted:
            usable.append(result)
        elif result.is_multilabel:
            usable.append(_without_findings(result, contradicted))
    return usable


def _without_findings(results: EvaluationResults, findings: Sequence[int]) -> EvaluationResults:
    """Empty the confusion matrices and histograms of some findings, as if the hospital had not labelled them."""
    is_kept = ~np.isin(np.arange(len(results.confusion)) // results.softmax_size, findings)
    scores = None if results.scores is None else results.scores * is_kept[:, None, None]
    return replace(results, confusion=results.confusion * is_kept[:, None], scores=scores)


def describe_left_out(indices: Iterable[int], names: Sequence[str], *, is_multilabel: bool) -> str:
    """Say what results that contradict the model on these outputs are not used for."""
    scope = f" of {format_list([names[index] for index in indices])}" if is_multilabel else ""
    return f"are not used for thresholds or calibration{scope}"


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
