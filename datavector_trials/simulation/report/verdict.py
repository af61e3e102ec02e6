"""Whether joining helps, in plain sentences.

Tests: tests/datavector_trials/simulation/report/test_comparisons.py.
"""

from collections.abc import Iterator, Mapping
from dataclasses import replace

from datavector.evaluation.bootstrap import AUROC, AUROC_WITHIN, BALANCED_ACCURACY
from datavector.evaluation.class_pairs import describe_unranked_pairs
from datavector.evaluation.gain import CHANCE, Gain, Outcome, beats_chance, format_difference
from datavector.evaluation.roc import Estimate, is_pooled_clearly_higher
from datavector.utils.console import format_count, format_list
from datavector_trials.simulation.options import RowKind
from datavector_trials.simulation.report.results import (
    AT_HOME,
    AVERAGE_HOSPITAL,
    BEST_HOSPITAL,
    ELSEWHERE,
    PERSONALISED,
    Question,
    Row,
    SimulationResult,
    format_estimate,
)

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


def with_verdict(result: SimulationResult) -> SimulationResult:
    """Add the one answer, and the verdict's lines behind it."""
    return replace(result, answer=_answer_in_short(result), verdict=_write_verdict(result))


def _answer_in_short(result: SimulationResult) -> str:
    merged = result.merged
    if merged is None:
        return ""  # the verdict's only line says so
    if (auroc := _leading_auroc(result, merged)) and not beats_chance(auroc):
        return "Joining gives no useful model here: the merged one is not clearly better than guessing."
    gains = _gains_over_alone(result, merged)
    if not gains:
        return "Whether joining helps cannot be answered: it needs the row alone, and test patients of two classes."
    wins, losses, ties = (
        conjunction.join(place for place, gain in gains.items() if gain.outcome is outcome)
        for outcome, conjunction in ((Outcome.BETTER, " and "), (Outcome.WORSE, " and "), (Outcome.UNCLEAR, " or "))
    )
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


def _gains_over_alone(result: SimulationResult, merged: Row) -> dict[str, Gain]:
    """Return the gains of the model that would be served, by the words that say where."""
    if not result.matrix_models:
        gain = Gain.read(result.table, merged.model, AVERAGE_HOSPITAL)
        return {"for the average hospital": gain} if gain.auroc else {}
    gains = result.gains
    places = {Question.HOME: "at home"}
    if Question.PERSONALISED in gains:
        places = {Question.PERSONALISED: "at home (with personalised models)"}
    places[Question.ELSEWHERE] = "on other hospitals' patients"
    return {place: gains[question] for question, place in places.items() if question in gains}


def _leading_auroc(result: SimulationResult, merged: Row) -> Estimate | None:
    return result.table.estimate(merged.model, AUROC_WITHIN) or result.table.estimate(merged.model, AUROC)


def _write_verdict(result: SimulationResult) -> list[str]:
    """Return a heading, and a line for each question with its answer, or with the reason why there is none."""
    merged = result.merged
    if merged is None:
        return ["Whether joining helps cannot be answered without the row merged: see --rows, and any notes."]
    metric = "AUROC within hospitals" if result.matrix_models else "AUROC on all test images"
    questions = [*BASELINES] if result.matrix_models else [Question.POOLED]
    answers = [f"{question}: {_answer(result, merged, question)}" for question in questions]
    if not result.matrix_models:
        reason = NOTHING_TO_RANK if result.sites else "the test images name no hospital."
        answers.insert(0, f"At home, and at other hospitals: cannot be answered, as {reason}")
    heading = f"Verdict on {merged.model!r}, in points of {metric}, with paired 95% intervals:"
    lines = [
        *_guessing(result, merged),
        *answers,
        *_remarks(result, merged),
        *_seeds(result, merged),
        *_abstentions(result),
    ]
    return [heading, *(f"- {line}" for line in lines)]


def _guessing(result: SimulationResult, merged: Row) -> Iterator[str]:
    """Say if the model is of no use, which a gain over other models can hide."""
    auroc = _leading_auroc(result, merged)
    areas = {site.title: result.table.get(merged.model, AUROC, hospital=site.title) for site in result.sites}
    if auroc and not beats_chance(auroc):
        outcome = "no better" if auroc.value <= CHANCE else "not clearly better"
        yield f"It is {outcome} than guessing, which scores 50: its AUROC is {format_estimate(auroc)}."
    elif names := [name for name, area in areas.items() if area and area.value <= CHANCE]:
        yield f"At {format_list(names, MAX_LISTED)} it is no better than guessing: its AUROC there is 50 or less."


