"""The operator as a process with its service account, against a real API server. Job Pods run locally."""

import json
import shutil

from aggregator.resources.version import ModelVersion
from aggregator.store.migrations import decode
from datavector.release.verify import verify_release
from devcluster.ports import free_port
from tests.aggregator.cluster.policies import hasty_policy
from tests.aggregator.images import simulate_evaluations
from tests.aggregator.samples import policy
from tests.charts.rendering import CHARTS, run_helm
from tests.cluster.aggregation import CLAIM, condition, in_phase, manifest, page, phases, record, waiting_for
from tests.cluster.kstatus import kstatus
from tests.peers.serving import make_base


def test_uploads_become_ready_version_and_withdrawal_falls_back_to_earlier_version(
    space, store, start_operator, start_kubelet, arrive, small_base
):
    start_kubelet(volumes={CLAIM: store.root})
    metrics, liveness = free_port(), free_port()
    operator = start_operator(metrics_port=metrics, liveness_port=liveness)
    space.apply(manifest(hasty_policy(base="small", min_hospitals=3, together=1)))
    arrive(small_base, "north", "south")
    space.until(
        lambda: waiting_for(space) == "Collecting: 2 of 3 have uploaded; waiting for 1 more hospital to join",
        why=operator.tail,
    )
    assert " Collecting " in space.kubectl("get", "mergepolicies")
    arrive(small_base, "west")
    first = space.until(lambda: in_phase(space, "Ready"), why=operator.tail)[0]
    space.until_condition(f"modelversions/{first}", "Ready", why=operator.tail)
    space.until(lambda: verify_release(store.release(first)).ok)  # its pages are rewritten when the update ends
    space.until(
        lambda: all(data_vector["status"].get("mergedIn") == [first] for data_vector in space.items("datavectors"))
    )
    space.until(lambda: "Ready" in space.kubectl("describe", f"modelversions/{first}").partition("Events:")[2])
    space.until(lambda: space.get("mergepolicies/brain")["status"]["update"].get("outcome") == "Served")
    space.until(  # an event follows the status that it announces
        lambda: (
            {event["reason"] for event in space.items("events") if event["type"] == "Normal"}
            >= {"UpdateStarted", "UpdateStep", "UpdateEnded"}
        ),
        why=operator.tail,
    )
    space.until(lambda: 'objects{kind="ModelVersion",state="Ready"} 1.0' in page(metrics, "metrics"), why=operator.tail)
    assert float(json.loads(page(liveness, "healthz"))["secondsSinceReconciled"]) < 60
    arrive(small_base, "east")
    second = space.until(lambda: [name for name in in_phase(space, "Ready") if name != first], why=operator.tail)[0]
    (east,) = (data_vector for data_vector in space.items("datavectors") if data_vector["spec"]["hospital"] == "east")
    blob = store.blob("east", east["spec"]["artifact"]["digest"])
    space.patch(f"datavectors/{east['metadata']['name']}", {"spec": {"consent": "Withdrawn"}})
    space.until(lambda: phases(space)[second] == "Revoked" and not blob.exists(), why=operator.tail)
    space.until(lambda: waiting_for(space) == f"{first} is served", why=operator.tail)
    assert second not in store.versions()
    space.until_condition(f"datavectors/{east['metadata']['name']}", "Erased", why=operator.tail)


def test_evaluations_are_recorded_and_the_release_is_signed_again(
    space, store, start_operator, start_kubelet, arrive, small_base, authority
):
    start_kubelet(volumes={CLAIM: store.root})
    operator = start_operator(signing__certificate=authority / "releases.crt", signing__key=authority / "releases.key")
    space.apply(manifest(hasty_policy(base="small")))
    arrive(small_base, "north", "south")
    (first,) = space.until(lambda: in_phase(space, "Ready"), why=operator.tail)
    simulate_evaluations(store, small_base, decode(ModelVersion, space.get(f"modelversions/{first}")), "north", "south")
    evaluated = {"north", "south"}
    path = f"modelversions/{first}"
    space.until(lambda: set(space.get(path)["status"]["evaluation"]["hospitals"]) == evaluated, why=operator.tail)
    space.until(lambda: space.get(path)["status"]["interim"] is False, why=operator.tail)
    space.until(lambda: verify_release(store.release(first), authority / "ca.crt").ok, why=operator.tail)

    north = f"datavectors/{space.items('datavectors')[0]['metadata']['name']}"
    space.patch(north, {"spec": {"consent": "Withdrawn"}})
    space.until_condition(north, "Erased", why=operator.tail)
    space.until(lambda: set(space.get(path)["status"]["evaluation"]["hospitals"]) == {"south"}, why=operator.tail)


