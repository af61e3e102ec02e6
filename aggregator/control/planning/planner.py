"""Plans the aggregator's next actions, as a pure function of a `Snapshot` of its state and the time.

`Reconciler.reconcile` calls `plan_round`, hands the actions to the `executor`, and plans again.

Actions are grouped by *scope*: a policy's name, or a label such as "the files of VERSION". An error normally stops only
the remaining actions of its own scope. There are two exceptions:

- If the file store is unusable, the only work planned is to revoke models that contain withdrawn data.
- If an action in a policy's scope has failed, `_plan_cleanup` is skipped, so it stops no job and deletes no file.
"""

from collections.abc import Callable, Collection, Iterator
from datetime import datetime

from aggregator.control.planning.actions import (
    Action,
    Fail,
    RecordEvaluations,
    RecordReleases,
    RunJob,
    SaveStatus,
    StopJob,
    WakeAt,
)
from aggregator.control.planning.erasures import plan_erasure
from aggregator.control.planning.input_status import same_readiness, with_base_model_status, with_vector_status
from aggregator.control.planning.policy_state import PolicyState
from aggregator.control.planning.retention import plan_file_removal
from aggregator.control.planning.snapshot import Snapshot
from aggregator.control.planning.updates import plan_update
from aggregator.control.planning.versions import abandon_versions, plan_versions, supersede
from aggregator.control.planning.withdrawn_results import plan_result_deletion
from aggregator.resources.version import Phase

# These scopes contain spaces, so they cannot clash with a policy's name.
# STORE_SCOPE is only for errors: the file store is missing, or lost resources could not be restored.
STORE_SCOPE = "the store"
STATUS_SCOPE = "status updates"
ORPHANS_SCOPE = "versions without a policy"  # their policy was deleted

MAX_PASSES_PER_ROUND = 100  # a reconciliation that must plan and execute more often than this has a bug


def update_scope(policy: str) -> str:
    return f"the update of {policy}"


def plan_round(snapshot: Snapshot, now: datetime, *, failed_scopes: Collection[str] = ()) -> dict[str, list[Action]]:
    """Return the next actions, by scope. Each of the steps 1 to 3 below holds up all later ones while it has work.

    The caller executes the actions, takes a new snapshot, and calls this again until no work is left.

    Args:
        failed_scopes: The scopes in which an error has occurred in this reconciliation. Their actions are left out.
    """
    # 1. Revoke the versions that contain withdrawn data. Nothing may delay that, not even a missing file store.
    revocations: dict[str, list[Action]] = {}
    for version in snapshot.revoked:  # only the versions whose revocation is not saved yet
        scope = f"the revocation of {version.name}"
        if scope not in failed_scopes:
            revocations[scope] = [SaveStatus(version)]
    if revocations:
        return revocations
    if STORE_SCOPE in failed_scopes:
        return {}

    # 2. Refresh the status of resources. The later steps read it to know which vectors and base models are usable.
    if STATUS_SCOPE not in failed_scopes:
        status_changes = list(_plan_status_changes(snapshot, now))
        if status_changes:
            return {STATUS_SCOPE: status_changes}

    # 3. Delete the evaluation results that hospitals have withdrawn. A restore may bring them back.
    deletions = {
        scope: [action] for scope, action in _plan_result_deletions(snapshot, now) if scope not in failed_scopes
    }
    if deletions:
        return deletions

    # 4. Remove unneeded jobs and files, to make room for new merges. Skip that if a policy's actions have
    # just failed, because that policy may still need the files.
    policy_names = {policy.name for policy in snapshot.policies}
    plan = _plan_cleanup(snapshot, now) if policy_names.isdisjoint(failed_scopes) else {}
    policyless_versions = (version for version in snapshot.versions if version.spec.policy_ref not in policy_names)
    plan[ORPHANS_SCOPE] = abandon_versions(policyless_versions, now)

    # 5. Build, serve and retire each policy's versions. Once they are up to date, move its update on.
    for name, state in snapshot.policy_states.items():
        plan[name] = [] if name in failed_scopes else _plan_safely(plan_versions, state, now)
        if all(isinstance(action, WakeAt) for action in plan[name]):
            plan[update_scope(name)] = _plan_safely(plan_update, state, now)

    # 6. Carry out the erasures whose uploads nobody needs any more, or whose deadline has come.
    for erasure in snapshot.erasures:
        plan[f"the erasure {erasure.name} of {erasure.hospital}"] = [plan_erasure(erasure, snapshot, now)]
    return {scope: actions for scope, actions in plan.items() if scope not in failed_scopes}


