"""A Kubernetes control plane on this machine's loopback: etcd, an API server, and the controllers that tests need."""

import base64
import json
import shutil
import ssl
import time
import urllib.error
import urllib.request
from contextlib import ExitStack
from pathlib import Path
from typing import Any

from devcluster.client import Cluster, write_kubeconfig
from devcluster.local.certificates import Authority
from devcluster.ports import free_port
from devcluster.processes import Process

SECONDS_TO_START = 90
POLL_SECONDS = 0.1
SERVICES, API_SERVICE = "10.96.0.0/16", "10.96.0.1"  # the Service CIDR, and the API server's cluster IP

CONTROLLERS = (
    "clusterrole-aggregation-controller",
    "garbage-collector-controller",
    "horizontal-pod-autoscaler-controller",
    "job-controller",
    "namespace-controller",
    "root-ca-certificate-publisher-controller",
    "serviceaccount-controller",
    "serviceaccount-token-controller",
    "ttl-after-finished-controller",
)


class ControlPlaneFailed(Exception):
    """A component failed to start. The message includes the end of its log."""


class ControlPlane(Cluster):
    """A control plane without a node: Pods run only if the stand-in `Kubelet` is started.

    Each has its own ports, certificates and data, so any number of them run at once.
    """

    runs_pods = False

    def __init__(self, folder: Path, *, programs: Path, address: str = "127.0.0.1") -> None:
        """Start the components, and wait until they are ready.

        Args:
            folder: for its data, certificates and logs; made here, removed by `close`.
            programs: the folder with Kubernetes' programs, and etcd.
            address: of the API server.

        Raises:
            ControlPlaneFailed: a component ended or was not ready in time.
        """
        folder.mkdir(parents=True)
        self.address = address
        self._programs = programs
        self._etcd_port, self._peer_port, self._port, self._controllers_port = (free_port() for _ in range(4))
        self._running: dict[str, Process] = {}
        authority = Authority(folder / "pki")
        authority.issue("server", common_name="kube-apiserver", addresses=(address, API_SERVICE))
        authority.issue("admin", common_name="admin", organization="system:masters")
        authority.key_pair("accounts")
        self._authority = authority
        self._pki = authority.folder
        self._root = folder
        with ExitStack() as stack:
            stack.callback(self.close)
            super().__init__(self._write_kubeconfig(), folder, kubectl=str(programs / "kubectl"))
            self._start_etcd()
            self.start_api_server()
            self._start_controllers()
            stack.pop_all()

    def start_api_server(self) -> None:
        """Start the API server, with the same port and data as before, and wait until it is ready."""
        self._run(
            "kube-apiserver",
            self._programs / "kube-apiserver",
            f"--etcd-servers=http://127.0.0.1:{self._etcd_port}",
            f"--bind-address={self.address}",
            f"--advertise-address={self.address}",
            f"--secure-port={self._port}",
            f"--service-cluster-ip-range={SERVICES}",
            f"--client-ca-file={self._pki}/ca.crt",
            f"--tls-cert-file={self._pki}/server.crt",
            f"--tls-private-key-file={self._pki}/server.key",
            f"--service-account-key-file={self._pki}/accounts.pub",
            f"--service-account-signing-key-file={self._pki}/accounts.key",
            "--service-account-issuer=https://kubernetes.default.svc",
            "--allow-privileged",
            "--profiling=false",
            *self.api_server_flags(),
        )
        self._wait("kube-apiserver", f"{self.url}/readyz")

    def api_server_flags(self) -> tuple[str, ...]:
        """Return the API server's flags that `Node` overrides."""
        return ("--authorization-mode=RBAC", "--endpoint-reconciler-type=none")

    def controller_flags(self) -> tuple[str, ...]:
        """Return the controller manager's flags that `Node` overrides."""
        return (f"--controllers={','.join(CONTROLLERS)}",)

    def stop_api_server(self) -> None:
        """Stop the API server abruptly, dropping its connections as an outage does."""
        self._running.pop("kube-apiserver").end(seconds=0)

    def compact_etcd(self) -> None:
        """Compact etcd, as happens every few minutes, so that no watch can resume from an earlier revision."""
        revision = self._etcd_request("kv/range", {"key": base64.b64encode(b"/").decode()})["header"]["revision"]
        self._etcd_request("kv/compaction", {"revision": revision, "physical": True})

    def close(self) -> None:
        """Stop every component, and remove the folder."""
        for name in ("kube-controller-manager", "kube-apiserver", "etcd"):
            if name in self._running:
                self._running.pop(name).end()
        shutil.rmtree(self._root, ignore_errors=True)

    def _etcd_request(self, endpoint: str, content: dict[str, Any]) -> dict[str, Any]:
        request = urllib.request.Request(
            f"http://127.0.0.1:{self._etcd_port}/v3/{endpoint}", data=json.dumps(content).encode()
        )
        with urllib.request.build_opener(urllib.request.ProxyHandler({})).open(request, timeout=10) as response:
            return dict(json.loads(response.read()))

    def _start_etcd(self) -> None:
        client = f"http://127.0.0.1:{self._etcd_port}"
        peer = f"http://127.0.0.1:{self._peer_port}"
        self._run(
            "etcd",
            self._programs / "etcd",
            f"--data-dir={self._root}/etcd",
            "--unsafe-no-fsync",
            f"--listen-client-urls={client}",
            f"--advertise-client-urls={client}",
            f"--listen-peer-urls={peer}",
            f"--initial-advertise-peer-urls={peer}",
            f"--initial-cluster=default={peer}",
            "--log-level=warn",
        )
        self._wait("etcd", f"{client}/health")

    def _start_controllers(self) -> None:
        self._run(
            "kube-controller-manager",
            self._programs / "kube-controller-manager",
            f"--kubeconfig={self.kubeconfig}",
            f"--service-account-private-key-file={self._pki}/accounts.key",
            f"--root-ca-file={self._pki}/ca.crt",
            *self.controller_flags(),
            "--leader-elect=false",
            "--bind-address=127.0.0.1",
            f"--secure-port={self._controllers_port}",
            f"--tls-cert-file={self._pki}/server.crt",
            f"--tls-private-key-file={self._pki}/server.key",
            "--kube-api-qps=500",
            "--kube-api-burst=1000",
        )
        self._wait("kube-controller-manager", f"https://127.0.0.1:{self._controllers_port}/healthz")

    def _run(self, name: str, *command: object) -> None:
        self._running[name] = Process([str(argument) for argument in command], self._root / f"{name}.log")

    def _wait(self, name: str, url: str) -> None:
        """Poll a health endpoint until it returns 200."""
        process = self._running[name]
        deadline = time.monotonic() + SECONDS_TO_START
        while not self._healthy(url):
            if not process.running or time.monotonic() > deadline:
                problem = "was not ready in time" if process.running else "ended"
                raise ControlPlaneFailed(f"{name} {problem}:\n{process.tail()}")
            time.sleep(POLL_SECONDS)

    def _healthy(self, url: str) -> bool:
        context = ssl.create_default_context(cafile=str(self._pki / "ca.crt"))
        opener = urllib.request.build_opener(
            urllib.request.ProxyHandler({}), urllib.request.HTTPSHandler(context=context)
        )
        try:
            with opener.open(url, timeout=5) as response:
                return bool(response.status == 200)
        except urllib.error.URLError, OSError:
            return False

    def _write_kubeconfig(self) -> Path:
        user = {
            "client-certificate-data": base64.b64encode((self._pki / "admin.crt").read_bytes()).decode(),
            "client-key-data": base64.b64encode((self._pki / "admin.key").read_bytes()).decode(),
        }
        url = f"https://{self.address}:{self._port}"
        return write_kubeconfig(self._root / "kubeconfig", url=url, ca=self._pki / "ca.crt", user=user)
