"""All that is specific to kind. See https://kind.sigs.k8s.io/docs/user/configuration/."""

import json
import os
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path

from datavector.utils.fs import locked, write_json
from devcluster.client import Cluster
from devcluster.images import IMAGES
from devcluster.programs import cache
from devcluster.setup_commands import logger, progress, run

# Docker's image IDs by tag, beside the kubeconfig. With Docker's containerd store, the node's own IDs are others.
LOADED_IMAGES = "loaded-images.json"


def create_kind_cluster(name: str, kubeconfig: Path, host_folders: Sequence[Path] = ()) -> None:
    """Create a cluster, and write its kubeconfig.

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
    kubeconfig.with_name(LOADED_IMAGES).unlink(missing_ok=True)


def load_images(name: str, kubeconfig: Path) -> None:
    """Load those images of `build_with_docker` that the cluster lacks."""
    record = kubeconfig.with_name(LOADED_IMAGES)
    loaded = json.loads(record.read_bytes()) if record.exists() else {}
    environment = {"TMPDIR": str(kubeconfig.parent)}  # the Docker snap cannot write to /tmp
    for number, image in enumerate(IMAGES, start=1):  # one at a time, because kind writes a temporary archive first
        image_id, size = run("docker", "image", "inspect", "--format={{.Id}} {{.Size}}", image.tag).split()
        if loaded.get(image.tag) == image_id:
            logger.info("The node has this image already")
            continue
        with progress(f"loading image {number} of {len(IMAGES)}, {int(size) / 1e9:.1f} GB at about 1 GB a minute"):
            run("kind", "load", "docker-image", f"--name={name}", image.tag, environment=environment)
        loaded[image.tag] = image_id
        write_json(record, loaded)


@contextmanager
def temporary_kind_cluster(name: str, folder: Path) -> Iterator[Cluster]:
    """Yield a new cluster without the images. It waits for a running one of that name, and replaces a leftover."""
    kubeconfig = folder / "kubeconfig"
    with locked(cache() / f"{name}.lock"):
        delete_kind_cluster(name, kubeconfig)
        try:
            create_kind_cluster(name, kubeconfig)
            cluster = Cluster(kubeconfig, folder)
            cluster.is_disposable = True
            yield cluster
        finally:
            delete_kind_cluster(name, kubeconfig)


def delete_kind_cluster(name: str, kubeconfig: Path) -> None:
    """Delete a cluster, if it exists. Without --kubeconfig, kind would edit the user's."""
    run("kind", "delete", "cluster", f"--name={name}", f"--kubeconfig={kubeconfig}", capture=False)
