"""Cluster faults are reported in conditions and Events with a remedy, and the operator recovers once they are fixed."""

import shutil
import signal
import time
from typing import Any

import pytest
import yaml

from tests.aggregator.cluster.policies import hasty_policy
from tests.aggregator.samples import vector
from tests.cluster.aggregation import (
    CLAIM,
    IMAGE,
    ROLES,
    Namespace,
    condition,
    in_phase,
    manifest,
    phases,
    record,
    waiting_for,
)


def policy_manifest(*, base: str = "small", job: dict[str, Any] | None = None, **policy_options: Any) -> Any:
    """Return the manifest of a policy that waits for nobody."""
    content = manifest(hasty_policy(base=base, **policy_options))
    content["spec"]["job"] |= job or {}
    return content


def get_condition(space: Namespace, resource_path: str, kind: str) -> tuple[str, str, str]:
    """A condition's status, reason and message."""
    fields = condition(space.get(resource_path), kind)
    return fields.get("status", ""), fields.get("reason", ""), fields.get("message", "")


def version_ready_condition(space: Namespace) -> tuple[str, str, str]:
    """The Ready condition of the only version."""
    names = list(phases(space))
    return get_condition(space, f"modelversions/{names[0]}", "Ready") if names else ("", "", "")


def pod_names(space: Namespace, *, running: bool = False) -> list[str]:
    """Names of the Jobs' Pods."""
    items = [pod for pod in space.items("pods") if not running or pod.get("status", {}).get("phase") == "Running"]
    return [pod["metadata"]["name"] for pod in items]


@pytest.fixture
def node(start_kubelet, store):
    return start_kubelet(volumes={CLAIM: store.root})


# --- Objects --------------------------------------------------------------------------------------------------


def test_unusable_vectors_report_a_reason_and_the_rest_are_merged(
    space, store, node, start_operator, arrive, deliver, small_base, large_base
):
    operator = start_operator()
    space.apply(policy_manifest())
    wrong_size = deliver(store, small_base, "west")
    artifact = wrong_size.spec.artifact.model_copy(update={"size": 7})
    record(space, wrong_size.model_copy(update={"spec": wrong_size.spec.model_copy(update={"artifact": artifact})}))
    arrive(large_base, "alien")
    record(space, vector("empty", base=small_base.digest))
    record(space, vector("north", 9, base=small_base.digest))  # newer than what arrives now, and without a file
    arrive(small_base, "north", "south")
    (version,) = space.until(lambda: in_phase(space, "Ready"), why=operator.tail)
    merged = [entry["hospital"] for entry in space.get(f"modelversions/{version}")["spec"]["inputs"]]
    assert sorted(merged) == ["north", "south"]
    (alien,) = (
        data_vector["metadata"]["name"]
        for data_vector in space.items("datavectors")
        if data_vector["spec"]["hospital"] == "alien"
    )
    assert get_condition(space, f"datavectors/{alien}", "Ready")[:2] == ("False", "BaseModelMissing")
    assert get_condition(space, "datavectors/empty-1", "Ready")[:2] == ("False", "FileMissing")
    assert "let the hospital send it, or delete this" in get_condition(space, "datavectors/north-9", "Ready")[2]
    assert get_condition(space, f"datavectors/{wrong_size.name}", "Ready")[:2] == ("False", "WrongSize")
    assert len(phases(space)) == 1
    store.import_base(large_base.path)
    space.until_condition(f"datavectors/{alien}", "Ready", why=operator.tail)


def test_replacing_or_deleting_a_vector_builds_a_new_version_and_keeps_other_hospitals(
    space, store, node, start_operator, arrive, small_base
):
    arrive(small_base, "north", "south", "west")
    operator = start_operator(grace_seconds=5)  # it sees all three at once
    space.apply(policy_manifest(together=1))
    space.until(lambda: in_phase(space, "Ready"), why=operator.tail)
    arrive(small_base, "north", sequence=2)
    space.until(lambda: len(in_phase(space, "Ready")) == 2, why=operator.tail)
    (west,) = (data_vector for data_vector in space.items("datavectors") if data_vector["spec"]["hospital"] == "west")
    blob = store.blob("west", west["spec"]["artifact"]["digest"])
    space.delete(f"datavectors/{west['metadata']['name']}")
    deleted_at = time.monotonic()
    space.until(lambda: len(in_phase(space, "Ready")) == 3, why=operator.tail)
    hospital_sets = [
        {entry["hospital"] for entry in version["spec"]["inputs"]} for version in space.items("modelversions")
    ]
    assert sorted(map(sorted, hospital_sets)) == [
        ["north", "south"],
        ["north", "south", "west"],
        ["north", "south", "west"],
    ]
    space.until(lambda: not blob.exists(), why=operator.tail)
    assert time.monotonic() - deleted_at >= 5


# --- Jobs -----------------------------------------------------------------------------------------------------


