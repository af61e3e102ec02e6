"""Runs the manual's pages on operations on a real node, from installation to removal.

Only what needs a node is tested here: images start, charts install, Pods are restricted. The order matters: each test
continues from the state that the previous one left.
"""

import base64
import json
import re
import shutil
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path

import pytest
from PIL import Image

from agent.catalogue.database import deserialize
from agent.catalogue.tables import Catalogue
from aggregator.store.files import STORE_MARKER
from datavector.data.io.stored_pixels import digest_file
from devcluster.client import Cluster, KubectlFailed
from devcluster.images import AGENT, AGGREGATOR
from devcluster.pages import Terminal, blocks, not_printed, page, section, steps
from devcluster.ports import free_port
from tests.charts.rendering import Json, for_helm
from tests.e2e.conftest import terminal
from tests.e2e.space import Space
from tests.integration.conftest import draw_images

AGGREGATOR_NAMESPACE, HOSPITAL_NAMESPACE = "datavector", "north"  # the namespaces, as the pages name them
TEST_REGISTRY = {"registry.example.org/": f"{AGENT.tag.partition('/')[0]}/"}
TEST_HOSTS = {**TEST_REGISTRY, "merge.example.org": "aggregator-receiver.datavector.svc"}
GUIDE = "docs/run-on-kubernetes.md"
INSTALL = "docs/install-the-aggregator.md"
IMAGE = "melanoma/00.png"
BACKUP_CLAIM = "backup.existingClaim=copies"
POLICY = "mergepolicies/brain-mri"
SERVING = "serving.enabled=true,serving.token=serving-token"
RESTORABLE_AGGREGATOR = (
    "aggregator charts/aggregator --namespace datavector --values aggregator.yaml --wait "
    f"--set {SERVING},limits.pollSeconds=2,backup.schedule=@yearly"
)
PREDICT = """
import io, urllib.request, PIL.Image
image = io.BytesIO()
PIL.Image.new("RGB", (42, 42)).save(image, "PNG")
headers = {"Authorization": "Bearer " + open("/token/token").read().strip()}
request = urllib.request.Request("http://127.0.0.1:8000/api/v1/predict/brain-mri", image.getvalue(), headers)
print(urllib.request.urlopen(request).read().decode())
"""
QUICK_TRAINING = (
    "--set training.epochs=4 --set state.size=1Gi --set resources.requests.cpu=100m,resources.requests.memory=500Mi"
)


@pytest.mark.smoke
def test_documented_aggregator_install_passes_helm_test(platform: Terminal, aggregator: Space):
    doc = page(
        INSTALL,
        {
            **TEST_HOSTS,
            "minHospitals: 2, quietPeriodSeconds: 10": "minHospitals: 1, quietPeriodSeconds: 0",
            "expectedMembers: [north, south]": "",
            "type: LoadBalancer": "type: ClusterIP",  # `--wait` would wait for an address
            "--pixel-type gray --output": "--size 42 --output",
        },
    )
    draw_images(platform.folder / "reference", seed=9)
    installation, _ = doc.split("\n## 6. Admit a hospital\n")  # the next test admits one
    assert "Phase:          Succeeded" in output_of(platform.follow(installation), "helm test aggregator")
    aggregator.until(lambda: "waiting for 1 hospital" in aggregator.kubectl("get", "mergepolicies"))


