"""All that is specific to kind. See https://kind.sigs.k8s.io/docs/user/configuration/."""

from __future__ import annotations

import json
import os
from collections.abc import Sequence
from pathlib import Path

from devcluster.images import IMAGES
from devcluster.setup_commands import run


def create_kind_cluster(name: str, kubeconfig: Path, host_folders: Sequence[Path] = ()) -> None:
    """Create a cluster, write its kubeconfig, and load the images that `build_with_docker` has built.

    Args:
        host_folders: folders of this machine that the node gets, read-only and at the same paths.
    """
    mounts = [{"hostPath": str(path), "containerPath": str(path), "readOnly": True} for path in host_folders]
    nodes = [{"role": "control-plane", "extraMounts": mounts}]
    config = kubeconfig.with_name("kind.yaml")
    config.write_text(
        json.dumps({"apiVersion": "kind.x-k8s.io/v1alpha4", "kind": "Cluster", "nodes": nodes}), encoding="utf-8"
    )
    options = [f"--name={name}", f"--config={config}", f"--kubeconfig={kubeconfig}", "--wait=180s"]
    if node_image := os.environ.get("KIND_NODE_IMAGE"):
        options.append(f"--image={node_image}")
    run("kind", "create", "cluster", *options, capture=False)
    environment = {"TMPDIR": str(kubeconfig.parent)}  # the Docker snap cannot write to /tmp
    for image in IMAGES:  # one at a time, because kind writes them to a temporary archive first
        run("kind", "load", "docker-image", f"--name={name}", image.tag, capture=False, environment=environment)


def delete_kind_cluster(name: str, kubeconfig: Path) -> None:
    """Delete a cluster, if it exists. Without --kubeconfig, kind would edit the user's."""
    run("kind", "delete", "cluster", f"--name={name}", f"--kubeconfig={kubeconfig}", capture=False)