def _seeds(result: SimulationResult, merged: Row) -> Iterator[str]:
    auroc = merged.bootstrap[AUROC_WITHIN if result.matrix_models else AUROC, ""]
    if result.seeds > 1 and auroc.is_defined:
        areas = ", ".join(f"{100 * area:.1f}" for area in auroc.by_seed)
        yield (
            f"These are means of {result.seeds} seeds, and the intervals include their variation. "
            f"Its AUROC with each is {areas}; the release is that of the first."
        )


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
    gains = result.gains
    if gain := gains.get(question):
        by_hospital = {} if question is Question.POOLED else _gains_by_hospital(result, merged, question)
        return " ".join([_compare(gain, BASELINES[question]), *_exceptions(gain, by_hospital)])
    kind = RowKind.POOLED if question is Question.POOLED else RowKind.ALONE
    if not any(row.kind is kind for row in result.rows):
        return f"not compared, as there is no model `{kind}`: see --rows."
    if question is Question.PERSONALISED and Question.HOME in gains:
        return "cannot be answered, as no model was personalised."
    hospitals = "the other hospitals" if question is Question.ELSEWHERE else "the hospitals that train"
    holder = hospitals if result.matrix_models else "the test images"
    return f"cannot be answered, as {holder} have too few test patients with and without a class."


def _compare(gain: Gain, baseline: str) -> str:
    """Say how the model compares with a baseline. Give the AUROC, and the accuracy if that decides."""
    text = f"it is {gain.outcome} than {baseline}: {format_difference(gain.auroc)}."
    if Outcome.of(gain.auroc) is not gain.outcome:
        text += f" The accuracy decides that: {format_difference(gain.accuracy)}."
    return text


def _format_loss(gain: Gain) -> str:
    if Outcome.of(gain.auroc) is Outcome.WORSE:
        return format_difference(gain.auroc)
    return f"{format_difference(gain.accuracy)} in accuracy"


def _gains_by_hospital(result: SimulationResult, merged: Row, question: Question) -> dict[str, Gain]:
    """Compare with each hospital's model separately, by the hospital's title."""
    titles = {site.hospital: site.title for site in result.sites}
    alone = {titles.get(row.hospital, row.hospital): row.model for row in result.rows if row.hospital}
    if question is Question.ELSEWHERE:
        return {name: Gain.read(result.table, merged.model, alone[name], subgroup=ELSEWHERE) for name in alone}
    model = PERSONALISED if question is Question.PERSONALISED else merged.model
    return {name: Gain.read(result.table, model, AT_HOME, hospital=name) for name in alone}


def _exceptions(overall: Gain, gains: Mapping[str, Gain]) -> Iterator[str]:
    """Name the hospitals for which the overall figure does not speak."""
    if worse := [f"{name} {_format_loss(gain)}" for name, gain in gains.items() if gain.outcome is Outcome.WORSE]:
        yield f"It loses to the model of {format_list(worse, MAX_LISTED)}."
    undecided = [name for name, gain in gains.items() if gain.outcome is Outcome.UNCLEAR]
    unclear = [name for name in undecided if gains[name].auroc]
    if unclear and overall.outcome is Outcome.BETTER:
        names = "any single hospital" if len(unclear) == len(gains) else format_list(unclear, MAX_LISTED)
        yield f"Taken separately, the gain is not clear for {names}."
    if unknown := [name for name in undecided if name not in unclear]:
        yield f"Test patients there are too few to judge the model of {format_list(unknown, MAX_LISTED)}."


def _remarks(result: SimulationResult, merged: Row) -> Iterator[str]:
    over_best = Gain.read(result.table, merged.model, BEST_HOSPITAL)
    if over_best.auroc and not result.matrix_models:
        yield f"Overall: {_compare(over_best, 'the best single hospital in each metric')}"
    for pooled in (row for row in result.rows if row.kind is RowKind.POOLED):
        if Outcome.of(difference := merged.difference(pooled, BALANCED_ACCURACY)) is Outcome.WORSE:
            yield f"It is worse than pooled training in balanced accuracy: {format_difference(difference)}."
    if result.matrix_models and result.unranked_pairs:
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
