"""The ModelVersion resource: one merged model, its inputs and its lifecycle.

A version *adds* vectors to its *parent model*, which is the base model or an earlier version. It *inherits* the vectors
of the versions that it builds on, and marks these as `held`.

Tests: tests/aggregator/resources/test_validation.py, tests/aggregator/resources/test_crds.py.
"""

from collections import defaultdict
from collections.abc import Iterable
from datetime import datetime
from enum import StrEnum
from typing import Any, ClassVar

from pydantic import Field

from aggregator.resources.common import (
    UNIX_EPOCH,
    Condition,
    Digest,
    FrozenModel,
    Name,
    ObjectName,
    Resource,
    not_ready_conditions,
    ready_conditions,
)
from aggregator.resources.policy import MethodChoice
from aggregator.resources.vector import DataVector, Training


class Phase(StrEnum):
    """The lifecycle phase of a version."""

    PENDING = "Pending"
    READY = "Ready"
    SUPERSEDED = "Superseded"
    FAILED = "Failed"
    REVOKED = "Revoked"


class PinSource(StrEnum):
    """What has pinned a version: the reason of its condition Pinned."""

    POLICY = "ByPolicy"
    COMMAND = "ByCommand"


TERMINAL_PHASES = (Phase.SUPERSEDED, Phase.FAILED, Phase.REVOKED)

SERVED = "Served"  # condition type; absent from a version that was never held back from clients
RESULTS_WITHDRAWN = "ResultsWithdrawn"  # condition type; absent unless evaluation results were deleted
PINNED = "Pinned"  # condition type; absent from a version that was never pinned
APPROVED = "Approved"  # reason of the Served condition after a manual approval

# Reasons of the Ready condition of a Pending version whose last attempt failed.
JOB_FAILED = "JobFailed"
POD_FAILED = "PodFailed"
RETRY_REASONS = (JOB_FAILED, POD_FAILED)


class VersionInput(FrozenModel):
    data_vector: ObjectName = Field(description="Name of the DataVector.")
    hospital: Name = Field(description="Hospital that uploaded the vector.")
    digest: Digest = Field(description="Digest of the vector's file.")
    sample_count: int = Field(description="Number of training images.")
    class_counts: tuple[int, ...] = Field(
        default_factory=tuple, description="Training images per class, as announced with the vector."
    )
    training: Training | None = Field(default=None, description="What the hospital used; absent if it did not say.")
    generation: int = Field(default=0, description="Generation of the vector.")
    is_inherited: bool = Field(
        alias="held",
        default=False,
        description="True if the vector is inherited from a model that this version builds on.",
    )

    @classmethod
    def of(cls, vector: DataVector) -> VersionInput:
        """Return the entry of a vector that a version adds."""
        spec = vector.spec
        return cls(
            data_vector=vector.name,
            hospital=spec.hospital,
            digest=spec.artifact.digest,
            sample_count=spec.sample_count,
            class_counts=spec.class_counts,
            training=spec.training,
            generation=spec.generation,
        )


class FormerUpload(FrozenModel):
    """An upload of a kind that only stored versions contain. Its withdrawal still revokes them."""

    hospital: Name = Field(description="Hospital that sent it.")
    digest: Digest = Field(description="Digest of the upload.")


class VersionSpec(FrozenModel):
    policy_ref: Name = Field(description="Name of the MergePolicy that created the version.")
    base_model_ref: Digest = Field(description="Digest of the base model.")
    method: MethodChoice = Field(description="How the vectors are merged.")
    generation: int = Field(default=0, description="Generation of the newest vectors in the version.")
    start: ObjectName | None = Field(
        default=None, description="ModelVersion to whose weights the vectors are added; absent for the base model."
    )
    inputs: tuple[VersionInput, ...] = Field(min_length=1, description="All vectors in the version, sorted by digest.")
    replaced: tuple[ObjectName, ...] | None = Field(
        default=None,
        description="Inputs that are not in the sum, but in a model from which a hospital retrained. Absent in "
        "generation 0.",
    )
    backbone_id: str = Field(
        alias="body", default="", description="The merge's key in the store's record of all merges."
    )
    former_uploads: tuple[FormerUpload, ...] = Field(
        alias="guests", default=(), description="Deprecated: uploads other than vectors, in versions up to 0.22.0."
    )
    inputs_hash: str = Field(description="SHA-256 of all inputs of the version.")


