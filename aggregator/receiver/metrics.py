"""The aggregator's metrics for Prometheus, named as in https://prometheus.io/docs/practices/naming."""

from __future__ import annotations

from collections import Counter as Tally
from collections.abc import Iterable, Mapping

from prometheus_client import CollectorRegistry, Counter, Gauge
from prometheus_client.core import GaugeMetricFamily
from prometheus_client.registry import Collector

from aggregator.resources.vector import Consent, DataVector
from aggregator.resources.version import ModelVersion, Phase
from datavector.utils.prometheus import certificate_expiry


class LastSeenGauge(Collector):
    """The time of each hospital's last call. A hospital that has left has no series any more.

    Attributes:
        times: Unix times by hospital.
    """

    def __init__(self) -> None:
        self.times: Mapping[str, float] = {}

    def collect(self) -> Iterable[GaugeMetricFamily]:
        name = "datavector_receiver_hospital_last_seen_timestamp_seconds"
        family = GaugeMetricFamily(name, "When a hospital last called, in Unix time.", labels=["hospital"])
        for hospital, time in self.times.items():
            family.add_metric([hospital], time)
        yield family


class Metrics:
    """Metrics of one aggregator, in a registry of their own."""

    def __init__(self) -> None:
        self.registry = CollectorRegistry()
        self.received_bytes = self._counter("received_bytes", "Bytes of vectors that arrived, repeated ones included.")
        self.resumed_bytes = self._counter("resumed_bytes", "Bytes that were here already when an upload went on.")
        self.fetched_bytes = self._counter("fetched_bytes", "Bytes of base models and releases sent out.")
        self.uploads = self._counter("uploads", "Upload streams by how they ended.", "outcome")
        self.visits = self._counter("visits", "Hospitals that came by a release, by what they left.", "left")
        self.refused_calls = self._counter("refused_calls", "Calls that ended with an error, by its class.", "reason")
        self.running_calls = Gauge(
            "datavector_receiver_running_calls", "Calls that are running now.", ("method",), registry=self.registry
        )
        self.inbox = Gauge(
            "datavector_receiver_inbox", "Vectors that have arrived and have no object yet.", registry=self.registry
        )
        self.certificate_expiry = certificate_expiry(self.registry)
        self.vectors = Gauge("datavector_vectors", "Vectors by consent.", ("consent",), registry=self.registry)
        self.versions = Gauge("datavector_versions", "Model versions by phase.", ("phase",), registry=self.registry)
        self.last_seen = LastSeenGauge()
        self.registry.register(self.last_seen)

    def count_objects(self, vectors: Iterable[DataVector], versions: Iterable[ModelVersion]) -> None:
        """Sets the gauges of objects to their present numbers."""
        consents = Tally(vector.spec.consent for vector in vectors)
        phases = Tally(version.status.phase for version in versions)
        for consent in Consent:
            self.vectors.labels(consent.value).set(consents[consent])
        for phase in Phase:
            self.versions.labels(phase.value).set(phases[phase])

    def _counter(self, name: str, text: str, *labels: str) -> Counter:
        return Counter(f"datavector_receiver_{name}", text, labels, registry=self.registry)
