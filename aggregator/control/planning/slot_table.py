"""Chooses the vectors that make up a policy's model.

The model is built in *generations* (rounds of training). In each, hospitals train from the previous generation's model:

    model[g] = model[g - 1] + merge(the vectors of generation g)        model[-1] = the base model

The *slot table* has one slot for each hospital and generation. A slot holds at most one vector.

- A hospital's new vector replaces the old one in its slot. For anonymity, this waits until other hospitals have new
  vectors too (see `anonymity_cohorts`). If too few do, a hospital is asked for a *top-up*: one more vector, trained on
  the same data with a new seed.
- When model[g - 1] changes, the vectors of generation g stay in their slots until they are replaced. So a hospital that
  is offline and cannot retrain delays nobody.
- To erase a patient, a hospital uploads a vector trained without that patient (see `erasures`). Once that vector can be
  merged, every vector that was trained from a model with the patient's data is removed from its slot.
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

# A hospital must retrain if the merged model that it trained from is out of date. That is so once the model lacks at
# least this share of the vectors now chosen for a generation. Each generation in the model is checked separately.
STALE_SHARE = Fraction(1, 5)

VectorsByHospital = Mapping[str, DataVector]


def last_generation(policy: MergePolicy, base: BaseModelFolder) -> int:
    """Return how many times hospitals retrain from a merged model. Each such round is called a generation.

    This is the policy's `generations.most`, or 0 if the base model is trained in full, as torchvision's CNNs are. Such
    models are unsuited to retraining: their BatchNorm statistics change, or their weights change too much.

    `base.trained` lists the trainable modules. An empty list means that the model is trained in full.
    """
    return policy.spec.generations.most if base.trained else 0


@dataclass(frozen=True)
class TableRow:
    """The vectors of one generation (training round), grouped by whether they can be merged. The keys are hospitals.

    For anonymity, a vector is only merged together with new vectors of other hospitals.

    Attributes:
        number: The generation. Generation 0 is trained from the base model.
        merged: The vectors that belong in the model now.
        waiting: New vectors that cannot be merged yet, because too few other hospitals have a new vector.
        withheld: Vectors that were in a published model, but must now be left out. For example, A and B were merged and
            B is withdrawn. Publishing A without B would reveal B by subtraction.
        spare: The hospitals with an unused top-up: an extra vector, trained on the same data with a new seed. A top-up
            can be merged together with another hospital's next vector, to keep that vector anonymous.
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
        vectors: The vectors of the policy's base model, except those that must wait for the next training cycle.
        versions: The policy's merged models of that base model, by name. Revoked ones are left out.
        history: For each model that any policy has published, the vectors that it added. Used to check anonymity.
        marks: {name of a vector: n}, for each vector that was trained to erase a patient. The vector's hospital will
            withdraw its own older vectors, up to sequence number n. See `erasures`.
    """

    vectors: VectorIndex
    versions: Mapping[str, ModelVersion]
    history: Sequence[Cohort]
    min_cohort_size: int
    last_generation: int
    marks: Mapping[str, int]

    @cached_property
    def generations(self) -> Sequence[TableRow]:
        """One row per generation (training round), up to `last_generation` or the first row with nothing to merge."""
        rows = [self._first_row]
        while rows[-1].merged and len(rows) <= self.last_generation:
            rows.append(self._generation(rows))
        return rows

    @cached_property
    def released_names(self) -> frozenset[str]:
        return frozenset(name for added in self.history for name in added)

    @cached_property
    def listed_versions(self) -> frozenset[str]:
        """The names of the merged models that contain a vector which will soon be withdrawn, to erase a patient.

        Before it withdraws, the hospital uploads a replacement vector that was trained without the patient. A model is
        included here only once that replacement can be merged.
        """
        listed = set[str]().union(*listed_by(self._first_row.merged.values(), self.vectors, self.marks).values())
        return frozenset(name for name, version in self.versions.items() if listed and listed & version.vector_names)

    def has_valid_start(self, vector: DataVector) -> bool:
        """Whether the model from which a vector was trained (`spec.start`) is one that this policy can still build on.

        None means the base model, which is always valid. A merged model must belong to this policy and not be revoked.
        It also must not contain a patient who is being erased (`listed_versions`).
        """
        start = vector.spec.start
        return start is None or (start in self.versions and start not in self.listed_versions)

    def in_generation(self, vectors: Iterable[DataVector], number: int) -> list[DataVector]:
        """Return those of `vectors` that belong to training round `number`, and whose starting model is still valid."""
        return [vector for vector in vectors if vector.spec.generation == number and self.has_valid_start(vector)]

    def has_news(self, version: ModelVersion) -> bool:
        """Whether some vector that is ready to merge is new enough to justify replacing the merged model `version`.

        A vector trained from the base model is new if `version` lacks it. A vector trained from a merged model is new
        only if, in addition, no published model has ever contained it.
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
        """Whether `vector` is a top-up: it adds nothing new to `in_use`, the same hospital's merged vector.

        In generation 0, it is a top-up if both were trained on the same data. In later generations, it is a top-up if
        `in_use` was trained from a model that is still up to date, which means that `in_use` is not in `stale_names`.
        """
        if vector.spec.generation == 0:
            return self._origin(vector) == self._origin(in_use)
        return in_use.name not in stale_names

    def _select(self, newest: VectorsByHospital, number: int) -> VectorsByHospital:
        """Return the vectors to merge in training round `number`: each hospital's newest, as far as anonymity allows.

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
        """Return the names of those `vectors` that were trained from a merged model that is now out of date.

        That model is out of date in either of two cases:

        - It lacks the current data of the vector's own hospital.
        - It lacks at least STALE_SHARE of the vectors that are now merged in one of the `earlier` rows.

        Args:
            earlier: One row for each training round before the round of `vectors`.
        """
        stale = set()
        for start_name in {vector.spec.start for vector in vectors if vector.spec.start}:
            start = self.versions[start_name]
            in_start = {entry.data_vector for entry in start.summed_inputs}
            origins = {self._origin(vector) for vector in self.vectors if vector.name in in_start}
            # `start` should be a model of the previous training round. If it is not, treat it as out of date. Only
            # vectors from DataVector 0.15 or older have such a start.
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
        """Return a key that is equal for vectors whose trainings differ only in the seed.

        For a vector trained from a merged model, the key is (hospital, ID of that model's backbone). For a vector
        trained from the base model, the key is (hospital, number that identifies the training data).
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
