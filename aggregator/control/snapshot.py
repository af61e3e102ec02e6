"""Snapshots of objects, files and jobs. This module only reads: it changes and decides nothing."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Collection, Mapping
from dataclasses import dataclass, field, replace
from datetime import datetime
from functools import cached_property

from aggregator.control.anonymity_cohorts import Company
from aggregator.control.job_runner import Failure, Jobs
from aggregator.control.policy_state import Vectors, World
from aggregator.control.registry import Registry
from aggregator.control.revocation import revocations, taken_back
from aggregator.control.status import is_lonely, is_told
from aggregator.resources.base_model import BaseModelResource
from aggregator.resources.common import LONG_AGO, utc_now
from aggregator.resources.policy import MergePolicy
from aggregator.resources.vector import DataVector
from aggregator.resources.version import ModelVersion, Phase
from aggregator.store.files import Store, find_bases, object_name
from aggregator.store.inbox import Inbox, in_force
from aggregator.store.private_statistics import GuestBook
from aggregator.store.restore_hold import HEARING, RestoreState
from datavector.artifacts.base_model import BaseModel
from datavector.errors import ConfigError
from datavector.release.lineage import has_thresholds


@dataclass(frozen=True)
class Snapshot:
    """The objects, files and jobs at one moment.

    Attributes:
        vectors: all of them. A withdrawn vector is Withdrawn here, even if only the store remembers that.
        by_base: the same vectors, by base model.
        versions: all of them. A version with a withdrawn vector is Revoked here, even if its object is not yet.
        revoked: those that are Revoked here, and not yet in their objects.
        unrecorded: vectors withdrawn in their object or in the store, but not yet in both; each as its object says.
        bases: the store's base models, by digest.
        file_sizes: bytes of the file of each vector that is not noted as stored, or whose stored file is gone; None
            without a file.
        released: what each network that anybody could ever fetch has added, by its `body`.
        hears_until: nothing is made before: see `Store.note_return`.
        restore: what is left to do after a restore.
        unremembered: versions of whose networks only their objects say that.
        on_disk: versions with files in the store.
        releases: those of them with a release.
        blobs: hospital and SHA-256 of each vector with a file.
        visited: merged networks for which hospitals have left sums.
        withdrawn: digests of all that was taken back: vectors, and reports of guests.
        running: versions with a running job.
        stopping: those of them whose job was told to end.
        worlds: the world of each policy, by policy.
        unreadable: the errors that kept a policy's world from being read, by policy.
    """

    policies: list[MergePolicy] = field(default_factory=list)
    base_models: list[BaseModelResource] = field(default_factory=list)
    vectors: list[DataVector] = field(default_factory=list)
    by_base: Mapping[str, Vectors] = field(default_factory=dict)
    versions: list[ModelVersion] = field(default_factory=list)
    revoked: list[ModelVersion] = field(default_factory=list)
    unrecorded: list[DataVector] = field(default_factory=list)
    bases: Mapping[str, BaseModel] = field(default_factory=dict)
    file_sizes: Mapping[str, int | None] = field(default_factory=dict)
    released: Mapping[str, Company] = field(default_factory=dict)
    hears_until: datetime = LONG_AGO
    restore: RestoreState = field(default_factory=RestoreState)
    unremembered: tuple[ModelVersion, ...] = ()
    on_disk: Collection[str] = ()
    releases: Collection[str] = ()
    blobs: Collection[tuple[str, str]] = ()
    visited: Collection[str] = ()
    withdrawn: frozenset[str] = frozenset()
    running: frozenset[str] = frozenset()
    stopping: frozenset[str] = frozenset()
    worlds: Mapping[str, World] = field(default_factory=dict)
    unreadable: Mapping[str, Exception] = field(default_factory=dict)

    def reference(self, policy: MergePolicy) -> str:
        """A policy's baseModelRef as the store understands it: a digest, or a base model's name there."""
        named = {base.name: base.spec.artifact_digest for base in self.base_models}
        return named.get(policy.spec.base_model_ref, policy.spec.base_model_ref)

    def base(self, policy: MergePolicy) -> BaseModel | None:
        """The policy's base model; None if the store has none, or several of that name."""
        found = find_bases(self.bases.values(), self.reference(policy))
        return found[0] if len(found) == 1 else None

    @cached_property
    def merged_in(self) -> Mapping[str, tuple[str, ...]]:
        """Names of the Ready versions, by vector."""
        found = defaultdict[str, list[str]](list)
        for version in self.versions:
            if version.status.phase is Phase.READY:
                for name in version.vectors:
                    found[name].append(version.name)
        return {name: tuple(sorted(versions)) for name, versions in found.items()}

    @cached_property
    def lonely(self) -> frozenset[str]:
        """Names of the vectors that are in no version, as they wait for company."""
        waiting = {vector.name for world in self.worlds.values() for vector in world.lonely}
        return frozenset(waiting - self.merged_in.keys())

    @cached_property
    def unsettled(self) -> list[DataVector]:
        """Vectors that wait for a file or a base model, or whose status is not up to date: seldom any."""
        return [
            vector
            for vector in self.vectors
            if vector.name in self.file_sizes
            or vector.status.merged_in != self.merged_in.get(vector.name)
            or vector.spec.base_model_ref not in self.bases
            or is_lonely(vector) is not (vector.name in self.lonely)
            or not is_told(vector)
        ]


