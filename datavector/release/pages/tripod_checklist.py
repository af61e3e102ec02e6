"""The reporting-guideline items of the model card, filled in from `release.json`.

They are numbered as in TRIPOD+AI (doi 10.1136/bmj-2023-078378), the guideline for reports on prediction models. Its
items cover those of CLAIM (imaging) and STARD-AI (diagnostic accuracy) that apply, such as the reference standard, the
devices and the test's thresholds. What a program cannot know, such as the ethics approval, comes from free-text fields
(the key "about"; see `datavector.release.card_fields`).

`datavector.release.schema` explains the keys of `release.json`.

Tests: tests/datavector/release/pages/test_report.py, tests/datavector/release/test_write.py.
"""

from collections.abc import Iterator, Sequence
from typing import NamedTuple

from datavector.artifacts.base_model import Input
from datavector.evaluation.bootstrap import AUROC, BALANCED_ACCURACY
from datavector.release.formats import describe_head
from datavector.release.formatting import dataset_metrics, format_rounded_up, unit
from datavector.release.lineage import (
    finding_coverage,
    pretrained_origin,
    results_by_class,
    training_hospitals,
)
from datavector.release.pages.hospital_results import patient_flows
from datavector.release.pages.leading_auroc import AurocKind, unranked_pairs
from datavector.release.pages.population import counted_noun, person_noun, separation_warning
from datavector.release.pages.report_summary import OVERLAP_NOT_CHECKED, headline
from datavector.release.pages.results_table import BaselineRow, Percentages, ReleaseResults, baselines, name_subgroup
from datavector.release.schema import Evaluation, ReleaseInfo
from datavector.utils.console import format_count, format_list

MAX_LISTED = 25  # classes, hospitals or groups that an item names
MISSING = "not stated"


class Item(NamedTuple):
    """A TRIPOD+AI item: its number, title and one-line text. The field names are keys of `model_card.json`."""

    item: str
    title: str
    text: str


def checklist(release: ReleaseInfo) -> list[Item]:
    """Return the items in the guideline's order."""
    return [Item(*fields) for fields in _items(release)]


