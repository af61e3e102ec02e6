"""The operator in a test's namespace: a process of its own, under its own service account, that may be killed."""

from __future__ import annotations

import os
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
from tests.cluster.client import POLL_SECONDS, Cluster, ServerAway
from tests.cluster.processes import Process

ROOT = Path(__file__).parents[2]
ROLES = ROOT / "charts" / "aggregator" / "roles"
IMAGE, CLAIM = "datavector-job:test", "store"
SECONDS = 1000  # for anything that is waited for: a hang, not a slow machine; less than a test's time limit


class Namespace:
    """One namespace of a cluster: each method is that of the Cluster, for this namespace."""

    def __init__(self, cluster: Cluster, name: str) -> None:
        self.cluster = cluster
        self.name = name

    def kubectl(self, *args: str, **options: Any) -> str:
        return self.cluster.kubectl(f"--namespace={self.name}", *args, **options)

    def get(self, *args: str) -> dict[str, Any]:
        return self.cluster.get(*args, f"--namespace={self.name}")

    def items(self, kind: str) -> list[dict[str, Any]]:
        """All objects of a kind, sorted by name."""
        found: list[dict[str, Any]] = self.get(kind)["items"]
        return sorted(found, key=lambda item: item["metadata"]["name"])

    def create(self, content: dict[str, Any], *, dry_run: bool = False) -> dict[str, Any]:
        return self.cluster.create(content, namespace=self.name, dry_run=dry_run)

    def apply(self, *contents: dict[str, Any]) -> None:
        self.cluster.apply(*contents, namespace=self.name)

    def patch(self, what: str, change: dict[str, Any], *, part: str = "", dry_run: bool = False) -> dict[str, Any]:
        return self.cluster.patch(what, change, namespace=self.name, part=part, dry_run=dry_run)

    def delete(self, what: str, *, wait: bool = True, grace_seconds: int | None = None) -> None:
        self.cluster.delete(what, namespace=self.name, wait=wait, grace_seconds=grace_seconds)

    def grant(self, account: str) -> Path:
        """Makes a service account with its Role; returns its kubeconfig."""
        role = yaml.safe_load((ROLES / f"{account}.yaml").read_text())
        labels = {"app.kubernetes.io/name": f"datavector-{account}"}
        metadata = {"name": f"datavector-{account}", "labels": labels, "annotations": {"datavector.dev/store": CLAIM}}
        self.apply({"apiVersion": "v1", "kind": "ServiceAccount", "metadata": metadata}, role)
        self.bind(f"datavector-{account}", "Role", role["metadata"]["name"])
        return self.cluster.kubeconfig_of(self.name, f"datavector-{account}")

    def bind(self, account: str, kind: str, role: str) -> None:
        """Gives a service account a Role, or a ClusterRole in this namespace."""
        self.apply(
            {
                "apiVersion": "rbac.authorization.k8s.io/v1", "kind": "RoleBinding", "metadata": {"name": account},
                "roleRef": {"apiGroup": "rbac.authorization.k8s.io", "kind": kind, "name": role},
                "subjects": [{"kind": "ServiceAccount", "name": account, "namespace": self.name}],
            }
        )  # fmt: skip

    def until(self, condition: Callable[[], Any], *, why: Callable[[], str] = lambda: "") -> Any:
        """Waits until something is so, and returns it; an API server that is away counts as not yet."""
        deadline = time.monotonic() + SECONDS
        while True:
            try:
                if found := condition():
                    return found
            except ServerAway:
                pass
            assert time.monotonic() < deadline, why() or "this took too long"
            time.sleep(POLL_SECONDS)

    def until_condition(self, what: str, kind: str, *, why: Callable[[], str] = lambda: "") -> None:
        """Waits until a condition of an object (kind/name) is True."""
        self.until(lambda: condition(self.get(what), kind).get("status") == "True", why=why)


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
            "PYTHONUNBUFFERED": "1",
            **{f"DATAVECTOR_OPERATOR_{name.upper()}": str(value) for name, value in settings.items()},
        }
        self._process: Process | None = None
        self.start()

    def start(self) -> None:
        command = [
            sys.executable, "-m", "kopf", "run", "-m", "aggregator.cluster.operator", "--standalone",
            f"--namespace={self._namespace.name}",
            *([f"--liveness=http://127.0.0.1:{self._liveness_port}/healthz"] if self._liveness_port else []),
        ]  # fmt: skip
        self._process = Process(command, self.log, environment=self._environment)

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

    def tail(self) -> str:
        return "\n".join(self.log.read_text(errors="replace").splitlines()[-60:])


def manifest(resource: Resource) -> dict[str, Any]:
    """An object as a person would apply it."""
    content = resource.dump()
    content.pop("status", None)
    content["metadata"] = {"name": resource.name}
    return content


def record(namespace: Namespace, vector: DataVector) -> None:
    """Makes a vector's object, as the operator does of what has arrived."""
    namespace.create(manifest(vector))


def condition(item: dict[str, Any], kind: str) -> dict[str, Any]:
    """A condition of an object; an empty one where it has none of that type."""
    found = [each for each in item.get("status", {}).get("conditions", ()) if each["type"] == kind]
    return found[0] if found else {}


def phases(space: Namespace) -> dict[str, str]:
    return {item["metadata"]["name"]: item.get("status", {}).get("phase", "") for item in space.items("modelversions")}


def in_phase(space: Namespace, phase: str) -> list[str]:
    return [name for name, each in phases(space).items() if each == phase]


def waiting_for(space: Namespace, name: str = "brain") -> str:
    return str(space.get(f"mergepolicy/{name}").get("status", {}).get("waitingFor", ""))


def page(port: int, path: str) -> str:
    """What an operator says at one of its ports."""
    with urllib.request.urlopen(f"http://127.0.0.1:{port}/{path}", timeout=10) as answer:
        return str(answer.read().decode())
