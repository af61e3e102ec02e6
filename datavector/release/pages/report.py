"""Render `report.html`: performance, limitations and evaluated population for clinicians, then merge details.

The page is self-contained, and depends only on `release.json`. Its text is in the Jinja templates `report.html` and
`merging.html`.

`datavector.release.schema` explains the keys of `release.json`.
"""

import math
from collections import defaultdict
from collections.abc import Mapping, Sequence
from functools import partial
from pathlib import Path
from typing import Any

import numpy as np

from datavector.artifacts.base_model import Input
from datavector.evaluation.classification import Confusion
from datavector.evaluation.patient_counts import MIN_BASELINE_PATIENTS, RELIABILITY_GROUP_PATIENTS, UNCAPPED_PATIENTS
from datavector.evaluation.roc import (
    MAX_CALIBRATION_ERROR,
    MIN_AUROC_PATIENTS,
    MIN_CALIBRATION_HOSPITALS,
    MIN_PATIENTS,
    format_rate,
)
from datavector.release.formats import describe_head
from datavector.release.formatting import (
    NOISE_NOTE,
    dataset_metrics,
    format_scored,
    is_noised,
    runtime_restriction,
    unit,
)
from datavector.release.lineage import (
    critical_class,
    finding_coverage,
    pretrained_origin,
    results_by_class,
    training_hospitals,
)
from datavector.release.ood_threshold import describe_threshold
from datavector.release.pages.hospital_results import (
    ClassRows,
    at_thresholds,
    classes_at_hospitals,
    describe_rates_at_thresholds,
    find_false_positive_outlier,
    patient_flows,
)
from datavector.release.pages.leading_auroc import AurocKind, leading_auroc, unranked_pairs
from datavector.release.pages.population import counted_noun, double_counting_warning, person_noun, separation_warning
from datavector.release.pages.prediction_outcomes import outcomes, sensitivity, served_decisions
from datavector.release.pages.report_summary import headline
from datavector.release.pages.results_table import (
    Percentages,
    ReleaseResults,
    baselines,
    class_at_hospital,
    name_subgroup,
    without_baseline,
)
from datavector.release.pages.roc_plots import plots
from datavector.release.schema import (
    ClassResults,
    Evaluation,
    OperatingPoint,
    RareClassResults,
    ReleaseInfo,
    VectorSimilarity,
)
from datavector.templates import Script, confusion_cells, render
from datavector.utils.console import format_list

MAX_MATRIX_SIZE = 25  # hospitals or classes; a larger matrix is replaced by a list of its most notable entries
MAX_HOSPITALS = 40  # per table
MAX_LISTED = 20  # rows of a list that replaces a matrix
FIELD_TITLES = {  # for the free-text fields of `datavector.release.card_fields`, except `purpose`
    "critical": "must not be overlooked", "care": "care pathway", "users": "who may use it", "patients": "patients",
    "period": "period", "devices": "devices", "labels": "labels", "blinding": "blinding",
    "site": "the aggregator's reference set", "inequalities": "known inequalities", "protocol": "protocol",
    "size": "sample size", "ethics": "ethics", "funding": "funding", "contact": "contact",
}  # fmt: skip

SCRIPT = Script.read(Path(__file__).with_name("report.js"))


