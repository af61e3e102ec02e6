"""Records the watch events of a namespace's objects."""

import threading
from collections.abc import Callable
from http import HTTPStatus
from pathlib import Path
from typing import Any

import urllib3
from kubernetes import client, config, watch

TRIES = 100  # of 3 seconds each, while the server waits for its watch cache
RESOURCES = {
    "jobs": ("batch", "v1"),
    "datavectors": ("datavector.dev", "v1alpha1"),
    "mergepolicies": ("datavector.dev", "v1alpha1"),
    "modelversions": ("datavector.dev", "v1alpha1"),
}


class Changes:
    """Records the changes of Jobs and of the project's objects, each as (type, plural, object), oldest first.

    Attributes:
        on_change: Called in a watch thread with the number of events so far.
    """

    def __init__(self, kubeconfig: Path, namespace: str) -> None:
        self.on_change: Callable[[int], None] = lambda _: None
        self._events: list[tuple[str, str, dict[str, Any]]] = []
        self._lock = threading.Lock()
        for plural in RESOURCES:
            threading.Thread(target=self._watch, args=(kubeconfig, namespace, plural), daemon=True).start()

    def __len__(self) -> int:
        return len(self._events)

    def of(self, plural: str) -> list[tuple[str, dict[str, Any]]]:
        """Return the event types and objects of one resource type."""
        with self._lock:
            return [(kind, content) for kind, resource, content in self._events if resource == plural]

    def _watch(self, kubeconfig: Path, namespace: str, plural: str) -> None:
        api = client.CustomObjectsApi(config.new_client_from_config(str(kubeconfig)))
        group, version = RESOURCES[plural]
        for _ in range(TRIES):
            stream = watch.Watch().stream(api.list_namespaced_custom_object, group, version, namespace, plural)
            try:
                for event in stream:
                    with self._lock:
                        self._events.append((event["type"], plural, event["object"]))
                    self.on_change(len(self._events))
            except client.ApiException as error:
                if error.status != HTTPStatus.GATEWAY_TIMEOUT:  # the server's cache of a kind without objects is behind
                    return
            except urllib3.exceptions.HTTPError:
                return  # the test is over, and the cluster with it
