"""The operator against a real API server: its own process and service account, real Jobs, whose Pods run here."""

from __future__ import annotations

import json
import shutil

from aggregator.cluster.registry import decode
from aggregator.resources.version import ModelVersion
from datavector.release.verify import verify_release
from tests.aggregator.images import simulate_visits
from tests.aggregator.samples import policy
from tests.charts.rendering import CHARTS, run_helm
from tests.cluster.aggregation import CLAIM, condition, in_phase, manifest, page, phases, record, waiting_for
from tests.cluster.control_plane import free_ports
from tests.cluster.kstatus import kstatus
from tests.serving import make_base


def test_from_arrivals_to_ready_and_after_a_withdrawal_to_what_never_had_the_hospital(
    space, store, start_operator, start_kubelet, arrive, small_base
):
    start_kubelet(volumes={CLAIM: store.root})
    metrics, liveness = free_ports(2)
    operator = start_operator(metrics_port=metrics, liveness_port=liveness)
    space.apply(manifest(policy(base="small", quiet=0, min_hospitals=3, together=1)))
    arrive(small_base, "north", "south")
    space.until(lambda: waiting_for(space) == "2 of 3 hospitals; waiting for one more", why=operator.tail)
    arrive(small_base, "west")
    first = space.until(lambda: in_phase(space, "Ready"), why=operator.tail)[0]
    space.until_condition(f"modelversions/{first}", "Ready", why=operator.tail)
    assert verify_release(store.release(first)).ok
    space.until(lambda: all(each["status"].get("mergedIn") == [first] for each in space.items("datavectors")))
    assert "Ready" in space.kubectl("describe", f"modelversions/{first}").partition("Events:")[2]
    space.until(lambda: 'objects{kind="ModelVersion",state="Ready"} 1.0' in page(metrics, "metrics"), why=operator.tail)
    assert float(json.loads(page(liveness, "healthz"))["secondsSinceReconciled"]) < 60
    arrive(small_base, "east")
    second = space.until(lambda: [name for name in in_phase(space, "Ready") if name != first], why=operator.tail)[0]
    (gone,) = (each for each in space.items("datavectors") if each["spec"]["hospital"] == "east")
    blob = store.blob("east", gone["spec"]["artifact"]["digest"])
    space.patch(f"datavectors/{gone['metadata']['name']}", {"spec": {"consent": "Withdrawn"}})
    space.until(lambda: phases(space)[second] == "Revoked" and not blob.exists(), why=operator.tail)
    space.until(lambda: waiting_for(space) == f"{first} is Ready", why=operator.tail)
    assert second not in store.versions()
    space.until_condition(f"datavectors/{gone['metadata']['name']}", "Erased", why=operator.tail)


def test_what_hospitals_that_come_by_leave_is_in_the_evaluation_and_makes_the_next_version(
    space, store, start_operator, start_kubelet, arrive, small_base, authority
):
    start_kubelet(volumes={CLAIM: store.root})
    operator = start_operator(signing__certificate=authority / "releases.crt", signing__key=authority / "releases.key")
    space.apply(manifest(policy(base="small", quiet=0)))
    arrive(small_base, "north", "south")
    (first,) = space.until(lambda: in_phase(space, "Ready"), why=operator.tail)
    simulate_visits(store, small_base, decode(ModelVersion, space.get(f"modelversions/{first}")), "north", "south")
    second = space.until(lambda: [name for name in in_phase(space, "Ready") if name != first], why=operator.tail)[0]
    made = space.get(f"modelversions/{second}")
    assert [each["hospital"] for each in made["spec"]["visits"]] == ["north", "south"]
    assert made["status"]["head"]["kind"] == "hospitals"
    reached = space.get(f"modelversions/{first}")["status"]["evaluation"]
    assert set(reached["hospitals"]) == {"north", "south"}
    assert verify_release(store.release(first), authority / "ca.crt").ok, "it is signed, and signed again"


def test_vectors_that_were_trained_from_a_version_make_the_next_generation(
    space, store, start_operator, start_kubelet, arrive, deliver, tmp_path
):
    base = make_base(tmp_path / "in part", name="part", trained=("head", "mix"))
    store.import_base(base.path)
    start_kubelet(volumes={CLAIM: store.root})
    operator = start_operator()
    space.apply(manifest(policy(base="part", quiet=0, together=1)))
    arrive(base, "north", "south")
    (first,) = space.until(lambda: in_phase(space, "Ready"), why=operator.tail)
    taught = deliver(store, base, "north", sequence=2)
    spec = taught.spec.model_copy(update={"start": first, "generation": 1})
    record(space, taught.model_copy(update={"spec": spec}))
    second = space.until(lambda: [name for name in in_phase(space, "Ready") if name != first], why=operator.tail)[0]
    made = space.get(f"modelversions/{second}")["spec"]
    assert (made["start"], made["generation"]) == (first, 1)
    assert sorted((each["hospital"], each["held"]) for each in made["inputs"]) == [
        ("north", False), ("north", True), ("south", True),
    ]  # fmt: skip
    told = f"{second} is Ready, generation 1, 1 of 2 hospitals have retrained (not yet: south)"
    space.until(lambda: waiting_for(space) == told, why=operator.tail)
    (gone,) = (each for each in space.items("datavectors") if each["spec"]["hospital"] == "south")
    space.patch(f"datavectors/{gone['metadata']['name']}", {"spec": {"consent": "Withdrawn"}})
    space.until(lambda: set(phases(space).values()) == {"Revoked"}, why=operator.tail)
    name = f"datavectors/{taught.name}"
    space.until_condition(name, "Erased", why=operator.tail)
    assert condition(space.get(name), "Ready")["reason"] == "StartRevoked"


def test_helm_waits_for_no_hospital_and_a_wrong_policy_is_failed_with_the_reason(helm, space, start_operator, tmp_path):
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
    for each in ("small", "later"):
        space.until_condition(f"mergepolicies/{each}", "Ready", why=operator.tail)
    assert [kstatus(each) for each in space.items("mergepolicies")] == ["Current", "Current"]
    assert condition(space.get("mergepolicies/small"), "ModelAvailable")["message"].startswith("0 of 2 hospitals")

    method = {"name": "sum", "parameters": {"scael": 2}}
    space.patch("mergepolicies/small", {"spec": {"method": method}})
    space.until(lambda: kstatus(space.get("mergepolicies/small")) == "Failed", why=operator.tail)
    assert "scael" in condition(space.get("mergepolicies/small"), "Stalled")["message"]
    (told,) = space.until(
        lambda: [each for each in space.items("events") if each["involvedObject"]["kind"] == "MergePolicy"]
    )
    assert (told["type"], told["reason"]) == ("Warning", "InvalidMethod")
    assert "scael" in told["message"]
