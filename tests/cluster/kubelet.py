"""A stand-in for a node: runs Pods' containers as local processes, and reports their status as a kubelet does.

It supports one container per Pod and never restarts it (restartPolicy Never). It isolates nothing: images, users,
limits and read-only mounts are ignored. Only the API server validates a Pod's spec.
"""

import signal
import threading
import time
from collections.abc import Collection, Mapping
from datetime import datetime
from pathlib import Path

from devcluster.client import KubectlFailed
from tests.cluster.aggregation import Namespace
from tests.cluster.container import Container, NoSuchVolume
from tests.cluster.status import Object, now, pod_status, waiting_reason

NODE = "stand-in"
POLL_SECONDS = 0.1


class Kubelet:
    """Runs the Pods of a namespace whose cluster has no node, in a thread, until it is closed.

    Processes keep running during an outage of the API server; their exits are reported afterwards.
    """

    def __init__(
        self,
        space: Namespace,
        folder: Path,
        *,
        volumes: Mapping[str, Path] | None = None,
        images_missing: Collection[str] = (),
    ) -> None:
        """Start the kubelet's thread.

        Args:
        folder: for the containers' logs, temporary files and termination messages.
        volumes: the local folder of each PersistentVolumeClaim.
        images_missing: images that cannot be pulled.
        """
        self._space = space
        self._folder = folder
        self.volumes = dict(volumes or {})
        self.images_missing = set(images_missing)
        self._holding = False
        self._containers: dict[str, Container] = {}  # by the Pod's uid
        self._lost: set[str] = set()
        self._kill_reasons: dict[str, str] = {}
        self._closing = threading.Event()
        self._thread = threading.Thread(target=self._run, name="kubelet", daemon=True)
        self._thread.start()

    def hold(self) -> None:
        """Suspend every process that starts from now on, until `resume`, to simulate slow Jobs."""
        self._holding = True

    def resume(self) -> None:
        """Resume the suspended processes."""
        self._holding = False
        for container in list(self._containers.values()):
            container.send(signal.SIGCONT)

    def kill(self, pod: str, sig: int = signal.SIGKILL, *, reason: str = "Error") -> None:
        """Signal a Pod's process. `reason` appears in its status, such as "OOMKilled".

        Raises:
            LookupError: no such Pod runs here.
        """
        container = self._running(pod)
        self._kill_reasons[container.uid] = reason
        container.send(sig)

    def lose_node(self, pod: str) -> None:
        """Kill a Pod's process as if its node were drained: the Pod fails with the condition DisruptionTarget.

        Raises:
            LookupError: no such Pod runs here.
        """
        container = self._running(pod)
        self._lost.add(container.uid)
        container.send(signal.SIGKILL)

    def log(self, pod: str) -> str:
        """Return the stdout and stderr of a Pod's process.

        Raises:
            LookupError: no such Pod has run here.
        """
        for container in list(self._containers.values()):
            if container.pod == pod:
                return container.log.read_text(errors="replace")
        raise LookupError(f"no Pod {pod!r} has run here")

    def close(self) -> None:
        """Stop reporting, and kill the running processes."""
        self._closing.set()
        self._thread.join()
        for container in self._containers.values():
            container.kill()

    def _running(self, pod: str) -> Container:
        for container in list(self._containers.values()):
            if container.pod == pod and container.exit_code is None:
                return container
        raise LookupError(f"no Pod {pod!r} runs here")

    def _run(self) -> None:
        while not self._closing.wait(POLL_SECONDS):
            try:
                pods = self._space.items("pods")
            except KubectlFailed:
                continue  # the API server is unavailable
            for pod in pods:
                try:
                    self._observe(pod)
                except KubectlFailed:
                    continue  # retried at the next poll
            live_uids = {pod["metadata"]["uid"] for pod in pods}
            for uid, container in self._containers.items():
                if uid not in live_uids:
                    container.kill()

    def _observe(self, pod: Object) -> None:
        container = self._containers.get(pod["metadata"]["uid"])
        has_ended = pod["status"].get("phase") in ("Succeeded", "Failed")
        if has_ended or container is None:
            if "deletionTimestamp" in pod["metadata"]:
                self._remove(pod)
            elif not has_ended:
                self._start(pod)
        elif (code := container.exit_code) is not None:
            self._report_exit(pod, container, code)
        elif "deletionTimestamp" in pod["metadata"]:
            self._terminate(pod, container)
        elif pod["status"].get("phase") != "Running":
            self._report(pod, "Running", {"running": {"startedAt": container.started_at}}, ready=True)

    def _start(self, pod: Object) -> None:
        self._bind(pod)
        image = pod["spec"]["containers"][0]["image"]
        if image in self.images_missing:
            return self._report_waiting(pod, "ImagePullBackOff", f'Back-off pulling image "{image}"')
        try:
            container = Container(pod, self._folder, volumes=self.volumes)
        except NoSuchVolume as error:
            return self._report_unmounted(pod, str(error))
        except OSError as error:
            terminated = {"exitCode": 128, "reason": "StartError", "message": str(error), "finishedAt": now()}
            return self._report(pod, "Failed", {"terminated": terminated}, ready=False)
        self._containers[container.uid] = container
        if self._holding:
            container.send(signal.SIGSTOP)
        return self._report(pod, "Running", {"running": {"startedAt": container.started_at}}, ready=True)

    def _terminate(self, pod: Object, container: Container) -> None:
        """Stop a deleted Pod's process: SIGTERM first, and SIGKILL after the grace period."""
        container.send(signal.SIGTERM, once=True)
        if time.time() > datetime.fromisoformat(pod["metadata"]["deletionTimestamp"]).timestamp():
            container.send(signal.SIGKILL)

    def _report_exit(self, pod: Object, container: Container, code: int) -> None:
        policy = pod["spec"]["containers"][0].get("terminationMessagePolicy")
        terminated = {
            "exitCode": code,
            "reason": "Completed" if code == 0 else self._kill_reasons.get(container.uid, "Error"),
            "message": container.message(from_log=code != 0 and policy == "FallbackToLogsOnError"),
            "startedAt": container.started_at,
            "finishedAt": now(),
        }
        lost = container.uid in self._lost
        phase = "Failed" if code or lost else "Succeeded"
        self._report(pod, phase, {"terminated": terminated}, ready=False, lost=lost)

    def _report_waiting(self, pod: Object, reason: str, message: str) -> None:
        if waiting_reason(pod) != reason:
            self._report(pod, "Pending", {"waiting": {"reason": reason, "message": message}}, ready=False)

    def _report_unmounted(self, pod: Object, message: str) -> None:
        """Report a failed mount as a kubelet does: the cause is in an Event, not in the Pod's status."""
        if waiting_reason(pod) != "ContainerCreating":
            self._report(pod, "Pending", {"waiting": {"reason": "ContainerCreating"}}, ready=False, mounted=False)
            names = {key: pod["metadata"][key] for key in ("name", "namespace", "uid")}
            event = {
                "metadata": {"generateName": f"{names['name']}-"},
                "involvedObject": {"apiVersion": "v1", "kind": "Pod", **names},
                "type": "Warning",
                "reason": "FailedMount",
                "message": message,
            }
            self._space.create({"apiVersion": "v1", "kind": "Event", **event})

    def _report(self, pod: Object, phase: str, state: Object, *, ready: bool, **flags: bool) -> None:
        status = pod_status(pod, phase, state, ready=ready, **flags)
        self._space.patch(f"pods/{pod['metadata']['name']}", {"status": status}, part="status")

    def _bind(self, pod: Object) -> None:
        """Bind the Pod to this node, so that its deletion waits for the process."""
        if not pod["spec"].get("nodeName"):
            self._space.cluster.bind_pod(pod["metadata"]["name"], NODE, namespace=self._space.name)

    def _remove(self, pod: Object) -> None:
        """Finish deleting a Pod that has no running process."""
        self._space.delete(f"pods/{pod['metadata']['name']}", wait=False, grace_seconds=0)
