"""The slot table, which says which vectors make up a policy's model.

The table has one *slot* for each hospital and generation (training round). Each slot holds one vector.

    model[g] = model[g - 1] + merge(the vectors of generation g)        model[-1] = the base model

A hospital's newer vector replaces the older vector in its slot. For anonymity, that happens only together with new
vectors of other hospitals (see `anonymity_cohorts`). If there are too few, a hospital is asked for a *top-up*: it
repeats its training on the same data with a new seed, only to supply one more new vector.

When model[g - 1] changes, the vectors of generation g stay in their slots until they are replaced, although they were
trained from the older model. So an absent hospital delays nobody.

The exception is a patient's erasure (see `erasures`). Once the vector without the patient is merged, all vectors that
were retrained from a model with the patient's data leave their slots.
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

# A hospital is asked to retrain if its starting model is out of date: that model lacks at least this share of the
# vectors that are now merged in an earlier training round.
STALE_SHARE = Fraction(1, 5)

VectorsByHospital = Mapping[str, DataVector]


def last_generation(policy: MergePolicy, base: BaseModelFolder) -> int:
    """Return the number of a policy's last generation (training round). 0 means no retraining from a merged model.

    This is normally the policy's setting `generations.most`. It is 0 if `base.trained`, the list of trainable modules,
    is empty. An empty list means that every tensor is trainable, for example in torchvision's CNNs. Such a model is not
    retrained, because it has BatchNorm statistics or changes too much in training. timm's CNNs are retrained, because
    their BatchNorm statistics are frozen.
    """
    return policy.spec.generations.most if base.trained else 0


@dataclass(frozen=True)
class TableRow:
    """The vectors of one generation (training round), grouped by whether they can be merged. The keys are hospitals.

    Attributes:
        number: The generation.
        merged: The vectors that belong in the model now.
        waiting: New vectors that cannot be merged yet. Too few other hospitals have a new vector, so a merge would
            reveal them.
        withheld: Vectors that were released before, but must now be left out, because releasing them again would reveal
            a hospital. That happens when a vector that was released together with them is withdrawn.
        spare: The hospitals with an unused top-up (a training repeated with a new seed, so that enough vectors are new
            for an anonymous merge). The top-up arrived too late to be needed, and counts towards the next merge.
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
    """Chooses the vectors of one policy's model: at most one per hospital and generation (training round).

    Attributes:
        vectors: The vectors of the policy's base model, except those that must wait for the next update (training
            cycle).
        versions: The versions of this policy and base model that are not Revoked, by name.
        history: The vectors that each release of any policy added.
        marks: {name of a replacement vector: sequence number}. To erase a patient, the vector's hospital will withdraw
            all its vectors up to that number. See `erasures`.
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
        """The names of the versions that contain a vector which its hospital will withdraw in order to erase a patient.

        The hospital first uploads a replacement vector. The versions are listed only once that replacement can be
        merged.
        """
        listed = set[str]().union(*listed_by(self._first_row.merged.values(), self.vectors, self.marks).values())
        return frozenset(name for name, version in self.versions.items() if listed and listed & version.vector_names)

    def has_valid_start(self, vector: DataVector) -> bool:
        """Whether a vector was trained from a model that this policy can still build on.

        The base model is always valid. A version is invalid if it belongs to another policy, or is revoked or deleted.
        It is also invalid if it contains a vector that is about to be withdrawn to erase a patient.
        """
        start = vector.spec.start
        return start is None or (start in self.versions and start not in self.listed_versions)

    def in_generation(self, vectors: Iterable[DataVector], number: int) -> list[DataVector]:
        """Return those of `vectors` that belong to generation `number`, and were trained from a valid model."""
        return [vector for vector in vectors if vector.spec.generation == number and self.has_valid_start(vector)]

    def has_news(self, version: ModelVersion) -> bool:
        """Whether the table has a vector to merge that justifies replacing this version.

        The vector must be missing from the version. If it was trained from the base model, that is enough. If it was
        retrained from a merged model, it must also never have been released.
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

        For vectors that were trained from the base model (generation 0), that means both used the same data. For
        retrained vectors, it means that the starting model of `in_use` is still up to date, so training again added
        nothing.
        """
        if vector.spec.generation == 0:
            return self._origin(vector) == self._origin(in_use)
        return in_use.name not in stale_names

    def _select(self, newest: VectorsByHospital, number: int) -> VectorsByHospital:
        """Return the vectors to merge in generation `number`: each hospital's newest, as far as anonymity allows.

        A new vector must wait if too few other hospitals have a new vector too. Meanwhile its hospital keeps the vector
        that it has in the current model, if any.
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
            # A vector should start from a model of the previous generation. Only DataVector 0.15 or older produced
            # vectors that do not.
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
        """Return a key that is equal for two vectors if one only repeats the other's training with a new seed.

        For a retrained vector, the key is (hospital, ID of the backbone that it started from). For a vector that was
        trained from the base model, the key is (hospital, number that identifies its training data).
        """
        spec = vector.spec
        if start := self.versions.get(spec.start or ""):
            return spec.hospital, start.spec.backbone_id
        return spec.hospital, vector.data_sequence


def _by_hospital(vectors: Iterable[DataVector]) -> VectorsByHospital:
    """Return each hospital's newest vector."""
    return {vector.spec.hospital: vector for vector in sorted(vectors, key=replacement_order)}


def _cohort(vectors: VectorsByHospital) -> Cohort:
    """Convert vectors to the form that `select_releasable` takes: {vector name: hospital}, in order of arrival."""
    oldest_first = sorted(vectors.values(), key=lambda vector: (vector.arrived_at, vector.spec.artifact.digest))
    return {vector.name: vector.spec.hospital for vector in oldest_first}
