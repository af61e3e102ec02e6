"""Clients of the aggregator's inference servers notice no scaling, pin or outage, but a withdrawal at once."""

import json
import re
import time
from collections import Counter
from contextlib import ExitStack

import pytest

from datavector.pki.authority import issue_aggregator, server_names
from devcluster.images import AGGREGATOR
from devcluster.pages import blocks, not_printed, page, section
from devcluster.ports import free_port
from tests.e2e.conftest import terminal
from tests.e2e.pod_metrics import has_metrics_server, pod_metrics_api, report_cpu
from tests.e2e.space import Space
from tests.e2e.test_network_policies import CONNECT, GRPC, HTTP, UPLOADS
from tests.integration.conftest import draw_images
from tests.integration.processes import Consortium, policy_file

NAMESPACE = "outage"
NAMES = {
    "-n datavector": f"-n {NAMESPACE}",
    "--namespace datavector": f"--namespace {NAMESPACE}",
    ".datavector.svc": f".{NAMESPACE}.svc",
}
UPGRADE = (
    f"helm upgrade aggregator charts/aggregator --namespace {NAMESPACE} --wait --values aggregator.yaml "
    "--set serving.resources.requests.cpu=100m"  # several servers of the autoscaler's 500m would not fit on two cores
)
SERVERS = "deployments/aggregator-serving"
AGGREGATOR_PARTS = "deployments/aggregator-receiver", "deployments/aggregator-operator"
POLICY = {
    "baseModelRef": "dinov2-small",
    "trigger": {"minHospitals": 1, "quietPeriodSeconds": 0},
    "generations": {"most": 0},
}
CLIENT = """
import io, sys, time, urllib.request, PIL.Image
image = io.BytesIO()
PIL.Image.new("RGB", (42, 42)).save(image, "PNG")
headers = {"authorization": f"Bearer {sys.argv[1]}"}
request = urllib.request.Request("http://aggregator-serving:8000/api/v1/predict", image.getvalue(), headers)
while True:
    try:
        print(urllib.request.urlopen(request, timeout=300).status)
    except OSError as error:
        print(getattr(error, "code", error))
    time.sleep(0.25)
"""
# One gRPC channel and one HTTP session, neither of which retries a request.
LASTING_CLIENTS = """
import io, sys, time, numpy, PIL.Image, tritonclient.grpc as triton, urllib3
pixels, image = numpy.zeros((1, 42, 42, 3), "uint8"), io.BytesIO()
PIL.Image.fromarray(pixels[0]).save(image, "PNG")
tensor = triton.InferInput("images", pixels.shape, "UINT8").set_data_from_numpy(pixels)
headers = {"authorization": f"Bearer {sys.argv[1]}"}
channel = triton.InferenceServerClient("aggregator-serving:8001")
session = urllib3.HTTPConnectionPool("aggregator-serving", 8000, retries=False, timeout=300)
requests = {
    "grpc": lambda: channel.infer("trial", [tensor], headers=headers) and 200,
    "http": lambda: session.request("POST", "/api/v1/predict", body=image.getvalue(), headers=headers).status,
}
while True:
    for protocol, request in requests.items():
        try:
            print(protocol, request())
        except Exception as error:
            print(protocol, repr(str(error)))
    time.sleep(0.25)
"""
# Each request has a connection of its own, and so may reach any server.
VERSION_CLIENT = """
import io, json, sys, time, urllib.request, PIL.Image
image = io.BytesIO()
PIL.Image.new("RGB", (42, 42)).save(image, "PNG")
headers = {"authorization": f"Bearer {sys.argv[1]}"}
request = urllib.request.Request("http://aggregator-serving:8000/api/v1/predict", image.getvalue(), headers)
while True:
    try:
        print(json.load(urllib.request.urlopen(request, timeout=300))["model"]["version"])
    except OSError as error:
        print(error)
    time.sleep(0.25)
"""
SHORT_VALIDITY_DAYS = 2 / (24 * 60)  # two minutes, within which the receiver must load the certificate


