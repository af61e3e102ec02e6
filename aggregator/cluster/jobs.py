"""The job runner for Kubernetes: one Job builds each model version, and watches keep its state current.

Called by the `executor` for the planner's `RunJob` and `StopJob`. Next, the Job's pod runs `aggregator.job`.

`aggregator.control.job_runner.JobRunner` documents the methods without a docstring.
"""

import re
import threading
from collections.abc import Mapping
from datetime import datetime, timedelta

from aggregator.cluster.api_client import EVENTS, JOBS, PODS, KubernetesClient, Object, ResourceKind
from aggregator.cluster.job_manifests import (
    CONTAINER_NAME,
    MANAGED_LABELS,
    VERSION_LABEL,
    JobDefaults,
    job_name,
    merge_job,
)
from aggregator.cluster.metrics import OperatorMetrics
from aggregator.cluster.registry import Cache, ClusterRegistry, resource_version
from aggregator.control.job_runner import MAX_ATTEMPTS, JobFailure
from aggregator.resources.common import utc_now
from aggregator.resources.policy import JobSettings, MergePolicy
from aggregator.resources.version import POD_FAILED, ModelVersion, Phase
from aggregator.store.files import Store
from datavector.artifacts.base_model import BASE_WEIGHTS_FILE
from datavector.errors import ApiConflict, ObjectMissing

SELECTOR = ",".join(f"{key}={value}" for key, value in MANAGED_LABELS.items())
STARTUP_GRACE = timedelta(seconds=10)  # time for a Job to create its Pod, or a Pod to mount its volume or terminate

_IMAGE_ERRORS = {"ErrImagePull", "ImagePullBackOff", "InvalidImageName", "ErrImageNeverPull", "RegistryUnavailable"}
_START_ERRORS = {"CreateContainerConfigError", "CreateContainerError", "RunContainerError", "CrashLoopBackOff"}
_REASON_ALIASES = {"ErrImagePull": "ImagePullBackOff"}  # the kubelet alternates between the two


