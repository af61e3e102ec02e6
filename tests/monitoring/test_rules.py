"""The alerts: valid, on metrics that exist, firing when they should, silent when they should, and explained."""

from __future__ import annotations

import re
import subprocess
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest
import yaml
from prometheus_client import CollectorRegistry

from agent.metrics import Metrics as AgentMetrics
from aggregator.cluster.metrics import OperatorMetrics
from aggregator.receiver.metrics import Metrics
from datavector.serving.metrics import METRICS as SERVING
from tests.monitoring.conftest import RULES

pytestmark = pytest.mark.slow

ROOT = RULES.parent.parent.parent
SITUATIONS = [Path(__file__).parent / name for name in ("rules_test.yaml", "days_test.yaml")]
ALERTS: list[dict[str, Any]] = [
    rule for group in yaml.safe_load(RULES.read_text())["groups"] for rule in group["rules"]
]
NAMES = [alert["alert"] for alert in ALERTS]
OTHERS = {
    "kubelet_volume_stats_available_bytes",
    "kubelet_volume_stats_capacity_bytes",
    "datavector_serving_confirmed_timestamp_seconds",  # only servers that ask a site have it
}
ANYWHERE = r"datavector_(agent|serving|certificate)_\w+"


def test_prometheus_takes_the_rules(tool: Callable[[str], str]):
    run(tool("promtool"), "check", "rules", "--lint-fatal", RULES)


def test_every_alert_fires_where_it_should_and_nowhere_else(tool: Callable[[str], str]):
    run(tool("promtool"), "test", "rules", *SITUATIONS)


@pytest.mark.parametrize("name", NAMES)
def test_every_alert_is_tried_in_a_situation_where_it_fires_and_in_one_where_it_does_not(name: str):
    expected = [
        bool(question["exp_samples"])
        for file in SITUATIONS
        for situation in yaml.safe_load(file.read_text())["tests"]
        for question in situation["promql_expr_test"]
        if f'"{name}"' in question["expr"]
    ]
    assert set(expected) == {True, False}


@pytest.mark.parametrize("alert", ALERTS, ids=NAMES)
def test_every_alert_reads_metrics_that_exist(alert: dict[str, Any]):
    used = set(re.findall(r"\b(?:datavector|kubelet)_\w+", alert["expr"]))
    ours = exported(Metrics().registry, OperatorMetrics().registry, AgentMetrics().registry, SERVING)
    assert used - ours - OTHERS == set()


@pytest.mark.parametrize("alert", ALERTS, ids=NAMES)
def test_every_alert_says_how_bad_it_is_what_it_means_and_what_to_do(alert: dict[str, Any]):
    assert alert["labels"]["severity"] in ("critical", "warning")
    assert set(alert["annotations"]) == {"summary", "description", "runbook"}
    page, _, section = alert["annotations"]["runbook"].partition("#")
    assert section in sections(ROOT / page)


@pytest.mark.parametrize("alert", ALERTS, ids=NAMES)
def test_every_command_in_an_alert_names_the_namespace(alert: dict[str, Any]):
    said = alert["annotations"]["description"]
    assert said.count("kubectl") == said.count("kubectl -n {{ $labels.namespace }} ")


@pytest.mark.parametrize("alert", ALERTS, ids=NAMES)
def test_every_selector_for_a_site_has_braces_in_which_the_chart_writes_the_namespace(alert: dict[str, Any]):
    open_ones = re.findall(r"\b((?:datavector|kubelet)_\w+|up)\b(?!\{)", alert["expr"])
    assert [name for name in open_ones if not re.fullmatch(ANYWHERE, name)] == []


@pytest.mark.parametrize("alert", [alert for alert in ALERTS if "for" in alert], ids=lambda alert: alert["alert"])
def test_no_alert_that_waits_is_grouped_by_a_label_that_changes_while_its_fault_lasts(alert: dict[str, Any]):
    groupings = re.findall(r"\bby \(([^)]*)\)", alert["expr"])
    labels = {label for grouping in groupings for label in grouping.split(", ")}
    assert labels <= {"namespace", "job", "policy", "hospital"}


def exported(*registries: CollectorRegistry) -> set[str]:
    """Names as Prometheus sees them: counters end in `_total`."""
    return {
        family.name + ("_total" if family.type == "counter" else "")
        for registry in registries
        for family in registry.collect()
    }


def sections(page: Path) -> set[str]:
    """The anchors of a page's headings."""
    headings = re.findall(r"^#+ (.+)$", page.read_text(), re.MULTILINE)
    return {re.sub(r"[^\w\- ]", "", heading.lower()).replace(" ", "-") for heading in headings}


def run(*command: str | Path) -> None:
    """Runs a program that must succeed."""
    done = subprocess.run([*map(str, command)], capture_output=True, text=True)
    assert done.returncode == 0, done.stdout + done.stderr
