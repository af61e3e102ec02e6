"""Evaluation results on the wire: round trips and validation."""

import numpy as np
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from datavector.errors import ProtocolError
from datavector.evaluation.patient_counts import (
    MAX_SUBGROUPS,
    EvaluationResults,
    PatientEvaluation,
    PatientFlow,
    evaluate_logits,
    evaluate_subgroups,
)
from datavector.labels import Classes
from datavector.wire.evaluation_reports import (
    parse_evaluation,
    write_evaluation,
)
from datavector.wire.names import EvaluationReport

NUM_CLASSES = 3
CLASSES = Classes(map(str, range(NUM_CLASSES)))


def random_evaluation(patients=40, seed=0):
    rng = np.random.default_rng(seed)
    labels = rng.choice([0, 2], patients)
    logits = rng.normal(0, 4, (patients, NUM_CLASSES))
    attributes = [{"sex": sex} for sex in rng.choice(["female", "male"], patients)]
    groups = evaluate_subgroups(labels, logits, [], attributes, 1)
    return PatientEvaluation(evaluate_logits(labels, logits), groups, {"labels": "two readers"}, untouched=False)


def to_report(evaluation):
    report = EvaluationReport()
    write_evaluation(report, evaluation)
    return report


@settings(deadline=None)
@given(st.integers(1, 200), st.integers(0, 2**32 - 1))
def test_evaluation_round_trips_through_protobuf(patients, seed):
    sent = random_evaluation(patients, seed)
    received = parse_evaluation(EvaluationReport.FromString(to_report(sent).SerializeToString()), CLASSES)
    for field in ("confusion", "bins", "scores"):
        np.testing.assert_array_equal(getattr(received.counts, field), getattr(sent.counts, field))
    assert received.subgroups.keys() == sent.subgroups.keys()
    for group, scores in sent.subgroups.items():
        np.testing.assert_array_equal(received.subgroups[group], scores)
    assert (received.about, received.untouched) == (sent.about, sent.untouched)


def test_rare_class_results_use_a_separate_field_that_older_aggregators_can_ignore():
    rng = np.random.default_rng(0)
    labels = np.repeat([0, 1, 2], [20, 3, 4])
    logits = rng.normal(0, 2, (27, NUM_CLASSES))
    sent = PatientEvaluation(
        evaluate_logits(labels, logits, min_patients=5), flow=PatientFlow(training=90, held_out=30, left_out=3)
    )
    message = to_report(sent)
    assert (sum(message.validation.images), sum(message.validation.rest.bin_images)) == (20, 7)
    received = parse_evaluation(message, CLASSES)
    assert (received.flow, received.counts.patients) == (sent.flow, 27)
    np.testing.assert_array_equal(received.counts.scores, sent.counts.scores)
    np.testing.assert_allclose(received.counts.bins, sent.counts.bins)
    message.validation.ClearField("rest")
    assert parse_evaluation(message, CLASSES).counts.patients == 20, "an older aggregator also reads consistent totals"


@pytest.mark.parametrize(
    "corrupt",
    [
        lambda rest: rest.answers.append(0),
        lambda rest: rest.answers.__setitem__(0, 8),
        lambda rest: rest.answers.__setitem__(1, 1),
        lambda rest: rest.scores.__setitem__(0, 1 << 60),
        lambda rest: rest.scores.__setitem__(-1, 1),
        lambda rest: rest.bin_confidence.__setitem__(0, float("nan")),
        lambda rest: rest.Clear(),
    ],
)
def test_inconsistent_rare_class_results_are_rejected(corrupt):
    labels = np.repeat([0, 1, 2], [20, 3, 4])
    report = to_report(PatientEvaluation(evaluate_logits(labels, np.eye(3)[labels], min_patients=5)))
    corrupt(report.validation.rest)
    with pytest.raises(ProtocolError, match="do not add up"):
        parse_evaluation(report, CLASSES)


def test_evaluation_from_older_agent_parses_without_score_histograms():
    sent = random_evaluation().counts
    received = parse_evaluation(to_report(PatientEvaluation(EvaluationResults(sent.confusion, sent.bins))), CLASSES)
    assert received.counts.scores is None
    assert not received.untouched, "an older agent does not declare that the images were held out"


@pytest.mark.parametrize(
    "corrupt",
    [
        lambda message: message.labels.append(0),
        lambda message: message.labels.__setitem__(0, NUM_CLASSES),
        lambda message: message.predictions.__setitem__(0, NUM_CLASSES),
        lambda message: message.images.__setitem__(0, 1 << 60),
        lambda message: message.images.__setitem__(0, message.images[0] + 1),
        lambda message: message.bin_images.append(0),
        lambda message: message.bin_recognised.__setitem__(9, message.bin_recognised[9] + 1),
        lambda message: message.bin_confidence.__setitem__(9, float("nan")),
        lambda message: message.bin_confidence.__setitem__(9, -1.0),
        lambda message: message.bin_confidence.__setitem__(9, message.bin_images[9] + 1.0),
        lambda message: message.scores.append(0),
        lambda message: message.scores.__setitem__(0, message.scores[0] + 1),
        lambda message: message.scores.__setitem__(0, 1 << 60),
        lambda message: message.Clear(),
    ],
)
def test_inconsistent_evaluation_results_are_rejected(corrupt):
    report = to_report(random_evaluation())
    corrupt(report.validation)
    with pytest.raises(ProtocolError, match="do not add up"):
        parse_evaluation(report, CLASSES)


def test_parse_evaluation_caps_subgroups_and_text_and_rejects_oversized_subgroup():
    report = to_report(random_evaluation())
    for _ in range(2 * MAX_SUBGROUPS):
        report.groups.add().CopyFrom(report.groups[0])
        report.groups[-1].value = "x" * 1000 + str(len(report.groups))
    report.about["labels"], report.about["script"] = "x" * 10_000, "alert(1)"
    received = parse_evaluation(report, CLASSES)
    assert len(received.subgroups) <= MAX_SUBGROUPS
    assert max(len(value) for _, value in received.subgroups) == 80
    assert (received.about.keys(), len(received.about["labels"])) == ({"labels"}, 500)
    report.groups[0].scores[:] = [9 * count for count in report.validation.scores]
    with pytest.raises(ProtocolError, match="do not add up"):
        parse_evaluation(report, CLASSES)


def test_evaluation_with_only_ood_patients_round_trips():
    sent = evaluate_logits([2, 2, 0], np.zeros((3, NUM_CLASSES)), is_ood=np.ones(3, dtype=bool))
    assert parse_evaluation(to_report(PatientEvaluation(sent)), CLASSES).counts.ood_patients.tolist() == [1, 0, 2]


def test_evaluation_without_patients_is_rejected():
    empty = EvaluationResults(np.zeros((NUM_CLASSES, NUM_CLASSES), np.int64), np.zeros((10, 3)))
    with pytest.raises(ProtocolError):
        parse_evaluation(to_report(PatientEvaluation(empty)), CLASSES)