class ClusterJobs:
    """Creates, deletes and diagnoses the merge Jobs of one namespace. Thread-safe."""

    def __init__(
        self,
        api: KubernetesClient,
        registry: ClusterRegistry,
        store: Store,
        defaults: JobDefaults,
        metrics: OperatorMetrics,
    ) -> None:
        self.defaults = defaults
        self._api = api
        self._registry = registry
        self._store = store
        self._metrics = metrics
        self._lock = threading.Lock()
        self._caches = {kind: Cache[Object](kind, dict, selector=SELECTOR) for kind in (JOBS, PODS, EVENTS)}
        self._counted_uids: set[str] = set()  # Jobs whose results are in the metrics

    def load(self) -> None:
        """List Jobs and Pods again, and drop cached Events about other objects."""
        for kind in (JOBS, PODS):
            self._caches[kind].load(self._api)
        for job in self._caches[JOBS].all().values():
            self._count_result(job)
        uids = {content["metadata"]["uid"] for kind in (JOBS, PODS) for content in self._caches[kind].all().values()}
        self._caches[EVENTS].retain(lambda event: _involved_uid(event) in uids)

    def observe(self, kind: ResourceKind, content: Object, *, gone: bool = False) -> bool:
        """Refresh the cache with a Job, a Pod or a warning Event.

        Returns:
            False if this state or a newer one is already cached.
        """
        if kind == JOBS and not gone:
            self._count_result(content)
        return self._caches[kind].observe(content, gone=gone)

    def running(self) -> frozenset[str]:
        unfinished = (job for job in self._jobs() if _final_condition(job) is None or _is_terminating(job))
        versions = frozenset(_version_name(job) for job in unfinished if not self._should_replace(job))
        return versions | self._versions_with_orphaned_pods()

    def stopping(self) -> frozenset[str]:
        versions = frozenset(_version_name(job) for job in self._jobs() if _is_terminating(job))
        return versions | self._versions_with_orphaned_pods()

    def start(self, version: ModelVersion) -> None:
        """Create a version's Job. If an earlier Job has the name, only delete that one: the caller must call again."""
        name = job_name(version.name)
        existing = self._caches[JOBS].all().get(name)
        if existing is None:
            self._create(version)
        elif not _is_terminating(existing):
            self._delete(name)

    def stop(self, version: str) -> None:
        for job in self._jobs():
            if _version_name(job) == version and not _is_terminating(job):
                self._delete(job["metadata"]["name"])

    def failures(self) -> Mapping[str, JobFailure]:
        failures = {}
        for job in self._jobs():
            name = _version_name(job)
            condition = _final_condition(job)
            if condition is None or _is_terminating(job) or self._is_stale(job):
                continue
            finished_at = datetime.fromisoformat(condition["lastTransitionTime"])
            if condition["type"] == "Failed":
                failures[name] = self._describe_failure(job, condition, finished_at)
            elif self._store.report(name) is None and not self._was_ready_since(job, finished_at):
                message = f"the Job {job['metadata']['name']} has completed, but the store has no report of it"
                remedy = "mount the operator's store in its Pods"
                failures[name] = JobFailure(f"{message}; {remedy}", is_transient=True, at=finished_at)
        return failures

    def troubles(self) -> Mapping[str, tuple[str, str]]:
        problems = {}
        for job in self._jobs():
            if _final_condition(job) is not None or _is_terminating(job) or self._is_stale(job):
                continue
            if problem := self._diagnose(job):
                problems[_version_name(job)] = problem
        return problems

    def next_check_time(self) -> datetime | None:
        """Return when the STARTUP_GRACE of an unfinished Job or of its newest Pod next expires."""
        deadlines = []
        for job in self._jobs():
            if _final_condition(job) is None:
                pods = self._pods(job)
                deadlines.append(_grace_start(pods[-1] if pods else job) + STARTUP_GRACE)
        return min((deadline for deadline in deadlines if deadline > utc_now()), default=None)

    # --- Internals

    def _jobs(self) -> list[Object]:
        return self._version_objects(JOBS)

    def _version_objects(self, kind: ResourceKind) -> list[Object]:
        """Return the cached Jobs or Pods that belong to a model version."""
        cached = self._caches[kind].all().values()
        return [content for content in cached if VERSION_LABEL in content["metadata"].get("labels", {})]

    def _pods(self, job: Object) -> list[Object]:
        """Return a Job's Pods, oldest first."""
        pods = [pod for pod in self._caches[PODS].all().values() if job["metadata"]["uid"] in _owner_uids(pod)]
        return sorted(pods, key=lambda pod: (pod["metadata"]["creationTimestamp"], pod["metadata"]["name"]))

    def _create(self, version: ModelVersion) -> None:
        manifest = self._manifest(version)
        try:
            response = self._api.create(JOBS, manifest)
        except ApiConflict:
            response = self._api.get(JOBS, manifest["metadata"]["name"])
        self.observe(JOBS, response)

    def _delete(self, name: str) -> None:
        try:
            self.observe(JOBS, self._api.delete(JOBS, name))
        except ObjectMissing:
            self._caches[JOBS].forget(name)

    def _manifest(self, version: ModelVersion) -> Object:
        """Build a version's Job from its policy's current settings."""
        policy = self._registry.by_name(MergePolicy).get(version.spec.policy_ref)
        settings = policy.spec.job if policy else JobSettings()
        weights = self._store.base_file(version.spec.base_model_ref, BASE_WEIGHTS_FILE)
        weight_bytes = weights.stat().st_size if weights else 0
        return merge_job(version, settings, self.defaults, weight_bytes)

    def _model_version(self, job: Object) -> ModelVersion | None:
        return self._registry.by_name(ModelVersion).get(_version_name(job))

    def _is_stale(self, job: Object) -> bool:
        """Return whether a Job belongs to a deleted version that has been recreated under the same name."""
        version = self._model_version(job)
        return version is not None and version.metadata.uid not in _owner_uids(job)

    def _was_ready_since(self, job: Object, finished_at: datetime) -> bool:
        """Return whether a Job's version stopped being Ready after the Job finished: its report was deleted or lost."""
        version = self._model_version(job)
        return version is not None and finished_at <= version.condition("Ready").last_transition_time

    def _versions_with_orphaned_pods(self) -> frozenset[str]:
        """Return the versions that have a live Pod without a Job: kubectl deletes a Job before its Pods."""
        job_uids = {job["metadata"]["uid"] for job in self._jobs()}
        live_pods = [pod for pod in self._version_objects(PODS) if _phase(pod) not in ("Succeeded", "Failed")]
        return frozenset(_version_name(pod) for pod in live_pods if job_uids.isdisjoint(_owner_uids(pod)))

    def _should_replace(self, job: Object) -> bool:
        """Return whether a Job is stuck and its policy's Job settings have changed since it was created."""
        if _final_condition(job) or _is_terminating(job) or self._is_stale(job) or not self._diagnose(job):
            return False
        version = self._model_version(job)
        if version is None or version.status.phase is not Phase.PENDING:  # the Job will be stopped anyway
            return False
        if any(_phase(pod) == "Running" for pod in self._pods(job)):
            return False
        desired = self._manifest(version)
        return bool(desired["metadata"]["annotations"] != job["metadata"].get("annotations"))

    def _describe_failure(self, job: Object, condition: Object, finished_at: datetime) -> JobFailure:
        """Describe a failed Job. Bad input, which the Pod failure policy detects, is permanent; the rest is retried."""
        states = [state for state in map(_terminated_state, self._pods(job)) if state]
        pod_message = _termination_message(states[-1]) if states else ""
        message = pod_message or condition["message"]
        if condition.get("reason") == "PodFailurePolicy":
            remedy = f"to rebuild it afterwards, delete the ModelVersion {_version_name(job)}"
            return JobFailure(f"{message}; {remedy}", is_transient=False, at=finished_at, attempts_used=MAX_ATTEMPTS)
        return JobFailure(message, is_transient=True, at=finished_at)

    def _diagnose(self, job: Object) -> tuple[str, str] | None:
        """Return the reason and message for why an unfinished Job makes no progress; None if nothing is wrong."""
        name = job["metadata"]["name"]
        pods = self._pods(job)
        if not pods:
            if not _is_overdue(job):
                return None
            cause = self._latest_warning(job) or f"see kubectl describe job {name}"
            return "NoPod", f"the Job {name} cannot create a Pod: {cause}"
        if problem := self._diagnose_pod(pods[-1], name):
            return problem
        states = [_terminated_state(pod) for pod in pods if not _was_disrupted(pod)]
        failed = [state for state in states if state and state["exitCode"]]
        if failed:
            return POD_FAILED, f"{_termination_message(failed[-1]) or 'the Pod failed'}; Kubernetes tries again"
        return None

    def _diagnose_pod(self, pod: Object, name: str) -> tuple[str, str] | None:
        """Return the reason and message for why a Pod of the Job `name` cannot start or terminate, or None."""
        hint = f"see kubectl describe pod {pod['metadata']['name']}"
        if _is_terminating(pod) and _is_overdue(pod):
            remedy = f"if the node is lost: kubectl delete node {pod['spec'].get('nodeName')}"
            return "NodeLost", f"the Pod of {name} cannot terminate, because its node does not respond; {remedy}"
        for status in pod.get("status", {}).get("containerStatuses", ()):
            waiting = status.get("state", {}).get("waiting") or {}
            reason = _REASON_ALIASES.get(waiting.get("reason", ""), waiting.get("reason"))
            if reason in _IMAGE_ERRORS:
                image = pod["spec"]["containers"][0]["image"]
                return reason, f"the node cannot pull the image {image}; {hint}; set job.image in the policy to another"
            if reason in _START_ERRORS:
                return reason, f"the container cannot start: {waiting.get('message') or reason}; {hint}"
        for condition in _conditions(pod):
            if condition["status"] != "False":
                continue
            if condition["type"] == "PodScheduled":
                cause = condition.get("message", "no node fits")
                return condition.get("reason", "Unschedulable"), f"the Pod of {name} waits for a node: {cause}"
            if condition["type"] == "PodReadyToStartContainers" and _phase(pod) == "Pending" and _is_overdue(pod):
                cause = self._latest_warning(pod) or hint
                return "NotStarted", f"the Pod of {name} waits for its volume or network: {cause}"
        return None

    def _latest_warning(self, content: Object) -> str:
        """Return the message of the newest warning Event about a Job or Pod; empty if there is none."""
        uid = content["metadata"]["uid"]
        events = [event for event in self._caches[EVENTS].all().values() if _involved_uid(event) == uid]
        message = str(max(events, key=resource_version).get("message", "")) if events else ""
        return re.sub(r'pods "[^"]*" is', "its Pod is", message)  # the Pod's name changes with every attempt

    def _count_result(self, job: Object) -> None:
        """Add a finished Job to the metrics, once."""
        with self._lock:
            result = _final_condition(job)
            if result and job["metadata"]["uid"] not in self._counted_uids:
                self._counted_uids.add(job["metadata"]["uid"])
                self._metrics.jobs.labels(result["type"], result.get("reason") or result["type"]).inc()


