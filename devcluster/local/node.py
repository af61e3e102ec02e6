"""A single-node Kubernetes cluster on this machine, with real Pods in containerd. Needs root and Debian packages.

Only one can run at a time, because its bridge, nftables table and folder have fixed names. Each run cleans up after a
killed one. No NetworkPolicy controller runs: policies are accepted, but not enforced.
"""

import contextlib
import hashlib
import io
import json
import os
import shutil
import signal
import socket
import subprocess
import tarfile
import time
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Any

from devcluster.local.control_plane import POLL_SECONDS, SECONDS_TO_START, ControlPlane, ControlPlaneFailed
from devcluster.local.volumes import STORAGE_CLASS, Volumes
from devcluster.programs import NoCluster

PACKAGES = (
    "containerd", "runc", "containernetworking-plugins", "nftables", "iproute2", "busybox-static", "buildah",
    "mmdebstrap",
)  # fmt: skip
PROGRAMS = ("containerd", "ctr", "runc", "nft", "ip", "busybox", "buildah", "mmdebstrap")
USE_KIND = "leave out CLUSTER=here to use kind"

RUN = Path("/run/datavector-node")
SOCKET = RUN / "containerd.sock"
BRIDGE, GATEWAY, PODS = "dv-pods", "10.244.0.1", "10.244.0.0/24"
PAUSE = "localhost/pause:1"
NAME = "node"
FOREIGN = "foreign-network-namespaces"  # file that lists those which existed before this node
COMPONENTS = ("etcd", "kube", "containerd", "coredns")

CTR = ("ctr", "--address", str(SOCKET), "--namespace", "k8s.io")

_KUBELET = """
apiVersion: kubelet.config.k8s.io/v1beta1
kind: KubeletConfiguration
cgroupDriver: cgroupfs
failCgroupV1: false
failSwapOn: false
containerRuntimeEndpoint: unix://{socket}
authentication: {{anonymous: {{enabled: false}}, webhook: {{enabled: true}}, x509: {{clientCAFile: {pki}/ca.crt}}}}
authorization: {{mode: Webhook}}
tlsCertFile: {pki}/node.crt
tlsPrivateKeyFile: {pki}/node.key
clusterDNS: [{gateway}]
clusterDomain: cluster.local
evictionHard: {{nodefs.available: "1%", imagefs.available: "1%", memory.available: "100Mi"}}
imageGCHighThresholdPercent: 100
"""

# restrict_oom_score_adj: without CAP_SYS_RESOURCE runc may not lower the score of the pause container, and dies.
_CONTAINERD = """
version = 2
root = "{root}"
state = "{state}"
[grpc]
  address = "{socket}"
[plugins."io.containerd.grpc.v1.cri"]
  sandbox_image = "{pause}"
  restrict_oom_score_adj = true
  [plugins."io.containerd.grpc.v1.cri".cni]
    bin_dir = "/usr/lib/cni"
    conf_dir = "{folder}/cni"
  [plugins."io.containerd.grpc.v1.cri".containerd.runtimes.runc]
    runtime_type = "io.containerd.runc.v2"
    base_runtime_spec = "{folder}/container.json"
"""

_COREDNS = """
.:53 {{
  bind {gateway}
  kubernetes cluster.local {{
    kubeconfig {kubeconfig}
  }}
}}
"""


def require_node() -> None:
    """Check that a node can run on this machine.

    Raises:
        NoCluster: It cannot; the message says why.
    """
    if os.geteuid() != 0:
        raise NoCluster("a node on this machine needs root", remedy=USE_KIND)
    if missing := [name for name in PROGRAMS if shutil.which(name) is None]:
        raise NoCluster(f"a node needs {', '.join(missing)}", remedy=f"apt-get install {' '.join(PACKAGES)}")