@pytest.mark.smoke
def test_installed_agent_trains_and_uploads_vector(
    platform: Terminal, hospital: Terminal, aggregator: Space, north: Space
):
    images_folder = hospital.folder / "images"
    draw_images(images_folder, seed=0, images=25)  # enough for a test split
    data = f"data.hostPath={images_folder}" if north.cluster.is_local else "data.existingClaim=images"
    values = f"--set {data},data.oneImagePerPatient=true {QUICK_TRAINING} --set training.retrain=false"
    doc = page(
        "docs/install-the-agent.md",
        {**TEST_REGISTRY, "--set gpu.count=1 --set data.hostPath=/srv/export --set data.path=images": values},
    )
    request, compare, create_secret, install = commands(
        section(doc, "2. Get a certificate") + section(doc, "3. Install the chart")
    )
    sign_request(platform, hospital, fingerprint=hospital.type(request).split()[-1])
    hospital.type(compare)
    hospital.type(create_secret)
    if not north.cluster.is_local:
        north.fill_claim("images", images_folder, AGGREGATOR.tag)
    assert "STATUS: deployed" in hospital.type(install)
    assert "ok    data" in north.kubectl("logs", "deployment/north"), "ready means that the checks have passed"
    assert "ready" in hospital.type(inline_command(doc, "helm test north"))
    assert " is served" in in_receiver(aggregator, "datavector status --store /store --wait")
    north.until(lambda: "evaluation of" in north.kubectl("logs", "deployment/north"))
    verify = section(doc, "4. Verify the upload").replace(" --follow\n", "\n")
    for part in (verify, section(page("docs/operate-the-agent.md"), "Ledger")):
        assert not_printed(part, "\n".join(hospital.follow(part).values())) == []


@pytest.mark.smoke
def test_merge_job_builds_release_that_hospital_fetches(hospital: Terminal, aggregator: Space):
    version = aggregator.get("mergepolicies/brain-mri")["status"]["latestVersion"]
    aggregator.wait(f"modelversions/{version}", "condition=Ready")
    lines = page("docs/personalised-model.md").splitlines()
    fetch, copy_out = (line for line in lines if re.search(" /state[/ ]model", line))
    fetched = hospital.type(fetch)
    assert version in fetched
    assert "FAIL" not in fetched
    hospital.type(copy_out)
    assert (hospital.folder / "model/release.json").is_file()


@pytest.mark.smoke
def test_inference_server_matches_hospitals_local_prediction(
    platform: Terminal, hospital: Terminal, aggregator: Space, serving_section: str
):
    shutil.copy(hospital.folder / "images" / IMAGE, platform.folder / "melanoma.jpg")
    (predict_command,) = (line for line in platform.follow(serving_section) if "/predict" in line)
    agent = "kubectl -n north exec deployment/north -- datavector"

    def predict_on_both() -> tuple[Json, Json] | None:
        hospital.type(f"{agent} release fetch --output /tmp/model")
        local = json.loads(hospital.type(f"{agent} predict --ca /tls/ca.crt /tmp/model /data/{IMAGE} 2>/dev/null"))
        remote = json.loads(platform.type(predict_command))
        return (local, remote) if local["model"]["version"] == remote["model"]["version"] else None  # else one is newer

    def probabilities(prediction: Json) -> dict[str, float]:
        return {entry["label"]: entry["probability"] for entry in prediction["classes"]}

    local, remote = aggregator.until(predict_on_both)
    assert "prevalence_population" not in local | remote
    assert remote["status"] == local["status"] == "classified"
    assert probabilities(remote) == pytest.approx(probabilities(local))
    assert "HTTP/1.1 401" in platform.type(predict_command.replace('"$(cat token)"', "wrong --include"))
    assert aggregator.kubectl("exec", "deployment/aggregator-serving", "--", "ls", "/store").split() == [
        "overview",
        "releases",
    ]


