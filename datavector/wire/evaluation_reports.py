"""Protobuf conversion of a hospital's evaluation report (`EvaluationReport`).

A report holds evaluation results on held-out patients. Incoming messages are untrusted: they must be internally
consistent and match the base model's classes.

The protobuf field names cannot change. They mean:

- `validation`: the evaluation results. `touched`: these patients may have influenced training.
- `images`, `bin_images`: numbers of patients. `bin_recognised`: correct predictions.
- `refused`: patients without a prediction, because their images are out of distribution (OOD).
- `rest`: pooled results of the rare classes, which have too few patients to be reported separately ("suppressed"). Its
  `answers` are predictions per class.
- `groups`: subgroups of patients, such as `trait` "sex" with `value` "female".
- `patients`: numbers of patients in training (`taught`), `held_out`, and held out but in no result (`left_out`).
- `about`: the hospital's description of its dataset, for the model card.
"""

from collections.abc import Sequence
from typing import Any

import numpy as np
from numpy.typing import NDArray

from datavector.errors import ProtocolError
from datavector.evaluation import roc
from datavector.evaluation.classification import CONFIDENCE_BINS
from datavector.evaluation.patient_counts import (
    MAX_SUBGROUPS,
    Baseline,
    EvaluationResults,
    PatientEvaluation,
    PatientFlow,
    RareClassCounts,
    add_rare_classes,
    remove_rare_classes,
)
from datavector.evaluation.patient_ids import PatientIds
from datavector.evaluation.roc import ScoreHistograms
from datavector.labels import Classes
from datavector.release import card_fields
from datavector.wire.names import EvaluationReport
from datavector.wire.v1 import exchange_pb2

MAX_IMAGES = 10**9  # per hospital
MAX_SUBGROUP_NAME_CHARS = 80  # each for the attribute and its value
_PATIENT_ID_CODES = {
    PatientIds.UNKNOWN: exchange_pb2.PATIENT_IDS_UNKNOWN,
    PatientIds.NONE: exchange_pb2.PATIENT_IDS_NONE,
    PatientIds.SOME: exchange_pb2.PATIENT_IDS_SOME,
    PatientIds.ALL: exchange_pb2.PATIENT_IDS_ALL,
}


def write_evaluation(report: EvaluationReport, evaluation: PatientEvaluation) -> None:
    """Write a hospital's evaluation results into a report."""
    results = remove_rare_classes(evaluation.counts)
    labels, predictions = np.nonzero(results.confusion)
    report.validation.MergeFrom(
        exchange_pb2.Counts(
            labels=labels.tolist(),
            predictions=predictions.tolist(),
            images=results.confusion[labels, predictions].tolist(),
            scores=_flatten_scores(results.scores),
            refused=[] if results.ood_patients is None else results.ood_patients.tolist(),
            **_reliability_fields(results.bins),
        )
    )
    if rare_class_results := evaluation.counts.rare_classes:
        report.validation.rest.MergeFrom(
            exchange_pb2.Rest(
                answers=rare_class_results.answers.tolist(),
                scores=_flatten_scores(rare_class_results.scores),
                **_reliability_fields(rare_class_results.bins),
            )
        )
    if evaluation.flow:
        training, held_out, left_out = evaluation.flow
        report.patients.MergeFrom(
            exchange_pb2.Patients(taught=training, held_out=held_out, left_out=left_out, evaluated=evaluation.people)
        )
    for (trait, value), scores in evaluation.subgroups.items():
        report.groups.add(trait=trait, value=value, scores=_flatten_scores(scores))
    if evaluation.baseline:
        report.baseline.MergeFrom(exchange_pb2.Baseline(**evaluation.baseline._asdict()))
    report.ood_need_percent = round(100 * (evaluation.ood_need or 0))
    report.about.update(evaluation.about)
    report.touched = not evaluation.untouched
    report.patient_ids = _PATIENT_ID_CODES[evaluation.patient_ids]


