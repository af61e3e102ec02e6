"""Leader election with a Lease: one operator per namespace is active, and exits once it notices losing the Lease."""

import asyncio
import atexit
import logging
import os
import socket
import threading
import time

from aggregator.cluster.api_client import LEASES, PODS, KubernetesClient, Object
from aggregator.resources.common import utc_now
from datavector.errors import ClusterError, ObjectMissing

logger = logging.getLogger(__name__)

OPERATOR_NAME = "datavector-operator"  # name of the Lease, and source of Events
EXPIRY_SECONDS = 120  # after which another operator takes over a Lease that was not renewed
RENEW_DEADLINE_SECONDS = 90  # a leader that cannot renew for this long exits, before its Lease expires
RENEW_INTERVAL_SECONDS = 10.0
ACQUIRE_RETRY_SECONDS = 2.0


class Lease:
    """The leader lock of a namespace. It belongs to a Pod, so a restarted container still holds it.

    The holder identity is `<name>_<uid>` of the Pod. Helm removes an operator's RBAC rights before its Pod exits, so
    the operator may be unable to release the Lease. Another operator thus takes over as soon as that Pod is gone.
    """

    def __init__(self, api: KubernetesClient) -> None:
        self._api = api
        name = os.environ.get("HOSTNAME") or socket.gethostname()
        self._identity = "_".join(filter(None, (name, os.environ.get("POD_UID"))))
        self._lease: Object = {"spec": {}}  # as last read
        self._changed_at = time.monotonic()
        self._renewed_at = self._changed_at

    async def acquire(self) -> None:
        """Wait for the Lease, then renew it in the background until the process exits."""
        last_problem = ""
        while problem := await asyncio.to_thread(self._renew):
            if problem != last_problem:
                logger.warning("%s", problem)
            last_problem = problem
            await asyncio.sleep(ACQUIRE_RETRY_SECONDS)
        atexit.register(self._release)  # runs after the reconciler's thread has ended
        for target in (self._renew_loop, self._enforce_renew_deadline):
            threading.Thread(target=target, name="lease", daemon=True).start()

    # --- Internals

    def _renew(self) -> str:
        """Try to acquire or renew the Lease.

        Clocks differ between machines, so the Lease's `renewTime` is not trusted. Another operator's Lease expires when
        this process has seen it unchanged for EXPIRY_SECONDS.

        Returns:
            The reason for a failure, or "" on success.
        """
        try:
            lease = self._get_or_create()
            if lease["spec"] != self._lease["spec"]:
                self._changed_at = time.monotonic()
            self._lease = lease
            holder = self._other_holder
            if holder and not self._is_abandoned(holder):
                name = holder.partition("_")[0]
                return f"another operator, {name}, manages the namespace {self._api.namespace}; waiting for it to exit"
            self._set_holder(self._identity)
        except ClusterError as error:
            return str(error)
        return ""

    @property
    def _other_holder(self) -> str:
        """The identity of another operator that holds the Lease; empty if there is none."""
        holder = str(self._lease["spec"].get("holderIdentity") or "")
        return "" if holder == self._identity else holder

    def _is_abandoned(self, holder: str) -> bool:
        """Return whether the holder's Pod is gone, or its Lease has expired."""
        if time.monotonic() - self._changed_at >= EXPIRY_SECONDS:
            return True
        name, _, uid = holder.partition("_")
        if not uid:  # the holder does not name a Pod
            return False
        pods: list[Object] = []
        self._api.list(PODS, pods.append, name=name)
        return uid not in {pod["metadata"]["uid"] for pod in pods}

    def _get_or_create(self) -> Object:
        try:
            return self._api.get(LEASES, OPERATOR_NAME)
        except ObjectMissing:
            return self._api.create(
                LEASES,
                {
                    "apiVersion": "coordination.k8s.io/v1",
                    "kind": "Lease",
                    "metadata": {"name": OPERATOR_NAME},
                    "spec": {},
                },
            )

    def _set_holder(self, holder: str) -> None:
        """Set the Lease's holder, unless the Lease has changed since it was read."""
        started_at = time.monotonic()
        metadata = {"resourceVersion": self._lease["metadata"]["resourceVersion"]}
        now = utc_now().isoformat(timespec="microseconds").replace("+00:00", "Z")
        spec = {"holderIdentity": holder, "leaseDurationSeconds": EXPIRY_SECONDS, "renewTime": now}
        self._lease = self._api.patch(LEASES, OPERATOR_NAME, {"metadata": metadata, "spec": spec})
        self._renewed_at = started_at

    def _renew_loop(self) -> None:
        while True:
            time.sleep(RENEW_INTERVAL_SECONDS)
            if problem := self._renew():
                if self._other_holder:
                    _exit(problem)
                logger.warning("%s", problem)

    def _enforce_renew_deadline(self) -> None:
        while (remaining := self._renewed_at + RENEW_DEADLINE_SECONDS - time.monotonic()) > 0:
            time.sleep(remaining)
        _exit(f"the Lease {OPERATOR_NAME} could not be renewed for {RENEW_DEADLINE_SECONDS} seconds")

    def _release(self) -> None:
        try:
            self._set_holder("")
        except ClusterError as error:
            logger.warning("%s", error)


def _exit(reason: str) -> None:
    """Exit before any thread can write again. Kubernetes restarts the container."""
    logger.error("%s; this operator exits, so that there are never two leaders", reason)
    os._exit(1)