def _items(release: ReleaseInfo) -> Iterator[tuple[str, str, str]]:
    about = release.get("about", {})
    evaluation = release["evaluation"]
    base = release["base"]
    hospitals = training_hospitals(release["inputs"])
    classes = release["classes"]
    label_noun = "finding" if release.get("multilabel") else "class"
    sample_unit = unit(release)
    noun = counted_noun(release)
    figures = ReleaseResults(release)
    yield (
        "1",
        "Title",
        f"An image classifier (neural network) for {format_list(classes, MAX_LISTED)}: development and evaluation",
    )
    yield "3a", "Care pathway", about.get("care", MISSING)
    yield (
        "3b",
        "Intended use and users",
        about.get("purpose") or "Not stated. Do not use the model until its intended use is stated",
    )
    yield "3c", "Known inequalities", about.get("inequalities", MISSING)
    sources = [
        f"{entry['hospital']} ({format_count(entry['sampleCount'], f'training {sample_unit}')})" for entry in hospitals
    ]
    if reference_size := release.get("referenceImages"):
        size = format_count(reference_size, sample_unit)
        sources.append(f"the aggregator's reference set ({size}; source: {about.get('site', MISSING)})")
    yield (
        "5a",
        "Sources of data",
        f"{format_list(sources, MAX_LISTED)}; pretrained weights: {str(pretrained_origin(base)) or MISSING}",
    )
    if single_hospital := [entry.finding for entry in finding_coverage(release) if entry.is_single_hospital]:
        yield "5a", "Findings labelled by only one hospital", format_list(single_hospital, MAX_LISTED)
    yield "5b", "Dates", _format_field(release, "period")
    yield "6a, 6b", "Setting and eligibility", _format_field(release, "patients")
    yield "7", "Preprocessing", f"The model sees {Input.parse(release['input'])}, within its own graph"
    yield "8a, 8b", "Reference standard and assessors", _format_field(release, "labels")
    yield "8c", "Blinding", _format_field(release, "blinding")
    yield (
        "9a",
        "Predictors",
        f"The pixels of one {sample_unit} alone{_format_case_pooling(release)}. "
        f"Devices: {_format_field(release, 'devices')}",
    )
    yield "10", "Sample size", about.get("size", MISSING)
    yield "11", "Missing data", _format_missing_data(release)
    evaluated = evaluation["hospitals"]
    yield "12a", "Partition", _format_partition(release)
    head = describe_head(release["head"])
    yield "12c", "Model", f"{base['architecture']}, merged by {describe_merge(release)}; its head is {head}"
    if recipe := base.get("training"):
        retrainings = format_count(max(entry.get("generation", 0) for entry in release["inputs"]), "retraining")
        yield "12c", "Training", f"One training, and {retrainings} from a merged model. Each: {recipe}"
        yield "12c", "Training at each hospital", describe_trainings(release)
    current_method = "AUROC at a new hospital: Student's prediction interval on the logit scale"
    older_method = "Random effects on the logit scale, with a prediction interval"
    # Releases that used the older method are recognised by lacking the key "rest".
    interval = (
        f"{current_method}, with at least four hospitals, weighted equally" if "rest" in evaluation else older_method
    )
    yield "12d", "Differences between hospitals", interval
    yield (
        "12e",
        "Measures",
        f"{AurocKind.of(release).value} (DeLong, with half a patient added on each side), "
        "sensitivity and specificity (Wilson), "
        f"by {noun}, with 95 % confidence intervals. These include the {noun}s on which thresholds were chosen. "
        "DataVector resizes image files as in this evaluation. The ONNX graph resizes tensors itself, "
        "so their scores can differ slightly",
    )
    yield (
        "13",
        "Class imbalance",
        f"Training compensates for class frequencies (logit adjustment); results are given by {label_noun}",
    )
    yield (
        "14",
        "Fairness",
        "No correction; subgroup results by sex, age and device are under 23a, where hospitals know them",
    )
    yield "15", "Output", f"A probability for each {label_noun}. Thresholds: {_thresholds(release)}"
    external = [name for name, metrics in evaluated.items() if metrics["external"]]
    validation = f"At {format_list(external, MAX_LISTED)}, which contributed no training data. {OVERLAP_NOT_CHECKED}"
    yield "16", "External validation", validation if external else "none yet"
    yield "17", "Ethics approval", _format_field(release, "ethics")
    yield "18a, 18b", "Funding and conflicts of interest", about.get("funding", MISSING)
    yield "18c, 18d", "Protocol and registration", about.get("protocol", MISSING)
    yield "18e", "Data sharing", f"{MISSING}. DataVector sends no image out of a hospital"
    yield "18f", "Code", f"DataVector {release.get('software', {}).get('model', 'before 0.10.0')}"
    yield "20a", "Participant flow", _format_flows(release)
    yield "20a, 21", "Patients", _patients(release)
    yield "22", "Model specification", "1/model.onnx in the release's folder"
    yield "23a", f"Performance by {label_noun}", _by_class(release, figures)
    if groups := evaluation.get("groups"):
        names = map(name_subgroup, groups)
        subgroups = [f"{name} {Percentages.of(figures.leading_auroc(subgroup=name))}" for name in names]
        yield "23a", "AUROC by subgroup", f"Mean {AurocKind.of(release).value}: {format_list(subgroups, MAX_LISTED)}"
    yield "23b", "Performance by hospital", _by_dataset(evaluation, figures)
    if compared := baselines(release, figures):
        yield "23b", "Against each hospital's own model", _against_own_models(compared)
    yield "25", "Summary", ". ".join(headline(release)[1:]).replace("\n", " ")
    with_detector = "The model refuses many of them, but not all"
    without_detector = "The model does not detect them"
    yield (
        "27a",
        "Out-of-distribution images",
        f"{with_detector if release.get('hasOodDetector') else without_detector}: check image quality first",
    )
    yield "27b", "Who may use it", about.get("users", MISSING)


def _format_case_pooling(release: ReleaseInfo) -> str:
    max_images = release.get("maxImages", 1)
    return f": up to {max_images} images, whose logits are pooled by a soft maximum" if max_images > 1 else ""


def _format_partition(release: ReleaseInfo) -> str:
    if not release["evaluation"]["hospitals"]:
        return "No hospital has evaluated the model yet"
    if warning := separation_warning(release):
        return f"Hospitals evaluate on a fixed held-out set. {warning.removesuffix('.')}"
    return "Hospitals evaluate on a fixed held-out set of patients who are never trained on"


def _format_flows(release: ReleaseInfo) -> str:
    """Describe how many patients each hospital included, set aside for training, and evaluated."""
    descriptions = [
        f"{row.hospital} ({row.format('total')} included {person_noun(release, row.hospital)}s, "
        f"{row.format('training')} for training or early stopping, {row.format('counted')} evaluated)"
        for row in patient_flows(release)
    ]
    return format_list(descriptions, MAX_LISTED) or "none yet"


