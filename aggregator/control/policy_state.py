"""The facts that decide about one policy: the vectors that count, the version that they make, and when it is due."""

from __future__ import annotations

import hashlib
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from datetime import datetime
from functools import cached_property
from typing import Any

from aggregator.control.anonymity_cohorts import Company, given_away, in_company, is_harmless
from aggregator.control.generations import Generations
from aggregator.control.job_runner import Failure
from aggregator.control.release_gate import Tried
from aggregator.control.revocation import revocations, taken_back
from aggregator.resources.common import LONG_AGO, Metadata
from aggregator.resources.policy import MergePolicy
from aggregator.resources.vector import DataVector
from aggregator.resources.version import (
    ModelVersion,
    Phase,
    VersionSpec,
    Visit,
    newest_ready,
    newest_served,
)
from datavector.artifacts.base_model import BaseModel, Recipe
from datavector.merge import find
from datavector.utils.fs import canonical_json

MANY = 40  # hospitals
FEWEST_VISITS = 2  # hospitals whose sums make a last layer: never one alone


class Vectors(tuple[DataVector, ...]):
    """The vectors of one base model, with cached views of them, which all policies and rounds share."""

    @classmethod
    def of(cls, vectors: Iterable[DataVector]) -> Vectors:
        return vectors if isinstance(vectors, cls) else cls(vectors)

    @cached_property
    def newest(self) -> tuple[DataVector, ...]:
        """The newest vector of each `place`.

        A vector counts once its file is here and fits, or when it is withdrawn.
        """
        counting = (vector for vector in self if not vector.granted or vector.status.stored_at)
        return tuple({vector.place: vector for vector in sorted(counting, key=_seniority)}.values())

    @cached_property
    def eligible(self) -> tuple[DataVector, ...]:
        """The newest vector of each `place`, if it may be merged; sorted by digest.

        A hospital whose newest vector is withdrawn, erased or quarantined is out: no older one takes its place.
        """
        return _by_digest(each for each in self.newest if each.usable)

    @cached_property
    def usable(self) -> tuple[DataVector, ...]:
        """All vectors that can be merged, replaced ones included."""
        return tuple(each for each in self if each.usable)

    @cached_property
    def quarantined(self) -> tuple[DataVector, ...]:
        """The newest vectors of their hospitals that wait for a person."""
        return tuple(vector for vector in self.newest if vector.granted and vector.quarantine)

    @cached_property
    def unwanted(self) -> tuple[DataVector, ...]:
        """The vectors with a file that were withdrawn, or replaced by a newer one."""
        newest = {vector.name for vector in self.newest}
        return tuple(
            vector
            for vector in self
            if not vector.status.erased_at
            and (not vector.granted or (vector.status.stored_at and vector.name not in newest))
        )

    @cached_property
    def going_on(self) -> tuple[DataVector, ...]:
        """The vectors that were trained from a merged network."""
        return tuple(vector for vector in self if vector.spec.start)

    @cached_property
    def oldest_first(self) -> tuple[DataVector, ...]:
        """The vectors with consent, each hospital's in the order in which they replaced each other."""
        return tuple(sorted((vector for vector in self if vector.granted), key=_seniority))


