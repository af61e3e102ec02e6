"""Compute the `evaluation` of `release.json` from the results at the aggregator and at hospitals.

The keys are a released format, which `datavector.release.schema` describes.

Only the hospitals that contributed to a model choose its thresholds and calibration; all hospitals are measured at
them. Once a model is finished, each class that has thresholds keeps them, whichever results come or go.

*Capping* scales a large hospital's counts down, so that it cannot outweigh all others (see `capped_total`).
"""

from collections import defaultdict
from collections.abc import Mapping, Sequence
from typing import cast

import numpy as np
from numpy.typing import NDArray

from datavector.evaluation.classification import (
    WeightedConfusion,
    balanced_accuracy,
    mean_accuracy_margins,
    proportion_margin,
    split_by_softmax_group,
)
from datavector.evaluation.contradictions import find_contradicted_classes, plausible
from datavector.evaluation.patient_counts import (
    EvaluationResults,
    PatientEvaluation,
    Subgroup,
    capped_strata,
    capped_total,
    sum_results,
)
from datavector.evaluation.roc import (
    BIN_CENTRES,
    MIN_PATIENTS,
    Estimate,
    Point,
    ScoreHistograms,
    StratifiedScores,
    at_threshold,
    auroc,
    auroc_prediction_interval,
    count_at_or_above,
    count_auroc_classes,
    error_of_mean,
    fit_calibration,
    mean_auroc,
    operating_points,
    stratified_auroc,
)
from datavector.labels import Classes, count_images
from datavector.release.schema import (
    ClassResults,
    Evaluation,
    HospitalClassResults,
    HospitalMetrics,
    Metrics,
    OperatingPoint,
    PatientFlowCounts,
    PlattScaling,
    PooledResults,
    Rates,
    ReferenceMetrics,
    SubgroupResults,
    ThresholdCounts,
)


def evaluate_reference_set(counts: EvaluationResults | None) -> Evaluation:
    """Return the evaluation of a model that no hospital has evaluated yet.

    Args:
        counts: the results on the held-out part of the reference set; None if there is none.
    """
    evaluation: Evaluation = {
        "site": None,
        "hospitals": {},
        "all": None,
        "confusion": [],
        "bins": [],
        "scores": [],
        "rest": None,
        "byClass": [],
        "groups": [],
    }
    if counts and counts.patients:
        details = _pooled_results([counts], counts.scores)
        _choose_thresholds(details["byClass"], [counts])
        return {**evaluation, "site": cast(ReferenceMetrics, _dataset_metrics(counts)), **details}
    return evaluation


def add_hospital_results(
    evaluation: Evaluation,
    evaluations: Mapping[str, PatientEvaluation],
    members: frozenset[str],
    *,
    is_finished: bool = False,
) -> Evaluation:
    """Return the evaluation with these hospitals' results, which replace all earlier hospital results.

    Args:
        members: the hospitals that contributed to the model. Results of any other hospital are external validation.
        is_finished: keep the thresholds that `evaluation` has.
    """
    results = [hospital_results.counts for hospital_results in evaluations.values()]
    classes = results[0].classes
    pooled_scores = pool_scores(results)
    confusion = _pool([result.confusion for result in results], results)
    rare_totals = (
        _pool([_rare_class_totals(result) for result in results], results) if not classes.is_multilabel else np.zeros(2)
    )
    reference = evaluation["site"]
    details = _pooled_results(results, pooled_scores)
    _choose_thresholds(
        details["byClass"], plausible(evaluations[name].counts for name in evaluations if name in members)
    )
    # The first hospital results overwrite "byClass", so save the reference set's thresholds ("points") from there.
    if reference and "points" not in reference:
        by_class = () if evaluation["hospitals"] else evaluation.get("byClass", ())  # the oldest releases lack the key
        reference = {**reference, "points": [{} if "pointsOf" in result else result["points"] for result in by_class]}
    for class_results, reference_points in zip(
        details["byClass"], reference["points"] if reference else (), strict=False
    ):
        # If hospitals have too few patients to choose thresholds, clients keep those of the reference set.
        if reference_points and not class_results["points"]:
            class_results["points"] = reference_points
            class_results["pointsOf"] = "site"
    if is_finished:
        keep_thresholds(details, evaluation)
    _measure_thresholds(details["byClass"], pool_scores(plausible(results)), classes)
    points = [result["points"] for result in details["byClass"]]
    hospitals = {
        name: _hospital_metrics(hospital_results, points, external=name not in members)
        for name, hospital_results in sorted(evaluations.items())
    }
    overall = _compute_metrics(
        sum(result.patients for result in results), confusion, rare_totals, pooled_scores, classes
    )
    _add_auroc_within(overall, stratify_scores(results)[classes.output_slice])
    return {
        **evaluation,
        "site": reference,
        "hospitals": hospitals,
        "all": overall,
        "groups": _subgroup_results([hospital_results.subgroups for hospital_results in evaluations.values()], classes),
        **details,
    }


