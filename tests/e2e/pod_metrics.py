"""A stand-in for the metrics server: a custom resource under its API's name, which the real autoscaler reads."""

from contextlib import contextmanager
from datetime import UTC, datetime, timedelta

GROUP = "metrics.k8s.io"
DEFINITION = {
    "apiVersion": "apiextensions.k8s.io/v1",
    "kind": "CustomResourceDefinition",
    "metadata": {"name": f"pods.{GROUP}", "annotations": {"api-approved.kubernetes.io": "unapproved, for a test"}},
    "spec": {
        "group": GROUP,
        "scope": "Namespaced",
        "names": {"plural": "pods", "singular": "podmetrics", "kind": "PodMetrics"},
        "versions": [
            {
                "name": "v1beta1",
                "served": True,
                "storage": True,
                "schema": {"openAPIV3Schema": {"type": "object", "x-kubernetes-preserve-unknown-fields": True}},
            }
        ],
    },
}


def has_metrics_server(cluster):
    return f"{GROUP}/v1beta1" in cluster.kubectl("api-versions").split()


@contextmanager
def pod_metrics_api(cluster):
    """Serve the API during the block. Without it, an autoscaler only keeps the replicas within its limits."""
    cluster.kubectl("create", "-f-", input=DEFINITION)
    try:
        cluster.kubectl("wait", "--for=condition=Established", f"crd/pods.{GROUP}", "--timeout=15m")
        yield
    finally:
        cluster.kubectl("delete", f"crd/pods.{GROUP}")


def report_cpu(space, pod, cpu):
    """Report the CPU use of a Pod's one container."""
    # The autoscaler ignores a sample whose window began before the Pod was ready.
    sampled_at = datetime.now(UTC) + timedelta(seconds=2)
    sample = {
        "apiVersion": f"{GROUP}/v1beta1",
        "kind": "PodMetrics",
        "metadata": {key: pod["metadata"][key] for key in ("name", "labels")},
        "timestamp": f"{sampled_at:%Y-%m-%dT%H:%M:%SZ}",
        "window": "1s",
        "containers": [{"name": pod["spec"]["containers"][0]["name"], "usage": {"cpu": cpu}}],
    }
    space.kubectl("create", f"--raw=/apis/{GROUP}/v1beta1/namespaces/{space.name}/pods", "-f-", input=sample)
