"""The aggregator chart's `helm test` script, run against a real receiver."""

import json
import subprocess
import sys
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest
from prometheus_client import CollectorRegistry, Gauge, start_http_server

from datavector.pki.authority import init_authority
from devcluster.ports import free_port
from tests.charts.rendering import AGGREGATOR, CHARTS, environment, find, render
from tests.peers.serving import Serving

SCRIPT = CHARTS / "aggregator" / "files" / "check.py"


@pytest.fixture(scope="module")
def metrics_port() -> Iterator[int]:
    """A port at which the metrics of a receiver and of an operator are shown."""
    registry = CollectorRegistry()
    for process in ("receiver", "operator"):
        Gauge(f"datavector_{process}_something", "for this test", registry=registry)
    server, thread = start_http_server(0, addr="127.0.0.1", registry=registry)
    yield server.server_port
    server.shutdown()
    thread.join()


@pytest.fixture
def check(receiver: Serving, authority: Path, metrics_port: int) -> Callable[..., tuple[int, list[str]]]:
    """Run the script: `check(names=["localhost"])`. Return its exit code and output lines."""

    def run(
        *, names: list[str], ca: Path = authority / "ca.crt", port: int | None = None, metrics: int = metrics_port
    ) -> tuple[int, list[str]]:
        exchange = {
            "host": "localhost",
            "port": port or int(receiver.address.rpartition(":")[2]),
            "names": names,
            "authority": str(ca),
        }
        settings = {"exchange": exchange, "metrics": {"name": "127.0.0.1", "port": metrics}}
        result = subprocess.run(
            [sys.executable, str(SCRIPT)],
            env={"CHECK_PATIENCE": "0", "CHECK": json.dumps(settings)},
            capture_output=True,
            text=True,
        )
        assert result.stderr == ""
        return result.returncode, result.stdout.splitlines()

    return run


def test_check_passes_for_healthy_aggregator(check: Callable[..., tuple[int, list[str]]]):
    code, lines = check(names=["north-receiver.site.svc", "localhost"])
    assert code == 0
    assert lines[0].startswith("ok    certificate          valid for localhost, issued by the CA")
    assert [line[:25].rstrip() for line in lines[1:3]] == ["ok    receiver's metrics", "ok    operator's metrics"]
    assert lines[-1] == "ready"


def test_check_reports_hostname_mismatch_with_remedy(check: Callable[..., tuple[int, list[str]]]):
    code, lines = check(names=["merge.example.org"])
    assert code == 1
    assert lines[0].startswith("FAIL  certificate          Hostname mismatch")
    assert "set the value tls.serverName" in lines[1]
    assert lines[-1] == "not ready: see above"


def test_check_reports_certificate_from_another_ca(check: Callable[..., tuple[int, list[str]]], tmp_path: Path):
    code, lines = check(names=["localhost"], ca=init_authority(tmp_path / "other"))
    assert code == 1
    assert "FAIL  certificate" in lines[0]
    assert "unable to get local issuer certificate" in lines[0] or "verify failed" in lines[0]


def test_check_reports_unreachable_receiver_and_metrics(check: Callable[..., tuple[int, list[str]]]):
    closed_port, closed_metrics_port = free_port(), free_port()
    code, lines = check(names=["localhost"], port=closed_port, metrics=closed_metrics_port)
    assert code == 1
    assert [line.split()[0] for line in lines[:-1]] == ["FAIL"] * 3
    assert "is the receiver ready?" in lines[0]
    assert "is the operator running?" in lines[2]


def test_helm_test_pod_runs_script_against_release_services(helm: Path):
    objects = render(helm, "aggregator", {**AGGREGATOR, "service": {"port": 443}})
    pod = find(objects, "Pod")
    settings = json.loads(environment(pod)["CHECK"])
    assert settings["exchange"]["host"] == find(objects, "Service", "north-receiver")["metadata"]["name"]
    assert settings["exchange"]["port"] == 443
    assert "north-receiver.site.svc" in settings["exchange"]["names"]
    assert settings["metrics"]["name"] == find(objects, "Service", "north-metrics")["metadata"]["name"]
    assert find(objects, "ConfigMap", "north-test")["data"]["check.py"] == SCRIPT.read_text()
