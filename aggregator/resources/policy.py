"""The MergePolicy resource: when and how the data vectors of a base model are merged.

Field names are a public API; their descriptions say what they mean.

Tests: tests/aggregator/resources/test_validation.py, tests/aggregator/resources/test_crds.py.
"""

from datetime import datetime, timedelta
from typing import Annotated, ClassVar, Literal, Self

from pydantic import BeforeValidator, Field, StringConstraints, model_validator

from aggregator.resources.common import Condition, FrozenModel, Metadata, Name, Resource
from aggregator.resources.update import NextUpdate, TrainingRequest, UpdateStatus
from datavector.errors import ConfigError
from datavector.merge import configure_method
from datavector.release.card_fields import CardFields

PolicyName = Annotated[str, StringConstraints(pattern=r"^[a-z0-9]([a-z0-9.-]{0,50}[a-z0-9])?$")]
Seconds = Annotated[float, Field(ge=0, le=10 * 365 * 86400)]


class PolicyMetadata(Metadata):
    name: PolicyName  # Version names append a hyphen and 10 hex digits, and must fit into a label (63 characters).


Parameters = dict[str, float]

AUTO = "auto"
NO_PURPOSE_MESSAGE = (
    "its reports cannot say what the model is for: state the intended use in spec.about.purpose, such as "
    '"helps dermatologists to find melanomas among photographs of moles"'
)


class MethodChoice(FrozenModel):
    name: str = Field(
        default=AUTO,
        description="Merge method; `datavector merge --methods` lists them. auto selects the base model's default.",
    )
    parameters: Parameters = Field(default={}, description="Numeric parameters of the method, such as scale.")

    def resolve(self, default_method: str) -> MethodChoice:
        """Return this choice, with `auto` replaced by the base model's `default_method`."""
        return MethodChoice(name=default_method) if self.name == AUTO else self

    def check(self) -> None:
        """Raise ConfigError if the method or one of its parameters is unknown."""
        if self.name != AUTO:
            configure_method(self.name, self.parameters)
        elif self.parameters:
            raise ConfigError("method.parameters are set, but method.name is auto", remedy="name their method")


class Trigger(FrozenModel):
    min_hospitals: int = Field(default=2, ge=1, description="Minimum number of hospitals whose vectors a merge adds.")
    together: int | None = Field(
        default=None,
        ge=1,
        description="Minimum cohort size, at most minHospitals. Defaults to 2, or to 1 if minHospitals is 1. "
        "With 1, anyone who gets the models can compute a hospital's vector. See docs/architecture.md#cohorts.",
    )
    quiet_period_seconds: Seconds = Field(
        default=60,
        description="Without expectedMembers, the first merge begins once no upload has arrived for this long.",
    )
    max_wait_seconds: Seconds = Field(
        default=3600,
        description="Maximum delay of that merge after enough hospitals have uploaded. At least quietPeriodSeconds.",
    )
    min_interval_seconds: Seconds | None = Field(
        default=None,
        description="Minimum time from the start of an update until new data begin the next. If it is set, running "
        "agents look for new images by themselves. See docs/coordinate-hospitals.md#new-images.",
    )

    @model_validator(mode="after")
    def _check_bounds(self) -> Self:
        if self.max_wait_seconds < self.quiet_period_seconds:
            raise ValueError("maxWaitSeconds is shorter than quietPeriodSeconds")
        if self.together and self.together > self.min_hospitals:
            raise ValueError("together is more than minHospitals")
        return self

    @property
    def min_cohort_size(self) -> int:
        """The fewest hospitals with a new vector in each merge: `together`, or its default."""
        return self.together or min(2, self.min_hospitals)


class GenerationSettings(FrozenModel):
    most: int = Field(
        default=1,
        ge=0,
        le=100,
        description="Maximum number of retrainings in an update. With 0, hospitals train only from the base model.",
    )
    min_hospitals: int | None = Field(
        default=None,
        ge=1,
        description="Minimum number of hospitals in a merged model's latest generation before hospitals retrain from "
        "it. Defaults to trigger.minHospitals.",
    )
    wait_seconds: Seconds | None = Field(
        default=None,
        description="How long a step of an update waits for members. Defaults to one day. "
        "See docs/architecture.md#when-a-merge-happens.",
    )

    @property
    def max_wait(self) -> timedelta:
        return timedelta(days=1) if self.wait_seconds is None else timedelta(seconds=self.wait_seconds)


