"""The first lines about a release, by which a clinician decides: whom it misses, and who has tried it."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any, NamedTuple

from datavector.evaluation.classification import in_percent
from datavector.release.formatting import unit
from datavector.release.prediction_outcomes import Outcome, at_lower_threshold, outcomes, share_found
from datavector.utils.console import format_count, format_list
from datavector.utils.names import alike

FOUND = 0.8  # of the patients with that class: a model that finds a smaller share is not praised
ADVICE = "Before any use, test it on your own held-out patients: datavector evaluate."


class Headline(NamedTuple):
    """The first lines.

    Attributes:
        kind: "good" only if a hospital that taught the model nothing has tried it, and nothing speaks against it; else
            "warn", or "bad".
        title: a sentence about the class that must not be overlooked, or else that of which most patients are missed.
    """

    kind: str
    title: str
    text: str


def headline(release: Mapping[str, Any]) -> Headline:
    """The first lines about a release, from the content of its `release.json`."""
    critical, known = release.get("about", {}).get("critical", ""), outcomes(release)
    critical = next((label for label in release["classes"] if alike(label) == alike(critical)), critical)
    present = [each for each in known if each.patients]
    if not present:
        told = f"No place has told what the model makes of its patients. {ADVICE}"
        return Headline("warn", "Nobody has tried it yet", told)
    if critical and critical not in release["classes"]:
        told = f"Its policy says that {critical} must not be overlooked, and the model has no such class. {ADVICE}"
        return Headline("bad", f"It never finds {critical}", told)
    chosen = next((each for each in known if each.label == critical), None) or min(present, key=share_found)
    whose, is_external = _who_tried(release, chosen.label)
    if not chosen.patients:
        told = f"Too few patients with {critical} have tried it. {whose} {ADVICE}"
        return Headline("bad", f"Nobody knows whether it finds {critical}", told)
    beside = _beside_always(release)
    absent = [each.label for each in known if not each.patients]
    untried = f"Nobody, or too few to tell, had {format_list(absent, 5)}. " if absent else ""
    is_found = share_found(chosen) >= FOUND
    kind = "good" if is_external and is_found and not beside and not absent else "warn"
    text = f"{_with_threshold(release, chosen)}{whose} {beside}{untried}{ADVICE}"
    return Headline(kind, _whom_it_finds(chosen, is_worst=not critical), text)


def _whom_it_finds(one: Outcome, *, is_worst: bool) -> str:
    missed = f"and misses {one.missed or 'none'}"
    if one.refused:
        missed = f"misses {one.missed or 'none'}, and gives {one.refused} no answer"
    told = f"f {format_count(one.patients, 'patient')} with {one.label} it finds {one.found or 'none'}"
    return f"{'At its worst, o' if is_worst else 'O'}{told}{',' if one.refused else ''} {missed}"


def _with_threshold(release: Mapping[str, Any], one: Outcome) -> str:
    """The same with the threshold that misses few; "" if there is none."""
    if (reached := at_lower_threshold(release, one.label)) is None:
        return ""
    without = f" of the {reached.patients} whom it answers about" if one.refused else ""
    return (
        f"With a threshold that misses few ({reached.threshold}) it finds {reached.found}{without}, and takes "
        f"{reached.alarms} of {reached.others} others to have it. "
    )


def _who_tried(release: Mapping[str, Any], label: str) -> tuple[str, bool]:
    """Whose patients these are, and whether any hospital tried it that has taught it nothing.

    Args:
        label: the class of which the first line tells.
    """
    evaluation: Mapping[str, Any] = release["evaluation"]
    hospitals: Mapping[str, Any] = evaluation.get("hospitals") or {}
    if not hospitals:
        images = format_count(evaluation["site"]["images"], f"held-out {unit(release)}")
        return f"These are {images} of the aggregation site, which merged it. No hospital has tried it yet.", False
    outside = [name for name, score in sorted(hospitals.items()) if score["external"]]
    by_patient = all(each.get("byPatient", True) for each in hospitals.values())  # old agents count images
    of = ("held-out patient", "") if by_patient else ("held-out patient or image", "held-out patients or images")
    patients = evaluation["all"]["images"] + sum(score.get("refused") or 0 for score in hospitals.values())
    tried = f"It was tried on {format_count(patients, *of)} of {format_list(sorted(hospitals), 5)}."
    if not outside:
        return f"{tried} Others of their patients taught it, and no hospital outside has tried it.", False
    place = release["classes"].index(label)
    there = [score["byClass"][place] for score in map(hospitals.get, outside) if score and score.get("byClass")]
    found = sum(each["recognised"] for each in there if each["patients"])
    patients = sum((each["patients"] or 0) + (each.get("refused") or 0) for each in there)
    its = f" Of {patients} with {label} there it finds {found}." if patients else ""
    return f"{tried} Nothing of {format_list(outside, 5)} is in it.{its}", True


def _beside_always(release: Mapping[str, Any]) -> str:
    """A warning if the accuracy is not clearly above that of always saying the commonest class; else ""."""
    evaluation, classes = release["evaluation"], release["classes"]
    score, sizes = evaluation["all"] or evaluation["site"], _sizes(evaluation["confusion"])
    if not sum(sizes):  # findings, or nobody got an answer
        return ""
    usual = score.get("commonest", max(sizes) / sum(sizes))  # older releases lack it
    commonest = classes[score.get("commonestClass", sizes.index(max(sizes)))]
    accuracy, margin = score["accuracy"], score["margin"]
    if accuracy - margin > usual:
        return ""
    than = "below" if accuracy < usual else "not clearly above"
    beside = f"{than} the {100 * usual:.0f} % of always saying {commonest}"
    return f"It recognises {in_percent(accuracy, margin)} of those whom it answers about, {beside}. "


def _sizes(confusion: Sequence[Any]) -> list[int]:
    """The patients of each class; empty for findings."""
    return [] if isinstance(confusion[0][0], list) else [sum(row) for row in confusion]
