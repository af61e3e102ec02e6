"""The comparison with the own model that leaves a hospital. test_evaluator.py tests when it is sent."""

import numpy as np
import pytest

from agent.evaluation.own_baseline import ReportedSamples, compare_with_own_model
from datavector.errors import ProtocolError
from datavector.evaluation.patient_counts import (
    Baseline,
    PatientEvaluation,
    PatientFlow,
    PatientIndex,
    count_patients,
    evaluate_logits,
    mask_ood_labels,
)
from datavector.evaluation.roc import mean_auroc
from datavector.evaluation.score_noise import ScoreNoise
from datavector.labels import Classes, keep_classes
from datavector.wire.evaluation_reports import parse_evaluation, write_evaluation
from datavector.wire.names import EvaluationReport

CLASSES = Classes(["a", "b", "c", "d"])
NOISE = ScoreNoise(7)


def draw_logits(labels, strength, seed):
    return np.random.default_rng(seed).normal(size=(len(labels), 4)) + strength * np.eye(4)[labels]


def compare(labels, release, own_logits, is_ood=None):
    """Return the baseline of patients who have two images each."""
    patients = [f"p{index // 2}" for index in range(len(labels))]
    counts = evaluate_logits(labels, release, patients, min_patients=5, is_ood=is_ood, noise=NOISE)
    is_reportable = PatientIndex.from_labels(labels, patients).reportable_classes(4, 5)
    known = labels if is_ood is None else mask_ood_labels(labels, is_ood)
    known = keep_classes(known, is_reportable | (counts.rare_classes is not None))
    evaluation = PatientEvaluation(counts, people=count_patients(known, patients))
    samples = ReportedSamples(CLASSES, known, patients, shared=is_reportable, noise=NOISE)
    return compare_with_own_model(evaluation, samples, release, own_logits)


@pytest.mark.parametrize("patients", [[20, 20, 10, 10], [20, 20, 4, 3], [20, 20, 3, 0]])
def test_baseline_is_what_the_histograms_of_both_models_would_show(patients):
    labels = np.repeat(range(4), 2 * np.array(patients))
    ids = [f"p{index // 2}" for index in range(len(labels))]
    is_ood = np.arange(len(labels)) < 5
    release, own_logits = draw_logits(labels, 1, 0), draw_logits(labels, 0.3, 1)
    merged_auroc, own_auroc = (
        100 * mean_auroc(evaluate_logits(labels, logits, ids, min_patients=5, is_ood=is_ood, noise=NOISE).scores).value
        for logits in (release, own_logits)
    )
    baseline = compare(labels, release, own_logits, is_ood)
    assert baseline[:2] == (round(own_auroc), round(merged_auroc - own_auroc))
    assert baseline.low < baseline.difference < baseline.high


@pytest.mark.parametrize("findings", [0, 1, 3])
def test_baseline_agrees_with_the_histograms_of_two_classes_or_of_findings(findings):
    """With scores this close to 0.5, the bins give the two classes different AUROCs."""
    random = np.random.default_rng(0)
    pairs = max(findings, 1)
    is_positive = random.integers(0, 2, (40, pairs))
    labels = is_positive if findings else is_positive[:, 0]
    signal = np.eye(2)[is_positive].reshape(40, -1)
    release, own_logits = (0.1 * (random.normal(size=signal.shape) + strength * signal) for strength in (1, 0.3))
    classes = Classes([f"c{index}" for index in range(2 * pairs)], is_multilabel=bool(findings))
    counts = [evaluate_logits(labels, logits, noise=NOISE) for logits in (release, own_logits)]
    merged_auroc, own_auroc = (100 * mean_auroc(part.scores[classes.output_slice]).value for part in counts)
    samples = ReportedSamples(classes, labels, [""] * 40, noise=NOISE)
    baseline = compare_with_own_model(PatientEvaluation(counts[0], people=40), samples, release, own_logits)
    assert baseline[:2] == (round(own_auroc), round(merged_auroc - own_auroc))


def test_patients_who_are_in_no_result_do_not_move_the_baseline():
    labels = np.repeat(range(3), [40, 40, 6])
    is_ood = np.arange(len(labels)) < 2
    release, own_logits = draw_logits(labels, 1, 0), draw_logits(labels, 0.3, 1)
    changed = np.where(((labels == 2) | is_ood)[:, None], [-9, 9, 0, 0], own_logits)
    assert compare(labels, release, changed, is_ood) == compare(labels, release, own_logits, is_ood) is not None


@pytest.mark.parametrize(("refused", "is_sent"), [(0, True), (1, False)])
def test_baseline_needs_30_evaluated_patients(refused, is_sent):
    labels = np.repeat(range(3), [30, 30, 8])  # the last four patients are too few to be in any result
    is_ood = np.arange(len(labels)) < 2 * refused
    assert (compare(labels, draw_logits(labels, 1, 0), draw_logits(labels, 1, 1), is_ood) is not None) == is_sent


@pytest.mark.parametrize(
    ("baseline", "people", "untouched"),
    [((101, 0, 0, 0), 40, True), ((70, 5, 6, 9), 40, True), ((70, 5, 0, 9), 29, True), ((70, 5, 0, 9), 40, False)],
)
def test_aggregator_rejects_an_impossible_baseline(baseline, people, untouched):
    labels = np.repeat(range(2), 20)
    counts = evaluate_logits(labels, draw_logits(labels, 1, 0))
    flow = PatientFlow(100, 40, 0)
    report = EvaluationReport()
    write_evaluation(
        report, PatientEvaluation(counts, untouched=untouched, flow=flow, people=people, baseline=Baseline(*baseline))
    )
    with pytest.raises(ProtocolError):
        parse_evaluation(report, CLASSES)