def _plan_safely(
    plan: Callable[[PolicyState, datetime], list[Action]], state: PolicyState, now: datetime
) -> list[Action]:
    """Call `plan` for one policy. An exception becomes a `Fail` action, so that other policies are still planned."""
    try:
        actions = plan(state, now)
    except Exception as error:
        return [Fail(error)]
    # If the base model is missing from the store (`state.base` is None), start no job. The job would fail, and a failed
    # build is not retried.
    return [action for action in actions if state.base or not isinstance(action, RunJob)]


def _plan_status_changes(snapshot: Snapshot, now: datetime) -> Iterator[Action]:
    """Yield the actions that bring the status of vectors and base models up to date, and make two repairs.

    - A built version that is missing from the store's record of all merges is added to it.
    - A built version whose files have vanished from the store is marked as Superseded. It is then no longer served, and
      is built again if it is still needed.
    """
    if snapshot.unrecorded_releases:
        yield RecordReleases(snapshot.unrecorded_releases)
    unrecorded = {vector.name for vector in snapshot.unrecorded_withdrawals}
    for vector in snapshot.vectors_to_refresh:
        # Save a withdrawal of consent in the file store before showing it in the vector's status. Somebody who sees the
        # status may delete the DataVector resource, which would otherwise be the only trace of the withdrawal.
        if vector.name in unrecorded:
            continue
        refreshed_vector = with_vector_status(
            vector,
            snapshot.bases.get(vector.spec.base_model_ref),
            snapshot.file_sizes.get(vector.name, vector.spec.artifact.size),
            snapshot.merged_in.get(vector.name),
            now,
        )
        if refreshed_vector is not vector:
            # Emit no event if the Ready condition is unchanged, because it would repeat the previous event.
            yield SaveStatus(refreshed_vector, is_silent=same_readiness(vector, refreshed_vector))
    reports = {name: report for state in snapshot.policy_states.values() for name, report in state.reports.items()}
    for version in snapshot.versions:
        has_succeeded = "weights_sha256" in reports.get(version.name, {})
        if (version.status.phase is Phase.READY or has_succeeded) and version.name not in snapshot.releases:
            yield supersede(version, "its files are gone from the store", now)
    for base in snapshot.base_models:
        refreshed_base = with_base_model_status(base, available=base.spec.artifact_digest in snapshot.bases, now=now)
        if refreshed_base is not base:
            yield SaveStatus(refreshed_base)


def _plan_result_deletions(snapshot: Snapshot, now: datetime) -> Iterator[tuple[str, Action]]:
    gates = {policy.name: policy.spec.gate for policy in snapshot.policies}
    for version in snapshot.versions:
        if hospitals := snapshot.withdrawn_results.get(version.name):
            gate = gates.get(version.spec.policy_ref)
            state = snapshot.policy_states.get(version.spec.policy_ref)
            yield f"the results of {version.name}", plan_result_deletion(version, hospitals, gate, state, now)
        elif version.status.phase is Phase.READY and snapshot.hold.to_leave_out(version):
            yield f"the results of {version.name}", RecordEvaluations(version.name)


def _plan_cleanup(snapshot: Snapshot, now: datetime) -> dict[str, list[Action]]:
    """Return the actions that stop jobs and delete files. A job that was already asked to stop is not asked again."""
    actions = plan_file_removal(
        snapshot.versions,
        snapshot.by_base.values(),
        running=snapshot.running,
        on_disk=snapshot.on_disk,
        blobs=snapshot.blobs,
        policies={policy.name for policy in snapshot.policies},
        now=now,
    )
    already_requested = [StopJob(version) for version in snapshot.stopping]
    return {scope: [action] for scope, action in actions.items() if action not in already_requested}
