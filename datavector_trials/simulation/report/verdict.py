"""Whether joining helps, in plain sentences."""

import math
from collections.abc import Iterator
from dataclasses import replace

from datavector.evaluation.bootstrap import Bootstrap
from datavector.evaluation.class_pairs import describe_unranked_pairs
from datavector.evaluation.roc import Estimate, is_pooled_clearly_higher
from datavector.utils.console import format_count, format_list
from datavector_trials.simulation.options import RowKind
from datavector_trials.simulation.report.cross_site import Gain, Question
from datavector_trials.simulation.report.results import Row, SimulationResult, format_difference, format_estimate

BASELINES = {
    Question.HOME: "training alone",
    Question.PERSONALISED: "training alone",
    Question.ELSEWHERE: "a hospital that trains alone, on average",
    Question.POOLED: "one trained on all images",
}
NOTHING_TO_RANK = (
    "too few test patients with and without a class share a hospital. All figures are pooled, and may reward "
    "recognising the hospital."
)
MAX_LISTED = 20
GUESSING_AUROC = 0.5


def with_verdict(result: SimulationResult) -> SimulationResult:
    """Add the one answer, and the verdict's lines behind it."""
    return replace(result, answer=_answer_in_short(result), verdict=_write_verdict(result))


def _answer_in_short(result: SimulationResult) -> str:
    merged = result.merged
    if merged is None:
        return ""  # the verdict's only line says so
    if _leading_auroc(result, merged).low <= GUESSING_AUROC:
        return "Joining gives no useful model here: the merged one is not clearly better than guessing."
    gains = _gains_over_alone(result, merged)
    if not gains:
        return "Whether joining helps cannot be answered: it needs the row alone, and test patients of two classes."
    wins = " and ".join(place for place, gain in gains.items() if gain.low > 0)
    losses = " and ".join(place for place, gain in gains.items() if gain.high < 0)
    ties = " or ".join(place for place, gain in gains.items() if gain.low <= 0 <= gain.high)
    if wins and losses:
        return f"Joining has a price: against training alone, it gains {wins}, but loses {losses}."
    unclear = f", and makes no clear difference {ties}" if ties else ""
    if wins:
        return f"Joining helps: against training alone, it gains {wins}{unclear}."
    if losses:
        return f"Joining does not help: against training alone, it loses {losses}{unclear}."
    patients = format_count(result.test_patients, f"test {result.patient_ids.noun(result.unit)}")
    return (
        f"Whether joining helps is not clear: any difference from training alone is too small for {patients} to show."
    )


def _gains_over_alone(result: SimulationResult, merged: Row) -> dict[str, Estimate]:
    """Return the gains of the model that would be served, by the words that say where."""
    matrix = result.cross_site
    if matrix is None:
        differences = [merged.bootstrap - row.bootstrap for row in result.rows if row.kind is RowKind.ALONE]
        if not differences or math.isnan(merged.auroc.value):
            return {}
        return {"for the average hospital": Bootstrap.mean(differences).estimate("auroc")}
    gains = {}
    is_personalised = Question.PERSONALISED in matrix.gains
    if at_home := matrix.gains.get(Question.PERSONALISED if is_personalised else Question.HOME):
        place = "at home (with personalised models)" if is_personalised else "at home"
        accuracy = matrix.accuracy_at_home
        # More errors are a loss, even if the ranking is as good.
        gains[place] = accuracy if accuracy and accuracy.high < 0 else at_home.overall
    if elsewhere := matrix.gains.get(Question.ELSEWHERE):
        gains["on other hospitals' patients"] = elsewhere.overall
    return gains


def _leading_auroc(result: SimulationResult, merged: Row) -> Estimate:
    return merged.auroc_within if result.cross_site and merged.auroc_within else merged.auroc


def _write_verdict(result: SimulationResult) -> list[str]:
    """Return a heading, and a line for each question with its answer, or with the reason why there is none."""
    merged = result.merged
    if merged is None:
        return ["Whether joining helps cannot be answered without the row merged: see --rows, and any notes."]
    metric = "AUROC within hospitals" if result.cross_site else "AUROC on all test images"
    questions = [*BASELINES] if result.cross_site else [Question.POOLED]
    answers = [f"{question.heading}: {_answer(result, merged, question)}" for question in questions]
    if not result.cross_site:
        reason = NOTHING_TO_RANK if merged.auroc_within else "the test images name no hospital."
        answers.insert(0, f"At home, and at other hospitals: cannot be answered, as {reason}")
    heading = f"Verdict on {merged.model!r}, in points of {metric}, with paired 95% intervals:"
    lines = [*_guessing(result, merged), *answers, *_remarks(result, merged), *_abstentions(result)]
    return [heading, *(f"- {line}" for line in lines)]


