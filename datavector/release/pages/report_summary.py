"""The summary at the top of the report and the model card: what the model misses, and where it was evaluated.

The input is the content of `release.json`, whose keys `datavector.release.schema` explains. *External validation* is an
evaluation at a hospital that did not contribute to the model.

Tests: tests/datavector/release/pages/test_report.py.
"""

from collections.abc import Sequence
from typing import Any, NamedTuple

from datavector.evaluation.classification import format_with_margin
from datavector.evaluation.contradictions import describe_contradiction, describe_left_out
from datavector.evaluation.decisions import MIN_GOOD_SENSITIVITY, ClassDecisions, describe_averaging
from datavector.release.formatting import NOISE_NOTE, format_scored, is_noised, model_warning, unit
from datavector.release.lineage import critical_class, is_interim, results_by_class, thresholds
from datavector.release.pages.leading_auroc import describe_mean_auroc, pooling_warning
from datavector.release.pages.population import counted_noun, describe_evaluated, person_noun, separation_warning
from datavector.release.pages.prediction_outcomes import (
    Outcome,
    at_sensitive_threshold,
    outcomes,
    sensitivity,
    served_decisions,
)
from datavector.release.schema import ReleaseInfo
from datavector.utils.console import format_count, format_list

ADVICE = "Before any use, test it on your own held-out patients: datavector evaluate."
OVERLAP_NOT_CHECKED = "Whether hospitals share patients or images is not checked"


class Headline(NamedTuple):
    """A release's summary for clinicians.

    Attributes:
        kind: the style of its box: "good" only with external validation and no warning; otherwise "warn" or "bad".
        title: the decisions on the class that the policy declares critical (it must not be overlooked), or else on
            the class with the lowest sensitivity. If the model makes none, the counts of its most probable class.
        text: lines on the other patients, accuracy and AUROC, the evaluated population, and warnings with advice.
    """

    kind: str
    title: str
    text: str


def headline(release: ReleaseInfo) -> Headline:
    """Summarise a release from its `release.json`."""
    pooling = pooling_warning(release)
    detector = describe_failed_detector(release)
    contradictions = _describe_contradictions(release)
    overall = [*contradictions, f"{describe_mean_auroc(release)} {pooling}".strip(), detector]
    summary = _evaluation_headline(release, overall)
    if (pooling or detector or contradictions) and summary.kind == "good":
        summary = summary._replace(kind="warn")
    untrained = release.get("untrained", [])
    warning = model_warning(untrained, is_interim=is_interim(release))
    if not warning:
        return summary
    text = _join_lines(warning, summary.text)
    if (critical := critical_class(release)) in untrained:
        return Headline("bad", f"The model cannot detect {critical}", text)
    return Headline("bad" if summary.kind == "bad" else "warn", summary.title, text)


def _describe_contradictions(release: ReleaseInfo) -> list[str]:
    return [
        f"At {name}, {describe_contradiction(classes, release['classes'])}: labels may be swapped there, or the model "
        "fails there. These results are counted, but "
        f"{describe_left_out(classes, release['classes'], is_multilabel=metrics.get('leftOutByFinding', False))}."
        for name, metrics in release["evaluation"].get("hospitals", {}).items()
        if (classes := metrics.get("contradicted"))
    ]


def describe_failed_detector(release: ReleaseInfo) -> str:
    """Say that the out-of-distribution detector has failed its test; "" if it has passed, or was never fitted."""
    test = release.get("oodTest")
    if test is None or release.get("hasOodDetector"):
        return ""
    flagged = f"{test['flagged']} of {test['images']}"
    return f"It has no out-of-distribution detector: the fitted one flagged only {flagged} synthetic foreign images."


def _join_lines(*lines: str) -> str:
    return "\n".join(filter(None, lines))


