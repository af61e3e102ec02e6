"""Jobs and files that nobody may use or needs any more, and objects that ended long ago."""

from __future__ import annotations

from collections.abc import Collection, Iterable
from datetime import datetime, timedelta

from aggregator.control.actions import Action, EraseBlob, EraseVersion, EraseVisits, StopJob
from aggregator.control.policy_state import Vectors
from aggregator.control.status import erased
from aggregator.resources.policy import MergePolicy, PolicySpec
from aggregator.resources.vector import DataVector
from aggregator.resources.version import ENDED, ModelVersion, Phase, newest_ready


def sweep(
    versions: Collection[ModelVersion],
    vectors: Iterable[Vectors],
    *,
    running: Collection[str],
    on_disk: Collection[str],
    visited: Collection[str],
    policies: Collection[str],
    now: datetime,
) -> dict[str, Action]:
    """The actions that stop jobs and erase files which nobody may use or needs any more, by what each is about.

    None of these actions depends on another.

    - An ended version: first its job is stopped, then its files are erased.
    - A vector that was withdrawn, replaced, or trained from a network that was revoked: its file is erased, unless a
      version is being made of it. A replaced one stays until a policy's newest version does without it: its company
      may need it.
    - The sums that hospitals left for a network: they are erased once all versions with that network have ended.

    Args:
        versions: all there are, also those whose policy is gone.
        vectors: all there are, by base model.
        running: versions with a running job.
        on_disk: versions with files in the store.
        visited: the bodies for which hospitals have left sums.
        policies: names of those that there are.
    """
    needed, bodies, actions = set[str](), set[str](), dict[str, Action]()
    for version in versions:
        if version.status.phase not in ENDED:
            bodies.add(version.spec.body)
        elif version.name in running:
            actions[f"the job of {version.name}"] = StopJob(version.name)
        elif version.name in on_disk:
            actions[f"the files of {version.name}"] = EraseVersion(version.name)
        if version.status.phase is Phase.PENDING or version.name in running:
            needed |= version.vectors
    for policy in policies:
        if newest := newest_ready(version for version in versions if version.spec.policy_ref == policy):
            needed |= newest.added.keys()
    revoked = {version.name for version in versions if version.status.phase is Phase.REVOKED}
    for of_base in vectors:
        spoilt = (each for each in of_base.going_on if each.spec.start in revoked and not each.status.erased_at)
        for vector in {each.name: each for each in (*spoilt, *of_base.unwanted)}.values():
            if vector.name not in needed:
                spoilt_by = vector.spec.start if vector.spec.start in revoked else None
                actions[f"the file of {vector.name}"] = EraseBlob(erased(vector, now, revoked_start=spoilt_by))
    ended = {version.spec.body for version in versions if version.status.phase in ENDED}
    for body in sorted(ended.intersection(visited) - bodies):
        actions[f"the sums for {body}"] = EraseVisits(body)
    return actions


def expired(
    policies: Iterable[MergePolicy],
    versions: Iterable[ModelVersion],
    vectors: Collection[DataVector],
    *,
    on_disk: Collection[str],
    now: datetime,
) -> list[ModelVersion | DataVector]:
    """Objects that ended longer ago than the retention of their policy.

    For vectors, and for versions whose policy is gone, the longest retention of all policies counts. A vector's object
    stays as long as there is a version with the vector. A version's object stays as long as the version has files, or a
    vector that was trained from it is not erased. The store remembers a withdrawal for ever.

    Args:
        on_disk: versions with files in the store.
    """
    kept = {policy.name: timedelta(days=policy.spec.retention_days) for policy in policies}
    longest = max(kept.values(), default=timedelta(days=PolicySpec.model_fields["retention_days"].default))
    ended: list[ModelVersion | DataVector] = []
    needed = set[str]()
    starts = {vector.spec.start for vector in vectors if not vector.status.erased_at}
    for version in versions:
        since = max((each.last_transition_time for each in version.status.conditions), default=now)
        over = version.status.phase in ENDED and version.name not in on_disk and version.name not in starts
        if over and now - since > kept.get(version.spec.policy_ref, longest):
            ended.append(version)
        else:
            needed |= version.vectors
    for vector in vectors:
        erased_at = vector.status.erased_at
        if erased_at and now - erased_at > longest and vector.name not in needed:
            ended.append(vector)
    return ended