def _format_missing_data(release: ReleaseInfo) -> str:
    """Describe which patients are excluded, and at which hospitals."""
    hospitals = release["evaluation"]["hospitals"]
    excluded = {name: flow["leftOut"] for name, metrics in hospitals.items() if (flow := metrics.get("patients"))}
    noun = person_noun(release)
    texts = ["Images that cannot be read are excluded; nothing is imputed"]
    if release.get("multilabel"):
        texts.append("An image without a label for a finding is used neither to train nor to evaluate that finding")
    texts.append(f"Hospitals suppress classes with few {noun}s")
    if rare_classes := release["evaluation"].get("rest"):
        texts.append(
            f"Where there are enough such {noun}s, they are pooled as another diagnosis: {rare_classes['patients']}"
        )
    if any(excluded.values()):
        exclusions = [f"{name} {format_rounded_up(number)}" for name, number in excluded.items() if number]
        texts.append(f"Held-out {noun}s excluded for either reason: {format_list(exclusions, MAX_LISTED)}")
    if unreported := [name for name in hospitals if name not in excluded]:
        texts.append(f"Exclusions not reported: {format_list(unreported, MAX_LISTED)}")
    return ". ".join(texts)


def _format_field(release: ReleaseInfo, field: str) -> str:
    """List the values of a field of `card_fields`: the aggregator operator's, then each hospital's."""
    hospitals = release["evaluation"]["hospitals"]
    values = {name: metrics.get("about", {}).get(field, MISSING) for name, metrics in hospitals.items()}
    if policy_value := release.get("about", {}).get(field):
        values = {"all": policy_value} | {name: value for name, value in values.items() if value != MISSING}
    return format_list([f"{name}: {value}" for name, value in values.items()], MAX_LISTED) or MISSING


def describe_merge(release: ReleaseInfo) -> str:
    parameters = ", ".join(f"{key} = {value}" for key, value in release["method"]["parameters"].items())
    return f"{release['method']['name']} ({parameters or 'defaults'})"


def describe_trainings(release: ReleaseInfo) -> str:
    """List what the hospitals announced with their vectors. Equal trainings of a hospital are listed once."""
    entries = [
        f"{entry['hospital']} ({format_count(training['epochs'], 'epoch')}, {format_count(training['steps'], 'step')}, "
        f"peak learning rate {training['learningRate']:g}, noise {100 * training['noise']:g} %)"
        for entry in sorted(release["inputs"], key=lambda entry: (entry["hospital"], entry.get("generation", 0)))
        if (training := entry.get("training"))
    ]
    unknown = "Not recorded. A hospital's settings may have overridden the base model's defaults"
    return format_list([*dict.fromkeys(entries)], MAX_LISTED) or unknown


def _thresholds(release: ReleaseInfo) -> str:
    entries = [
        f"{label} {name} {point['threshold']:.3g}"
        for label, results in results_by_class(release).items()
        for name, point in results["points"].items()
    ]
    return format_list(entries, 2 * MAX_LISTED) or "none yet, as too few patients have been evaluated"


def _patients(release: ReleaseInfo) -> str:
    entries = [
        f"{name}: {format_count(metrics['images'], counted_noun(release, name))}"
        for name, metrics in dataset_metrics(release["evaluation"])
    ]
    return format_list(entries, MAX_LISTED) or "none yet"


def _by_class(release: ReleaseInfo, figures: ReleaseResults) -> str:
    noun = person_noun(release)
    title = AurocKind.of(release).value
    unranked = {label for pair in unranked_pairs(release) for label in pair}
    entries = []
    for label, results in results_by_class(release).items():
        pooled = f", pooled {figures.percent(AUROC, label=label)}" if label in unranked else ""
        patients = format_count(results["patients"], noun)
        entries.append(f"{label}: {title} {Percentages.of(figures.leading_auroc(label=label))}{pooled}, {patients}")
    return format_list(entries, MAX_LISTED) or "none yet"


def _against_own_models(rows: Sequence[BaselineRow]) -> str:
    entries = [
        f"{row.hospital}: {Percentages.of(row.own_auroc).value} %, {Percentages.of(row.difference).as_difference}"
        for row in rows
    ]
    return f"The own model's mean AUROC, and the merged model's gain. {format_list(entries, MAX_LISTED)}"


def _by_dataset(evaluation: Evaluation, figures: ReleaseResults) -> str:
    entries = [
        f"{name}: {figures.percent(BALANCED_ACCURACY, hospital=name)}" for name, _ in dataset_metrics(evaluation)
    ]
    return f"Balanced accuracy. {format_list(entries, MAX_LISTED)}" if entries else "none yet"