def report_page(release: ReleaseInfo) -> str:
    """Render the report from the content of `release.json`."""
    similarity = release["similarity"]
    evaluation = release["evaluation"]
    classes = release["classes"]
    hospitals = training_hospitals(release["inputs"])
    largest_hospitals = sorted(hospitals, key=lambda entry: -entry["sampleCount"])[:MAX_HOSPITALS]
    evaluated = evaluation["hospitals"]
    # Of too many hospitals, those with the lowest balanced accuracy are shown.
    omitted = sorted(evaluated, key=lambda name: evaluated[name]["balancedAccuracy"] or 0)[MAX_HOSPITALS:]
    cosines = np.array(similarity["cosine"])
    shown_datasets = [(name, metrics) for name, metrics in dataset_metrics(evaluation) if name not in omitted]
    shown_hospitals = [(name, metrics) for name, metrics in evaluated.items() if name not in omitted]
    by_class = list(results_by_class(release).items())
    class_rows = _select_classes(by_class)
    at_hospitals = at_thresholds(classes, class_rows, list(evaluated.items()))
    all_outcomes = outcomes(release)
    present = [outcome for outcome in all_outcomes if outcome.patients]
    mean_cosines = (cosines.sum(axis=1) - np.diag(cosines)) / max(len(cosines) - 1, 1)
    vector_names = _vector_names(similarity["hospitals"])
    listed_outcomes = all_outcomes if len(classes) <= MAX_MATRIX_SIZE else sorted(present, key=sensitivity)[:MAX_LISTED]
    critical = critical_class(release)
    listed_outcomes = sorted(listed_outcomes, key=lambda outcome: outcome.label != critical)
    decisions = served_decisions(release)
    figures = ReleaseResults(release)
    compared = baselines(release, figures)
    return render(
        Path(__file__).with_name("report.html"),
        release=release,
        headline=headline(release),
        decisions=[decisions[outcome.label] for outcome in listed_outcomes if outcome.label in decisions],
        unit=unit(release),
        noun=counted_noun(release),
        dataset_noun=partial(counted_noun, release),
        person=person_noun(release),
        double_counting_warning=double_counting_warning(release),
        separation_warning=separation_warning(release),
        hospitals=[entry for entry in hospitals if entry in largest_hospitals],
        all_hospitals=hospitals,
        generation=max(entry.get("generation", 0) for entry in release["inputs"]),
        norms=_norms_by_hospital(similarity),
        vector_names=vector_names,
        max_matrix_size=MAX_MATRIX_SIZE,
        cosines=[[(f"{cosine:.2f}", cosine) for cosine in row] for row in similarity["cosine"]],
        least_alike=[
            (vector_names[index], mean_cosines[index]) for index in np.argsort(mean_cosines, kind="stable")[:MAX_LISTED]
        ],
        median=np.median(mean_cosines),
        datasets=shown_datasets,
        coverage=sorted(finding_coverage(release), key=lambda finding: not finding.is_single_hospital),
        about=release.get("about", {}),
        descriptions=[(name, evaluated[name]["about"]) for name, _ in shown_hospitals if evaluated[name].get("about")],
        undescribed=[name for name in evaluated if not evaluated[name].get("about")],
        unevaluated=[entry["hospital"] for entry in hospitals if entry["hospital"] not in evaluated],
        flows=[row for row in patient_flows(release) if row.hospital not in omitted],
        scored=partial(format_scored, release),
        noise_note=NOISE_NOTE if is_noised(release) else "",
        class_rows=class_rows,
        without_thresholds=[label for label, results in by_class if not results["points"] or results.get("pointsOf")],
        contradicting=[name for name, metrics in evaluated.items() if metrics.get("contradicted")],
        describe_rates=partial(describe_rates_at_thresholds, release),
        classes_at_hospitals=classes_at_hospitals(classes, list(evaluated.items())),
        at_hospitals=at_hospitals,
        outlier=find_false_positive_outlier(class_rows, at_hospitals),
        curves=plots(classes, evaluation.get("scores", []), {outcome.label for outcome in listed_outcomes}),
        dominant_hospital=_dominant_hospital(evaluation),
        unranked=_unranked_partners(release),
        figures=figures,
        baselines=compared,
        without_baseline=without_baseline(release, compared),
        min_baseline_patients=MIN_BASELINE_PATIENTS,
        percentages=Percentages.of,
        class_at_hospital=class_at_hospital,
        name_subgroup=name_subgroup,
        auroc_title=AurocKind.of(release).value,
        has_auroc_within=AurocKind.of(release) is AurocKind.WITHIN,
        threshold_names={name for _, results in class_rows for name in results["points"]},
        predictive_values=_format_predictive_values,
        prevalence=_prevalence,
        script=SCRIPT,
        format_coverage=_format_coverage,
        reliability_group=RELIABILITY_GROUP_PATIENTS,
        uncapped_patients=UNCAPPED_PATIENTS,
        min_patients=MIN_PATIENTS,
        min_auroc_patients=MIN_AUROC_PATIENTS,
        max_hospitals=MAX_HOSPITALS,
        format_rate=format_rate,
        uncalibrated=_uncalibrated_reason,
        calibrated=MAX_CALIBRATION_ERROR,
        head=describe_head(release["head"]),
        predictions=confusion_and_reliability(classes, evaluation),
        outcomes=listed_outcomes if present else [],
        absent=len(all_outcomes) - len(present),
        ood_threshold=describe_threshold(release),
        has_ood_counts=any(outcome.ood is not None for outcome in all_outcomes),
        without_ood_counts=[name for name, metrics in evaluated.items() if metrics.get("refused") is None],
        field_titles=FIELD_TITLES,
        only_runtime=runtime_restriction(release),
        input=Input.parse(release["input"]),
        origin=pretrained_origin(release["base"]),
        vectors=sorted(release["inputs"], key=lambda entry: entry["hospital"])[:MAX_HOSPITALS],
    )


