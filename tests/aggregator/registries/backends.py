"""The three places for resources, with what an administrator does in each."""

from __future__ import annotations

import shutil
import uuid
from pathlib import Path

import pytest

from aggregator.cluster.api_client import KubernetesClient
from aggregator.cluster.registry import ClusterRegistry
from aggregator.control.registry import Registry
from aggregator.embedded.registry import REGISTRY_FILE, SqliteRegistry, approve, retry
from aggregator.resources.common import Resource
from aggregator.resources.version import ModelVersion
from datavector.apps.simulation.memory_aggregator import MemoryRegistry
from datavector.errors import ApiUnavailable
from devcluster.client import Cluster
from tests.cluster.aggregation import Namespace

KUBERNETES = pytest.param("kubernetes", marks=pytest.mark.kubernetes)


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

    def delete(self, resource: Resource) -> None:
        self.space.delete(f"{resource.plural}/{resource.name}")

    def approve(self, version: ModelVersion, by: str) -> None:
        gate = {"approved": version.name, "approvedBy": by}
        self.space.patch(f"mergepolicies/{version.spec.policy_ref}", {"spec": {"gate": gate}})
        self.refresh()