def test_agent_keeps_its_policy_when_second_one_is_added(
    platform: Terminal, hospital: Terminal, aggregator: Space, north: Space
):
    first = aggregator.get("mergepolicies/brain-mri")
    second = {part: first[part] for part in ("apiVersion", "kind", "spec")} | {"metadata": {"name": "second"}}
    (platform.folder / "second.yaml").write_text(json.dumps(second))
    platform.type("kubectl -n datavector apply -f second.yaml")
    aggregator.until(
        lambda: (
            "brain-mri" in aggregator.kubectl("exec", "deployment/aggregator-receiver", "--", "cat", "/store/view.json")
        )
    )
    hospital.type("kubectl -n north rollout restart deployment/north")
    hospital.type("kubectl -n north rollout status deployment/north --timeout=5m")
    north.until(lambda: "policy brain-mri: " in north.kubectl("logs", "deployment/north"))
    fetched = hospital.type("kubectl -n north exec deployment/north -- datavector release fetch --output /tmp/model")
    assert ": brain-mri-" in fetched
    platform.type("kubectl -n datavector delete -f second.yaml")


def test_replaced_host_folder_restarts_the_agent_and_its_objections_count(
    hospital: Terminal, aggregator: Space, north: Space
):
    if not north.cluster.is_local:
        pytest.skip("only a local node mounts this machine's folders")
    folder = hospital.folder / "images"

    def catalogue() -> Catalogue:
        return deserialize(
            base64.b64decode(north.kubectl("exec", "deployment/north", "--", "base64", "/state/catalogue.sqlite"))
        )

    def trained_pixels() -> set[str]:
        return {sample.pixels[0] for sample in catalogue().roster.samples if sample.split == "train"}

    def vectors() -> dict[str, int]:
        specs = (vector["spec"] for vector in aggregator.items("datavectors"))
        return {spec["artifact"]["digest"]: spec["sampleCount"] for spec in specs}

    earlier_vectors = vectors()
    export = shutil.copytree(folder, folder.with_name("images.new"))
    digest = catalogue().digest
    files = {digest(digest_file(path).pixels): path for path in export.glob("*/*.png")}
    objectors = sorted(trained_pixels())[:3]
    for pixels in objectors:
        files[pixels].unlink()
    Image.open(folder / IMAGE).rotate(90).save(export / "melanoma/new.png")  # so that a new vector is due
    folder.rename(folder.with_name("images.old"))
    export.rename(folder)

    (digest,) = aggregator.until(lambda: vectors().keys() - earlier_vectors.keys())
    assert "/data shows old data" in north.kubectl("logs", "deployment/north", "--previous")
    assert digest == f"sha256:{catalogue().roster.vector}"
    assert vectors()[digest] == len(trained_pixels())
    assert not {sample.pixels[0] for sample in catalogue().roster.samples} & {*objectors}
    (name,) = (
        vector["metadata"]["name"]
        for vector in aggregator.items("datavectors")
        if vector["spec"]["artifact"]["digest"] == digest
    )
    aggregator.until(lambda: aggregator.get(f"datavectors/{name}").get("status", {}).get("mergedIn"))
    aggregator.wait(POLICY, "jsonpath={.status.update.outcome}=Served")


def test_denied_hospital_stays_denied_after_helm_rollback(platform: Terminal, hospital: Terminal, aggregator: Space):
    fetch = "kubectl -n north exec deployment/north -- datavector release fetch --output /tmp/model"
    platform.type(
        "helm upgrade aggregator charts/aggregator --namespace datavector --values aggregator.yaml --set denied={NORTH}"
    )
    aggregator.until(lambda: "is on the deny list" in hospital.type(f"{fetch} || true"))
    platform.type("helm rollback aggregator --namespace datavector")
    guarded = "jsonpath={.status.conditions[?(@.type=='Guarded')].message}"
    aggregator.until(
        lambda: (
            "not on the list any more: north"
            in aggregator.kubectl("get", "mergepolicy/brain-mri", f"--output={guarded}")
        )
    )
    assert "is on the deny list" in hospital.type(f"{fetch} || true")
    (unblock,) = (
        line for line in page("docs/operate-the-aggregator.md").splitlines() if "datavector unblock south" in line
    )
    platform.type(unblock.replace("unblock south", "unblock north"))
    aggregator.until(lambda: ": brain-mri-" in hospital.type(f"{fetch} || true"))