def look(store: Store, registry: Registry, jobs: Jobs, inbox: Inbox, before: Snapshot | None = None) -> Snapshot:
    """Reads everything once.

    Args:
        before: an earlier snapshot. Parts that are still true are used again, with their cached views.
    """
    now, before = utc_now(), before or Snapshot()
    running = frozenset(jobs.running())  # first: a job that ends meanwhile wakes the next round
    versions, listed = registry.versions(), registry.vectors()
    withdrawn = in_force(inbox.withdrawn(), listed, versions)
    unrecorded = [vector for vector in listed if vector.granted is (vector.spec.artifact.digest in withdrawn)]
    taken = withdrawn.keys() | {vector.spec.artifact.digest for vector in unrecorded}
    vectors = [taken_back(vector, now) if vector.spec.artifact.digest in taken else vector for vector in listed]
    revoked = {each.name: each for each in revocations(taken, versions, now)}
    by_base, blobs = _by_base(vectors, before.by_base), store.blobs()
    remembered = store.released()
    unremembered = tuple(each for each in versions if each.status.ready_at and each.spec.body not in remembered)
    missing = [vector for vector in vectors if not vector.status.stored_at]
    missing += [each for group in by_base.values() for each in group.newest if _is_lost(each, blobs)]
    seen = Snapshot(
        policies=registry.policies(),
        base_models=registry.all(BaseModelResource),
        vectors=vectors,
        by_base=by_base,
        versions=[revoked.get(version.name, version) for version in versions],
        revoked=list(revoked.values()),
        unrecorded=unrecorded,
        bases={base.digest: base for base in store.bases()},
        file_sizes={vector.name: store.blob_size(vector) for vector in missing},
        released={**remembered, **{each.spec.body: each.added for each in unremembered}},
        hears_until=store.came_back_at() + HEARING,
        unremembered=unremembered,
        restore=RestoreState.read(store),
        on_disk=store.versions(),
        releases=store.releases(),
        blobs=blobs,
        visited=store.visited(),
        withdrawn=frozenset(taken),
        running=running,
        stopping=frozenset(jobs.stopping()),
    )
    sent = {vector.spec.hospital for vector in listed} | {each.hospital for each in withdrawn.values()}
    sent |= GuestBook(store.root).names()
    return _with_worlds(seen, store, jobs, before.worlds, silent=tuple(sorted(store.callers() - sent)))