def _unranked_partners(release: ReleaseInfo) -> dict[str, list[str]]:
    """Return, by class, the classes against which its leading AUROC never ranks it."""
    partners = defaultdict[str, list[str]](list)
    for first, second in unranked_pairs(release):
        partners[first].append(second)
        partners[second].append(first)
    return dict(partners)


def _dominant_hospital(evaluation: Evaluation) -> str:
    """Return the hospital that is larger than all others together, and so is capped in pooled metrics; "" if none."""
    sizes = {name: metrics["images"] for name, metrics in evaluation["hospitals"].items()}
    total = sum(sizes.values())
    return next((name for name, size in sizes.items() if max(total - size, UNCAPPED_PATIENTS) < size < total), "")


def _format_coverage(hospitals: Mapping[str, Sequence[int]]) -> str:
    """List the hospitals that label a finding, with its positives there, such as "north (40 of 100)"."""
    return format_list(
        [f"{name} ({positives} of {negatives + positives})" for name, (negatives, positives) in hospitals.items()],
        MAX_LISTED,
    )


def _norms_by_hospital(similarity: VectorSimilarity) -> dict[str, list[float]]:
    """Group vector norms by hospital.

    A hospital can have several: its older vector stays in the model if removing it would expose another hospital's.
    """
    norms = defaultdict[str, list[float]](list)
    for hospital, norm in zip(similarity["hospitals"], similarity["norms"], strict=True):
        norms[hospital].append(norm)
    return dict(norms)


def _vector_names(hospitals: Sequence[str]) -> list[str]:
    """Name each vector after its hospital, and number repeats: "north", "south", "north (2)"."""
    counts = (hospitals[: index + 1].count(name) for index, name in enumerate(hospitals))
    return [f"{name} ({count})" if count > 1 else name for name, count in zip(hospitals, counts, strict=True)]


def _select_classes(by_class: ClassRows) -> ClassRows:
    """Return the classes to show: all of them, or those with the lowest AUROC if there are too many."""
    if len(by_class) <= MAX_MATRIX_SIZE:
        return by_class
    aurocs = {label: area[0] for label, results in by_class if (area := leading_auroc(results) or results["auroc"])}
    return sorted((row for row in by_class if row[0] in aurocs), key=lambda row: aurocs[row[0]])[:MAX_LISTED]