def test_retrained_vector_builds_next_generation_and_is_erased_when_its_start_is_revoked(
    space, store, start_operator, start_kubelet, arrive, deliver, tmp_path
):
    base = make_base(tmp_path / "in part", name="part", trained=("head", "mix"))
    store.import_base(base.path)
    start_kubelet(volumes={CLAIM: store.root})
    operator = start_operator()
    space.apply(manifest(policy(base="part", quiet=0, generations=1)))
    arrive(base, "north", "south")
    (first,) = space.until(lambda: in_phase(space, "Ready"), why=operator.tail)
    for hospital in ("south", "north"):
        expected = f"Retraining: {int(hospital == 'north')} of 2 have retrained; waiting for north"
        space.until(lambda expected=expected: waiting_for(space).startswith(expected), why=operator.tail)
        retrained = deliver(store, base, hospital, sequence=2)
        spec = retrained.spec.model_copy(update={"start": first, "generation": 1})
        record(space, retrained.model_copy(update={"spec": spec}))
    second = space.until(lambda: [name for name in in_phase(space, "Ready") if name != first], why=operator.tail)[0]
    second_spec = space.get(f"modelversions/{second}")["spec"]
    assert (second_spec["start"], second_spec["generation"]) == (first, 1)
    assert sorted((entry["hospital"], entry["held"]) for entry in second_spec["inputs"]) == [
        ("north", False), ("north", True), ("south", False), ("south", True),
    ]  # fmt: skip
    space.until(lambda: waiting_for(space).startswith("Evaluating: 0 of 2 have evaluated"), why=operator.tail)
    south = next(
        data_vector
        for data_vector in space.items("datavectors")
        if data_vector["spec"]["hospital"] == "south" and "start" not in data_vector["spec"]
    )
    space.patch(f"datavectors/{south['metadata']['name']}", {"spec": {"consent": "Withdrawn"}})
    space.until(lambda: set(phases(space).values()) == {"Revoked"}, why=operator.tail)
    name = f"datavectors/{retrained.name}"
    space.until_condition(name, "Erased", why=operator.tail)
    assert condition(space.get(name), "Ready")["reason"] == "StartRevoked"


def test_helm_wait_succeeds_without_hospitals_and_invalid_policy_reports_failure(helm, space, start_operator, tmp_path):
    operator = start_operator()
    chart = tmp_path / "chart"
    (chart / "templates").mkdir(parents=True)
    (chart / "Chart.yaml").write_text(json.dumps({"apiVersion": "v2", "name": "policies", "version": "0.1.0"}))
    shutil.copy(CHARTS / "aggregator" / "templates" / "models.yaml", chart / "templates")
    run_helm(
        helm, "install", "site", str(chart), "--wait", "--timeout=15m", f"--namespace={space.name}",
        values={"policies": {"small": {"baseModelRef": "small"}, "later": {"baseModelRef": "not-imported-yet"}}},
        kubeconfig=space.cluster.kubeconfig,
    )  # fmt: skip
    for name in ("small", "later"):
        space.until_condition(f"mergepolicies/{name}", "Ready", why=operator.tail)
    assert [kstatus(merge_policy) for merge_policy in space.items("mergepolicies")] == ["Current", "Current"]
    assert condition(space.get("mergepolicies/small"), "ModelAvailable")["message"].endswith("waiting for 2 hospitals")

    method = {"name": "sum", "parameters": {"scael": 2}}
    space.patch("mergepolicies/small", {"spec": {"method": method}})
    space.until(lambda: kstatus(space.get("mergepolicies/small")) == "Failed", why=operator.tail)
    assert "scael" in condition(space.get("mergepolicies/small"), "Stalled")["message"]
    (warning,) = space.until(
        lambda: [event for event in space.items("events") if event["involvedObject"]["kind"] == "MergePolicy"]
    )
    assert (warning["type"], warning["reason"]) == ("Warning", "InvalidMethod")
    assert "scael" in warning["message"]
