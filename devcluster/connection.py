"""Persistent connections to an API server: a request takes 1 ms, whereas a kubectl process takes 200 ms."""

import json
from collections.abc import Iterator
from pathlib import Path
from typing import Any, NamedTuple
from urllib.parse import urlencode

import urllib3
from kubernetes import config

Json = dict[str, Any]

TIMEOUT_SECONDS = 30
DISCOVERY = "application/json;g=apidiscovery.k8s.io;v=v2;as=APIGroupDiscoveryList"


class KubectlFailed(Exception):
    """kubectl failed, or the API server rejected a direct request. The message includes their error."""


class ServerUnavailable(KubectlFailed):
    """The API server is unreachable, overloaded or not ready."""


class Resource(NamedTuple):
    """A resource type of an API server."""

    api: str  # "api/v1", "apis/batch/v1"
    plural: str
    is_namespaced: bool

    def path(self, namespace: str, *parts: str) -> str:
        """Return the URL path of the collection in a namespace ("" for all), of one object, or of a subresource."""
        scope = ("namespaces", namespace) if self.is_namespaced and namespace else ()
        return "/".join((self.api, *scope, self.plural, *parts))


class Connection:
    """A thread-safe API client that authenticates as a kubeconfig's user: by certificate, token or plugin.

    Attributes:
        url: The API server's URL.
        ca: The certificate of the CA that signed the API server's, as PEM.
        namespace: The kubeconfig's default namespace.
    """

    def __init__(self, kubeconfig: Path) -> None:
        client = config.new_client_from_config(str(kubeconfig), persist_config=False)
        self._configuration = client.configuration
        self._pool = client.rest_client.pool_manager
        self._resources: dict[str, Resource] = {}
        self.url: str = self._configuration.host
        self.ca = Path(self._configuration.ssl_ca_cert).read_bytes()
        _, context = config.list_kube_config_contexts(str(kubeconfig))
        self.namespace: str = context["context"].get("namespace", "default")

    def request(
        self, method: str, path: str, body: Any = None, *, accept: str = "application/json",
        content_type: str = "application/json", may_warn: bool = True, **query: str,
    ) -> Json:  # fmt: skip
        """Send a request, and return the JSON response.

        Args:
            accept, content_type: The media types of the response and of `body`.
            may_warn: If false, a warning from the server is an error.

        Raises:
            ServerUnavailable: The server is unreachable, overloaded or not ready.
            KubectlFailed: The server rejected the request.
        """
        headers = {"Accept": accept, "Content-Type": content_type}
        headers |= {setting["key"]: setting["value"] for setting in self._configuration.auth_settings().values()}
        url = f"{self.url}/{path}" + (f"?{urlencode(query)}" if query else "")
        data = None if body is None else json.dumps(body).encode()
        try:
            response = self._pool.request(
                method, url, body=data, headers=headers, timeout=TIMEOUT_SECONDS, retries=False
            )
        except urllib3.exceptions.HTTPError as error:
            raise ServerUnavailable(f"{method} {path}: {error}") from error
        if not may_warn and "Warning" in response.headers:
            raise KubectlFailed(f"{method} {path}: {response.headers['Warning']}")
        if response.status < 400:
            return dict(json.loads(response.data))
        status = _status(response.data)
        error_type = ServerUnavailable if response.status in (429, 503) else KubectlFailed
        raise error_type(f"{method} {path} ({status.get('reason', response.status)}): {status.get('message', '')}")

    def resource(self, name: str) -> Resource:
        """Resolve a resource name as kubectl does: `pods`, `pod`, `po`, `Pod`, `pods.v1`; or "batch/v1 Job".

        Raises:
            KubectlFailed: the server has no such kind.
        """
        if name.lower() not in self._resources:
            self._resources = dict(reversed([*self._discover()]))  # the first type with a name wins
        try:
            return self._resources[name.lower()]
        except KeyError:
            raise KubectlFailed(f"the server doesn't have a resource type {name!r}") from None

    def _discover(self) -> Iterator[tuple[str, Resource]]:
        for root in ("api", "apis"):
            for group in self.request("GET", root, accept=DISCOVERY)["items"]:
                name = group["metadata"].get("name", "")
                for version in group["versions"]:
                    api = "/".join(filter(None, (root, name, version["version"])))
                    for entry in version.get("resources", ()):
                        resource = Resource(api, entry["resource"], entry["scope"] == "Namespaced")
                        kind = entry["responseKind"]["kind"]
                        names = {entry["resource"], entry.get("singularResource") or kind, kind}
                        names |= {f"{alias}.{name}" for alias in names if name}
                        for alias in (*names, *entry.get("shortNames", ()), f"{api.partition('/')[2]} {kind}"):
                            yield alias.lower(), resource


def _status(content: bytes) -> Json:
    """Parse the Status object of an error response."""
    try:
        return dict(json.loads(content))
    except ValueError:
        return {"message": content.decode(errors="replace")}
