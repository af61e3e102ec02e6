"""The items of reporting guidelines that a release can answer, from its `release.json`.

They are numbered as in TRIPOD+AI (doi 10.1136/bmj-2023-078378), the guideline for reports on prediction models. Its
items cover those of CLAIM (imaging) and STARD-AI (diagnostic accuracy) that apply, such as the reference standard, the
devices and the test's thresholds. Items of a study that a program cannot know, such as a protocol, are left out.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from typing import Any, NamedTuple

from datavector.artifacts.base_model import Input
from datavector.evaluation.classification import in_percent
from datavector.evaluation.roc import percentages
from datavector.release.formatting import places, shown_points, unit
from datavector.release.lineage import figures_by_class, known_findings, origin_of, taught_by, weighed
from datavector.release.report_summary import headline
from datavector.utils.console import format_count, format_list

MANY = 25  # classes, hospitals or groups that an item names
MISSING = "not stated"
SMALLEST_SHARE = 0.005  # of the last layer's weight that is told


class Item(NamedTuple):
    """An item's number in TRIPOD+AI, its title and the answer, on one line."""

    item: str
    title: str
    text: str


def checklist(release: Mapping[str, Any]) -> list[Item]:
    """The answers, in the guideline's order."""
    return [Item(*each) for each in _answers(release)]


def _answers(release: Mapping[str, Any]) -> Iterator[tuple[str, str, str]]:
    about, evaluation, base = release.get("about", {}), release["evaluation"], release["base"]
    hospitals, classes = taught_by(release["inputs"]), release["classes"]
    kind, what = "finding" if release.get("several") else "class", unit(release)
    yield (
        "1",
        "Title",
        f"An image classifier (neural network) for {format_list(classes, MANY)}: development and evaluation",
    )
    yield "3a", "Step of care", about.get("care", MISSING)
    yield (
        "3b",
        "Purpose, and who uses it",
        about.get("purpose") or "Nobody has said it. Do not use the model before somebody has",
    )
    yield "3c", "Known inequalities", about.get("inequalities", MISSING)
    sources = [f"{each['hospital']} ({format_count(each['sampleCount'], f'training {what}')})" for each in hospitals]
    if own := release.get("siteImages"):
        sources.append(
            f"the aggregation site ({format_count(own, what)}; whose they are: {about.get('site', MISSING)})"
        )
    yield (
        "5a",
        "Sources of data",
        f"{format_list(sources, MANY)}; pretrained weights: {str(origin_of(base)) or MISSING}",
    )
    if alone := [each.finding for each in known_findings(release) if each.alone]:
        yield "5a", "Findings that one hospital alone knows", format_list(alone, MANY)
    yield "5b", "Dates", _said(release, "period")
    yield "6a, 6b", "Setting and eligibility", _said(release, "patients")
    yield "7", "Preparation of the images", f"The model sees {Input.parse(release['input'])}, within its own graph"
    yield "8a, 8b", "Reference standard, and who labelled", _said(release, "labels")
    yield "8c", "What they knew", _said(release, "blinding")
    yield (
        "9a",
        "Predictors",
        f"The pixels of one {what} alone{_pictures(release)}. Devices: {_said(release, 'devices')}",
    )
    yield "10", "Sample size", _sizes(evaluation)
    yield "11", "Missing data", _missing(release)
    told = evaluation["hospitals"]
    touched = [name for name, score in told.items() if score.get("untouched") is False]
    kept = f"; those of {format_list(touched, MANY)} had a part in training, too" if touched else ""
    yield "12a", "Partition", f"Hospitals try the model on patients who never teach one, chosen once and for good{kept}"
    parameters = ", ".join(f"{key} = {value}" for key, value in release["method"]["parameters"].items())
    method = f"{release['method']['name']} ({parameters or 'defaults'})"
    yield "12c", "Model", f"{base['architecture']}, merged by {method}; its last layer is {_head(release['head'])}"
    usual = "AUROC at a hospital that has not tried the model: Student's prediction interval on the logit scale"
    older = "Random effects on the logit scale, with a prediction interval"
    interval = f"{usual}, from four hospitals on; each counts alike" if "rest" in evaluation else older
    yield "12d", "Differences between hospitals", interval
    by_image = [name for name, score in told.items() if score.get("byPatient") is False]
    whom = f"by patient{f', at {format_list(by_image, MANY)} by image' if by_image else ''}"
    yield (
        "12e",
        "Measures",
        "AUROC (DeLong, with half a patient added on each side), sensitivity and specificity (Wilson), "
        f"{whom}, with 95 % intervals. Thresholds were chosen on the same patients. "
        "Hospitals reduced the images before they asked the model; its own graph reduces "
        "those of clients. With real lesions probabilities differed by .004 in the median, and by .022 at most",
    )
    yield (
        "13",
        "Class imbalance",
        f"Training weighs classes by frequency (logit adjustment); figures are given by {kind}",
    )
    yield "14", "Fairness", "No correction; figures by sex, age and device are under 23a, where hospitals know them"
    yield "15", "Output", f"A probability for each {kind}. Thresholds: {_thresholds(release)}"
    new = [name for name, score in told.items() if score["external"]]
    yield "16", "External validation", f"It has learnt nothing at {format_list(new, MANY)}" if new else "none yet"
    yield "17", "Ethics approval", _said(release, "ethics")
    yield "18a, 18b", "Funding and conflicts of interest", about.get("funding", MISSING)
    yield "18c, 18d", "Protocol and registration", about.get("protocol", MISSING)
    yield "18e", "Data sharing", "No image leaves a hospital"
    yield "18f", "Code", f"DataVector {release.get('software', {}).get('model', 'before 0.10.0')}"
    yield "20a, 21", "Patients", _patients(evaluation)
    yield "22", "The whole model", "1/model.onnx in this folder"
    yield "23a", f"Performance by {kind}", _by_class(release)
    if groups := evaluation.get("groups"):
        told = [f"{each['value']} ({each['trait']}) {percentages(each['auroc'])}" for each in groups]
        yield "23a", "AUROC by group of patients", format_list(told, MANY)
    yield "23b", "Performance by hospital", _by_place(evaluation)
    yield "25", "In short", ". ".join(headline(release)[1:])
    notices = "The output `unfamiliar` is 1 or more for many of them, but not for all"
    unnoticed = "The model does not notice them"
    yield (
        "27a",
        "Images that do not fit",
        f"{notices if release.get('unfamiliar') else unnoticed}: look at their quality first",
    )
    yield "27b", "Who may use it", about.get("users", MISSING)


