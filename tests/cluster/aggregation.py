"""Runs the operator in a test's namespace, as a killable process under its own service account."""

import os
import re
import signal
import sys
import time
import urllib.request
from collections.abc import Callable
from pathlib import Path
from typing import Any

import yaml

from aggregator.resources.common import Resource
from aggregator.resources.vector import DataVector
from devcluster.client import POLL_SECONDS, Cluster, ServerUnavailable
from devcluster.processes import Process
from tests.harness.forking import popen

ROOT = Path(__file__).parents[2]
ROLES = ROOT / "charts" / "aggregator" / "roles"
IMAGE, CLAIM = "datavector-job:test", "store"
SECONDS = 1000  # timeout of every wait: catches a hang, not a slow machine; below a test's time limit


class Namespace:
    """One namespace of a cluster. The methods are those of `Cluster`, scoped to this namespace.

    Attributes:
        operator_log: If it shows that the operator's Role lacks a right, or a refused write, `until` fails at once.
    """

    def __init__(self, cluster: Cluster, name: str) -> None:
        self.cluster = cluster
        self.name = name
        self.operator_log: Path | None = None

    def kubectl(self, *args: str, **options: Any) -> str:
        return self.cluster.kubectl(f"--namespace={self.name}", *args, **options)

    def get(self, *args: str) -> dict[str, Any]:
        return self.cluster.get(*args, f"--namespace={self.name}")

    def items(self, kind: str) -> list[dict[str, Any]]:
        """Return all objects of a kind, sorted by name."""
        objects: list[dict[str, Any]] = self.get(kind)["items"]
        return sorted(objects, key=lambda item: item["metadata"]["name"])

    def create(self, content: dict[str, Any], *, dry_run: bool = False) -> dict[str, Any]:
        return self.cluster.create(content, namespace=self.name, dry_run=dry_run)

    def apply(self, *contents: dict[str, Any]) -> None:
        self.cluster.apply(*contents, namespace=self.name)

    def patch(self, what: str, change: dict[str, Any], *, part: str = "", dry_run: bool = False) -> dict[str, Any]:
        return self.cluster.patch(what, change, namespace=self.name, part=part, dry_run=dry_run)

    def delete(self, what: str, *, wait: bool = True, grace_seconds: int | None = None) -> None:
        self.cluster.delete(what, namespace=self.name, wait=wait, grace_seconds=grace_seconds)

    def grant(self, account: str) -> Path:
        """Create a service account with its Role, and return its kubeconfig."""
        role = yaml.safe_load((ROLES / f"{account}.yaml").read_text())
        labels = {"app.kubernetes.io/name": f"datavector-{account}"}
        metadata = {"name": f"datavector-{account}", "labels": labels, "annotations": {"datavector.dev/store": CLAIM}}
        self.apply({"apiVersion": "v1", "kind": "ServiceAccount", "metadata": metadata}, role)
        self.bind(f"datavector-{account}", "Role", role["metadata"]["name"])
        return self.cluster.kubeconfig_of(self.name, f"datavector-{account}")

    def bind(self, account: str, kind: str, role: str) -> None:
        """Bind a Role or a ClusterRole to a service account in this namespace."""
        self.apply(
            {
                "apiVersion": "rbac.authorization.k8s.io/v1", "kind": "RoleBinding", "metadata": {"name": account},
                "roleRef": {"apiGroup": "rbac.authorization.k8s.io", "kind": kind, "name": role},
                "subjects": [{"kind": "ServiceAccount", "name": account, "namespace": self.name}],
            }
        )  # fmt: skip

    def until(self, condition: Callable[[], Any], *, why: Callable[[], str] = lambda: "") -> Any:
        """Poll `condition` until it is truthy, and return its value. An unavailable API server is retried."""
        deadline = time.monotonic() + SECONDS
        pause = POLL_SECONDS
        while True:
            try:
                if result := condition():
                    return result
            except ServerUnavailable:
                pass
            if self.operator_log:
                assert_role_suffices(self.operator_log)
                assert_no_refused_write(self.operator_log.read_text(errors="replace"))
            assert time.monotonic() < deadline, why() or "this took too long"
            time.sleep(pause)
            pause = min(1.1 * pause, 10 * POLL_SECONDS)  # a condition may start kubectl each time

    def until_condition(self, what: str, kind: str, *, why: Callable[[], str] = lambda: "") -> None:
        """Wait until a condition of an object (kind/name) is True."""
        self.until(lambda: condition(self.get(what), kind).get("status") == "True", why=why)


