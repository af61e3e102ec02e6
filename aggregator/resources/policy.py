"""MergePolicy: when and how the vectors of a base model are merged."""

from __future__ import annotations

from typing import Annotated, Any, ClassVar, Literal, Self

from pydantic import BeforeValidator, Field, StringConstraints, model_validator

from aggregator.resources.common import Condition, Metadata, Name, Part, Resource
from datavector.card_fields import About
from datavector.errors import ConfigError
from datavector.merge import choose

PolicyName = Annotated[str, StringConstraints(pattern=r"^[a-z0-9]([a-z0-9.-]{0,50}[a-z0-9])?$")]
Seconds = Annotated[float, Field(ge=0, le=10 * 365 * 86400)]


class PolicyMetadata(Metadata):
    name: PolicyName  # a version's name is this one, a hyphen and ten digits, and has to fit a label


Parameters = dict[str, float]

# A field that policies had at commit 609bb02. It is kept, so that they stay valid, and `MergePolicy.ignored` names it.
IGNORED = "Ignored: policies had it before."
Ignored = Annotated[dict[str, Any] | None, Field(description=IGNORED)]
AUTO = "auto"
NO_PURPOSE = (
    "its reports cannot say what the model is for: state it in spec.about.purpose, such as "
    '"helps dermatologists to find melanomas among photographs of moles"'
)


class MethodChoice(Part):
    name: str = Field(
        default=AUTO,
        description="Merge method; `datavector merge --methods` lists them. auto is the one that the base model says.",
    )
    parameters: Parameters = Field(default={}, description="The method's numbers by name, such as scale.")
    candidates: tuple[dict[str, Any], ...] | None = Field(default=None, description=IGNORED)

    def resolved(self, usual: str) -> dict[str, Any]:
        """Name and parameters of the method that is carried out; `usual` is the one that the base model says."""
        if self.name == AUTO:
            return {"name": usual, "parameters": {}}
        return {"name": self.name, "parameters": self.parameters}

    def check(self) -> None:
        """Raises ConfigError if the method or one of its parameters is unknown."""
        if self.name != AUTO:
            choose(self.name, self.parameters)


class Trigger(Part):
    min_hospitals: int = Field(default=2, ge=1, description="Fewer hospitals than this make no version.")
    together: int | None = Field(
        default=None,
        ge=1,
        description="New vectors enter a version only with those of so many hospitals, and leave with them, so that "
        "nobody can compute a single hospital's from several versions; at most minHospitals. 2 if absent, 1 where "
        "minHospitals is 1. 1: each hospital at once, for sites that trust all readers.",
    )
    quiet_period_seconds: Seconds = Field(
        default=60, description="A version is made when nothing arrived for this long."
    )
    max_wait_seconds: Seconds = Field(
        default=3600,
        description="A version is made no later than this after there were enough hospitals; at least "
        "quietPeriodSeconds.",
    )

    @model_validator(mode="after")
    def _ordered(self) -> Self:
        if self.max_wait_seconds < self.quiet_period_seconds:
            raise ValueError("maxWaitSeconds is shorter than quietPeriodSeconds")
        if self.together and self.together > self.min_hospitals:
            raise ValueError("together is more than minHospitals")
        return self

    @property
    def fewest_together(self) -> int:
        """The number of hospitals whose vectors enter a version together, at least."""
        return self.together or min(2, self.min_hospitals)


class GenerationSettings(Part):
    most: int = Field(
        default=1,
        ge=0,
        le=100,
        description="How often hospitals that come by may train on from a merged network. 0: only from the base model. "
        "It counts with DINOv2 base models.",
    )
    min_hospitals: int | None = Field(
        default=None,
        ge=1,
        description="Hospitals that must have taught a network before others train on from it; trigger.minHospitals if "
        "absent.",
    )


class Demand(Part):
    label: str = Field(min_length=1, description="Class of the base model, such as melanoma.")
    measure: Literal["sensitivity", "specificity", "auroc"] = Field(
        description="The first two are those at the screening threshold of the version that is served."
    )
    least: float | None = Field(default=None, ge=0, le=1, description="The least that a version must reach.")
    most_below: float | None = Field(
        default=None,
        ge=0,
        le=1,
        description="How far it may be below the served version, at hospitals that tried both.",
    )


class ReleaseGate(Part):
    demands: tuple[Demand, ...] = Field(
        default=(),
        max_length=32,
        description="Figures that a version must reach; without any, a person must approve it.",
    )
    min_hospitals: int = Field(default=2, ge=1, description="Hospitals that must have tried it before it is judged.")
    approved: Name | None = Field(
        default=None, description="ModelVersion that a person has approved. It is served, whatever its figures are."
    )
    approved_by: str = Field(default="", max_length=200, description="Who has approved it.")


def _number_as_text(value: object) -> object:
    """Accept `cpu: 2` for `cpu: "2"`, as a Pod does."""
    return str(value) if type(value) in (int, float) else value


Quantity = Annotated[str, Field(max_length=32), BeforeValidator(_number_as_text)]
Quantities = Annotated[dict[str, Quantity], Field(max_length=16)]


class Resources(Part):
    requests: Quantities = Field(default={}, description="What is kept free for the container, such as cpu: 500m.")
    limits: Quantities = Field(default={}, description="The most that the container may use, such as memory: 4Gi.")


