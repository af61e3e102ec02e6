"""A minimal Kubernetes API client for one namespace, which maps failures to DataVector's errors.

Objects are plain JSON dicts. Only this module imports the `kubernetes` package, which supplies the server's address and
the credentials: the Pod's service account, or else the file in KUBECONFIG.

Every request has its own connection, because a pool can prolong an outage. A cut connection may leave an error in its
thread's OpenSSL error queue, which Python's `ssl` does not clear. Until that thread makes a handshake, its reads raise
BrokenPipeError on healthy connections too, and in a shared pool another thread may always reconnect first. A pool also
keeps the connections that a firewall has silently dropped.

Tests: tests/aggregator/cluster/test_outage.py, tests/aggregator/registries/test_refused_writes.py.
"""

import json
import os
import threading
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from decimal import Decimal
from pathlib import Path
from typing import Any, Literal
from urllib.parse import urlencode

import urllib3
from kubernetes.client import ApiClient, Configuration
from kubernetes.config import ConfigException, load_incluster_config, load_kube_config
from kubernetes.utils import quantity

from aggregator.resources.common import API_VERSION, GROUP, Resource
from datavector.errors import ApiConflict, ApiForbidden, ApiRejected, ApiUnavailable, ConfigError, ObjectMissing
from datavector.utils.paths import is_file

TIMEOUT = urllib3.Timeout(connect=5, read=30)
LIST_PAGE_SIZE = 500
WATCH_TIMEOUT_SECONDS = 300

Object = dict[str, Any]
EventType = Literal["ADDED", "MODIFIED", "DELETED"]

_NAMESPACE_FILE = Path("/var/run/secrets/kubernetes.io/serviceaccount/namespace")


@dataclass(frozen=True)
class ResourceKind:
    """A Kubernetes resource type, identified by its API path and plural name."""

    api: str
    plural: str

    @classmethod
    def from_resource(cls, resource: type[Resource]) -> ResourceKind:
        return cls(f"apis/{GROUP}/{API_VERSION}", resource.plural)

    @property
    def full_name(self) -> str:
        """The name that RBAC and kubectl use, such as jobs.batch."""
        group = self.api.split("/")[1] if self.api.startswith("apis/") else ""
        return f"{self.plural}.{group}" if group else self.plural


JOBS = ResourceKind("apis/batch/v1", "jobs")
PODS = ResourceKind("api/v1", "pods")
EVENTS = ResourceKind("api/v1", "events")
CONFIG_MAPS = ResourceKind("api/v1", "configmaps")
LEASES = ResourceKind("apis/coordination.k8s.io/v1", "leases")