def parse_patient_ids(report: EvaluationReport) -> PatientIds:
    """Return which images have a patient ID; unknown for a value that a newer agent has introduced."""
    return next((kind for kind, code in _PATIENT_ID_CODES.items() if code == report.patient_ids), PatientIds.UNKNOWN)


def parse_evaluation(report: EvaluationReport, classes: Classes) -> PatientEvaluation:
    """Parse and validate the evaluation results in a report, for a base model with these classes.

    Raises:
        ProtocolError: the results cover no patient, or their numbers contradict each other.
    """
    results = _parse_counts(report.validation, classes)
    class_patients = results.confusion.sum(axis=1)

    subgroups = {}
    for group in report.groups[:MAX_SUBGROUPS]:
        key = (group.trait[:MAX_SUBGROUP_NAME_CHARS], group.value[:MAX_SUBGROUP_NAME_CHARS])
        subgroups[key] = _parse_score_histograms(
            group.scores, class_patients, exact=False, softmax_size=classes.softmax_size
        )

    dataset_description = {
        name: text[: card_fields.MAX_STATEMENT_CHARS]
        for name, text in report.about.items()
        if name in card_fields.CardFields.model_fields
    }
    if report.validation.HasField("rest"):
        _require_consistent(not classes.is_multilabel and results.scores is not None)
        results = add_rare_classes(results, _parse_suppressed_classes(report.validation.rest, class_patients))

    flow = None
    if report.HasField("patients"):
        flow = PatientFlow(report.patients.taught, report.patients.held_out, report.patients.left_out)
        _require_consistent(max(flow) <= MAX_IMAGES and flow.left_out + report.patients.evaluated <= flow.held_out)
    baseline = None
    if report.HasField("baseline"):
        baseline = Baseline(*(getattr(report.baseline, name) for name in Baseline._fields))
        _require_consistent(baseline.auroc <= 100)
        _require_consistent(-100 <= baseline.low <= baseline.difference <= baseline.high <= 100)
    # Results without score histograms count images, not held-out patients, so they always count as touched.
    evaluation = PatientEvaluation(
        results,
        subgroups,
        dataset_description,
        untouched=not report.touched and results.scores is not None,
        flow=flow,
        patient_ids=parse_patient_ids(report),
        people=report.patients.evaluated if report.patients.HasField("evaluated") else None,
        baseline=baseline,
        ood_need=report.ood_need_percent / 100 or None,
    )
    _require_consistent(baseline is None or evaluation.allows_baseline)
    return evaluation


def _flatten_scores(scores: ScoreHistograms | None) -> list[int]:
    return [] if scores is None else scores.astype(np.int64).ravel().tolist()


def _reliability_fields(bins: NDArray[np.float64]) -> dict[str, Any]:
    """Convert a reliability diagram, shape (bins, 3), to keyword arguments of an evaluation message."""
    patients, correct = bins[:, :2].astype(np.int64).T.tolist()
    return {"bin_images": patients, "bin_recognised": correct, "bin_confidence": bins[:, 2].tolist()}


