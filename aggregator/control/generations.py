"""Generations: asynchronous rounds in which hospitals retrain from a merged model.

Vectors of generation 0 are trained from the base model. Once enough hospitals have contributed to a merged model,
hospitals that connect retrain from it, and their vectors belong to the next generation.

A version's *start model* is the newest merged model that a hospital has retrained from, or else the base model. The
version adds each hospital's newest vector, unless the start model already contains it. A hospital that has not
retrained counts as a zero vector, so no hospital gains influence by connecting more often.

After the last generation, a hospital retrains only to complete another hospital's cohort (see `anonymity_cohorts`).
That starts no new generation: such a vector has the generation of the model that it was trained from.
"""

from __future__ import annotations

from collections.abc import Iterable

from aggregator.resources.policy import MergePolicy
from aggregator.resources.vector import DataVector
from aggregator.resources.version import ModelVersion, Phase, newest_ready
from datavector.artifacts.base_model import BaseModel


def last_generation(policy: MergePolicy, base: BaseModel) -> int:
    """Return the number of a policy's last generation.

    It is 0 for base models of which every tensor is trained, such as torchvision's CNNs. They have BatchNorm
    statistics, or change too much, to be retrained from a merged model. In timm's CNNs the statistics are frozen.
    """
    return policy.spec.generations.most if base.trained else 0


class Generations:
    """Decides for one policy which model the next version starts from, and which model a hospital retrains from.

    Args:
        base: The policy's base model.
        versions: Versions of any policy.
        vectors: The newest mergeable vector of each hospital, policy and generation.

    Attributes:
        max_generation: The number of the last generation. With 0, hospitals train from the base model only.
        min_hospitals: How many hospitals must have contributed to a model's latest generation before it is retrained.
        versions: The versions of this policy and base model.
        vectors: The vectors that were trained from the base model or from one of these versions that is not Revoked.
    """

    def __init__(
        self, policy: MergePolicy, base: BaseModel, versions: Iterable[ModelVersion], vectors: Iterable[DataVector]
    ) -> None:
        self.max_generation = last_generation(policy, base)
        self.min_hospitals = policy.spec.generations.min_hospitals or policy.spec.trigger.min_hospitals
        self.versions = [
            version
            for version in versions
            if version.spec.policy_ref == policy.name and version.spec.base_model_ref == base.digest
        ]
        self._unrevoked_names = {version.name for version in self.versions if version.status.phase is not Phase.REVOKED}
        self.vectors = [vector for vector in vectors if self._has_valid_start(vector)]

    def can_retrain_from(self, version: ModelVersion) -> bool:
        """Whether hospitals may train the next generation from a version."""
        return (
            version.status.phase is Phase.READY
            and version.spec.generation < self.max_generation
            and len(version.latest_contributors) >= self.min_hospitals
        )

    def next_generation(self, version: ModelVersion) -> int:
        """Return the generation of the vectors that are trained from a version."""
        generation = version.spec.generation
        return generation + 1 if self.can_retrain_from(version) else generation

    @property
    def start(self) -> ModelVersion | None:
        """The version that vectors are currently added to; None for the base model."""
        starts = {(vector.spec.start, vector.spec.generation) for vector in self.vectors}
        # Versions that a hospital retrained from within the same generation, to complete a cohort.
        candidates = [version for version in self.versions if (version.name, version.spec.generation) in starts]
        generation_start = self._latest_generation_start()
        if generation_start:
            candidates.append(generation_start)
        return newest_ready(candidates)

    def _latest_generation_start(self) -> ModelVersion | None:
        """Return the version that the latest generation builds on, or None if no hospital has retrained."""
        generations = {vector.spec.generation for vector in self.vectors}
        retrained_from = [
            version
            for version in self.versions
            if version.spec.generation + 1 in generations and self.can_retrain_from(version)
        ]
        latest = max((version.spec.generation for version in retrained_from), default=0)
        candidates = {version.name: version for version in retrained_from if version.spec.generation == latest}
        # A generation keeps its start model, even if the previous generation has newer versions by now.
        successor = newest_ready(version for version in self.versions if version.spec.start in candidates)
        if successor and successor.spec.start:
            return candidates[successor.spec.start]
        return newest_ready(candidates.values())

    def vectors_to_add(self, start: ModelVersion | None) -> list[DataVector]:
        """Return each hospital's newest vector that can be added to `start`, unless `start` already contains it."""
        inherited = start.vector_names if start else frozenset[str]()
        candidates = [vector for vector in self.vectors if vector.spec.generation <= _max_addable_generation(start)]
        candidates.sort(key=lambda vector: vector.spec.sequence)
        newest = {vector.spec.hospital: vector for vector in candidates}
        return [vector for vector in newest.values() if vector.name not in inherited]

    def can_add(self, vector: DataVector, start: ModelVersion | None) -> bool:
        """Whether a vector can be added to `start`, regardless of whether a newer vector has replaced it."""
        if start and vector.name in start.vector_names:
            return False
        return self._has_valid_start(vector) and vector.spec.generation <= _max_addable_generation(start)

    def version_to_retrain_from(self, hospital: str, *, is_needed_for_cohort: bool = False) -> ModelVersion | None:
        """Return the newest version that a hospital should retrain from.

        Returns None if the hospital has no vector of generation 0, or has already retrained since that vector.

        Args:
            is_needed_for_cohort: Whether a cohort needs a new vector from this hospital, even after the last
                generation.
        """
        specs = [vector.spec for vector in self.vectors if vector.spec.hospital == hospital]
        initial_sequence = max((spec.sequence for spec in specs if spec.generation == 0), default=None)
        if initial_sequence is None:
            return None
        trained_generations = {spec.generation for spec in specs if spec.sequence >= initial_sequence}
        newest = newest_ready(self.versions)
        for version in (newest, self.start):
            if version and self.can_retrain_from(version) and version.spec.generation + 1 not in trained_generations:
                return version
        if not is_needed_for_cohort or not self.max_generation or newest is None:
            return None
        if newest.spec.generation == 0 and not self.can_retrain_from(newest):
            return None
        has_retrained_from_newest = any(spec.start == newest.name for spec in specs)
        return None if has_retrained_from_newest else newest

    def _has_valid_start(self, vector: DataVector) -> bool:
        return vector.spec.start is None or vector.spec.start in self._unrevoked_names


def _max_addable_generation(start: ModelVersion | None) -> int:
    return start.spec.generation + 1 if start else 0