class Node(ControlPlane):
    """The control plane, plus the scheduler, containerd, kubelet, kube-proxy and CoreDNS."""

    runs_pods = True
    is_local = True
    is_disposable = True

    def __init__(
        self, *, programs: Path, mounts: Sequence[dict[str, Any]] = (), environment: Sequence[str] = ()
    ) -> None:
        """Start the cluster with a StorageClass, and wait until the node is Ready.

        Args:
            programs: the folder with Kubernetes' programs, etcd and coredns.
            mounts: extra mounts for every container, in the format of the OCI runtime specification.
            environment: extra variables for every container, as NAME=VALUE.

        Raises:
            NoCluster: another cluster's kube-proxy is running here.
            ControlPlaneFailed: a component ended or was not ready in time.
        """
        self._volumes: Volumes | None = None
        self._mounts, self._environment = mounts, environment
        remove_leftovers()
        if _command("nft", "list", "table", "ip", "kube-proxy", check=False):
            raise NoCluster("another cluster's kube-proxy has its rules on this machine", remedy=USE_KIND)
        RUN.mkdir(mode=0o700)
        (RUN / FOREIGN).write_text("\n".join(_network_namespaces()), encoding="utf-8")
        folder = RUN / "cluster"  # below RUN, so that a later run recognises the processes by their command lines
        super().__init__(folder, programs=programs, address=_host_address())
        try:
            self._start_node(folder)
        except BaseException:
            self.close()
            raise

    def api_server_flags(self) -> tuple[str, ...]:
        return (
            "--authorization-mode=Node,RBAC",
            f"--kubelet-client-certificate={self._pki}/admin.crt",
            f"--kubelet-client-key={self._pki}/admin.key",
            "--kubelet-preferred-address-types=InternalIP",
        )

    def controller_flags(self) -> tuple[str, ...]:
        return ()

    def close(self) -> None:
        if self._volumes:
            self._volumes.close()
        for name in ("kubelet", "kube-proxy", "coredns", "kube-scheduler"):
            if name in self._running:
                self._running.pop(name).end()
        _remove_containers()
        if "containerd" in self._running:
            self._running.pop("containerd").end()
        super().close()
        remove_leftovers()

    # --- Components

    def _start_node(self, folder: Path) -> None:
        programs = self._programs
        self._authority.issue("node", common_name=f"system:node:{NAME}", addresses=(self.address,))
        self._run(
            "kube-scheduler", programs / "kube-scheduler", f"--kubeconfig={self.kubeconfig}", "--leader-elect=false",
            "--secure-port=0",
        )  # fmt: skip
        self._make_network(folder)
        self._start_containerd()
        self._import_pause()
        (folder / "kubelet.yaml").write_text(
            _KUBELET.format(socket=SOCKET, pki=self._pki, gateway=GATEWAY), encoding="utf-8"
        )
        self._run(
            "kubelet", programs / "kubelet", f"--config={folder}/kubelet.yaml", f"--kubeconfig={self.kubeconfig}",
            f"--root-dir={RUN}/kubelet", f"--hostname-override={NAME}", f"--node-ip={self.address}",
        )  # fmt: skip
        self._run(
            "kube-proxy", programs / "kube-proxy", f"--kubeconfig={self.kubeconfig}", f"--hostname-override={NAME}",
            f"--cluster-cidr={PODS}", "--proxy-mode=nftables",
        )  # fmt: skip
        (folder / "Corefile").write_text(_COREDNS.format(gateway=GATEWAY, kubeconfig=self.kubeconfig), encoding="utf-8")
        self._run("coredns", programs / "coredns", "-conf", folder / "Corefile")
        self.kubectl("create", "-f", "-", input=STORAGE_CLASS)
        self._volumes = Volumes(self.kubeconfig, RUN / "volumes")
        self.kubectl("wait", "--for=create", f"node/{NAME}", "--timeout=15m")
        self.kubectl("wait", "--for=condition=Ready", f"node/{NAME}", "--timeout=15m")

    def _start_containerd(self) -> None:
        # The images have many small files. On a disk that discards freed blocks, removing those takes minutes.
        (RUN / "images").mkdir()
        _command("mount", "--types", "tmpfs", "tmpfs", str(RUN / "images"))
        container = json.loads(_command("ctr", "oci", "spec"))
        container["mounts"] += self._mounts
        container["process"] = {"cwd": "/", "user": {"uid": 0, "gid": 0}, "env": [*self._environment]}
        (self._root / "container.json").write_text(json.dumps(container), encoding="utf-8")
        content = _CONTAINERD.format(
            root=RUN / "images", state=RUN / "containerd", socket=SOCKET, pause=PAUSE, folder=self._root
        )
        (self._root / "containerd.toml").write_text(content, encoding="utf-8")
        self._run("containerd", "containerd", "-c", self._root / "containerd.toml")
        deadline = time.monotonic() + SECONDS_TO_START
        while not _is_containerd_up():
            if not self._running["containerd"].running or time.monotonic() > deadline:
                raise ControlPlaneFailed(f"containerd did not start:\n{self._running['containerd'].tail()}")
            time.sleep(POLL_SECONDS)

    def _make_network(self, folder: Path) -> None:
        _command("ip", "link", "add", BRIDGE, "type", "bridge")
        _command("ip", "address", "add", f"{GATEWAY}/24", "dev", BRIDGE)
        _command("ip", "link", "set", BRIDGE, "up")
        Path("/proc/sys/net/ipv4/ip_forward").write_text("1", encoding="utf-8")
        bridge = {
            "type": "bridge",
            "bridge": BRIDGE,
            "isGateway": True,
            "hairpinMode": True,
            "ipam": {
                "type": "host-local",
                "dataDir": str(RUN / "ipam"),
                "ranges": [[{"subnet": PODS}]],
                "routes": [{"dst": "0.0.0.0/0"}],
            },
        }
        (folder / "cni").mkdir()
        network = {"cniVersion": "0.4.0", "name": "pods", "plugins": [bridge]}
        (folder / "cni" / "10-pods.conflist").write_text(json.dumps(network), encoding="utf-8")

    def _import_pause(self) -> None:
        archive = RUN / "pause.tar"
        archive.write_bytes(_pause_image())
        _ctr("images", "import", str(archive))


