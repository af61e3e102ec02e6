"""Follows "Serve in the hospital" on a real node, until another hospital's withdrawal revokes the model.

On the way, the releases are signed again, and the agent is restored from a backup.
East is installed with the chart, and south runs outside the cluster. Only a local node reaches this machine's Orthanc.
"""

import json
import shutil
from contextlib import ExitStack
from functools import partial
from urllib.request import Request, urlopen

import numpy as np
import pytest
from PIL import Image
from pydicom.uid import DermoscopicPhotographyImageStorage, generate_uid

from datavector.release.personalised import is_personalised, release_of
from devcluster.images import AGENT, AGGREGATOR
from devcluster.local.node import GATEWAY
from devcluster.pages import blocks, page, section
from devcluster.ports import free_port
from tests.datavector.apps.pacs.test_orthanc import Orthanc
from tests.e2e.conftest import terminal
from tests.e2e.space import Space
from tests.e2e.test_documented_workflow import in_receiver, output_of
from tests.files.dicom import write_dicom
from tests.integration.conftest import draw_images
from tests.integration.processes import Consortium, policy_file

NAMESPACE = "consortium"
RECEIVER = f"aggregator-receiver.{NAMESPACE}.svc"
POLICY = {"baseModelRef": "dinov2-small", "trigger": {"quietPeriodSeconds": 0}, "generations": {"most": 0}}
AGENT_VALUES = (
    f"aggregator={RECEIVER}:8443,image.repository={AGENT.tag.partition(':')[0]},data.existingClaim=images,"
    "data.oneImagePerPatient=true,"
    "training.epochs=2,state.size=1Gi,resources.requests.cpu=100m,resources.requests.memory=500Mi,"
    "serving.volume.size=1Gi,serving.resources.requests.memory=300Mi,serving.pacs.quietSeconds=1"
)
AGENT_OFF = "mode=cronjob,cronjob.suspend=true"


@pytest.fixture
def running():
    with ExitStack() as stack:
        yield stack


@pytest.fixture
def shell(shell_environment, tmp_path_factory, running):
    shell = terminal("east", shell_environment, tmp_path_factory)
    running.callback(shell.type, f"kubectl delete namespace east {NAMESPACE} --ignore-not-found --wait=false")
    running.callback(shell.close)
    return shell


@pytest.fixture
def consortium(cluster, shell, running):
    """An aggregator, and the running agents of south and east."""
    folder = shell.folder
    for seed, (name, images) in enumerate({"reference": 12, "south": 30, "east": 45}.items()):
        draw_images(folder / name, seed=seed, images=images)
    shell.save("policy.yaml", policy_file(POLICY))
    port = free_port()
    values = f"image.repository={AGGREGATOR.tag.partition(':')[0]},limits.pollSeconds=2"
    for command in (
        f"datavector certs init --server-name {RECEIVER}",
        "datavector certs issue --hospital south && datavector certs issue --hospital east",
        f"datavector certs secret --server --namespace {NAMESPACE} | kubectl apply -f -",
        "datavector certs secret --hospital east --namespace east --create-namespace | kubectl apply -f -",
        "helm upgrade --install datavector-crds charts/crds --namespace default",
        f"helm install aggregator charts/aggregator --namespace {NAMESPACE} --set {values} --wait",
        "datavector base create --images reference --size 42 --output base",
        f"tar -cf - base | kubectl -n {NAMESPACE} exec -i deployment/aggregator-receiver -- datavector base import -",
        f"kubectl -n {NAMESPACE} apply -f policy.yaml",
        f"kubectl -n {NAMESPACE} port-forward service/aggregator-receiver {port}:8443 &",
    ):
        shell.type(command)
    Space(cluster, "east").fill_claim("images", folder / "east", AGGREGATOR.tag)
    shell.type(f"helm install east charts/agent --namespace east --set {AGENT_VALUES} --wait")
    consortium = Consortium(folder / "outside", folder / "certs", folder / "base", folder, {"epochs": 2}, running)
    consortium.agent("south", f"127.0.0.1:{port}")
    return consortium


@pytest.fixture
def orthanc(cluster, tmp_path, running):
    if not cluster.is_local:
        return None
    server = Orthanc(tmp_path, 11112)
    running.callback(server.process.wait)
    running.callback(server.process.terminate)
    return server


def send_study(orthanc, east, image):
    """Store a study in Orthanc, forward it to the server's Pod, and return Orthanc's ID of it."""
    labels = "app.kubernetes.io/instance=east,app.kubernetes.io/component=serving"
    address = east.kubectl("get", "pods", f"--selector={labels}", "--output=jsonpath={.items[0].status.podIP}")
    listener = json.dumps(["DATAVECTOR", address, 11112]).encode()
    urlopen(Request(f"http://127.0.0.1:{orthanc.http}/modalities/datavector", listener, method="PUT")).close()
    file = write_dicom(
        image.with_suffix(".dcm"),
        np.asarray(Image.open(image)),
        SOPClassUID=DermoscopicPhotographyImageStorage,
        Modality="DMS",
        PatientID="1",
        StudyInstanceUID=generate_uid(),
        SeriesInstanceUID=generate_uid(),
    )
    study = orthanc.request("instances", file.read_bytes())["ParentStudy"]
    orthanc.request("modalities/datavector/store", study.encode())
    return study


