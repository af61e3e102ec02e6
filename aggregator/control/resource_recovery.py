"""Recovers accidentally lost resources, for example after the CRDs or the cluster were deleted, from the last view.

The deletion of a single resource is taken to be deliberate. Only the following are restored:

- everything, if neither vectors nor versions are left;
- all vectors, or all versions of the existing policies, if there were several and none is left;
- the served version and the manually approved version of each existing policy;
- the status of a resource that was recreated without it, which for a policy is the record of its update;
- the status of a resource whose files were restored from a backup, together with the view. Its current status may
  date from after the backup, or from a time when the volume was empty, and would get the restored files deleted.
  What a withdrawal has deleted or revoked keeps its status, and is deleted again.

Failed versions are not restored, nor are vectors that have no file and are in no model: users are asked to delete them.
"""

from collections.abc import Iterable, Iterator, Sequence

from aggregator.control.planning.input_status import is_erased_as_replaced, mark_restored
from aggregator.control.planning.snapshot import Snapshot
from aggregator.resources.common import Resource, utc_now
from aggregator.resources.policy import MergePolicy
from aggregator.resources.vector import DataVector
from aggregator.resources.version import ModelVersion, Phase, served_by_policy
from aggregator.store.inbox import View

ViewResource = MergePolicy | DataVector | ModelVersion
ResourceKeys = frozenset[tuple[str, str]]  # (kind, name)


def missing_resources(last_view: View, snapshot: Snapshot) -> ResourceKeys:
    """Return the resources of the last view that no longer exist."""
    previous, current = _changed_resources(last_view, snapshot)
    return _keys(previous) - _keys(current)


def resources_to_restore(last_view: View, snapshot: Snapshot) -> list[ViewResource]:
    """Return the resources that must be recreated, or whose status must be restored."""
    previous, current = _changed_resources(last_view, snapshot)
    return [*_with_restored_blobs(previous, current, snapshot), *_lost(last_view, previous, current, snapshot)]


def _lost(
    last_view: View, previous: list[ViewResource], current: list[ViewResource], snapshot: Snapshot
) -> list[ViewResource]:
    """Return the resources that are restored as the last view has them."""
    deleted = _keys(resource for resource in previous if not _is_disposable(resource)) - _keys(current)
    without_status = _keys(resource for resource in current if _lacks_status(resource))
    to_restore = without_status & _keys(resource for resource in previous if resource.status.conditions)
    to_restore |= _keys(_with_restored_releases(previous, current, snapshot))
    if not deleted and not to_restore:
        return []

    to_restore |= _keys(_served_or_approved(last_view, snapshot)) & deleted
    if _is_mass_deletion(
        (*last_view.vectors, *last_view.versions),
        (*snapshot.vectors, *snapshot.versions),
        other_deletions=len(deleted & _keys(last_view.policies)),
    ):
        to_restore |= deleted
    if _is_mass_deletion(last_view.vectors, snapshot.vectors):
        to_restore |= _keys(last_view.vectors) & deleted
    policy_names = {policy.name for policy in snapshot.policies}
    versions = [version for version in last_view.versions if version.spec.policy_ref in policy_names]
    if _is_mass_deletion(versions, snapshot.versions):
        to_restore |= _keys(versions) & deleted
    # Policies come last, so that after a crash in between their absence still shows that everything was lost.
    ordered: tuple[ViewResource, ...] = (*last_view.vectors, *last_view.versions, *last_view.policies)
    return [resource for resource in ordered if (resource.kind_name, resource.name) in to_restore]


def _lacks_status(resource: ViewResource) -> bool:
    """Whether a resource was created without a status. A withdrawal's time counts as one: it cannot change."""
    return not (resource.status.conditions or (isinstance(resource, DataVector) and resource.status.withdrawn_at))


def _with_restored_blobs(
    previous: list[ViewResource], current: list[ViewResource], snapshot: Snapshot
) -> Iterator[DataVector]:
    """Yield the vectors that were replaced after the backup, and whose files are back, with a status that says so.

    The backup's view need not have them, because they may still have been in its inbox.
    """
    deleted_before = {vector.name for vector in previous if isinstance(vector, DataVector) and vector.status.erased_at}
    replaced = (vector for vector in current if isinstance(vector, DataVector) and is_erased_as_replaced(vector))
    for vector in replaced:
        if vector.blob_key in snapshot.blobs and vector.name not in deleted_before:
            yield mark_restored(vector, utc_now())


def _with_restored_releases(
    previous: list[ViewResource], current: list[ViewResource], snapshot: Snapshot
) -> Iterator[ModelVersion]:
    """Yield the `previous` Ready versions whose releases exist, although their `current` status says otherwise."""
    phases = {version.name: version.status.phase for version in current if isinstance(version, ModelVersion)}
    without_release = {name for name, phase in phases.items() if phase not in (Phase.READY, Phase.REVOKED)}
    restored = without_release.intersection(snapshot.releases)
    for version in previous:
        if isinstance(version, ModelVersion) and version.name in restored and version.status.phase is Phase.READY:
            yield version


def _is_disposable(resource: ViewResource) -> bool:
    """Whether a resource is a Failed version, or a vector that has no file and is in no model."""
    if isinstance(resource, DataVector):
        status = resource.status
        return resource.has_consent and not (status.stored_at or status.erased_at or status.merged_in)
    return isinstance(resource, ModelVersion) and resource.status.phase is Phase.FAILED


def _changed_resources(last_view: View, snapshot: Snapshot) -> tuple[list[ViewResource], list[ViewResource]]:
    """Return the resources that are only in the view, and those that are only in the snapshot.

    They are compared by identity, which is fast: every round does this, and few of thousands of resources change.
    """
    previous: tuple[ViewResource, ...] = (*last_view.policies, *last_view.vectors, *last_view.versions)
    current: tuple[ViewResource, ...] = (*snapshot.policies, *snapshot.vectors, *snapshot.versions)
    previous_ids = set(map(id, previous))
    current_ids = set(map(id, current))
    only_previous = [resource for resource in previous if id(resource) not in current_ids]
    only_current = [resource for resource in current if id(resource) not in previous_ids]
    return only_previous, only_current


def _keys(resources: Iterable[Resource]) -> ResourceKeys:
    return frozenset((resource.kind_name, resource.name) for resource in resources)


def _is_mass_deletion(previous: Sequence[Resource], current: Sequence[Resource], *, other_deletions: int = 0) -> bool:
    """Whether all `previous` resources are gone, and their number plus `other_deletions` is more than one.

    A recreated resource has a new uid, so it counts as gone.
    """
    previous_uids = {resource.metadata.uid or resource.name for resource in previous}
    current_uids = {resource.metadata.uid or resource.name for resource in current}
    return bool(previous_uids) and len(previous_uids) + other_deletions > 1 and previous_uids.isdisjoint(current_uids)


def _served_or_approved(last_view: View, snapshot: Snapshot) -> list[ModelVersion]:
    """Return the view's served and approved versions whose policy and files still exist."""
    served = served_by_policy(last_view.versions)
    names = {policy.approved_version for policy in snapshot.policies}
    names |= {served[policy.name].name for policy in snapshot.policies if policy.name in served}
    ready = (version for version in last_view.versions if version.status.phase is Phase.READY)
    return [version for version in ready if version.name in names and version.name in snapshot.releases]
