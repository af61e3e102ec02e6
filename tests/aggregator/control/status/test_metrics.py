"""The reconciler's Prometheus gauges for policies that are waiting."""

from __future__ import annotations

from dataclasses import replace

from prometheus_client import CollectorRegistry

from aggregator.control.planning.policy_state import PolicyState
from aggregator.control.status.metrics import ReconcileMetrics
from aggregator.control.status.policy_status import with_policy_status
from aggregator.resources.version import ModelVersion, Phase
from tests.aggregator.control.planning.gate_samples import gated
from tests.aggregator.control.states import EAST, NORTH, SOUTH
from tests.aggregator.samples import BASE, at, policy, version


def test_disabled_cohorts_set_no_policy_trouble_metric():
    registry = CollectorRegistry()
    state = PolicyState(policy(together=1), BASE, (NORTH, SOUTH))
    ReconcileMetrics(registry).set_policy_gauges([state], [with_policy_status(state, at(9))], at(9))
    assert not [sample for family in registry.collect() if "policy_trouble" in family.name for sample in family.samples]


def test_waiting_since_gauge_is_stable_until_a_version_is_ready():
    registry = CollectorRegistry()
    metrics = ReconcileMetrics(registry)

    def waiting_since(state: PolicyState, seconds: float) -> tuple[PolicyState, float | None]:
        updated = with_policy_status(state, at(seconds))
        metrics.set_policy_gauges([state], [updated], at(seconds))
        name = "datavector_policy_waiting_since_timestamp_seconds"
        return replace(state, policy=updated), registry.get_sample_value(name, {"policy": "brain"})

    state, first_value = waiting_since(PolicyState(policy(), BASE, (NORTH,)), 10)
    state, second_value = waiting_since(state, 99)
    assert first_value == second_value == at(10).timestamp()
    ready = version(policy(), NORTH, SOUTH, phase=Phase.READY)
    assert waiting_since(replace(state, versions=(ready,)), 100)[1] is None


def test_queue_age_includes_vector_waiting_for_cohort():
    registry = CollectorRegistry()
    first = version(policy(), NORTH, SOUTH, phase=Phase.READY)
    state = PolicyState(policy(), BASE, (NORTH, SOUTH, EAST), (first,), released={"first": first.added_vectors})
    ReconcileMetrics(registry).set_policy_gauges([state], [with_policy_status(state, at(900))], at(900))
    assert registry.get_sample_value("datavector_queue_age_seconds", {"policy": "brain"}) == 400  # EAST came at 500


def test_served_gauge_is_updated_for_suspended_policy():
    registry = CollectorRegistry()
    metrics = ReconcileMetrics(registry)
    ready = version(policy(), NORTH, SOUTH, phase=Phase.READY)

    def served(*versions: ModelVersion) -> float | None:
        state = PolicyState(policy(suspend=True), BASE, (NORTH, SOUTH), versions)
        metrics.set_policy_gauges([state], [with_policy_status(state, at(9))], at(9))
        return registry.get_sample_value("datavector_policy_served", {"policy": "brain"})

    assert served(ready) == 1
    assert served(ready.with_phase(Phase.REVOKED, now=at(8))) == 0


def test_versions_at_gate_gauge_distinguishes_approval_from_evaluation():
    registry = CollectorRegistry()
    metrics = ReconcileMetrics(registry)

    def waiting(**gate: object) -> dict[str, float]:
        ready = version(gated(**gate), NORTH, SOUTH, phase=Phase.READY).with_gate_decision(
            "no hospital has evaluated it yet", now=at(8)
        )
        state = PolicyState(gated(**gate), BASE, (NORTH, SOUTH), (ready,))
        metrics.set_policy_gauges([state], [with_policy_status(state, at(9))], at(9))
        families = (family for family in registry.collect() if family.name == "datavector_versions_at_gate")
        return {sample.labels["waits_for"]: sample.value for family in families for sample in family.samples}

    assert waiting() == {"person": 1}
    assert waiting(demands=[{"label": "glioma", "measure": "auroc", "least": 0.8}]) == {"figures": 1}
