"""A namespace that the documented commands create, with helpers for waiting and for filling volumes."""

from pathlib import Path
from typing import Any

from tests.cluster.aggregation import SECONDS, Namespace

_CONFINED = {"allowPrivilegeEscalation": False, "readOnlyRootFilesystem": True, "capabilities": {"drop": ["ALL"]}}
_USER = {"runAsNonRoot": True, "runAsUser": 10001, "fsGroup": 10001, "seccompProfile": {"type": "RuntimeDefault"}}


class Space(Namespace):
    def wait(self, what: str, condition: str, *options: str) -> str:
        """Run `kubectl wait --for=...`."""
        return self.kubectl("wait", f"--for={condition}", what, *options, f"--timeout={SECONDS}s")

    def run_pod(
        self, name: str, image: str, command: list[str], *, labels: dict[str, str] | None = None, claim: str = ""
    ) -> None:
        """Start a restricted Pod, with the claim at /data, and wait until it is ready."""
        container: dict[str, Any] = {"name": "main", "image": image, "command": command, "securityContext": _CONFINED}
        pod = {"securityContext": _USER, "containers": [container], "terminationGracePeriodSeconds": 1}
        if claim:
            container["volumeMounts"] = [{"name": "data", "mountPath": "/data"}]
            pod["volumes"] = [{"name": "data", "persistentVolumeClaim": {"claimName": claim}}]
        self.apply({"apiVersion": "v1", "kind": "Pod", "metadata": {"name": name, "labels": labels or {}}, "spec": pod})
        self.wait(f"pod/{name}", "condition=Ready")

    def fill_claim(self, name: str, folder: Path, image: str) -> None:
        """Create a PersistentVolumeClaim with the files of a folder, copied through a temporary Pod."""
        claim = {"accessModes": ["ReadWriteOnce"], "resources": {"requests": {"storage": "100Mi"}}}
        self.apply({"apiVersion": "v1", "kind": "PersistentVolumeClaim", "metadata": {"name": name}, "spec": claim})
        self.run_pod("loader", image, ["sleep", "3600"], claim=name)
        self.kubectl("cp", f"{folder}/.", "loader:/data", "--no-preserve=true")
        self.kubectl("delete", "pod", "loader")
