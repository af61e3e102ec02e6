"""DataVector: what one hospital's fine-tuning changed, and whether it may be used."""

from __future__ import annotations

import hashlib
from collections.abc import Iterable
from datetime import datetime
from enum import StrEnum
from typing import ClassVar

from pydantic import Field

from aggregator.resources.common import LONG_AGO, Artifact, Condition, Digest, Name, ObjectName, Part, Resource

MOST_IMAGES = 10**9  # that a hospital may say it used
MOST_CLASSES = 10_000


QUARANTINED = "Quarantined"


class Consent(StrEnum):
    GRANTED = "Granted"
    WITHDRAWN = "Withdrawn"


class VectorSpec(Part):
    hospital: Name = Field(description="Who sent it: the name in the certificate.")
    base_model_ref: Digest = Field(description="Digest of the base model that it was trained from.")
    sequence: int = Field(ge=1, description="Number of the hospital's vector; the highest counts.")
    artifact: Artifact = Field(description="The vector's file in the store.")
    sample_count: int = Field(ge=1, le=MOST_IMAGES, description="Training images.")
    class_counts: tuple[int, ...] = Field(
        default=(),
        max_length=MOST_CLASSES,
        description="Training images of each class, in the base model's order; 0 for fewer than the hospital tells.",
    )
    generation: int = Field(
        default=0,
        ge=0,
        description="0 if it was trained from the base model, 1 from a merged network of such vectors, and so on.",
    )
    start: ObjectName | None = Field(
        default=None, description="ModelVersion whose network it was trained from; absent for the base model."
    )
    accepted: bool = Field(
        default=False, description="true: a person has looked at it, and it is merged though it is out of line."
    )
    released: bool | None = Field(default=None, description="What accepted was called before; it counts as well.")
    consent: Consent = Field(
        default=Consent.GRANTED, description="Withdrawn takes the vector out of every model; there is no way back."
    )


class VectorStatus(Part):
    stored_at: datetime | None = Field(
        default=None, description="Since when it may be merged: its file is here, and fits."
    )
    withdrawn_at: datetime | None = Field(default=None, description="When its consent was withdrawn.")
    erased_at: datetime | None = Field(default=None, description="When its file was erased from the store.")
    merged_in: tuple[str, ...] | None = Field(default=None, description="Ready versions that contain it.")
    conditions: tuple[Condition, ...] = Field(
        default=(),
        description="Ready: whether it may be merged. Stalled: it has ended, or waits for a person. "
        "Quarantined: it was out of line. Erased: its file is gone.",
    )


class DataVector(Resource):
    """What one hospital's fine-tuning changed, and whether it may be used."""

    kind_name: ClassVar[str] = "DataVector"
    plural: ClassVar[str] = "datavectors"
    spec: VectorSpec
    status: VectorStatus = VectorStatus()

    @property
    def granted(self) -> bool:
        return self.spec.consent is Consent.GRANTED

    @property
    def file(self) -> tuple[str, str]:
        """Hospital and SHA-256, by which the store names the vector's file."""
        return self.spec.hospital, self.spec.artifact.digest.removeprefix("sha256:")

    @property
    def place(self) -> tuple[str, str, int]:
        """Hospital, policy and generation: a newer vector replaces an older one with the same place.

        The policy is that of the merged network from which the vector was trained; empty for the base model.
        """
        policy = (self.spec.start or "").rpartition("-")[0]
        return self.spec.hospital, policy, self.spec.generation

    @property
    def accepted(self) -> bool:
        """True if a person has accepted the vector: it is merged though it is out of line."""
        return self.spec.accepted or bool(self.spec.released)

    @property
    def quarantine(self) -> str:
        """The reason why the vector is not merged before a person accepts it; empty if it is not quarantined."""
        return "" if self.accepted else self.condition(QUARANTINED).message

    @property
    def usable(self) -> bool:
        """True if the vector can be merged, unless a newer one has taken its place."""
        status = self.status
        return self.granted and bool(status.stored_at) and not status.erased_at and not self.quarantine

    @property
    def arrived_at(self) -> datetime:
        """The time when the vector was stored, or else when its object was created; 1970 if neither is known."""
        return self.status.stored_at or self.metadata.creation_timestamp or LONG_AGO


def vector_name(hospital: str, base_digest: str, sha256: str) -> str:
    """The name of a vector. The same vector of the same hospital always has the same name.

    Args:
        base_digest: as sha256:<hex>.
        sha256: of the vector's file, 64 hexadecimal digits.
    """
    return f"{hospital}-{hashlib.sha256(f'{base_digest}{sha256}'.encode()).hexdigest()[:10]}"


def last_sequence(vectors: Iterable[DataVector], hospital: str, base_digest: str) -> int:
    """The highest sequence of a hospital's vectors of a base model; 0 if there are none."""
    specs = [vector.spec for vector in vectors]
    return max(
        (spec.sequence for spec in specs if (spec.hospital, spec.base_model_ref) == (hospital, base_digest)), default=0
    )
