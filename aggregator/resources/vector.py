"""The DataVector resource: one hospital's weight delta from fine-tuning, and whether it is withdrawn.

Tests: tests/aggregator/resources/test_validation.py, tests/aggregator/resources/test_crds.py.
"""

from collections.abc import Iterable
from datetime import datetime
from enum import StrEnum
from typing import ClassVar

from pydantic import Field

from aggregator.resources.common import UNIX_EPOCH, Artifact, Condition, Digest, FrozenModel, Name, ObjectName, Resource

MAX_SAMPLE_COUNT = 10**9  # upper bound of the training set size that a hospital may report
MAX_CLASSES = 10_000

QUARANTINED = "Quarantined"  # a condition type, and a reason of the Ready condition


class Consent(StrEnum):
    GRANTED = "Granted"
    WITHDRAWN = "Withdrawn"


class Training(FrozenModel):
    """What a hospital really used for a vector."""

    epochs: int = Field(ge=0, description="Passes over the training images.")
    steps: int = Field(ge=0, description="Optimiser steps.")
    learning_rate: float = Field(ge=0, description="Peak learning rate.")
    noise: float = Field(ge=0, description="Noise, as a share of each base matrix's root mean square.")


class VectorSpec(FrozenModel):
    hospital: Name = Field(description="Hospital that uploaded the vector, as named in its certificate.")
    base_model_ref: Digest = Field(description="Digest of the base model that was fine-tuned.")
    sequence: int = Field(ge=1, description="Sequence number among the hospital's vectors; the highest is used.")
    artifact: Artifact = Field(description="The vector's file in the store.")
    sample_count: int = Field(ge=1, le=MAX_SAMPLE_COUNT, description="Number of training images.")
    class_counts: tuple[int, ...] = Field(
        default=(),
        max_length=MAX_CLASSES,
        description="Training images per class, in the base model's order; 0 where a small count is suppressed.",
    )
    generation: int = Field(
        default=0,
        ge=0,
        description="0 if trained from the base model, 1 if retrained from a merged model of generation 0, and so on.",
    )
    start: ObjectName | None = Field(
        default=None, description="ModelVersion that the vector was retrained from; absent for the base model."
    )
    top_up_of: int | None = Field(
        default=None,
        ge=1,
        description="Sequence number of the vector of generation 0 whose training this one repeats with a new seed.",
    )
    training: Training | None = Field(default=None, description="What the hospital used; absent if it did not say.")
    accepted: bool = Field(
        default=False, description="Set to true after a manual review to merge the vector although it is quarantined."
    )
    consent: Consent = Field(
        default=Consent.GRANTED,
        description="Withdrawn revokes every version that contains the vector. It cannot be undone.",
    )


class VectorStatus(FrozenModel):
    stored_at: datetime | None = Field(
        default=None, description="When the file was stored with the expected size, which makes the vector mergeable."
    )
    withdrawn_at: datetime | None = Field(default=None, description="When the vector was withdrawn.")
    erased_at: datetime | None = Field(default=None, description="When the file was deleted from the store.")
    merged_in: tuple[str, ...] | None = Field(default=None, description="Ready versions that contain the vector.")
    conditions: tuple[Condition, ...] = Field(
        default=(),
        description="Ready: the vector can be merged. Stalled: it is in a terminal state or needs manual action. "
        "Quarantined: it was flagged as an outlier. Erased: its file is deleted.",
    )


class DataVector(Resource):
    """One hospital's weight delta from fine-tuning, and whether it is withdrawn."""

    kind_name: ClassVar[str] = "DataVector"
    plural: ClassVar[str] = "datavectors"
    spec: VectorSpec
    status: VectorStatus = VectorStatus()

    @property
    def has_consent(self) -> bool:
        return self.spec.consent is Consent.GRANTED

    @property
    def blob_key(self) -> tuple[str, str]:
        """(hospital, SHA-256): the key of the vector's file in the store."""
        return self.spec.hospital, self.spec.artifact.digest.removeprefix("sha256:")

    @property
    def slot(self) -> tuple[str, str, int]:
        """(hospital, policy, generation): a newer vector replaces an older one in the same slot.

        The policy is that of the version which the vector was retrained from, or empty for the base model.
        """
        policy = (self.spec.start or "").rpartition("-")[0]  # a version's name is <policy>-<hash>
        return self.spec.hospital, policy, self.spec.generation

    @property
    def data_sequence(self) -> int:
        """For generation 0, the sequence number of the first vector that was trained on the same images."""
        return self.spec.top_up_of or self.spec.sequence

    @property
    def quarantine_reason(self) -> str:
        """Why the vector is excluded from merges as an outlier; empty if it never was, or has been accepted."""
        return "" if self.spec.accepted else self.condition(QUARANTINED).message

    @property
    def is_usable(self) -> bool:
        """Whether the vector can be merged, regardless of whether a newer one has replaced it."""
        status = self.status
        return self.has_consent and bool(status.stored_at) and not status.erased_at and not self.quarantine_reason

    @property
    def arrived_at(self) -> datetime:
        """When the file was stored. Falls back to the resource's creation time, then to the Unix epoch."""
        return self.status.stored_at or self.metadata.creation_timestamp or UNIX_EPOCH


def last_sequence(vectors: Iterable[DataVector], hospital: str, base_digest: str) -> int:
    """Return the highest sequence number among a hospital's vectors for a base model, or 0 if there are none."""
    sequences = (
        vector.spec.sequence
        for vector in vectors
        if vector.spec.hospital == hospital and vector.spec.base_model_ref == base_digest
    )
    return max(sequences, default=0)
