"""Jobs in a cluster: a Kubernetes Job makes each version; watches keep its state and Pods current."""

from __future__ import annotations

import re
import threading
from collections.abc import Mapping
from datetime import datetime, timedelta

from aggregator.cluster.api_client import EVENTS, JOBS, PODS, Api, Object, ResourceKind
from aggregator.cluster.job_manifests import CONTAINER, OWN, VERSION, JobDefaults, job_name, merge_job
from aggregator.cluster.metrics import OperatorMetrics
from aggregator.cluster.registry import Cache, ClusterRegistry, revision
from aggregator.control.job_runner import ATTEMPTS, Failure
from aggregator.resources.common import utc_now
from aggregator.resources.policy import JobSettings, MergePolicy
from aggregator.resources.version import POD_FAILED, ModelVersion, Phase
from aggregator.store.files import Store
from datavector.artifacts.base_model import WEIGHTS
from datavector.errors import ApiConflict, ObjectMissing

SELECTOR = ",".join(f"{key}={value}" for key, value in OWN.items())
PATIENCE = timedelta(seconds=10)  # in which a new Job should have made its Pod, and a new Pod have its volume

_NO_IMAGE = {"ErrImagePull", "ImagePullBackOff", "InvalidImageName", "ErrImageNeverPull", "RegistryUnavailable"}
_STUCK = {"CreateContainerConfigError", "CreateContainerError", "RunContainerError", "CrashLoopBackOff"}
_TURNS = {"ErrImagePull": "ImagePullBackOff"}  # a kubelet's answer alternates between the two


