"""Takes withdrawn evaluation results out of versions. A version that the hospital has only evaluated is not revoked."""

from __future__ import annotations

from collections.abc import Set
from datetime import datetime

from aggregator.control.planning.actions import Action, RecordEvaluations, SaveStatus
from aggregator.resources.policy import ReleaseGate
from aggregator.resources.version import RESULTS_WITHDRAWN, Evaluation, ModelVersion, Phase

NEEDS_APPROVAL = "NeedsApproval"  # a reason of the condition RESULTS_WITHDRAWN


def plan_result_erasure(version: ModelVersion, hospitals: Set[str], gate: ReleaseGate | None, now: datetime) -> Action:
    """Return the next action that erases these hospitals' results on a version."""
    evaluation = version.status.evaluation or Evaluation()
    if version.status.phase is not Phase.READY:  # its files are erased anyway
        remaining = {name: score for name, score in evaluation.hospitals.items() if name not in hospitals}
        without = Evaluation(site=evaluation.site, hospitals=remaining)
        return SaveStatus(version.with_status(evaluation=without), is_silent=True)

    # The model may really have failed at that hospital, so its departure must not open the gate.
    has_gate_judged = gate is not None and len(evaluation.hospitals) >= gate.min_hospitals
    was_held_on_them = has_gate_judged and not version.is_served and not hospitals.isdisjoint(evaluation.hospitals)
    reason = NEEDS_APPROVAL if was_held_on_them or approval_reason(version) else "Erased"
    marked = version.with_status({RESULTS_WITHDRAWN: ("True", reason, "a hospital has withdrawn its results")}, now)
    return RecordEvaluations(version.name) if marked is version else SaveStatus(marked, is_silent=True)


def approval_reason(version: ModelVersion) -> str:
    """Say why a version cannot pass the gate by its criteria any more; empty if it can."""
    if version.condition(RESULTS_WITHDRAWN).reason != NEEDS_APPROVAL:
        return ""
    return "it waits for manual approval, because it was held back on results that are withdrawn now"