def shell_blocks(doc, heading):
    return [text for language, text in blocks(section(doc, heading)) if language == "sh"]


def sign_releases_again(shell, aggregator):
    """Run the cluster's commands of a CA rotation, with the same CA."""
    names = {"-n datavector": f"-n {NAMESPACE}", "POLICY": "trial", "certs/new-ca.crt": "certs/ca.crt"}
    doc = page("docs/certificates.md", names)
    shell.type(*shell_blocks(doc, "4. The team signs the releases again"))
    aggregator.kubectl("rollout", "status", "deployment/aggregator-operator")
    aggregator.until(lambda: "model.sig" in in_receiver(aggregator, "ls /store/releases/trial/"))
    printed = shell.type(*shell_blocks(doc, "6. The team checks that all have switched"))
    assert "ok    signature" in printed
    assert "east" in printed


def restore_agent(shell, east):
    read_ledger = partial(east.kubectl, "exec", "deployment/east", "--", "cat", "/state/ledger.jsonl")
    ledger, volume = read_ledger(), east.get("pvc/east-state")["metadata"]["uid"]
    for commands in shell_blocks(page("docs/operate-the-agent.md", {"north": "east"}), "In Kubernetes"):
        shell.type(commands)
    assert east.get("pvc/east-state")["metadata"]["uid"] != volume
    assert read_ledger().startswith(ledger)


@pytest.mark.timeout(3600)
def test_hospital_serves_clients_and_its_pacs_until_another_hospital_withdraws(cluster, shell, consortium, orthanc):
    east = Space(cluster, "east")
    image = shutil.copy(shell.folder / "reference/melanoma/00.png", shell.folder / "image.png")
    replacements = {"north": "east", "LoadBalancer": "ClusterIP"}
    if orthanc:
        replacements |= {":104": f":{orthanc.dicom}", "10.0.0.7": GATEWAY, "{PACS": "{ORTHANC", ": PACS": ": ORTHANC"}
    doc = page("docs/personalised-model.md", replacements)

    def connect(server):
        """Return a function for the version that answers, which is "" if none does."""
        steps = section(doc, "Request a prediction").replace("east-serving", server).replace("8080", str(free_port()))
        *_, command = shell.follow(steps)
        command = command.replace("--retry 9 --retry-connrefused", "")
        return lambda: json.loads(shell.type(command)).get("model", {}).get("version", "")

    def log(server):
        return east.kubectl("logs", f"deployment/{server}")

    def wait_for_personalised_model():
        east.until(lambda: "the personalised model trial-" in log("east"), why=lambda: log("east"))

    shell.follow(section(doc, "Certificate") + section(doc, "With Helm"))
    wait_for_personalised_model()
    sign_releases_again(shell, Space(cluster, NAMESPACE))
    restore_agent(shell, east)
    wait_for_personalised_model()
    shell.type(f"helm upgrade east charts/agent --namespace east --reset-then-reuse-values --set {AGENT_OFF} --wait")
    plain = f"{AGENT_VALUES},{AGENT_OFF},serving.enabled=true,serving.readerSecret=east-serving-tls"
    shell.type(f"helm install plain charts/agent --namespace east --set {plain},serving.token=east-token --wait")
    east.until(lambda: " is served" in log("plain-serving"), why=lambda: log("plain-serving"))
    personalised, release = connect("east-serving"), connect("plain-serving")
    east.until(lambda: is_personalised(personalised()) and release_of(personalised()) == release())
    version = release()
    assert east.kubectl("exec", "deployment/east-serving", "--", "ls", "/state").split() == ["personalised"]
    if orthanc:
        answered = send_study(orthanc, east, image)
        east.until(lambda: orthanc.series(answered) == ["DMS", "OT", "SR"], why=lambda: log("east-serving"))

    consortium.run("south", "withdraw", "--yes").succeed()
    east.until(lambda: not (personalised() or release()))
    if orthanc:
        waiting = send_study(orthanc, east, image)
        east.until(lambda: "a study is postponed" in log("east-serving"), why=lambda: log("east-serving"))
        printed = shell.follow(section(doc, "After a revocation").replace("VERSION", version))
        assert output_of(printed, "--revoke").count("is marked") == 1
        assert (orthanc.series(waiting), "KO" in orthanc.series(answered)) == (["DMS"], True)
