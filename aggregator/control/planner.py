"""Plans the aggregator's next actions, as a pure function of a snapshot and the time.

Actions are grouped by *scope*: a policy's name, or a label such as "the files of VERSION". Scopes are independent of
each other, so an error stops only the remaining actions of its own scope.
"""

from __future__ import annotations

from collections.abc import Collection, Iterator
from datetime import datetime

from aggregator.control.actions import Action, Fail, RecordReleases, RunJob, SaveStatus, StopJob
from aggregator.control.policy_planner import abandon_versions, plan_policy, supersede
from aggregator.control.policy_state import PolicyState
from aggregator.control.retention import plan_erasure
from aggregator.control.snapshot import Snapshot
from aggregator.control.status import same_readiness, with_base_model_status, with_vector_status
from aggregator.resources.version import Phase

# Scopes that concern no single policy or resource. The spaces keep them distinct from policy names.
STORE_SCOPE = "the store"
STATUS_SCOPE = "status updates"
ORPHANS_SCOPE = "versions without a policy"


def plan_round(snapshot: Snapshot, now: datetime, *, failed_scopes: Collection[str] = ()) -> dict[str, list[Action]]:
    """Return the next actions by scope, from the first of these stages that has any.

    1. Revoke versions that contain a withdrawn vector. Nothing else happens until each revocation has been attempted.
    2. Update the status of resources, on which the next stage depends.
    3. Erase files, then build versions. Erasing comes first because it may free the disk space that they need.

    Args:
        failed_scopes: Scopes that have already failed in this round, and are skipped.
    """
    revocations: dict[str, list[Action]] = {}
    for version in snapshot.revoked:
        scope = f"the revocation of {version.name}"
        if scope not in failed_scopes:
            revocations[scope] = [SaveStatus(version)]
    if revocations:
        return revocations
    if STORE_SCOPE in failed_scopes:
        return {}

    if STATUS_SCOPE not in failed_scopes:
        status_updates = list(_plan_status_updates(snapshot, now))
        if status_updates:
            return {STATUS_SCOPE: status_updates}

    policy_names = {policy.name for policy in snapshot.policies}
    plan = _plan_cleanup(snapshot, now) if policy_names.isdisjoint(failed_scopes) else {}
    orphans = (version for version in snapshot.versions if version.spec.policy_ref not in policy_names)
    plan[ORPHANS_SCOPE] = abandon_versions(orphans, now)
    if not snapshot.restore.on_hold:
        plan |= {name: _plan_policy_safely(state, now) for name, state in snapshot.policy_states.items()}
    return {scope: actions for scope, actions in plan.items() if scope not in failed_scopes}


def _plan_policy_safely(state: PolicyState, now: datetime) -> list[Action]:
    """Plan one policy, so that an error, such as an incompatible job report, does not stop other policies."""
    try:
        actions = plan_policy(state, now)
    except Exception as error:
        return [Fail(error)]
    # Without the base model, for example on an empty volume, a job would fail its version permanently.
    return [action for action in actions if state.base or not isinstance(action, RunJob)]


def _plan_status_updates(snapshot: Snapshot, now: datetime) -> Iterator[Action]:
    """Complete the release history, and update the status of vectors and base models.

    Versions are handled by `plan_policy`, except that Ready versions whose files are missing are superseded here.
    """
    if snapshot.unrecorded_releases:
        yield RecordReleases(snapshot.unrecorded_releases)
    unrecorded = {vector.name for vector in snapshot.unrecorded_withdrawals}
    for vector in snapshot.vectors_to_update:
        # A withdrawal must reach the store first, because the resource can be deleted once its status records it.
        if vector.name in unrecorded:
            continue
        updated_vector = with_vector_status(
            vector,
            snapshot.bases.get(vector.spec.base_model_ref),
            snapshot.file_sizes.get(vector.name, vector.spec.artifact.size),
            snapshot.merged_in.get(vector.name),
            now,
            is_awaiting_cohort=vector.name in snapshot.awaiting_cohort,
        )
        if updated_vector is not vector:
            yield SaveStatus(updated_vector, is_silent=same_readiness(vector, updated_vector))
    for version in snapshot.versions:
        if version.status.phase is Phase.READY and version.name not in snapshot.on_disk:
            yield supersede(version, "its files are gone from the store", now)
    for base in snapshot.base_models:
        updated_base = with_base_model_status(base, available=base.spec.artifact_digest in snapshot.bases, now=now)
        if updated_base is not base:
            yield SaveStatus(updated_base)


def _plan_cleanup(snapshot: Snapshot, now: datetime) -> dict[str, list[Action]]:
    """Return the actions that stop jobs and erase files, without stopping any job twice."""
    actions = plan_erasure(
        snapshot.versions,
        snapshot.by_base.values(),
        running=snapshot.running,
        on_disk=snapshot.on_disk,
        bodies_with_statistics=snapshot.bodies_with_statistics,
        policies={policy.name for policy in snapshot.policies},
        now=now,
    )
    already_requested = [StopJob(version) for version in snapshot.stopping]
    return {scope: [action] for scope, action in actions.items() if action not in already_requested}