def test_lost_volume_is_restored_from_backup(platform: Terminal, aggregator: Space, north: Space):
    all_pods = "kubectl -n datavector scale deployment --all --replicas=0; kubectl -n datavector delete pods --all"
    replacements = {
        "kubectl delete node NODE": all_pods,  # as Kubernetes does once a Node is gone
        "pvc aggregator-store --timeout=15m": "pvc aggregator-store --timeout=5m",
        "--values aggregator.yaml --wait": f"--values aggregator.yaml --set {BACKUP_CLAIM} --wait",
    }
    doc = page("docs/backup-and-restore.md", replacements)
    aggregator.cluster.create(claim("copies"), namespace=AGGREGATOR_NAMESPACE)
    platform.type(
        f"helm upgrade aggregator charts/aggregator --namespace datavector --values aggregator.yaml "
        f"--set {BACKUP_CLAIM},backup.schedule=@yearly"  # this node lives on, so a backup's Pod would hold the volume
    )
    platform.type("kubectl -n datavector create job now --from=cronjob/aggregator-backup")
    aggregator.wait("jobs/now", "condition=Complete")
    before = {version["metadata"]["name"]: version["spec"] for version in aggregator.items("modelversions")}
    old_uid = aggregator.get("pvc/aggregator-store")["metadata"]["uid"]
    north.kubectl("scale", "deployment/north", "--replicas=0")
    north.until(lambda: not north.get("pods", "--selector=app.kubernetes.io/component=agent")["items"])
    platform.follow(section(doc, "Restore in Kubernetes"))
    assert aggregator.get("pvc/aggregator-store")["metadata"]["uid"] != old_uid
    assert "/store is as it was at 20" in aggregator.kubectl(
        "logs", "deployment/aggregator-receiver", "--container=restore"
    )
    wait_for_reason(aggregator, "ModelAvailable", "HospitalsNotHeard")
    north.kubectl("scale", "deployment/north", "--replicas=1")
    aggregator.wait("mergepolicies/brain-mri", "condition=ModelAvailable")
    assert {version["metadata"]["name"]: version["spec"] for version in aggregator.items("modelversions")} == before


def test_emptied_volume_serves_again_from_a_backup_taken_during_a_merge(platform: Terminal, aggregator: Space):
    aggregator.apply(claim("copies"))
    platform.type(f"helm upgrade {RESTORABLE_AGGREGATOR} --set {BACKUP_CLAIM}")
    aggregator.wait(POLICY, "condition=ModelAvailable")
    previous = aggregator.get(POLICY)["status"]["servedVersion"]
    stall_jobs = {"spec": {"job": {"nodeSelector": {"missing": "label"}}}}
    resume_jobs = {"spec": {"job": {"nodeSelector": None}}}
    aggregator.patch(POLICY, stall_jobs)
    aggregator.patch(POLICY, {"spec": {"method": {"name": "mean"}}})
    (merging,) = aggregator.until(lambda: versions_in_phase(aggregator, "Pending"))
    aggregator.until(lambda: merging in in_receiver(aggregator, "ls /store/versions"))
    back_up(aggregator, "during-merge")
    aggregator.patch(POLICY, resume_jobs)
    wait_for_predictions(aggregator, merging)

    aggregator.patch(POLICY, stall_jobs)
    in_receiver(aggregator, f"rm /store/{STORE_MARKER}")  # first: a volume is lost at once, not file by file
    aggregator.until(lambda: not in_receiver(aggregator, "find /store -mindepth 1 -delete; ls -A /store"))
    wait_for_reason(aggregator, "ModelAvailable", "StoreMissing")
    aggregator.kubectl("delete", "pods", "--selector=app.kubernetes.io/name=datavector-receiver")
    aggregator.kubectl("rollout", "status", "deployment/aggregator-receiver")
    wait_for_predictions(aggregator, previous)
    aggregator.wait(POLICY, "condition=ConsentConfirmed")  # by an agent that has fetched a release, and never retrains
    aggregator.patch(POLICY, resume_jobs)
    wait_for_predictions(aggregator, merging)
    assert "no report of it" not in aggregator.kubectl("get", "events")
    aggregator.patch(POLICY, {"spec": {"method": None}})
    wait_for_predictions(aggregator, previous)


