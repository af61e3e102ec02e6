"""The oldest supported Kubernetes accepts the rendered charts, in a namespace that allows only restricted Pods."""

import copy
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest

from devcluster.client import Cluster, KubectlFailed
from tests.charts.rendering import (
    AGENT,
    AGGREGATOR,
    CHARTS,
    NAMESPACE,
    SET_IDS,
    SETS,
    Json,
    find,
    for_helm,
    pod_of,
    render,
    run_helm,
)
from tests.cluster.aggregation import Namespace

LEVELS = ("enforce", "warn")  # only Pods are refused; workloads only get a warning
THIRD_PARTY_APIS = ("cert-manager.io/v1", "monitoring.coreos.com/v1")  # not known to this server


@pytest.fixture(scope="module")
def restricted_cluster(cluster: Cluster, crds: tuple[str, ...]) -> Cluster:
    """The cluster with the CRDs, a restricted namespace, and the objects that the sample values refer to."""
    restricted = {f"pod-security.kubernetes.io/{level}": "restricted" for level in LEVELS}
    for manifest in (
        {"apiVersion": "v1", "kind": "Namespace", "metadata": {"name": NAMESPACE, "labels": restricted}},
        {"apiVersion": "v1", "kind": "ServiceAccount", "metadata": {"name": "default", "namespace": NAMESPACE}},
        {"apiVersion": "scheduling.k8s.io/v1", "kind": "PriorityClass", "metadata": {"name": "low"}, "value": -1},
        {"apiVersion": "node.k8s.io/v1", "kind": "RuntimeClass", "metadata": {"name": "nvidia"}, "handler": "nvidia"},
    ):
        cluster.apply(manifest)
    return cluster


def dry_run_create(cluster: Cluster, *objects: Json) -> None:
    """Create objects in a server-side dry run. Unknown fields and warnings are errors."""
    for manifest in objects:
        cluster.create(manifest, namespace=NAMESPACE, dry_run=True, may_warn=False)


@pytest.mark.parametrize(("chart", "name", "values"), SETS, ids=SET_IDS)
def test_api_server_accepts_all_rendered_objects_and_pods_without_warnings(
    helm: Path, restricted_cluster: Cluster, chart: str, name: str, values: Json
):
    objects = [manifest for manifest in render(helm, chart, values) if manifest["apiVersion"] not in THIRD_PARTY_APIS]
    for account in (manifest for manifest in objects if manifest["kind"] == "ServiceAccount"):
        restricted_cluster.apply(account, namespace=NAMESPACE)  # a Pod needs its account
    dry_run_create(restricted_cluster, *(manifest for manifest in objects if manifest["kind"] != "ServiceAccount"))
    dry_run_create(
        restricted_cluster, *(pod_from_template("pod", pod) for manifest in objects if (pod := pod_of(manifest)))
    )


def test_crds_survive_uninstall_of_their_chart(helm: Path, restricted_cluster: Cluster):
    notes = run_helm(
        helm, "install", "definitions", str(CHARTS / "crds"), "--take-ownership", f"--namespace={NAMESPACE}",
        kubeconfig=restricted_cluster.kubeconfig,
    )  # fmt: skip
    assert "kubectl explain" in notes
    run_helm(helm, "uninstall", "definitions", f"--namespace={NAMESPACE}", kubeconfig=restricted_cluster.kubeconfig)
    kept = [crd["metadata"]["name"] for crd in restricted_cluster.get("crd")["items"]]
    assert all(f"{kind}.datavector.dev" in kept for kind in ("basemodels", "datavectors", "mergepolicies"))


def test_aggregator_chart_with_crds_enabled_leaves_existing_crds_unchanged(cluster: Cluster, release):
    def versions() -> dict[str, str]:
        kinds = ("crd", "validatingadmissionpolicies")
        metadata = [manifest["metadata"] for kind in kinds for manifest in cluster.get(kind)["items"]]
        return {entry["uid"]: entry["generation"] for entry in metadata}

    before = versions()
    release("install", "aggregator", {"crds": {"enabled": True}})
    release("uninstall", "aggregator")
    assert versions() == before


def pod_from_template(name: str, template: Json) -> Json:
    """A Pod as a workload makes it."""
    pod = copy.deepcopy(template)
    pod["metadata"] = {**pod["metadata"], "name": name}
    pod["spec"].setdefault("restartPolicy", "Always")
    return {"apiVersion": "v1", "kind": "Pod", **pod}


def test_restricted_namespace_rejects_root_pod(helm: Path, restricted_cluster: Cluster):
    pod = pod_from_template("root", pod_of(find(render(helm, "agent", AGENT), "Deployment")) or {})
    pod["spec"]["securityContext"]["runAsNonRoot"] = False
    with pytest.raises(KubectlFailed, match="violates PodSecurity"):
        dry_run_create(restricted_cluster, pod)


