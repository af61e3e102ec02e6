"""Who may do what in a namespace: its administrator, people with the chart's Roles, and the operator's token."""

from __future__ import annotations

import copy
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest

from aggregator.cluster.job_manifests import JobDefaults, merge_job
from aggregator.resources.common import GROUP
from aggregator.resources.policy import JobSettings
from tests.aggregator.samples import policy, vector, version
from tests.charts.rendering import AGENT, AGGREGATOR, CHARTS, run_helm
from tests.cluster.aggregation import CLAIM, Namespace
from tests.cluster.client import Cluster, KubectlFailed

Json = dict[str, Any]


@pytest.fixture
def person(space: Namespace, tmp_path: Path) -> Callable[..., Cluster]:
    """The way in of somebody with one Role: `person("admin", "ClusterRole", "admin")`."""

    def make(name: str, kind: str, role: str) -> Cluster:
        space.create({"apiVersion": "v1", "kind": "ServiceAccount", "metadata": {"name": name}})
        space.bind(name, kind, role)
        return Cluster(space.cluster.kubeconfig_of(space.name, name), tmp_path, kubectl=space.cluster.program)

    return make


def may_patch(person: Cluster, plural: str, *, part: str = "") -> bool:
    """As `kubectl auth can-i patch`."""
    what = {"namespace": person.connection.namespace, "verb": "patch", "group": GROUP}
    spec = {"resourceAttributes": {**what, "resource": plural, "subresource": part}}
    review = {"apiVersion": "authorization.k8s.io/v1", "kind": "SelfSubjectAccessReview", "metadata": {}, "spec": spec}
    return bool(person.create(review)["status"]["allowed"])


def test_a_namespaces_administrator_installs_both_charts_and_gives_people_their_roles(helm, space, person):
    admin = person("admin", "ClusterRole", "admin")
    space.until(lambda: may_patch(admin, "modelversions", part="status"))
    site = {**AGGREGATOR, "policies": {"brain": {"baseModelRef": "tiny"}}}
    hospital = {**AGENT, "data": {"existingClaim": "images"}}
    for release, chart, values in (("site", "aggregator", site), ("north", "agent", hospital)):
        install = ("install", release, str(CHARTS / chart), f"--namespace={space.name}")
        run_helm(helm, *install, values=values, kubeconfig=admin.kubeconfig)

    def patches(name: str, kind: str, role: str) -> list[bool]:
        somebody = person(name, kind, role)
        return [may_patch(somebody, plural) for plural in ("mergepolicies", "datavectors")]

    assert patches("viewer", "Role", "site-viewer") == [False, False]
    assert patches("steward", "Role", "site-steward") == [False, True]
    assert patches("editor", "Role", "site-editor") == [True, False]
    assert patches("somebody", "ClusterRole", "edit") == [True, False]
    assert patches("anybody", "ClusterRole", "view") == [False, False]
    assert "brain" in str(person("reader", "ClusterRole", "view").get("mergepolicies"))


# --- What an operator's token is good for ---------------------------------------------------------------------

KEY = {"name": "A", "valueFrom": {"secretKeyRef": {"name": "aggregator-tls", "key": "tls.key"}}}
FOLDER = {"name": "a", "hostPath": {"path": "/"}}
SECRET = {"name": "a", "secret": {"secretName": "aggregator-tls"}}
APPARMOR = "container.apparmor.security.beta.kubernetes.io"
CLAIM_OF_OTHERS = {"name": "a", "persistentVolumeClaim": {"claimName": "other"}}


@pytest.mark.parametrize(
    ("change", "why"),
    [
        (lambda pod, container: pod.pop("automountServiceAccountToken"), "no token"),
        (lambda pod, container: pod.update(hostNetwork=True), "nothing of its node's"),
        (lambda pod, container: container.update(securityContext={"privileged": True}), "no privileges"),
        (lambda pod, container: container.update(securityContext={"capabilities": {"add": ["SYS_TIME"]}}), "adds no"),
        (lambda pod, container: container.update(ports=[{"containerPort": 80, "hostPort": 80}]), "the node's ports"),
        (lambda pod, container: pod["securityContext"].update(seccompProfile={"type": "Unconfined"}), "stays confined"),
        (lambda pod, container: pod["securityContext"].update(seLinuxOptions={"type": "spc_t"}), "stays confined"),
        (lambda pod, container: container.update(securityContext={"seLinuxOptions": {"user": "a"}}), "stays confined"),
        (
            lambda pod, container: container.update(lifecycle={"preStop": {"httpGet": {"host": "a", "port": 1}}}),
            "hooks",
        ),
        (lambda pod, container: container["env"].append(KEY), "reads no Secret"),
        (
            lambda pod, container: pod.update(initContainers=[{**container, "name": "a", "env": [KEY]}]),
            "reads no Secret",
        ),
        (lambda pod, container: pod["volumes"].append(FOLDER), "mounts only the store"),
        (lambda pod, container: pod["volumes"].append(SECRET), "mounts only the store"),
        (lambda pod, container: pod["volumes"].append(CLAIM_OF_OTHERS), "mounts only the store"),
    ],
    ids=[
        "token",
        "network",
        "privileges",
        "capability",
        "port",
        "seccomp",
        "SELinux",
        "SELinux user",
        "hook",
        "variable",
        "first container",
        "folder",
        "Secret",
        "claim",
    ],
)
def test_an_operators_token_makes_merge_jobs_and_no_others(
    space: Namespace, tmp_path: Path, change: Callable[[Json, Json], object], why: str
):
    operator = Cluster(space.grant("operator"), tmp_path, kubectl=space.cluster.program)
    job = merge_job(version(policy(), vector("north")), JobSettings(), JobDefaults("image", CLAIM))
    del job["metadata"]["ownerReferences"]
    other, unlabelled, free = (copy.deepcopy(job) for _ in range(3))
    change(other["spec"]["template"]["spec"], other["spec"]["template"]["spec"]["containers"][0])
    del unlabelled["spec"]["template"]["metadata"]["labels"]["app.kubernetes.io/name"]

    free["spec"]["template"]["metadata"]["annotations"][f"{APPARMOR}/job"] = "unconfined"

    def answer(content: Json) -> str:
        try:
            return str(operator.create(content, dry_run=True)["kind"])
        except KubectlFailed as error:
            return str(error)

    # The server learns of a new account in a moment.
    space.until(lambda: why in answer(other), why=lambda: answer(other))
    assert "labels of merge Jobs" in answer(unlabelled)
    assert "stays confined" in answer(free)
    assert answer(job) == "Job"
