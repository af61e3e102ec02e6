"""Holds what is known about one merge policy, and derives which vectors to merge and which model version to build.

A policy's model is trained in rounds, called *generations*. In generation 0, hospitals train the base model and upload
their weight changes (*vectors*), which are merged into a model version. In each later generation, they retrain from the
previous generation's version. `slot_table` chooses the vectors to merge.

Do not change the keys of the dicts that this module hashes, or which keys are omitted. The hash is part of a version's
name, so stored versions would no longer be recognised, and would be built again.
"""

from __future__ import annotations

import hashlib
import json
from collections.abc import Collection, Iterable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from datetime import datetime
from functools import cached_property
from typing import Any

import numpy as np

from aggregator.control.job_runner import JobFailure
from aggregator.control.planning.admission import Admission
from aggregator.control.planning.anonymity_cohorts import (
    Cohort,
    estimable_hospitals,
    revealed_hospitals,
    reveals_nothing_new,
)
from aggregator.control.planning.final_head import MIN_HOSPITALS_FOR_HEAD
from aggregator.control.planning.release_gate import ResultsByHospital
from aggregator.control.planning.revocation import mark_withdrawn, revoke_affected
from aggregator.control.planning.slot_table import SlotTable, TableRow, last_generation
from aggregator.control.planning.trainings import TrainingPlan
from aggregator.control.planning.update_start import StartFacts, UpdateStart, why_begin
from aggregator.control.planning.vector_index import VectorIndex, replacement_order, sort_by_digest
from aggregator.resources.common import UNIX_EPOCH, Metadata
from aggregator.resources.policy import MergePolicy
from aggregator.resources.vector import QUARANTINED, DataVector
from aggregator.resources.version import ModelVersion, Phase, StatisticsUpload, VersionSpec, newest_ready, newest_served
from aggregator.store.restore_hold import RestoreHold
from aggregator.store.updates import AdminChoices, AgentStatus, Update
from datavector.artifacts.base_model import BaseModelFolder
from datavector.artifacts.training_recipe import CNN_RECIPE
from datavector.errors import ConfigError
from datavector.labels import MIN_TRAINING_IMAGES, Classes, has_competing_classes
from datavector.merge import get_method
from datavector.utils.fs import canonical_json

# `PolicyState.indispensable_hospitals` simulates each hospital's withdrawal. That is too slow for more hospitals.
MAX_HOSPITALS_TO_SIMULATE = 40

# A model version is named after a hash of its `spec.inputs`. These two input fields are hashed under other names, as
# {field name: hashed name}. Changing a hashed name would rename versions that are already stored.
HASHED_KEYS = {"is_inherited": "held", "reported_count": "told_count"}


