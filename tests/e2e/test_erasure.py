"""One `kubectl exec` erases a patient, and no client is ever without a model."""

import json
from collections import Counter
from contextlib import ExitStack

import pytest

from datavector.release.personalised import is_personalised
from devcluster.images import AGGREGATOR
from devcluster.pages import page, section, steps
from tests.e2e.conftest import terminal
from tests.e2e.space import Space
from tests.e2e.test_documented_workflow import in_receiver
from tests.e2e.test_hospital_serving import AGENT_VALUES
from tests.integration.conftest import draw_images
from tests.integration.processes import policy_file

NAMESPACE = "erasure"
HOSPITALS = ("north", "south", "east")
RECEIVER = f"aggregator-receiver.{NAMESPACE}.svc"
OPEN_SERVER = "serving.enabled=true,serving.open=true"
POLICY = {"baseModelRef": "dinov2-small", "expectedMembers": HOSPITALS}
CLIENT = """
import io, json, sys, time, urllib.request, PIL.Image
image = io.BytesIO()
PIL.Image.new("RGB", (42, 42)).save(image, "PNG")
while True:
    for server in sys.argv[1:]:
        try:
            reply = urllib.request.urlopen(f"http://{server}:8000/api/v1/predict", image.getvalue(), 300)
            print(server, json.load(reply)["model"]["version"], flush=True)
        except OSError as error:
            print(server, "failed", flush=True)
    time.sleep(0.5)
"""


@pytest.fixture
def shell(shell_environment, tmp_path_factory):
    with ExitStack() as running:
        shell = terminal(NAMESPACE, shell_environment, tmp_path_factory)
        running.callback(shell.type, f"kubectl delete namespace {NAMESPACE} --ignore-not-found --wait=false")
        running.callback(shell.close)
        yield shell


def write_manifest(folder):
    rows = {f"p{number}": file.relative_to(folder) for number, file in enumerate(sorted(folder.rglob("*.png")))}
    lines = [f"{file},{file.parent},{patient}\n" for patient, file in rows.items()]
    (folder / "manifest.csv").write_text("".join(["file,label,patient\n", *lines]))


@pytest.fixture
def space(cluster, shell):
    """An aggregator with its server, and three agents, of which east serves a personalised model."""
    space = Space(cluster, NAMESPACE)
    draw_images(shell.folder / "reference", seed=9, images=12)
    shell.save("policy.yaml", policy_file(POLICY))
    values = f"image.repository={AGGREGATOR.tag.partition(':')[0]},limits.pollSeconds=2,{OPEN_SERVER}"
    for command in (
        f"datavector certs init --server-name {RECEIVER}",
        f"datavector certs secret --server --namespace {NAMESPACE} | kubectl apply -f -",
        "datavector certs issue --read-only east-serving",
        f"datavector certs secret --read-only east-serving --namespace {NAMESPACE} | kubectl apply -f -",
        "helm upgrade --install datavector-crds charts/crds --namespace default",
        f"helm install aggregator charts/aggregator --namespace {NAMESPACE} --set {values} --wait",
        "datavector base create --images reference --size 42 --output base",
        f"tar -cf - base | kubectl -n {NAMESPACE} exec -i deployment/aggregator-receiver -- datavector base import -",
        f"kubectl -n {NAMESPACE} apply -f policy.yaml",
    ):
        shell.type(command)
    for seed, name in enumerate(HOSPITALS):
        draw_images(shell.folder / name, seed=seed, images=45)
        write_manifest(shell.folder / name)
        space.fill_claim(f"{name}-images", shell.folder / name, AGGREGATOR.tag)
        values = f"{AGENT_VALUES},aggregator={RECEIVER}:8443,data.existingClaim={name}-images"
        if name == "east":
            values += f",personalisedModel=true,{OPEN_SERVER},serving.from[0].podSelector.matchLabels.app=client"
        shell.type(f"datavector certs issue --hospital {name}")
        shell.type(f"datavector certs secret --hospital {name} --namespace {NAMESPACE} | kubectl apply -f -")
        shell.type(f"helm install {name} charts/agent --namespace {NAMESPACE} --set '{values}'")
    return space


@pytest.mark.timeout(3600)
def test_patient_is_erased_while_all_requests_succeed(space, shell):
    def answers():
        return [tuple(line.split()) for line in space.kubectl("logs", "client").splitlines()]

    def has_ended():
        return space.get("mergepolicies/trial").get("status", {}).get("update", {}).get("outcome") == "Served"

    def serves_a_personalised_model_of_the_served_one():
        version = space.get("mergepolicies/trial")["status"]["latestVersion"]
        latest = dict(answers()[-2:])
        personalised = latest.get("east-serving", "")
        is_loaded = latest.get("aggregator-serving") == version and personalised.startswith(version)
        return is_loaded and is_personalised(personalised)

    def record(patient):
        command = ("datavector", "patient", "show", "--json", patient)
        return json.loads(space.kubectl("exec", "deployment/north", "--", *command).splitlines()[-1])

    def follow(heading):
        guide = page("docs/erasure.md", {"-n north": f"-n {NAMESPACE}", "p17": patient})
        (command,) = (line for _, line in steps(section(guide, heading)) if "kubectl" in line)
        return shell.type(command)

    client = ["python", "-c", CLIENT, "aggregator-serving", "east-serving"]
    space.run_pod("client", AGGREGATOR.tag, client, labels={"app": "client"})
    space.until(lambda: has_ended() and serves_a_personalised_model_of_the_served_one())
    candidates = (f"p{number}" for number in range(45))
    patient = next(name for name in candidates if "training" in record(name)["patient"]["uses"])
    listed = set(in_receiver(space, "ls /store/blobs/north").split())
    before = len(answers()) - 2
    assert f"Patient {patient}: used" in follow("1. Look the patient up")

    assert "the aggregator has confirmed it, and keeps the deadline" in follow("2. Erase the patient")
    space.until(lambda: "has withdrawn its uploads" in space.kubectl("logs", "deployment/north"))
    space.until(lambda: listed.isdisjoint(in_receiver(space, "ls /store/blobs/north").split()))
    after_withdrawal = len(answers())
    space.until(lambda: len(answers()) > after_withdrawal + 40 and serves_a_personalised_model_of_the_served_one())

    (erasure,) = record(patient)["erasures"]
    counts = Counter(answers()[before:])
    assert listed
    assert erasure["is_complete"]
    assert f"Erasure {erasure['name']}: complete" in follow("3. Wait, and file the record")
    versions = {server: [name for other, name in counts if other == server] for server, _ in counts}
    assert all(map(is_personalised, versions["east-serving"])), counts
    old, new = versions["aggregator-serving"]
    assert (old in erasure["revoked"], new in erasure["revoked"], new == "failed") == (True, False, False)
