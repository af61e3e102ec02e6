"""The aggregator's inference servers with `serving.policy`: their manifests, and their Pods as plain processes."""

import os
import re
import shutil
import subprocess
import sys
import time
from urllib.error import HTTPError
from urllib.request import urlopen

import pytest

from aggregator.store.files import RESTORED_MARKER, UNCONFIRMED_FOLDER
from datavector.apps.serving.server import GRACE_SECONDS, MAX_CONNECTION_AGE_SECONDS
from datavector.pki.authority import issue
from datavector.pki.certificate import READER as READER_ROLE
from datavector.pki.certificate import expiry_timestamp
from devcluster.ports import free_port
from tests.charts.rendering import AGGREGATORS, HelmFailed, environment, find, pod_of, render
from tests.integration.conftest import consortium, empty_consortium, new_consortium, trained_consortium
from tests.integration.processes import Process, serving, until

__all__ = ["consortium", "empty_consortium", "new_consortium", "trained_consortium"]

VALUES = AGGREGATORS["serving on any node"]
READER = "north-reader"


def pod(objects, part):
    return pod_of(find(objects, "Deployment", f"north-{part}"))


def test_servers_mount_no_claim_and_only_their_own_certificate_which_cert_manager_issues(helm):
    objects = render(helm, "aggregator", VALUES | AGGREGATORS["cert-manager"])
    certificate = find(objects, "Certificate", READER)["spec"]
    assert certificate["uris"] == [f"spiffe://example.org/reader/{READER}"]
    assert certificate["usages"] == ["digital signature", "client auth"]
    volumes = pod(objects, "serving")["spec"]["volumes"]
    assert [volume["secret"]["secretName"] for volume in volumes if "secret" in volume] == [certificate["secretName"]]
    assert not any("persistentVolumeClaim" in volume for volume in volumes)


def test_network_policies_connect_servers_and_receiver_despite_exchange_from(helm):
    objects = render(helm, "aggregator", VALUES)
    servers, receiver = (find(objects, "NetworkPolicy", f"north-{part}")["spec"] for part in ("serving", "receiver"))
    dns, egress = servers["egress"]
    assert {port["port"] for port in dns["ports"]} == {53, 5353}
    assert egress == {"ports": receiver["ingress"][0]["ports"], "to": [{"podSelector": receiver["podSelector"]}]}
    assert {"podSelector": servers["podSelector"]} in receiver["ingress"][0]["from"]


def test_autoscaler_owns_the_number_of_replicas(helm):
    objects = render(helm, "aggregator", VALUES)
    autoscaler = find(objects, "HorizontalPodAutoscaler")["spec"]
    assert (autoscaler["minReplicas"], autoscaler["maxReplicas"]) == (2, 20)
    assert "replicas" not in find(objects, "Deployment", autoscaler["scaleTargetRef"]["name"])["spec"]


@pytest.mark.parametrize(
    ("resources", "without_autoscaling", "with_autoscaling"),
    [
        ({}, "100m", "500m"),
        ({"requests": {"memory": "1Gi"}}, "100m", "500m"),
        ({"requests": {"cpu": "100m"}}, "100m", "100m"),
        ({"requests": {"cpu": 4}}, 4, 4),
        ({"limits": {"cpu": "300m"}}, "100m", "300m"),
        ({"limits": {"cpu": 0.3}}, "100m", 0.3),
        ({"limits": {"cpu": 2}}, "100m", "500m"),
        ({"requests": None}, None, "500m"),
        ({"requests": None, "limits": {"cpu": 2}}, None, None),  # Kubernetes then requests the limit
    ],
)
def test_autoscaler_aims_at_80_percent_of_the_cpu_request(helm, resources, without_autoscaling, with_autoscaling):
    for enabled, expected in ((False, without_autoscaling), (True, with_autoscaling)):
        values = {"serving": VALUES["serving"] | {"resources": resources, "autoscaling": {"enabled": enabled}}}
        objects = render(helm, "aggregator", values)
        (container,) = pod(objects, "serving")["spec"]["containers"]
        assert container["resources"].get("requests", {}).get("cpu") == expected
    (metric,) = find(objects, "HorizontalPodAutoscaler")["spec"]["metrics"]
    assert metric["resource"] == {"name": "cpu", "target": {"type": "Utilization", "averageUtilization": 80}}