def _hospital_metrics(
    evaluation: PatientEvaluation, points: Sequence[Mapping[str, OperatingPoint]], *, external: bool
) -> HospitalMetrics:
    results = evaluation.counts
    flow: PatientFlowCounts | None = None
    if evaluation.flow:
        training, held_out, excluded = evaluation.flow
        ood = _count_ood(results)
        if ood is not None and evaluation.people is not None:
            ood = held_out - excluded - evaluation.people
        flow = {
            "total": training + held_out,
            "training": training,
            "heldOut": held_out,
            "leftOut": excluded,
            "refused": ood,
            "counted": held_out - excluded - (ood or 0),
        }
    by_class = []
    if results.scores is not None and points:
        histograms = results.scores[results.classes.output_slice]
        rows = zip(histograms, _true_positives(results), _ood_per_class(results), points, strict=True)
        by_class = [_hospital_class_results(*row) for row in rows]
    return {
        **_dataset_metrics(results),
        "external": external,
        "patientIds": evaluation.patient_ids.value,
        "untouched": evaluation.untouched,
        "patients": flow,
        "countsPeople": evaluation.people is not None,
        "byClass": by_class,
        "baseline": evaluation.baseline._asdict() if evaluation.baseline else None,
        "about": dict(evaluation.about),
        "contradicted": [*find_contradicted_classes(results)],
        "leftOutByFinding": results.is_multilabel,
        "oodNeed": evaluation.ood_need,
    }


def _hospital_class_results(
    scores: ScoreHistograms, correct: int, ood: int | None, points: Mapping[str, OperatingPoint]
) -> HospitalClassResults:
    """Return the results of one class at one hospital, at the release's thresholds (`points`)."""
    negatives, positives = scores
    at_thresholds: dict[str, ThresholdCounts] = {}
    for name, point in points.items():
        threshold = point["threshold"]
        at_thresholds[name] = {
            "truePositives": int(count_at_or_above(positives, threshold)),
            "falsePositives": int(count_at_or_above(negatives, threshold)),
        }
    return {
        "patients": int(positives.sum()) or None,  # zero or suppressed
        "others": int(negatives.sum()),
        "recognised": correct,
        "refused": ood,
        "auroc": _rounded(auroc(negatives, positives)),
        "points": at_thresholds,
    }


def _true_positives(results: EvaluationResults) -> list[int]:
    """Return the number of correctly classified patients of each class or finding."""
    per_class: list[int] = np.diag(results.confusion)[results.classes.output_slice].tolist()
    return per_class


def _ood_per_class(results: EvaluationResults) -> list[int | None]:
    """Count the out-of-distribution (OOD) patients of each class or finding; all None if no detector was run."""
    if results.ood_patients is None:
        return [None] * len(results.classes.output_names)
    per_class: list[int | None] = results.ood_patients[results.classes.output_slice].tolist()
    return per_class


def _count_ood(results: EvaluationResults) -> int | None:
    return None if results.ood_patients is None else count_images(results.ood_patients, results.softmax_size)


def _rare_class_totals(results: EvaluationResults) -> NDArray[np.int64]:
    """Count the patients of the suppressed classes: [correctly classified, all]."""
    return results.rare_classes.correct_and_total if results.rare_classes else np.zeros(2, dtype=np.int64)


def pool_scores(counts: Sequence[EvaluationResults]) -> ScoreHistograms | None:
    """Sum hospitals' score histograms, capping each hospital's weight; None if no hospital reports any."""
    with_scores = [result for result in counts if result.scores is not None]
    tables = [result.scores for result in with_scores if result.scores is not None]
    return _pool(tables, with_scores) if tables else None


def stratify_scores(counts: Sequence[EvaluationResults]) -> list[StratifiedScores]:
    """Return each class's scores by hospital, capping each hospital's weight; empty if no hospital reports any."""
    tables = [result.scores for result in counts if result.scores is not None]
    return [*map(capped_strata, np.stack(tables, axis=1))] if tables else []


def _add_auroc_within(metrics: Metrics | SubgroupResults, classes: Sequence[StratifiedScores]) -> None:
    metrics["aurocWithin"] = _rounded(stratified_auroc(*classes))
    metrics["aurocWithinClasses"] = sum(scores.has_enough_patients for scores in classes)