class GateCriterion(FrozenModel):
    label: str = Field(min_length=1, description="Class of the base model, such as melanoma.")
    measure: Literal["sensitivity", "specificity", "auroc"] = Field(
        description="The metric to check. See docs/coordinate-hospitals.md#release-gate."
    )
    least: float | None = Field(default=None, ge=0, le=1, description="Minimum value of the metric.")
    most_below: float | None = Field(
        default=None,
        ge=0,
        le=1,
        description="Maximum drop of the metric below the served version's, at the hospitals that evaluated both.",
    )


class ReleaseGate(FrozenModel):
    demands: tuple[GateCriterion, ...] = Field(
        default=(),
        max_length=32,
        description="Criteria that a version must meet. If empty, every version needs manual approval.",
    )
    min_hospitals: int = Field(
        default=2, ge=1, description="Hospitals that must have evaluated a version before the criteria are checked."
    )
    approved: Name | None = Field(
        default=None, description="Manually approved ModelVersion. It is served regardless of the criteria."
    )
    approved_by: str = Field(default="", max_length=200, description="Name of the approver.")


def _number_as_text(value: object) -> object:
    """Accept `cpu: 2` for `cpu: "2"`, as a Pod spec does."""
    return str(value) if type(value) in (int, float) else value


Quantity = Annotated[str, Field(max_length=32), BeforeValidator(_number_as_text)]
Quantities = Annotated[dict[str, Quantity], Field(max_length=16)]


class Resources(FrozenModel):
    requests: Quantities = Field(default={}, description="Resource requests of the container, such as cpu: 500m.")
    limits: Quantities = Field(default={}, description="Resource limits of the container, such as memory: 4Gi.")


class Toleration(FrozenModel):
    key: str | None = Field(default=None, description="Taint key to tolerate. If absent, all taints match.")
    operator: Literal["Equal", "Exists"] = Field("Equal", description="How the taint's value is compared.")
    value: str | None = Field(default=None, description="Taint value to match, for the operator Equal.")
    effect: Literal["NoSchedule", "PreferNoSchedule", "NoExecute"] | None = Field(
        default=None, description="Taint effect to tolerate. If absent, all effects match."
    )
    toleration_seconds: int | None = Field(default=None, ge=0, description="How long a NoExecute taint is tolerated.")


class JobSettings(FrozenModel):
    image: str | None = Field(
        default=None, min_length=1, description="Container image of merge Jobs. Defaults to the operator's setting."
    )
    image_pull_secrets: tuple[Name, ...] = Field(default=(), description="Names of Secrets for a private registry.")
    resources: Resources | None = Field(
        default=None,
        description="Resources of the Job's container. Each value has its own default. Requests: cpu 500m, "
        "ephemeral-storage 256Mi, and memory of 7 times the base model's weights, at least 1Gi. The memory limit is "
        "twice the request, at least 4Gi.",
    )
    node_selector: dict[str, str] = Field(default={}, description="Node selector of the Job's Pod.")
    tolerations: tuple[Toleration, ...] = Field(default=(), max_length=32, description="Tolerations of the Job's Pod.")
    priority_class_name: str | None = Field(default=None, description="PriorityClass of the Job's Pod.")
    backoff_limit: int = Field(default=3, ge=0, le=20, description="Number of retries before the Job is marked failed.")
    ttl_seconds_after_finished: int = Field(
        default=86400, ge=60, le=10 * 365 * 86400, description="How long a finished Job and its logs are kept."
    )


