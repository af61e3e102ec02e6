"""Plans the aggregator's next actions, as a pure function of a snapshot and the time.

Called by `Reconciler.reconcile`, which hands the actions to the `executor` and plans again. A merge starts in the last
step of `plan_round`, under the conditions that `versions._start_merge_when_due` lists.

Actions are grouped by *scope*, the unit of failure: a policy's name, or a label such as "the files of VERSION". An
error stops only the remaining actions of its own scope, with two exceptions. If the store is unusable, only
revocations are planned. If a policy has failed, no job is stopped and no file is erased.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterator
from datetime import datetime

from aggregator.control.planning.actions import Action, Fail, RecordReleases, RunJob, SaveStatus, StopJob
from aggregator.control.planning.input_status import same_readiness, with_base_model_status, with_vector_status
from aggregator.control.planning.policy_state import PolicyState
from aggregator.control.planning.retention import plan_erasure
from aggregator.control.planning.snapshot import Snapshot
from aggregator.control.planning.updates import plan_update
from aggregator.control.planning.versions import abandon_versions, plan_versions, supersede
from aggregator.control.planning.withdrawn_results import plan_result_erasure
from aggregator.resources.version import Phase

# Scopes that concern no single policy or resource. Policy names cannot contain spaces, so these never collide.
STORE_SCOPE = "the store"  # has no actions; the reconciler fails it if the store is missing or resources are lost
STATUS_SCOPE = "status updates"
ORPHANS_SCOPE = "versions without a policy"  # unrelated to the orphaned files of `garbage_collection`

MAX_PASSES_PER_ROUND = 100  # a round that needs more passes of planning and executing has hit a bug


def update_scope(policy: str) -> str:
    return f"the update of {policy}"


def plan_round(snapshot: Snapshot, now: datetime, *, failed_scopes: Collection[str] = ()) -> dict[str, list[Action]]:
    """Return the next actions by scope, from the first step that has any. The caller executes them, and plans again.

    Args:
        failed_scopes: Scopes that have already failed in this round, and are skipped.
    """
    # 1. Revoke the versions with withdrawn data. Nothing may delay that, not even a missing store.
    revocations: dict[str, list[Action]] = {}
    for version in snapshot.revoked:  # only those whose revocation is not saved yet
        scope = f"the revocation of {version.name}"
        if scope not in failed_scopes:
            revocations[scope] = [SaveStatus(version)]
    if revocations:
        return revocations
    if STORE_SCOPE in failed_scopes:
        return {}

    # 2. Update the status of resources, from which the later steps know what is usable.
    if STATUS_SCOPE not in failed_scopes:
        status_changes = list(_plan_status_changes(snapshot, now))
        if status_changes:
            return {STATUS_SCOPE: status_changes}

    # 3. Erase withdrawn evaluation results, also during the hold after a restore, so that they are never served again.
    erasures: dict[str, list[Action]] = {}
    for scope, action in _plan_result_erasures(snapshot, now):
        if scope not in failed_scopes and [action] not in erasures.values():  # two can hold back the same version
            erasures[scope] = [action]
    if erasures:
        return erasures

    # After a restore, the store may lack withdrawals. Steps 4 and 6 wait until hospitals could send them again.
    states = {} if snapshot.restore.on_hold else snapshot.policy_states

    # 4. Begin, advance and end each policy's update, which decides the inputs of its versions.
    updates = {}
    for name, state in states.items():
        if update_scope(name) in failed_scopes:
            continue
        if actions := _plan_safely(plan_update, state, now):
            updates[update_scope(name)] = actions
    if updates:
        return updates

    # 5. Erase files, also during that hold, to free space for step 6. A policy that has failed may still need them.
    policy_names = {policy.name for policy in snapshot.policies}
    plan = _plan_cleanup(snapshot, now) if policy_names.isdisjoint(failed_scopes) else {}
    policyless_versions = (version for version in snapshot.versions if version.spec.policy_ref not in policy_names)
    plan[ORPHANS_SCOPE] = abandon_versions(policyless_versions, now)

    # 6. In the same pass, start each policy's next merge if it is due, and serve and retire its versions.
    plan |= {name: _plan_safely(plan_versions, state, now) for name, state in states.items()}
    return {scope: actions for scope, actions in plan.items() if scope not in failed_scopes}


def _plan_safely(
    plan: Callable[[PolicyState, datetime], list[Action]], state: PolicyState, now: datetime
) -> list[Action]:
    """Plan one policy, so that an error, such as an incompatible job report, does not stop other policies."""
    try:
        actions = plan(state, now)
    except Exception as error:
        return [Fail(error)]
    # Without the base model, for example on an empty volume, the job would fail and its version be Failed for good.
    return [action for action in actions if state.base or not isinstance(action, RunJob)]


def _plan_status_changes(snapshot: Snapshot, now: datetime) -> Iterator[Action]:
    """Record releases that are missing from the release history, and update the status of vectors and base models.

    Versions are handled by `plan_versions`, except that a built version without a complete release is marked Superseded
    here. It is then no longer served, and is built again if it is still the desired one.
    """
    if snapshot.unrecorded_releases:
        yield RecordReleases(snapshot.unrecorded_releases)
    unrecorded = {vector.name for vector in snapshot.unrecorded_withdrawals}
    for vector in snapshot.vectors_to_refresh:
        # Write a withdrawal to the store before the vector's status shows it: the resource may then be deleted.
        if vector.name in unrecorded:
            continue
        refreshed_vector = with_vector_status(
            vector,
            snapshot.bases.get(vector.spec.base_model_ref),
            snapshot.file_sizes.get(vector.name, vector.spec.artifact.size),
            snapshot.merged_in.get(vector.name),
            now,
            is_awaiting_cohort=vector.name in snapshot.awaiting_cohort,
        )
        if refreshed_vector is not vector:
            # `is_silent` suppresses the event, which would repeat the previous one.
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


def _plan_result_erasures(snapshot: Snapshot, now: datetime) -> Iterator[tuple[str, Action]]:
    gates = {policy.name: policy.spec.gate for policy in snapshot.policies}
    for version in snapshot.versions:
        if hospitals := snapshot.withdrawn_results.get(version.name):
            policy = version.spec.policy_ref
            siblings = (other for other in snapshot.versions if other.spec.policy_ref == policy)
            ready = [other for other in siblings if other.status.phase is Phase.READY]
            yield (
                f"the results of {version.name}",
                plan_result_erasure(version, hospitals, gates.get(policy), ready, now),
            )


def _plan_cleanup(snapshot: Snapshot, now: datetime) -> dict[str, list[Action]]:
    """Return the actions that stop jobs and erase files, without stopping any job twice."""
    actions = plan_erasure(
        snapshot.versions,
        snapshot.by_base.values(),
        running=snapshot.running,
        on_disk=snapshot.on_disk,
        blobs=snapshot.blobs,
        backbones_with_statistics=snapshot.backbones_with_statistics,
        policies={policy.name for policy in snapshot.policies},
        now=now,
    )
    already_requested = [StopJob(version) for version in snapshot.stopping]
    return {scope: [action] for scope, action in actions.items() if action not in already_requested}