def remove_leftovers() -> None:
    """Remove what a killed run left: processes, mounts, the bridge and nftables rules."""
    if not RUN.exists():
        return
    for pid, command in _processes():
        if "containerd-shim" not in command:
            _kill(pid, signal.SIGTERM)
    _remove_containers()
    for pid, _ in _processes():
        _kill(pid, signal.SIGKILL)
    mounts = [line.split()[1] for line in Path("/proc/mounts").read_text(encoding="utf-8").splitlines()]
    for mount in sorted(mounts, reverse=True):
        if mount.startswith(f"{RUN}/"):
            _command("umount", "--lazy", mount, check=False)
    foreign = (RUN / FOREIGN).read_text(encoding="utf-8").split() if (RUN / FOREIGN).exists() else _network_namespaces()
    for name in _network_namespaces().difference(foreign):
        _command("umount", "--lazy", f"/run/netns/{name}", check=False)
        _command("ip", "netns", "del", name, check=False)
    _command("ip", "link", "del", BRIDGE, check=False)
    for family in ("ip", "ip6"):
        _command("nft", "delete", "table", family, "kube-proxy", check=False)
    _command("rm", "--recursive", "--force", str(RUN), check=False)


def _network_namespaces() -> set[str]:
    """Return the names of Pods' network namespaces, including those of other clusters on this machine."""
    return {path.name for path in Path("/run/netns").glob("cni-*")}


def _kill(pid: int, number: int) -> None:
    with contextlib.suppress(ProcessLookupError):
        os.kill(pid, number)


def _remove_containers() -> None:
    """Kill and remove every container of the node, if its containerd responds."""
    if not _is_containerd_up():
        return
    tasks = _ctr("tasks", "ls", "-q", check=False).split()
    for task in tasks:
        _ctr("tasks", "kill", "--signal", "SIGKILL", task, check=False)
    for container in _ctr("containers", "ls", "-q", check=False).split():
        _ctr("tasks", "rm", "--force", container, check=False)
        _ctr("containers", "rm", container, check=False)


def _processes() -> Iterator[tuple[int, str]]:
    """Yield the PID and command line of each component whose command line has a path below RUN."""
    for folder in Path("/proc").glob("[0-9]*"):
        try:
            command = (folder / "cmdline").read_bytes().replace(b"\0", b" ").decode(errors="replace")
        except OSError:
            continue
        name = Path(command.partition(" ")[0]).name
        if str(RUN) in command and name.startswith(COMPONENTS):
            yield int(folder.name), command


def _is_containerd_up() -> bool:
    return SOCKET.exists() and "Version" in _ctr("version", check=False)


def _ctr(*args: str, check: bool = True) -> str:
    return _command(*CTR, *args, check=check)


def _command(*args: str, check: bool = True) -> str:
    """Run a command and return its stdout. With `check`, raise ControlPlaneFailed if it fails."""
    result = subprocess.run(args, capture_output=True, text=True, check=False)
    if check and result.returncode:
        raise ControlPlaneFailed(f"{' '.join(args)}: {result.stderr.strip()}")
    return result.stdout


def _host_address() -> str:
    """Return this machine's outbound address, at which Pods reach the API server. No packet is sent."""
    with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as probe:
        probe.connect(("192.0.2.1", 9))
        return str(probe.getsockname()[0])


def _pause_image() -> bytes:
    """Return a pause image, which only sleeps to keep a Pod's namespaces open."""
    busybox = shutil.which("busybox")
    assert busybox
    layer = _tar({"bin/busybox": (Path(busybox).read_bytes(), 0o755)})
    digest = hashlib.sha256(layer).hexdigest()
    config = {
        "architecture": "amd64",
        "os": "linux",
        "config": {"Entrypoint": ["/bin/busybox", "sleep", "2147483647"]},
        "rootfs": {"type": "layers", "diff_ids": [f"sha256:{digest}"]},
    }
    manifest = [{"Config": "config.json", "RepoTags": [PAUSE], "Layers": [f"{digest}/layer.tar"]}]
    return _tar(
        {
            "config.json": (json.dumps(config).encode(), 0o644),
            f"{digest}/layer.tar": (layer, 0o644),
            "manifest.json": (json.dumps(manifest).encode(), 0o644),
        }
    )


def _tar(files: dict[str, tuple[bytes, int]]) -> bytes:
    buffer = io.BytesIO()
    with tarfile.open(fileobj=buffer, mode="w") as archive:
        for name, (content, mode) in files.items():
            member = tarfile.TarInfo(name)
            member.size, member.mode = len(content), mode
            archive.addfile(member, io.BytesIO(content))
    return buffer.getvalue()
