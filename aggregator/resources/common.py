"""The objects that the aggregator reconciles: group datavector.dev/v1alpha1.

The objects are the same in the embedded mode (rows of SQLite) and in Kubernetes (custom resources, whose definitions
`make crds` makes of these classes). Field names are camelCase outside and snake_case here.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from datetime import UTC, datetime
from types import MappingProxyType
from typing import Annotated, Any, ClassVar, Literal, Self, get_args

from pydantic import BaseModel as Schema
from pydantic import ConfigDict, Field, StringConstraints
from pydantic.alias_generators import to_camel

GROUP, API_VERSION = "datavector.dev", "v1alpha1"
LONG_AGO = datetime(1970, 1, 1, tzinfo=UTC)

# Names of objects, as Kubernetes limits them. A hospital's or policy's is shorter: longer names and labels contain it.
ObjectName = Annotated[str, StringConstraints(pattern=r"^[a-z0-9]([a-z0-9.-]{0,251}[a-z0-9])?$")]
Name = Annotated[str, StringConstraints(pattern=r"^[a-z0-9]([a-z0-9.-]{0,61}[a-z0-9])?$")]
Digest = Annotated[str, StringConstraints(pattern=r"^sha256:[0-9a-f]{64}$")]


class Part(Schema):
    """A piece of a resource: camelCase outside, unknown fields are errors, values do not change."""

    model_config = ConfigDict(
        alias_generator=to_camel, populate_by_name=True, extra="forbid", frozen=True, allow_inf_nan=False
    )


class Metadata(Part):
    """An object's metadata. `uid`, `resource_version` and `generation` come from Kubernetes."""

    name: ObjectName
    creation_timestamp: datetime | None = None
    uid: str | None = None
    resource_version: str | None = None
    generation: int | None = None


class Resource(Part):
    """The fields that every object has. Its `kind` is the class's `kind_name`."""

    kind_name: ClassVar[str]
    plural: ClassVar[str]

    api_version: Literal["datavector.dev/v1alpha1"] = "datavector.dev/v1alpha1"
    metadata: Metadata
    spec: Any
    status: Any

    @property
    def name(self) -> str:
        return self.metadata.name

    def condition(self, kind: str) -> Condition:
        """The condition of this type. One that the object does not have says nothing."""
        return next((each for each in self.status.conditions if each.type == kind), ABSENT)

    def with_status(self, said: Said = MappingProxyType({}), now: datetime = LONG_AGO, **changes: Any) -> Self:
        """This object with another status; itself, if the status has all that already.

        Args:
            said: conditions to replace, add or remove. Each keeps the time at which its status last changed.
            changes: other fields of the status.
        """
        found = {condition.type: condition for condition in self.status.conditions}
        for kind, new in said.items():
            if new is None:
                found.pop(kind, None)
                continue
            before, (status, reason, message) = self.condition(kind), new
            since = before.last_transition_time if kind in found and before.status == status else now
            found[kind] = Condition(
                type=kind, status=status, reason=reason, message=message,
                observed_generation=self.metadata.generation, last_transition_time=since,
            )  # fmt: skip
        status = self.status.model_copy(update={**changes, "conditions": tuple(found.values())})
        return self if status == self.status else self.model_copy(update={"status": status})

    def dump(self) -> dict[str, Any]:
        """The object as JSON data, with `kind`."""
        return {"kind": self.kind_name, **self.model_dump(mode="json", by_alias=True, exclude_none=True)}

    @classmethod
    def parse(cls, content: dict[str, Any], *, unknown: Literal["forbid", "ignore"] = "forbid") -> Self:
        """The object of JSON data, with or without `kind`; only camelCase names are fields.

        Args:
            unknown: "forbid" makes fields that this program does not know an error, "ignore" drops them.
        Raises:
            pydantic.ValidationError: a forbidden field, or a wrong value.
        """
        fields = {key: value for key, value in content.items() if key != "kind"}
        return cls.model_validate(fields, extra=unknown, by_alias=True, by_name=False)


def field_paths(part: type[Schema], begin: str = "") -> Iterator[str]:
    """The dotted names of all fields, as they are outside: `spec`, `spec.trigger`, `spec.trigger.minHospitals`."""
    for name, field in part.model_fields.items():
        path = f"{begin}{field.alias or name}"
        yield path
        for inner in (field.annotation, *get_args(field.annotation)):  # of tuple[Toleration, ...], too
            if isinstance(inner, type) and issubclass(inner, Schema):
                yield from field_paths(inner, f"{path}.")


ConditionStatus = Literal["True", "False", "Unknown"]


class Condition(Part):
    """A standard Kubernetes condition (https://kubernetes.io/docs/reference/using-api/, "Conditions")."""

    type: str = Field(description="What the condition is about, such as Ready.")
    status: ConditionStatus = Field(description="Whether it holds.")
    reason: str = Field(description="Why, as one word for programs.")
    message: str = Field(default="", description="Why, as a sentence for people, with what to do next.")
    observed_generation: int | None = Field(default=None, description="The metadata.generation that this was said of.")
    last_transition_time: datetime = Field(description="When the status last changed.")


ABSENT = Condition(type="", status="Unknown", reason="", last_transition_time=LONG_AGO)

Said = Mapping[str, tuple[ConditionStatus, str, str] | None]  # by type: status, reason, message; None for no condition


def ready(reason: str, message: str = "") -> Said:
    """The conditions of an object that is as its spec says."""
    return {"Ready": ("True", reason, message), "Stalled": None}


def not_ready(reason: str, message: str = "", *, stalled: bool = False) -> Said:
    """The conditions of an object that is not, or not yet, as its spec says.

    Args:
        stalled: waiting does not help. The object has ended, or a person must change something. Helm and Flux stop
            waiting, and report a failure.
    """
    return {"Ready": ("False", reason, message), "Stalled": ("True", reason, message) if stalled else None}


class Artifact(Part):
    digest: Digest = Field(description="SHA-256 of the content, as sha256:<hex>.")
    size: int = Field(gt=0, description="Bytes.")


def utc_now() -> datetime:
    return datetime.now(UTC)
