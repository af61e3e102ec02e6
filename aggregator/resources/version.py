"""ModelVersion: one merged model, which vectors are in it, and how far it has come."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterable
from dataclasses import dataclass
from datetime import datetime
from enum import StrEnum
from typing import Any, ClassVar, Literal, Self

from pydantic import Field

from aggregator.resources.common import (
    LONG_AGO,
    Condition,
    Digest,
    Name,
    ObjectName,
    Part,
    Resource,
    not_ready,
    ready,
)
from aggregator.resources.policy import MethodChoice


class Phase(StrEnum):
    """The state of a version."""

    PENDING = "Pending"
    READY = "Ready"
    SUPERSEDED = "Superseded"
    FAILED = "Failed"
    REVOKED = "Revoked"


SERVED = "Served"  # condition of a version; absent where nothing ever kept it from clients
ENDED = (Phase.SUPERSEDED, Phase.FAILED, Phase.REVOKED)
JOB_FAILED, POD_FAILED = TRIED = "JobFailed", "PodFailed"  # reasons of a Pending version whose last try failed


class VersionInput(Part):
    data_vector: ObjectName = Field(description="Name of the DataVector.")
    hospital: Name = Field(description="Who sent it.")
    digest: Digest = Field(description="Digest of its file.")
    sample_count: int = Field(description="Training images.")
    told_count: int = Field(default=0, description="Those of them in classes that the hospital tells of.")
    generation: int = Field(default=0, description="Generation of the vector.")
    held: bool = Field(default=False, description="true: it is in the network that the version starts from.")


class VersionVisit(Part):
    hospital: Name = Field(description="Who came by.")
    digest: Digest = Field(description="Digest of the sums that it left.")


class VersionGuest(VersionVisit):
    held: bool = Field(default=False, description="true: its sums are in a network that the version goes on from.")


class VersionSpec(Part):
    policy_ref: Name = Field(description="Name of the MergePolicy that asked for it.")
    base_model_ref: Digest = Field(description="Digest of the base model.")
    method: MethodChoice = Field(description="How the vectors become one.")
    generation: int = Field(default=0, description="Of the newest vectors in it.")
    start: ObjectName | None = Field(
        default=None, description="ModelVersion to whose network the vectors are added; absent for the base model."
    )
    inputs: tuple[VersionInput, ...] = Field(min_length=1, description="All vectors in the version, sorted by digest.")
    body: str = Field(default="", description="Digest of the above, which fixes the network but for its last layer.")
    visits: tuple[VersionVisit, ...] = Field(
        default=(), description="Whose sums of that network's features make the last layer; sorted by hospital."
    )
    guests: tuple[VersionGuest, ...] = Field(default=(), description="Guests whose sums count there, too.")
    inputs_hash: str = Field(description="SHA-256 of all that goes into the version.")
    class_counts: dict[str, tuple[int, ...]] | None = Field(
        default=None,
        description="Training images of each class by hospital, as in their vectors; only where images have several "
        "labels.",
    )


class Score(Part):
    images: int = Field(description="Held-out images.")
    accuracy: float = Field(description="Share of them that was recognised.")
    margin: float = Field(description="Half the width of its 95 % interval.")
    balanced_accuracy: float = Field(
        description="Mean over the classes of the share that was recognised; of fewer than two classes, the accuracy."
    )
    balanced_margin: float = Field(description="Half the width of its 95 % interval.")
    classes: int | None = Field(default=None, description="Classes of which there are patients; absent if unknown.")


class HospitalScore(Score):
    external: bool = Field(description="Whether it was the first contact: nothing of this hospital is in the model.")


class Evaluation(Part):
    """The scores of a version, by the place of the images."""

    site: Score | None = Field(default=None, description="On the aggregation site's own images.")
    hospitals: dict[str, HospitalScore] = Field(default={}, description="On the images of hospitals that came by.")
    all: Score | None = Field(default=None, description="On those of all these hospitals together.")


class HeadReport(Part):
    """The origin of a version's last layer."""

    kind: Literal["merged", "site", "hospitals"] = Field(
        description="merged of the hospitals' own, solved from the site's images, or from hospitals' sums."
    )
    hospitals: dict[str, float] = Field(
        default_factory=dict, description="The share of each hospital in the sums; the rest are the site's images."
    )
    guests: dict[str, float] = Field(default_factory=dict, description="The share of each guest, likewise.")
    images: int = Field(default=0, description="Images of hospitals that were summed, without those of guests.")
    note: str = Field(default="", description="What else there is to know, as a sentence.")


class VersionStatus(Part):
    phase: Phase = Field(default=Phase.PENDING, description="Where the version stands.")
    attempts: int = Field(default=0, description="Tries of the Job that failed for a reason of its inputs.")
    retry_at: datetime | None = Field(default=None, description="When the Job is tried again.")
    message: str = Field(default="", description="Why it stands there, as a sentence.")
    head: HeadReport | None = Field(default=None, description="Where the last layer comes from.")
    evaluation: Evaluation | None = Field(default=None, description="What it reaches, by place.")
    weights_sha256: str = Field(default="", description="SHA-256 of the merged weights.")
    release_digest: str = Field(default="", description="Digest of the release's model and labels, which never change.")
    ready_at: datetime | None = Field(default=None, description="When it became Ready.")
    conditions: tuple[Condition, ...] = Field(
        default=(), description="Ready; Served, if anything kept it from clients; Revoked; Stalled once it has ended."
    )


