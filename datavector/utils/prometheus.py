"""The Prometheus metrics endpoint, and the one metric that agent and aggregator share."""

import socket
from collections.abc import Callable, Iterable
from wsgiref.types import StartResponse, WSGIEnvironment

from prometheus_client import CollectorRegistry, Gauge, make_wsgi_app, start_http_server

from datavector.errors import UsageError


def serve_metrics(registry: CollectorRegistry, port: int, *, is_ready: Callable[[], bool] | None = None) -> None:
    """Serve metrics over HTTP on all interfaces, in a background thread.

    Args:
        is_ready: decides whether `/ready` returns 200 or 503, for a readiness probe.
    """
    metrics = make_wsgi_app(registry)

    def application(request: WSGIEnvironment, start_response: StartResponse) -> Iterable[bytes]:
        if is_ready is None or request["PATH_INFO"] != "/ready":
            response: Iterable[bytes] = metrics(request, start_response)
            return response
        start_response("200 OK" if is_ready() else "503 Service Unavailable", [])
        return []

    address = "::" if socket.has_dualstack_ipv6() else "0.0.0.0"  # noqa: S104
    try:
        server, _ = start_http_server(port, address, registry=registry)
    except OSError as error:
        raise UsageError(
            f"metrics cannot be served on port {port} ({error.strerror})", remedy="set metrics_port to a free port"
        ) from error
    # Replace prometheus_client's own application with the one that also answers /ready.
    server.set_app(application)


def certificate_expiry_gauge(registry: CollectorRegistry) -> Gauge:
    """Create the gauge for certificate expiry; NaN until it is set."""
    gauge = Gauge(
        "datavector_certificate_expiry_timestamp_seconds",
        "Expiry of the certificate that this process uses, in Unix time.",
        registry=registry,
    )
    gauge.set(float("nan"))
    return gauge