class PolicySpec(FrozenModel):
    base_model_ref: str = Field(min_length=1, description="Name or sha256: digest of a base model in the store.")
    method: MethodChoice = Field(default=MethodChoice(), description="How the vectors are merged.")
    trigger: Trigger = Field(default=Trigger(), description="When uploads are merged into a new version.")
    generations: GenerationSettings = Field(
        default=GenerationSettings(), description="Whether and when hospitals retrain from a merged model."
    )
    gate: ReleaseGate | None = Field(
        default=None,
        description="Release gate that a Ready version must pass before it is served. Some checks apply even without "
        "a gate. See docs/coordinate-hospitals.md#release-gate.",
    )
    pinned_version: Name | None = Field(
        default=None,
        description="Version that clients get in place of newer ones: a finished model that has passed the gate. "
        "See docs/coordinate-hospitals.md#pin-a-version.",
    )
    about: CardFields = Field(
        default=CardFields(), description="Model card fields, such as the intended use; shown in reports."
    )
    expected_members: tuple[Name, ...] | None = Field(
        default=None,
        max_length=1000,
        description="Hospitals that updates wait for. Defaults to all known hospitals. This does not restrict access.",
    )
    job: JobSettings = Field(default=JobSettings(), description="Settings of merge Jobs. Ignored outside Kubernetes.")
    history_limit: int = Field(default=5, ge=1, description="Number of Ready versions to keep.")
    retention_days: float = Field(
        default=30,
        ge=0,
        le=3650,
        description="How long the resources of deleted vectors and of Superseded, Failed or Revoked versions are kept.",
    )
    suspend: bool = Field(default=False, description="If true, no new version is started.")

    def check(self) -> None:
        """Raise ConfigError if the merge method is unknown, or is incompatible with the rest of the policy."""
        self.method.check()
        if self.method.name == "krum" and (self.trigger.together or 1) > 1:
            raise ConfigError(
                f"trigger.together is {self.trigger.together}, and krum releases one hospital's vector as it is",
                remedy="choose another method, or leave trigger.together out",
            )


class PolicyStatus(FrozenModel):
    observed_generation: int | None = Field(
        default=None, description="The metadata.generation that this status is based on."
    )
    latest_version: str | None = Field(default=None, description="The version that became Ready most recently.")
    served_version: str | None = Field(default=None, description="The version that is served to clients.")
    waiting_for: str = Field(default="", description="What the policy is doing, in at most 120 characters.")
    update: UpdateStatus | None = Field(default=None, description="The running or last update of the model.")
    next_update: NextUpdate = Field(default=NextUpdate(), description="Why and when the next update begins.")
    erasure_deadline: datetime | None = Field(
        default=None, description="When an erasure revokes the served version, unless another has replaced it."
    )
    training: TrainingRequest | None = Field(default=None, description="The training that hospitals are asked for.")
    keeping_images: tuple[Name, ...] = Field(
        default=(), description="Hospitals that are asked to leave new images for the next update."
    )
    cohort_size: int = Field(
        default=1, description="Minimum number of new vectors in a merge; 1 if the method reveals vectors anyway."
    )
    top_up_hospitals: tuple[Name, ...] = Field(default=(), description="Hospitals that would train a top-up.")
    conditions: tuple[Condition, ...] = Field(
        default=(),
        description="Ready: the policy is being reconciled. Stalled: its spec must be corrected. ModelAvailable: a "
        "version is served. Company: cohorts prevent versions from revealing a single hospital's vector. StoreHasRoom: "
        "the store has room for another vector. Described: the intended use is stated. Guarded: the deny list is "
        "valid. ConsentConfirmed: every contributor's withdrawals have arrived since the last restore. "
        "BaseModelCurrent: the base model is not retired. UploadsUsed: nothing is quarantined or left out. "
        "AgentsWorking: no member reports a failure. ErasuresDone: no erasure waits for anyone. "
        "Pinned: clients get the pinned version; absent without a pin.",
    )


class MergePolicy(Resource):
    """When and how the data vectors of a base model are merged."""

    kind_name: ClassVar[str] = "MergePolicy"
    plural: ClassVar[str] = "mergepolicies"
    metadata: PolicyMetadata
    spec: PolicySpec
    status: PolicyStatus = PolicyStatus()

    @property
    def has_purpose(self) -> bool:
        """Whether the policy states the model's intended use."""
        return "purpose" in self.spec.about.stated()

    @property
    def approved_version(self) -> str | None:
        """The name of the manually approved version, which is served regardless of the gate's criteria."""
        return self.spec.gate.approved if self.spec.gate else None