@pytest.fixture
def release(helm: Path, cluster: Cluster, crds: tuple[str, ...], namespace: str) -> Iterator[Callable[..., str]]:
    """helm in a namespace of its own: `release("upgrade", "agent", values)`, `release("rollback", "agent")`."""

    def run(verb: str, chart: str, values: Json | None = None) -> str:
        folder = [str(CHARTS / chart)] if values else []
        return run_helm(
            helm, *verb.split(), f"real-{chart}", *folder, f"--namespace={namespace}",
            values=values, kubeconfig=cluster.kubeconfig,
        )  # fmt: skip

    yield run
    run_helm(
        helm, "uninstall", "real-agent", "real-aggregator", "--ignore-not-found", f"--namespace={namespace}",
        kubeconfig=cluster.kubeconfig,
    )  # fmt: skip
    remove_finalizers(Namespace(cluster, namespace))


@pytest.mark.parametrize(
    ("chart", "before", "after"),
    [
        ("agent", AGENT, {**AGENT, "training": {"epochs": 3}, "data": {"hostPath": "/srv/other"}}),
        ("agent", {**AGENT, "mode": "job"}, {**AGENT, "mode": "job", "training": {"epochs": 3}}),
        ("agent", {**AGENT, "mode": "job"}, {**AGENT, "mode": "cronjob"}),
        ("aggregator", AGGREGATOR, {**AGGREGATOR, "denied": ["south"], "service": {"type": "NodePort"}}),
    ],
    ids=["another folder", "another Job", "another mode", "another Service"],
)
def test_release_upgrades_rolls_back_and_keeps_its_volume_on_uninstall(
    cluster: Cluster, namespace: str, release: Callable[..., str], chart: str, before: Json, after: Json
):
    space = Namespace(cluster, namespace)
    release("install", chart, before)
    installed = release("get manifest", chart)
    release("upgrade", chart, after)
    remove_finalizers(space)
    assert release("get manifest", chart) != installed
    release("rollback", chart)
    assert release("get manifest", chart) == installed
    release("uninstall", chart)
    remove_finalizers(space)
    kept = {"agent": "state", "aggregator": "store"}[chart]
    assert f"real-{chart}-{kept}" in [claim["metadata"]["name"] for claim in space.items("pvc")]


@pytest.mark.parametrize("way_back", ["rollback", "upgrade"])
def test_release_takes_the_number_of_servers_back_from_the_autoscaler(helm, cluster, namespace, release, way_back):
    space = Namespace(cluster, namespace)
    serving = {"enabled": True, "open": True, "policy": "trial"}
    fixed = {"serving": serving | {"replicas": 3}}

    def replicas():
        return space.get("deployments/real-aggregator-serving")["spec"]["replicas"]

    release("install", "aggregator", fixed)
    # Without this, nobody would own the field later, and Helm 4 would see no conflict with the autoscaler.
    space.kubectl("scale", "deployments/real-aggregator-serving", "--replicas=1")
    release("upgrade", "aggregator", {"serving": serving | {"replicas": 2, "autoscaling": {"enabled": True}}})
    space.until(lambda: replicas() == 2)  # the autoscaler's minimum

    verb = for_helm(helm, f"$ helm {way_back} --force-conflicts").removeprefix("$ helm ")
    release(verb, "aggregator", fixed if way_back == "upgrade" else None)
    assert (replicas(), space.items("horizontalpodautoscalers")) == (3, [])


def remove_finalizers(space: Namespace) -> None:
    """Finalize deleted volumes and claims, as the controllers that this server lacks would."""
    if space.cluster.runs_pods:  # it has them
        kinds = "pv", "pvc"
        space.until(
            lambda: all("deletionTimestamp" not in item["metadata"] for kind in kinds for item in space.items(kind))
        )
        return
    for kind in ("pv", "pvc"):
        for resource in space.items(kind):
            claim_namespace = resource["spec"].get("claimRef", resource["metadata"])["namespace"]
            if claim_namespace == space.name and "deletionTimestamp" in resource["metadata"]:
                space.patch(f"{kind}/{resource['metadata']['name']}", {"metadata": {"finalizers": None}})


def test_install_notes_name_missing_objects_and_their_values(release: Callable[..., str]):
    agent = release("install", "agent", {**AGENT, "data": {"existingClaim": "images"}})
    assert "no Secret north-tls (value tls.secret)" in agent
    assert "no PersistentVolumeClaim images (value data.existingClaim)" in agent
    aggregator = release("install", "aggregator", AGGREGATOR)
    assert "no Secret aggregator-tls (value tls.secret)" in aggregator
    assert "datavector-crds" not in aggregator  # the CRDs are installed
