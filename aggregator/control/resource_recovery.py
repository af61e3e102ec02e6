"""Objects that are gone by accident, as with their definitions or their cluster. The last view still has them.

Whoever deletes a single object means it. So only these come back, as they were:

- everything, if neither vectors nor versions are left,
- all vectors, or all versions of the policies that there are, if none is left of several,
- the version that clients get, or that its policy's gate names as approved, as long as there is the policy,
- the status of an object that was restored without it,
- the status of an object whose files a restore has brought back, together with the view. The object is newer than the
  copy, or saw an empty volume in between; by its status the restored files would be erased.

Failed versions stay away, and vectors that have no file and are in no model: people are asked to delete these.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence

from aggregator.control.snapshot import Snapshot
from aggregator.resources.common import Resource
from aggregator.resources.policy import MergePolicy
from aggregator.resources.vector import DataVector
from aggregator.resources.version import ModelVersion, Phase, served_by_policy
from aggregator.store.inbox import View

LostObject = MergePolicy | DataVector | ModelVersion
ObjectNames = frozenset[tuple[str, str]]  # kind and name


def missing(kept: View, seen: Snapshot) -> ObjectNames:
    """The objects of the last view that are not there any more."""
    before, now = _changed(kept, seen)
    return _names(before) - _names(now)


def lost(kept: View, seen: Snapshot) -> list[LostObject]:
    """The objects to make again, or to give their status back, as the last view has them."""
    before, now = _changed(kept, seen)
    gone = _names(each for each in before if not _is_useless(each)) - _names(now)
    stripped = _names(each for each in now if not isinstance(each, MergePolicy) and not each.status.conditions)
    back = stripped & _names(each for each in before if each.status.conditions)
    back |= _names(_with_restored_files(before, now, seen))
    if not gone and not back:
        return []
    back |= _names(_shown(kept, seen)) & gone
    policies = len(gone & _names(kept.policies))
    if _none_left((*kept.vectors, *kept.versions), (*seen.vectors, *seen.versions), more=policies):
        back |= gone
    there = {policy.name for policy in seen.policies}
    versions = [version for version in kept.versions if version.spec.policy_ref in there]
    if _none_left(kept.vectors, seen.vectors):
        back |= _names(kept.vectors) & gone
    if _none_left(versions, seen.versions):
        back |= _names(versions) & gone
    # The policies come last. So after a crash in between it shows that all were lost.
    objects: tuple[LostObject, ...] = (*kept.vectors, *kept.versions, *kept.policies)
    return [each for each in objects if (each.kind_name, each.name) in back]


def _with_restored_files(before: list[LostObject], now: list[LostObject], seen: Snapshot) -> Iterator[LostObject]:
    """The objects of the view that have their files, although their present status says otherwise."""
    phases = {version.name: version.status.phase for version in now if isinstance(version, ModelVersion)}
    ended = {name for name, phase in phases.items() if phase not in (Phase.READY, Phase.REVOKED)}
    erased = {vector.name for vector in now if isinstance(vector, DataVector) and vector.status.erased_at}
    for resource in before:
        match resource:
            case ModelVersion() if resource.name in ended and resource.name in seen.releases:
                if resource.status.phase is Phase.READY:
                    yield resource
            case DataVector() if resource.name in erased and resource.file in seen.blobs:
                if not resource.status.erased_at:  # a withdrawn one is then erased again at once
                    yield resource


def _is_useless(each: LostObject) -> bool:
    """True for a Failed version, and for a vector that has no file and is in no model."""
    if isinstance(each, DataVector):
        return each.granted and not (each.status.stored_at or each.status.erased_at or each.status.merged_in)
    return isinstance(each, ModelVersion) and each.status.phase is Phase.FAILED


def _changed(kept: View, seen: Snapshot) -> tuple[list[LostObject], list[LostObject]]:
    """The objects of the view that are not the very same now, and those of now that were not in it.

    Of thousands these are mostly few, and each round asks.
    """
    before: tuple[LostObject, ...] = (*kept.policies, *kept.vectors, *kept.versions)
    now: tuple[LostObject, ...] = (*seen.policies, *seen.vectors, *seen.versions)
    old, new = set(map(id, before)), set(map(id, now))
    return [each for each in before if id(each) not in new], [each for each in now if id(each) not in old]


def _names(objects: Iterable[Resource]) -> ObjectNames:
    return frozenset((each.kind_name, each.name) for each in objects)


def _none_left(before: Sequence[Resource], now: Sequence[Resource], *, more: int = 0) -> bool:
    """True if none of several objects is left. One that was made again has another uid, so it counts as gone.

    Args:
        more: others that are gone.
    """
    old, new = ({each.metadata.uid or each.name for each in objects} for objects in (before, now))
    return bool(old) and len(old) + more > 1 and old.isdisjoint(new)


def _shown(kept: View, seen: Snapshot) -> list[ModelVersion]:
    """The versions that clients get, or are to get, and whose files are there."""
    served = served_by_policy(kept.versions)
    wanted = {policy.approved for policy in seen.policies}
    wanted |= {served[policy.name].name for policy in seen.policies if policy.name in served}
    ready = (version for version in kept.versions if version.status.phase is Phase.READY)
    return [version for version in ready if version.name in wanted and version.name in seen.on_disk]
