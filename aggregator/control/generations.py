"""Generations: the merged networks from which hospitals train on, and the vectors that are added to them.

Vectors of generation 0 are trained from the base model. A merged network is ripe once enough hospitals have taught it.
Hospitals that come by train on from a ripe network, and their vectors are of the next generation.

A version starts from the newest ripe network from which somebody has trained on, its `start`, or else from the base
model. Each hospital's newest vector is added, unless the network holds it already. A hospital that has not come back
counts with a vector of zero. So no hospital pulls the model to itself by coming more often.

After the last generation, hospitals train on only to keep another one company (see `company`). That is no further
generation: such vectors have the generation of the network from which they were trained.
"""

from __future__ import annotations

from collections.abc import Iterable

from aggregator.resources.policy import MergePolicy
from aggregator.resources.vector import DataVector
from aggregator.resources.version import ModelVersion, Phase, newest_ready
from datavector.artifacts.base_model import BaseModel


def last_generation(policy: MergePolicy, base: BaseModel) -> int:
    """The number of the last generation of a policy.

    It is 0 if every tensor of the base model is trained, as of CNNs: they have BatchNorm statistics, or change too much
    to be trained on.
    """
    return policy.spec.generations.most if base.trained else 0


class Generations:
    """The generations of a policy.

    Args:
        base: the policy's.
        versions: all there are, of whatever policy. So are the vectors.

    Attributes:
        most: the number of the last generation. With 0, hospitals train from the base model only.
        least: the number of hospitals that must have taught a network before it is ripe.
        versions: those of the policy and its base model.
        standing: names of those that are not Revoked.
        vectors: the newest of each hospital and generation, if it may be merged. None has a start that is Revoked, or
            another policy's.
    """

    def __init__(
        self, policy: MergePolicy, base: BaseModel, versions: Iterable[ModelVersion], vectors: Iterable[DataVector]
    ) -> None:
        spec, own = policy.spec, (policy.name, base.digest)
        self.most = last_generation(policy, base)
        self.least = spec.generations.min_hospitals or spec.trigger.min_hospitals
        self.versions = [each for each in versions if (each.spec.policy_ref, each.spec.base_model_ref) == own]
        self.standing = {each.name for each in self.versions if each.status.phase is not Phase.REVOKED}
        self.vectors = [each for each in vectors if each.spec.start is None or each.spec.start in self.standing]

    def is_ripe(self, version: ModelVersion) -> bool:
        """True if hospitals may train on from a version."""
        in_time = version.status.phase is Phase.READY and version.spec.generation < self.most
        return in_time and len(version.taught_by) >= self.least

    def after(self, network: ModelVersion) -> int:
        """The generation of the vectors that are trained from a network."""
        return network.spec.generation + self.is_ripe(network)

    @property
    def start(self) -> ModelVersion | None:
        """The network to which vectors are added now; None for the base model."""
        starts = {(each.spec.start, each.spec.generation) for each in self.vectors}
        for_company = (each for each in self.versions if (each.name, each.spec.generation) in starts)
        return newest_ready([*for_company, *filter(None, [self._begun])])

    @property
    def _begun(self) -> ModelVersion | None:
        """The network from which the newest generation has begun; None if nobody has trained on."""
        taught = {vector.spec.generation for vector in self.vectors}
        ripe = [each for each in self.versions if each.spec.generation + 1 in taught and self.is_ripe(each)]
        newest = max((each.spec.generation for each in ripe), default=0)
        able = {each.name: each for each in ripe if each.spec.generation == newest}
        # The generation goes on from where it began, though there may be newer networks of the one before.
        begun = newest_ready(each for each in self.versions if each.spec.start in able)
        return able[begun.spec.start] if begun and begun.spec.start else newest_ready(able.values())

    def added(self, start: ModelVersion | None) -> list[DataVector]:
        """The vectors that are added to a network: the newest one of each hospital, unless the network holds it."""
        held, generation = (start.vectors, start.spec.generation) if start else (frozenset[str](), -1)
        able = (vector for vector in self.vectors if vector.spec.generation <= generation + 1)
        newest = {each.spec.hospital: each for each in sorted(able, key=lambda each: each.spec.sequence)}
        return [vector for vector in newest.values() if vector.name not in held]

    def fits(self, vector: DataVector, start: ModelVersion | None) -> bool:
        """True if a vector, which may be replaced, can be added to a network."""
        held, generation = (start.vectors, start.spec.generation) if start else (frozenset[str](), -1)
        own = vector.spec.start is None or vector.spec.start in self.standing
        return own and vector.spec.generation <= generation + 1 and vector.name not in held

    def to_teach(self, hospital: str, *, needed: bool = False) -> ModelVersion | None:
        """The newest network from which a hospital may train on, and has not since its vector of generation 0.

        None if there is no such network, or if the hospital has no vector of generation 0.

        Args:
            needed: true if the hospital's vector is needed, also after the last generation.
        """
        own = [vector.spec for vector in self.vectors if vector.spec.hospital == hospital]
        first = max((spec.sequence for spec in own if spec.generation == 0), default=None)
        if first is None:
            return None
        taught = {spec.generation for spec in own if spec.sequence >= first}
        for network in (newest_ready(self.versions), self.start):
            if network and self.is_ripe(network) and network.spec.generation + 1 not in taught:
                return network
        newest = newest_ready(self.versions) if needed and self.most else None
        able = newest and (newest.spec.generation or self.is_ripe(newest))
        return newest if able and newest and all(spec.start != newest.name for spec in own) else None
