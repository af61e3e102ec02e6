"""The interface through which the reconciler stores resources, in SQLite or in the Kubernetes API.

The resources are Kubernetes-style objects: policies, vectors, versions and base models.

Tests: tests/aggregator/registries/test_contract.py, tests/aggregator/registries/test_stories.py.
"""

from abc import ABC, abstractmethod

from aggregator.resources.common import Resource
from aggregator.resources.policy import MergePolicy
from aggregator.resources.vector import DataVector
from aggregator.resources.version import ModelVersion, Phase
from datavector.errors import ApiConflict, ApiRejected


class ResourceReader(ABC):
    """Read access to resources."""

    @abstractmethod
    def all[ResourceT: Resource](self, kind: type[ResourceT]) -> list[ResourceT]:
        """List the resources of a kind, in no particular order."""

    def by_name[ResourceT: Resource](self, kind: type[ResourceT]) -> dict[str, ResourceT]:
        return {resource.name: resource for resource in self.all(kind)}

    def policies(self) -> list[MergePolicy]:
        return self.all(MergePolicy)

    def vectors(self) -> list[DataVector]:
        return self.all(DataVector)

    def versions(self) -> list[ModelVersion]:
        return self.all(ModelVersion)


class Registry(ResourceReader):
    """Read and write access to resources. Every change is durable when the call returns.

    All registries behave as the Kubernetes API does: each write gives the resource a new `metadata.resource_version`.
    """

    @abstractmethod
    def add[ResourceT: Resource](self, resource: ResourceT) -> ResourceT:
        """Create a resource with its status, and return it. If the name is taken, return the existing one unchanged."""

    @abstractmethod
    def save(self, resource: Resource) -> None:
        """Replace a resource's status. The spec belongs to the user, and stays unchanged.

        Raises:
            ApiConflict: The resource has changed, or was deleted, since this copy was read.
            ApiRejected: The status would undo a withdrawal or a revocation, or is not stored as it was sent.
        """

    @abstractmethod
    def withdraw(self, vector: DataVector) -> None:
        """Set a vector's consent to Withdrawn, even from a stale copy. Raise ApiConflict if it was deleted."""

    @abstractmethod
    def remove(self, resource: Resource) -> None:
        """Delete a resource, if it still exists."""

    def check_altered_writes(self) -> None:
        """Repeat the writes that were stored with other values, and raise ApiRejected while one is still wrong."""

    def is_complete(self) -> bool:
        """Whether every resource could be parsed. If not, a file that seems unused may belong to an unparsed one."""
        return True


def deleted_error(resource: Resource) -> ApiConflict:
    return ApiConflict(f"{resource.kind_name} {resource.name}", "it was deleted")


def with_saved_status[ResourceT: Resource](stored: ResourceT, resource: ResourceT) -> ResourceT:
    """Return `stored` with the status of `resource`, after the checks of the API server and the CRDs. See `save`."""
    subject = f"{resource.kind_name} {resource.name}"
    if resource.metadata.resource_version != stored.metadata.resource_version:
        raise ApiConflict(subject, "this copy is stale")
    if isinstance(stored, DataVector) and stored.status.withdrawn_at not in (None, resource.status.withdrawn_at):
        raise ApiRejected(subject, "withdrawnAt cannot change once it is set")
    is_revoked = isinstance(stored, ModelVersion) and stored.status.phase is Phase.REVOKED
    if is_revoked and resource.status.phase is not Phase.REVOKED:
        raise ApiRejected(subject, "a Revoked version stays Revoked")
    return stored.model_copy(update={"status": resource.status})


def with_resource_version[ResourceT: Resource](resource: ResourceT, resource_version: str) -> ResourceT:
    metadata = resource.metadata.model_copy(update={"resource_version": resource_version})
    return resource.model_copy(update={"metadata": metadata})