class ClusterJobs:
    """The Jobs of one namespace. Threads may share the object."""

    def __init__(
        self, api: Api, registry: ClusterRegistry, store: Store, defaults: JobDefaults, metrics: OperatorMetrics
    ) -> None:
        self.defaults = defaults
        self._api = api
        self._registry = registry
        self._store = store
        self._metrics = metrics
        self._lock = threading.Lock()
        self._known = {kind: Cache[Object](kind, dict, selector=SELECTOR) for kind in (JOBS, PODS, EVENTS)}
        self._counted: set[str] = set()

    def load(self) -> None:
        """Lists Jobs and Pods anew."""
        for kind in (JOBS, PODS):
            self._known[kind].load(self._api)
        for job in self._known[JOBS].all().values():
            self._count(job)
        about = {each["metadata"]["uid"] for kind in (JOBS, PODS) for each in self._known[kind].all().values()}
        self._known[EVENTS].keep(lambda event: _subject(event) in about)  # others are of no use

    def observe(self, kind: ResourceKind, content: Object, *, gone: bool = False) -> bool:
        """Takes note of the newest state of a Job, a Pod, or a warning about one.

        Returns:
            False if this state or a newer one is known already.
        """
        if kind == JOBS and not gone:
            self._count(content)
        return self._known[kind].observe(content, gone=gone)

    def running(self) -> frozenset[str]:
        unfinished = (job for job in self._jobs() if _result(job) is None or _ending(job))
        return frozenset(_version(job) for job in unfinished if not self._replaceable(job)) | self._outlived()

    def stopping(self) -> frozenset[str]:
        return frozenset(_version(job) for job in self._jobs() if _ending(job)) | self._outlived()

    def start(self, version: ModelVersion) -> None:
        """Creates the Job of a version. If an old one has failed or cannot start, deletes that instead: call again."""
        name = job_name(version.name)
        known = self._known[JOBS].all().get(name)
        if known is None:
            self._create(version)
        elif not _ending(known):
            self._delete(name)

    def stop(self, version: str) -> None:
        for job in self._jobs():
            if _version(job) == version and not _ending(job):
                self._delete(job["metadata"]["name"])

    def failures(self) -> Mapping[str, Failure]:
        found = {}
        for job in self._jobs():
            name = _version(job)
            condition = _result(job)
            if condition is None or _ending(job) or self._stale(job):
                continue
            at = datetime.fromisoformat(condition["lastTransitionTime"])
            if condition["type"] == "Failed":
                found[name] = self._failure(job, condition, at)
            elif self._store.report(name) is None:
                message = f"the Job {job['metadata']['name']} has completed, but the store has no report of it"
                found[name] = Failure(f"{message}; mount the operator's store in its Pods", passing=True, at=at)
        return found

    def troubles(self) -> Mapping[str, tuple[str, str]]:
        return {
            _version(job): trouble
            for job in self._jobs()
            if _result(job) is None and not _ending(job) and not self._stale(job) and (trouble := self._trouble(job))
        }

    def next_look(self) -> datetime | None:
        """The next time at which PATIENCE ends with a Job without a Pod, or a Pod that has not started or not ended."""
        newest = [[job, *self._pods(job)][-1] for job in self._jobs() if _result(job) is None]
        waiting = [_since(each) + PATIENCE for each in newest]
        return min((time for time in waiting if time > utc_now()), default=None)

    # --- Parts

    def _jobs(self, kind: ResourceKind = JOBS) -> list[Object]:
        """The Jobs of versions, or their Pods."""
        return [each for each in self._known[kind].all().values() if VERSION in each["metadata"].get("labels", {})]

    def _pods(self, job: Object) -> list[Object]:
        own = [pod for pod in self._known[PODS].all().values() if job["metadata"]["uid"] in _owners(pod)]
        return sorted(own, key=lambda pod: (pod["metadata"]["creationTimestamp"], pod["metadata"]["name"]))

    def _create(self, version: ModelVersion) -> None:
        manifest = self._manifest(version)
        try:
            answer = self._api.create(JOBS, manifest)
        except ApiConflict:
            answer = self._api.get(JOBS, manifest["metadata"]["name"])
        self.observe(JOBS, answer)

    def _delete(self, name: str) -> None:
        try:
            self.observe(JOBS, self._api.delete(JOBS, name))
        except ObjectMissing:
            self._known[JOBS].forget(name)

    def _manifest(self, version: ModelVersion) -> Object:
        """The Job that a version gets under its policy's current settings."""
        policy = self._registry.by_name(MergePolicy).get(version.spec.policy_ref)
        settings = policy.spec.job if policy else JobSettings()
        weights = self._store.base_file(version.spec.base_model_ref, WEIGHTS)
        weight_bytes = weights.stat().st_size if weights else 0
        return merge_job(version, settings, self.defaults, weight_bytes)

    def _version_of(self, job: Object) -> ModelVersion | None:
        return self._registry.by_name(ModelVersion).get(_version(job))

    def _stale(self, job: Object) -> bool:
        """True if a Job belongs to a deleted version, and there is a new version of the same name."""
        version = self._version_of(job)
        return version is not None and version.metadata.uid not in _owners(job)

    def _outlived(self) -> frozenset[str]:
        """Versions with a Pod that has not ended though its Job is gone: kubectl deletes Jobs before their Pods."""
        here = {job["metadata"]["uid"] for job in self._jobs()}
        alive = (pod for pod in self._jobs(PODS) if pod.get("status", {}).get("phase") not in ("Succeeded", "Failed"))
        return frozenset(_version(pod) for pod in alive if not here & _owners(pod))

    def _replaceable(self, job: Object) -> bool:
        """True if a Job makes no progress, and its policy has other settings now."""
        if _result(job) or _ending(job) or self._stale(job) or not self._trouble(job):
            return False
        version = self._version_of(job)
        if version is None or version.status.phase is not Phase.PENDING:  # it is to be stopped
            return False
        if any(pod.get("status", {}).get("phase") == "Running" for pod in self._pods(job)):
            return False
        wanted = self._manifest(version)
        return bool(wanted["metadata"]["annotations"] != job["metadata"].get("annotations"))

    def _failure(self, job: Object, condition: Object, at: datetime) -> Failure:
        ended = [_why(each) for each in map(_terminated, self._pods(job)) if each]
        said = (ended[-1] if ended else "") or condition["message"]
        if condition.get("reason") == "PodFailurePolicy":
            again = f"to have it made again then, delete the ModelVersion {_version(job)}"
            return Failure(f"{said}; {again}", passing=False, at=at, tries=ATTEMPTS)
        return Failure(said, passing=True, at=at)

    def _trouble(self, job: Object) -> tuple[str, str] | None:
        """The reason why an unfinished Job makes no progress, as a word and a sentence; None if nothing is wrong."""
        name = job["metadata"]["name"]
        pods = self._pods(job)
        if not pods:
            if utc_now() - _since(job) < PATIENCE:
                return None
            why = self._warning(job) or f"kubectl describe job {name} says why"
            return "NoPod", f"the Job {name} can make no Pod: {why}"
        newest = pods[-1]
        look = f"kubectl describe pod {newest['metadata']['name']} says why"
        if _ending(newest) and utc_now() - _since(newest) >= PATIENCE:
            node = newest["spec"].get("nodeName")
            text = f"the Pod of {name} cannot end, since its node does not answer; if that is lost: kubectl delete node"
            return "NodeLost", f"{text} {node}"
        for status in newest.get("status", {}).get("containerStatuses", ()):
            waiting = status.get("state", {}).get("waiting") or {}
            reason = _TURNS.get(waiting.get("reason", ""), waiting.get("reason"))
            if reason in _NO_IMAGE:
                image = newest["spec"]["containers"][0]["image"]
                return reason, f"the node cannot get the image {image}; {look}; set job.image in the policy to another"
            if reason in _STUCK:
                return reason, f"the container cannot start: {waiting.get('message') or reason}; {look}"
        for condition in _conditions(newest):
            if (condition["type"], condition["status"]) == ("PodScheduled", "False"):
                text = condition.get("message", "no node takes it")
                return condition.get("reason", "Unschedulable"), f"the Pod of {name} waits for a node: {text}"
            late = newest["status"].get("phase") == "Pending" and utc_now() - _since(newest) >= PATIENCE
            if late and (condition["type"], condition["status"]) == ("PodReadyToStartContainers", "False"):
                why = self._warning(newest) or look
                return "NotStarted", f"the Pod of {name} waits for its volume or network: {why}"
        failed = [each for each in (_terminated(pod) for pod in pods if not _lost(pod)) if each and each["exitCode"]]
        if failed:
            return POD_FAILED, f"{_why(failed[-1]) or 'the Pod failed'}; Kubernetes tries again"
        return None

    def _warning(self, content: Object) -> str:
        """The newest warning about a Job or a Pod; empty if there is none."""
        found = [each for each in self._known[EVENTS].all().values() if _subject(each) == content["metadata"]["uid"]]
        said = str(max(found, key=revision).get("message", "")) if found else ""
        return re.sub(r'pods "[^"]*" is', "its Pod is", said)  # each try has another name

    def _count(self, job: Object) -> None:
        """Counts the result of a Job once, if it has ended."""
        with self._lock:
            if (result := _result(job)) and job["metadata"]["uid"] not in self._counted:
                self._counted.add(job["metadata"]["uid"])
                self._metrics.jobs.labels(result["type"], result.get("reason") or result["type"]).inc()