def _version_name(job: Object) -> str:
    return str(job["metadata"]["labels"][VERSION_LABEL])


def _owner_uids(content: Object) -> set[str]:
    return {owner["uid"] for owner in content["metadata"].get("ownerReferences", ())}


def _involved_uid(event: Object) -> str:
    """Return the uid of the object that an Event is about."""
    return str(event["involvedObject"].get("uid", ""))


def _grace_start(content: Object) -> datetime:
    """Return when an object's STARTUP_GRACE begins: its deletion deadline if it has one, else its creation time."""
    metadata = content["metadata"]
    return datetime.fromisoformat(metadata.get("deletionTimestamp") or metadata["creationTimestamp"])


def _is_overdue(content: Object) -> bool:
    return utc_now() - _grace_start(content) >= STARTUP_GRACE


def _phase(pod: Object) -> str:
    return str(pod.get("status", {}).get("phase", ""))


def _is_terminating(content: Object) -> bool:
    return "deletionTimestamp" in content["metadata"]


def _conditions(content: Object) -> list[Object]:
    return list(content.get("status", {}).get("conditions", ()))


def _final_condition(job: Object) -> Object | None:
    """Return a Job's `Complete` or `Failed` condition, or None while it runs."""
    for condition in _conditions(job):
        if condition["type"] in ("Complete", "Failed") and condition["status"] == "True":
            return condition
    return None


def _terminated_state(pod: Object) -> Object | None:
    """Return the `terminated` state of a Pod's merge container, or None if it has not terminated."""
    for status in pod.get("status", {}).get("containerStatuses", ()):
        state: Object | None = status.get("state", {}).get("terminated")
        if status["name"] == CONTAINER_NAME and state:
            return state
    return None


def _was_disrupted(pod: Object) -> bool:
    """Return whether a Pod was ended from outside, as by eviction, preemption or the loss of its node."""
    return any(
        condition["type"] == "DisruptionTarget" and condition["status"] == "True" for condition in _conditions(pod)
    )


def _termination_message(state: Object) -> str:
    """Return the last line of a terminated container's message; empty if it left none."""
    if state.get("reason") == "OOMKilled":
        return "the Job ran out of memory; raise job.resources.limits.memory in the policy"
    return str(state.get("message") or "").strip().rpartition("\n")[2]