@dataclass(frozen=True)
class PolicyState:
    """A snapshot of one merge policy and its resources, from which the planner decides what to do next.

    A *version* is a merged model, and its *release* is the published copy. Mappings by version use the version's name.

    Attributes:
        base: The policy's base model; None while it is missing from the store.
        vectors: All vectors of that base model.
        versions: The policy's versions.
        released: The vectors that each past release of any policy added, as {backbone_id: {vector name: hospital}}.
        replay_grace_until: No version is built before this time. After a long outage, that gives hospitals
            time to resend their withdrawals of consent.
        preceding_versions: Other policies' Pending versions of the same base model. The anonymity check treats them as
            released, because two simultaneous merges could together reveal a hospital's vector. Only policies whose
            names sort before this policy's are included, so that two policies cannot block each other.
        reports: The reports of finished jobs, by version.
        feature_statistics: Hospitals' feature statistics, by backbone_id and hospital.
        guests: The feature statistics of guests (participants that send no vectors), by backbone_id and guest.
            Withdrawn statistics are left out.
        evaluators: The hospitals that have evaluated each Ready version.
        contradictions: {Ready version: {hospital: class indices}} for the classes on which the model does clearly worse
            than chance at that hospital. Such a result suggests wrong labels.
        with_outdated_results: The Ready versions whose `contradictions` have changed since their release was written.
            A release leaves out the suspect results that `contradictions` names, so it must be rewritten.
        versions_with_thresholds: The versions whose release has a decision threshold for at least one class.
        evaluation_results: The evaluation results of each Ready version. They are loaded only if the policy checks a
            model's quality before serving it (`spec.gate`).
        thresholds: The high-sensitivity threshold of each class, for each version in `evaluation_results`.
        running: The versions with a running job.
        failures: The job failures of Pending versions, by version.
        troubles: (reason, message) for each Pending version whose job makes no progress.
        silent_hospitals: Hospitals that have connected but never uploaded anything.
        other_bases: The other base models in the store.
        hold: Whose withdrawals have yet to arrive after a restore.
        without_weights: The Ready versions whose file of merged weights is missing.
        spec_error: Why the policy's spec is invalid; empty if it is valid.
        is_store_full: Whether the store lacks room for another vector and the version built from it.
        update: The saved progress of the policy's latest update (cycle of merging and retraining). It may belong to the
            policy's former base model.
        agents: The status of each hospital's agent, such as when it last connected and which tasks it declines.
        marks: {vector name: sequence number}, for each vector that was trained in order to erase a patient. Its
            hospital will withdraw all its own vectors up to that number. See `erasures`.
    """

    policy: MergePolicy
    base: BaseModelFolder | None
    vectors: tuple[DataVector, ...] = ()
    versions: tuple[ModelVersion, ...] = ()
    released: Mapping[str, Cohort] = field(default_factory=dict)
    replay_grace_until: datetime = UNIX_EPOCH
    preceding_versions: tuple[ModelVersion, ...] = ()
    reports: Mapping[str, Mapping[str, Any]] = field(default_factory=dict)
    feature_statistics: Mapping[str, Mapping[str, StatisticsUpload]] = field(default_factory=dict)
    guests: Mapping[str, Mapping[str, StatisticsUpload]] = field(default_factory=dict)
    evaluators: Mapping[str, frozenset[str]] = field(default_factory=dict)
    contradictions: Mapping[str, Mapping[str, tuple[int, ...]]] = field(default_factory=dict)
    with_outdated_results: frozenset[str] = frozenset()
    versions_with_thresholds: frozenset[str] = frozenset()
    evaluation_results: Mapping[str, ResultsByHospital] = field(default_factory=dict)
    thresholds: Mapping[str, Mapping[str, float]] = field(default_factory=dict)
    running: frozenset[str] = frozenset()
    failures: Mapping[str, JobFailure] = field(default_factory=dict)
    troubles: Mapping[str, tuple[str, str]] = field(default_factory=dict)
    silent_hospitals: tuple[str, ...] = ()
    other_bases: tuple[BaseModelFolder, ...] = ()
    hold: RestoreHold = field(default_factory=RestoreHold)
    without_weights: frozenset[str] = frozenset()
    spec_error: str = ""
    is_store_full: bool = False
    update: Update | None = None
    agents: Mapping[str, AgentStatus] = field(default_factory=dict)
    marks: Mapping[str, int] = field(default_factory=dict)

    @classmethod
    def from_resources(
        cls,
        policy: MergePolicy,
        base: BaseModelFolder | None,
        vectors: Iterable[DataVector],
        versions: Collection[ModelVersion],
        released: Mapping[str, Cohort],
    ) -> PolicyState:
        """Build a partial state from the policy, vector and version objects, without reading files or job results.

        That is enough to work out which vectors to merge. Fields such as `reports` and `feature_statistics` keep their
        defaults, and the caller fills in those that it needs.

        Args:
            vectors: The vectors of the base model `base`, and no others.
            versions: The model versions of all policies.
        """
        try:
            policy.spec.check()
            spec_error = ""
        except ConfigError as error:
            spec_error = str(error)
        preceding_versions = tuple(
            version
            for version in versions
            if version.status.phase is Phase.PENDING
            and base
            and version.spec.base_model_ref == base.digest
            and version.spec.policy_ref < policy.name
        )
        return cls(
            policy=policy,
            base=base,
            vectors=VectorIndex.wrap(vectors),
            versions=tuple(version for version in versions if version.spec.policy_ref == policy.name),
            released=released,
            preceding_versions=preceding_versions,
            spec_error=spec_error,
        )

    @property
    def bases(self) -> dict[str, BaseModelFolder]:
        """All base models in the store, by digest."""
        return {base.digest: base for base in (*self.other_bases, self.base) if base}

    # --- Model versions that already exist

    @cached_property
    def existing_version(self) -> ModelVersion | None:
        """The existing ModelVersion that has the name of `desired_version`, in any phase; None if there is none yet."""
        return {version.name: version for version in self.versions}.get(self.desired_version.name)

    @cached_property
    def pending(self) -> tuple[ModelVersion, ...]:
        return tuple(version for version in self.versions if version.status.phase is Phase.PENDING)

    @cached_property
    def ready(self) -> tuple[ModelVersion, ...]:
        return tuple(version for version in self.versions if version.status.phase is Phase.READY)

    @property
    def revoked_names(self) -> frozenset[str]:
        return frozenset(version.name for version in self.versions if version.status.phase is Phase.REVOKED)

    @property
    def _replaced_names(self) -> set[str]:
        """The names of the model versions that became Ready earlier than the version that clients get now.

        Clients no longer get these versions, so revoking one of them is no reason to build a new model.
        """
        served = newest_served(self.ready)
        served_ready_at = (served.status.ready_at if served else None) or UNIX_EPOCH
        ready_times = {version.name: version.status.ready_at for version in self.versions}
        return {name for name, ready_at in ready_times.items() if ready_at and ready_at < served_ready_at}

    @cached_property
    def held_at_gate(self) -> tuple[ModelVersion, ...]:
        """The Ready model versions that are newer than the one that clients get, but are held back from clients.

        The module `release_gate` decides which versions to hold back.
        """
        held = [version for version in self.ready if not version.is_served]
        served = newest_served(self.ready)
        served_ready_at = served.status.ready_at if served else None
        if served_ready_at is None:
            return tuple(held)
        return tuple(version for version in held if (version.status.ready_at or UNIX_EPOCH) > served_ready_at)

    # --- Which uploads go into the next merged model

    @cached_property
    def admission(self) -> Admission:
        base = self.base.digest if self.base else None
        of_base = (version for version in self.versions if version.spec.base_model_ref == base)
        versions = {version.name: version for version in of_base if version.status.phase is not Phase.REVOKED}
        update = self.update if self.update and self.update.base == base else None
        vectors = VectorIndex.wrap(self.vectors if self.base else ())
        return Admission(self.policy, update, self.agents, vectors, versions, self.marks)

    @cached_property
    def hospitals_awaiting_update(self) -> set[str]:
        """The hospitals with an upload that came too late for the current update (cycle of merging and retraining).

        The upload waits for the next update. It is either a vector, or feature statistics that were computed with the
        backbone of the newest Ready model.
        """
        admission = self.admission
        newest = newest_ready(admission.versions.values())
        feature_statistics = self.feature_statistics.get(newest.spec.backbone_id, {}) if newest else {}
        late = {name for name, upload in feature_statistics.items() if not admission.admits_statistics(upload.digest)}
        return admission.with_new_data | admission.with_late_vector | late

    @cached_property
    def next_start(self) -> UpdateStart:
        facts = StartFacts(
            revoked=self.revoked_names - self._replaced_names,
            failed=frozenset(version.name for version in self.versions if version.status.phase is Phase.FAILED),
            lost=self.lost_inputs,
            choices=self.admin_choices,
            first_backbone=self.collected_backbone,
            has_deferred_work=bool(self.hospitals_awaiting_update),
            had_other_base=self.update is not self.admission.update,
        )
        return why_begin(self.admission, facts)

    @cached_property
    def admin_choices(self) -> AdminChoices:
        spec = self.policy.spec
        minimums = (self.min_cohort_size, spec.trigger.min_hospitals, spec.generations.min_hospitals)
        accepted = (vector for vector in self.admission.vectors.usable if vector.spec.accepted)
        return AdminChoices(
            settings=json.dumps([self.method, self.table.last_generation, *minimums], sort_keys=True),
            accepted=frozenset(vector.name for vector in accepted if vector.condition(QUARANTINED).reason),
        )

    @cached_property
    def lost_inputs(self) -> frozenset[str]:
        """The parts of the policy's model that have become unavailable, so that the model must be rebuilt.

        The set holds two kinds of string:

        - the name of each vector in the current model whose file is lost, or which is now quarantined;
        - the ID of each published backbone that is being rebuilt, because no Ready model version has it any more.
        """
        model = self.admission.current_model
        lost = {entry.data_vector for entry in model.summed_inputs} if model else set()
        lost -= {vector.name for vector in self.vectors if vector.status.erased_at or vector.is_usable}
        rebuilt = {version.spec.backbone_id for version in self.pending} & self.released.keys()
        return frozenset(lost | (rebuilt - {version.spec.backbone_id for version in self.ready}))

    @cached_property
    def table(self) -> SlotTable:
        return SlotTable(
            self.admission.admitted,
            self.admission.versions,
            self._release_history,
            self.min_cohort_size,
            last_generation(self.policy, self.base) if self.base else 0,
            self.marks,
        )

    @cached_property
    def awaited_after_restore(self) -> frozenset[str]:
        """The hospitals for which a Ready version is withheld, or the next one will be."""
        usable = (vector.spec for vector in self.vectors if vector.is_usable)
        senders = frozenset(spec.hospital for spec in usable if self.hold.awaits(spec.hospital, spec.base_model_ref))
        return senders.union(*map(self.hold.awaited, self.ready))

    @cached_property
    def training_plan(self) -> TrainingPlan:
        return TrainingPlan(self.policy, self.table, self.built, self.admission, self.next_start)

    @cached_property
    def _rows(self) -> list[TableRow]:
        """One row per generation (round of training), skipping the generations that have no vector to merge."""
        return [row for row in self.table.generations if row.merged]

    @cached_property
    def first_backbone(self) -> str:
        """The ID of the backbone that the first round of training yields: the base model plus that round's vectors.

        Empty if that round has no vector to merge.
        """
        return self._merge_version(None, self._rows[0].merged.values()).spec.backbone_id if self._rows else ""

    @property
    def collected_backbone(self) -> str:
        """The ID of the backbone that the first round of training yields, or "" while that round is incomplete.

        The round is incomplete while some hospital's newest vector is left out to protect anonymity (`waiting` or
        `withheld`).
        """
        row = self.table.generations[0]
        return "" if row.waiting or row.withheld else self.first_backbone

    @cached_property
    def built(self) -> tuple[ModelVersion, ...]:
        """The Ready model version of each generation (round of training) that is already merged, from generation 0 on.

        A generation counts as merged if a Ready version adds exactly the vectors that `table` now chooses for it, uses
        the policy's merge method, and is built on the previous entry. The tuple stops before the first generation that
        is not merged. If the last merged generation has several such versions, the newest is used.
        """
        matches = [version for version in self.ready if version.spec.backbone_id == self.first_backbone]
        for row in self._rows[1:]:
            added = {vector.name: hospital for hospital, vector in row.merged.items()}
            starts = {version.name for version in matches}
            successors = [
                version
                for version in self.ready
                if version.spec.start in starts and version.added_vectors == added and self._has_method(version)
            ]
            if not successors:
                break
            matches = successors
        built: list[ModelVersion] = []
        last = newest_ready(matches)
        while last:
            built.insert(0, last)
            last = self.table.versions.get(last.spec.start or "")
        return tuple(built)

    def is_only_start_model(self, version: ModelVersion) -> bool:
        """Whether `version` is only a starting point for hospitals' retraining, and should not be served to clients.

        That is so if both of these hold:

        - Another Ready version has had more generations (rounds of training), so `version` would be a step back.
        - A further generation will be trained on top of `version`.
        """
        highest = max((other.spec.generation for other in self.ready if other.name in self.table.versions), default=0)
        generation = version.spec.generation
        return generation < highest and (generation < len(self._rows) - 1 or self._will_refill(generation + 1))

    def _will_refill(self, generation: int) -> bool:
        """Whether training round `generation` will be redone, after its vectors were dropped to erase a patient.

        It will be if at least `min_cohort_size` hospitals, enough for an anonymous merge, do not decline that round.
        The result is False if no erasure is under way (`listed_versions` is empty), or if the policy has no such round.
        """
        if not self.table.listed_versions or generation > self.table.last_generation:
            return False
        willing = [name for name in self._rows[0].merged if not self.training_plan.decline_cause(name, generation)]
        return len(willing) >= self.min_cohort_size

    @cached_property
    def version_to_evaluate(self) -> ModelVersion | None:
        """The model version that hospitals are asked to evaluate: the newest Ready one.

        None if there is no Ready version, or if the newest is only a starting point for retraining and is not served.
        """
        newest = newest_ready(self.versions)
        return None if newest and not newest.is_served and self.is_only_start_model(newest) else newest

    @cached_property
    def _newest_allowed(self) -> ModelVersion | None:
        """The newest Ready model version, or None if the policy's current settings no longer allow that version.

        They allow it if it uses the policy's merge method, and has no more rounds of training than the policy permits.
        """
        newest = newest_ready(self.table.versions.values())
        is_allowed = newest and self._has_method(newest) and newest.spec.generation <= self.table.last_generation
        return newest if is_allowed else None

    @cached_property
    def _kept_version(self) -> ModelVersion | None:
        """The newest Ready model version, if the policy should keep it instead of merging again; otherwise None.

        It is kept in either of these cases:

        - `_would_lose_hospital`: a new merge would have to leave out one of its hospitals, for anonymity.
        - `is_ahead`: a new merge would have fewer rounds of training, and no new vector. A withdrawal can cause this.
        """
        newest = self._newest_allowed
        if newest is None or self._would_lose_hospital(newest):
            return newest
        is_ahead = 0 < len(self._rows) == len(self.built) <= newest.spec.generation
        return newest if is_ahead and not self.table.has_news(newest) else None

    def _would_lose_hospital(self, version: ModelVersion) -> bool:
        """Whether a new merge would have to leave out a hospital that `version` contains, to protect anonymity.

        Only the first round of training is checked.

        The hospitals in `left_later` do not count. `version` has an outdated vector of theirs, and their newer vector
        was published but cannot be merged again, for example because another hospital has withdrawn. Counting them
        would keep `version` in place until they retrain, however long they are offline.
        """
        first = self.table.generations[0]
        left_later = {name for name, vector in first.withheld.items() if vector.name not in version.vector_names}
        left_out = first.hospitals - first.merged.keys() - left_later
        return any(entry.hospital in left_out for entry in version.summed_inputs)

    @cached_property
    def _desired_generation(self) -> TableRow | None:
        """The generation (round of training) to merge next, or the last one if all are merged.

        None if there are no vectors to merge, or if the policy keeps its newest model as it is (`_kept_version`).
        """
        if self._kept_version or not self._rows:
            return None
        return self._rows[min(len(self.built), len(self._rows) - 1)]

    @cached_property
    def start(self) -> ModelVersion | None:
        """The existing model version on top of which the next one is built; None means the base model."""
        row = self._desired_generation
        return self.built[row.number - 1] if row and row.number else self._kept_version

    @cached_property
    def vectors_to_add(self) -> tuple[DataVector, ...]:
        """The vectors that the next merge adds to `start` (or to the base model), sorted by digest; may be empty."""
        return sort_by_digest(self._desired_generation.merged.values()) if self._desired_generation else ()

    @cached_property
    def hospitals(self) -> frozenset[str]:
        """The hospitals that contribute to the next model: those in `start`, and those with a vector to add to it."""
        inherited = self.start.hospitals if self.start else ()
        return frozenset((*inherited, *(vector.spec.hospital for vector in self.vectors_to_add)))

    @property
    def queue(self) -> tuple[DataVector, ...]:
        """The vectors for the next merge, plus those held back because merging them would break anonymity."""
        return (*self.vectors_to_add, *self.vectors_awaiting_cohort, *self.training_plan.withheld_vectors)

    def usable_statistics(self, backbone_id: str) -> Mapping[str, StatisticsUpload]:
        """Return the feature statistics on which a backbone's classification head may be fitted, by hospital.

        Uploads that came too late for the current update (cycle of merging and retraining) are left out. The result is
        {} if fewer than MIN_HOSPITALS_FOR_HEAD hospitals remain.
        """
        admits = self.admission.admits_statistics
        feature_statistics = {
            name: upload
            for name, upload in self.feature_statistics.get(backbone_id, {}).items()
            if admits(upload.digest)
        }
        return feature_statistics if len(feature_statistics) >= MIN_HOSPITALS_FOR_HEAD else {}

    def usable_guests(self, backbone_id: str) -> Mapping[str, StatisticsUpload]:
        """Return the guests' feature statistics on which a backbone's classification head may be fitted, by guest.

        A guest is a participant that sends only noisy, differentially private statistics. A head is never fitted on
        those alone, so the result is {} until hospitals' statistics are usable too.
        """
        return self.guests.get(backbone_id, {}) if self.usable_statistics(backbone_id) else {}

    # --- Anonymity: nobody should be able to compute one hospital's vector by comparing published models

    @cached_property
    def min_cohort_size(self) -> int:
        """The minimum number of hospitals whose new vectors must be merged together, so that none can be singled out.

        This is the policy's setting, or 1 if the merge method exposes individual vectors anyway.
        """
        return 1 if self.method_exposure else self.policy.spec.trigger.min_cohort_size

    @cached_property
    def method_exposure(self) -> str:
        """A warning of how the merge method (such as Krum) reveals individual hospitals' vectors; "" if it does not.

        The text is a sentence fragment that follows the words "each version".
        """
        return "" if self.spec_error else get_method(self.method["name"]).exposure

    @cached_property
    def vectors_awaiting_cohort(self) -> tuple[DataVector, ...]:
        """The new vectors that cannot be merged anonymously until more hospitals have sent a new vector."""
        return tuple(vector for row in self.training_plan.rows for vector in row.waiting.values())

    @cached_property
    def hospitals_awaiting_cohort(self) -> tuple[str, ...]:
        return tuple(sorted({vector.spec.hospital for vector in self.vectors_awaiting_cohort}))

    @cached_property
    def hospitals_to_retrain(self) -> tuple[str, ...]:
        """The hospitals that must train a new vector, because publishing their old one again would break anonymity.

        For example, a published model contained the vectors of A and B, and B has since withdrawn. A new model with
        only A's old vector would reveal B's vector as the difference between the two models.
        """
        return tuple(sorted({vector.spec.hospital for vector in self.training_plan.withheld_vectors}))

    @cached_property
    def revealed(self) -> tuple[str, ...]:
        """The hospitals whose vector can be computed from the models published so far.

        Revoked models count too, because somebody may have kept a copy.
        """
        return tuple(sorted(revealed_hospitals([*self.released.values()])))

    @cached_property
    def estimable(self) -> tuple[str, ...]:
        """The hospitals whose vector can be closely approximated from published models, but not computed exactly."""
        return tuple(sorted(estimable_hospitals([*self.released.values()]).difference(self.revealed)))

    @cached_property
    def indispensable_hospitals(self) -> tuple[str, ...]:
        """The hospitals whose withdrawal would leave the policy without a model until others upload new vectors.

        Each hospital's withdrawal is simulated, which is slow. With more than MAX_HOSPITALS_TO_SIMULATE hospitals, the
        result is simply empty: so large a consortium keeps a model after any single withdrawal.
        """
        if self.min_cohort_size == 1 or not newest_served(self.versions):
            return ()
        if len(self.hospitals) > MAX_HOSPITALS_TO_SIMULATE:
            return ()
        return tuple(name for name in sorted(self.hospitals) if not self._survives_withdrawal(name))

    def _survives_withdrawal(self, hospital: str) -> bool:
        """Whether a model would still be served, or could be built, if this hospital withdrew all its vectors."""
        vectors = [
            mark_withdrawn(vector, UNIX_EPOCH) if vector.spec.hospital == hospital else vector
            for vector in self.vectors
        ]
        digests = {vector.spec.artifact.digest for vector in self.vectors if vector.spec.hospital == hospital}
        revoked = {version.name: version for version in revoke_affected(digests, self.versions, UNIX_EPOCH)}
        versions = tuple(revoked.get(version.name, version) for version in self.versions)
        simulated = replace(self, vectors=VectorIndex(vectors), versions=versions, update=None)
        return bool(newest_served(versions)) or len(simulated.hospitals) >= self.policy.spec.trigger.min_hospitals

    def preserves_cohorts(self, version: ModelVersion) -> bool:
        """Whether a merged model can be published without revealing an individual hospital's vector.

        The same check ran before the merge, but other policies may have published models since then.
        """
        return self.min_cohort_size == 1 or reveals_nothing_new(version.added_vectors, self._release_history)

    @cached_property
    def _release_history(self) -> list[Cohort]:
        """For each model published so far, the vectors that it added, as {vector name: hospital}.

        Other policies' unfinished merges (`preceding_versions`) count as published. Otherwise two simultaneous merges
        could each pass the anonymity check, and together reveal a hospital's vector.
        """
        return [*self.released.values(), *(version.added_vectors for version in self.preceding_versions)]

    # --- The model version that the policy should have

    @cached_property
    def desired_version(self) -> ModelVersion:
        """The model version that the policy should have, given its current vectors and feature statistics.

        It may not have been built yet. Its name contains a hash of its inputs and merge method, so the same inputs
        always give the same name. Use this property only if `self.hospitals` is not empty.
        """
        if self.start and not self.vectors_to_add:
            return self._with_current_statistics(self.start)
        return self._merge_version(self.start, self.vectors_to_add)

    @cached_property
    def method(self) -> dict[str, Any]:
        """The merge method's name and parameters."""
        return self.policy.spec.method.resolve((self.base.recipe if self.base else CNN_RECIPE).method)

    def _has_method(self, version: ModelVersion) -> bool:
        return version.spec.method.model_dump(include={"name", "parameters"}) == self.method

    def _merge_version(self, start: ModelVersion | None, vectors: Collection[DataVector]) -> ModelVersion:
        """Return an unsaved ModelVersion that adds `vectors` to `start`, or to the base model if `start` is None.

        Besides `vectors`, its `inputs` list the inputs of `start`, and of each model from which one of `vectors` was
        trained. The new weights depend on all of these, so withdrawing any of them must revoke the new version.
        """
        assert self.base  # noqa: S101  there are vectors, so there is a base model
        parent_names = {start.name, *(vector.spec.start for vector in vectors)} if start else set()
        parents = [version for version in self.versions if version.name in parent_names]
        inherited = {entry.data_vector: entry for parent in parents for entry in parent.spec.inputs}
        guests = {guest.digest: guest for parent in parents for guest in parent.spec.guests}
        entries = {name: {**entry.model_dump(), "is_inherited": True} for name, entry in inherited.items()}
        entries |= {vector.name: _input_entry(vector) for vector in vectors}
        inputs = sorted(entries.values(), key=lambda entry: (entry["digest"], entry["data_vector"]))
        start_fields = {"start": start.name, "generation": start.spec.generation + 1} if start else {}
        hashed_inputs = [{HASHED_KEYS.get(key, key): value for key, value in entry.items()} for entry in inputs]
        backbone_id = _hash_json([self.base.digest, self.method, hashed_inputs, *start_fields.values()])
        spec = {
            "policy_ref": self.policy.name,
            "base_model_ref": self.base.digest,
            "method": self.method,
            "inputs": inputs,
            **start_fields,
            "backbone_id": backbone_id,
            **self._statistics_fields(
                backbone_id, [{**guest.model_dump(), "is_inherited": True} for guest in guests.values()]
            ),
        }
        if start:
            summed = {*(entry.data_vector for entry in start.summed_inputs), *(vector.name for vector in vectors)}
            spec["replaced"] = sorted(entries.keys() - summed)
        class_counts = self._class_counts(inputs)
        spec["rare_classes"] = _rare_classes(class_counts.values(), self.base.classes) or None
        if self.base.classes.is_multilabel:
            spec["class_counts"] = class_counts
        return self._new_version(VersionSpec.model_validate(spec))

    def _with_current_statistics(self, version: ModelVersion) -> ModelVersion:
        """Return an unsaved ModelVersion with the backbone of `version`, and the currently usable feature statistics.

        Building it repeats the merge of `version`, and fits a new classification head. If that merge's starting model
        or one of its vectors is no longer available, `version` is returned unchanged.
        """
        usable_names = {vector.name for vector in VectorIndex.wrap(self.vectors).usable}
        has_start = version.spec.start in (None, *(ready.name for ready in self.ready))
        if not (has_start and version.added_vectors.keys() <= usable_names):
            return version
        spec = version.spec
        inherited_guests = [guest.model_dump() for guest in spec.guests if guest.is_inherited]
        fields = {**spec.model_dump(), **self._statistics_fields(spec.backbone_id, inherited_guests)}
        return self._new_version(VersionSpec.model_validate(fields))

    def _new_version(self, spec: VersionSpec) -> ModelVersion:
        return ModelVersion(metadata=Metadata(name=f"{self.policy.name}-{spec.inputs_hash[:10]}"), spec=spec)

    def _statistics_fields(self, backbone_id: str, inherited_guests: Sequence[Mapping[str, Any]]) -> dict[str, Any]:
        """Return the fields of a version's spec that depend on feature statistics, including `inputs_hash`."""
        feature_statistics = _statistics_entries(self.usable_statistics(backbone_id))
        guests = _statistics_entries(self.usable_guests(backbone_id))
        hashed: list[Any] = [backbone_id, *feature_statistics]
        # Leave an empty `guests` list out of the hash. Model versions are named after this hash, so hashing the empty
        # list would rename versions that are already stored.
        if guests:
            hashed.append({"guests": guests})
        return {
            "feature_statistics": feature_statistics,
            "guests": [*guests, *inherited_guests],
            "inputs_hash": _hash_json(hashed),
        }

    def _class_counts(self, inputs: Sequence[Mapping[str, Any]]) -> dict[str, tuple[int, ...]]:
        """Return each hospital's training image count per class, as reported with its newest vector in `inputs`."""
        names = {entry["data_vector"] for entry in inputs}
        vectors = sorted((vector for vector in self.vectors if vector.name in names), key=replacement_order)
        return {vector.spec.hospital: vector.spec.class_counts for vector in vectors}

    # --- Upload times, from which `debounce` decides when to start the next merge

    @cached_property
    def arrivals(self) -> tuple[DataVector, ...]:
        """The newly arrived vectors: those in `vectors_to_add` that none of this policy's models contains yet."""
        return tuple(vector for vector in self.vectors_to_add if vector.name not in self._merged_names)

    @cached_property
    def arrival_times(self) -> list[datetime]:
        """The times at which the new vectors (`arrivals`) were stored, earliest first."""
        return sorted(vector.arrived_at for vector in self.arrivals)

    @cached_property
    def arrival_wait_starts(self) -> list[datetime]:
        """For each new vector (`arrivals`), the time since which its hospital has waited for a merge; sorted."""
        return sorted(self._wait_start(vector) for vector in self.arrivals)

    @cached_property
    def hospital_wait_starts(self) -> list[datetime]:
        """For each vector in `vectors_to_add`, the time since which its hospital has waited for a merge; sorted."""
        return sorted(self._wait_start(vector) for vector in self.vectors_to_add)

    def _wait_start(self, vector: DataVector) -> datetime:
        return self._first_unmerged_arrivals.get(vector.spec.hospital, vector.arrived_at)

    @cached_property
    def _first_unmerged_arrivals(self) -> Mapping[str, datetime]:
        """For each hospital, the arrival time of the first vector that it uploaded after its last merged one.

        The policy's longest wait for a merge (`maxWaitSeconds`) counts from this time. If it counted from the latest
        upload, a hospital could delay the merge for ever by replacing its vector again and again.
        """
        first_arrivals: dict[str, datetime] = {}
        valid_starts = {None, *(version.name for version in self.versions)}
        for vector in VectorIndex.wrap(self.vectors).oldest_first:
            if vector.spec.start not in valid_starts:
                continue
            hospital = vector.spec.hospital
            if vector.name in self._merged_names:
                first_arrivals.pop(hospital, None)
            else:
                first_arrivals[hospital] = min(first_arrivals.get(hospital, vector.arrived_at), vector.arrived_at)
        return first_arrivals

    @cached_property
    def _merged_names(self) -> frozenset[str]:
        """The names of the vectors in any of the policy's versions."""
        return frozenset(name for version in self.versions for name in version.vector_names)


