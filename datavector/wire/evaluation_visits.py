"""A hospital's trial and sums as messages. Incoming ones must agree with themselves and with the base model."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

import numpy as np
from numpy.typing import NDArray

from datavector import card_fields as about
from datavector.errors import ProtocolError
from datavector.evaluation import roc
from datavector.evaluation.classification import LEVELS
from datavector.evaluation.patient_counts import MOST_GROUPS, Counts, Flow, Rest, Trial, with_rest, without_rest
from datavector.evaluation.roc import Scores
from datavector.head.ridge import FeatureSums
from datavector.labels import Classes
from datavector.wire.v1 import exchange_pb2
from datavector.wire.v1.exchange_pb2 import VisitReport

MOST_IMAGES = 10**9  # of one hospital
CHARACTERS = 80  # of a trait or its value
LARGEST_SUM = 1e30  # of a sum: beyond what any float32 features give, and sums of it stay finite


def put_trial(report: VisitReport, trial: Trial) -> None:
    """Writes a trial into a report."""
    counts = without_rest(trial.counts)
    labels, predictions = np.nonzero(counts.confusion)
    report.validation.MergeFrom(
        exchange_pb2.Counts(
            labels=labels.tolist(),
            predictions=predictions.tolist(),
            images=counts.confusion[labels, predictions].tolist(),
            scores=_flat(counts.scores),
            refused=[] if counts.refused is None else counts.refused.tolist(),
            **_bins(counts.bins),
        )
    )
    if rest := trial.counts.rest:
        report.validation.rest.MergeFrom(
            exchange_pb2.Rest(answers=rest.answers.tolist(), scores=_flat(rest.scores), **_bins(rest.bins))
        )
    if trial.flow:
        report.patients.MergeFrom(exchange_pb2.Patients(**trial.flow._asdict()))
    for (trait, value), scores in trial.groups.items():
        report.groups.add(trait=trait, value=value, scores=_flat(scores))
    report.about.update(trial.about)
    report.touched = not trial.untouched


def get_trial(report: VisitReport, classes: Classes) -> Trial:
    """The trial in a report, for a base model of these classes.

    Counts of no patient are refused, and so are counts whose numbers do not agree with each other.
    """
    counts = _counts(report.validation, classes)
    patients, rivals = counts.confusion.sum(axis=1), classes.softmax_size
    groups = {
        (each.trait[:CHARACTERS], each.value[:CHARACTERS]): _scores(
            each.scores, patients, exactly=False, softmax_size=rivals
        )
        for each in report.groups[:MOST_GROUPS]
    }
    stated = {name: text[: about.LONGEST] for name, text in report.about.items() if name in about.About.model_fields}
    if report.validation.HasField("rest"):
        _demand(not classes.is_multilabel and counts.scores is not None)
        counts = with_rest(counts, _rest(report.validation.rest, patients))
    flow = None
    if report.HasField("patients"):
        there = report.patients
        flow = Flow(there.taught, there.held_out, there.left_out)
        _demand(max(flow) <= MOST_IMAGES and flow.left_out <= flow.held_out)
    return Trial(counts, groups, stated, untouched=not report.touched and counts.scores is not None, flow=flow)


def _flat(scores: Scores | None) -> list[int]:
    return [] if scores is None else scores.astype(np.int64).ravel().tolist()


def _bins(bins: NDArray[np.float64]) -> dict[str, Any]:
    """The fields of a message that hold `reliability`."""
    images, recognised = bins[:, :2].astype(np.int64).T.tolist()
    return {"bin_images": images, "bin_recognised": recognised, "bin_confidence": bins[:, 2].tolist()}


def _counts(message: exchange_pb2.Counts, classes: Classes) -> Counts:
    cells, count, rivals = len(message.labels), len(classes), classes.softmax_size
    sound = cells == len(message.predictions) == len(message.images) <= count * count
    sound = sound and max([*message.labels, *message.predictions], default=0) < count
    _demand(sound and 1 <= sum(message.images) + sum(message.refused) <= MOST_IMAGES)
    confusion = np.zeros((count, count), dtype=np.int64)
    np.add.at(confusion, (list(message.labels), list(message.predictions)), list(message.images))
    pairs = zip(message.labels, message.predictions, strict=True)
    _demand(all(one // rivals == other // rivals for one, other in pairs))
    bins = _reliability(message, int(confusion.sum()))
    _demand(bins[:, 1].sum() == np.trace(confusion))
    patients = confusion.sum(axis=1)
    scores = _scores(message.scores, patients, exactly=True, softmax_size=rivals) if message.scores else None
    _demand(len(message.refused) in (0, count) and sum(message.refused) <= MOST_IMAGES)
    refused = np.array(message.refused, dtype=np.int64) if message.refused else None
    return Counts(confusion, bins, scores, classes.is_multilabel, refused=refused)


def _reliability(message: exchange_pb2.Counts | exchange_pb2.Rest, patients: int) -> NDArray[np.float64]:
    """The reliability of answers about so many patients."""
    columns: list[Sequence[float]] = [message.bin_images, message.bin_recognised, message.bin_confidence]
    _demand({len(column) for column in columns} == {LEVELS})
    bins = np.stack([np.array(column, dtype=np.float64) for column in columns], axis=1)
    _demand(bins[:, 0].sum() == patients and (bins[:, 1] <= bins[:, 0]).all())
    _demand(((bins[:, 2] >= 0) & (bins[:, 2] <= bins[:, 0] + 1e-6)).all())  # a NaN fails any comparison
    return bins


def _rest(message: exchange_pb2.Rest, told: NDArray[np.int64]) -> Rest:
    """The patients of classes that the hospital does not tell of.

    Args:
        told: the patients of each class that it tells of.
    """
    _demand(len(message.answers) == len(told) and len(message.scores) == len(told) * roc.BINS)
    _demand(max([*message.answers, *message.scores, *message.bin_images]) <= MOST_IMAGES)
    answers, patients = np.array(message.answers, dtype=np.int64), sum(message.bin_images)
    scores = np.array(message.scores, dtype=np.int64).reshape(len(told), roc.BINS)
    _demand(answers.sum() <= patients and not answers[told == 0].any())
    _demand((scores.sum(axis=1) == patients * (told > 0)).all())
    return Rest(answers, _reliability(message, patients), scores)


def _scores(
    values: Sequence[int], patients: NDArray[np.int64], *, exactly: bool, softmax_size: int
) -> NDArray[np.int64]:
    """Histograms that agree with the number of patients of each class, or are of no more."""
    _demand(len(values) == len(patients) * 2 * roc.BINS and max(values) <= MOST_IMAGES)
    found = np.array(values, dtype=np.int64).reshape(len(patients), 2, roc.BINS)
    without, having = found.sum(axis=2).T
    agrees = (having == patients).all() if exactly else (having <= patients).all()
    everybody = np.repeat(having.reshape(-1, softmax_size).sum(axis=1), softmax_size)
    _demand(agrees and (without + having == everybody).all())
    return found


def _demand(sound: bool | np.bool_) -> None:
    if not sound:
        raise ProtocolError(
            "the counts are not those of this base model's classes, or do not add up",
            remedy="use a matching version, and start the agent again",
        )


def to_sums_message(sums: FeatureSums) -> exchange_pb2.FeatureSums:
    return exchange_pb2.FeatureSums(
        counts=sums.counts.astype(np.int64).tolist(),
        sums=sums.sums.ravel().tolist(),
        second=sums.second.ravel().tolist(),
    )


def from_sums_message(message: exchange_pb2.FeatureSums, directions: int, announced: Sequence[int]) -> FeatureSums:
    """The sums in a message. Sums that no images can have are refused.

    Args:
        directions: the number of directions that the sums must have.
        announced: training images of each class, as announced with the hospital's vector. The sums may not be of more.
    """
    classes = len(announced)
    if (len(message.counts), len(message.sums), len(message.second)) != (
        classes, classes * directions, directions * directions,
    ):  # fmt: skip
        raise _refused("are of other classes or directions than was asked for")
    if any(given > known for given, known in zip(message.counts, announced, strict=True)):
        raise _refused("are of more images than its vector was announced with")
    counts = np.array(message.counts, dtype=np.float64)
    sums = np.array(message.sums, dtype=np.float64).reshape(classes, directions)
    second = np.array(message.second, dtype=np.float64).reshape(directions, directions)
    if not all((np.abs(values) <= LARGEST_SUM).all() for values in (sums, second)):  # a NaN fails any comparison
        raise _refused("are not finite, or beyond those of any images")
    if sums[counts == 0].any() or not _possible(counts, sums, second):
        raise _refused("cannot be those of any images")
    return FeatureSums(counts, sums, (second + second.T) / 2)


def _possible(counts: NDArray[np.float64], sums: NDArray[np.float64], second: NDArray[np.float64]) -> bool:
    """True if the second moment is symmetric, and at least what the classes' means alone give."""
    size = max(float(np.abs(second).max(initial=0)), 1e-30)
    if not np.allclose(second, second.T, rtol=0, atol=1e-6 * size):
        return False
    means = sums / np.sqrt(np.maximum(counts, 1))[:, None]
    return bool(np.linalg.eigvalsh((second + second.T) / 2 - means.T @ means).min(initial=0) >= -1e-6 * size)


def _refused(what: str) -> ProtocolError:
    return ProtocolError(
        f"the sums of this hospital {what}", remedy="use a matching version; if the images changed, train again"
    )