def _uncalibrated_reason(results: ClassResults) -> str:
    """The reason why a class's calibration is not confirmed; "" if it is."""
    if "calibration" not in results:
        return "not checked"
    calibration = results["calibration"]
    if calibration is None:
        return "too few patients"
    if calibration["gap"] is None:
        return f"fewer than {MIN_CALIBRATION_HOSPITALS} hospitals have enough patients with it and without it"
    if calibration["gap"] < MAX_CALIBRATION_ERROR:
        return ""
    return f"error {100 * calibration['gap']:.1f}, limit {100 * MAX_CALIBRATION_ERROR:g}"


def _prevalence(results: ClassResults) -> int:
    """Return a class's prevalence among the evaluated patients, in whole percent from 1 to 99."""
    fraction = results["patients"] / max(results["patients"] + results["others"], 1)
    return int(min(max(round(100 * fraction), 1), 99))


def _format_predictive_values(point: OperatingPoint, prevalence: float) -> tuple[str, str]:
    """Format the ranges of PPV and NPV that the confidence limits of sensitivity and specificity give."""
    # An estimate is [value, low, high]. The range is rounded outwards; 1e-9 absorbs floating-point error.
    low, high = (_predictive_values(point["sensitivity"][end], point["specificity"][end], prevalence) for end in (1, 2))
    ppv, npv = (
        f"{math.floor(100 * lower + 1e-9)} to {math.ceil(100 * upper - 1e-9)} %"
        for lower, upper in zip(low, high, strict=True)
    )
    return ppv, npv


def _predictive_values(sensitivity: float, specificity: float, prevalence: float) -> tuple[float, float]:
    """Return PPV and NPV at a prevalence. `report.js` does the same in the browser."""
    true_positives = sensitivity * prevalence
    true_negatives = specificity * (1 - prevalence)
    predicted_positive = true_positives + 1 - prevalence - true_negatives
    predicted_negative = true_negatives + prevalence - true_positives
    return (
        true_positives / predicted_positive if predicted_positive else 0.0,
        true_negatives / predicted_negative if predicted_negative else 0.0,
    )


def confusion_and_reliability(classes: Sequence[str], evaluation: Evaluation) -> dict[str, Any]:
    """Return the template data of the confusion matrix and the reliability diagram; empty without results."""
    confusion = np.array(evaluation["confusion"], dtype=np.int64)
    bins = np.array(evaluation["bins"])
    rare_classes = evaluation.get("rest")
    is_multilabel = confusion.ndim == 3
    is_small = len(classes) <= MAX_MATRIX_SIZE
    if not confusion.any() and not rare_classes:
        return {}
    return {
        "matrix": _heat_map_cells(confusion, rare_classes) if is_small and not is_multilabel else [],
        "confused": [] if is_small or is_multilabel else _most_confused(classes, confusion),
        "steps": [
            {
                "low": index / len(bins),
                "high": (index + 1) / len(bins),
                "images": int(images),
                "correct": int(correct),
                "accuracy": correct / images,
                "confidence": confidence / images,
            }
            for index, (images, correct, confidence) in enumerate(bins)
            if images
        ],
    }


def _heat_map_cells(confusion: Confusion, rare_classes: RareClassResults | None) -> list[list[tuple[int, float]]]:
    """Return the cells of the confusion matrix.

    The patients of suppressed classes (`rare_classes`) form a last row. That row omits the predictions of suppressed
    classes, so it is not coloured.
    """
    rows = confusion_cells(confusion)
    if rare_classes:
        rows.append([(count, 0.0) for count in rare_classes["answers"]])
    return rows


def _most_confused(classes: Sequence[str], confusion: Confusion) -> list[tuple[str, str, int, int]]:
    """Return the most frequent errors as (true class, predicted class, count, support of the true class)."""
    wrong = confusion * (1 - np.eye(len(classes), dtype=np.int64))
    pairs = (divmod(int(index), len(classes)) for index in np.argsort(-wrong, axis=None, kind="stable")[:MAX_LISTED])
    return [
        (classes[label], classes[predicted], int(wrong[label, predicted]), int(confusion[label].sum()))
        for label, predicted in pairs
        if wrong[label, predicted]
    ]
