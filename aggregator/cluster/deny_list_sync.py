"""Copies the deny list (the clients that may not connect) from a ConfigMap to the store, where the receiver reads it.

The ConfigMap is watched through the API, because a mounted one can lag by 90 seconds.

Tests: tests/aggregator/cluster/test_receiver.py.
"""

import contextlib
import logging
import threading
import time
from collections.abc import Callable, Collection

from aggregator.cluster.api_client import CONFIG_MAPS, KubernetesClient, Object
from aggregator.control.status.policy_status import GUARDED, build_deny_list_condition
from aggregator.resources.common import ConditionChanges
from aggregator.store.deny_list import DENY_LIST_FILE, describe_invalid_lines, parse_deny_list, sync_deny_list
from aggregator.store.files import Store
from datavector.errors import DataVectorError, DiskFull, ObjectMissing, UsageError
from datavector.utils.disk_reserve import with_reserve

logger = logging.getLogger(__name__)

CONFIG_MAP_KEY = "denied"
RELIST_SECONDS = 20  # short, so that a dead connection is detected within 30 seconds
RETRY_SECONDS = 1.0


class DenyListSync:
    """Watches a ConfigMap, and denies every entry that is, or once was, listed under its key `denied`.

    It fails closed: without the ConfigMap or the key, the store has no file `denied`, and the receiver denies all
    clients. During an API outage the last list stays in force.

    Args:
        name: name of the ConfigMap.
        on_change: called when `conditions` has changed.

    Attributes:
        conditions: the `Guarded` condition (whether the deny list is valid), for the status of every policy.
    """

    def __init__(self, api: KubernetesClient, store: Store, name: str, on_change: Callable[[], None]) -> None:
        self.conditions: ConditionChanges = {}
        self._api = api
        self._store = store
        self._name = name
        self._on_change = on_change

    def start(self) -> None:
        threading.Thread(target=self._sync_loop, name="copy the deny list", daemon=True).start()

    def _sync_loop(self) -> None:
        last_error = ""
        while True:
            try:
                resource_version = self._load()
                last_error = ""
                self._watch(resource_version)
            except Exception as error:  # if this thread died, the list would never be refreshed again
                if str(error) != last_error:
                    logger.warning("%s", error, exc_info=None if isinstance(error, DataVectorError) else error)
                last_error = str(error)
            time.sleep(RETRY_SECONDS)

    def _load(self) -> str:
        config_maps: list[Object] = []
        resource_version = self._api.list(CONFIG_MAPS, config_maps.append, name=self._name)
        self._apply(config_maps[0] if config_maps else None)
        return resource_version

    def _watch(self, resource_version: str) -> None:
        """Apply changes for RELIST_SECONDS. The `_load` that follows also picks up any `datavector unblock`."""
        with contextlib.suppress(ObjectMissing):  # the resource version is too old
            for event_type, content in self._api.watch(
                CONFIG_MAPS, resource_version, name=self._name, seconds=RELIST_SECONDS
            ):
                self._apply(None if event_type == "DELETED" else content)

    def _apply(self, content: Object | None) -> None:
        """Write the ConfigMap's list to the store. `content` is None if the ConfigMap does not exist."""
        self._store.check()
        data = (content or {}).get("data") or {}
        text: str | None = data.get(CONFIG_MAP_KEY)
        where = f"the ConfigMap {self._name} of namespace {self._api.namespace}"
        if text is None:
            (self._store.root / DENY_LIST_FILE).unlink(missing_ok=True)
            problem = "does not exist" if content is None else f"has no key {CONFIG_MAP_KEY!r}"
            self._set_condition(f"{where} {problem}: EVERYBODY is denied")
            return
        deny_list = parse_deny_list(text)
        try:
            delisted = with_reserve(self._store.root, lambda: sync_deny_list(self._store.root, deny_list))
        except UsageError as error:  # the list is invalid, and there is no earlier one to fall back on
            self._set_condition(f"{where}: {error}; until then EVERYBODY is denied")
        except (DiskFull, OSError) as error:
            self._set_condition(f"{where} cannot be applied, and the previous list stays in force: {error}")
        else:
            problem = f"{where}: {describe_invalid_lines(deny_list.invalid_lines)}" if deny_list.invalid_lines else ""
            self._set_condition(problem, deny_list.entries | delisted, delisted)

    def _set_condition(self, problem: str, denied: Collection[str] = (), delisted: Collection[str] = ()) -> None:
        """Set the `Guarded` condition, and log it if it has changed.

        Args:
            problem: what is wrong with the list; empty if nothing is.
            denied: all denied entries.
            delisted: entries that were removed from the list, but stay denied until `datavector unblock` is run.
        """
        conditions = build_deny_list_condition(problem, denied, delisted, hospitals=self._store.hospitals())
        if conditions != self.conditions:
            self.conditions = conditions
            if condition := conditions[GUARDED]:
                _status, _reason, message = condition
                logger.log(logging.ERROR if problem else logging.INFO, "%s", message)
            self._on_change()
