"""The operator's Prometheus metrics."""

import collections
import math
from collections.abc import Iterable

from prometheus_client import CollectorRegistry, Counter, Gauge

from aggregator.control.planning.vector_index import VectorIndex
from aggregator.control.status.metrics import ReconcileMetrics
from aggregator.resources.policy import MergePolicy
from aggregator.resources.vector import DataVector
from aggregator.resources.version import ModelVersion
from datavector.utils.prometheus import certificate_expiry_gauge


class OperatorMetrics(ReconcileMetrics):
    """Metrics of the operator, in a registry of their own."""

    def __init__(self) -> None:
        self.registry = CollectorRegistry()
        super().__init__(self.registry)
        self.jobs = self._counter("jobs", "Finished Jobs, by result and reason.", "result", "reason")
        self.requests = self._counter("api_requests", "Requests to the Kubernetes API, excluding kopf's watches.")
        self._objects = self._gauge("objects", "Objects by kind and state.", "kind", "state")
        self.crds_outdated = self._gauge(
            "definitions_outdated", "1 while the cluster's CRDs are older than the operator."
        )
        self.certificate_expiry = certificate_expiry_gauge(self.registry)  # of the release-signing certificate
        self.backup_timestamp = self._gauge(
            "backup_timestamp_seconds",
            "Unix time of the last backup, or of the store's creation before the first; NaN if none are scheduled.",
        )
        self.backup_timestamp.set(math.nan)
        self._counted_requests = 0

    def set_object_counts(
        self, vectors: Iterable[VectorIndex], versions: Iterable[ModelVersion], policies: Iterable[MergePolicy]
    ) -> None:
        """Set the gauges that count resources by kind and state.

        Args:
            vectors: The DataVector resources (hospitals' weight deltas), in one group per base model.
        """
        states: collections.Counter[tuple[str, str]] = collections.Counter()
        for base_vectors in vectors:
            quarantined = {vector.name for vector in base_vectors.quarantined}
            for vector in base_vectors:
                state = "Quarantined" if vector.name in quarantined else _vector_state(vector)
                states["DataVector", state] += 1
        states.update(("ModelVersion", version.status.phase.value) for version in versions)
        states.update(("MergePolicy", "Suspended" if policy.spec.suspend else "Active") for policy in policies)
        self._objects.clear()
        for (kind, state), number in states.items():
            self._objects.labels(kind, state).set(number)

    def set_request_count(self, total: int) -> None:
        """Advance the request counter to the API client's running total."""
        self.requests.inc(total - self._counted_requests)
        self._counted_requests = total

    def _counter(self, name: str, description: str, *labels: str) -> Counter:
        return Counter(f"datavector_operator_{name}", description, labels, registry=self.registry)

    def _gauge(self, name: str, description: str, *labels: str) -> Gauge:
        return Gauge(f"datavector_operator_{name}", description, labels, registry=self.registry)


def _vector_state(vector: DataVector) -> str:
    if vector.status.erased_at:
        return "Erased"
    if not vector.has_consent:
        return "Withdrawn"
    return "Stored" if vector.status.stored_at else "Missing"
