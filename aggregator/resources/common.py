"""Base classes and status conditions of the resources in the API group datavector.dev/v1alpha1.

The same classes describe custom resources in Kubernetes, and SQLite rows in an aggregator without Kubernetes.
`make crds` generates the CRDs from them. Field names are snake_case in Python and camelCase in JSON. They are a public
API: do not rename them.
"""

from collections.abc import Iterator, Mapping
from datetime import UTC, datetime, timedelta
from types import MappingProxyType
from typing import Annotated, Any, ClassVar, Literal, Self, get_args

from pydantic import BaseModel, ConfigDict, Field, StringConstraints
from pydantic.alias_generators import to_camel

from datavector.utils.clock import utc_now as utc_now

GROUP = "datavector.dev"
API_VERSION = "v1alpha1"
UNIX_EPOCH = datetime(1970, 1, 1, tzinfo=UTC)
MAX_CLOCK_SKEW = timedelta(minutes=5)  # between the machines that write timestamps

# The name of any resource, within Kubernetes' limit of 253 characters.
ObjectName = Annotated[str, StringConstraints(pattern=r"^[a-z0-9]([a-z0-9.-]{0,251}[a-z0-9])?$")]
# A short name, as of a hospital or policy: at most 63 characters, as it becomes part of labels and of other names.
Name = Annotated[str, StringConstraints(pattern=r"^[a-z0-9]([a-z0-9.-]{0,61}[a-z0-9])?$")]
Digest = Annotated[str, StringConstraints(pattern=r"^sha256:[0-9a-f]{64}$")]


class FrozenModel(BaseModel):
    """An immutable pydantic model with camelCase JSON keys that rejects unknown fields."""

    model_config = ConfigDict(
        alias_generator=to_camel, populate_by_name=True, extra="forbid", frozen=True, allow_inf_nan=False
    )


class Metadata(FrozenModel):
    """Resource metadata. The registry sets `resource_version`, and Kubernetes also `uid` and `generation`."""

    name: ObjectName
    creation_timestamp: datetime | None = None
    uid: str | None = None
    resource_version: str | None = None
    generation: int | None = None  # Kubernetes' revision of the spec; unrelated to training generations


class Resource(FrozenModel):
    """Base class of all resources. The class attribute `kind_name` is the Kubernetes `kind`."""

    kind_name: ClassVar[str]
    plural: ClassVar[str]

    api_version: Literal["datavector.dev/v1alpha1"] = "datavector.dev/v1alpha1"
    metadata: Metadata
    spec: Any
    status: Any

    @property
    def name(self) -> str:
        return self.metadata.name

    def condition(self, condition_type: str) -> Condition:
        """Return the condition of this type, or `ABSENT_CONDITION`, whose reason and message are empty."""
        matches = (condition for condition in self.status.conditions if condition.type == condition_type)
        return next(matches, ABSENT_CONDITION)

    def with_status(
        self, condition_changes: ConditionChanges = MappingProxyType({}), now: datetime = UNIX_EPOCH, **changes: Any
    ) -> Self:
        """Return a copy with a changed status, or this very object if nothing changes.

        Args:
            condition_changes: Conditions to add, replace or remove.
            now: The new `last_transition_time` of conditions whose status changes. Always pass it with
                `condition_changes`; the default serves only calls that change no condition.
            changes: New values of other status fields.
        """
        conditions = {condition.type: condition for condition in self.status.conditions}
        for condition_type, change in condition_changes.items():
            if change is None:
                conditions.pop(condition_type, None)
                continue
            condition_status, reason, message = change
            previous = self.condition(condition_type)
            has_same_status = condition_type in conditions and previous.status == condition_status
            conditions[condition_type] = Condition(
                type=condition_type,
                status=condition_status,
                reason=reason,
                message=message,
                observed_generation=self.metadata.generation,
                last_transition_time=previous.last_transition_time if has_same_status else now,
            )
        status = self.status.model_copy(update={**changes, "conditions": tuple(conditions.values())})
        return self if status == self.status else self.model_copy(update={"status": status})

    def dump(self) -> dict[str, Any]:
        """Serialise to JSON data, including `kind`."""
        return {"kind": self.kind_name, **self.model_dump(mode="json", by_alias=True, exclude_none=True)}

    @classmethod
    def parse(cls, content: dict[str, Any], *, unknown: Literal["forbid", "ignore"] = "forbid") -> Self:
        """Parse JSON data with camelCase keys. The key `kind` is optional.

        Args:
            unknown: Whether unknown fields are an error ("forbid") or are dropped ("ignore").

        Raises:
            pydantic.ValidationError: A field is forbidden or has an invalid value.
        """
        fields = {key: value for key, value in content.items() if key != "kind"}
        return cls.model_validate(fields, extra=unknown, by_alias=True, by_name=False)


def field_paths(model: type[BaseModel], prefix: str = "") -> Iterator[str]:
    """Yield the dotted JSON path of every field: `spec`, `spec.trigger`, `spec.trigger.minHospitals`, and so on."""
    for name, field in model.model_fields.items():
        path = f"{prefix}{field.alias or name}"
        yield path
        for nested in (field.annotation, *get_args(field.annotation)):  # get_args unwraps tuple[Toleration, ...]
            if isinstance(nested, type) and issubclass(nested, BaseModel):
                yield from field_paths(nested, f"{path}.")


ConditionStatus = Literal["True", "False", "Unknown"]


class Condition(FrozenModel):
    """A standard Kubernetes condition (https://kubernetes.io/docs/reference/using-api/, "Conditions")."""

    type: str = Field(description="Type of the condition, such as Ready.")
    status: ConditionStatus = Field(description="Whether the condition holds.")
    reason: str = Field(description="Machine-readable reason, in CamelCase.")
    message: str = Field(default="", description="Human-readable explanation, including what to do next.")
    observed_generation: int | None = Field(
        default=None, description="The metadata.generation that the condition is based on."
    )
    last_transition_time: datetime = Field(description="When the status last changed.")


ABSENT_CONDITION = Condition(type="", status="Unknown", reason="", last_transition_time=UNIX_EPOCH)

ConditionChanges = Mapping[str, tuple[ConditionStatus, str, str] | None]
"""(status, reason, message) by condition type. None removes the condition."""


def ready_conditions(reason: str, message: str = "") -> ConditionChanges:
    """Return the conditions of a resource that matches its spec."""
    return {"Ready": ("True", reason, message), "Stalled": None}


def not_ready_conditions(reason: str, message: str = "", *, stalled: bool = False) -> ConditionChanges:
    """Return the conditions of a resource that does not match its spec.

    Args:
        stalled: Whether waiting is pointless, because the resource is in a terminal state or needs manual action. Helm
            and Flux then stop waiting and report a failure.
    """
    return {"Ready": ("False", reason, message), "Stalled": ("True", reason, message) if stalled else None}


# The digest and size of a file in the aggregator's store.
class Artifact(FrozenModel):
    digest: Digest = Field(description="SHA-256 of the content, as sha256:<hex>.")
    size: int = Field(gt=0, description="Size in bytes.")


def discard_future(time: datetime, now: datetime) -> datetime:
    """Replace a timestamp from the future by the Unix epoch, so that a wrong clock cannot cause a long wait."""
    return time if time <= now + MAX_CLOCK_SKEW else UNIX_EPOCH
