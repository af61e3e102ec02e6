"""CRDs and volumes outlive a Helm release, and the next one copes with them. HELM_VERSION chooses the Helm."""

import copy
import os
import shutil
from contextlib import closing

import pytest
import yaml

from devcluster.local.control_plane import CONTROLLERS, ControlPlane
from devcluster.pages import Terminal, page, section, steps
from devcluster.programs import link_programs
from tests.charts.rendering import CHARTS, for_helm
from tests.cluster.aggregation import Namespace

VOLUME_CONTROLLERS = ("persistentvolume-binder", "pv-protection", "pvc-protection")
OLD_INSTALLATIONS = {
    "kubectl": "kubectl apply --server-side -f old/charts/crds/templates",
    "crds.enabled": "helm install old old/charts/aggregator --set crds.enabled=true && helm uninstall old",
}


class WithVolumes(ControlPlane):
    def controller_flags(self):
        return (f"--controllers={','.join(CONTROLLERS + VOLUME_CONTROLLERS)}", "--pvclaimbinder-sync-period=1s")


@pytest.fixture(scope="module")
def cluster(programs, tmp_path_factory):
    with closing(WithVolumes(tmp_path_factory.mktemp("own") / "control-plane", programs=programs)) as plane:
        yield plane


@pytest.fixture
def terminal(cluster, helm, tmp_path):
    link_programs(tmp_path / "bin", kubectl=cluster.program, helm=helm)
    (tmp_path / "charts").symlink_to(CHARTS)
    environment = {"PATH": f"{tmp_path}/bin:{os.defpath}", "HOME": str(tmp_path), "KUBECONFIG": str(cluster.kubeconfig)}
    return Terminal(tmp_path, environment, tmp_path / "transcript")


@pytest.mark.parametrize("creator", OLD_INSTALLATIONS)
def test_documented_upgrade_adopts_older_crds(cluster, helm, terminal, creator):
    def rules(crd):
        return crd["spec"]["versions"][0]["schema"]["openAPIV3Schema"]["x-kubernetes-validations"]

    crd = yaml.safe_load((CHARTS / "crds/templates/datavectors.yaml").read_text())
    current = copy.deepcopy(rules(crd))
    rules(crd)[0]["message"] = "an older rule"
    old_charts = shutil.copytree(CHARTS, terminal.folder / "old/charts")
    for file in old_charts.rglob("datavectors.yaml"):
        file.write_text(yaml.safe_dump(crd))
    terminal.type(OLD_INSTALLATIONS[creator])
    assert rules(cluster.get("crd/datavectors.datavector.dev")) != current

    _, upgrade = next(steps(for_helm(helm, section(page("docs/upgrading.md"), "Aggregator in Kubernetes"))))
    terminal.type(upgrade)
    assert rules(cluster.get("crd/datavectors.datavector.dev")) == current
    removal = page("docs/operate-the-aggregator.md", {"$ kubectl delete namespace datavector\n": ""})
    terminal.follow(section(removal, "Complete removal"))


def test_agent_gets_its_images_again_after_its_namespace_is_deleted(cluster, terminal):
    space = Namespace(cluster, "east")
    values = "aggregator=localhost:1,tls.secret=none,data.hostPath=/srv/export,state.existingClaim=none"
    install = f"helm install east charts/agent --namespace east --create-namespace --set {values}"

    def bound_volumes():
        return [claim["spec"]["volumeName"] for claim in space.items("pvc") if claim["status"]["phase"] == "Bound"]

    terminal.type(install)
    (left_behind,) = space.until(bound_volumes)
    cluster.delete("namespaces/east")
    terminal.type(install)
    (volume,) = space.until(bound_volumes)

    cluster.delete(f"pv/{left_behind}")
    terminal.type("helm upgrade east charts/agent --namespace east --reset-then-reuse-values")
    terminal.type("helm rollback east --namespace east")
    assert bound_volumes() == [volume] == [item["metadata"]["name"] for item in space.items("pv")]