class Score(FrozenModel):
    images: int = Field(description="Number of held-out images.")
    accuracy: float = Field(description="Fraction of them that is classified correctly.")
    margin: float = Field(description="Half-width of the 95% confidence interval of the accuracy.")
    balanced_accuracy: float = Field(
        description="Mean of the per-class recalls. Equals the accuracy if fewer than two classes occur."
    )
    balanced_margin: float = Field(description="Half-width of the 95% confidence interval of the balanced accuracy.")
    classes: int | None = Field(default=None, description="Number of classes that have patients; absent if unknown.")


class HospitalScore(Score):
    external: bool = Field(description="True for external validation: the hospital contributed nothing to the model.")


class Evaluation(FrozenModel):
    """The scores of a version, by the source of the held-out images."""

    site: Score | None = Field(default=None, description="Score on the aggregator's reference set.")
    hospitals: dict[str, HospitalScore] = Field(
        default={}, description="Score at each hospital that evaluated the version."
    )
    all: Score | None = Field(default=None, description="Score pooled over these hospitals.")


class VersionStatus(FrozenModel):
    phase: Phase = Field(default=Phase.PENDING, description="Lifecycle phase of the version.")
    attempts: int = Field(default=0, description="Failed attempts of the merge Job, not counting transient failures.")
    retry_at: datetime | None = Field(default=None, description="When the merge Job is retried.")
    message: str = Field(default="", description="Human-readable details about the phase.")
    is_last: bool = Field(
        alias="last", default=False, description="True for the last model of an update, which hospitals evaluate."
    )
    is_interim: bool = Field(
        alias="interim",
        default=False,
        description="True while its update is still running. Only then can its thresholds change.",
    )
    evaluation: Evaluation | None = Field(default=None, description="Scores on held-out images.")
    weights_sha256: str = Field(default="", description="SHA-256 of the merged weights.")
    release_digest: str = Field(default="", description="Digest of the release's immutable files: model and labels.")
    ready_at: datetime | None = Field(default=None, description="When the version became Ready.")
    conditions: tuple[Condition, ...] = Field(
        default=(),
        description="Ready: the release is built. Served: it has passed the release gate; absent if it was never held "
        "back. Revoked: an input was withdrawn. Stalled: the version is Superseded, Failed or Revoked. "
        "ResultsWithdrawn: evaluation results were deleted. Pinned: clients get it in place of newer versions.",
    )


