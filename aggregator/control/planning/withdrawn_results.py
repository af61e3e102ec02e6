"""Takes withdrawn evaluation results out of versions. A version that the hospital has only evaluated is not revoked."""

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
    """Return the next action that erases these hospitals' results on a version. `ready` are those of its policy."""
    evaluation = version.status.evaluation or Evaluation()
    if version.status.phase is not Phase.READY:  # its files are erased anyway
        remaining = {name: score for name, score in evaluation.hospitals.items() if name not in hospitals}
        without = Evaluation(site=evaluation.site, hospitals=remaining)
        return SaveStatus(version.with_status(evaluation=without), is_silent=True)

    # The model may really have failed at that hospital, so its departure must not open the gate.
    if gate and not hospitals.isdisjoint(evaluation.hospitals):
        for held in _judged_by_results_of(version, gate, ready):
            if not approval_reason(held):
                return _mark(held, NEEDS_APPROVAL, now)
    is_marked = bool(version.condition(RESULTS_WITHDRAWN).reason)
    return RecordEvaluations(version.name) if is_marked else _mark(version, "Erased", now)


def _judged_by_results_of(
    version: ModelVersion, gate: ReleaseGate, ready: Collection[ModelVersion]
) -> Iterator[ModelVersion]:
    """Yield the versions that the gate holds back, and has judged with these results."""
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
    """Say why a version cannot pass the gate by its criteria any more; empty if it can."""
    if version.condition(RESULTS_WITHDRAWN).reason != NEEDS_APPROVAL:
        return ""
    return "it waits for manual approval, because results were withdrawn while it was held back"
