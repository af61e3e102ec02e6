"""A dynamic volume provisioner for the local node: each PersistentVolumeClaim gets a world-writable host folder."""

import contextlib
import logging
import shutil
import threading
from pathlib import Path
from typing import Any

import urllib3
from kubernetes import client, config

logger = logging.getLogger(__name__)

POLL_SECONDS = 0.5
TIMEOUT_SECONDS = 20
PROVISIONER = "tests.datavector.dev/folder"
STORAGE_CLASS: dict[str, Any] = {
    "apiVersion": "storage.k8s.io/v1",
    "kind": "StorageClass",
    "metadata": {"name": "standard", "annotations": {"storageclass.kubernetes.io/is-default-class": "true"}},
    "provisioner": PROVISIONER,
    "reclaimPolicy": "Retain",
}


class Volumes:
    """Provisions volumes in a thread until it is closed."""

    def __init__(self, kubeconfig: Path, folder: Path) -> None:
        """Start the provisioner.

        Args:
            folder: The parent folder of the volumes.
        """
        self._api = client.CoreV1Api(config.new_client_from_config(str(kubeconfig)))
        self._folder = folder
        self._closing = threading.Event()
        threading.Thread(target=self._poll, name="volumes", daemon=True).start()

    def close(self) -> None:
        self._closing.set()

    def _poll(self) -> None:
        """List the claims again and again. A watch that has stalled would leave them Pending without a word."""
        bound = set[str]()
        while not self._closing.wait(POLL_SECONDS):
            try:
                listing = self._api.list_persistent_volume_claim_for_all_namespaces(_request_timeout=TIMEOUT_SECONDS)
                claims: list[Any] = listing.items
                for claim in claims:
                    if claim.status.phase == "Pending" and claim.spec.storage_class_name == "standard":
                        self._provision(claim)
                still_bound = {claim.spec.volume_name for claim in claims if claim.spec.volume_name}
                for name in bound - still_bound:
                    self._release(name)
                bound = still_bound
            except (client.ApiException, urllib3.exceptions.HTTPError, OSError) as error:
                logger.warning("provisioning volumes has failed, and is tried again: %s", error)

    def _provision(self, claim: Any) -> None:
        name = f"pvc-{claim.metadata.uid}"
        folder = self._folder / name
        folder.mkdir(parents=True, exist_ok=True)
        folder.chmod(0o777)
        spec = client.V1PersistentVolumeSpec(
            capacity=claim.spec.resources.requests,
            access_modes=claim.spec.access_modes,
            storage_class_name=claim.spec.storage_class_name,
            host_path=client.V1HostPathVolumeSource(path=str(folder), type="Directory"),
            claim_ref=client.V1ObjectReference(
                api_version="v1",
                kind="PersistentVolumeClaim",
                name=claim.metadata.name,
                namespace=claim.metadata.namespace,
                uid=claim.metadata.uid,
            ),
        )
        body = client.V1PersistentVolume(metadata=client.V1ObjectMeta(name=name), spec=spec)
        try:
            self._api.create_persistent_volume(body, _request_timeout=TIMEOUT_SECONDS)
        except client.ApiException as error:
            if error.status != 409:  # the volume already exists
                raise

    def _release(self, name: str) -> None:
        if (self._folder / name).is_dir():
            with contextlib.suppress(client.ApiException):  # it is gone already
                self._api.delete_persistent_volume(name, _request_timeout=TIMEOUT_SECONDS)
            shutil.rmtree(self._folder / name, ignore_errors=True)