def test_restore_after_a_mistyped_target_holds_back_the_model_of_a_denied_hospital(
    platform: Terminal, aggregator: Space
):
    doc = page("docs/operate-the-aggregator.md", {"south": "north"}) + page(
        "docs/consent-and-withdrawal.md", {"=east": "=north"}
    )
    served = aggregator.get(POLICY)["status"]["servedVersion"]
    back_up(aggregator, "before-withdrawal")
    platform.type(blocks(section(doc, "Deny list"))[0][1])
    aggregator.until(lambda: "north" in in_receiver(aggregator, "ls /store/denials"))
    platform.type(blocks(section(doc, "On a hospital's behalf"))[0][1])
    aggregator.wait("datavectors", "condition=Erased", "--all")
    platform.type(
        "helm uninstall aggregator --namespace datavector --wait"
    )  # with the next line, all but Secrets and backups
    platform.type("kubectl -n datavector delete pods,jobs,mergepolicies,modelversions,datavectors --all")
    platform.type("kubectl -n datavector delete pvc aggregator-store")

    aggregator.apply(claim("mistyped"))
    platform.type(f"helm install {RESTORABLE_AGGREGATOR} --set denied={{north}},backup.existingClaim=mistyped")
    platform.type(next(line for line in commands(page(INSTALL)) if "base import" in line))
    platform.type(f"helm upgrade {RESTORABLE_AGGREGATOR} --set denied={{north}},{BACKUP_CLAIM}")
    assert "/store is as it was at 20" in aggregator.kubectl(
        "logs", "deployment/aggregator-receiver", "--container=restore"
    )
    wait_for_reason(aggregator, "ModelAvailable", "HospitalsNotHeard")
    assert served in versions_in_phase(aggregator, "Ready")
    assert predicting_version(aggregator) is None

    aggregator.patch("configmaps/aggregator-denied", {"data": {"denied": ""}})
    aggregator.until(
        lambda: "not denied any more" in in_receiver(aggregator, "datavector unblock north --store /store")
    )
    wait_for_predictions(aggregator, served)


def test_hospital_withdraws_rejoins_upgrades_and_uninstalls(
    platform: Terminal, hospital: Terminal, aggregator: Space, north: Space, serving_section: str
):
    names = [vector["metadata"]["name"] for vector in aggregator.items("datavectors")]
    version = json.loads(output_of(platform.follow(serving_section), "/predict"))["model"]["version"]
    withdrawal = page("docs/consent-and-withdrawal.md")
    printed = hospital.follow(section(withdrawal, "Withdraw") + section(withdrawal, "Rejoin"))
    predict_command = next(line for _, line in steps(serving_section) if "/predict" in line)
    aggregator.until(lambda: f'"version":"{version}"' not in platform.type(predict_command))
    assert f"withdrawn: {', '.join(names)}" in output_of(printed, "datavector withdraw --yes")
    assert "takes part again" in output_of(printed, "datavector rejoin")
    for name in names:
        aggregator.wait(f"datavectors/{name}", "jsonpath={.spec.consent}=Withdrawn")
    hospital.follow(section(page("docs/upgrading.md"), "Agent in Kubernetes"))
    hospital.type("kubectl -n north rollout status deployment/north")
    hospital.follow(section(page("docs/operate-the-agent.md"), "Uninstall"))
    assert '"what": "withdrawal"' in (hospital.folder / "north-ledger.jsonl").read_text()
    assert "north-state" in north.kubectl("get", "pvc", "--output=name")


