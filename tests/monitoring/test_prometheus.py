"""A real Prometheus scrapes a real aggregator and a real agent, and evaluates the alerts on their metrics."""

import json
import re
import subprocess
import time
import urllib.request
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import yaml
from prometheus_client import generate_latest, start_http_server

from aggregator.cluster.metrics import OperatorMetrics
from aggregator.receiver.metrics import Metrics
from devcluster.ports import free_port
from devcluster.processes import Process
from tests.aggregator.samples import policy
from tests.charts.rendering import AGGREGATOR, find, render
from tests.cluster.aggregation import manifest, waiting_for
from tests.integration.conftest import POLICY
from tests.integration.processes import ROOT, Consortium, policy_file, serving, until
from tests.monitoring.conftest import RULES

EXAMPLE = ROOT / "examples" / "prometheus.yaml"


def test_prometheus_scrapes_aggregator_and_agent_and_evaluates_every_alert(
    new_consortium: Consortium, tool: Callable[[str], str], tmp_path: Path
):
    ports = {"datavector-receiver": free_port(), "datavector-agent": free_port()}
    address = start_aggregator(new_consortium, ports["datavector-receiver"])
    new_consortium.agent("north", address, metrics_port=ports["datavector-agent"])
    targets = [
        *(target(port, name=name) for name, port in ports.items()),
        target(1, name="datavector-agent", pod_phase="Succeeded"),
        target(2, name="datavector-receiver", pod_container_port_name="exchange"),
        target(3, name="somebody-else"),
    ]
    with prometheus(tool("prometheus"), tmp_path / "prometheus", targets) as api_get:

        def value(query: str) -> float:
            result = api_get(f"query?query={query}")["result"]
            return float(result[0]["value"][1]) if result else 0

        until(lambda: all(value(f'up{{job="{job}",namespace="dv"}}') for job in ports), "both to be scraped")
        assert value("count(up)") == len(ports)
        until(lambda: value('datavector_receiver_uploads_total{outcome="committed"}'), "an upload to be counted")
        until(lambda: value('datavector_agent_uploads_total{outcome="committed"}'), "the agent to count it, too")
        assert http_get(ports["datavector-agent"], "ready") == b"", "its checks have passed"
        assert value("datavector_receiver_received_bytes_total") == value("datavector_agent_sent_bytes_total") > 0

        until(lambda: all(rule["health"] != "unknown" for rule in rules(api_get)), "every alert to be evaluated")
        assert [(rule["name"], rule["lastError"]) for rule in rules(api_get) if rule["health"] != "ok"] == []
        until(lambda: all(rule["state"] == "inactive" for rule in rules(api_get)), "no alert")
    for port in ports.values():
        lint(tool("promtool"), http_get(port))


def test_merge_that_cannot_start_fires_merge_stuck_alert(space, start_operator, arrive, small_base, tool, tmp_path):
    port = free_port()
    instant_rules = tmp_path / "rules.yaml"
    instant_rules.write_text(re.sub(r"for: \d+m", "for: 0s", RULES.read_text()))
    operator = start_operator(metrics_port=port)
    unschedulable = manifest(policy(base="small", quiet=0))
    unschedulable["spec"]["job"]["priorityClassName"] = "nonexistent"
    space.apply(unschedulable)
    arrive(small_base, "north", "south")
    space.until(lambda: "is stuck" in waiting_for(space), why=operator.tail)
    targets = [target(port, name="datavector-operator")]
    with prometheus(tool("prometheus"), tmp_path / "prometheus", targets, rules=instant_rules) as api_get:

        def firing() -> dict[str, str] | None:
            alerts = (
                active_alert["labels"]
                for active_alert in api_get("alerts")["alerts"]
                if active_alert["state"] == "firing"
            )
            return next(
                (active_alert for active_alert in alerts if active_alert["alertname"] == "DataVectorMergeStuck"), None
            )

        alert = until(firing, "the alert")
        assert (alert["policy"], alert["severity"]) == ("brain", "critical")