def assert_no_refused_write(log: str) -> None:
    """Fail if the API server has rejected or altered a write of a resource, even if the operator has recovered."""
    refusal = re.search(r"the API server rejects \w+\.datavector\.dev .*", log)
    assert not refusal, refusal[0]


def assert_role_suffices(log: Path) -> None:
    """Fail if the operator was denied a right that the chart's Role lacks. A starting API server denies others too."""
    denials = re.findall(r'ApiForbidden .* cannot (\w+) resource "([\w/]+)"', log.read_text(errors="replace"))
    for verb, resource in set(denials):
        rules = yaml.safe_load((ROLES / "operator.yaml").read_text())["rules"]
        is_granted = any(verb in rule["verbs"] and resource in rule["resources"] for rule in rules)
        assert is_granted, f"the operator's Role does not let it {verb} {resource}"


class RunningOperator:
    """`kopf run -m aggregator.cluster.operator`, which may be killed and started again."""

    def __init__(
        self, kubeconfig: Path, namespace: Namespace, store: Path, log: Path, *, liveness_port: int = 0, **settings: Any
    ) -> None:
        self.log = log
        self._namespace = namespace
        self._liveness_port = liveness_port
        self._environment = {
            **{name: value for name, value in os.environ.items() if not name.startswith("DATAVECTOR_")},
            "KUBECONFIG": str(kubeconfig),
            "PYTHONPATH": str(ROOT),
            "DATAVECTOR_OPERATOR_STORE": str(store),
            "DATAVECTOR_OPERATOR_STORE_CLAIM": CLAIM,
            "DATAVECTOR_OPERATOR_JOB_IMAGE": IMAGE,
            "DATAVECTOR_OPERATOR_NAMESPACE": namespace.name,
            "DATAVECTOR_OPERATOR_POLL_SECONDS": "0.5",
            "DATAVECTOR_OPERATOR_UNSIGNED": str("signing__key" not in settings),
            "PYTHONUNBUFFERED": "1",
            **{f"DATAVECTOR_OPERATOR_{name.upper()}": str(value) for name, value in settings.items()},
        }
        self._process: Process | None = None
        self.start()
        namespace.operator_log = log

    def start(self) -> None:
        command = [
            sys.executable, "-m", "kopf", "run", "-m", "aggregator.cluster.operator", "--standalone",
            f"--namespace={self._namespace.name}",
            *([f"--liveness=http://127.0.0.1:{self._liveness_port}/healthz"] if self._liveness_port else []),
        ]  # fmt: skip
        self._process = Process(command, self.log, environment=self._environment, popen=popen)

    @property
    def pid(self) -> int:
        assert self._process
        return self._process.pid

    @property
    def running(self) -> bool:
        return self._process is not None and self._process.running

    def kill(self) -> None:
        if self.running:
            os.kill(self.pid, signal.SIGKILL)
        assert self._process
        self._process.wait()

    def close(self) -> None:
        if self._process is not None:
            self._process.end()
        assert_no_refused_write(self.log.read_text(errors="replace"))

    def tail(self) -> str:
        return "\n".join(self.log.read_text(errors="replace").splitlines()[-60:])


def manifest(resource: Resource) -> dict[str, Any]:
    """Return a resource as a user would apply it: no status, and only a name in its metadata."""
    content = resource.dump()
    content.pop("status", None)
    content["metadata"] = {"name": resource.name}
    return content


def record(namespace: Namespace, vector: DataVector) -> None:
    """Create a vector's resource, as the operator does after an upload."""
    namespace.create(manifest(vector))


def condition(item: dict[str, Any], kind: str) -> dict[str, Any]:
    """Return an object's condition of this type, or an empty dict."""
    matches = [entry for entry in item.get("status", {}).get("conditions", ()) if entry["type"] == kind]
    return matches[0] if matches else {}


def phases(space: Namespace) -> dict[str, str]:
    return {item["metadata"]["name"]: item.get("status", {}).get("phase", "") for item in space.items("modelversions")}


def in_phase(space: Namespace, phase: str) -> list[str]:
    return [name for name, current in phases(space).items() if current == phase]


def waiting_for(space: Namespace, name: str = "brain") -> str:
    return str(space.get(f"mergepolicy/{name}").get("status", {}).get("waitingFor", ""))


def page(port: int, path: str) -> str:
    """Return the body of a GET request to one of the operator's ports."""
    with urllib.request.urlopen(f"http://127.0.0.1:{port}/{path}", timeout=10) as response:
        return str(response.read().decode())
