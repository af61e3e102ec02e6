"""Data retention: which jobs to stop, which files to delete, and which ModelVersions and DataVectors to delete.

A version is in a *terminal phase* if it is Superseded, Failed or Revoked.
"""

from collections.abc import Collection, Iterable
from datetime import datetime, timedelta

from aggregator.control.planning.actions import Action, DeleteBlob, DeleteVersionFiles, StopJob
from aggregator.control.planning.input_status import mark_erased
from aggregator.control.planning.vector_index import VectorIndex
from aggregator.resources.policy import MergePolicy, PolicySpec
from aggregator.resources.vector import DataVector
from aggregator.resources.version import TERMINAL_PHASES, ModelVersion, Phase, current_vectors
from aggregator.store.lineage import Lineage


def plan_file_removal(
    versions: Collection[ModelVersion],
    vectors_by_base: Iterable[VectorIndex],
    *,
    running: Collection[str],
    on_disk: Collection[str],
    policies: Collection[str],
    now: datetime,
    blobs: Collection[tuple[str, str]] = (),
) -> dict[str, Action]:
    """Return the actions that stop unneeded jobs, and delete withdrawn or unneeded files.

    Each action gets its own key, such as "the files of VERSION", so that one failed action does not stop the others.

    - If a version is Superseded, Failed or Revoked, its job is stopped, and then its files are deleted.
    - A vector's file is deleted if it was withdrawn, replaced, or trained from a revoked version. The file stays
      while a version is being built from it.
    - A replaced vector's file also stays while a policy's newest model contains that vector. Its replacement may be
      quarantined, or the model may have to be built again.

    Args:
        versions: All versions, including those of deleted policies.
        vectors_by_base: All vectors, grouped by base model.
        running: The names of the versions with a running job.
        on_disk: The names of the versions with files in the store.
        policies: The names of the existing policies.
        blobs: (hospital, SHA-256) of each vector file in the store. Used to find deleted files that a restored backup
            has brought back.
    """
    actions: dict[str, Action] = {}
    vectors_in_use: set[str] = set()
    for version in versions:
        if version.status.phase in TERMINAL_PHASES and version.name in running:
            actions[f"the job of {version.name}"] = StopJob(version.name)
        elif version.status.phase in TERMINAL_PHASES and version.name in on_disk:
            actions[f"the files of {version.name}"] = DeleteVersionFiles(version.name)
        if version.status.phase is Phase.PENDING or version.name in running:
            vectors_in_use |= version.vector_names
    for policy_name in policies:
        vectors_in_use |= current_vectors(version for version in versions if version.spec.policy_ref == policy_name)

    revoked = [version for version in versions if version.status.phase is Phase.REVOKED]
    for index in vectors_by_base:
        withdrawn = Lineage.of(index.retrained if revoked else (), revoked).withdrawn_data(index.withdrawn_digests)
        without_consent = (
            vector
            for vector in index
            if (not vector.status.erased_at or vector.blob_key in blobs)
            and withdrawn.covers_vector(vector.spec.hospital, vector.spec.artifact.digest)
        )
        deletable = {vector.name: vector for vector in (*without_consent, *index.obsolete)}
        for vector in deletable.values():
            if vector.name not in vectors_in_use:
                revoked_start = vector.spec.start if vector.spec.start in withdrawn.versions else None
                actions[f"the file of {vector.name}"] = DeleteBlob(
                    mark_erased(vector, now, revoked_start=revoked_start)
                )
    return actions


def expired_resources(
    policies: Collection[MergePolicy],
    versions: Iterable[ModelVersion],
    vectors: Collection[DataVector],
    *,
    on_disk: Collection[str],
    now: datetime,
) -> list[ModelVersion | DataVector]:
    """Return the ModelVersion and DataVector resources that can be deleted because their retention period is over.

    - A version can expire if it is Superseded, Failed or Revoked, and its files are deleted. The files of
      all vectors that were trained from it must be deleted too.
    - A vector can expire if its file is deleted, and no remaining version contains the vector.

    A version's retention period is its policy's `retention_days`. Vectors, and versions whose policy was deleted, get
    the longest period of all policies.

    Args:
        on_disk: The names of the versions with files in the store.
    """
    retention = {policy.name: timedelta(days=policy.spec.retention_days) for policy in policies}
    default_retention = timedelta(days=PolicySpec.model_fields["retention_days"].default)
    max_retention = max(retention.values(), default=default_retention)
    needed = {vector.spec.start for vector in vectors if not vector.status.erased_at}
    # Deleting an update's failed version asks for another attempt, which is an administrator's decision.
    needed.update(policy.status.update.failed_version for policy in policies if policy.status.update)
    expired: list[ModelVersion | DataVector] = []
    vectors_in_use: set[str] = set()
    for version in versions:
        changed_at = max((condition.last_transition_time for condition in version.status.conditions), default=now)
        is_unused = (
            version.status.phase in TERMINAL_PHASES and version.name not in on_disk and version.name not in needed
        )
        if is_unused and now - changed_at > retention.get(version.spec.policy_ref, max_retention):
            expired.append(version)
        else:
            vectors_in_use |= version.vector_names
    for vector in vectors:
        erased_at = vector.status.erased_at
        if erased_at and now - erased_at > max_retention and vector.name not in vectors_in_use:
            expired.append(vector)
    return expired
