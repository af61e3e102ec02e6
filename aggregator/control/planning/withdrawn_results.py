"""Deletes a hospital's evaluation results from model versions, after the hospital has withdrawn those results.

That only changes a version's report. An erasure that lists a contributor's results revokes the version instead.

Tests: tests/aggregator/control/planning/test_release_gate.py.
"""

from collections.abc import Set
from datetime import datetime

from aggregator.control.planning.actions import Action, RecordEvaluations, SaveStatus
from aggregator.control.planning.policy_state import PolicyState
from aggregator.resources.policy import ReleaseGate
from aggregator.resources.version import RESULTS_WITHDRAWN, Evaluation, ModelVersion, Phase

# A reason of a version's status condition RESULTS_WITHDRAWN. It means: serve this version only after manual approval.
NEEDS_APPROVAL = "NeedsApproval"


def plan_result_deletion(
    version: ModelVersion, hospitals: Set[str], gate: ReleaseGate | None, state: PolicyState | None, now: datetime
) -> Action:
    """Return the next action towards deleting these hospitals' evaluation results from a model version.

    If the version is Ready, the deletion takes two actions, one per call. The first sets its condition
    RESULTS_WITHDRAWN. The second, `RecordEvaluations`, deletes the results.

    Args:
        gate: The policy's quality criteria for serving a version, or None if it has none.
        state: That of the policy, which still has these results; None if it cannot be read.
    """
    evaluation = version.status.evaluation or Evaluation()
    # If the version is not Ready, only its status needs to change. Clients cannot download such a version, and the
    # module `retention` deletes the files of retired versions.
    if version.status.phase is not Phase.READY:
        remaining = {name: score for name, score in evaluation.hospitals.items() if name not in hospitals}
        without = Evaluation(site=evaluation.site, hospitals=remaining)
        return SaveStatus(version.with_status(evaluation=without), is_silent=True)

    # A model may be failing the quality criteria (`gate`) because of the withdrawn results. Deleting bad results must
    # not let that model pass, so require manual approval for it from now on.
    evaluators = {*evaluation.hospitals, *hospitals}  # after a restore, the gate also reads what the status leaves out
    is_held_on_results = gate and len(evaluators) >= gate.min_hospitals and not version.is_served
    if is_held_on_results and not approval_reason(version):
        as_finished = version.with_status(is_interim=False)  # waiting for the end of its update is no failure
        if state is None or state.gate_failure(as_finished):
            return _mark(version, NEEDS_APPROVAL, now)
    is_marked = bool(version.condition(RESULTS_WITHDRAWN).reason)
    return RecordEvaluations(version.name) if is_marked else _mark(version, "Erased", now)


def _mark(version: ModelVersion, reason: str, now: datetime) -> Action:
    marked = version.with_status({RESULTS_WITHDRAWN: ("True", reason, "a hospital has withdrawn its results")}, now)
    return SaveStatus(marked, is_silent=True)


def approval_reason(version: ModelVersion) -> str:
    """Return why a model needs manual approval after a hospital withdrew evaluation results, or "" if it does not."""
    if version.condition(RESULTS_WITHDRAWN).reason != NEEDS_APPROVAL:
        return ""
    return "it waits for manual approval, because results were withdrawn while it was held back"
