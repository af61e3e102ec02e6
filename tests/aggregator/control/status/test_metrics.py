"""The reconciler's Prometheus gauges for policies that are waiting."""

import pytest
from prometheus_client import CollectorRegistry

from aggregator.control.status.metrics import ReconcileMetrics
from aggregator.resources.policy import MergePolicy
from aggregator.resources.version import JOB_FAILED, ModelVersion, Phase
from tests.aggregator.samples import at, policy, vector, version

NORTH, SOUTH = vector("north"), vector("south")
READY = version(policy(), NORTH, SOUTH, phase=Phase.READY)


def gauge(name: str, merge_policy: MergePolicy, *versions: ModelVersion) -> dict[str, float]:
    """Return a gauge's values by their last label, after an earlier round that must leave nothing behind."""
    registry = CollectorRegistry()
    metrics = ReconcileMetrics(registry)
    metrics.set_policy_gauges([lacking("ModelAvailable", "BaseModelMissing", name="deleted")], [])
    metrics.set_policy_gauges([merge_policy], versions)
    (family,) = (family for family in registry.collect() if family.name == f"datavector_{name}")
    return {[*sample.labels.values()][-1]: sample.value for sample in family.samples}


def lacking(condition: str, reason: str, **options) -> MergePolicy:
    return policy(**options).with_status({condition: ("False", reason, "")}, at(10))


@pytest.mark.parametrize(
    ("condition", "reason", "is_trouble"),
    [
        ("ModelAvailable", "BaseModelMissing", True),
        ("BaseModelCurrent", "Retired", True),
        ("StoreHasRoom", "DiskFull", True),
        ("ModelAvailable", "NoReadyVersion", False),
        ("ModelAvailable", "AtGate", False),
        ("Company", "NotAsked", False),
        ("ErasuresDone", "ErasureOpen", False),
    ],
)
def test_only_conditions_that_need_manual_action_are_trouble(condition, reason, is_trouble):
    assert gauge("policy_trouble", lacking(condition, reason)) == ({reason: 1} if is_trouble else {})


def test_suspended_policy_reports_only_its_model_and_the_hold_after_a_restore():
    assert gauge("policy_trouble", lacking("BaseModelCurrent", "Retired", suspend=True)) == {}
    held = lacking("ConsentConfirmed", "HospitalsNotHeard", suspend=True)
    assert gauge("policy_trouble", held) == {"HospitalsNotHeard": 1}
    assert gauge("policy_served", held) == {"brain": 0}
    assert gauge("policy_served", held.with_status(served_version=READY.name)) == {"brain": 1}


def test_waiting_since_gauge_is_the_time_at_which_the_model_became_unavailable():
    name = "policy_waiting_since_timestamp_seconds"
    assert gauge(name, lacking("ModelAvailable", "NoReadyVersion")) == {"brain": at(10).timestamp()}
    assert gauge(name, policy()) == {}


def test_merge_trouble_names_the_reason():
    pending = version(policy(), NORTH, SOUTH)
    assert gauge("merge_trouble", policy(), pending) == {}
    assert gauge("merge_trouble", policy(), pending.with_message(JOB_FAILED, "", now=at(9))) == {JOB_FAILED: 1}


@pytest.mark.parametrize(
    ("gate", "waits_for"),
    [({}, "person"), ({"demands": [{"label": "a", "measure": "auroc", "least": 0.8}]}, "figures")],
)
def test_only_a_last_model_waits_at_the_gate(gate, waits_for):
    gated = MergePolicy.parse({"metadata": {"name": "brain"}, "spec": {"baseModelRef": "scans", "gate": gate}})
    held = READY.with_gate_decision("no hospital has evaluated it yet", now=at(8))
    assert gauge("versions_at_gate", gated, held) == {waits_for: 1}
    assert gauge("versions_at_gate", gated, held.with_status(is_last=False)) == {waits_for: 0}
    assert gauge("versions_at_gate", gated, READY) == {waits_for: 0}
