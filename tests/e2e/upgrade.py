"""Installs the last release on a node, upgrades it, restores its backup, and moves to the successor.

Only `make e2e-upgrade` runs this file.
"""

import io
import os
import re
import subprocess
import sys
import tarfile

import pytest

from devcluster import ROOT
from devcluster.images import AGGREGATOR
from devcluster.pages import page, section
from tests.charts.rendering import for_helm
from tests.e2e.conftest import terminal
from tests.e2e.space import Space
from tests.e2e.test_documented_workflow import (
    INSTALL,
    POLICY,
    QUICK_TRAINING,
    TEST_HOSTS,
    TEST_REGISTRY,
    back_up,
    claim,
    commands,
    in_receiver,
    sign_request,
    wait_for_reason,
)
from tests.integration.conftest import draw_images

LAST_RELEASE = "7a039ed"  # 0.22.0
BUILD_IMAGES = """
import pathlib, sys
from devcluster.images import build_for_node, load_into_node
load_into_node(build_for_node(pathlib.Path(sys.argv[1])))
"""


@pytest.fixture
def old_checkout(cluster, tmp_path):
    """The last release's files. The node has its images."""
    assert cluster.is_local, "this test needs CLUSTER=here"
    checkout = tmp_path / "old"
    archive = subprocess.check_output(["git", "-C", ROOT, "archive", LAST_RELEASE])
    with tarfile.open(fileobj=io.BytesIO(archive)) as files:
        files.extractall(checkout, filter="data")
    environment = {"UV_CACHE_DIR": str(ROOT / ".cache"), **os.environ, "PYTHONPATH": str(checkout)}
    subprocess.run([sys.executable, "-c", BUILD_IMAGES, tmp_path], cwd=checkout, env=environment, check=True)
    return checkout


@pytest.mark.timeout(3600)
def test_model_survives_upgrade_and_restore(cluster, helm, old_checkout, shell_environment, tmp_path_factory):
    platform = terminal("platform", shell_environment, tmp_path_factory)
    hospital = terminal("hospital", shell_environment, tmp_path_factory)
    space = Space(cluster, "datavector")
    old_charts = {" charts/": f" {old_checkout}/charts/"}
    upgrade = for_helm(helm, section(page("docs/upgrading.md"), "Aggregator in Kubernetes"))

    def assert_serves(vector, *, is_upgraded):
        def has_vector():
            served = in_receiver(space, "basename $(readlink /store/releases/brain-mri)").strip()
            return served in space.get(f"datavectors/{vector}").get("status", {}).get("mergedIn", ())

        for part in ("operator", "receiver"):
            space.kubectl("rollout", "status", f"deployment/aggregator-{part}")
            container = space.get(f"deployments/aggregator-{part}")["spec"]["template"]["spec"]["containers"][0]
            assert (container["image"] == AGGREGATOR.tag) == is_upgraded
        space.until(has_vector)
        space.wait(POLICY, "condition=Ready")

    def vectors():
        return {vector["metadata"]["name"] for vector in space.items("datavectors")}

    # 1. The last release builds a model, and backs it up.
    smaller = {
        "minHospitals: 2, quietPeriodSeconds: 10": "minHospitals: 1, quietPeriodSeconds: 0, minIntervalSeconds: 0",
        "expectedMembers: [north, south]": "",
        "type: LoadBalancer": "type: ClusterIP",
        "$ datavector base create": f"$ PYTHONPATH={old_checkout} datavector base create",
        "--images reference": "--images reference --size 42",
        "crds: {enabled: true}": "crds: {enabled: true}\nbackup: {existingClaim: copies, schedule: '@yearly'}",
    }
    cluster.kubectl("create", "namespace", space.name)
    space.create(claim("copies"))
    draw_images(platform.folder / "reference", seed=9)
    installation, _ = page(INSTALL, TEST_HOSTS | smaller | old_charts).split("\n## 6. Admit a hospital\n")
    platform.follow(installation)
    images = hospital.folder / "images"
    draw_images(images, seed=0, images=25)
    for image in [*images.glob("*/*.png")]:  # a folder for each patient
        image.with_name(f"{image.parent.name}{image.stem}").mkdir()
        image.rename(image.with_name(f"{image.parent.name}{image.stem}") / image.name)
    values = f"--set data.hostPath={images} {QUICK_TRAINING} --set training.retrain=false"
    local_data = {"--set gpu.count=1 --set data.hostPath=/srv/export --set data.path=images": values}
    doc = page("docs/install-the-agent.md", TEST_REGISTRY | local_data | old_charts)
    request, _, create_secret, install = commands(
        section(doc, "2. Get a certificate") + section(doc, "3. Install the chart")
    )
    sign_request(platform, hospital, fingerprint=hospital.type(request).split()[-1])
    hospital.type(create_secret)
    hospital.type(install)
    (first,) = space.until(vectors)
    assert_serves(first, is_upgraded=False)
    back_up(space, "before-upgrade")

    # 2. After the upgrade of both sides, the model is still served.
    platform.follow(upgrade)
    hospital.follow(section(page("docs/upgrading.md"), "Agent in Kubernetes"))
    assert_serves(first, is_upgraded=True)
    wait_for_reason(space, "BaseModelCurrent", "Retired")

    # 3. The volume is lost. Today's release restores the old backup.
    hospital.type("kubectl -n north scale deployment/north --replicas=0; kubectl -n north delete pods --all")
    no_pods = "kubectl -n datavector scale deployment --all --replicas=0; kubectl -n datavector delete pods --all"
    doc = page("docs/backup-and-restore.md", {"kubectl delete node NODE": no_pods})
    platform.follow(section(doc, "Restore in Kubernetes"))
    wait_for_reason(space, "ModelAvailable", "HospitalsNotHeard")
    hospital.type("kubectl -n north scale deployment/north --replicas=1")
    assert_serves(first, is_upgraded=True)

    # 4. The running agent moves to the successor.
    (upgrade_base,) = re.findall(r"datavector base upgrade .+", page("docs/upgrading.md"))
    platform.type(upgrade_base)
    platform.type(next(line for line in commands(page(INSTALL, {"- base ": "- base-2 "})) if "base import" in line))
    space.patch(POLICY, {"spec": {"baseModelRef": "dinov2-small-v2"}})
    (second,) = space.until(lambda: vectors() - {first})
    assert_serves(second, is_upgraded=True)
