"""Copies the deny list from a ConfigMap to the store, for the receiver. A mounted ConfigMap is 90 seconds late."""

from __future__ import annotations

import contextlib
import logging
import threading
import time
from collections.abc import Callable, Collection

from aggregator.cluster.api_client import CONFIG_MAPS, Api, Object
from aggregator.control.status import GUARDED, guarded
from aggregator.resources.common import Said
from aggregator.store.deny_list import DENIED, explain_unclear, follow_list, parse_list
from aggregator.store.disk_reserve import with_reserve
from aggregator.store.files import Store
from datavector.errors import DataVectorError, DiskFull, ObjectMissing, UsageError

log = logging.getLogger(__name__)

KEY = "denied"
LIST_SECONDS = 20  # so that a dead connection is noticed within half a minute
PAUSE_SECONDS = 1.0  # before the API server is asked again


class DenyMap:
    """Denies everybody who is on the list under the key `denied` of a ConfigMap, or was on it before.

    Without the ConfigMap or its key the store has no file `denied`, and everybody is denied. During an outage of the
    API the last list stays in force.

    Args:
        changed: called when `said` has changed.

    Attributes:
        said: the condition of every policy about the list.
    """

    def __init__(self, api: Api, store: Store, name: str, changed: Callable[[], None]) -> None:
        self.said: Said = {}
        self._api = api
        self._store = store
        self._name = name
        self._changed = changed

    def start(self) -> None:
        threading.Thread(target=self._follow, name="copy the deny list", daemon=True).start()

    def _follow(self) -> None:
        said = ""
        while True:
            try:
                version = self._load()
                said = ""
                self._watch(version)
            except Exception as error:  # a thread that ended would leave the list as it is for ever
                if str(error) != said:
                    log.warning("%s", error, exc_info=None if isinstance(error, DataVectorError) else error)
                said = str(error)
            time.sleep(PAUSE_SECONDS)

    def _load(self) -> str:
        found: list[Object] = []
        version = self._api.list(CONFIG_MAPS, found.append, name=self._name)
        self._take(found[0] if found else None)
        return version

    def _watch(self, version: str) -> None:
        """Takes over changes for LIST_SECONDS. The next `_load` sees, too, what somebody has lifted meanwhile."""
        with contextlib.suppress(ObjectMissing):  # the version is too old
            for event, content in self._api.watch(CONFIG_MAPS, version, name=self._name, seconds=LIST_SECONDS):
                self._take(None if event == "DELETED" else content)

    def _take(self, content: Object | None) -> None:
        """Takes over a state of the ConfigMap; None if there is no ConfigMap."""
        self._store.check()
        text: str | None = ((content or {}).get("data") or {}).get(KEY)
        where = f"the ConfigMap {self._name} of namespace {self._api.namespace}"
        if text is None:
            (self._store.root / DENIED).unlink(missing_ok=True)
            lack = "is not there" if content is None else f"has no key {KEY!r}"
            self._say(f"{where} {lack}: EVERYBODY is denied")
            return
        listed = parse_list(text)
        try:
            kept = with_reserve(self._store.root, lambda: follow_list(self._store.root, listed))
        except UsageError as error:  # there was no list before
            self._say(f"{where}: {error}; until then EVERYBODY is denied")
        except (DiskFull, OSError) as error:
            self._say(f"{where} cannot be taken over, and who was denied before still is: {error}")
        else:
            trouble = f"{where}: {explain_unclear(listed.unclear)}" if listed.unclear else ""
            self._say(trouble, listed.entries | kept, kept)

    def _say(self, trouble: str, denied: Collection[str] = (), kept: Collection[str] = ()) -> None:
        said = guarded(trouble, denied, kept, hospitals=self._store.hospitals())
        if said != self.said:
            self.said = said
            if told := said[GUARDED]:
                log.log(logging.ERROR if trouble else logging.INFO, "%s", told[2])
            self._changed()
