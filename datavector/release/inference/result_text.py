"""A result in words, for `predict --format table` and the prediction page."""

from __future__ import annotations

from typing import NamedTuple

from datavector.release.inference.result_types import ClassificationResult, Classified, ClassResult, Decision
from datavector.utils.console import format_list
from datavector.utils.log import printable

DISCLAIMER = "This is not a medical device. No authority has approved it, and it must not decide about a patient."
NO_INTENDED_USE = "Not stated. Ask the model's coordinator which images it is for."
NO_DETECTOR = "This model has no out-of-distribution check: it scores any image, even a photograph of a house."
NO_DECISION_REASONS = {
    "untrained_class": "too few training examples",
    "no_thresholds": "no thresholds yet",
    "no_ood_detector": "no out-of-distribution check",
}
PROBABILITY_TITLES = {
    "probability": "probability",
    "calibrated_probability": "calibrated",
    "local_head_probability": "local head",
    "prevalence_adjusted_probability": "prevalence-adjusted",
}


class Summary(NamedTuple):
    title: str
    text: str


def describe_intended_use(intended_use: str) -> str:
    """Return the line that stands beside each result for people."""
    return f"Intended use: {' '.join(intended_use.split()) or NO_INTENDED_USE}"


def summarize(result: ClassificationResult) -> Summary:
    """State one conclusion, and what it leaves open."""
    if result["status"] == "failed":
        return Summary("No prediction", result["error"])
    if result["status"] == "out_of_distribution":
        return Summary("No prediction: out of distribution", result["message"])
    sentences = []
    if not _labels(result, "positive"):
        sentences.append(f"The highest probability is for {result['classes'][0]['label']}.")
    if open_labels := _labels(result, "indeterminate", "no_decision"):
        sentences.append(f"Not ruled out: {format_list(open_labels)}.")
    if result["ood_check"] == "unavailable":
        sentences.append(NO_DETECTOR)
    if ood_images := [image["file"] for image in result.get("images", ()) if image["ood_check"] == "failed"]:
        sentences.append(f"Out of distribution, which may have changed the probabilities: {format_list(ood_images)}.")
    return Summary(_conclusion(result), " ".join(sentences))


def _conclusion(result: Classified) -> str:
    positives = _labels(result, "positive")
    is_exclusive = result["model"]["task"] == "multiclass"
    if positives:
        candidates = [*dict.fromkeys([result["classes"][0]["label"], *positives])]
        if is_exclusive and len(candidates) > 1:
            return f"Inconclusive: {' or '.join(candidates)}"
        return f"Positive for {', '.join(positives)}"
    if not _labels(result, "negative", "indeterminate"):
        return "No decision"
    if is_exclusive or _labels(result, "indeterminate", "no_decision"):
        return "Inconclusive"
    return "Negative for all of the model's findings"


def _labels(result: Classified, *decisions: Decision) -> list[str]:
    return [entry["label"] for entry in result["classes"] if entry["decision"] in decisions]


def class_table(result: Classified) -> list[list[str]]:
    """Return the headings and a row for each class, without the columns that no class has."""
    keys = [key for key in PROBABILITY_TITLES if any(key in entry for entry in result["classes"])]
    rows = [["class", "decision", *(PROBABILITY_TITLES[key] for key in keys)]]
    for entry in result["classes"]:
        values = [f"{entry.get(key):.3f}" if key in entry else "unknown" for key in keys]
        rows.append([entry["label"], _describe_decision(entry), *values])
    return rows


def _describe_decision(entry: ClassResult) -> str:
    reason = entry.get("no_decision_reason")
    return f"none: {NO_DECISION_REASONS[reason]}" if reason else entry["decision"]


def format_result(result: ClassificationResult, intended_use: str = "") -> str:
    """Format the result for a file, for a terminal."""
    title, text = summarize(result)
    lines = [text] if text else []
    if result["status"] == "classified":
        rows = class_table(result)
        widths = [max(map(len, column)) for column in zip(*rows, strict=True)]
        lines += ["  ".join(map(str.ljust, row, widths)).rstrip() for row in rows]
    if result["status"] != "failed":
        lines += result.get("skipped", ())
        lines.append(describe_intended_use(intended_use))
    return "\n  ".join(map(printable, [f"{result['file']}: {title}", *lines]))
