"""A result in words, for `predict --format table`, the prediction page and the PACS page."""

from itertools import count
from typing import NamedTuple

from datavector.inference.predict import Model
from datavector.inference.result_types import ClassificationResult, Classified, ClassResult, Decision
from datavector.utils.console import format_list
from datavector.utils.log import printable

DISCLAIMER = "This is not a medical device. No authority has approved it, and it must not decide about a patient."
NO_INTENDED_USE = "Not stated. Ask the model's coordinator which images it is for."
NO_DETECTOR = "This model has no out-of-distribution check: it scores any image, even a photograph of a house."
NO_RISK = "The probability is the model's score, not the patient's risk."
NO_DECISION_REASONS = {
    "untrained_class": "too few training examples",
    "no_thresholds": "no thresholds yet",
    "no_ood_detector": "no out-of-distribution check",
}
OTHER_PROBABILITY_TITLES = {
    "calibrated_probability": "calibrated",
    "prevalence_adjusted_probability": "prevalence-adjusted",
}
MAX_OPEN_LABELS = 20


class Summary(NamedTuple):
    title: str
    text: str


def describe_intended_use(intended_use: str) -> str:
    """Return the line that stands beside each result for people."""
    return f"Intended use: {' '.join(intended_use.split()) or NO_INTENDED_USE}"


def summarize(result: ClassificationResult, critical: str = "") -> Summary:
    """State what the model thinks, and what it leaves open. `critical` is the class that must not be overlooked."""
    if result["status"] == "failed":
        return Summary("No prediction", result["error"])
    if result["status"] == "out_of_distribution":
        return Summary("No prediction: out of distribution", result["message"])
    sentences = []
    is_multilabel = result["model"]["task"] == "multilabel"
    if is_multilabel and not _labels(result, "positive"):
        sentences.append(f"The highest probability is for {result['classes'][0]['label']}.")
    if open_labels := _labels(result, "indeterminate", "no_decision"):
        open_labels.sort(key=lambda label: label != critical)  # so that it is never cut off
        sentences.append(f"Not ruled out: {format_list(open_labels, MAX_OPEN_LABELS)}.")
    if result["ood_check"] == "unavailable":
        sentences.append(NO_DETECTOR)
    if ood_images := [image["file"] for image in result.get("images", ()) if image["ood_check"] == "failed"]:
        sentences.append(f"Out of distribution, which may have changed the probabilities: {format_list(ood_images)}.")
    title = _multilabel_headline(result) if is_multilabel else _multiclass_headline(result, critical)
    return Summary(title, " ".join(sentences))


def _multiclass_headline(result: Classified, critical: str) -> str:
    """Each class has its own thresholds, so the most probable one need not be the only positive one, or positive."""
    top = result["classes"][0]
    is_positive = top["decision"] == "positive"
    sentences = [f"Most probable: {top['label']} ({top['decision'].replace('_', ' ')})."]
    if others := [label for label in _labels(result, "positive") if label != top["label"]]:
        sentences.append(f"{'Also positive' if is_positive else 'Positive'}: {', '.join(others)}.")
    elif is_positive:
        sentences.append("No other class is positive.")
    elif _labels(result, "negative", "indeterminate"):
        sentences.append("No class is positive.")
    else:
        sentences.append("No class has a decision.")
    if critical in _labels(result, "indeterminate", "no_decision"):
        sentences.append(f"The critical class {critical} is not ruled out.")
    return " ".join(sentences)


def _multilabel_headline(result: Classified) -> str:
    if positives := _labels(result, "positive"):
        return f"Positive for {', '.join(positives)}"
    if not _labels(result, "negative", "indeterminate"):
        return "No decision"
    if _labels(result, "indeterminate", "no_decision"):
        return "Inconclusive"
    return "Negative for all of the model's findings"


def _labels(result: Classified, *decisions: Decision) -> list[str]:
    return [entry["label"] for entry in result["classes"] if entry["decision"] in decisions]


def class_table(result: Classified) -> list[list[str]]:
    """Return the headings and a row for each class, without the columns that no class has."""
    entries = result["classes"]
    columns: dict[str, list[object]] = {
        "probability": [entry["probability"] for entry in entries],
        "positive from": [*map(_positive_from, entries)],
        **{title: [entry.get(key) for entry in entries] for key, title in OTHER_PROBABILITY_TITLES.items()},
    }
    shown = {title: values for title, values in columns.items() if any(value is not None for value in values)}
    rows = [["class", "decision", *shown]]
    for index, entry in enumerate(entries):
        digits = _digits(entry)
        cells = ("unknown" if values[index] is None else f"{values[index]:.{digits}f}" for values in shown.values())
        rows.append([entry["label"], describe_decision(entry), *cells])
    return rows


def _digits(entry: ClassResult) -> int:
    """Return 3, or more if a probability just below its threshold would seem to reach it."""
    probability = entry["probability"]
    threshold = _positive_from(entry)
    if threshold is None or probability >= threshold:
        return 3
    return next(digits for digits in count(3) if round(probability, digits) < round(threshold, digits))


def _positive_from(entry: ClassResult) -> float | None:
    threshold = entry["thresholds"].get("specificity90")
    return threshold["value"] if threshold and entry["decision"] != "no_decision" else None


def describe_decision(entry: ClassResult) -> str:
    reason = entry.get("no_decision_reason")
    return f"none: {NO_DECISION_REASONS[reason]}" if reason else entry["decision"]


def format_result(result: ClassificationResult, model: Model) -> str:
    """Format the result for a file, for a terminal."""
    title, text = summarize(result, model.critical)
    warnings = () if result["status"] == "failed" else result.get("input_warnings", ())
    lines = [*(warning["message"] for warning in warnings), text]
    if result["status"] == "classified":
        lines.append(model.warning)
        rows = class_table(result)
        widths = [max(map(len, column)) for column in zip(*rows, strict=True)]
        lines += ["  ".join(map(str.ljust, row, widths, strict=True)).rstrip() for row in rows]
        lines.append(NO_RISK)
    if result["status"] != "failed":
        lines += result.get("skipped", ())
        lines.append(describe_intended_use(model.intended_use))
    return "\n  ".join(map(printable, [f"{result['file']}: {title}", *filter(None, lines)]))