def test_job_start_failures_are_reported_and_job_is_replaced_once_fixed(
    space, store, start_kubelet, start_operator, arrive, small_base
):
    node = start_kubelet(images_missing={"registry.example/typo:1"})  # and without the volume
    operator = start_operator()

    def wait_for_reason(reason: str, message: str) -> None:
        space.until(
            lambda: version_ready_condition(space)[1] == reason and message in version_ready_condition(space)[2],
            why=operator.tail,
        )
        space.until(lambda: "is stuck" in waiting_for(space), why=operator.tail)

    def patch_job_settings(**job: Any) -> None:
        space.patch("mergepolicies/brain", {"spec": {"job": job}})

    space.apply(policy_manifest(job={"image": "registry.example/typo:1"}))
    arrive(small_base, "north", "south")
    wait_for_reason("ImagePullBackOff", "registry.example/typo:1")
    assert "set job.image in the policy" in version_ready_condition(space)[2]
    warnings = ("events", "--field-selector=involvedObject.kind=ModelVersion,type=Warning")
    events = space.until(lambda: space.get(*warnings)["items"], why=operator.tail)
    assert {event["reason"] for event in events} == {"ImagePullBackOff"}

    patch_job_settings(image=IMAGE, priorityClassName="nonexistent")
    wait_for_reason("NoPod", "no PriorityClass with name nonexistent was found")

    quota = {"requests.memory": "500Mi"}
    space.apply({"apiVersion": "v1", "kind": "ResourceQuota", "metadata": {"name": "lean"}, "spec": {"hard": quota}})
    quota_status = {"hard": quota, "used": {"requests.memory": "0"}}  # as its controller does
    space.patch("resourcequotas/lean", {"status": quota_status}, part="status")
    patch_job_settings(priorityClassName=None)
    wait_for_reason("NoPod", "exceeded quota: lean, requested: requests.memory=1Gi")

    patch_job_settings(resources={"requests": {"memory": "200Mi"}})
    wait_for_reason("NotStarted", f'waits for its volume or network: persistentvolumeclaim "{CLAIM}" not found')
    node.volumes[CLAIM] = store.root
    space.until(lambda: in_phase(space, "Ready"), why=operator.tail)
    assert len(phases(space)) == 1


def test_corrupted_vector_fails_version_without_retry_and_gives_remedy(
    space, store, node, start_operator, arrive, small_base
):
    arrive(small_base, "north", "south")
    blob = next(store.root.glob("blobs/north/*"))
    content = blob.read_bytes()
    blob.write_bytes(content[:-1] + bytes([content[-1] ^ 1]))
    operator = start_operator()
    space.apply(policy_manifest())
    (version,) = space.until(lambda: in_phase(space, "Failed"), why=operator.tail)
    message = version_ready_condition(space)[2]
    assert "is altered; restore the store's volume" in message
    assert f"delete the ModelVersion {version}" in message
    assert len(pod_names(space)) == 1
    blob.write_bytes(content)
    space.delete(f"modelversions/{version}")
    space.until(lambda: in_phase(space, "Ready") == [version], why=operator.tail)


def test_full_store_keeps_version_pending_until_space_is_freed(
    space, store, start_kubelet, start_operator, arrive, small_disk, large_base
):
    small_disk(store.root / "versions", 60)  # MiB; a Job needs up to three times the weights, which are 16
    store.import_base(large_base.path)
    filler = store.root / "versions" / "filler"
    filler.write_bytes(bytes(50 << 20))
    start_kubelet(volumes={CLAIM: store.root})
    operator = start_operator()
    space.apply(policy_manifest(base="large", job={"backoffLimit": 0}))
    arrive(large_base, "north", "south")
    space.until(lambda: version_ready_condition(space)[1] == "JobFailed", why=operator.tail)
    assert "no space left on the disk" in version_ready_condition(space)[2]
    assert list(phases(space).values()) == ["Pending"]
    space.until(lambda: "is stuck" in waiting_for(space), why=operator.tail)
    filler.unlink()
    space.until(lambda: in_phase(space, "Ready"), why=operator.tail)


def test_oom_kill_names_the_memory_limit_and_node_loss_is_not_counted_as_failure(
    space, store, node, start_operator, arrive, small_base
):
    operator = start_operator()
    node.hold()
    space.apply(policy_manifest())
    arrive(small_base, "north", "south")
    (first,) = space.until(lambda: pod_names(space, running=True), why=operator.tail)
    node.kill(first, signal.SIGKILL, reason="OOMKilled")
    space.until(lambda: "job.resources.limits.memory" in version_ready_condition(space)[2], why=operator.tail)
    (second,) = space.until(lambda: pod_names(space, running=True), why=operator.tail)
    node.lose_node(second)
    space.until(lambda: pod_names(space, running=True) not in ([], [second]), why=operator.tail)
    assert space.items("jobs")[0]["status"].get("failed", 0) <= 2
    node.resume()
    space.until(lambda: in_phase(space, "Ready"), why=operator.tail)
    assert len(pod_names(space)) == 3


# --- Manual deletions -----------------------------------------------------------------------------------------