def _evaluation_headline(release: ReleaseInfo, overall: Sequence[str]) -> Headline:
    """Summarise the results of the leading class. `overall` are lines about the whole model."""
    critical = critical_class(release)
    by_class = outcomes(release)
    present = [outcome for outcome in by_class if outcome.patients]
    if not present:
        text = f"No evaluation results have been reported. {ADVICE}"
        return Headline("warn", "The model has not been evaluated yet", _join_lines(*overall, text))
    if critical and critical not in release["classes"]:
        text = f"Its policy says that {critical} must not be overlooked, and the model has no such class. {ADVICE}"
        return Headline("bad", f"The model cannot detect {critical}", _join_lines(*overall, text))
    decisions = served_decisions(release)
    sensitivities = {outcome.label: sensitivity(outcome) for outcome in present}
    sensitivities |= {label: counts.sensitivity for label, counts in decisions.items()}
    weakest = min(present, key=lambda outcome: sensitivities[outcome.label])
    featured = next((outcome for outcome in by_class if outcome.label == critical), weakest)
    overall = [*overall, _describe_accuracy(release, weakest, decisions.get(weakest.label))]
    noun = person_noun(release)
    population, is_external = _describe_population(release, featured.label, has_decisions=featured.label in decisions)
    if separation := separation_warning(release):
        population += f" {separation}"
    if not featured.patients:
        text = f"Too few patients with {critical} have been evaluated. {population} {ADVICE}"
        return Headline("bad", f"The sensitivity for {critical} is unknown", _join_lines(*overall, text))
    baseline_warning = _majority_baseline_warning(release)
    absent = [outcome.label for outcome in by_class if not outcome.patients]
    absent_warning = f"No patients, or too few to report, had {format_list(absent, 5)}. " if absent else ""
    is_sensitive = sensitivities[featured.label] >= MIN_GOOD_SENSITIVITY
    kind = "good" if is_external and is_sensitive and not (separation or baseline_warning or absent) else "warn"
    warnings = f"{baseline_warning}{absent_warning}"
    if counts := decisions.get(featured.label):
        title = f"{'Of' if critical else 'Lowest sensitivity at its thresholds: of'} {counts.describe_patients(noun)}"
        lines = [_describe_others(release, counts), *overall]
    else:
        title = _format_title(featured, noun, is_worst=not critical)
        lines = [*overall, _format_threshold(release, featured), _explain_top_class(release, featured.label)]
    return Headline(kind, title, _join_lines(*lines, population, f"{warnings}{ADVICE}"))


def _describe_accuracy(release: ReleaseInfo, weakest: Outcome, decisions: ClassDecisions | None) -> str:
    """State the accuracy, and the sensitivity of the weakest class: by its decisions, if it has any."""
    metrics = release["evaluation"]["all"] or release["evaluation"]["site"]
    accuracy = ""
    if metrics and metrics["images"]:
        rule = "By finding, at a score of 0.5" if release.get("multilabel") else "By the most probable class"
        accuracy = f"{rule}, its accuracy is {format_with_margin(metrics['accuracy'], metrics['margin'])}. "
    detected = decisions.with_class.cells["positive"] if decisions else weakest.true_positives
    patients = format_count(decisions.with_class.total if decisions else weakest.patients, person_noun(release))
    verb = "is positive for" if decisions else "detects"
    kind = "finding" if release.get("multilabel") else "class"
    return f"{accuracy}Its weakest {kind} is {weakest.label}: it {verb} {detected} of {patients} with it."


def _describe_others(release: ReleaseInfo, counts: ClassDecisions) -> str:
    noun = counted_noun(release)
    text = f"Of {counts.describe_others(noun)}."
    if is_noised(release):
        text += f" {NOISE_NOTE}"
    if noun != unit(release):
        text += f" {describe_averaging(unit(release))}"
    if results_by_class(release)[counts.label].get("pointsOf"):
        return text
    return f"{text} These include the {noun}s on which the thresholds were chosen, so expect more errors on others."


def _explain_top_class(release: ReleaseInfo, label: str) -> str:
    """Say why the title counts no decisions."""
    rule = "a score of 0.5 or more" if release.get("multilabel") else "the most probable class"
    text = f"The first line counts {rule}."
    if not release.get("hasOodDetector"):
        return f"{text} Results have no decision, for lack of an out-of-distribution check."
    return (
        text if label in thresholds(release) else f"{text} Results have no decision on {label}, for lack of thresholds."
    )