def _pictures(release: Mapping[str, Any]) -> str:
    most = release.get("pictures", 1)
    return f": up to {most} pictures, whose logits become one by their soft maximum" if most > 1 else ""


def _sizes(evaluation: Mapping[str, Any]) -> str:
    """The patients that hospitals had, and those who are in the figures."""
    flows = [(name, score["patients"]) for name, score in evaluation["hospitals"].items() if score.get("patients")]
    told = [
        f"{name} had {flow['had']} patients "
        f"({flow['taught']} had a part in training, {flow['counted']} are in its figures)"
        for name, flow in flows
    ]
    return f"No size was calculated beforehand{'. Rounded up, ' if told else ''}{format_list(told, MANY)}"


def _missing(release: Mapping[str, Any]) -> str:
    """Who is left out, and where."""
    hospitals = release["evaluation"]["hospitals"]
    out = {name: score["patients"]["leftOut"] for name, score in hospitals.items() if score.get("patients")}
    texts = ["Images that cannot be read are left out; nothing is imputed"]
    if release.get("several"):
        texts.append("Where a finding is not known, the image neither teaches nor tries it")
    texts.append("Hospitals do not tell of a class with few patients there")
    if rest := release["evaluation"].get("rest"):
        texts.append(f"Where such patients are enough together, they count as another diagnosis: {rest['patients']} do")
    if any(out.values()):
        left = [f"{name} {number}" for name, number in out.items() if number]
        texts.append(f"Held-out patients in no figure, for either reason, rounded up: {format_list(left, MANY)}")
    if older := [name for name in hospitals if name not in out]:
        texts.append(f"Not told how many are left out: {format_list(older, MANY)}")
    return ". ".join(texts)


def _said(release: Mapping[str, Any], question: str) -> str:
    """The answers to a question of `datavector.card_fields`: the policy's, then those of hospitals."""
    told = release["evaluation"]["hospitals"]
    answers = {name: score.get("about", {}).get(question, MISSING) for name, score in told.items()}
    if own := release.get("about", {}).get(question):
        answers = {"all": own, **answers}
    return format_list([f"{name}: {answer}" for name, answer in answers.items()], MANY) or MISSING


def _head(head: Mapping[str, Any]) -> str:
    """The origin of the head."""
    whose = {"merged": "merged", "site": "solved from the aggregation site's labelled images"}
    rest = 1 - sum([*head.get("hospitals", {}).values(), *head.get("guests", {}).values()])
    own = f" and the aggregation site's own images ({100 * rest:.0f} % of the weight)" if rest >= SMALLEST_SHARE else ""
    summed = f"solved from sums over {head['images']} images of {', '.join(weighed(head))}{own}"
    guests = ", ".join(weighed(head, "guests"))
    how = whose.get(head["kind"], f"{summed}{f', and from sums of guests: {guests}' if guests else ''}")
    return f"{how}{'; ' if head['note'] else ''}{head['note']}"


def _thresholds(release: Mapping[str, Any]) -> str:
    found = [
        f"{label} {name} {point['threshold']:.3g}"
        for label, each in figures_by_class(release).items()
        for name, point in shown_points(each["points"]).items()
    ]
    return format_list(found, 2 * MANY) or "none yet, as too few patients have tried it"


def _patients(evaluation: Mapping[str, Any]) -> str:
    return format_list([f"{name}: {score['images']}" for name, score in places(evaluation)], MANY) or "none yet"


def _by_class(release: Mapping[str, Any]) -> str:
    told = [
        f"{label}: AUROC {percentages(each['auroc'])}, {each['patients']} patients"
        for label, each in figures_by_class(release).items()
    ]
    return format_list(told, MANY) or "none yet"


def _by_place(evaluation: Mapping[str, Any]) -> str:
    told = [
        f"{name}: {in_percent(score['balancedAccuracy'], score['balancedMargin'])}"
        for name, score in places(evaluation)
    ]
    return f"Balanced accuracy. {format_list(told, MANY)}" if told else "none yet"
