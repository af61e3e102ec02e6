"""Permissions in a namespace: its administrator, users with the chart's Roles, and the operator's token."""

import copy
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest

from aggregator.cluster.job_manifests import JobDefaults, merge_job
from aggregator.resources.common import GROUP
from aggregator.resources.policy import JobSettings
from devcluster.client import Cluster, KubectlFailed
from tests.aggregator.samples import policy, vector, version
from tests.charts.rendering import AGENT, AGGREGATOR, CHARTS, run_helm
from tests.cluster.aggregation import CLAIM, Namespace

Json = dict[str, Any]


@pytest.fixture
def client_with_role(space: Namespace, tmp_path: Path) -> Callable[..., Cluster]:
    """Create a client with one role: `client_with_role("admin", "ClusterRole", "admin")`."""

    def make(name: str, kind: str, role: str) -> Cluster:
        space.create({"apiVersion": "v1", "kind": "ServiceAccount", "metadata": {"name": name}})
        space.bind(name, kind, role)
        return Cluster(space.cluster.kubeconfig_of(space.name, name), tmp_path, kubectl=space.cluster.program)

    return make


def may_patch(client: Cluster, plural: str, *, part: str = "") -> bool:
    """As `kubectl auth can-i patch`."""
    attributes = {"namespace": client.connection.namespace, "verb": "patch", "group": GROUP}
    spec = {"resourceAttributes": {**attributes, "resource": plural, "subresource": part}}
    review = {"apiVersion": "authorization.k8s.io/v1", "kind": "SelfSubjectAccessReview", "metadata": {}, "spec": spec}
    return bool(client.create(review)["status"]["allowed"])


def test_namespace_admin_can_install_both_charts_and_roles_grant_expected_access(helm, space, client_with_role):
    admin = client_with_role("admin", "ClusterRole", "admin")
    space.until(lambda: may_patch(admin, "modelversions", part="status"))
    aggregator_values = {**AGGREGATOR, "policies": {"brain": {"baseModelRef": "tiny"}}}
    agent_values = {**AGENT, "data": {"existingClaim": "images"}}
    for release, chart, values in (("aggregator", "aggregator", aggregator_values), ("north", "agent", agent_values)):
        install = ("install", release, str(CHARTS / chart), f"--namespace={space.name}")
        run_helm(helm, *install, values=values, kubeconfig=admin.kubeconfig)

    def patch_permissions(name: str, kind: str, role: str) -> list[bool]:
        client = client_with_role(name, kind, role)
        return [may_patch(client, plural) for plural in ("mergepolicies", "datavectors")]

    assert patch_permissions("viewer", "Role", "aggregator-viewer") == [False, False]
    assert patch_permissions("steward", "Role", "aggregator-steward") == [False, True]
    assert patch_permissions("editor", "Role", "aggregator-editor") == [True, False]
    assert patch_permissions("somebody", "ClusterRole", "edit") == [True, False]
    assert patch_permissions("anybody", "ClusterRole", "view") == [False, False]
    assert "brain" in str(client_with_role("reader", "ClusterRole", "view").get("mergepolicies"))


# --- The operator's token --------------- ---------------------------------------------------------------------

SECRET_ENV = {"name": "A", "valueFrom": {"secretKeyRef": {"name": "aggregator-tls", "key": "tls.key"}}}
HOST_PATH_VOLUME = {"name": "a", "hostPath": {"path": "/"}}
SECRET_VOLUME = {"name": "a", "secret": {"secretName": "aggregator-tls"}}
APPARMOR = "container.apparmor.security.beta.kubernetes.io"
OTHER_CLAIM_VOLUME = {"name": "a", "persistentVolumeClaim": {"claimName": "other"}}


@pytest.mark.parametrize(
    ("change", "expected_error"),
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
        (lambda pod, container: container["env"].append(SECRET_ENV), "reads no Secret"),
        (
            lambda pod, container: pod.update(initContainers=[{**container, "name": "a", "env": [SECRET_ENV]}]),
            "reads no Secret",
        ),
        (lambda pod, container: pod["volumes"].append(HOST_PATH_VOLUME), "mounts only the store"),
        (lambda pod, container: pod["volumes"].append(SECRET_VOLUME), "mounts only the store"),
        (lambda pod, container: pod["volumes"].append(OTHER_CLAIM_VOLUME), "mounts only the store"),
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
        "init container",
        "hostPath",
        "Secret",
        "claim",
    ],
)
def test_operator_token_can_create_only_restricted_merge_jobs(
    space: Namespace, tmp_path: Path, change: Callable[[Json, Json], object], expected_error: str
):
    operator = Cluster(space.grant("operator"), tmp_path, kubectl=space.cluster.program)
    job = merge_job(version(policy(), vector("north")), JobSettings(), JobDefaults("image", CLAIM))
    del job["metadata"]["ownerReferences"]
    modified, unlabelled, unconfined = (copy.deepcopy(job) for _ in range(3))
    change(modified["spec"]["template"]["spec"], modified["spec"]["template"]["spec"]["containers"][0])
    del unlabelled["spec"]["template"]["metadata"]["labels"]["app.kubernetes.io/name"]

    unconfined["spec"]["template"]["metadata"]["annotations"][f"{APPARMOR}/job"] = "unconfined"

    def try_create(content: Json) -> str:
        try:
            return str(operator.create(content, dry_run=True)["kind"])
        except KubectlFailed as error:
            return str(error)

    # The server learns of a new account in a moment.
    space.until(lambda: expected_error in try_create(modified), why=lambda: try_create(modified))
    assert "labels of merge Jobs" in try_create(unlabelled)
    assert "stays confined" in try_create(unconfined)
    assert try_create(job) == "Job"