@pytest.mark.parametrize("name", ["serving", "serving on any node"])
def test_stopping_server_waits_until_its_clients_have_reconnected(helm, name):
    spec = pod(render(helm, "aggregator", AGGREGATORS[name]), "serving")["spec"]
    before_sigterm = spec["containers"][0]["lifecycle"]["preStop"]["sleep"]["seconds"]
    assert before_sigterm >= 5 + 1.1 * MAX_CONNECTION_AGE_SECONDS  # gRPC varies the age by a tenth
    assert spec["terminationGracePeriodSeconds"] > before_sigterm + 2 * GRACE_SECONDS


def test_preferred_anti_affinity_adds_to_the_spread_over_zones(helm):
    preferred = "preferredDuringSchedulingIgnoredDuringExecution"
    term = {"weight": 1, "podAffinityTerm": {"topologyKey": "rack"}}
    values = {"serving": VALUES["serving"] | {"affinity": {"podAntiAffinity": {preferred: [term]}}}}
    terms = pod(render(helm, "aggregator", values), "serving")["spec"]["affinity"]["podAntiAffinity"][preferred]
    assert [term["podAffinityTerm"]["topologyKey"] for term in terms] == ["topology.kubernetes.io/zone", "rack"]


def test_required_pod_affinity_is_refused_only_for_servers_that_mount_the_store(helm):
    affinity = {"requiredDuringSchedulingIgnoredDuringExecution": [{"topologyKey": "rack"}]}
    values = {"serving": {"enabled": True, "open": True, "affinity": {"podAffinity": affinity}}}
    objects = render(helm, "aggregator", values, "--set=serving.policy=trial")
    assert pod(objects, "serving")["spec"]["affinity"]["podAffinity"] == affinity
    with pytest.raises(HelmFailed, match="beside the volume"):
        render(helm, "aggregator", values)


def test_service_accounts_get_only_their_own_annotations(helm):
    objects = render(helm, "aggregator", VALUES)
    accounts = [manifest["metadata"] for manifest in objects if manifest["kind"] == "ServiceAccount"]
    assert {account["name"]: account["annotations"] for account in accounts if "annotations" in account} == {
        "north-operator": {"example.org/role": "a", "datavector.dev/store": "north-store"},
        "north-backup": {"example.org/role": "b"},
    }


def test_no_alert_expects_the_models_of_other_policies(helm):
    rules = find(render(helm, "aggregator", VALUES | {"prometheusRule": {"enabled": True}}), "PrometheusRule")["spec"]
    narrowed = [
        rule["alert"] for group in rules["groups"] for rule in group["rules"] if 'policy="trial"' in rule["expr"]
    ]
    assert narrowed == ["DataVectorModelNotLoaded"]


@pytest.mark.parametrize(
    ("assignment", "reason"),
    [
        ("serving.web=true,serving.token=token", "serving.web reads"),
        ("signing.unsigned=true", "needs signed releases"),
        ("serving.policy=", "set serving.policy"),
        ("serving.policy=Brain_MRI", "/serving/policy"),
        ("serving.replicas=0", "autoscaler's minimum"),
        ("serving.replicas=21", "autoscaler's minimum"),
    ],
)
def test_values_that_cannot_work_are_refused(helm, assignment, reason):
    with pytest.raises(HelmFailed, match=reason):
        render(helm, "aggregator", VALUES, f"--set={assignment}")


