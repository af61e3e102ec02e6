"""The operator's metrics for Prometheus."""

from __future__ import annotations

import math
from collections import Counter as Tally
from collections.abc import Iterable

from prometheus_client import CollectorRegistry, Counter, Gauge

from aggregator.control.metrics import ReconcileMetrics
from aggregator.control.policy_state import Vectors
from aggregator.resources.policy import MergePolicy
from aggregator.resources.vector import DataVector
from aggregator.resources.version import ModelVersion
from datavector.utils.prometheus import certificate_expiry


class OperatorMetrics(ReconcileMetrics):
    """Metrics of the operator, in a registry of their own."""

    def __init__(self) -> None:
        self.registry = CollectorRegistry()
        super().__init__(self.registry)
        self.jobs = self._counter("jobs", "Jobs that have ended, by how.", "result", "reason")
        self.requests = self._counter("api_requests", "Requests to the Kubernetes API, but kopf's watches.")
        self._objects = self._gauge("objects", "Objects by kind and state.", "kind", "state")
        self.outdated = self._gauge("definitions_outdated", "1 while the cluster's definitions of objects are too old.")
        self.certificate_expiry = certificate_expiry(self.registry)  # of the one that signs releases
        text = (
            "When the store was last copied, in Unix time, and before the first copy when it began; NaN if nobody asks."
        )
        self.backup = self._gauge("backup_timestamp_seconds", text)
        self.backup.set(math.nan)
        self._counted_requests = 0

    def count(
        self, vectors: Iterable[Vectors], versions: Iterable[ModelVersion], policies: Iterable[MergePolicy]
    ) -> None:
        """Sets the gauges of objects."""
        states = Tally[tuple[str, str]]()
        for of_base in vectors:
            waiting = {vector.name for vector in of_base.quarantined}
            states.update(
                ("DataVector", "Quarantined" if vector.name in waiting else _state(vector)) for vector in of_base
            )
        states.update(("ModelVersion", version.status.phase.value) for version in versions)
        states.update(("MergePolicy", "Suspended" if policy.spec.suspend else "Active") for policy in policies)
        self._objects.clear()
        for (kind, state), number in states.items():
            self._objects.labels(kind, state).set(number)

    def requests_so_far(self, number: int) -> None:
        self.requests.inc(number - self._counted_requests)
        self._counted_requests = number

    def _counter(self, name: str, text: str, *labels: str) -> Counter:
        return Counter(f"datavector_operator_{name}", text, labels, registry=self.registry)

    def _gauge(self, name: str, text: str, *labels: str) -> Gauge:
        return Gauge(f"datavector_operator_{name}", text, labels, registry=self.registry)


def _state(vector: DataVector) -> str:
    if vector.status.erased_at:
        return "Erased"
    if not vector.granted:
        return "Withdrawn"
    return "Stored" if vector.status.stored_at else "Missing"