def _pool(tables: Sequence[ScoreHistograms], results: Sequence[EvaluationResults]) -> NDArray[np.float64]:
    """Sum hospitals' confusion matrices, histograms or other count arrays (`tables`), capping each hospital's weight.

    Hospitals label different findings, so every softmax group is weighted separately.
    """
    sizes = [
        result.confusion.sum(axis=1).reshape(-1, result.softmax_size).sum(axis=1) + _rare_class_totals(result)[1]
        for result in results
    ]
    patients = np.stack(sizes, axis=1)  # (softmax groups, hospitals)
    groups = zip(*(np.split(table, len(patients)) for table in tables), strict=True)
    return np.concatenate([capped_total(group, sizes) for group, sizes in zip(groups, patients.tolist(), strict=True)])


def _pooled_results(results: Sequence[EvaluationResults], pooled_scores: ScoreHistograms | None) -> PooledResults:
    """Sum the results of all datasets, and compute the per-class metrics.

    Args:
        pooled_scores: the capped sum of the score histograms.
    """
    summed = sum_results(results)
    confusion = (
        split_by_softmax_group(summed.confusion, summed.softmax_size) if summed.is_multilabel else summed.confusion
    )
    details: PooledResults = {
        "confusion": confusion.tolist(),
        "bins": summed.bins.tolist(),
        "rest": None,
        "scores": [],
        "byClass": [],
    }
    if summed.rare_classes:
        correct, patients = summed.rare_classes.correct_and_total.tolist()
        details["rest"] = {"patients": patients, "recognised": correct, "answers": summed.rare_classes.answers.tolist()}
    if pooled_scores is not None:
        with_scores = [result for result in results if result.scores is not None]
        output_slice = summed.classes.output_slice
        # by class, then hospital
        by_class = np.array([result.scores for result in with_scores])[:, output_slice].swapaxes(0, 1)
        summed_with_scores = sum_results(with_scores)
        rows = zip(
            pooled_scores[output_slice],
            map(list, by_class),
            _true_positives(summed_with_scores),
            _ood_per_class(summed_with_scores),
            strict=True,
        )
        details["scores"] = by_class.sum(axis=1).tolist()
        details["byClass"] = [_class_results(*result) for result in rows]
        if summed_with_scores.ood_patients is not None:
            by_group = summed_with_scores.ood_patients.reshape(-1, summed.softmax_size)
            negatives = (by_group.sum(axis=1, keepdims=True) - by_group).ravel()[output_slice]
            for class_results, count in zip(details["byClass"], negatives.tolist(), strict=True):
                class_results["refusedOthers"] = count
    return details


def _class_results(
    pooled: ScoreHistograms,
    hospitals: Sequence[ScoreHistograms],
    correct: int,
    ood: int | None,
) -> ClassResults:
    """Compute the results of a class from its capped, pooled histograms and from each hospital's."""
    summed = np.sum(hospitals, axis=0)
    negatives, positives = summed.sum(axis=1).tolist()
    return {
        "patients": positives,
        "recognised": correct,
        "refused": ood,
        "others": negatives,
        "auroc": _rounded(auroc(*pooled)),
        "aurocWithin": _rounded(stratified_auroc(capped_strata(np.array(hospitals, dtype=np.float64)))),
        "elsewhere": _rounded(auroc_prediction_interval(hospitals)),
        "expected": round(float(summed.sum(axis=0) @ BIN_CENTRES), 1),
        "calibration": None,
        "points": {},
    }


def _choose_thresholds(by_class: Sequence[ClassResults], results: Sequence[EvaluationResults]) -> None:
    """Fill in each class's thresholds and calibration from these results."""
    pooled = pool_scores(results)
    if pooled is None:
        return
    outputs = range(len(pooled))[results[0].classes.output_slice]
    for class_results, index in zip(by_class, outputs, strict=True):
        hospitals = [result.scores[index] for result in results if result.scores is not None]
        class_results["calibration"] = _calibration(hospitals)
        class_results["points"] = {
            name: {"threshold": float(f"{point.threshold:.6g}"), **_rates(point)}
            for name, point in operating_points(*pooled[index]).items()
        }


def keep_thresholds(results: PooledResults, previous: Evaluation) -> None:
    """Keep the previous evaluation's threshold of the detector, and each class's thresholds with its calibration."""
    if "oodThreshold" in previous:
        results["oodThreshold"] = previous["oodThreshold"]
    previous_classes = previous.get("byClass", ())  # the oldest releases lack the key
    if not any(earlier["points"] for earlier in previous_classes):
        return
    no_scores = np.zeros((2, len(BIN_CENTRES)), dtype=np.int64)
    by_class = results.get("byClass") or [_class_results(no_scores, [no_scores], 0, None) for _ in previous_classes]
    origin = "earlier" if previous["hospitals"] else "site"
    for class_results, earlier in zip(by_class, previous_classes, strict=True):
        if earlier["points"]:
            class_results["points"] = earlier["points"]
            class_results["pointsOf"] = earlier.get("pointsOf", origin)
            class_results["calibration"] = earlier.get("calibration")
    results["byClass"] = by_class


