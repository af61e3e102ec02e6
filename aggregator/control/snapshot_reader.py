"""Reads resources, files and jobs into an immutable snapshot, the planner's only input.

Nothing here writes, except that the store removes damaged evaluation files when it loads them.

Tests: tests/aggregator/embedded/test_reconciler.py, tests/aggregator/control/planning/test_planner.py.
"""

from collections import defaultdict
from collections.abc import Collection, Mapping, Set
from contextlib import suppress
from dataclasses import replace
from datetime import timedelta
from typing import Any

from aggregator.control.job_runner import JobRunner
from aggregator.control.planning.policy_state import PolicyState
from aggregator.control.planning.revocation import mark_withdrawn, revoke_affected
from aggregator.control.planning.snapshot import Snapshot
from aggregator.control.planning.vector_index import VectorIndex
from aggregator.control.registry import Registry
from aggregator.resources.base_model import BaseModelResource
from aggregator.resources.common import UNIX_EPOCH, utc_now
from aggregator.resources.policy import MergePolicy
from aggregator.resources.vector import DataVector
from aggregator.resources.version import ModelVersion, Phase
from aggregator.store.files import Store
from aggregator.store.inbox import Inbox, effective_withdrawals
from aggregator.store.restore_hold import RestoreHold
from aggregator.store.result_withdrawals import ResultWithdrawals
from aggregator.store.updates import read_agents
from datavector.artifacts.base_model import BaseModelFolder
from datavector.errors import ReleaseError
from datavector.release.lineage import left_out_results, read_description, released_thresholds, reported_hospitals
from datavector.utils.paths import is_file

REPLAY_GRACE = timedelta(minutes=3)  # an idle agent polls once a minute, and retries after another minute


def take_snapshot(
    store: Store, registry: Registry, jobs: JobRunner, inbox: Inbox, previous: Snapshot | None = None
) -> Snapshot:
    """Take a snapshot.

    Args:
        previous: An earlier snapshot. Its unchanged parts are reused, together with their cached properties.
    """
    now = utc_now()
    previous = previous or Snapshot()
    running = frozenset(jobs.running())  # read first: a job that ends during the snapshot triggers another round
    hold = RestoreHold.read(store)
    erasures = tuple(erasure for erasure in inbox.scheduled() if not erasure.withdrawn_at)  # before the withdrawals
    versions = registry.versions()
    registered_vectors = registry.vectors()

    withdrawals = effective_withdrawals(inbox.withdrawn(), registered_vectors, versions)
    erased_results = inbox.erased_results()
    unrecorded_withdrawals = []
    for vector in registered_vectors:
        is_withdrawn_in_registry = not vector.has_consent
        is_withdrawn_in_store = vector.spec.artifact.digest in withdrawals
        if is_withdrawn_in_registry != is_withdrawn_in_store:
            unrecorded_withdrawals.append(vector)
    withdrawn = withdrawals.keys() | {vector.spec.artifact.digest for vector in unrecorded_withdrawals}
    vectors = [
        mark_withdrawn(vector, now) if vector.spec.artifact.digest in withdrawn else vector
        for vector in registered_vectors
    ]
    revoked = {version.name: version for version in revoke_affected(withdrawn, versions, now, erased_results)}

    by_base = group_by_base(vectors, previous.by_base)
    blobs = store.blobs()
    history = store.released_vectors()
    unrecorded_releases = tuple(
        version for version in versions if version.status.ready_at and version.spec.backbone_id not in history
    )
    without_known_file = [vector for vector in vectors if not vector.status.stored_at]
    for group in by_base.values():
        without_known_file += [vector for vector in group.newest if _is_file_lost(vector, blobs)]

    snapshot = Snapshot(
        policies=registry.policies(),
        base_models=registry.all(BaseModelResource),
        vectors=vectors,
        by_base=by_base,
        versions=[revoked.get(version.name, version) for version in versions],
        revoked=list(revoked.values()),
        unrecorded_withdrawals=unrecorded_withdrawals,
        bases={base.digest: base for base in store.bases()},
        file_sizes={vector.name: store.blob_size(vector) for vector in without_known_file},
        unrecorded_releases=unrecorded_releases,
        hold=hold,
        erasures=erasures,
        on_disk=store.versions(),
        blobs=blobs,
        withdrawn_results=_find_withdrawn_results(store, versions),
        running=running,
        stopping=frozenset(jobs.stopping()),
    )
    consenting = {vector.spec.hospital for vector in vectors if vector.has_consent}
    shared = {
        "released": {**history, **{version.spec.backbone_id: version.added_vectors for version in unrecorded_releases}},
        "presumed_merged": store.presumed_merged(),
        "withdrawn_hospitals": frozenset(withdrawal.hospital for withdrawal in withdrawals.values()) - consenting,
        "erasures": erasures,
        "erased_results": frozenset(erased_results),
        "replay_grace_until": store.recovered_at() + REPLAY_GRACE,
        "hold": hold,
        "running": running,
        "failures": jobs.failures(),
        "troubles": jobs.troubles(),
    }
    snapshot = _with_policy_states(snapshot, store, shared, previous.policy_states)
    return replace(snapshot, releases=store.releases())  # read last: a job writes the release before its report