class Toleration(Part):
    key: str | None = Field(default=None, description="Taint that is tolerated; every taint where absent.")
    operator: Literal["Equal", "Exists"] = Field("Equal", description="How the taint's value is compared.")
    value: str | None = Field(default=None, description="The taint's value, for Equal.")
    effect: Literal["NoSchedule", "PreferNoSchedule", "NoExecute"] | None = Field(
        default=None, description="Effect that is tolerated; every effect where absent."
    )
    toleration_seconds: int | None = Field(default=None, ge=0, description="For how long NoExecute is tolerated.")


class JobSettings(Part):
    image: str | None = Field(
        default=None, min_length=1, description="Image of merge Jobs; the operator's default if absent."
    )
    image_pull_secrets: tuple[Name, ...] = Field(default=(), description="Names of Secrets for a private registry.")
    resources: Resources | None = Field(
        default=None,
        description="Resources of a Job's container. Each value has its own default. Requests: cpu 500m, "
        "ephemeral-storage 256Mi, and memory of 7 times the base model's weights, at least 1Gi. The memory limit is "
        "twice the request, at least 4Gi.",
    )
    node_selector: dict[str, str] = Field(default={}, description="Labels that a Job's node must have.")
    tolerations: tuple[Toleration, ...] = Field(
        default=(), max_length=32, description="Taints that a Job's Pod tolerates."
    )
    priority_class_name: str | None = Field(default=None, description="PriorityClass of a Job's Pod.")
    parallelism: int | None = Field(default=None, description=IGNORED)
    backoff_limit: int = Field(default=3, ge=0, le=20, description="Failed Pods of a Job after which it has failed.")
    ttl_seconds_after_finished: int = Field(
        default=86400, ge=60, le=10 * 365 * 86400, description="How long a finished Job and its logs are kept."
    )


class PolicySpec(Part):
    base_model_ref: str = Field(min_length=1, description="Name or sha256: digest of a base model in the store.")
    method: MethodChoice = Field(default=MethodChoice(), description="How vectors become one.")
    trigger: Trigger = Field(default=Trigger(), description="When arrivals become a version.")
    generations: GenerationSettings = Field(
        default=GenerationSettings(), description="How hospitals that come by train on."
    )
    gate: ReleaseGate | None = Field(
        default=None,
        description="What a Ready version must pass before clients get it. If absent, it only needs thresholds, where "
        "the served one has some.",
    )
    about: About = Field(default=About(), description="What only people know of the model; printed in its reports.")
    job: JobSettings = Field(default=JobSettings(), description="How Jobs run; of no meaning without Kubernetes.")
    history_limit: int = Field(default=5, ge=1, description="Ready versions that are kept.")
    retention_days: float = Field(
        default=30, ge=0, le=3650, description="How long the objects of ended versions and erased vectors are kept."
    )
    suspend: bool = Field(default=False, description="true: no new version is started.")
    calibration: Ignored = None
    evaluation: Ignored = None
    head: Ignored = None
    export: Ignored = None

    def check(self) -> None:
        """Raises ConfigError if the method is unknown, or cannot do what the rest of the policy asks."""
        self.method.check()
        if self.method.name == "krum" and (self.trigger.together or 1) > 1:
            raise ConfigError(
                f"trigger.together is {self.trigger.together}, and krum releases one hospital's vector as it is",
                remedy="choose another method, or leave trigger.together out",
            )


class PolicyStatus(Part):
    observed_generation: int | None = Field(
        default=None, description="The metadata.generation that this status is about."
    )
    latest_version: str | None = Field(default=None, description="The version that became Ready last.")
    served_version: str | None = Field(default=None, description="The version that clients get.")
    waiting_for: str = Field(default="", description="What the policy waits for, as a sentence.")
    alone: tuple[Name, ...] = Field(
        default=(), description="Hospitals whose new vector waits for those of others, to enter a version with them."
    )
    parted: tuple[Name, ...] = Field(
        default=(), description="Hospitals that are asked for a new vector, as the old one would give others away."
    )
    conditions: tuple[Condition, ...] = Field(
        default=(),
        description="Ready: whether the policy is carried out. Stalled: it must be changed first. ModelAvailable: "
        "whether clients get a version. Company: whether versions give no single hospital away. StoreHasRoom: "
        "whether the store takes another vector. Described: whether it says what the model is for. Guarded: whether "
        "the deny list is understood. ConsentConfirmed: whether every hospital has confirmed its consent since a "
        "restore.",
    )


class MergePolicy(Resource):
    """When and how the vectors of a base model are merged."""

    kind_name: ClassVar[str] = "MergePolicy"
    plural: ClassVar[str] = "mergepolicies"
    metadata: PolicyMetadata
    spec: PolicySpec
    status: PolicyStatus = PolicyStatus()

    @property
    def described(self) -> bool:
        """True if it says what the model is for."""
        return "purpose" in self.spec.about.stated()

    @property
    def approved(self) -> str | None:
        """The version that clients get whatever its figures are, since a person has approved it."""
        return self.spec.gate.approved if self.spec.gate else None

    @property
    def ignored(self) -> str:
        """The fields of this policy that nothing reads any more, as a sentence; empty if it has none."""
        spec = self.spec
        fields = {name: getattr(spec, name) for name in ("calibration", "evaluation", "head", "export")}
        fields["method.parameters"] = spec.method.parameters if spec.method.name == AUTO else None
        fields |= {"method.candidates": spec.method.candidates, "job.parallelism": spec.job.parallelism}
        given = [f"spec.{name}" for name, value in fields.items() if value]
        return f"ignored, and can be removed: {', '.join(given)}" if given else ""
