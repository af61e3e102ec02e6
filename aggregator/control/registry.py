"""The interface between the reconciliation and the keeper of the objects."""

from __future__ import annotations

from abc import ABC, abstractmethod
from typing import TypeVar

from aggregator.resources.common import Resource
from aggregator.resources.policy import MergePolicy
from aggregator.resources.vector import DataVector
from aggregator.resources.version import ModelVersion

AnyResource = TypeVar("AnyResource", bound=Resource)


class Objects(ABC):
    """The objects that are known."""

    @abstractmethod
    def all(self, kind: type[AnyResource]) -> list[AnyResource]:
        """The objects of a kind."""

    def by_name(self, kind: type[AnyResource]) -> dict[str, AnyResource]:
        return {each.name: each for each in self.all(kind)}

    def policies(self) -> list[MergePolicy]:
        return self.all(MergePolicy)

    def vectors(self) -> list[DataVector]:
        return self.all(DataVector)

    def versions(self) -> list[ModelVersion]:
        return self.all(ModelVersion)


class Registry(Objects):
    """Keeps the objects. Every change is durable when the call returns."""

    @abstractmethod
    def add(self, resource: AnyResource) -> AnyResource:
        """Records an object, and returns it. If there is one of that name already, that one stays and is returned."""

    @abstractmethod
    def save(self, resource: Resource) -> None:
        """Replaces the status of an object. Its spec stays: that is for people to change."""

    @abstractmethod
    def withdraw(self, vector: DataVector) -> None:
        """Sets the consent of a recorded vector to Withdrawn."""

    @abstractmethod
    def remove(self, resource: Resource) -> None:
        """Removes an object."""

    def complete(self) -> bool:
        """True if this program understands every object. If not, files may belong to one that it does not list."""
        return True