@pytest.fixture(scope="module")
def shell(shell_environment, tmp_path_factory):
    shell = terminal(NAMESPACE, shell_environment, tmp_path_factory)
    yield shell
    shell.close()
    shell.type(f"kubectl delete namespace {NAMESPACE} --ignore-not-found --wait=false")


@pytest.fixture(scope="module")
def consortium(shell):
    """The guide's aggregator, whose server is ready before there is a policy, and the vector of south."""
    folder = shell.folder
    install = section(page("docs/run-on-kubernetes.md", NAMES | {"lesions": "trial"}), "Install the aggregator")
    assert not_printed(install, "\n".join(shell.follow(install).values())) == []
    draw_images(folder / "reference", seed=9)
    draw_images(folder / "south", seed=0, images=25)
    shell.save("policy.yaml", policy_file(POLICY))
    for command in (
        "datavector certs issue --hospital south",
        "datavector base create --images reference --size 42 --output base",
        f"tar -cf - base | kubectl -n {NAMESPACE} exec -i deployment/aggregator-receiver -- datavector base import -",
        f"kubectl -n {NAMESPACE} apply -f policy.yaml",
        f"kubectl -n {NAMESPACE} wait mergepolicy/trial --for=condition=Ready --timeout=10m",
    ):
        shell.type(command)
    with ExitStack() as running:
        consortium = Consortium(folder / "outside", folder / "certs", folder / "base", folder, {"epochs": 4}, running)
        consortium.agent("south", forward_receiver(shell), "--once", evaluation={"enabled": False}).succeed()
        yield consortium


def read_token(shell):
    return (shell.folder / "token").read_text().strip()


def forward_receiver(shell):
    port = free_port()
    shell.type(f"kubectl -n {NAMESPACE} port-forward service/aggregator-receiver {port}:8443 &")
    return f"127.0.0.1:{port}"


class Installation(Space):
    """The namespace of the aggregator and its inference servers."""

    def pods(self, part):
        items = self.get("pods", f"--selector=app.kubernetes.io/name=datavector-{part}")["items"]
        return {pod["metadata"]["name"]: pod for pod in items}

    def servers(self):
        return set(self.pods("serving"))

    def wait_for_servers(self, count):
        self.wait(SERVERS, f"jsonpath={{.spec.replicas}}={count}")
        self.kubectl("rollout", "status", SERVERS)
        self.until(lambda: len(self.servers()) == count)

    def wait_for_log(self, text):
        self.until(lambda: all(text in self.kubectl("logs", name, check=False) for name in self.servers()))

    def metrics(self, server):
        script = "import urllib.request as r; print(r.urlopen('http://127.0.0.1:9090/metrics').read().decode())"
        return self.kubectl("exec", server, "--", "python", "-ISc", script)

    def routes_answered_by(self, servers):
        pattern = r'(?m)^datavector_serving_results_total\{.*route="(\w+)".* [1-9]\S*$'
        return {route for server in servers for route in re.findall(pattern, self.metrics(server))}

    def last_confirmation(self, server):
        return float(re.search(r"(?m)^datavector_serving_confirmed_timestamp.* (\S+)$", self.metrics(server))[1])

    def restarts(self):
        return sum(pod["status"]["containerStatuses"][0]["restartCount"] for pod in self.pods("serving").values())


@pytest.fixture(scope="module")
def space(cluster, consortium):
    """The installation, once its one server has the model."""
    space = Installation(cluster, NAMESPACE)
    space.wait("mergepolicies/trial", "condition=ModelAvailable")
    space.wait_for_log(" is served")
    space.wait_for_servers(1)
    return space


