"""The slot table, with one slot per hospital and generation. The model is a function of this table.

    model[g] = model[g - 1] + merge(the vectors of generation g)        model[-1] = the base model

A newer vector replaces the older one in its slot, as soon as cohorts allow (see `anonymity_cohorts`). A *top-up* is a
replacement that is trained on the same data with a new seed, only to complete another hospital's cohort. A vector that
was trained from an earlier model[g - 1] stays until it is replaced, so an absent hospital delays nobody. The
exception is an erasure: once generation 0 has the marked vector, whatever descends from a listed one leaves its slot.
"""

from __future__ import annotations

from collections.abc import Hashable, Iterable, Mapping, Sequence
from dataclasses import dataclass
from fractions import Fraction
from functools import cached_property

from aggregator.control.planning.anonymity_cohorts import Cohort, select_releasable
from aggregator.control.planning.erasures import listed_by
from aggregator.control.planning.vector_index import VectorIndex, replacement_order
from aggregator.resources.policy import MergePolicy
from aggregator.resources.vector import DataVector
from aggregator.resources.version import ModelVersion, current_vectors
from datavector.artifacts.base_model import BaseModelFolder

STALE_SHARE = Fraction(1, 5)  # a vector is retrained once its parent model lacks this share of a generation's vectors

VectorsByHospital = Mapping[str, DataVector]


def last_generation(policy: MergePolicy, base: BaseModelFolder) -> int:
    """Return the highest generation that a policy allows: its setting `generations.most`, or 0.

    It is 0 if every tensor is trainable, as in torchvision's CNNs; `base.trained`, the list of trainable modules, is
    then empty. Such models are not retrained from a merged model, because they have BatchNorm statistics or change too
    much. This does not apply to timm's CNNs, whose statistics are frozen.
    """
    return policy.spec.generations.most if base.trained else 0


@dataclass(frozen=True)
class TableRow:
    """The slots of one generation.

    Attributes:
        merged: The vectors that are to be in the model.
        waiting: Newer vectors that were never released, and wait for a cohort.
        withheld: Vectors that were released, but would now reveal a hospital, as after a withdrawal from their cohort.
        spare: The hospitals with an unreleased top-up that came too late. It counts towards the next cohort.
        stale: The hospitals whose newest vector was trained from a model that is out of date.
    """

    number: int
    merged: VectorsByHospital
    waiting: VectorsByHospital
    withheld: VectorsByHospital
    spare: frozenset[str]
    stale: frozenset[str]

    @property
    def hospitals(self) -> set[str]:
        """The hospitals whose slot is filled."""
        return {*self.merged, *self.waiting, *self.withheld}


