"""The oldest Kubernetes takes what the charts make, in a namespace that allows only restricted Pods."""

from __future__ import annotations

import copy
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest

from tests.charts.rendering import (
    AGENT,
    AGGREGATOR,
    CHARTS,
    NAMESPACE,
    SET_IDS,
    SETS,
    Json,
    find,
    pod_of,
    render,
    run_helm,
)
from tests.cluster.aggregation import Namespace
from tests.cluster.client import Cluster, KubectlFailed

LEVELS = ("enforce", "warn")  # only Pods are refused; for what makes them there is a warning
FOREIGN = ("cert-manager.io/v1", "monitoring.coreos.com/v1")  # not known to this server


@pytest.fixture(scope="module")
def site(cluster: Cluster, crds: tuple[str, ...]) -> Cluster:
    """The cluster with the definitions, a restricted namespace, and what the sets of values name."""
    restricted = {f"pod-security.kubernetes.io/{level}": "restricted" for level in LEVELS}
    for each in (
        {"apiVersion": "v1", "kind": "Namespace", "metadata": {"name": NAMESPACE, "labels": restricted}},
        {"apiVersion": "v1", "kind": "ServiceAccount", "metadata": {"name": "default", "namespace": NAMESPACE}},
        {"apiVersion": "scheduling.k8s.io/v1", "kind": "PriorityClass", "metadata": {"name": "low"}, "value": -1},
        {"apiVersion": "node.k8s.io/v1", "kind": "RuntimeClass", "metadata": {"name": "nvidia"}, "handler": "nvidia"},
    ):
        cluster.apply(each)
    return cluster


def would_take(cluster: Cluster, *objects: Json) -> None:
    """Asks the API server whether it would take objects; unknown fields and warnings are refusals."""
    for each in objects:
        cluster.create(each, namespace=NAMESPACE, dry_run=True, may_warn=False)


@pytest.mark.parametrize(("chart", "name", "values"), SETS, ids=SET_IDS)
def test_the_server_takes_every_object_and_every_pod_without_a_warning(
    helm: Path, site: Cluster, chart: str, name: str, values: Json
):
    objects = [each for each in render(helm, chart, values) if each["apiVersion"] not in FOREIGN]
    for account in (each for each in objects if each["kind"] == "ServiceAccount"):
        site.apply(account, namespace=NAMESPACE)  # a Pod needs its account
    would_take(site, *(each for each in objects if each["kind"] != "ServiceAccount"))
    would_take(site, *(bare("pod", pod) for each in objects if (pod := pod_of(each))))


def test_the_definitions_are_taken_and_stay_when_their_chart_is_removed(helm: Path, site: Cluster):
    notes = run_helm(
        helm, "install", "definitions", str(CHARTS / "crds"), "--take-ownership", f"--namespace={NAMESPACE}",
        kubeconfig=site.kubeconfig,
    )  # fmt: skip
    assert "kubectl explain" in notes
    run_helm(helm, "uninstall", "definitions", f"--namespace={NAMESPACE}", kubeconfig=site.kubeconfig)
    kept = [each["metadata"]["name"] for each in site.get("crd")["items"]]
    assert all(f"{kind}.datavector.dev" in kept for kind in ("basemodels", "datavectors", "mergepolicies"))


def test_an_aggregator_that_brings_the_crds_leaves_existing_ones_as_they_are(cluster: Cluster, release):
    def versions() -> dict[str, str]:
        kinds = ("crd", "validatingadmissionpolicies")
        metadata = [manifest["metadata"] for kind in kinds for manifest in cluster.get(kind)["items"]]
        return {entry["uid"]: entry["generation"] for entry in metadata}

    before = versions()
    release("install", "aggregator", {"crds": {"enabled": True}})
    release("uninstall", "aggregator")
    assert versions() == before


def bare(name: str, template: Json) -> Json:
    """A Pod as a workload makes it."""
    pod = copy.deepcopy(template)
    pod["metadata"] = {**pod["metadata"], "name": name}
    pod["spec"].setdefault("restartPolicy", "Always")
    return {"apiVersion": "v1", "kind": "Pod", **pod}


def test_a_pod_that_is_not_restricted_would_have_been_refused(helm: Path, site: Cluster):
    pod = bare("root", pod_of(find(render(helm, "agent", AGENT), "Deployment")) or {})
    pod["spec"]["securityContext"]["runAsNonRoot"] = False
    with pytest.raises(KubectlFailed, match="violates PodSecurity"):
        would_take(site, pod)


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
    let_go(Namespace(cluster, namespace))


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
def test_a_release_is_upgraded_and_rolled_back_and_leaves_its_volume(
    cluster: Cluster, namespace: str, release: Callable[..., str], chart: str, before: Json, after: Json
):
    space = Namespace(cluster, namespace)
    release("install", chart, before)
    made = release("get manifest", chart)
    release("upgrade", chart, after)
    let_go(space)
    assert release("get manifest", chart) != made
    release("rollback", chart)
    assert release("get manifest", chart) == made
    release("uninstall", chart)
    let_go(space)
    kept = {"agent": "state", "aggregator": "store"}[chart]
    assert f"real-{chart}-{kept}" in [each["metadata"]["name"] for each in space.items("pvc")]


def let_go(space: Namespace) -> None:
    """Lets deleted volumes and claims go, as controllers do once no Pod uses them; this server has none."""
    for kind in ("pv", "pvc"):
        for each in space.items(kind):
            of = each["spec"].get("claimRef", each["metadata"])["namespace"]
            if of == space.name and "deletionTimestamp" in each["metadata"]:
                space.patch(f"{kind}/{each['metadata']['name']}", {"metadata": {"finalizers": None}})


def test_notes_name_what_is_missing_and_the_value_to_change(release: Callable[..., str]):
    agent = release("install", "agent", {**AGENT, "data": {"existingClaim": "images"}})
    assert "no Secret north-tls (value tls.secret)" in agent
    assert "no PersistentVolumeClaim images (value data.existingClaim)" in agent
    aggregator = release("install", "aggregator", AGGREGATOR)
    assert "no Secret aggregator-tls (value tls.secret)" in aggregator
    assert "datavector-crds" not in aggregator  # they are there
