"""Keeps the cluster of an earlier run, whose node has the images already."""

import os

from datavector.utils.fs import sha256_file
from datavector_trials.demo.steps import print_text
from devcluster.choice import demo_choice
from devcluster.cluster_demo import workspace
from devcluster.setup_commands import progress, succeeds

MARKER = workspace.CLUSTER / "created-with"
SYSTEM_NAMESPACES = "default,kube-node-lease,kube-public,kube-system,local-path-storage"
CLUSTER_WIDE_KINDS = "validatingadmissionpolicybinding,validatingadmissionpolicy,clusterrole,crd"


def mark_reusable() -> None:
    MARKER.write_text(_options(), encoding="utf-8")


def empty_existing_cluster() -> bool:
    """Remove what the guide has installed. Return False if there is no suitable, working cluster."""
    is_complete = all(path.exists() for path in (MARKER, workspace.DATA, workspace.KUBECONFIG))
    is_suitable = is_complete and MARKER.read_text(encoding="utf-8") == _options()
    if not (is_suitable and _kubectl("wait", "--for=condition=Ready", "nodes", "--all", "--timeout=10s")):
        return False
    print_text("Keeping the node of the last run, and removing what was installed in it")
    selections = (
        ("namespaces", f"--selector=kubernetes.io/metadata.name notin ({SYSTEM_NAMESPACES})"),
        ("persistentvolumes", "--selector=app.kubernetes.io/managed-by=Helm"),
        (CLUSTER_WIDE_KINDS, "--selector=app.kubernetes.io/part-of=datavector"),
    )
    with progress("emptying the cluster"):
        return all(_kubectl("delete", *selection, "--timeout=3m") for selection in selections)


def _options() -> str:
    """Describe what cannot change in an existing cluster."""
    versions = [os.environ.get(name, "") for name in ("KIND_NODE_IMAGE", "KUBERNETES_VERSION")]
    # After `activate`, a login to another cluster rewrites the kubeconfig. That cluster must never be emptied.
    kubeconfig_digest = sha256_file(workspace.KUBECONFIG)
    return "\n".join([demo_choice(), kubeconfig_digest, str(workspace.DATA), *versions])


def _kubectl(*arguments: str) -> bool:
    program = workspace.PROGRAMS / "kubectl"
    return program.exists() and succeeds(str(program), f"--kubeconfig={workspace.KUBECONFIG}", *arguments)
