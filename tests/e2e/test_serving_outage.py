"""A client of the aggregator's inference servers notices no outage of the aggregator, but a withdrawal at once."""

import time
from collections import Counter
from contextlib import ExitStack

import pytest

from devcluster.images import AGGREGATOR
from devcluster.pages import blocks, not_printed, page, section
from devcluster.ports import free_port
from tests.e2e.conftest import terminal
from tests.e2e.space import Space
from tests.integration.conftest import draw_images
from tests.integration.processes import Consortium, policy_file

NAMESPACE = "outage"
NAMES = {
    "-n datavector": f"-n {NAMESPACE}",
    "--namespace datavector": f"--namespace {NAMESPACE}",
    ".datavector.svc": f".{NAMESPACE}.svc",
}
UPGRADE = f"helm upgrade aggregator charts/aggregator --namespace {NAMESPACE} --wait --values aggregator.yaml"
SERVERS = "deployments/aggregator-serving"
AGGREGATOR_PARTS = "deployments/aggregator-receiver", "deployments/aggregator-operator"
POLICY = {"baseModelRef": "dinov2-small", "trigger": {"minHospitals": 1, "quietPeriodSeconds": 0}}
CLIENT = """
import io, time, urllib.request, PIL.Image
image = io.BytesIO()
PIL.Image.new("RGB", (42, 42)).save(image, "PNG")
while True:
    try:
        print(urllib.request.urlopen("http://aggregator-serving:8000/api/v1/predict", image.getvalue(), 300).status)
    except OSError as error:
        print(getattr(error, "code", error))
    time.sleep(0.25)
"""


@pytest.fixture
def shell(shell_environment, tmp_path_factory):
    shell = terminal(NAMESPACE, shell_environment, tmp_path_factory)
    yield shell
    shell.close()
    shell.type(f"kubectl delete namespace {NAMESPACE} --ignore-not-found --wait=false")


@pytest.fixture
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
        "datavector base create --images reference --size 42 --epochs 1 --blocks 2 --output base",
        f"tar -cf - base | kubectl -n {NAMESPACE} exec -i deployment/aggregator-receiver -- datavector base import -",
        f"kubectl -n {NAMESPACE} apply -f policy.yaml",
        f"kubectl -n {NAMESPACE} wait mergepolicy/trial --for=condition=Ready --timeout=10m",
    ):
        shell.type(command)
    with ExitStack() as running:
        consortium = Consortium(folder / "outside", folder / "certs", folder / "base", folder, {"epochs": 4}, running)
        consortium.agent("south", forward_receiver(shell), "--once", visits={"enabled": False}).succeed()
        yield consortium


def forward_receiver(shell):
    port = free_port()
    shell.type(f"kubectl -n {NAMESPACE} port-forward service/aggregator-receiver {port}:8443 &")
    return f"127.0.0.1:{port}"


@pytest.mark.timeout(3600)
def test_requests_succeed_through_an_outage_with_a_rollout_and_a_scale_up_until_a_withdrawal(
    cluster, shell, consortium
):
    space = Space(cluster, NAMESPACE)

    def pods(part):
        items = space.get("pods", f"--selector=app.kubernetes.io/name=datavector-{part}")["items"]
        return {pod["metadata"]["name"] for pod in items}

    def wait_for_servers(count):
        space.wait(SERVERS, f"jsonpath={{.spec.replicas}}={count}")
        space.kubectl("rollout", "status", SERVERS)
        space.until(lambda: len(pods("serving")) == count)

    def wait_for_log(text):
        space.until(lambda: all(text in space.kubectl("logs", name, check=False) for name in pods("serving")))

    def statuses():
        return space.kubectl("logs", "client").splitlines()

    def next_statuses():
        start = len(statuses()) + 1  # one request may be running
        space.until(lambda: len(statuses()) >= start + 20)
        return set(statuses()[start:])

    def waiting_servers():
        events = (event for event in space.items("events") if "receiver has not answered" in event["message"])
        return {event["involvedObject"]["name"] for event in events} & pods("serving")

    space.wait("mergepolicies/trial", "condition=ModelAvailable")
    wait_for_log(" is served")
    wait_for_servers(1)
    space.run_pod("client", AGGREGATOR.tag, ["python", "-c", CLIENT])
    shell.type(f"{UPGRADE} --set serving.policy=")  # the way back, from which existing installations start
    wait_for_servers(1)
    manual = section(page("docs/kubernetes.md", NAMES | {"brain-mri": "trial"}), "Serving on any node")
    shell.follow(manual)
    shell.save("serving.yaml", dict(blocks(manual))["yaml"])
    shell.type(f"{UPGRADE} --values serving.yaml")
    wait_for_servers(2)
    with_model = pods("serving")

    space.kubectl("scale", *AGGREGATOR_PARTS, "--replicas=0")
    space.until(lambda: not (pods("receiver") or pods("operator")))
    before_outage = len(statuses())
    space.kubectl("scale", SERVERS, "--replicas=3")
    space.kubectl("rollout", "restart", SERVERS)
    space.until(lambda: len(waiting_servers() - with_model) == 2)
    assert next_statuses() == {"200"}
    assert with_model < pods("serving")
    assert space.get(SERVERS)["status"]["readyReplicas"] == 2
    print(f"requests during the outage: {Counter(statuses()[before_outage:])}")

    space.kubectl("scale", *AGGREGATOR_PARTS, "--replicas=1")
    wait_for_servers(3)
    assert with_model.isdisjoint(pods("serving"))
    assert set(statuses()) == {"200"}
    print(f"all requests: {Counter(statuses())}")

    consortium.config("south", forward_receiver(shell))
    consortium.run("south", "withdraw", "--yes").succeed()
    withdrawn_at = time.monotonic()
    wait_for_log("is no longer served")
    print(f"all servers ended the model within {time.monotonic() - withdrawn_at:.1f} s")
    assert next_statuses() == {"503"}