@pytest.mark.timeout(3600)
def test_lasting_clients_lose_no_request_to_a_scale_up_an_eviction_a_lapsed_certificate_and_a_rollback(
    cluster, shell, space
):
    if has_metrics_server(cluster):
        pytest.skip("this test reports the servers' load itself, so it needs a cluster without a metrics server")

    def statuses():
        return Counter(space.kubectl("logs", "lasting-clients").splitlines())

    def end_step(name):
        """Let each client send 20 more requests, and check that all so far have succeeded."""
        start = statuses().total()
        space.until(lambda: statuses().total() >= start + 40)
        print(f"after {name}: {dict(statuses())}")
        assert set(statuses()) == {"grpc 200", "http 200"}
        assert space.restarts() == 0

    (first_server,) = space.servers()
    space.run_pod("lasting-clients", AGGREGATOR.tag, ["python", "-c", LASTING_CLIENTS, read_token(shell)])
    end_step("the start")

    # The receiver ends connections sooner, so that the servers meet its certificate without waiting ten minutes.
    shell.type(f"{UPGRADE} --set serving.autoscaling.enabled=true,limits.maxConnectionAgeSeconds=10")
    assert space.servers() == {first_server}
    with pod_metrics_api(cluster):
        report_cpu(space, space.pods("serving")[first_server], "220m")  # three servers' work, at 80% of 100m each
        space.wait_for_servers(3)
    scaled_at = time.monotonic()
    space.until(lambda: space.routes_answered_by(space.servers() - {first_server}) == {"http", "v2_grpc"})
    print(f"each client had 20 answers of a new server after {time.monotonic() - scaled_at:.0f} s")
    end_step("the scale-up")

    if not cluster.is_local:  # whose node enforces no network policies
        assert_only_allowed_paths_are_open(space, first_server)

    for server in space.servers():  # all in turn, so that each client loses the one that it is connected to
        eviction = {"apiVersion": "policy/v1", "kind": "Eviction", "metadata": {"name": server}}
        space.wait("poddisruptionbudgets/aggregator-serving", "jsonpath={.status.disruptionsAllowed}=1")
        space.kubectl("create", f"--raw=/api/v1/namespaces/{NAMESPACE}/pods/{server}/eviction", "-f-", input=eviction)
    space.wait_for_servers(3)
    end_step("the evictions")

    give_receiver_certificate(shell, space, days=SHORT_VALIDITY_DAYS)
    space.wait_for_log("expired on")
    end_step("the lapse of the receiver's certificate")
    renewed_at = time.time()
    give_receiver_certificate(shell, space, days=30)
    space.until(lambda: all(space.last_confirmation(server) > renewed_at for server in space.servers()))
    end_step("its renewal")

    shell.type(f"helm rollback aggregator --namespace {NAMESPACE} --wait")
    space.wait_for_servers(1)
    end_step("the rollback")
    space.delete("pods/lasting-clients")


def give_receiver_certificate(shell, space, *, days):
    folder = shell.folder / "certs"
    issue_aggregator(folder, server_names=server_names(folder / "aggregator.crt"), days=days)
    shell.type(f"datavector certs secret --server --namespace {NAMESPACE} | kubectl apply -f -")
    # Any change to a Pod makes the kubelet refresh its Secrets at once.
    space.kubectl("annotate", "pods", *space.pods("receiver"), f"validity-days={days}", "--overwrite")


def assert_only_allowed_paths_are_open(space, server):
    """Probe the real Pods, on every port that any of them listens on."""
    pods = {part: next(iter(space.pods(part).values())) for part in ("receiver", "operator")}
    pods["server"] = next(pod for name, pod in space.pods("serving").items() if name != server)
    addresses = json.dumps({name: pod["status"]["podIP"] for name, pod in pods.items()})

    def open_paths(source):
        return json.loads(space.kubectl("exec", source, "--", "python", "-c", CONNECT, addresses))

    assert open_paths(server) == [["receiver", UPLOADS]]
    assert open_paths("lasting-clients") == [["receiver", UPLOADS], ["server", HTTP], ["server", GRPC]]


