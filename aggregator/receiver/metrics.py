"""The aggregator's Prometheus metrics. Names follow https://prometheus.io/docs/practices/naming."""

import collections
from collections.abc import Iterable, Mapping

from prometheus_client import CollectorRegistry, Counter, Gauge
from prometheus_client.core import GaugeMetricFamily
from prometheus_client.registry import Collector

from aggregator.resources.vector import Consent, DataVector
from aggregator.resources.version import ModelVersion, Phase
from datavector.utils.prometheus import certificate_expiry_gauge


class LastSeenGauge(Collector):
    """The time of each hospital's last call. The series disappears when its hospital is removed from `times`.

    Attributes:
        times: Unix time by hospital.
    """

    def __init__(self) -> None:
        self.times: Mapping[str, float] = {}

    def collect(self) -> Iterable[GaugeMetricFamily]:
        name = "datavector_receiver_hospital_last_seen_timestamp_seconds"
        family = GaugeMetricFamily(name, "Unix time of a hospital's last call.", labels=["hospital"])
        for hospital, timestamp in self.times.items():
            family.add_metric([hospital], timestamp)
        yield family


class Metrics:
    """The metrics of one aggregator, in a registry of their own."""

    def __init__(self) -> None:
        self.registry = CollectorRegistry()
        self.received_bytes = self._counter("received_bytes", "Bytes of vectors received, including retransmissions.")
        self.resumed_bytes = self._counter("resumed_bytes", "Bytes that resumed uploads did not have to send again.")
        self.fetched_bytes = self._counter("fetched_bytes", "Bytes of base models and releases sent to clients.")
        self.uploads = self._counter("uploads", "Upload streams, by outcome.", "outcome")
        # The label `left` says what the hospital uploaded.
        self.evaluations = self._counter("visits", "Evaluations of releases, by what the hospital submitted.", "left")
        self.failed_calls = self._counter("refused_calls", "Failed calls, by error class.", "reason")
        self.running_calls = Gauge(
            "datavector_receiver_running_calls", "Calls in progress.", ("method",), registry=self.registry
        )
        self.inbox = Gauge(
            "datavector_receiver_inbox", "Received vectors that have no DataVector object yet.", registry=self.registry
        )
        self.certificate_expiry = certificate_expiry_gauge(self.registry)
        self.vectors = Gauge(
            "datavector_vectors", "Vectors, by whether they are withdrawn.", ("consent",), registry=self.registry
        )
        self.versions = Gauge("datavector_versions", "Model versions by phase.", ("phase",), registry=self.registry)
        self.last_seen = LastSeenGauge()
        self.registry.register(self.last_seen)

    def count_objects(self, vectors: Iterable[DataVector], versions: Iterable[ModelVersion]) -> None:
        """Set the gauges of vectors by consent and of versions by phase."""
        consent_counts = collections.Counter(vector.spec.consent for vector in vectors)
        phase_counts = collections.Counter(version.status.phase for version in versions)
        for consent in Consent:
            self.vectors.labels(consent.value).set(consent_counts[consent])
        for phase in Phase:
            self.versions.labels(phase.value).set(phase_counts[phase])

    def _counter(self, name: str, description: str, *labels: str) -> Counter:
        return Counter(f"datavector_receiver_{name}", description, labels, registry=self.registry)
