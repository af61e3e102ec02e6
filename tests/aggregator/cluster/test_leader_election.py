"""Leader election: only one operator manages a namespace at a time."""

import time

from aggregator.cluster.job_manifests import JobDefaults, merge_job
from aggregator.cluster.leader_election import EXPIRY_SECONDS
from aggregator.resources.policy import JobSettings
from tests.aggregator.samples import policy, vector, version
from tests.cluster.aggregation import RunningOperator, manifest, waiting_for

POD = merge_job(version(policy(), vector("north")), JobSettings(), JobDefaults("image", "store"))["spec"]["template"][
    "spec"
]


def test_standby_operator_takes_over_the_lease_and_exits_when_it_loses_it(
    space, store, start_operator, tmp_path, monkeypatch
):
    monkeypatch.setenv("HOSTNAME", "first")
    first = start_operator()
    space.apply(manifest(policy(base="small")))
    space.until(lambda: waiting_for(space), why=first.tail)
    monkeypatch.setenv("HOSTNAME", "second")
    kubeconfig = space.cluster.kubeconfig_of(space.name, "datavector-operator")
    second = RunningOperator(kubeconfig, space, store.root, tmp_path / "second.log")
    try:
        space.until(lambda: "another operator, first, manages the namespace" in second.tail(), why=second.tail)
        first.close()
        space.patch("mergepolicies/brain", {"spec": {"suspend": True}})
        space.until(lambda: waiting_for(space).startswith("suspended"), why=second.tail)
        space.patch("leases/datavector-operator", {"spec": {"holderIdentity": "third"}})
        space.until(lambda: not second.running, why=second.tail)
        assert "another operator, third" in second.tail()
    finally:
        second.close()


def test_lease_is_taken_over_before_expiry_once_holder_pod_is_deleted(space, start_operator, monkeypatch):
    pod = {"apiVersion": "v1", "kind": "Pod", "metadata": {"name": "first"}, "spec": POD}
    uid = space.create(pod)["metadata"]["uid"]
    lease = {"apiVersion": "coordination.k8s.io/v1", "kind": "Lease", "metadata": {"name": "datavector-operator"}}
    space.create({**lease, "spec": {"holderIdentity": f"first_{uid}"}})
    monkeypatch.setenv("HOSTNAME", "second")
    monkeypatch.setenv("POD_UID", "s2")
    second = start_operator()
    space.until(lambda: "another operator, first, manages the namespace" in second.tail(), why=second.tail)
    space.delete("pods/first", grace_seconds=0)
    started_at = time.monotonic()
    space.until(lambda: space.get("leases/datavector-operator")["spec"]["holderIdentity"] == "second_s2")
    assert time.monotonic() - started_at < EXPIRY_SECONDS
