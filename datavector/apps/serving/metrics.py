"""Prometheus metrics of `datavector serve`, named as in https://prometheus.io/docs/practices/naming."""

from prometheus_client import CollectorRegistry, Counter, Gauge, Histogram

from datavector.apps.serving.prediction_metrics import PredictionMetrics
from datavector.utils.prometheus import certificate_expiry_gauge

# Dashboards rely on the metric names. In them, "answers" are responses, and a "look" is a poll.
METRICS = CollectorRegistry()
RESPONSES = Counter("datavector_serving_answers", "HTTP responses, by status code.", ["code"], registry=METRICS)
PROCESSED_IMAGES = Counter(
    "datavector_serving_images", "Images that a model has processed.", ["model"], registry=METRICS
)
MODEL_SECONDS = Histogram(
    "datavector_serving_model_seconds",
    "Inference time per batch.",
    ["model"],
    registry=METRICS,
)
# To confirm a model version is to state that it has not been revoked.
CONFIRMED = Gauge(
    "datavector_serving_confirmed_timestamp_seconds",
    "When the aggregator last confirmed the served version, in Unix time.",
    ["model"],
    registry=METRICS,
)
LAST_POLL = Gauge(
    "datavector_serving_look_timestamp_seconds",
    "When the release folder was last polled, in Unix time. A revocation takes effect at the next poll.",
    registry=METRICS,
)
READY = Gauge("datavector_serving_ready", "1 if a model accepts requests, otherwise 0.", registry=METRICS)
CERTIFICATE_EXPIRY = certificate_expiry_gauge(METRICS)
PREDICTIONS = PredictionMetrics()
METRICS.register(PREDICTIONS)
