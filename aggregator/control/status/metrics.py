"""Prometheus metrics of the reconciler."""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from contextlib import contextmanager
from datetime import datetime

from prometheus_client import CollectorRegistry, Counter, Gauge, Histogram

from aggregator.control.planning.policy_state import PolicyState
from aggregator.control.status.policy_status import (
    AT_GATE,
    COHORT_CONDITION,
    CONSENT_CONFIRMED,
    DESCRIBED,
    HOSPITALS_NOT_HEARD,
    NO_READY_VERSION,
)
from aggregator.resources.policy import MergePolicy
from aggregator.resources.update import StepName

# False conditions that need no manual action, and so raise no alert.
BENIGN_REASONS = (NO_READY_VERSION, AT_GATE)
INFORMATIONAL_CONDITIONS = (COHORT_CONDITION, DESCRIBED)


class ReconcileMetrics:
    """The metrics of one reconciler, in the embedded (single-process) aggregator or in the Kubernetes operator."""

    def __init__(self, registry: CollectorRegistry | None = None) -> None:
        registry = registry or CollectorRegistry()
        self._seconds = Histogram(
            "datavector_reconcile_seconds",
            "Duration of reconciliation rounds.",
            buckets=(0.005, 0.02, 0.1, 0.5, 2, 10, 60),
            registry=registry,
        )
        self._rounds = Counter(
            "datavector_reconcile_rounds", "Reconciliation rounds by outcome.", ("outcome",), registry=registry
        )

        def policy_gauge(name: str, description: str, *labels: str) -> Gauge:
            return Gauge(name, description, ("policy", *labels), registry=registry)

        self._queue_age = policy_gauge(
            "datavector_queue_age_seconds", "Age of the oldest mergeable vector that is in no Ready version."
        )
        self._waiting_since = policy_gauge(
            "datavector_policy_waiting_since_timestamp_seconds",
            "Unix time since which a policy has had no served version; absent while it has one.",
        )
        self._step_since = policy_gauge(
            "datavector_update_step_since_timestamp_seconds",
            "Unix time at which a policy's update reached its step; absent between updates and while suspended.",
            "step",
        )
        self._served = policy_gauge("datavector_policy_served", "1 if a version of the policy is served, otherwise 0.")
        self._at_gate = policy_gauge(
            "datavector_versions_at_gate",
            "Ready versions that are held back, waiting for approval (person) or for evaluation results (figures).",
            "waits_for",
        )
        self._policy_trouble = policy_gauge(
            "datavector_policy_trouble", "1 for each condition of a policy that needs manual action.", "reason"
        )
        self._merge_trouble = policy_gauge(
            "datavector_merge_trouble", "1 for each reason why a policy's merge job makes no progress.", "reason"
        )

    @contextmanager
    def measure_round(self) -> Iterator[dict[str, Exception]]:
        """Count and time a reconciliation round. Yield a dict for its errors, keyed by scope (see `planner`)."""
        errors: dict[str, Exception] = {}
        outcome = "failed"
        try:
            with self._seconds.time():
                yield errors
            outcome = "faults" if errors else "settled"
        finally:
            self._rounds.labels(outcome).inc()

    def set_policy_gauges(self, states: Iterable[PolicyState], policies: Iterable[MergePolicy], now: datetime) -> None:
        """Set all per-policy gauges. A suspended policy has no queue age, but still reports whether it is served.

        Args:
            states: The states of the policies that could be read.
            policies: All policies, with their current status.
        """
        self._queue_age.clear()
        self._merge_trouble.clear()
        self._at_gate.clear()
        for state in states:
            self._set_merge_gauges(state, now)
        self._waiting_since.clear()
        self._policy_trouble.clear()
        self._served.clear()
        self._step_since.clear()
        for policy in policies:
            self._set_status_gauges(policy)

    def _set_merge_gauges(self, state: PolicyState, now: datetime) -> None:
        policy = state.policy
        gate = policy.spec.gate
        # A release gate without criteria (`demands`) waits for manual approval; "figures" are evaluation results.
        waits_for = "person" if gate and not gate.demands else "figures"
        self._at_gate.labels(policy.name, waits_for).set(len(state.held_at_gate))
        for version in state.pending:
            if version.has_trouble:
                self._merge_trouble.labels(policy.name, version.condition("Ready").reason).set(1)
        if policy.spec.suspend:
            return
        merged = {name for version in state.ready for name in version.vector_names}
        oldest_arrival = min((vector.arrived_at for vector in state.queue if vector.name not in merged), default=now)
        self._queue_age.labels(policy.name).set(max((now - oldest_arrival).total_seconds(), 0))

    def _set_status_gauges(self, policy: MergePolicy) -> None:
        self._served.labels(policy.name).set(0 if policy.status.served_version is None else 1)
        # Some hospitals have not answered since a restore. This matters for a suspended policy too, whose model is
        # withheld.
        if policy.condition(CONSENT_CONFIRMED).reason == HOSPITALS_NOT_HEARD:
            self._policy_trouble.labels(policy.name, HOSPITALS_NOT_HEARD).set(1)
        if policy.spec.suspend:
            return
        update = policy.status.update
        if update and update.step is not StepName.ENDED:
            self._step_since.labels(policy.name, update.step.value).set(update.step_started_at.timestamp())
        for condition in policy.status.conditions:
            is_benign = condition.reason in BENIGN_REASONS or condition.type in INFORMATIONAL_CONDITIONS
            if condition.status == "False" and not is_benign:
                self._policy_trouble.labels(policy.name, condition.reason).set(1)
        available = policy.condition("ModelAvailable")
        if available.status == "False":
            self._waiting_since.labels(policy.name).set(available.last_transition_time.timestamp())