class ModelVersion(Resource):
    """One merged model: which vectors are in it, and how far it has come."""

    kind_name: ClassVar[str] = "ModelVersion"
    plural: ClassVar[str] = "modelversions"
    spec: VersionSpec
    status: VersionStatus = VersionStatus()

    @classmethod
    def parse(cls, content: dict[str, Any], *, unknown: Literal["forbid", "ignore"] = "forbid") -> Self:
        if not content.get("spec", {}).get("body"):
            return super().parse(_read_609bb02(content), unknown="ignore")
        return super().parse(content, unknown=unknown)

    @property
    def served(self) -> bool:
        """True for a Ready version that nothing keeps from clients any more, or ever did."""
        return self.status.phase is Phase.READY and self.condition(SERVED).status != "False"

    @property
    def hospitals(self) -> tuple[str, ...]:
        return tuple(sorted({entry.hospital for entry in self.spec.inputs}))

    @property
    def taught_by(self) -> frozenset[str]:
        """The hospitals that have taught its newest generation."""
        newest = (entry for entry in self.spec.inputs if entry.generation == self.spec.generation)
        return frozenset(entry.hospital for entry in newest)

    @property
    def added(self) -> dict[str, str]:
        """The hospitals of the vectors that it adds to the network from which it starts, by vector."""
        return {entry.data_vector: entry.hospital for entry in self.spec.inputs if not entry.held}

    @property
    def sources(self) -> tuple[VersionInput | VersionGuest, ...]:
        """All that hospitals sent for it, and can take back."""
        return (*self.spec.inputs, *self.spec.guests)

    @property
    def vectors(self) -> frozenset[str]:
        return frozenset(entry.data_vector for entry in self.spec.inputs)

    def with_phase(self, phase: Phase, *, now: datetime, message: str = "", **changes: Any) -> ModelVersion:
        """This version in another phase, with the conditions of that phase."""
        said = (
            ready("Ready", message) if phase is Phase.READY else not_ready(phase.value, message, stalled=phase in ENDED)
        )
        if phase is Phase.REVOKED:
            said = {**said, "Revoked": ("True", phase.value, message)}
        if phase is not Phase.READY:
            said = {**said, SERVED: None}
        changes = {"phase": phase, "message": message, "attempts": 0, "retry_at": None, **changes}
        return self.with_status(said, now, **changes)

    def with_message(self, reason: str, message: str, *, now: datetime, **changes: Any) -> ModelVersion:
        """This version in its present phase, with the reason why it goes no further."""
        return self.with_status(not_ready(reason, message), now, message=message, **changes)

    def at_gate(self, why: str, *, now: datetime, by: str = "") -> ModelVersion:
        """This Ready version with the reason why it is not served, or "" if it is.

        Args:
            by: the person who has approved it; "" if its figures did.
        """
        if why:
            return self.with_status({SERVED: ("False", "AtGate", why)}, now)
        return self.with_status({SERVED: ("True", "Approved", f"by {by}") if by else ("True", "GatePassed", "")}, now)


def newest_served(versions: Iterable[ModelVersion]) -> ModelVersion | None:
    """The version that clients get."""
    return newest_ready(version for version in versions if version.served)


def served_by_policy(versions: Iterable[ModelVersion]) -> dict[str, ModelVersion]:
    """The version that clients get of each policy that has one."""
    by_policy = defaultdict[str, list[ModelVersion]](list)
    for version in versions:
        by_policy[version.spec.policy_ref].append(version)
    return {policy: served for policy, each in by_policy.items() if (served := newest_served(each))}


def newest_ready(versions: Iterable[ModelVersion]) -> ModelVersion | None:
    """The version that became Ready last."""
    ready = [version for version in versions if version.status.phase is Phase.READY]
    return max(ready, key=lambda version: (version.status.ready_at or LONG_AGO, version.name), default=None)


def _read_609bb02(content: dict[str, Any]) -> dict[str, Any]:
    """Today's form of a ModelVersion that was written beside releases of datavector-release/2.

    Its release stays as it is: hospitals are not asked to visit it. A version that was not finished is overtaken by the
    one that its vectors make now.
    """
    spec, status = content.get("spec", {}), content.get("status", {})
    phase = {"Rejected": Phase.FAILED}.get(status.get("phase"), status.get("phase"))
    kept = {key: status[key] for key in ("message", "weightsSha256", "readyAt") if key in status}
    if phase not in (Phase.READY, *ENDED):
        phase, kept["message"] = Phase.PENDING, "an older DataVector has begun it"
    conditions = [each for each in status.get("conditions", ()) if each["type"] in ("Ready", "Revoked")]
    return {
        **content,
        "spec": {**spec, "body": spec.get("inputsHash")},
        "status": {**kept, "phase": phase, "conditions": conditions},
    }


@dataclass(frozen=True)
class Visit:
    """The digest and the time of a hospital's sums."""

    digest: str
    at: datetime