def _version(job: Object) -> str:
    return str(job["metadata"]["labels"][VERSION])


def _owners(content: Object) -> set[str]:
    """The uids of an object's owners."""
    return {owner["uid"] for owner in content["metadata"].get("ownerReferences", ())}


def _subject(event: Object) -> str:
    """The uid of the object that an Event is about."""
    return str(event["involvedObject"].get("uid", ""))


def _since(content: Object) -> datetime:
    """The time at which an object was created; if it is being deleted, the time at which it should be gone."""
    metadata = content["metadata"]
    return datetime.fromisoformat(metadata.get("deletionTimestamp") or metadata["creationTimestamp"])


def _ending(content: Object) -> bool:
    return "deletionTimestamp" in content["metadata"]


def _conditions(content: Object) -> list[Object]:
    return list(content.get("status", {}).get("conditions", ()))


def _result(job: Object) -> Object | None:
    """The condition that says how a Job has ended, or None while it runs."""
    ended = (each for each in _conditions(job) if each["type"] in ("Complete", "Failed") and each["status"] == "True")
    return next(ended, None)


def _terminated(pod: Object) -> Object | None:
    """The state in which a Pod's container has ended, or None while it has not."""
    own = (each for each in pod.get("status", {}).get("containerStatuses", ()) if each["name"] == CONTAINER)
    return next((ended for each in own if (ended := each.get("state", {}).get("terminated"))), None)


def _lost(pod: Object) -> bool:
    """True if a Pod ended with its node, or for another reason that is not its own."""
    return any((each["type"], each["status"]) == ("DisruptionTarget", "True") for each in _conditions(pod))


def _why(ended: Object) -> str:
    """The reason that a container gave when it ended, as one line; empty if it gave none."""
    if ended.get("reason") == "OOMKilled":
        return "the Job ran out of memory; raise job.resources.limits.memory in the policy"
    return str(ended.get("message") or "").strip().rpartition("\n")[2]