def _measure_thresholds(by_class: Sequence[ClassResults], pooled: ScoreHistograms | None, classes: Classes) -> None:
    """Measure the rates at the thresholds that hospitals have chosen, for each class that has enough patients."""
    if pooled is None:
        return
    for class_results, (negatives, positives) in zip(by_class, pooled[classes.output_slice], strict=True):
        if class_results.get("pointsOf") != "site" and min(negatives.sum(), positives.sum()) >= MIN_PATIENTS:
            class_results["points"] = {
                name: {**point, **_rates(at_threshold(negatives, positives, point["threshold"]))}
                for name, point in class_results["points"].items()
            }
            class_results.pop("pointsOf", None)


def _rates(point: Point) -> Rates:
    return {
        "sensitivity": [round(number, 4) for number in point.sensitivity],
        "specificity": [round(number, 4) for number in point.specificity],
    }


def _subgroup_results(groups: Sequence[Mapping[Subgroup, ScoreHistograms]], classes: Classes) -> list[SubgroupResults]:
    """Compute each subgroup's metrics from the hospitals that report it."""
    histograms = defaultdict[Subgroup, list[ScoreHistograms]](list)
    for hospital_groups in groups:
        for group, scores in hospital_groups.items():
            histograms[group].append(scores[classes.output_slice])
    rows = []
    for (trait, value), hospitals in sorted(histograms.items()):
        summed = np.sum(hospitals, axis=0)
        row: SubgroupResults = {
            "trait": trait,
            "value": value,
            "patients": int(summed.sum(axis=(1, 2)).max()),
            "classes": count_auroc_classes(summed),
            "auroc": _rounded(mean_auroc(summed)),
        }
        _add_auroc_within(row, [*map(capped_strata, np.array(hospitals).swapaxes(0, 1))])
        rows.append(row)
    return rows


def _calibration(hospitals: Sequence[ScoreHistograms]) -> PlattScaling | None:
    fit = fit_calibration(hospitals)
    if fit is None:
        return None
    gap = None if fit.gap is None else round(fit.gap, 4)
    return {"intercept": round(fit.intercept, 4), "slope": round(fit.slope, 4), "gap": gap}


def _dataset_metrics(results: EvaluationResults) -> Metrics:
    metrics = _compute_metrics(
        results.patients, results.confusion, _rare_class_totals(results), results.scores, results.classes
    )
    metrics["refused"] = _count_ood(results)
    if results.is_multilabel:
        metrics["findings"] = split_by_softmax_group(results.confusion, 2).sum(axis=2).tolist()
    return metrics


def _compute_metrics(
    patients: int,
    confusion: WeightedConfusion,
    rare_totals: WeightedConfusion,
    scores: ScoreHistograms | None,
    classes: Classes,
) -> Metrics:
    """Compute the overall metrics of one dataset.

    Args:
        rare_totals: [correctly classified, all] patients of the suppressed classes, who are not in `confusion`.
    """
    support = confusion.sum(axis=1).reshape(-1, classes.softmax_size)
    correct = np.trace(confusion) + rare_totals[0]
    all_patients = confusion.sum() + rare_totals[1]
    if not all_patients:  # all patients are out-of-distribution
        return {
            "images": 0,
            "accuracy": 0.0,
            "margin": 1.0,
            "balancedAccuracy": None,
            "balancedMargin": None,
            "commonest": None,
            "commonestClass": None,
            "auroc": None,
            "classes": 0,
            "aurocClasses": 0,
        }
    margin, balanced_margin = mean_accuracy_margins(confusion, classes.softmax_size, error_of_mean)
    if classes.is_multilabel:
        present_classes = int((support > 0).all(axis=1).sum())
        majority_accuracy = None
        majority_class = None
    else:
        present_classes = int((support[0] > 0).sum())
        margin = proportion_margin(correct, all_patients)
        majority_accuracy = round(float(support.max() / all_patients), 4)
        majority_class = int(support.argmax())
    has_balanced_accuracy = present_classes > 1 or classes.is_multilabel
    histograms = np.zeros((0, 2, 1)) if scores is None else scores[classes.output_slice]
    return {
        "images": patients,
        "accuracy": round(float(correct / all_patients), 4),
        "margin": round(margin, 4),
        "balancedAccuracy": round(balanced_accuracy(confusion), 4) if has_balanced_accuracy else None,
        "balancedMargin": round(balanced_margin, 4) if has_balanced_accuracy else None,
        "commonest": majority_accuracy,
        "commonestClass": majority_class,
        "classes": present_classes,
        "auroc": _rounded(mean_auroc(histograms)),
        "aurocClasses": count_auroc_classes(histograms),
    }


def _rounded(estimate: Estimate | tuple[float, float] | None) -> list[float] | None:
    return None if estimate is None else [round(number, 4) for number in estimate]