def _parse_counts(message: exchange_pb2.Counts, classes: Classes) -> EvaluationResults:
    """Parse and validate the sparse confusion matrix, reliability diagram, score histograms and OOD counts."""
    num_classes = len(classes)
    softmax_size = classes.softmax_size
    _require_consistent(
        len(message.labels) == len(message.predictions) == len(message.images) <= num_classes * num_classes
    )
    _require_consistent(max([*message.labels, *message.predictions], default=0) < num_classes)
    _require_consistent(1 <= sum(message.images) + sum(message.refused) <= MAX_IMAGES)
    confusion = np.zeros((num_classes, num_classes), dtype=np.int64)
    np.add.at(confusion, (list(message.labels), list(message.predictions)), list(message.images))
    # A label can only be confused with a class of the same softmax group.
    cells = zip(message.labels, message.predictions, strict=True)
    _require_consistent(all(label // softmax_size == prediction // softmax_size for label, prediction in cells))

    bins = _parse_reliability(message, int(confusion.sum()))
    _require_consistent(bins[:, 1].sum() == np.trace(confusion))

    class_patients = confusion.sum(axis=1)
    scores = (
        _parse_score_histograms(message.scores, class_patients, exact=True, softmax_size=softmax_size)
        if message.scores
        else None
    )

    _require_consistent(len(message.refused) in (0, num_classes) and sum(message.refused) <= MAX_IMAGES)
    ood_patients = np.array(message.refused, dtype=np.int64) if message.refused else None
    return EvaluationResults(confusion, bins, scores, classes.is_multilabel, ood_patients=ood_patients)


def _parse_reliability(message: exchange_pb2.Counts | exchange_pb2.Rest, patients: int) -> NDArray[np.float64]:
    """Parse the reliability diagram of `patients` predictions: per bin, count, correct count and summed confidence."""
    columns: list[Sequence[float]] = [message.bin_images, message.bin_recognised, message.bin_confidence]
    _require_consistent({len(column) for column in columns} == {CONFIDENCE_BINS})
    bins = np.stack([np.array(column, dtype=np.float64) for column in columns], axis=1)
    _require_consistent(bins[:, 0].sum() == patients and (bins[:, 1] <= bins[:, 0]).all())
    _require_consistent(((bins[:, 2] >= 0) & (bins[:, 2] <= bins[:, 0] + 1e-6)).all())  # a NaN fails any comparison
    return bins


def _parse_suppressed_classes(message: exchange_pb2.Rest, class_patients: NDArray[np.int64]) -> RareClassCounts:
    """Parse the pooled results of the classes that the hospital suppressed for having too few patients.

    Args:
        class_patients: reported patients per class; 0 for suppressed classes.
    """
    num_classes = len(class_patients)
    _require_consistent(len(message.answers) == num_classes and len(message.scores) == num_classes * roc.SCORE_BINS)
    _require_consistent(max([*message.answers, *message.scores, *message.bin_images]) <= MAX_IMAGES)
    predictions = np.array(message.answers, dtype=np.int64)
    pooled_patients = sum(message.bin_images)
    scores = np.array(message.scores, dtype=np.int64).reshape(num_classes, roc.SCORE_BINS)
    _require_consistent(predictions.sum() <= pooled_patients and not predictions[class_patients == 0].any())
    _require_consistent((scores.sum(axis=1) == np.where(class_patients > 0, pooled_patients, 0)).all())
    return RareClassCounts(predictions, _parse_reliability(message, pooled_patients), scores)


def _parse_score_histograms(
    values: Sequence[int], class_patients: NDArray[np.int64], *, exact: bool, softmax_size: int
) -> NDArray[np.int64]:
    """Parse score histograms of shape (classes, 2, bins): for each class the negatives, then the positives.

    Args:
        class_patients: patients per class in the confusion matrix.
        exact: the positives must equal `class_patients`. Otherwise they may be fewer, as in a subgroup.
        softmax_size: number of mutually exclusive classes in each softmax group.
    """
    _require_consistent(len(values) == len(class_patients) * 2 * roc.SCORE_BINS and max(values) <= MAX_IMAGES)
    histograms = np.array(values, dtype=np.int64).reshape(len(class_patients), 2, roc.SCORE_BINS)
    negatives, positives = histograms.sum(axis=2).T
    _require_consistent((positives == class_patients).all() if exact else (positives <= class_patients).all())
    # Each patient of a softmax group is either a positive or a negative for each class of that group.
    group_totals = np.repeat(positives.reshape(-1, softmax_size).sum(axis=1), softmax_size)
    _require_consistent((negatives + positives == group_totals).all())
    return histograms


def _require_consistent(is_consistent: bool | np.bool_) -> None:
    if not is_consistent:
        raise ProtocolError(
            "the evaluation results do not match this base model's classes, or do not add up",
            remedy="use a matching version, and start the agent again",
        )
