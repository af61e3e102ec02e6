"""Versions and evaluation results for tests of the release gate."""

import numpy as np

from aggregator.resources.policy import MergePolicy, ReleaseGate
from datavector.evaluation.patient_counts import EvaluationResults, evaluate_logits
from tests.aggregator.samples import policy


def gated(**gate: object) -> MergePolicy:
    merge_policy = policy(history=1)
    return merge_policy.model_copy(
        update={"spec": merge_policy.spec.model_copy(update={"gate": ReleaseGate.model_validate(gate)})}
    )


def camera_results(negatives: int, positives: int, *, camera: float = 0, signal: float = 0) -> EvaluationResults:
    labels = np.repeat([0, 1], [negatives, positives])
    scores = camera + signal * labels + np.resize(np.linspace(-1, 1, 5), len(labels))
    return evaluate_logits(labels, np.outer(scores, [0, 1]))


CAMERA_ONLY = [camera_results(10, 40, camera=3), camera_results(40, 10, camera=-3)]  # the pooled AUROC is 0.8