def _is_lost(vector: DataVector, blobs: Collection[tuple[str, str]]) -> bool:
    """True if a vector's file was stored and not erased, and is gone."""
    expected = vector.status.stored_at and not vector.status.erased_at
    return bool(expected) and vector.file not in blobs


def _by_base(vectors: Collection[DataVector], before: Mapping[str, Vectors]) -> dict[str, Vectors]:
    found = defaultdict[str, list[DataVector]](list)
    for vector in vectors:
        found[vector.spec.base_model_ref].append(vector)
    groups = {base: Vectors(group) for base, group in found.items()}
    return {base: before[base] if before.get(base) == group else group for base, group in groups.items()}


def _with_worlds(
    seen: Snapshot, store: Store, jobs: Jobs, before: Mapping[str, World], *, silent: tuple[str, ...]
) -> Snapshot:
    """Adds the world of each policy. An error over one policy does not stop the others."""
    failures, troubles = jobs.failures(), jobs.troubles()
    worlds, unreadable = dict[str, World](), dict[str, Exception]()
    for policy in seen.policies:
        try:
            world = replace(_observe(policy, seen, store, failures, troubles), silent=silent)
        except Exception as error:
            unreadable[policy.name] = error
        else:
            known = before.get(policy.name)
            worlds[policy.name] = known if known == world else world
    return replace(seen, worlds=worlds, unreadable=unreadable)


def _observe(
    policy: MergePolicy,
    seen: Snapshot,
    store: Store,
    failures: Mapping[str, Failure],
    troubles: Mapping[str, tuple[str, str]],
) -> World:
    """The world of a policy: its part of the snapshot, and the files that jobs and hospitals left for its versions."""
    base, versions = seen.base(policy), [each for each in seen.versions if each.spec.policy_ref == policy.name]
    ready = [version for version in versions if version.status.phase is Phase.READY]
    pending = [version for version in versions if version.status.phase is Phase.PENDING]
    reports = {version.name: store.report(version.name) for version in pending}
    reported = {name: report for name, report in reports.items() if report is not None}
    names, bodies = [version.name for version in ready], {version.spec.body for version in (*ready, *pending)}
    tried = {name: store.trials(name).items() for name in names} if policy.spec.gate else {}
    return World(
        policy=policy,
        base=base,
        vectors=seen.by_base.get(base.digest, ()) if base else (),
        versions=tuple(versions),
        released=seen.released,
        hears_until=seen.hears_until,
        beside=tuple(
            each
            for each in seen.versions
            if each.status.phase is Phase.PENDING
            and base
            and each.spec.base_model_ref == base.digest
            and each.spec.policy_ref < policy.name
        ),
        reports=reported,
        visits={body: store.visits(body) for body in bodies},
        guests={body: GuestBook(store.root).guests(body, seen.withdrawn) for body in bodies},
        # Evaluations beside a release of datavector-release/2 are of other models. Its merged weights are elsewhere.
        evaluations={name: store.evaluators(name) for name in names if store.weights(name).is_file()},
        alarming=frozenset(name for name in (*names, *reported) if has_thresholds(store.release(name))),
        trials={name: {hospital: each.counts for hospital, each in found} for name, found in tried.items()},
        running=seen.running,
        failures={name: failures[name] for name in reports if name in failures},
        troubles={name: troubles[name] for name in reports if name in troubles},
        bases=tuple(sorted(object_name(each.name) for each in seen.bases.values())),
        refused=_refusal(policy),
        full=base is not None and not store.has_room(_room_needed(base)),
    )


def _room_needed(base: BaseModel) -> int:
    """The bytes for another vector and its version: the merged weights, and a release with the whole network."""
    return 2 * base.vector_layout.size + base.layout.size


def _refusal(policy: MergePolicy) -> str:
    try:
        policy.spec.check()
    except ConfigError as error:
        return str(error)
    return ""