@dataclass(frozen=True)
class World:
    """Everything that decides about one policy.

    Attributes:
        base: the policy's base model, or None while the store lacks it.
        vectors: those of its base model.
        versions: its own.
        released: what each network that anybody could ever fetch has added, by its `body`.
        hears_until: nothing is made before: see `Store.note_return`.
        beside: Pending versions of other policies with this base model that come first: those earlier by name.
        reports: the reports of finished jobs, by version.
        visits: the visits of hospitals, by the `body` for which they left sums, and by hospital.
        guests: those of guests, likewise, without what was withdrawn.
        evaluations: the hospitals that have evaluated a Ready version, by version.
        alarming: the versions whose release has thresholds for any class, so that clients can raise an alarm.
        trials: the counts of Ready versions, if the policy has a gate.
        running: versions with a running job.
        failures: the failures of Pending versions' jobs, by version.
        troubles: the troubles of Pending versions' running jobs, as `Jobs.troubles` has them.
        silent: hospitals that have called, and never sent a vector.
        bases: the names of the store's base models.
        refused: the reason why the policy cannot be carried out as it is written, as a sentence; empty if it can.
        full: true if the store has no room for another vector.
    """

    policy: MergePolicy
    base: BaseModel | None
    vectors: tuple[DataVector, ...] = ()
    versions: tuple[ModelVersion, ...] = ()
    released: Mapping[str, Company] = field(default_factory=dict)
    hears_until: datetime = LONG_AGO
    beside: tuple[ModelVersion, ...] = ()
    reports: Mapping[str, Mapping[str, Any]] = field(default_factory=dict)
    visits: Mapping[str, Mapping[str, Visit]] = field(default_factory=dict)
    guests: Mapping[str, Mapping[str, Visit]] = field(default_factory=dict)
    evaluations: Mapping[str, frozenset[str]] = field(default_factory=dict)
    alarming: frozenset[str] = frozenset()
    trials: Mapping[str, Tried] = field(default_factory=dict)
    running: frozenset[str] = frozenset()
    failures: Mapping[str, Failure] = field(default_factory=dict)
    troubles: Mapping[str, tuple[str, str]] = field(default_factory=dict)
    silent: tuple[str, ...] = ()
    bases: tuple[str, ...] = ()
    refused: str = ""
    full: bool = False

    @cached_property
    def made(self) -> ModelVersion | None:
        """The version that the policy has by the name of the `wanted` one."""
        return {version.name: version for version in self.versions}.get(self.wanted.name)

    @cached_property
    def pending(self) -> tuple[ModelVersion, ...]:
        return tuple(version for version in self.versions if version.status.phase is Phase.PENDING)

    @cached_property
    def ready(self) -> tuple[ModelVersion, ...]:
        return tuple(version for version in self.versions if version.status.phase is Phase.READY)

    @cached_property
    def at_gate(self) -> tuple[ModelVersion, ...]:
        """The Ready versions that are newer than the served one, which are not served yet."""
        since = served.status.ready_at if (served := newest_served(self.ready)) else None
        return tuple(
            each for each in self.ready if not each.served and (not since or (each.status.ready_at or since) > since)
        )

    @cached_property
    def added(self) -> tuple[DataVector, ...]:
        """The vectors that the next version adds to the network that it starts from, sorted by digest.

        None if all that is new for the network waits for company.
        """
        if not self.base:
            return ()
        newest = self.generations.added(self.start)
        names = {vector.name for vector in newest}
        if self.company_size > 1:
            wanted = {each.name: each.spec.hospital for each in sorted(newest, key=lambda each: each.arrived_at)}
            newest_one = newest_ready(self.versions)
            able = (each for each in Vectors.of(self.vectors).usable if newest_one and each.name in newest_one.added)
            latest = {each.name for each in able if self.generations.fits(each, self.start)}
            names = set(in_company(wanted, latest, self._known, self.company_size))
        return _by_digest(vector for vector in Vectors.of(self.vectors).usable if vector.name in names)

    @cached_property
    def generations(self) -> Generations:
        assert self.base  # noqa: S101  there are vectors of it
        return Generations(self.policy, self.base, self.versions, Vectors.of(self.vectors).eligible)

    @cached_property
    def start(self) -> ModelVersion | None:
        """The network that the next version starts from; None for the base model."""
        return self.generations.start if self.base else None

    @cached_property
    def company_size(self) -> int:
        """The `fewest_together` of the policy; 1 for methods that tell of single hospitals anyway."""
        return 1 if self.singles else self.policy.spec.trigger.fewest_together

    @cached_property
    def singles(self) -> str:
        """The end of a sentence that says what each version tells of single hospitals, whatever company they have."""
        method = self.policy.spec.method.resolved(self.base.recipe.method if self.base else Recipe().method)
        return "" if self.refused else find(method["name"]).singles

    @property
    def queue(self) -> tuple[DataVector, ...]:
        """The vectors that the next version is to add, or a later one: some wait for company."""
        return (*self.added, *self._parted)

    @cached_property
    def _parted(self) -> tuple[DataVector, ...]:
        """The newest vectors that are not in the next version, as that would give their hospitals away."""
        if not self.base or self.company_size == 1:
            return ()
        there = {vector.name for vector in self.added}
        return tuple(each for each in self.generations.added(self.start) if each.name not in there)

    @cached_property
    def lonely(self) -> tuple[DataVector, ...]:
        """The new vectors that wait for that of another hospital, which then enters with them."""
        known = {name for added in self.released.values() for name in added}
        return tuple(each for each in self._parted if each.name not in known)

    @cached_property
    def alone(self) -> tuple[str, ...]:
        """The hospitals of these vectors."""
        return tuple(sorted(each.spec.hospital for each in self.lonely))

    @cached_property
    def parted(self) -> tuple[str, ...]:
        """The hospitals that are in no model any more, since one of their company withdrew. They must train anew."""
        waiting = {*self.alone, *self.hospitals}
        return tuple(sorted({each.spec.hospital for each in self._parted} - waiting))

    @cached_property
    def exposed(self) -> tuple[str, ...]:
        """The hospitals that all releases together have given away, for ever."""
        return tuple(sorted(given_away([*self.released.values()])))

    @cached_property
    def supports(self) -> tuple[str, ...]:
        """The hospitals of which each one's withdrawal would leave no model until others have sent new vectors.

        None where there are many: each is tried, and with many others there is a model.
        """
        if self.company_size == 1 or not newest_served(self.versions) or len(self.hospitals) > MANY:
            return ()
        return tuple(name for name in sorted(self.hospitals) if not self._outlives(name))

    def _outlives(self, hospital: str) -> bool:
        """True if there would be a model after the withdrawal of a hospital."""
        vectors = [taken_back(each, LONG_AGO) if each.spec.hospital == hospital else each for each in self.vectors]
        digests = {each.spec.artifact.digest for each in self.vectors if each.spec.hospital == hospital}
        revoked = {each.name: each for each in revocations(digests, self.versions, LONG_AGO)}
        versions = tuple(revoked.get(each.name, each) for each in self.versions)
        left = replace(self, vectors=Vectors(vectors), versions=versions)
        return bool(newest_served(versions)) or len(left.hospitals) >= self.policy.spec.trigger.min_hospitals

    def keeps_company(self, version: ModelVersion) -> bool:
        """True if a version gives nobody away beside what other policies have released since it was begun."""
        return self.company_size == 1 or is_harmless(version.added, self._known)

    @cached_property
    def _known(self) -> list[Company]:
        """All that was released, or is about to be."""
        return [*self.released.values(), *(version.added for version in self.beside)]

    @cached_property
    def hospitals(self) -> frozenset[str]:
        """The hospitals whose vectors are in the next version."""
        there = self.start.hospitals if self.start else ()
        return frozenset((*there, *(vector.spec.hospital for vector in self.added)))

    @cached_property
    def arrivals(self) -> tuple[DataVector, ...]:
        """The added vectors that no version of the policy has."""
        return tuple(vector for vector in self.added if vector.name not in self._merged)

    @cached_property
    def wanted(self) -> ModelVersion:
        """The version that the added vectors and hospitals' sums make. There must be hospitals for one.

        Equal inputs and settings make equal names.
        """
        assert self.base  # noqa: S101  there are vectors of it
        if self.start and not self.added:
            return self._with_sums(self.start)
        method = self.policy.spec.method.resolved(self.base.recipe.method)
        inputs = [_input(vector) for vector in self.added]
        start: dict[str, Any] = {}
        if self.start:
            start = {"start": self.start.name, "generation": self.generations.after(self.start)}
            inputs = sorted([*inputs, *self._held(self.start)], key=lambda each: (each["digest"], each["data_vector"]))
        body = _digest([self.base.digest, method, inputs, *start.values()])
        sums = self._sums(body, self._held_guests(self.start) if self.start else [])
        spec = {
            "policy_ref": self.policy.name,
            "base_model_ref": self.base.digest,
            "method": method,
            "inputs": inputs,
            **start,
            "body": body,
            **sums,
            **({"class_counts": self._class_counts(inputs)} if self.base.classes.is_multilabel else {}),
        }
        return self._version(VersionSpec.model_validate(spec))

    def _with_sums(self, version: ModelVersion) -> ModelVersion:
        """A version as it would be with the sums that hospitals have left since, if its vectors are still there."""
        spec, there = version.spec, {vector.name for vector in Vectors.of(self.vectors).usable}
        if not version.added.keys() <= there:
            return version
        held = [guest.model_dump() for guest in spec.guests if guest.held]
        return self._version(VersionSpec.model_validate({**spec.model_dump(), **self._sums(spec.body, held)}))

    def _version(self, spec: VersionSpec) -> ModelVersion:
        return ModelVersion(metadata=Metadata(name=f"{self.policy.name}-{spec.inputs_hash[:10]}"), spec=spec)

    def _sums(self, body: str, held: Sequence[Mapping[str, Any]]) -> dict[str, Any]:
        """The sums that make the last layer of a network, and the digest of both.

        Args:
            held: the guests in the network that it starts from.
        """
        visits, guests = (
            [{"hospital": hospital, "digest": visit.digest} for hospital, visit in sorted(usable.items())]
            for usable in (self.usable_visits(body), self.usable_guests(body))
        )
        # Without guests as it always was: else versions' names change.
        inputs_hash = _digest([body, *visits, *([{"guests": guests}] if guests else [])])
        return {"visits": visits, "guests": [*guests, *held], "inputs_hash": inputs_hash}

    def _class_counts(self, inputs: Sequence[Mapping[str, Any]]) -> dict[str, tuple[int, ...]]:
        """The training images of each class by hospital, as its newest vector among the inputs was announced."""
        names = {each["data_vector"] for each in inputs}
        vectors = sorted((vector for vector in self.vectors if vector.name in names), key=_seniority)
        return {vector.spec.hospital: vector.spec.class_counts for vector in vectors}

    def _held(self, start: ModelVersion) -> list[dict[str, Any]]:
        """The vectors in the network `start`, and in those from which the added vectors were trained.

        They are inputs, too, so that the version is Revoked if one of them is withdrawn.
        """
        names = {start.name, *(vector.spec.start for vector in self.added)}
        added = {each.name for each in self.added}
        found = {
            entry.data_vector: {**entry.model_dump(), "held": True}
            for version in self.versions
            if version.name in names
            for entry in version.spec.inputs
            if entry.data_vector not in added
        }
        return [*found.values()]

    def _held_guests(self, start: ModelVersion) -> list[dict[str, Any]]:
        """The guests in the same networks, by whom the version is Revoked, too."""
        names = {start.name, *(vector.spec.start for vector in self.added)}
        guests = (guest for version in self.versions if version.name in names for guest in version.spec.guests)
        return [{**guest.model_dump(), "held": True} for guest in {each.digest: each for each in guests}.values()]

    def usable_visits(self, body: str) -> Mapping[str, Visit]:
        """The visits that make a last layer, by hospital; none if fewer than FEWEST_VISITS hospitals came."""
        visits = self.visits.get(body, {})
        return visits if len(visits) >= FEWEST_VISITS else {}

    def usable_guests(self, body: str) -> Mapping[str, Visit]:
        """The guests whose sums count in a last layer, by hospital: none without others' sums."""
        return self.guests.get(body, {}) if self.usable_visits(body) else {}

    @cached_property
    def arrived(self) -> list[datetime]:
        """The times at which the arrivals came, sorted."""
        return sorted(vector.arrived_at for vector in self.arrivals)

    @cached_property
    def arrivals_since(self) -> list[datetime]:
        """The times since when the hospitals of the arrivals have waited, sorted."""
        return sorted(self._waiting_since.get(vector.spec.hospital, vector.arrived_at) for vector in self.arrivals)

    @cached_property
    def hospitals_since(self) -> list[datetime]:
        """The times since when the hospitals of the added vectors have waited, sorted.

        For a hospital with nothing new, the time at which its vector came.
        """
        return sorted(self._waiting_since.get(vector.spec.hospital, vector.arrived_at) for vector in self.added)

    @cached_property
    def _waiting_since(self) -> Mapping[str, datetime]:
        """The time at which the first vector came that is newer than a hospital's merged ones, by hospital.

        So a hospital that keeps sending does not put off the others for longer than maxWaitSeconds.
        """
        since: dict[str, datetime] = {}
        own = {None, *(version.name for version in self.versions)}
        for vector in (each for each in Vectors.of(self.vectors).oldest_first if each.spec.start in own):
            if vector.name in self._merged:
                since.pop(vector.spec.hospital, None)
            else:
                since[vector.spec.hospital] = min(since.get(vector.spec.hospital, vector.arrived_at), vector.arrived_at)
        return since

    @cached_property
    def _merged(self) -> frozenset[str]:
        """Names of the vectors that a version of the policy has."""
        return frozenset(name for version in self.versions for name in version.vectors)


def _input(vector: DataVector) -> dict[str, Any]:
    """The entry of a vector in a version. A generation 0 is left out, as it always was: else versions' names change."""
    spec = vector.spec
    return {
        "data_vector": vector.name,
        "hospital": spec.hospital,
        "digest": spec.artifact.digest,
        "sample_count": spec.sample_count,
        "told_count": sum(spec.class_counts),
        **({"generation": spec.generation} if spec.generation else {}),
    }


def _by_digest(vectors: Iterable[DataVector]) -> tuple[DataVector, ...]:
    return tuple(sorted(vectors, key=lambda vector: (vector.spec.artifact.digest, vector.name)))


def _seniority(vector: DataVector) -> tuple[int, datetime, str]:
    """The sort key of a hospital's vectors. The sequence decides; the rest counts only between equal sequences."""
    return vector.spec.sequence, vector.arrived_at, vector.name


def _digest(content: list[Any]) -> str:
    return hashlib.sha256(canonical_json(content)).hexdigest()