def test_aggregator_data_survives_upgrade_and_uninstall(platform: Terminal, aggregator: Space, helm: Path):
    doc = page("docs/operate-the-aggregator.md")
    platform.type(inline_command(doc, "kubectl config set-context"))
    printed = platform.follow(for_helm(helm, section(page("docs/upgrading.md"), "Aggregator in Kubernetes")))
    assert "deployed" in output_of(printed, "helm history aggregator")
    platform.follow(section(page("docs/certificates.md"), "Renewal in Kubernetes"))
    platform.follow(section(doc, "Uninstall"))
    kept = aggregator.kubectl("get", "pvc,modelversions,datavectors", "--output=name")
    for name in ("aggregator-store", "brain-mri-", "north-"):
        assert name in kept


def test_agent_reinstalls_after_its_namespace_is_deleted(platform: Terminal, aggregator: Space):
    if not aggregator.cluster.is_disposable:
        pytest.skip("the cluster is not ours alone")
    values = f"--set aggregator=localhost:1,tls.secret=none,data.hostPath={platform.folder} {QUICK_TRAINING}"
    bound = "kubectl -n east wait --for=jsonpath={.status.phase}=Bound pvc --all --timeout=5m"
    for _ in range(2):  # the first volume stays, and was bound to a claim that is gone
        platform.type(f"helm install east charts/agent --namespace east --create-namespace {values}")
        platform.type(bound)
        platform.type("kubectl delete namespace east")
    platform.type("kubectl delete pv --selector=app.kubernetes.io/instance=east")


def test_complete_removal_leaves_nothing_and_crds_reinstall(platform: Terminal, aggregator: Space):
    if not aggregator.cluster.is_disposable:
        pytest.skip("the cluster is not ours alone")
    doc = page("docs/operate-the-aggregator.md")
    platform.follow(section(doc, "Complete removal"))
    kinds = "crd,clusterrole,clusterrolebinding,validatingadmissionpolicy,validatingadmissionpolicybinding"
    assert "datavector" not in aggregator.cluster.kubectl("get", kinds, "--output=name")
    assert "datavector" not in platform.type("kubectl get secrets --all-namespaces --selector=owner=helm")
    assert "STATUS: deployed" in platform.type(
        inline_command(page("docs/install-the-aggregator.md"), "helm install datavector-crds")
    )


# --- Helpers


def in_receiver(aggregator: Space, script: str) -> str:
    """Run a shell script in the receiver's Pod, and return its output and errors."""
    return aggregator.kubectl(
        "exec", "deployment/aggregator-receiver", "--container=receiver", "--", "sh", "-c", script, check=False
    )


def back_up(aggregator: Space, job: str) -> None:
    aggregator.kubectl("create", "job", job, "--from=cronjob/aggregator-backup")
    aggregator.wait(f"jobs/{job}", "condition=Complete")


def wait_for_reason(aggregator: Space, condition: str, reason: str) -> None:
    aggregator.wait(POLICY, f'jsonpath={{.status.conditions[?(@.type=="{condition}")].reason}}={reason}')


def versions_in_phase(aggregator: Space, phase: str) -> list[str]:
    versions = aggregator.items("modelversions")
    return [version["metadata"]["name"] for version in versions if version.get("status", {}).get("phase") == phase]


def wait_for_predictions(aggregator: Space, version: str) -> None:
    aggregator.wait(POLICY, f"jsonpath={{.status.servedVersion}}={version}")
    aggregator.kubectl("rollout", "status", "deployment/aggregator-serving")
    aggregator.until(lambda: predicting_version(aggregator) == version)


def predicting_version(aggregator: Space) -> str | None:
    """Return the version with which the inference server predicts, or None if it does not."""
    output = aggregator.kubectl("exec", "deployment/aggregator-serving", "--", "python", "-c", PREDICT, check=False)
    match = re.search(r'"version":"([^"]+)"', output)
    return match[1] if match else None


