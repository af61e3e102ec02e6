"""One operator for a namespace: the one that holds the Lease. Others wait. An operator that loses it ends at once."""

from __future__ import annotations

import asyncio
import atexit
import logging
import os
import socket
import threading
import time

from aggregator.cluster.api_client import LEASES, PODS, Api, Object
from aggregator.resources.common import utc_now
from datavector.errors import ClusterError, ObjectMissing

log = logging.getLogger(__name__)

OPERATOR = "datavector-operator"  # its name in Leases and Events
EXPIRY_SECONDS = 120  # after which others take a Lease that was not renewed
LOST_SECONDS = 90  # without a renewal, after which its holder ends, so that there are never two
RENEW_SECONDS = 10.0
WAIT_SECONDS = 2.0  # between looks of those who wait


class Lease:
    """The right to write in a namespace. It belongs to a Pod: a container that starts again still has it.

    The holder is `name_uid` of the Pod. Helm takes the rights from an operator before it has ended, so that it cannot
    give its Lease back. Others take it once that Pod is gone.
    """

    def __init__(self, api: Api) -> None:
        self._api = api
        name = os.environ.get("HOSTNAME") or socket.gethostname()
        self._me = "_".join(filter(None, (name, os.environ.get("POD_UID"))))
        self._lease: Object = {"spec": {}}  # as it was seen last
        self._changed_at = self._renewed_at = time.monotonic()

    async def take(self) -> None:
        """Waits until no other operator has the Lease, then keeps it until the process ends."""
        said = ""
        while problem := await asyncio.to_thread(self._renew):
            if problem != said:
                log.warning("%s", problem)
            said = problem
            await asyncio.sleep(WAIT_SECONDS)
        atexit.register(self._release)  # runs once the reconciliation's thread has ended
        for work in (self._keep, self._end_in_time):
            threading.Thread(target=work, name="lease", daemon=True).start()

    # --- Parts

    def _renew(self) -> str:
        """Takes or renews the Lease.

        The clocks of machines differ. So another operator's Lease counts as free once this process has seen it
        unchanged for EXPIRY_SECONDS.

        Returns:
            The reason if that is not possible; else "".
        """
        try:
            lease = self._read()
            if lease["spec"] != self._lease["spec"]:
                self._changed_at = time.monotonic()
            self._lease = lease
            if (other := self._other) and not self._has_ended(other):
                name = other.partition("_")[0]
                return f"another operator, {name}, looks after the namespace {self._api.namespace}; waiting for its end"
            self._write(self._me)
        except ClusterError as error:
            return str(error)
        return ""

    @property
    def _other(self) -> str:
        """The name of the other operator that has the Lease; empty if there is none."""
        holder = str(self._lease["spec"].get("holderIdentity") or "")
        return "" if holder == self._me else holder

    def _has_ended(self, other: str) -> bool:
        """True if the operator's Pod is gone, or its Lease was not renewed for long."""
        if time.monotonic() - self._changed_at >= EXPIRY_SECONDS:
            return True
        name, _, uid = other.partition("_")
        if not uid:  # no Pod, or one of an older version
            return False
        pods: list[Object] = []
        self._api.list(PODS, pods.append, name=name)
        return uid not in {pod["metadata"]["uid"] for pod in pods}

    def _read(self) -> Object:
        try:
            return self._api.get(LEASES, OPERATOR)
        except ObjectMissing:
            return self._api.create(
                LEASES,
                {"apiVersion": "coordination.k8s.io/v1", "kind": "Lease", "metadata": {"name": OPERATOR}, "spec": {}},
            )

    def _write(self, holder: str) -> None:
        """Writes a holder into the Lease, unless the Lease has changed since it was read."""
        began = time.monotonic()
        metadata = {"resourceVersion": self._lease["metadata"]["resourceVersion"]}
        now = utc_now().isoformat(timespec="microseconds").replace("+00:00", "Z")
        spec = {"holderIdentity": holder, "leaseDurationSeconds": EXPIRY_SECONDS, "renewTime": now}
        self._lease = self._api.patch(LEASES, OPERATOR, {"metadata": metadata, "spec": spec})
        self._renewed_at = began

    def _keep(self) -> None:
        while True:
            time.sleep(RENEW_SECONDS)
            if problem := self._renew():
                if self._other:
                    _end(problem)
                log.warning("%s", problem)

    def _end_in_time(self) -> None:
        while (left := self._renewed_at + LOST_SECONDS - time.monotonic()) > 0:
            time.sleep(left)
        _end(f"the Lease {OPERATOR} could not be renewed for {LOST_SECONDS} seconds")

    def _release(self) -> None:
        try:
            self._write("")
        except ClusterError as error:
            log.warning("%s", error)


def _end(why: str) -> None:
    """Ends the process before any of its threads writes again. The Pod starts it anew."""
    log.error("%s; this operator ends, so that there are never two", why)
    os._exit(1)