@pytest.mark.timeout(3600)
def test_one_patch_pins_an_older_version_and_one_undoes_it_without_a_failed_request(shell, consortium, space):
    def served():
        return space.get("mergepolicies/trial")["status"].get("servedVersion")

    def answers():
        return space.kubectl("logs", "version-client").splitlines()

    def loaded(server):
        return re.findall(r"(trial-\w+) is served", space.kubectl("logs", server))[-1:]

    def wait_for_answers_of(version):
        """Wait until each server has loaded a version, and check that it gives the next 20 answers."""
        space.until(lambda: all(loaded(server) == [version] for server in space.servers()))
        start = len(answers()) + 1  # one request may be running
        space.until(lambda: len(answers()) >= start + 20)
        assert set(answers()[start:]) == {version}

    def patch(version):
        spec = json.dumps({"spec": {"pinnedVersion": version}})
        shell.type(f"kubectl -n {NAMESPACE} patch dvpolicy trial --type=merge -p '{spec}'")

    first = served()
    draw_images(shell.folder / "more", seed=1, images=5)
    for path in (shell.folder / "more").glob("*/*.png"):
        path.rename(shell.folder / "south" / path.parent.name / f"more-{path.name}")
    consortium.agent("south", forward_receiver(shell), "--once", evaluation={"enabled": False}).succeed()
    space.until(lambda: served() != first)
    second = served()
    shell.type(f"{UPGRADE} --set serving.replicas=2")
    space.wait_for_servers(2)
    space.run_pod("version-client", AGGREGATOR.tag, ["python", "-c", VERSION_CLIENT, read_token(shell)])
    space.run_pod("pin-clients", AGGREGATOR.tag, ["python", "-c", LASTING_CLIENTS, read_token(shell)])
    space.until(lambda: "http" in space.kubectl("logs", "pin-clients"))
    wait_for_answers_of(second)

    for pin, expected in ((first, first), (None, second)):
        patch(pin)
        wait_for_answers_of(expected)
        assert served() == expected

    statuses = Counter(space.kubectl("logs", "pin-clients").splitlines())
    print(f"answers by version: {dict(Counter(answers()))}; of the lasting clients: {dict(statuses)}")
    assert set(answers()) == {first, second}
    assert set(statuses) == {"grpc 200", "http 200"}
    assert space.restarts() == 0
    space.delete("pods/version-client")
    space.delete("pods/pin-clients")


@pytest.mark.timeout(3600)
def test_requests_succeed_through_an_outage_with_a_rollout_and_a_scale_up_until_a_withdrawal(shell, consortium, space):
    def statuses():
        return space.kubectl("logs", "client").splitlines()

    def next_statuses():
        start = len(statuses()) + 1  # one request may be running
        space.until(lambda: len(statuses()) >= start + 20)
        return set(statuses()[start:])

    def waiting_servers():
        events = (event for event in space.items("events") if "receiver has not answered" in event["message"])
        return {event["involvedObject"]["name"] for event in events} & space.servers()

    space.run_pod("client", AGGREGATOR.tag, ["python", "-c", CLIENT, read_token(shell)])
    shell.type(f"{UPGRADE} --set serving.policy=")  # the way back, from which existing installations start
    space.wait_for_servers(1)
    manual = section(page("docs/operate-the-aggregator.md", NAMES | {"brain-mri": "trial"}), "Serving on any node")
    shell.follow(manual)
    shell.save("serving.yaml", dict(blocks(manual))["yaml"])
    shell.type(f"{UPGRADE} --values serving.yaml")
    space.wait_for_servers(2)
    with_model = space.servers()

    space.kubectl("scale", *AGGREGATOR_PARTS, "--replicas=0")
    space.until(lambda: not (space.pods("receiver") or space.pods("operator")))
    before_outage = len(statuses())
    space.kubectl("scale", SERVERS, "--replicas=3")
    space.kubectl("rollout", "restart", SERVERS)
    space.until(lambda: len(waiting_servers() - with_model) == 2)
    assert next_statuses() == {"200"}
    assert with_model < space.servers()
    assert space.get(SERVERS)["status"]["readyReplicas"] == 2
    print(f"requests during the outage: {Counter(statuses()[before_outage:])}")

    space.kubectl("scale", *AGGREGATOR_PARTS, "--replicas=1")
    space.wait_for_servers(3)
    assert with_model.isdisjoint(space.servers())
    assert set(statuses()) == {"200"}
    print(f"all requests: {Counter(statuses())}")

    consortium.config("south", forward_receiver(shell))
    consortium.run("south", "withdraw", "--yes").succeed()
    withdrawn_at = time.monotonic()
    space.wait_for_log("is no longer served")
    print(f"all servers ended the model within {time.monotonic() - withdrawn_at:.1f} s")
    assert next_statuses() == {"503"}
