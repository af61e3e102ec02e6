"""Prometheus metrics of the agent; served on a port of their own if the settings name one."""

from __future__ import annotations

from prometheus_client import CollectorRegistry, Counter, Gauge

from datavector.utils.prometheus import certificate_expiry


class Metrics:
    """Names follow https://prometheus.io/docs/practices/naming/: base units, `_total` for counters."""

    def __init__(self) -> None:
        self.registry = CollectorRegistry()
        self.certificate_expiry = certificate_expiry(self.registry)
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
        self.visits = Counter(
            "datavector_agent_visits", "Looks at the newest release by outcome.", ["outcome"], registry=self.registry
        )
        self.retries = Counter(
            "datavector_agent_retries",
            "Calls that are tried again because the aggregator cannot be reached.",
            registry=self.registry,
        )
        self.revoked_releases = Gauge(
            "datavector_agent_revoked_releases",
            "Releases that this hospital has fetched and nobody may use any more.",
            registry=self.registry,
        )
        self.looked = Gauge(
            "datavector_agent_last_look_timestamp_seconds",
            "When the aggregation site last said which releases still count, in Unix time.",
            registry=self.registry,
        )
        self.looked.set(float("nan"))
        self.revoked_answering = Gauge(
            "datavector_agent_revoked_release_answering",
            "1 while a Triton that is kept up to date may still answer with a revoked release.",
            registry=self.registry,
        )