def test_deleted_job_or_version_is_recreated_with_at_most_one_running_pod(
    space, store, node, start_operator, arrive, small_base
):
    operator = start_operator()
    node.hold()
    space.apply(policy_manifest())
    arrive(small_base, "north", "south")
    running_counts: list[int] = []

    def next_pod(*previous_pods: str) -> str:
        running = pod_names(space, running=True)
        running_counts.append(len(running))
        return next(iter(set(running) - set(previous_pods)), "")

    first = space.until(next_pod, why=operator.tail)
    (version,) = phases(space)
    space.delete(f"job/{version}", wait=False)
    space.delete(f"pod/{first}", wait=False, grace_seconds=3)  # it is paused until it is killed
    second = space.until(lambda: next_pod(first), why=operator.tail)
    space.delete(f"modelversions/{version}", wait=False)
    space.until(lambda: "deletionTimestamp" in space.get(f"pod/{second}")["metadata"], why=operator.tail)
    space.delete(f"pod/{second}", wait=False, grace_seconds=3)
    space.until(lambda: next_pod(first, second), why=operator.tail)
    node.resume()
    space.until(lambda: in_phase(space, "Ready") == [version], why=operator.tail)
    assert max(running_counts) == 1


def test_running_operator_restores_served_version_and_mass_deleted_resources(
    space, store, node, start_operator, arrive, small_base
):
    def ready_times() -> dict[str, Any]:
        return {
            model_version["metadata"]["name"]: model_version["status"]["readyAt"]
            for model_version in space.items("modelversions")
        }

    operator = start_operator(grace_seconds=0)
    arrive(small_base, "north", "south", "west")
    space.apply(policy_manifest())
    (version,) = space.until(lambda: in_phase(space, "Ready"), why=operator.tail)
    space.until(lambda: waiting_for(space) == f"{version} is served", why=operator.tail)
    before = ready_times()
    vectors = [data_vector["metadata"]["name"] for data_vector in space.items("datavectors")]
    space.delete(f"modelversions/{version}")
    space.until(lambda: in_phase(space, "Ready"), why=operator.tail)
    assert ready_times() == before, "the version was restored, not rebuilt"

    space.kubectl("delete", "datavectors,modelversions", "--all")
    space.until(lambda: in_phase(space, "Ready"), why=operator.tail)
    assert ready_times() == before
    assert [data_vector["metadata"]["name"] for data_vector in space.items("datavectors")] == vectors
    assert "BroughtBack" in {event["reason"] for event in space.items("events")}
    assert store.release(version).is_dir()


# --- The store, the Role ---------------------------------------------------------------------------------------


def test_missing_store_erases_nothing_and_operator_resumes_when_it_returns(
    space, store, node, start_operator, arrive, small_base
):
    operator = start_operator(grace_seconds=0)
    space.apply(policy_manifest())
    arrive(small_base, "north", "south")
    (version,) = space.until(lambda: in_phase(space, "Ready"), why=operator.tail)
    moved_store = store.root.rename(store.root.with_name("aside"))
    files = {path for path in moved_store.rglob("*") if path.is_file()}
    store.root.mkdir(exist_ok=True)  # as a mount point is without its volume
    space.patch("mergepolicies/brain", {"spec": {"historyLimit": 4}})
    _, reason, message = space.until(
        lambda: (ready := get_condition(space, "mergepolicies/brain", "Ready"))[0] == "False" and ready,
        why=operator.tail,
    )
    assert reason == "StoreMissing"
    assert "mount the store's volume again" in message
    written = set(store.root.iterdir())  # by a round that had begun before
    (north, _) = (data_vector["metadata"]["name"] for data_vector in space.items("datavectors"))
    space.patch(f"datavectors/{north}", {"spec": {"consent": "Withdrawn"}})
    space.until(lambda: phases(space) == {version: "Revoked"}, why=operator.tail)
    assert not condition(space.get(f"datavectors/{north}"), "Erased")
    assert set(store.root.iterdir()) == written
    assert {path for path in moved_store.rglob("*") if path.is_file()} == files
    shutil.rmtree(store.root)
    moved_store.rename(store.root)
    space.until(lambda: get_condition(space, f"datavectors/{north}", "Erased")[0] == "True", why=operator.tail)
    space.until(lambda: get_condition(space, "mergepolicies/brain", "Ready")[0] == "True", why=operator.tail)
    assert operator.log.read_text().count("is not there, or has lost its mark") <= 4


def test_missing_rbac_permission_is_reported_and_merge_resumes_once_granted(
    space, store, node, start_operator, arrive, small_base
):
    role = yaml.safe_load((ROLES / "operator.yaml").read_text())
    for rule in role["rules"]:
        if rule["resources"] == ["jobs"]:
            rule["verbs"] = ["get", "list", "watch"]
    operator = start_operator()
    space.apply(role)
    space.apply(policy_manifest())
    arrive(small_base, "north", "south")
    space.until(lambda: get_condition(space, "mergepolicies/brain", "Ready")[1] == "ApiForbidden", why=operator.tail)
    message = get_condition(space, "mergepolicies/brain", "Ready")[2]
    assert "jobs.batch" in message
    assert "give the service account the Role of charts/aggregator" in message
    space.apply(yaml.safe_load((ROLES / "operator.yaml").read_text()))
    space.until(lambda: in_phase(space, "Ready"), why=operator.tail)