class ModelVersion(Resource):
    """One merged model, its inputs and its lifecycle."""

    kind_name: ClassVar[str] = "ModelVersion"
    plural: ClassVar[str] = "modelversions"
    spec: VersionSpec
    status: VersionStatus = VersionStatus()

    @property
    def is_served(self) -> bool:
        """Whether the version is Ready and not held back. Of several such versions, clients get `newest_served`."""
        return self.status.phase is Phase.READY and self.condition(SERVED).status != "False"

    @property
    def is_pinnable(self) -> bool:
        """Whether the version is a finished model that has passed the gate."""
        return self.is_served and self.status.is_last and not self.status.is_interim

    @property
    def pin_source(self) -> PinSource | None:
        """What has pinned the version, even if it is no longer pinnable; None if nothing has."""
        condition = self.condition(PINNED)
        return PinSource(condition.reason) if condition.status == "True" else None

    @property
    def has_trouble(self) -> bool:
        """Whether the job of this Pending version has failed, or makes no progress."""
        return self.condition("Ready").reason not in ("", Phase.PENDING)

    @property
    def hospitals(self) -> tuple[str, ...]:
        """The hospitals with a vector in the version, sorted."""
        return tuple(sorted({entry.hospital for entry in self.spec.inputs}))

    @property
    def summed_inputs(self) -> tuple[VersionInput, ...]:
        """The vectors whose weighted sum is the difference between this model and the base model."""
        replaced = set(self.spec.replaced or ())
        return tuple(entry for entry in self.spec.inputs if entry.data_vector not in replaced)

    @property
    def contributions(self) -> tuple[VersionInput, ...]:
        """The vectors that reports list: those in the sum, and the others of a hospital that has none there."""
        replaced = set(self.spec.replaced or ())
        summed = {entry.hospital for entry in self.summed_inputs}
        return tuple(
            entry for entry in self.spec.inputs if entry.data_vector not in replaced or entry.hospital not in summed
        )

    @property
    def current_inputs(self) -> dict[str, VersionInput]:
        """By hospital, the vector that has its most recent data. New data arrive in generation 0."""
        oldest_first = sorted(self.contributions, key=lambda entry: (-entry.generation, entry.sample_count))
        return {entry.hospital: entry for entry in oldest_first}

    @property
    def added_inputs(self) -> tuple[VersionInput, ...]:
        """The vectors that the version adds to its parent model."""
        return tuple(entry for entry in self.spec.inputs if not entry.is_inherited)

    @property
    def added_vectors(self) -> dict[str, str]:
        """The same, as {vector name: hospital}."""
        return {entry.data_vector: entry.hospital for entry in self.added_inputs}

    @property
    def sources(self) -> tuple[VersionInput | FormerUpload, ...]:
        """The uploads whose withdrawal revokes the version."""
        return (*self.spec.inputs, *self.spec.former_uploads)

    @property
    def vector_names(self) -> frozenset[str]:
        """The names of all vectors in the version, added or inherited."""
        return frozenset(entry.data_vector for entry in self.spec.inputs)

    def with_phase(self, phase: Phase, *, now: datetime, message: str = "", **changes: Any) -> ModelVersion:
        """Return a copy in `phase`, with its conditions, no failed attempts, and further `changes` of the status."""
        if phase is Phase.READY:
            conditions = dict(ready_conditions("Ready", message))
        else:
            conditions = dict(not_ready_conditions(phase.value, message, stalled=phase in TERMINAL_PHASES))
            conditions[SERVED] = None
        if phase is Phase.REVOKED:
            conditions["Revoked"] = ("True", phase.value, message)
        changes = {"phase": phase, "message": message, "attempts": 0, "retry_at": None, **changes}
        return self.with_status(conditions, now, **changes)

    def with_message(self, reason: str, message: str, *, now: datetime, **changes: Any) -> ModelVersion:
        """Return a copy in the same phase whose status says why the version makes no progress."""
        return self.with_status(not_ready_conditions(reason, message), now, message=message, **changes)

    def with_gate_decision(
        self, hold_reason: str, *, now: datetime, approver: str = "", caveat: str = ""
    ) -> ModelVersion:
        """Return a copy of this Ready version with the release gate's decision in its Served condition.

        Args:
            hold_reason: Why the version is held back; empty to serve it.
            approver: The approver's name; empty if the version met the gate's criteria.
            caveat: What these criteria could not test.
        """
        if hold_reason:
            return self.with_status({SERVED: ("False", "AtGate", hold_reason)}, now)
        if approver:
            return self.with_status({SERVED: ("True", APPROVED, f"by {approver}")}, now)
        return self.with_status({SERVED: ("True", "GatePassed", caveat)}, now)


def newest_served(versions: Iterable[ModelVersion]) -> ModelVersion | None:
    """Return the version of one policy that clients get: the pinned one, or else the newest that has passed."""
    candidates = list(versions)
    pinned = (version for version in candidates if version.pin_source and version.is_pinnable)
    return newest_ready(pinned) or newest_passed(candidates)


def newest_passed(versions: Iterable[ModelVersion]) -> ModelVersion | None:
    """Return the version that clients get without a pin: the newest Ready one that is not held back."""
    return newest_ready(version for version in versions if version.is_served)


def served_by_policy(versions: Iterable[ModelVersion]) -> dict[str, ModelVersion]:
    """Return the served version of each policy that has one, by policy name."""
    by_policy = defaultdict[str, list[ModelVersion]](list)
    for version in versions:
        by_policy[version.spec.policy_ref].append(version)
    served = {policy: newest_served(candidates) for policy, candidates in by_policy.items()}
    return {policy: version for policy, version in served.items() if version}


def newest_ready(versions: Iterable[ModelVersion]) -> ModelVersion | None:
    """Return the version that became Ready most recently."""
    ready = [version for version in versions if version.status.phase is Phase.READY]
    return max(ready, key=lambda version: (version.status.ready_at or UNIX_EPOCH, version.name), default=None)


def versions_to_evaluate(versions: Iterable[ModelVersion]) -> list[ModelVersion]:
    """Return the versions of one policy that hospitals may evaluate: the newest last model, then the served one.

    The release gate compares the two at the hospitals that have evaluated both.
    """
    last_models = [version for version in versions if version.status.is_last]
    candidates = (newest_ready(last_models), newest_served(last_models))
    return [*{version.name: version for version in candidates if version}.values()]


def current_vectors(versions: Iterable[ModelVersion]) -> set[str]:
    """Name the vectors that were merged last in each generation of one policy."""
    candidates = list(versions)
    names = set[str]()
    generation = 0
    while newest := newest_ready(version for version in candidates if version.spec.generation >= generation):
        names.update(entry.data_vector for entry in newest.summed_inputs if entry.generation == generation)
        generation += 1
    return names
