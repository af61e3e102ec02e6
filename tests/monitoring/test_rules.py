"""The alert rules: valid, based on existing metrics, unit-tested with promtool, and documented."""

import math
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
from datavector.apps.serving.metrics import METRICS as SERVING
from tests.charts.rendering import AGENT, NAMESPACE, find, render
from tests.docs.test_docs import anchors
from tests.monitoring.conftest import RULES

ROOT = RULES.parent.parent.parent
RULE_TEST_FILES = [Path(__file__).parent / name for name in ("rules_test.yaml", "days_test.yaml", "hospital_test.yaml")]
HOSPITAL_GROUP, SHARED_GROUP = yaml.safe_load((ROOT / "charts/agent/rules.yaml").read_text())["groups"]
ALL_RULES: list[dict[str, Any]] = [
    rule for group in (*yaml.safe_load(RULES.read_text())["groups"], HOSPITAL_GROUP) for rule in group["rules"]
]
ALERTS = [rule for rule in ALL_RULES if "alert" in rule]
NAMES = [alert["alert"] for alert in ALERTS]
OTHER_METRICS = {
    "kubelet_volume_stats_available_bytes",
    "kubelet_volume_stats_capacity_bytes",
    "datavector_serving_confirmed_timestamp_seconds",  # only servers that poll an aggregator have it
}
UNSCOPED_METRICS = r"datavector_(agent|serving|certificate)_\w+"


def test_rules_pass_promtool_check(tool: Callable[[str], str]):
    run(tool("promtool"), "check", "rules", "--lint-fatal", RULES)


def test_promtool_rule_tests_pass(tool: Callable[[str], str]):
    run(tool("promtool"), "test", "rules", *RULE_TEST_FILES)


def test_agent_chart_has_the_same_alerts_on_predictions():
    assert SHARED_GROUP in yaml.safe_load(RULES.read_text())["groups"]


def test_agent_chart_limits_its_alerts_to_its_namespace(helm: Path, tool: Callable[[str], str], tmp_path: Path):
    spec = find(render(helm, "agent", {**AGENT, "prometheusRule": {"enabled": True}}), "PrometheusRule")["spec"]
    for rule in (rule for group in spec["groups"] for rule in group["rules"]):
        assert len(re.findall(r"datavector_|\bup\b", rule["expr"])) == rule["expr"].count(f'namespace="{NAMESPACE}"')
    (tmp_path / "rules.yaml").write_text(yaml.safe_dump(spec))
    run(tool("promtool"), "check", "rules", "--lint-fatal", tmp_path / "rules.yaml")


@pytest.mark.parametrize("name", NAMES)
def test_every_alert_has_a_firing_and_a_silent_test_case(name: str):
    expected = [
        bool(expr_test["exp_samples"])
        for file in RULE_TEST_FILES
        for rule_test in yaml.safe_load(file.read_text())["tests"]
        for expr_test in rule_test["promql_expr_test"]
        if f'"{name}"' in expr_test["expr"]
    ]
    assert set(expected) == {True, False}


@pytest.mark.parametrize("rule", ALL_RULES, ids=lambda rule: rule.get("alert") or rule["record"])
def test_every_rule_uses_only_existing_metrics(rule: dict[str, Any]):
    used = set(re.findall(r"\b(?:job:)?(?:datavector|kubelet)_[\w:]+", rule["expr"]))
    exported_names = exported(Metrics().registry, OperatorMetrics().registry, AgentMetrics().registry, SERVING)
    recorded = {other["record"] for other in ALL_RULES if "record" in other}
    assert used - exported_names - recorded - OTHER_METRICS == set()


def test_unconfirmed_erasure_is_remembered_with_a_retention_of_one_day():
    """That is the Prometheus Operator's default. promtool has no retention, so its tests cannot show this."""
    expressions = [rule["expr"] for rule in HOSPITAL_GROUP["rules"] if "erasure" in rule["expr"]]
    assert re.findall(r"\[(\w+)\]", " ".join(expressions)) == ["1d"]


def test_process_without_a_ledger_does_not_answer_for_the_agents_erasures():
    """A fetcher can share the agent's scrape job, and its 0 would end the alert on a stopped agent."""
    deadline = AgentMetrics().registry.get_sample_value("datavector_agent_erasure_deadline_timestamp_seconds")
    assert deadline is not None
    assert math.isnan(deadline)


@pytest.mark.parametrize("alert", ALERTS, ids=NAMES)
def test_every_alert_has_severity_description_and_valid_runbook_link(alert: dict[str, Any]):
    assert alert["labels"]["severity"] in ("critical", "warning")
    assert set(alert["annotations"]) == {"summary", "description", "runbook"}
    page, _, section = alert["annotations"]["runbook"].partition("#")
    assert section in anchors(ROOT / page)


@pytest.mark.parametrize("alert", ALERTS, ids=NAMES)
def test_kubectl_commands_in_alerts_include_the_namespace(alert: dict[str, Any]):
    description = alert["annotations"]["description"]
    assert description.count("kubectl") == description.count("kubectl -n {{ $labels.namespace }} ")


@pytest.mark.parametrize("alert", ALERTS, ids=NAMES)
def test_aggregator_metric_selectors_have_braces_for_namespace_injection(alert: dict[str, Any]):
    without_braces = re.findall(r"\b((?:datavector|kubelet)_\w+|up)\b(?!\{)", alert["expr"])
    assert [name for name in without_braces if not re.fullmatch(UNSCOPED_METRICS, name)] == []


@pytest.mark.parametrize("alert", [alert for alert in ALERTS if "for" in alert], ids=lambda alert: alert["alert"])
def test_alerts_with_for_clause_group_only_by_stable_labels(alert: dict[str, Any]):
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


def run(*command: str | Path) -> None:
    """Runs a program that must succeed."""
    result = subprocess.run([*map(str, command)], capture_output=True, text=True)
    assert result.returncode == 0, result.stdout + result.stderr