@dataclass(frozen=True)
class SlotTable:
    """The slots of one policy.

    Attributes:
        vectors: All vectors of the policy's base model.
        versions: The versions of this policy and base model that are not Revoked, by name.
        history: The vectors that each release of any policy added.
        marks: The erasure marks, by vector name.
    """

    vectors: VectorIndex
    versions: Mapping[str, ModelVersion]
    history: Sequence[Cohort]
    min_cohort_size: int
    last_generation: int
    marks: Mapping[str, int]

    @cached_property
    def generations(self) -> Sequence[TableRow]:
        """The rows, up to the last generation or to the first that has nothing to merge."""
        rows = [self._first_row]
        while rows[-1].merged and len(rows) <= self.last_generation:
            rows.append(self._generation(rows))
        return rows

    @cached_property
    def released_names(self) -> frozenset[str]:
        return frozenset(name for added in self.history for name in added)

    @cached_property
    def listed_versions(self) -> frozenset[str]:
        """The names of the versions with a listed vector of a hospital whose marked vector is merged."""
        listed = set[str]().union(*listed_by(self._first_row.merged.values(), self.vectors, self.marks).values())
        return frozenset(name for name, version in self.versions.items() if listed and listed & version.vector_names)

    def has_valid_start(self, vector: DataVector) -> bool:
        """False if a vector was retrained for another policy, or from a version that is revoked, listed or deleted."""
        start = vector.spec.start
        return start is None or (start in self.versions and start not in self.listed_versions)

    def in_generation(self, vectors: Iterable[DataVector], number: int) -> list[DataVector]:
        """Filter the vectors that belong in one row."""
        return [vector for vector in vectors if vector.spec.generation == number and self.has_valid_start(vector)]

    def has_news(self, version: ModelVersion) -> bool:
        """Whether the table has a first vector that a version lacks, or a later one that was never released."""
        return any(
            vector.name not in version.vector_names and (not row.number or vector.name not in self.released_names)
            for row in self.generations
            for vector in row.merged.values()
        )

    @cached_property
    def _first_row(self) -> TableRow:
        return self._generation([])

    def _generation(self, earlier: Sequence[TableRow]) -> TableRow:
        number = len(earlier)
        newest = _by_hospital(self.in_generation(self.vectors.eligible, number))
        merged = self._select(newest, number)
        stale = self._stale_names([*merged.values(), *newest.values()], earlier)
        waiting = {}
        withheld = {}
        spare = set()
        for hospital, vector in newest.items():
            in_use = merged.get(hospital)
            is_released = vector.name in self.released_names
            if in_use is vector:
                continue
            if in_use and self._is_top_up(vector, in_use, stale):
                if not is_released:
                    spare.add(hospital)
            elif is_released:
                withheld[hospital] = vector
            else:
                waiting[hospital] = vector
        stale_hospitals = frozenset(name for name, vector in {**merged, **waiting}.items() if vector.name in stale)
        return TableRow(number, merged, waiting, withheld, frozenset(spare), stale_hospitals)

    def _is_top_up(self, vector: DataVector, in_use: DataVector, stale_names: set[str]) -> bool:
        """Whether a vector has nothing that the merged one in its slot lacks."""
        if vector.spec.generation == 0:
            return self._origin(vector) == self._origin(in_use)
        return in_use.name not in stale_names

    def _select(self, newest: VectorsByHospital, number: int) -> VectorsByHospital:
        """Apply the cohort rule to the newest vectors of a generation."""
        if self.min_cohort_size == 1:
            return newest
        current_names = current_vectors(self.versions.values())
        usable = self.in_generation(self.vectors.usable, number)
        current = _by_hospital(vector for vector in usable if vector.name in current_names)
        selected = select_releasable(_cohort(newest), _cohort(current), self.history, self.min_cohort_size)
        return _by_hospital(vector for vector in usable if vector.name in selected)

    def _stale_names(self, vectors: Sequence[DataVector], earlier: Sequence[TableRow]) -> set[str]:
        """Name the vectors whose parent model lacks their hospital's current data, or STALE_SHARE of a generation."""
        stale = set()
        for start_name in {vector.spec.start for vector in vectors if vector.spec.start}:
            start = self.versions[start_name]
            in_start = {entry.data_vector for entry in start.summed_inputs}
            origins = {self._origin(vector) for vector in self.vectors if vector.name in in_start}
            is_too_old = start.spec.generation != len(earlier) - 1  # a top-up of a chain
            missing_hospitals = set()
            for row in earlier:
                missing = {name for name, vector in row.merged.items() if self._origin(vector) not in origins}
                is_too_old |= len(missing) >= STALE_SHARE * len(row.merged)
                missing_hospitals |= missing
            stale |= {
                vector.name
                for vector in vectors
                if vector.spec.start == start_name and (is_too_old or vector.spec.hospital in missing_hospitals)
            }
        return stale

    def _origin(self, vector: DataVector) -> Hashable:
        """Return what a vector has in common with its top-ups, and with no other vector."""
        spec = vector.spec
        if start := self.versions.get(spec.start or ""):
            return spec.hospital, start.spec.backbone_id
        return spec.hospital, vector.data_sequence


def _by_hospital(vectors: Iterable[DataVector]) -> VectorsByHospital:
    """Return each hospital's newest vector."""
    return {vector.spec.hospital: vector for vector in sorted(vectors, key=replacement_order)}


def _cohort(vectors: VectorsByHospital) -> Cohort:
    oldest_first = sorted(vectors.values(), key=lambda vector: (vector.arrived_at, vector.spec.artifact.digest))
    return {vector.name: vector.spec.hospital for vector in oldest_first}
