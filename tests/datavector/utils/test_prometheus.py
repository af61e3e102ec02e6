"""The metrics port, and its readiness endpoint."""

import threading
from contextlib import closing
from http.client import HTTPConnection

from prometheus_client import CollectorRegistry

from datavector.utils.prometheus import serve_metrics
from devcluster.ports import free_port


def test_metrics_are_served_before_the_process_is_ready():
    port = free_port()
    ready = threading.Event()
    serve_metrics(CollectorRegistry(), port, is_ready=ready.is_set)

    def status(path: str) -> int:
        with closing(HTTPConnection("127.0.0.1", port)) as connection:
            connection.request("GET", path)
            return connection.getresponse().status

    assert (status("/metrics"), status("/ready")) == (200, 503)
    ready.set()
    assert status("/ready") == 200