class Replica:
    """A server with the chart's arguments, settings and readiness probe. Its mounts are folders."""

    def __init__(self, objects, consortium, receiver, **variables):
        self._ports = {port: free_port() for port in ("8000", "8001", "9090")}
        self._folder = consortium.folder / f"replica-{self._ports['8000']}"
        self._image = (consortium.data / "north/nevus/00.png").read_bytes()
        (self._container,) = pod(objects, "serving")["spec"]["containers"]
        for mount in ("config", "tls"):
            (self._folder / mount).mkdir(parents=True)
        for key, file in {"tls.crt": f"{READER}.crt", "tls.key": f"{READER}.key", "ca.crt": "ca.crt"}.items():
            shutil.copy(consortium.certificates / file, self._folder / "tls" / key)
        for name, text in find(objects, "ConfigMap", "north-serving")["data"].items():
            (self._folder / "config" / name).write_text(self._localise(text))
        variables = environment(pod(objects, "serving")) | {"DATAVECTOR_AGENT_AGGREGATOR": receiver} | variables
        self.process = Process([*map(self._localise, self._container["args"])], self._folder / "log", **variables)
        consortium.running.callback(self.process.clear)

    def _localise(self, text):
        text = re.sub("|".join(self._ports), lambda port: str(self._ports[port[0]]), text)
        return re.sub(r"(?<!\w)/(release|config|tls)\b", rf"{self._folder}/\1", text).replace("0.0.0.0", "127.0.0.1")

    def is_ready(self):
        self.process.wait_for("listening on http")
        _, *arguments = map(self._localise, self._container["readinessProbe"]["exec"]["command"])
        return subprocess.run([sys.executable, *arguments], capture_output=True).returncode == 0

    def wait_until_ready(self):
        until(self.is_ready, "readiness", process=self.process, interval=0.5)

    def predict(self):
        """Return the HTTP status of a prediction."""
        try:
            with urlopen(f"http://127.0.0.1:{self._ports['8000']}/api/v1/predict/trial", self._image) as response:
                return response.status
        except HTTPError as error:
            with error:
                return error.code

    def metric(self, name):
        with urlopen(f"http://127.0.0.1:{self._ports['9090']}/metrics") as response:
            return float(re.search(rf"^datavector_{name} (.+)", response.read().decode(), re.MULTILINE)[1])


@pytest.fixture
def objects(helm, consortium):
    issue(consortium.certificates, READER_ROLE, READER, days=5)
    return render(helm, "aggregator", VALUES)


def start_receiver(objects, consortium, address, **settings):
    variables = {name: value for name, value in environment(pod(objects, "receiver")).items() if "READER" in name}
    flags = serving(consortium.certificates, store=consortium.folder / "aggregator/store", listen=address, **settings)
    receiver = Process(["receiver", *flags], consortium.folder / "receiver.log", **variables)
    consortium.running.callback(receiver.clear)
    receiver.wait_for("listening on")
    return receiver


def test_server_is_not_ready_during_an_outage_or_a_restore_or_for_a_mistyped_policy(objects, consortium):
    address = f"127.0.0.1:{free_port()}"
    replica = Replica(objects, consortium, address)
    replica.process.wait_for("is not reachable")
    assert not replica.is_ready()

    store = consortium.folder / "aggregator/store"
    (store / RESTORED_MARKER).touch()
    start_receiver(objects, consortium, address)
    replica.process.wait_for("no release is offered")
    replica.process.wait_for("polling succeeds again")
    assert not replica.is_ready()

    for mark in (store / UNCONFIRMED_FOLDER).iterdir():
        mark.unlink()
    mistyped = Replica(objects, consortium, address, DATAVECTOR_AGENT_POLICY="trail")
    replica.wait_until_ready()
    assert (replica.predict(), replica.metric("serving_ready")) == (200, 1)
    expiry = expiry_timestamp(consortium.certificates / f"{READER}.crt")
    assert replica.metric("certificate_expiry_timestamp_seconds") == expiry
    mistyped.process.wait_for("name one of trial")
    assert not mistyped.is_ready()


def test_replicas_outlast_the_receiver_and_all_hear_of_a_withdrawal(objects, consortium):
    """With ALL_REPLICAS=1, as many as the autoscaler may start. A hospital's limits would not do for two."""
    count = find(objects, "HorizontalPodAutoscaler")["spec"]["maxReplicas"] if os.environ.get("ALL_REPLICAS") else 2
    limits = {"limits.calls_per_minute": 10, "limits.calls_per_hospital": 1}
    address = f"127.0.0.1:{free_port()}"
    receiver = start_receiver(objects, consortium, address, **limits)
    replicas = [Replica(objects, consortium, address) for _ in range(count)]
    for replica in replicas:
        replica.wait_until_ready()
    assert not re.search("TryAgain|QuotaExceeded", receiver.output)

    receiver.kill()
    for replica in replicas:
        replica.process.wait_for("is not reachable")
        assert (replica.is_ready(), replica.predict()) == (True, 200)

    start_receiver(objects, consortium, address, **limits)
    consortium.config("north", address)
    consortium.run("north", "withdraw", "--yes").succeed()
    withdrawn_at = time.monotonic()
    for replica in replicas:
        replica.process.wait_for("is no longer served")
    print(f"{count} replicas ended the model within {time.monotonic() - withdrawn_at:.1f} s")
    for replica in replicas:
        replica.wait_until_ready()
        assert (replica.predict(), replica.metric("serving_ready")) == (503, 0)