def _find_withdrawn_results(store: Store, versions: Collection[ModelVersion]) -> dict[str, frozenset[str]]:
    """Return, by version, the hospitals whose withdrawn evaluation results are still in its files or its status."""
    withdrawals = ResultWithdrawals(store.root)
    by_version = {}
    for version in versions:
        status = version.status
        hospitals = {*status.evaluation.hospitals} if status.evaluation else set()
        sent_at = None  # the file tells
        if status.phase is not Phase.READY:  # its files are deleted
            sent_at = int((status.ready_at or UNIX_EPOCH).timestamp() * 1e9)
        elif is_file(store.weights(version.name)):  # unlike one in the format datavector-release/2
            hospitals |= store.evaluators(version.name)
        folder = f"versions/{version.name}/evaluations"
        if withdrawn := frozenset(name for name in hospitals if withdrawals.covers(f"{folder}/{name}.json", sent_at)):
            by_version[version.name] = withdrawn
    return by_version


def _is_file_lost(vector: DataVector, blobs: Collection[tuple[str, str]]) -> bool:
    """Whether a vector's file is missing although it was stored and not deleted."""
    should_exist = bool(vector.status.stored_at) and not vector.status.erased_at
    return should_exist and vector.blob_key not in blobs


def group_by_base(vectors: Collection[DataVector], previous: Mapping[str, VectorIndex]) -> dict[str, VectorIndex]:
    """Group vectors by base model, reusing the `previous` groups that are unchanged."""
    lists = defaultdict[str, list[DataVector]](list)
    for vector in vectors:
        lists[vector.spec.base_model_ref].append(vector)
    groups = {base: VectorIndex(group) for base, group in lists.items()}
    return {base: previous[base] if previous.get(base) == group else group for base, group in groups.items()}


def _with_policy_states(
    snapshot: Snapshot, store: Store, shared: Mapping[str, Any], previous: Mapping[str, PolicyState]
) -> Snapshot:
    """Add the state of each policy to a snapshot. An error in one policy does not affect the others.

    Args:
        shared: The fields of `PolicyState` that are the same for all policies.
    """
    states: dict[str, PolicyState] = {}
    unreadable: dict[str, Exception] = {}
    for policy in snapshot.policies:
        try:
            state = replace(_read_policy_state(policy, snapshot, store), **shared)
        except Exception as error:
            unreadable[policy.name] = error
        else:
            previous_state = previous.get(policy.name)
            states[policy.name] = previous_state if previous_state == state else state
    return replace(snapshot, policy_states=states, unreadable=unreadable)


def _read_policy_state(policy: MergePolicy, snapshot: Snapshot, store: Store) -> PolicyState:
    """Combine a policy's part of the snapshot with the files that jobs and hospitals wrote for its versions."""
    base = snapshot.base(policy)
    vectors = snapshot.by_base.get(base.digest, ()) if base else ()
    state = PolicyState.from_resources(policy, base, vectors, snapshot.versions)
    ready_names = [version.name for version in state.ready]
    reports = {version.name: report for version in state.pending if (report := store.report(version.name)) is not None}
    # A version in the format datavector-release/2 has no weights at this path, and evaluation files of other models.
    evaluable = [name for name in ready_names if is_file(store.weights(name))]
    evaluation_results = {}
    if policy.spec.gate:
        for name in ready_names:
            evaluations = store.load_evaluations(name)
            evaluation_results[name] = {hospital: evaluation.counts for hospital, evaluation in evaluations.items()}
    contradictions = {name: store.contradictions(name) for name in evaluable}
    hold = snapshot.hold
    thresholds = {name: released_thresholds(store.release(name)) for name in (*ready_names, *reports)}
    return replace(
        state,
        agents=read_agents(store, policy.name),
        reports=reports,
        evaluators={name: store.evaluators(name) for name in evaluable},
        contradictions=contradictions,
        thresholds=thresholds,
        with_outdated_results=frozenset(
            version.name
            for version in state.ready
            if version.name in contradictions
            and _has_outdated_results(store, version.name, contradictions[version.name], hold.left_out(version))
        ),
        versions_with_thresholds=frozenset(name for name, by_class in thresholds.items() if by_class),
        evaluation_results=evaluation_results,
        other_bases=tuple(other for other in snapshot.bases.values() if other is not base),
        without_weights=frozenset(ready_names).difference(
            name for name in evaluable if is_file(store.start_weights(name))
        ),
        is_store_full=base is not None and not store.has_room(_bytes_for_next_version(base)),
    )


def _has_outdated_results(
    store: Store, version: str, contradictions: Mapping[str, tuple[int, ...]], unconfirmed: Set[str]
) -> bool:
    """Compare a release with the stored results. Its status can list more, if that has outlasted a restore."""
    release = store.release(version)
    if store.evaluators(version) - unconfirmed - reported_hospitals(release):
        with suppress(ReleaseError, OSError):  # a damaged release must not block its successor
            return bool(read_description(release))
    reportable = {hospital: classes for hospital, classes in contradictions.items() if hospital not in unconfirmed}
    return left_out_results(release) != reportable


def _bytes_for_next_version(base: BaseModelFolder) -> int:
    """Return the disk space for one more vector, two files of merged weights, and a release with the full model."""
    return 3 * base.vector_layout.size + base.layout.size
