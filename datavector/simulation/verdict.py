"""Whether joining helps, in plain sentences."""

from __future__ import annotations

import math
from collections.abc import Iterator

from datavector.evaluation.roc import is_pooled_clearly_higher
from datavector.simulation.cross_site import Gain, Question
from datavector.simulation.metrics import Estimate
from datavector.simulation.options import RowKind
from datavector.simulation.results import Row, SimulationResult, format_difference
from datavector.utils.console import format_list

BASELINES = {
    Question.HOME: "the hospitals' own models",
    Question.LOCAL_HEAD: "the hospitals' own models",
    Question.ELSEWHERE: "a hospital's own model, on average",
    Question.POOLED: "one trained on all images",
}
MAX_LISTED = 20


def write_verdict(result: SimulationResult) -> list[str]:
    """Return a heading, and a line for each question with its answer, or with the reason why there is none."""
    merged = result.merged
    if merged is None:
        return ["Whether joining helps cannot be answered without the row merged: see --rows, and any notes."]
    metric = "AUROC within hospitals" if result.cross_site else "AUROC on all test images"
    answers = [f"{question.heading}: {_answer(result, merged, question)}" for question in Question]
    heading = f"Verdict on {merged.model!r}, in points of {metric}, with paired 95% intervals:"
    return [heading, *(f"- {line}" for line in (*answers, *_remarks(result, merged)))]


def _answer(result: SimulationResult, merged: Row, question: Question) -> str:
    gains = result.cross_site.gains if result.cross_site else {}
    if gain := gains.get(question):
        return " ".join([_compare(gain.overall, BASELINES[question]), *_exceptions(gain)])
    kind = RowKind.POOLED if question is Question.POOLED else RowKind.ALONE
    baseline = next((row for row in result.rows if row.kind is kind), None)
    if kind is RowKind.ALONE and not result.cross_site:
        return "cannot be answered, as the test images name no hospital."
    if baseline is None:
        return f"cannot be answered without the row {kind}."
    if not result.cross_site:
        return _compare(merged.difference(baseline, "auroc"), BASELINES[question])
    if question is Question.LOCAL_HEAD and Question.HOME in gains:
        return "cannot be answered, as no local heads were fitted."
    return "cannot be answered, as these hospitals have too few test patients."


def _compare(difference: Estimate, baseline: str) -> str:
    if math.isnan(difference.value):
        return "cannot be answered, as the test images have only one class."
    outcome = "not clearly better or worse"
    if difference.low > 0 or difference.high < 0:
        outcome = "better" if difference.low > 0 else "worse"
    return f"it is {outcome} than {baseline}: {format_difference(difference)}."


def _exceptions(gain: Gain) -> Iterator[str]:
    """Name the hospitals for which the overall figure does not speak."""
    gains = gain.by_hospital.items()
    if worse := [f"{name} {format_difference(estimate)}" for name, estimate in gains if estimate.high < 0]:
        yield f"It loses to the model of {format_list(worse, MAX_LISTED)}."
    unclear = [name for name, estimate in gains if estimate.low <= 0 <= estimate.high]
    if unclear and gain.overall.low > 0:
        yield f"The gain is not clear for {format_list(unclear, MAX_LISTED)}."
    if unknown := [name for name, estimate in gains if math.isnan(estimate.value)]:
        yield f"Test patients are too few to tell for {format_list(unknown, MAX_LISTED)}."


def _remarks(result: SimulationResult, merged: Row) -> Iterator[str]:
    best = result.best_hospital("auroc")
    if best and not result.cross_site:
        yield f"Overall: {_compare(merged.difference(best, 'auroc'), f'the best own model ({best.model})')}"
    within = merged.auroc_within
    if within and is_pooled_clearly_higher(merged.auroc.value, within):
        yield (
            f"Its pooled AUROC, {100 * merged.auroc.value:.1f}, is clearly higher than the {100 * within.value:.1f} "
            "within hospitals. A pooled AUROC also rewards recognising the hospital."
        )
