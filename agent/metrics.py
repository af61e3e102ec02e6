"""The agent's Prometheus metrics, served if `metrics_port` is set.

In metric names, a "visit" or "look" is a poll of the aggregator.
"""

from prometheus_client import CollectorRegistry, Counter, Gauge

from datavector.utils.prometheus import certificate_expiry_gauge


class Metrics:
    """Names follow https://prometheus.io/docs/practices/naming/: base units, `_total` for counters."""

    def __init__(self) -> None:
        self.registry = CollectorRegistry()
        self.certificate_expiry = certificate_expiry_gauge(self.registry)
        self.epoch = Gauge("datavector_agent_epoch", "Epochs finished of this run.", registry=self.registry)
        self.loss = Gauge("datavector_agent_loss", "Mean training loss of the last epoch.", registry=self.registry)
        self.validation = Gauge(
            "datavector_agent_validation_balanced_accuracy_ratio",
            "Balanced accuracy on the validation images after the last epoch.",
            registry=self.registry,
        )
        self.corrupt_images = Gauge(
            "datavector_agent_corrupt_images", "Images that could not be decoded.", ["split"], registry=self.registry
        )
        self.sent_bytes = Counter("datavector_agent_sent_bytes", "Bytes of vectors sent.", registry=self.registry)
        self.uploads = Counter("datavector_agent_uploads", "Uploads by outcome.", ["outcome"], registry=self.registry)
        self.polls = Counter(
            "datavector_agent_visits",
            "Polls for a release to evaluate, by outcome.",
            ["outcome"],
            registry=self.registry,
        )
        self.retries = Counter(
            "datavector_agent_retries",
            "Calls that were retried because the aggregator was unreachable.",
            registry=self.registry,
        )
        self.revoked_releases = Gauge(
            "datavector_agent_revoked_releases",
            "Revoked releases among those that this hospital has fetched.",
            registry=self.registry,
        )
        self.left_out = Gauge(
            "datavector_agent_left_out",
            "This hospital's quarantined vectors, and the current versions that leave out its results.",
            ["work"],
            registry=self.registry,
        )
        self.last_poll = Gauge(
            "datavector_agent_last_look_timestamp_seconds",
            "Unix time of the last successful poll for revocations.",
            registry=self.registry,
        )
        self.last_poll.set(float("nan"))  # until the first poll; 0 would mean 1970
        self.erasure_deadline = Gauge(
            "datavector_agent_erasure_deadline_timestamp_seconds",
            "Unix time of the earliest deadline of an erasure that the aggregator has not confirmed; 0 for none.",
            registry=self.registry,
        )
        self.erasure_deadline.set(float("nan"))  # only the agent knows, and a fetcher must not answer for it
        self.serving_revoked = Gauge(
            "datavector_agent_revoked_release_answering",
            "1 while the managed Triton server may still serve a revoked release.",
            registry=self.registry,
        )
