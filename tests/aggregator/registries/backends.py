"""The three places for resources, with what an administrator does in each."""

import shutil
import uuid
from collections import defaultdict
from pathlib import Path

import pytest

from aggregator.cluster.api_client import KubernetesClient
from aggregator.cluster.registry import ClusterRegistry
from aggregator.control.registry import Registry, deleted_error, with_resource_version, with_saved_status
from aggregator.embedded.registry import REGISTRY_FILE, SqliteRegistry, approve, retry
from aggregator.resources.common import Resource
from aggregator.resources.policy import MergePolicy
from aggregator.resources.vector import Consent
from aggregator.resources.version import ModelVersion
from datavector.errors import ApiUnavailable
from devcluster.client import Cluster
from tests.cluster.aggregation import Namespace, manifest

KUBERNETES = pytest.param("kubernetes", marks=pytest.mark.kubernetes)


class MemoryRegistry(Registry):
    """Resources, by kind and name. Unlike the product's registries, it can be copied."""

    def __init__(self) -> None:
        self._resources = defaultdict(dict)

    def all(self, kind):
        return [*self._resources[kind].values()]

    def add(self, resource):
        return self._resources[type(resource)].get(resource.name) or self._write(resource)

    def save(self, resource) -> None:
        self._write(with_saved_status(self._require(resource), resource))

    def withdraw(self, vector) -> None:
        stored = self._require(vector)
        self._write(stored.model_copy(update={"spec": stored.spec.model_copy(update={"consent": Consent.WITHDRAWN})}))

    def remove(self, resource) -> None:
        self._resources[type(resource)].pop(resource.name, None)

    def set_policies(self, policies) -> None:
        for policy in policies:
            self._write(policy.model_copy(update={"status": self.add(policy).status}))

    def _require(self, resource):
        if resource.name not in self._resources[type(resource)]:
            raise deleted_error(resource)
        return self._resources[type(resource)][resource.name]

    def _write(self, resource):
        written = self._resources[type(resource)][resource.name] = with_resource_version(resource, uuid.uuid4().hex)
        return written


class Backend:
    """A registry that outlives the store's volume."""

    registry: Registry

    def __init__(self) -> None:
        self.open()

    def open(self) -> None:
        raise NotImplementedError

    def close(self) -> None:
        """Discard the resources."""

    def reset(self) -> None:
        """Start again without any resources, as after the loss of a cluster."""
        self.close()
        self.open()

    def refresh(self) -> None:
        """Let the registry see what others have changed, as the operator's watches do."""

    def set_policy(self, policy: MergePolicy) -> None:
        self.registry.set_policies([policy])

    def delete(self, resource: Resource) -> None:
        self.registry.remove(resource)

    def retry(self, version: ModelVersion) -> None:
        self.delete(version)
        self.refresh()


class MemoryBackend(Backend):
    def open(self) -> None:
        self.registry = MemoryRegistry()


class SqliteBackend(Backend):
    def __init__(self, folder: Path) -> None:
        self._folder = folder
        super().__init__()

    def open(self) -> None:
        self._folder.mkdir()
        self.registry = SqliteRegistry(self._folder / REGISTRY_FILE)

    def close(self) -> None:
        self.registry.close()
        shutil.rmtree(self._folder)

    def approve(self, version: ModelVersion, by: str) -> None:
        approve(self._folder, version.name, by)

    def retry(self, version: ModelVersion) -> None:
        retry(self._folder, version.name)


class KubernetesBackend(Backend):
    def __init__(self, cluster: Cluster) -> None:
        self._cluster = cluster
        super().__init__()

    def open(self) -> None:
        self.space = Namespace(self._cluster, f"test-{uuid.uuid4().hex[:8]}")
        self._cluster.create({"apiVersion": "v1", "kind": "Namespace", "metadata": {"name": self.space.name}})
        with pytest.MonkeyPatch.context() as patch:
            patch.setenv("KUBECONFIG", str(self._cluster.kubeconfig))
            patch.delenv("KUBERNETES_SERVICE_HOST", raising=False)  # in a Pod, the client would prefer its cluster
            self.api = KubernetesClient(self.space.name)
        self.registry = ClusterRegistry(self.api)

    def close(self) -> None:
        self._cluster.delete(f"namespaces/{self.space.name}", wait=False)

    def refresh(self) -> None:
        for cache in self.registry.caches.values():
            self.space.until(lambda cache=cache: self._load(cache))

    def _load(self, cache) -> bool:
        try:
            cache.load(self.api)
        except ApiUnavailable:  # the server is still filling its own cache of a new CRD
            return False
        return True

    def set_policy(self, policy: MergePolicy) -> None:
        self.space.apply(manifest(policy))
        self.refresh()

    def delete(self, resource: Resource) -> None:
        self.space.delete(f"{resource.plural}/{resource.name}")

    def approve(self, version: ModelVersion, by: str) -> None:
        gate = {"approved": version.name, "approvedBy": by}
        self.space.patch(f"mergepolicies/{version.spec.policy_ref}", {"spec": {"gate": gate}})
        self.refresh()