def test_alerts_of_two_aggregators_are_scoped_to_their_namespaces(
    helm: Path, tool: Callable[[str], str], tmp_path: Path
):
    for namespace, days in {"north": 30, "south": 7}.items():
        values = {**AGGREGATOR, "prometheusRule": {"enabled": True, "hospitalAwayDays": days}}
        spec = find(render(helm, "aggregator", values, f"--namespace={namespace}"), "PrometheusRule")["spec"]
        for group in spec["groups"]:
            group["name"] += f"-{namespace}"
            group["rules"] = [{**rule, "for": "0s"} for rule in group["rules"]]
        (tmp_path / f"{namespace}.yaml").write_text(yaml.safe_dump(spec))
    metrics = Metrics()
    port = free_port()
    metrics.last_seen.times = {"clinic": time.time() - 10 * 86400}
    server, _ = start_http_server(port, "127.0.0.1", registry=metrics.registry)
    running_parts = [("north", "receiver"), ("north", "operator"), ("south", "receiver")]
    targets = [target(port, name=f"datavector-{part}", namespace=namespace) for namespace, part in running_parts]
    with prometheus(tool("prometheus"), tmp_path / "prometheus", targets, rules=tmp_path / "*.yaml") as api_get:

        def firing(*names: str) -> dict[tuple[str, str], str]:
            alerts = [alert for alert in api_get("alerts")["alerts"] if alert["labels"]["alertname"] in names]
            return {
                (alert["labels"]["alertname"], alert["labels"]["namespace"]): alert["annotations"]["description"]
                for alert in alerts
            }

        expected = {("DataVectorOperatorDown", "south"), ("DataVectorHospitalAway", "south")}
        names = "DataVectorReceiverDown", "DataVectorOperatorDown", "DataVectorHospitalAway"
        until(lambda: firing(*names).keys() == expected, str(expected))
        assert all("in namespace south " in description for description in firing(*names).values())
    server.shutdown()


def test_operator_metrics_pass_promtool_lint(tool: Callable[[str], str]):
    metrics = OperatorMetrics()
    metrics.jobs.labels("Complete", "Complete").inc()
    with metrics.measure_round():
        pass
    lint(tool("promtool"), generate_latest(metrics.registry))


def start_aggregator(site: Consortium, metrics_port: int) -> str:
    """Starts an aggregator with metrics; its address."""
    policy = site.folder / "policy.yaml"
    policy.write_text(policy_file(POLICY))
    settings = {"store": site.folder / "store", "base": site.base, "policy": policy, "metrics_port": metrics_port}
    process = site.start("aggregator", *serving(site.certificates, unsigned=True, **settings), log="aggregator")
    return process.wait_for("listening on ").split()[0]


@contextmanager
def prometheus(
    program: str, folder: Path, targets: list[dict[str, Any]], *, rules: Path = RULES
) -> Iterator[Callable[[str], dict[str, Any]]]:
    """Runs a Prometheus that scrapes targets every second; yields a function that queries its API."""
    folder.mkdir()
    every_second = {"scrape_interval": "1s", "evaluation_interval": "1s"}
    configuration = {"global": every_second, "rule_files": [str(rules)], **scrape_config(targets)}
    (folder / "prometheus.yml").write_text(yaml.safe_dump(configuration))
    address = f"127.0.0.1:{free_port()}"
    process = Process(
        [
            program,
            f"--config.file={folder / 'prometheus.yml'}",
            f"--storage.tsdb.path={folder / 'data'}",
            f"--web.listen-address={address}",
        ],
        folder / "log",
    )

    def api_get(path: str) -> dict[str, Any]:
        with urllib.request.urlopen(f"http://{address}/api/v1/{path}", timeout=10) as response:
            data: dict[str, Any] = json.load(response)["data"]
        return data

    try:
        until(lambda: not process.running or is_reachable(f"http://{address}/-/ready"), "Prometheus")
        assert process.running, process.tail()
        yield api_get
    finally:
        process.end()


def scrape_config(targets: list[dict[str, Any]]) -> dict[str, Any]:
    """The example's configuration, but with targets labelled as by Kubernetes' discovery: Debian's build has none."""
    configuration: dict[str, Any] = yaml.safe_load(EXAMPLE.read_text())
    (job,) = configuration["scrape_configs"]
    assert job.pop("kubernetes_sd_configs") == [{"role": "pod"}]
    job["static_configs"] = targets
    return configuration


def target(port: int, *, name: str, host: str = "127.0.0.1", **changes: str) -> dict[str, Any]:
    """A port of a Pod, as Kubernetes' discovery labels it."""
    labels = {
        "pod_label_app_kubernetes_io_name": name,
        "pod_container_port_name": "metrics",
        "pod_phase": "Running",
        "pod_name": f"{name}-0",
        "namespace": "dv",
        **changes,
    }
    return {
        "targets": [f"{host}:{port}"],
        "labels": {f"__meta_kubernetes_{label}": value for label, value in labels.items()},
    }


def rules(api_get: Callable[[str], dict[str, Any]]) -> list[dict[str, Any]]:
    """Every alert, as Prometheus sees it."""
    return [{"lastError": "", **rule} for group in api_get("rules")["groups"] for rule in group["rules"]]


def is_reachable(url: str) -> bool:
    try:
        with urllib.request.urlopen(url, timeout=10):
            return True
    except OSError:
        return False


def http_get(port: int, path: str = "metrics") -> bytes:
    """Return the body of a page on a process's metrics port."""
    with urllib.request.urlopen(f"http://127.0.0.1:{port}/{path}", timeout=10) as response:
        content: bytes = response.read()
    return content


def lint(promtool: str, content: bytes) -> None:
    """Assert that names, units and help texts follow Prometheus' conventions."""
    result = subprocess.run([promtool, "check", "metrics"], input=content, capture_output=True)
    assert result.returncode == 0, result.stderr.decode()
