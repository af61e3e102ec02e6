"""The informer cache of cluster resources, fed by lists, watches and API responses in any order."""

from collections.abc import Callable
from typing import Any

import pytest

from aggregator.cluster.api_client import KubernetesClient, ResourceKind
from aggregator.cluster.registry import Cache, ClusterRegistry
from aggregator.resources.vector import DataVector
from datavector.errors import ApiUnavailable, ObjectMissing
from devcluster.client import Cluster
from tests.aggregator.samples import vector
from tests.cluster.aggregation import Namespace

NORTH = vector("north")
SOUTH = vector("south")


def content(resource: DataVector, version: int) -> dict[str, Any]:
    """The object as the API has it at a resource version."""
    dumped = resource.dump()
    return {**dumped, "metadata": {**dumped["metadata"], "resourceVersion": str(version)}}


class FakeListApi:
    """An API client that lists these objects, and calls `meanwhile` before the list ends."""

    def __init__(self, version: int, *contents: dict[str, Any], meanwhile: Callable[[], object] = lambda: None) -> None:
        self.version, self.contents, self.meanwhile = version, contents, meanwhile

    def list(self, kind: ResourceKind, on_item: Callable[[dict[str, Any]], object], *, selector: str) -> str:
        for item in self.contents:
            on_item(item)
        self.meanwhile()
        return str(self.version)


def vector_cache() -> Cache:
    return ClusterRegistry(None).caches[DataVector]


def load(cache: Cache, listing: Any) -> None:
    cache.load(listing)


def withdrawn_by_name(cache: Cache) -> dict[str, bool]:
    return {data_vector.name: not data_vector.has_consent for data_vector in cache.all().values()}


# --- The cache ------------------------------------------------------------------------------------------------


def test_cache_ignores_older_resource_version():
    cache = vector_cache()
    cache.observe(content(vector("north", withdrawn=True), 7))
    cache.observe(content(NORTH, 5))
    assert withdrawn_by_name(cache) == {"north-1": True}


def test_late_response_does_not_resurrect_deleted_object():
    cache = vector_cache()
    cache.observe(content(NORTH, 7), gone=True)
    cache.observe(content(NORTH, 5))
    assert withdrawn_by_name(cache) == {}
    load(cache, FakeListApi(9))
    cache.observe(content(NORTH, 8))
    assert withdrawn_by_name(cache) == {}


def test_list_does_not_overwrite_updates_observed_while_listing():
    cache = vector_cache()

    def observe_responses() -> None:
        cache.observe(content(vector("north", withdrawn=True), 7))
        cache.observe(content(SOUTH, 8))

    load(cache, FakeListApi(6, content(NORTH, 5), meanwhile=observe_responses))
    assert withdrawn_by_name(cache) == {"north-1": True, "south-1": False}


def test_cache_accepts_lower_resource_versions_after_etcd_restore():
    cache = vector_cache()
    load(cache, FakeListApi(4, content(NORTH, 3)))
    cache.observe(content(SOUTH, 90))
    load(cache, FakeListApi(50, content(NORTH, 3)))
    assert withdrawn_by_name(cache) == {"north-1": False}
    cache.observe(content(vector("north", withdrawn=True), 51))
    assert withdrawn_by_name(cache) == {"north-1": True}


def test_cache_ignores_unknown_fields_but_is_incomplete_on_unknown_values():
    cache = vector_cache()
    newer = content(NORTH, 5)
    added = {part: {**newer[part], "colour": "red"} for part in ("spec", "status")}
    cache.observe({**newer, **added})
    assert withdrawn_by_name(cache) == {"north-1": False}
    assert cache.is_complete()
    other = content(SOUTH, 6)
    cache.observe({**other, "spec": {**other["spec"], "consent": "Maybe"}})
    assert withdrawn_by_name(cache) == {"north-1": False}
    assert not cache.is_complete()


def test_list_evicts_unlisted_objects_from_cache():
    cache = vector_cache()
    cache.observe(content(NORTH, 5))
    load(cache, FakeListApi(6, content(SOUTH, 4)))
    assert withdrawn_by_name(cache) == {"south-1": False}


def test_list_keeps_identity_of_unchanged_objects():
    cache = vector_cache()
    load(cache, FakeListApi(6, content(NORTH, 4), content(SOUTH, 5)))
    before = cache.all()
    load(cache, FakeListApi(8, content(NORTH, 4), content(vector("south", withdrawn=True), 7)))
    assert cache.all()["north-1"] is before["north-1"]
    assert withdrawn_by_name(cache) == {"north-1": False, "south-1": True}


def test_expired_continue_token_raises_api_unavailable():
    class ExpiredTokenClient(KubernetesClient):
        def __init__(self) -> None:
            self.server = "here"

        def _request_json(self, method: str, kind: ResourceKind, *path: str, **options: Any) -> dict[str, Any]:
            if "continue" in options["query"]:
                raise ObjectMissing(kind.full_name, "", "too old")
            return {"items": [], "metadata": {"continue": "more"}}

    with pytest.raises(ApiUnavailable, match="the continue token of a list has expired"):
        ExpiredTokenClient().list(ResourceKind.from_resource(DataVector), print)


# --- The API client -------------------------------------------------------------------------------------------


@pytest.fixture
def api(cluster: Cluster, crds: Any, namespace: str, monkeypatch: pytest.MonkeyPatch) -> KubernetesClient:
    """The API as an administrator."""
    space = Namespace(cluster, namespace)
    space.create({"apiVersion": "v1", "kind": "ServiceAccount", "metadata": {"name": "admin"}})
    space.bind("admin", "ClusterRole", "cluster-admin")
    monkeypatch.setenv("KUBECONFIG", str(cluster.kubeconfig_of(namespace, "admin")))
    return KubernetesClient(namespace)


def test_listing_a_kind_without_crd_raises_with_install_advice(api):
    with pytest.raises(
        ObjectMissing, match=r"strangers\.datavector\.dev is not there .* helm install with charts/crds"
    ):
        api.list(ResourceKind("apis/datavector.dev/v1alpha1", "strangers"), print)
