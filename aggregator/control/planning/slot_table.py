"""The slot table, which says which vectors make up a policy's model. It has one *slot* per hospital and generation.

    model[g] = model[g - 1] + merge(the vectors of generation g)        model[-1] = the base model

A hospital's newer vector replaces the older vector in its slot as soon as the cohort rule allows that (see
`anonymity_cohorts`). A *top-up* is a replacement that is trained on the same data with a new seed. Its only purpose is
to complete a cohort for another hospital's vector.

When model[g - 1] changes, the vectors that were retrained from its earlier state stay in their slots until they are
replaced. An absent hospital therefore delays nobody. The exception is an erasure (see `erasures`): once its replacement
vector is merged, all vectors that were retrained from a model with the patient's data leave their slots.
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

# A hospital is asked to retrain if the model that it started from lacks this share of a generation's current vectors.
STALE_SHARE = Fraction(1, 5)

VectorsByHospital = Mapping[str, DataVector]


def last_generation(policy: MergePolicy, base: BaseModelFolder) -> int:
    """Return the highest generation that a policy trains: its setting `generations.most`, or 0 if it cannot retrain.

    A base model in which every tensor is trainable, such as torchvision's CNNs, is never retrained from a merged model,
    because it has BatchNorm statistics or changes too much in training. For such a model, `base.trained` (the list of
    trainable modules) is empty. timm's CNNs are retrained, because their BatchNorm statistics are frozen.
    """
    return policy.spec.generations.most if base.trained else 0


@dataclass(frozen=True)
class TableRow:
    """The slots of one generation. The mappings are by hospital.

    Attributes:
        number: The generation.
        merged: The vectors that belong in the model now.
        waiting: New vectors that cannot be merged yet, because too few other hospitals have a new vector to form a
            cohort with them.
        withheld: Vectors that were released before, but must now be left out because releasing them again would reveal
            a hospital. That happens after a member of their cohort has withdrawn.
        spare: The hospitals whose top-up arrived after its cohort was already complete. Such a top-up is kept, and
            counts towards the next cohort.
        stale: The hospitals that should retrain, because their newest vector started from a model that is out of date.
    """

    number: int
    merged: VectorsByHospital
    waiting: VectorsByHospital
    withheld: VectorsByHospital
    spare: frozenset[str]
    stale: frozenset[str]

    @property
    def hospitals(self) -> set[str]:
        """The hospitals that have a vector in this generation, whether it is merged, waiting or withheld."""
        return {*self.merged, *self.waiting, *self.withheld}


@dataclass(frozen=True)
class SlotTable:
    """The slots of one policy, as one row for each generation.

    Attributes:
        vectors: The vectors of the policy's base model that the current update has admitted.
        versions: The versions of this policy and base model that are not Revoked, by name.
        history: The vectors that each release of any policy added.
        marks: By vector name, the sequence number up to which that vector replaces its hospital's earlier vectors in
            order to erase a patient. See `erasures`.
    """

    vectors: VectorIndex
    versions: Mapping[str, ModelVersion]
    history: Sequence[Cohort]
    min_cohort_size: int
    last_generation: int
    marks: Mapping[str, int]

    @cached_property
    def generations(self) -> Sequence[TableRow]:
        """One row per generation, up to the policy's last generation or the first row with nothing to merge."""
        rows = [self._first_row]
        while rows[-1].merged and len(rows) <= self.last_generation:
            rows.append(self._generation(rows))
        return rows

    @cached_property
    def released_names(self) -> frozenset[str]:
        return frozenset(name for added in self.history for name in added)

    @cached_property
    def listed_versions(self) -> frozenset[str]:
        """The names of the versions that an open erasure makes obsolete, because they contain a vector to be withdrawn.

        An erasure counts here only once its replacement vector can be merged.
        """
        listed = set[str]().union(*listed_by(self._first_row.merged.values(), self.vectors, self.marks).values())
        return frozenset(name for name, version in self.versions.items() if listed and listed & version.vector_names)

    def has_valid_start(self, vector: DataVector) -> bool:
        """Whether the model from which a vector was trained allows the vector into this table.

        The base model always does. A version does not if it belongs to another policy, is revoked or deleted, or
        contains a vector that an erasure is about to withdraw.
        """
        start = vector.spec.start
        return start is None or (start in self.versions and start not in self.listed_versions)

    def in_generation(self, vectors: Iterable[DataVector], number: int) -> list[DataVector]:
        """Return those of `vectors` that belong to generation `number`, and were trained from a valid model."""
        return [vector for vector in vectors if vector.spec.generation == number and self.has_valid_start(vector)]

    def has_news(self, version: ModelVersion) -> bool:
        """Whether the table has a vector to merge that would be a reason to replace this version.

        Any first vector that the version lacks is a reason. A retrained vector is a reason only if it was never
        released.
        """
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
        """Whether a hospital's newest vector only repeats the training of its merged vector, `in_use`.

        In generation 0, that means both were trained on the same data. In a later generation, it means that `in_use` is
        not stale, so that retraining had nothing to improve.
        """
        if vector.spec.generation == 0:
            return self._origin(vector) == self._origin(in_use)
        return in_use.name not in stale_names

    def _select(self, newest: VectorsByHospital, number: int) -> VectorsByHospital:
        """Return the vectors of one generation to merge: each hospital's newest, as far as the cohort rule allows.

        A hospital whose newest vector lacks a cohort keeps the vector that it has in the current model, if it has one.
        """
        if self.min_cohort_size == 1:
            return newest
        current_names = current_vectors(self.versions.values())
        usable = self.in_generation(self.vectors.usable, number)
        current = _by_hospital(vector for vector in usable if vector.name in current_names)
        selected = select_releasable(_cohort(newest), _cohort(current), self.history, self.min_cohort_size)
        return _by_hospital(vector for vector in usable if vector.name in selected)

    def _stale_names(self, vectors: Sequence[DataVector], earlier: Sequence[TableRow]) -> set[str]:
        """Return the names of the retrained vectors that started from a model that is now out of date.

        A model is out of date for a hospital if it lacks that hospital's own current data. It is out of date for all
        hospitals if it lacks at least STALE_SHARE of the vectors of an earlier generation.

        Args:
            earlier: The rows of the generations before that of `vectors`.
        """
        stale = set()
        for start_name in {vector.spec.start for vector in vectors if vector.spec.start}:
            start = self.versions[start_name]
            in_start = {entry.data_vector for entry in start.summed_inputs}
            origins = {self._origin(vector) for vector in self.vectors if vector.name in in_start}
            # The start should be of the previous generation. That fails only for top-ups from DataVector 0.15 or older.
            is_too_old = start.spec.generation != len(earlier) - 1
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
        """Return a key that is equal for a vector and its top-ups, and different for all other vectors.

        The key is the hospital, together with the backbone that it retrained from or, for a first vector, its data.
        """
        spec = vector.spec
        if start := self.versions.get(spec.start or ""):
            return spec.hospital, start.spec.backbone_id
        return spec.hospital, vector.data_sequence


def _by_hospital(vectors: Iterable[DataVector]) -> VectorsByHospital:
    """Return each hospital's newest vector."""
    return {vector.spec.hospital: vector for vector in sorted(vectors, key=replacement_order)}


def _cohort(vectors: VectorsByHospital) -> Cohort:
    """Convert vectors to the form that the cohort rule takes: {vector name: hospital}, in order of arrival."""
    oldest_first = sorted(vectors.values(), key=lambda vector: (vector.arrived_at, vector.spec.artifact.digest))
    return {vector.name: vector.spec.hospital for vector in oldest_first}