class KubernetesClient:
    """A thread-safe client of the API server for one namespace.

    Every method may raise these errors:

    - ApiUnavailable: the server is unreachable or temporarily failing.
    - ApiForbidden: RBAC denies the request.
    - ObjectMissing: the object or its kind does not exist.
    - ApiConflict: the object has changed since it was read.
    - ApiRejected: the server rejects the content.

    Attributes:
        request_count: requests sent so far, including watches.
    """

    def __init__(self, namespace: str | None = None) -> None:
        configuration = _load_configuration()
        configuration.retries = False
        self.namespace = namespace or _current_namespace()
        self.server = configuration.host
        self.request_count = 0
        self._client = ApiClient(configuration)
        self._count_lock = threading.Lock()

    def get(self, kind: ResourceKind, name: str) -> Object:
        return self._request_json("GET", kind, name)

    def create(self, kind: ResourceKind, content: Object) -> Object:
        """Create an object; unknown fields are rejected.

        Raises:
            ApiConflict: an object of that name exists.
        """
        return self._request_json("POST", kind, query={"fieldValidation": "Strict"}, body=content)

    def patch(self, kind: ResourceKind, name: str, content: Object, *, subresource: str = "") -> Object:
        """Apply a JSON merge patch (RFC 7386: null removes a field); unknown fields are rejected.

        Args:
            content: the patch. With `metadata.resourceVersion`, it fails if the object has changed since that version.
            subresource: such as "status"; empty for the object itself.
        """
        return self._request_json("PATCH", kind, name, subresource, query={"fieldValidation": "Strict"}, body=content)

    def delete(self, kind: ResourceKind, name: str) -> Object:
        """Delete an object in the foreground: it remains, with a deletionTimestamp, until its dependents are gone."""
        return self._request_json("DELETE", kind, name, body={"propagationPolicy": "Foreground"})

    def list(
        self, kind: ResourceKind, on_item: Callable[[Object], object], *, selector: str = "", name: str = ""
    ) -> str:
        """Call `on_item` with each object. The list is paginated, so the raw JSON is never all in memory.

        Args:
            selector: a label selector.
            name: list only the object of this name.

        Returns:
            The resource version of the list.
        """
        query = {"limit": str(LIST_PAGE_SIZE), "labelSelector": selector, "fieldSelector": _name_selector(name)}
        while True:
            try:
                page = self._request_json("GET", kind, query=query)
            except ObjectMissing as error:
                if "continue" in query:
                    reason = f"the continue token of a list has expired: {error.message}"
                    raise ApiUnavailable(self.server, reason) from error
                raise
            for content in page["items"]:
                on_item(content)
            continue_token = page["metadata"].get("continue")
            if not continue_token:
                return str(page["metadata"]["resourceVersion"])
            query["continue"] = continue_token

    def estimate_count(self, kind: ResourceKind) -> tuple[int, int]:
        """Return the approximate number of objects and the list's resource version, from one small request."""
        page = self._request_json("GET", kind, query={"limit": "1"})
        remaining = int(page["metadata"].get("remainingItemCount", 0))  # Kubernetes promises no exact number
        return len(page["items"]) + remaining, int(page["metadata"]["resourceVersion"])

    def watch(
        self, kind: ResourceKind, resource_version: str, *, name: str = "", seconds: int = WATCH_TIMEOUT_SECONDS
    ) -> Iterator[tuple[EventType, Object]]:
        """Yield the changes after a resource version, until the server ends the watch.

        Args:
            name: watch only the object of this name.
            seconds: server-side timeout. A dead connection is detected after 1.5 times as long.

        Raises:
            ObjectMissing: the resource version is too old; list again.
        """
        query = {"watch": "true", "resourceVersion": resource_version, "timeoutSeconds": str(seconds)}
        query["fieldSelector"] = _name_selector(name)
        timeout = urllib3.Timeout(connect=5, read=1.5 * seconds)
        response = self._request("GET", kind, query=query, timeout=timeout, stream=True)
        try:
            for line in response:
                event = json.loads(line)
                if event["type"] == "ERROR":
                    raise _error_for_status(event["object"].get("code", 500), event["object"], "watch", kind, "")
                yield event["type"], event["object"]
        except (urllib3.exceptions.HTTPError, ValueError) as error:
            raise ApiUnavailable(self.server, str(error)) from error
        finally:
            response.close()

    def openapi_schema(self) -> Object:
        """Fetch the OpenAPI document of DataVector's API group; empty if no CRD is installed."""
        try:
            return self._request_json(
                "GET", ResourceKind(f"openapi/v3/apis/{GROUP}/{API_VERSION}", ""), cluster_wide=True
            )
        except ObjectMissing:
            return {}

    def _request_json(self, method: str, kind: ResourceKind, *path: str, **options: Any) -> Object:
        response = self._request(method, kind, *path, **options)
        try:
            content: Object = json.loads(response.data)
        except ValueError as error:
            raise ApiUnavailable(self.server, f"its response is not JSON: {error}") from error
        return content

    def _request(
        self,
        method: str,
        kind: ResourceKind,
        *path: str,
        query: dict[str, str] | None = None,
        body: Object | None = None,
        timeout: urllib3.Timeout = TIMEOUT,
        stream: bool = False,
        cluster_wide: bool = False,
    ) -> urllib3.BaseHTTPResponse:
        scope = [] if cluster_wide else ["namespaces", self.namespace]
        parts = [part for part in (self.server, kind.api, *scope, kind.plural, *path) if part]
        url = "/".join(parts)
        if query:
            url += "?" + urlencode({key: value for key, value in query.items() if value})
        headers = {"Accept": "application/json", "User-Agent": "datavector", "Connection": "close"}
        headers |= {header["key"]: header["value"] for header in self._client.configuration.auth_settings().values()}
        if body is not None:
            headers["Content-Type"] = "application/merge-patch+json" if method == "PATCH" else "application/json"
        with self._count_lock:
            self.request_count += 1
        try:
            response: urllib3.BaseHTTPResponse = self._client.rest_client.pool_manager.request(
                method,
                url,
                body=None if body is None else json.dumps(body).encode(),
                headers=headers,
                timeout=timeout,
                retries=False,
                preload_content=not stream,
            )
        except urllib3.exceptions.HTTPError as error:
            raise ApiUnavailable(self.server, str(error)) from error
        if response.status >= 400:
            raise _error_for_status(
                response.status, _parse_status(response.data), method, kind, "/".join(filter(None, path))
            )
        return response


def _name_selector(name: str) -> str:
    """Return a field selector for one object, which also satisfies a Role restricted by `resourceNames`."""
    return f"metadata.name={name}" if name else ""


def _load_configuration() -> Configuration:
    configuration = Configuration()
    try:
        load_incluster_config(client_configuration=configuration)  # type: ignore[no-untyped-call]
    except ConfigException:
        try:
            load_kube_config(os.environ.get("KUBECONFIG"), client_configuration=configuration)  # type: ignore[no-untyped-call]
        except (ConfigException, OSError, TypeError) as error:
            raise ConfigError(
                f"no Kubernetes API server is configured ({error})",
                remedy="run it as a Pod with a service account, or set KUBECONFIG",
            ) from error
    return configuration


def _current_namespace() -> str:
    return _NAMESPACE_FILE.read_text(encoding="utf-8").strip() if is_file(_NAMESPACE_FILE) else "default"


def _parse_status(content: bytes) -> Object:
    """Parse the Status object in the response to a failed request."""
    try:
        status = json.loads(content)
    except ValueError:
        status = None
    return status if isinstance(status, dict) else {"message": content.decode(errors="replace").strip()[:500]}


def _error_for_status(code: int, status: Object, verb: str, kind: ResourceKind, name: str) -> Exception:
    message = status.get("message") or status.get("reason") or f"HTTP {code}"
    match code:
        case 401 | 403:
            return ApiForbidden(f"{verb} {kind.full_name} {name}".strip(), message)
        case 404 | 410:
            return ObjectMissing(kind.full_name, name, message)
        case 409 if verb != "POST" or status.get("reason") == "AlreadyExists":  # other POST conflicts are quota races
            return ApiConflict(f"{kind.full_name} {name}", message)
        case 400 | 413 | 415 | 422:  # not 405, which is temporary: the CRD is being deleted
            return ApiRejected(f"{kind.full_name} {name}", message)
    return ApiUnavailable("the API server", message)


def parse_quantity(text: str) -> Decimal:
    """Parse a Kubernetes quantity such as 500m or 4Gi."""
    return Decimal(quantity.parse_quantity(text))  # type: ignore[no-untyped-call]