def claim(name: str) -> Json:
    """A PersistentVolumeClaim."""
    spec = {"accessModes": ["ReadWriteOnce"], "resources": {"requests": {"storage": "1Gi"}}}
    return {"apiVersion": "v1", "kind": "PersistentVolumeClaim", "metadata": {"name": name}, "spec": spec}


@pytest.fixture(scope="module")
def aggregator(cluster: Cluster) -> Iterator[Space]:
    """The aggregator's namespace. It and the hospital's are deleted afterwards."""
    existing = cluster.kubectl(
        "get", "namespace", AGGREGATOR_NAMESPACE, HOSPITAL_NAMESPACE, "--ignore-not-found", "--output=name"
    ).split()
    if existing:
        pytest.fail(f"the cluster has {' and '.join(existing)} already, and these are not ours to remove")
    yield Space(cluster, AGGREGATOR_NAMESPACE)
    if cluster.is_disposable:
        return  # the whole cluster is deleted
    with suppress(KubectlFailed):  # a hostPath PersistentVolume is not namespaced
        cluster.kubectl("delete", "pv", "--selector=app.kubernetes.io/instance=north", "--wait=false")
    cluster.kubectl(
        "delete",
        "namespace",
        AGGREGATOR_NAMESPACE,
        HOSPITAL_NAMESPACE,
        "--ignore-not-found",
        "--timeout=15m",
        check=False,
    )


@pytest.fixture(scope="module")
def north(aggregator: Space) -> Space:
    """The namespace of the hospital."""
    return Space(aggregator.cluster, HOSPITAL_NAMESPACE)


@pytest.fixture(scope="module")
def platform(shell_environment: dict[str, str], tmp_path_factory: pytest.TempPathFactory) -> Terminal:
    return terminal("platform", shell_environment, tmp_path_factory)


@pytest.fixture(scope="module")
def hospital(shell_environment: dict[str, str], tmp_path_factory: pytest.TempPathFactory) -> Terminal:
    return terminal("hospital", shell_environment, tmp_path_factory)


@pytest.fixture
def serving_section(platform: Terminal) -> Iterator[str]:
    """Enable the inference server. Yield the guide's section on it, with a free port."""
    if not (platform.folder / "token").exists():
        platform.type(commands(section(page("docs/operate-the-aggregator.md"), "Serving"))[0])
    platform.type(
        "helm upgrade aggregator charts/aggregator --namespace datavector --values aggregator.yaml "
        f"--set {SERVING} --wait"
    )
    replacements = {
        "8080": str(free_port()),
        "v1/predict": "v1/predict/brain-mri",
        "--fail ": "",  # the tests also read errors
        """grep -v '"interim":true'""": "grep .",  # an update may be running
    }
    yield section(page(GUIDE, replacements), "Request a prediction")
    platform.close()


def sign_request(platform: Terminal, hospital: Terminal, *, fingerprint: str) -> None:
    """Sign a hospital's certificate request at the aggregator. Only public files are exchanged."""
    shutil.copy(hospital.folder / "certs" / "north.csr", platform.folder)
    doc = page("docs/certificates.md", {**TEST_REGISTRY, "FINGERPRINT": fingerprint})
    ((_, command),) = blocks(section(doc, "Add a hospital"))
    platform.type(command)
    for name in ("north.crt", "north.yaml", "ca.crt"):
        shutil.copy(platform.folder / "certs" / name, hospital.folder / "certs")


def commands(text: str) -> list[str]:
    return [line for file, line in steps(text) if not file]


def inline_command(text: str, prefix: str) -> str:
    """Return the first inline command in `text` that starts with `prefix`."""
    return str(re.findall(rf"`({prefix} [^`]+)`", text)[0])


def output_of(printed: dict[str, str], part: str) -> str:
    """Return the output of the only command that contains `part`."""
    (match,) = (output for line, output in printed.items() if part in line)
    return match