def _input_entry(vector: DataVector) -> dict[str, Any]:
    """Return a vector's entry in a version's `spec.inputs`."""
    spec = vector.spec
    entry = {
        "data_vector": vector.name,
        "hospital": spec.hospital,
        "digest": spec.artifact.digest,
        "sample_count": spec.sample_count,
        "reported_count": sum(spec.class_counts),  # excludes the counts that the hospital hid for being small
    }
    # Omit "generation" if it is 0. Model versions are named after a hash of this entry, so adding the key would rename
    # versions that are already stored.
    if spec.generation:
        entry["generation"] = spec.generation
    return entry


def _rare_classes(class_counts: Collection[Sequence[int]], classes: Classes) -> list[int]:
    """Return the indices of the classes that no hospital had enough images to train on.

    To train on a class, a hospital needs MIN_TRAINING_IMAGES of it, and as many of another class in the same softmax.

    `class_counts` holds each hospital's number of images per class. If a hospital has reported no counts, the result is
    empty, because that hospital may have trained on any class.
    """
    if any(len(counts) != len(classes) for counts in class_counts):
        return []
    has_enough = np.array([*class_counts]) >= MIN_TRAINING_IMAGES  # (hospitals, classes)
    is_trained = has_enough & has_competing_classes(has_enough, classes.softmax_size).reshape(has_enough.shape)
    return [int(index) for index in np.flatnonzero(~is_trained.any(axis=0))]


def _statistics_entries(feature_statistics: Mapping[str, StatisticsUpload]) -> list[dict[str, str]]:
    return [{"hospital": hospital, "digest": upload.digest} for hospital, upload in sorted(feature_statistics.items())]


def _hash_json(content: list[Any]) -> str:
    return hashlib.sha256(canonical_json(content)).hexdigest()
