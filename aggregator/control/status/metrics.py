"""Prometheus metrics of the reconciler."""

from collections.abc import Collection, Iterable, Iterator
from contextlib import contextmanager

from prometheus_client import CollectorRegistry, Counter, Gauge, Histogram

from aggregator.control.status.policy_status import (
    AT_GATE,
    CONSENT_CONFIRMED,
    INFORMATIONAL_CONDITIONS,
    NO_READY_VERSION,
)
from aggregator.resources.common import Condition
from aggregator.resources.policy import MergePolicy
from aggregator.resources.version import ModelVersion, Phase, versions_to_evaluate


def troubles(policy: MergePolicy) -> list[Condition]:
    """Return the conditions of a policy that need manual action."""
    false = (condition for condition in policy.status.conditions if condition.status == "False")
    alerting = (condition for condition in false if condition.type not in INFORMATIONAL_CONDITIONS)
    return [condition for condition in alerting if condition.reason not in (NO_READY_VERSION, AT_GATE)]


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

        self._gauges: list[Gauge] = []

        def policy_gauge(name: str, description: str, *labels: str) -> Gauge:
            self._gauges.append(Gauge(name, description, ("policy", *labels), registry=registry))
            return self._gauges[-1]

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
        self._erasure_deadline = policy_gauge(
            "datavector_erasure_deadline_timestamp_seconds",
            "Unix time at which an erasure revokes a policy's served version; absent if none does.",
        )
        self._at_gate = policy_gauge(
            "datavector_versions_at_gate",
            "1 if a policy's newest model is held back, for approval (person) or for evaluation results (figures).",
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

    def set_policy_gauges(self, policies: Iterable[MergePolicy], versions: Collection[ModelVersion]) -> None:
        """Set all per-policy gauges from the resources' current status."""
        for gauge in self._gauges:
            gauge.clear()
        for version in versions:
            if version.status.phase is Phase.PENDING and version.has_trouble:
                self._merge_trouble.labels(version.spec.policy_ref, version.condition("Ready").reason).set(1)
        for policy in policies:
            newest = versions_to_evaluate(version for version in versions if version.spec.policy_ref == policy.name)[:1]
            waits_for = "person" if policy.spec.gate and not policy.spec.gate.demands else "figures"
            self._at_gate.labels(policy.name, waits_for).set(sum(not version.is_served for version in newest))
            self._set_status_gauges(policy)

    def _set_status_gauges(self, policy: MergePolicy) -> None:
        self._served.labels(policy.name).set(policy.status.served_version is not None)
        if deadline := policy.status.erasure_deadline:
            self._erasure_deadline.labels(policy.name).set(deadline.timestamp())
        for condition in troubles(policy):
            # The hold after a restore withholds a suspended policy's model too.
            if not policy.spec.suspend or condition.type == CONSENT_CONFIRMED:
                self._policy_trouble.labels(policy.name, condition.reason).set(1)
        if policy.spec.suspend:
            return
        update = policy.status.update
        if update and update.is_running:
            self._step_since.labels(policy.name, update.step.value).set(update.step_started_at.timestamp())
        available = policy.condition("ModelAvailable")
        if available.status == "False":
            self._waiting_since.labels(policy.name).set(available.last_transition_time.timestamp())