def _guessing(result: SimulationResult, merged: Row) -> Iterator[str]:
    """Say if the model is of no use, which a gain over other models can hide."""
    matrix = result.cross_site
    auroc = _leading_auroc(result, merged)
    if auroc.low <= GUESSING_AUROC:
        outcome = "no better" if auroc.value <= GUESSING_AUROC else "not clearly better"
        yield f"It is {outcome} than guessing, which scores 50: its AUROC is {format_estimate(auroc)}."
    elif matrix:
        areas = next(row.aurocs for row in matrix.rows if row.model == merged.model)
        if names := [site.title for site, area in zip(matrix.sites, areas, strict=True) if area <= GUESSING_AUROC]:
            yield f"At {format_list(names, MAX_LISTED)} it is no better than guessing: its AUROC there is 50 or less."


def _abstentions(result: SimulationResult) -> Iterator[str]:
    if not result.refusals:
        if result.release:
            yield "Its release has no out-of-distribution detector, and so makes no decisions: see --reference-images."
        return
    abstained = sum(entry.refused for entry in result.refusals)
    text = f"Its release refuses {abstained:,} of {result.test_images:,} test {result.unit}s as out of distribution"
    if places := [f"{entry} at {entry.hospital}" for entry in result.refusals if entry.refused and entry.hospital]:
        text += f": {format_list(places, MAX_LISTED)}"
    yield f"{text}. They get no prediction, but count in the figures above." if abstained else f"{text}."
    if any(entry.is_majority for entry in result.refusals):
        yield "Where it refuses most images, it is of little use. Add such images to the reference set."


def _answer(result: SimulationResult, merged: Row, question: Question) -> str:
    gains = result.cross_site.gains if result.cross_site else {}
    if gain := gains.get(question):
        return " ".join([_compare(gain.overall, BASELINES[question]), *_exceptions(gain)])
    kind = RowKind.POOLED if question is Question.POOLED else RowKind.ALONE
    baseline = next((row for row in result.rows if row.kind is kind), None)
    if baseline is None:
        return f"not compared, as there is no model `{kind}`: see --rows."
    if not result.cross_site:
        return _compare(merged.difference(baseline, "auroc"), BASELINES[question])
    if question is Question.PERSONALISED and Question.HOME in gains:
        return "cannot be answered, as no model was personalised."
    hospitals = "the other hospitals" if question is Question.ELSEWHERE else "the hospitals that train"
    return f"cannot be answered, as {hospitals} have too few test patients with and without a class."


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
        names = "any single hospital" if len(unclear) == len(gains) else format_list(unclear, MAX_LISTED)
        yield f"Taken separately, the gain is not clear for {names}."
    if unknown := [name for name, estimate in gains if math.isnan(estimate.value)]:
        yield f"Test patients there are too few to judge the model of {format_list(unknown, MAX_LISTED)}."


def _remarks(result: SimulationResult, merged: Row) -> Iterator[str]:
    best = result.best_hospital("auroc")
    if best and not result.cross_site:
        yield f"Overall: {_compare(merged.difference(best, 'auroc'), f'the best single hospital ({best.model})')}"
    yield from _other_losses(result, merged)
    if result.cross_site and result.unranked_pairs:
        yield (
            f"The AUROC within hospitals {describe_unranked_pairs(result.unranked_pairs)}. "
            f"The pooled AUROC does: it is {format_estimate(merged.auroc)}."
        )
    within = merged.auroc_within
    if within and is_pooled_clearly_higher(merged.auroc.value, within):
        yield (
            f"Its pooled AUROC, {100 * merged.auroc.value:.1f}, is clearly higher than the {100 * within.value:.1f} "
            "within hospitals. A pooled AUROC also rewards recognising the hospital."
        )


def _other_losses(result: SimulationResult, merged: Row) -> Iterator[str]:
    """Name clear losses in classification, which an AUROC, being only a ranking, can hide."""
    differences = {}
    if pooled := next((row for row in result.rows if row.kind is RowKind.POOLED), None):
        differences["pooled training in balanced accuracy"] = merged.difference(pooled, "balanced_accuracy")
    if result.cross_site and (at_home := result.cross_site.accuracy_at_home):
        is_personalised = Question.PERSONALISED in result.cross_site.gains
        differences[f"training alone in accuracy at home{', even personalised' if is_personalised else ''}"] = at_home
    for comparison, difference in differences.items():
        if difference.high < 0:
            yield f"It is worse than {comparison}: {format_difference(difference)}."
