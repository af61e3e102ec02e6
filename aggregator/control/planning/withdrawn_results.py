"""Erases a hospital's evaluation results from versions, after the hospital has withdrawn them.

If the hospital has only evaluated a version, and has not contributed to it, the version is not revoked. Its weights do
not depend on that hospital's data.

Tests: tests/aggregator/control/planning/test_release_gate.py.
"""

from __future__ import annotations

from collections.abc import Collection, Iterator, Set
from datetime import datetime

from aggregator.control.planning.actions import Action, RecordEvaluations, SaveStatus
from aggregator.resources.policy import ReleaseGate
from aggregator.resources.version import RESULTS_WITHDRAWN, Evaluation, ModelVersion, Phase, newest_served

NEEDS_APPROVAL = "NeedsApproval"  # a reason of the condition RESULTS_WITHDRAWN


def plan_result_erasure(
    version: ModelVersion, hospitals: Set[str], gate: ReleaseGate | None, ready: Collection[ModelVersion], now: datetime
) -> Action:
    """Return the next action towards erasing these hospitals' evaluation results from a version.

    A Ready version takes several calls. The first actions set the condition RESULTS_WITHDRAWN, and the last action
    erases the results.

    Args:
        ready: All Ready versions of the same policy.
    """
    evaluation = version.status.evaluation or Evaluation()
    # A version that is not Ready has no release for clients, and `retention` erases the files of retired versions. So
    # only remove the results from its status.
    if version.status.phase is not Phase.READY:
        remaining = {name: score for name, score in evaluation.hospitals.items() if name not in hospitals}
        without = Evaluation(site=evaluation.site, hospitals=remaining)
        return SaveStatus(version.with_status(evaluation=without), is_silent=True)

    # The withdrawn results may be the reason why the release gate holds a version back. Erasing bad results must not
    # let that version pass, so it needs manual approval from now on.
    if gate and not hospitals.isdisjoint(evaluation.hospitals):
        for held in _judged_by_results_of(version, gate, ready):
            if not approval_reason(held):
                return _mark(held, NEEDS_APPROVAL, now)
    is_marked = bool(version.condition(RESULTS_WITHDRAWN).reason)
    return RecordEvaluations(version.name) if is_marked else _mark(version, "Erased", now)


def _judged_by_results_of(
    version: ModelVersion, gate: ReleaseGate, ready: Collection[ModelVersion]
) -> Iterator[ModelVersion]:
    """Yield the held-back versions whose verdict at the release gate depends on the evaluation results of `version`.

    Usually that is at most `version` itself. The exception is the served version, if the gate checks sensitivity or
    specificity. Those are measured at the served version's threshold, which is chosen from its results. Its results
    then affect the verdict on every held-back version.
    """
    has_criterion_at_threshold = any(criterion.measure != "auroc" for criterion in gate.demands)
    gives_threshold = has_criterion_at_threshold and version == newest_served(ready)
    for other in ready if gives_threshold else [version]:
        evaluation = other.status.evaluation
        if evaluation and len(evaluation.hospitals) >= gate.min_hospitals and not other.is_served:
            yield other


def _mark(version: ModelVersion, reason: str, now: datetime) -> Action:
    marked = version.with_status({RESULTS_WITHDRAWN: ("True", reason, "a hospital has withdrawn its results")}, now)
    return SaveStatus(marked, is_silent=True)


def approval_reason(version: ModelVersion) -> str:
    """Return why a version needs manual approval after a withdrawal of results, or "" if it does not."""
    if version.condition(RESULTS_WITHDRAWN).reason != NEEDS_APPROVAL:
        return ""
    return "it waits for manual approval, because results were withdrawn while it was held back"