def _format_title(outcome: Outcome, noun: str, *, is_worst: bool) -> str:
    prefix = "Lowest sensitivity: of" if is_worst else "Of"
    patients = format_count(outcome.patients, noun)
    detected = f"{prefix} {patients} with {outcome.label} the model detects {outcome.true_positives or 'none'}"
    missed = f"misses {outcome.false_negatives or 'none'}"
    if outcome.ood:
        return f"{detected}, {missed}, and flags {outcome.ood} as out-of-distribution"
    return f"{detected} and {missed}"


def _format_threshold(release: ReleaseInfo, outcome: Outcome) -> str:
    """Describe the outcome at the high-sensitivity threshold; "" if the class has none."""
    if (reached := at_sensitive_threshold(release, outcome.label)) is None:
        return ""
    noun = counted_noun(release)
    denominator = f" of the {reached.positives} in-distribution {person_noun(release)}s" if outcome.ood else ""
    true_positives = format_scored(release, reached.true_positives)
    false_positives = format_scored(release, format_count(reached.false_positives, "false positive"))
    return (
        f"At the high-sensitivity threshold ({reached.threshold}) it detects {true_positives}{denominator}, "
        f"with {false_positives} among {reached.negatives} other {noun}s. {NOISE_NOTE if is_noised(release) else ''}"
    ).strip()


def _describe_population(release: ReleaseInfo, label: str, *, has_decisions: bool) -> tuple[str, bool]:
    """Describe the evaluated patients, and return whether any of them are from external validation.

    Args:
        label: the class that the headline is about.
        has_decisions: count its positive decisions, instead of how often it is the most probable class.
    """
    evaluation = release["evaluation"]
    hospitals = evaluation.get("hospitals")
    if not hospitals or not evaluation["all"]:
        assert evaluation["site"]  # noqa: S101  without hospital results, they are the aggregator's ("site")
        images = format_count(evaluation["site"]["images"], f"held-out {counted_noun(release)}")
        return f"These are {images} of the aggregator's reference set. No hospital has evaluated the model yet.", False
    summary = describe_evaluated(release)
    external = [name for name in sorted(hospitals) if hospitals[name]["external"]]
    if not external:
        return f"{summary} These hospitals contributed to it, so it has no external validation.", False
    summary += f" External validation: {format_list(external, 5)}."
    index = release["classes"].index(label)
    rows = [hospitals[name]["byClass"][index] for name in external if hospitals[name].get("byClass")]
    true_positives = sum(row["recognised"] for row in rows if row["patients"])
    positives = sum((row["patients"] or 0) + (row.get("refused") or 0) for row in rows)
    if positives and has_decisions:
        reached = (row["points"].get("specificity90") for row in rows)
        true_positives = sum(counts["truePositives"] for counts in reached if counts)
        summary += f" Of {positives} with {label} there: {format_scored(release, true_positives)} positive."
    elif positives:
        summary += f" Of {positives} with {label} there it detects {true_positives}."
    return f"{summary} {OVERLAP_NOT_CHECKED}.", True


def _majority_baseline_warning(release: ReleaseInfo) -> str:
    """Return a warning if the accuracy is not clearly above the majority-class baseline; else ""."""
    evaluation = release["evaluation"]
    classes = release["classes"]
    metrics = evaluation["all"] or evaluation["site"]
    sizes = _class_sizes(evaluation["confusion"])
    if not metrics or not sum(sizes):  # multi-label, or all patients are out-of-distribution
        return ""
    baseline = metrics.get("commonest")
    majority_class = metrics.get("commonestClass")
    if baseline is None or majority_class is None:  # older releases lack them
        baseline = max(sizes) / sum(sizes)
        majority_class = sizes.index(max(sizes))
    accuracy = metrics["accuracy"]
    margin = metrics["margin"]
    if accuracy - margin > baseline:
        return ""
    relation = "below" if accuracy < baseline else "not clearly above"
    return (
        f"Its accuracy on in-distribution {counted_noun(release)}s is {format_with_margin(accuracy, margin)}, "
        f"{relation} the {100 * baseline:.0f} % of always predicting {classes[majority_class]}. "
    )


def _class_sizes(confusion: Sequence[Any]) -> list[int]:
    """Return the number of patients of each class; empty for a multi-label model, which has one matrix per label."""
    return [] if isinstance(confusion[0][0], list) else [sum(row) for row in confusion]
