"""A Kubernetes client for tests: a kubeconfig, kubectl, and direct API requests."""

import base64
import json
import os
import subprocess
import time
from pathlib import Path

from devcluster.connection import Connection, Json, KubectlFailed, ServerUnavailable

__all__ = ["Cluster", "KubectlFailed", "ServerUnavailable", "write_kubeconfig"]

POLL_SECONDS = 0.1
_SELECTORS = {"--selector": "labelSelector", "--field-selector": "fieldSelector"}


class Cluster:
    """A running cluster.

    Use `kubectl` to test kubectl itself, and for exec, cp and logs. The other methods call the API server directly,
    which is about 100 times faster, and raise the same KubectlFailed.

    Attributes:
        kubeconfig: An administrator's kubeconfig.
        url: The API server's URL.
        ca: The certificate of the CA that signed the API server's.
        program: The kubectl executable.
        runs_pods: Whether it has real nodes; otherwise Pods need the stand-in `Kubelet`.
        is_local: Whether this machine is its node.
        is_disposable: Whether it was created for this run, so that tests may delete cluster-wide objects.
    """

    runs_pods = True
    is_local = False
    is_disposable = False

    def __init__(self, kubeconfig: Path, folder: Path, *, kubectl: str = "kubectl") -> None:
        """Connect to a cluster.

        Args:
            folder: For generated kubeconfigs and kubectl's cache.
            kubectl: The kubectl executable.
        """
        self.kubeconfig = kubeconfig
        self._folder = folder
        self.program = kubectl
        self.connection = Connection(kubeconfig)
        self.url = self.connection.url
        self.ca = folder / "server-ca.crt"
        self.ca.write_bytes(self.connection.ca)

    def kubectl(self, *args: str, input: str | Json | None = None, check: bool = True) -> str:
        """Run kubectl.

        Args:
            input: Its stdin, for `-f -`. A dict is sent as JSON.

        Returns:
            Its stdout, followed by its stderr if it failed and `check` is false.

        Raises:
            KubectlFailed: It failed, and `check` is true.
        """
        result = subprocess.run(
            [self.program, f"--kubeconfig={self.kubeconfig}", *args],
            input=json.dumps(input) if isinstance(input, dict) else input,
            env={**os.environ, "KUBECACHEDIR": str(self._folder / "kubectl")},
            capture_output=True,
            text=True,
            check=False,
        )
        if result.returncode == 0:
            return result.stdout
        if check:
            stderr = result.stderr.strip()
            is_unavailable = "connection refused" in stderr.lower() or "ServiceUnavailable" in stderr
            raise (ServerUnavailable if is_unavailable else KubectlFailed)(f"kubectl {' '.join(args)}: {stderr}")
        return result.stdout + result.stderr

    def get(self, *args: str) -> Json:
        """Return an object or a list of objects, like `kubectl get`: `get("pods", "--selector=app=a")`.

        Args:
            args: a kind and names, or kind/name; flags: --namespace, --all-namespaces, --selector, --field-selector.
        """
        positional = [item for item in args if not item.startswith("--")]
        flags = dict(item.partition("=")[::2] for item in args if item.startswith("--"))
        namespace = "" if "--all-namespaces" in flags else flags.pop("--namespace", self.connection.namespace)
        flags.pop("--all-namespaces", None)
        kind, *names = positional[0].split("/") + positional[1:]
        resource = self.connection.resource(kind)
        if len(names) == 1:
            return self.connection.request("GET", resource.path(namespace, names[0]))
        query: Json = {_SELECTORS[name]: value for name, value in flags.items()}
        listing = self.connection.request("GET", resource.path(namespace), **query)
        return {"items": [item for item in listing["items"] if not names or item["metadata"]["name"] in names]}

    def create(self, content: Json, *, namespace: str = "", dry_run: bool = False, may_warn: bool = True) -> Json:
        """Create an object, and return the server's copy. Unknown fields are rejected, as with kubectl.

        Args:
            may_warn: If false, a warning from the server is an error.
        """
        query: Json = {"fieldValidation": "Strict", **({"dryRun": "All"} if dry_run else {})}
        return self.connection.request(
            "POST", self._collection_path(content, namespace), content, may_warn=may_warn, **query
        )

    def apply(self, *contents: Json, namespace: str = "") -> None:
        """Create or update objects, like `kubectl apply --server-side --force-conflicts`."""
        query: Json = {"fieldManager": "kubectl", "force": "true", "fieldValidation": "Strict"}
        for manifest in contents:
            path = f"{self._collection_path(manifest, namespace)}/{manifest['metadata']['name']}"
            self.connection.request("PATCH", path, manifest, content_type="application/apply-patch+yaml", **query)

    def patch(self, what: str, change: Json, *, namespace: str = "", part: str = "", dry_run: bool = False) -> Json:
        """Apply a merge patch (null removes a field), and return the object.

        Args:
            what: kind/name.
            part: a subresource: "status".
        """
        path = "/".join(filter(None, (self._path(what, namespace), part)))
        query: Json = {"dryRun": "All"} if dry_run else {}
        return self.connection.request("PATCH", path, change, content_type="application/merge-patch+json", **query)

    def bind_pod(self, name: str, node: str, *, namespace: str) -> None:
        """Bind a Pod to a node, as a scheduler does."""
        binding = {"metadata": {"name": name}, "target": {"kind": "Node", "name": node}}
        self.connection.request("POST", f"{self._path(f'pods/{name}', namespace)}/binding", binding)

    def delete(self, what: str, *, namespace: str = "", wait: bool = True, grace_seconds: int | None = None) -> None:
        """Delete an object, and wait until it is gone.

        Args:
            what: kind/name.
        """
        path = self._path(what, namespace)
        options: Json = {"propagationPolicy": "Background"}
        if grace_seconds is not None:
            options["gracePeriodSeconds"] = grace_seconds
        deleted = self.connection.request("DELETE", path, options)
        uid = deleted.get("metadata", {}).get("uid") or deleted.get("details", {}).get("uid")
        while wait and self._uid(path) == uid:
            time.sleep(POLL_SECONDS)

    def kubeconfig_of(self, namespace: str, service_account: str) -> Path:
        """Write a kubeconfig with a service account's token, which is valid for an hour."""
        path = self._path(f"serviceaccounts/{service_account}", namespace)
        token = self.connection.request("POST", f"{path}/token", {"spec": {"expirationSeconds": 3600}})["status"][
            "token"
        ]
        kubeconfig = self._folder / f"{namespace}.{service_account}.kubeconfig"
        return write_kubeconfig(kubeconfig, url=self.url, ca=self.ca, user={"token": token}, namespace=namespace)

    def _path(self, what: str, namespace: str) -> str:
        kind, _, name = what.partition("/")
        return self.connection.resource(kind).path(namespace or self.connection.namespace, name)

    def _collection_path(self, content: Json, namespace: str) -> str:
        resource = self.connection.resource(f"{content['apiVersion']} {content['kind']}")
        return resource.path(content["metadata"].get("namespace") or namespace or self.connection.namespace)

    def _uid(self, path: str) -> str:
        """Return the UID of the object at a path, or "" if there is none."""
        try:
            return str(self.connection.request("GET", path)["metadata"]["uid"])
        except ServerUnavailable:
            raise
        except KubectlFailed as error:
            if "NotFound" not in str(error):
                raise
            return ""


def write_kubeconfig(path: Path, *, url: str, ca: Path, user: dict[str, str], namespace: str = "default") -> Path:
    """Write a kubeconfig with one cluster and one user, as JSON (a subset of YAML)."""
    server = {"server": url, "certificate-authority-data": base64.b64encode(ca.read_bytes()).decode()}
    config = {
        "apiVersion": "v1",
        "kind": "Config",
        "clusters": [{"name": "cluster", "cluster": server}],
        "users": [{"name": "user", "user": user}],
        "contexts": [{"name": "context", "context": {"cluster": "cluster", "user": "user", "namespace": namespace}}],
        "current-context": "context",
    }
    path.touch(mode=0o600)
    path.write_text(json.dumps(config, indent=1), encoding="utf-8")
    return path
