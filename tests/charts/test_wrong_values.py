"""Wrong values of the agent chart are named by helm's notes, the Pod's termination message and preflight checks."""

import re
from collections.abc import Callable
from pathlib import Path

import pytest
import yaml

from agent.settings import AgentSettings, Tls
from agent.training import preflight
from datavector.errors import UsageError
from devcluster.client import Cluster
from tests.charts.rendering import AGENT, CHARTS, find, render, run_helm
from tests.cluster.aggregation import Namespace, condition
from tests.cluster.kubelet import Kubelet


def test_preflight_remedies_name_only_existing_chart_values(tmp_path: Path):
    tls = Tls(certificate=tmp_path, key=tmp_path, ca=tmp_path)
    settings = AgentSettings.model_validate(
        {"aggregator": "localhost:1", "tls": tls, "state": tmp_path, "training": {"device": "cuda"}}
    )
    with pytest.raises(UsageError, match="no GPU is visible") as refusal:
        preflight.check_device(settings)
    remedies = [*preflight.SETTINGS_BY_CHECK.values(), refusal.value.remedy]
    named = {value for text in remedies for value in re.findall(r"[a-z]+\.[a-zA-Z]+", text.partition("with Helm")[2])}
    assert {"tls.secret", "state.existingClaim", "data.hostPath", "gpu.count"} <= named
    values = yaml.safe_load((CHARTS / "agent" / "values.yaml").read_text())
    for part, value in (dotted_name.split(".") for dotted_name in named):
        assert value in values[part]


def test_install_notes_name_values_of_missing_claim_and_host_path(helm: Path, cluster: Cluster, namespace: str):
    values = {**AGENT, "state": {"existingClaim": "decoded"}}
    install = ("install", "north", str(CHARTS / "agent"), "--dry-run=server", f"--namespace={namespace}")
    notes = run_helm(helm, *install, values=values, kubeconfig=cluster.kubeconfig)
    assert "no PersistentVolumeClaim decoded (value state.existingClaim)" in notes
    assert "/srv/images (value data.hostPath) must be on the Pod's node" in notes


def test_job_with_invalid_setting_fails_without_retry_and_names_the_setting(
    helm: Path, cluster: Cluster, namespace: str, start_kubelet: Callable[..., Kubelet], tmp_path: Path
):
    values = {
        **AGENT,
        "mode": "job",
        "data": {"existingClaim": "images"},
        "extraEnv": [{"name": "DATAVECTOR_AGENT_BASE", "value": "none"}],
    }
    job = find(render(helm, "agent", values, f"--namespace={namespace}"), "Job")
    job["spec"]["template"]["spec"]["containers"][0]["command"] = ["python", "-m", "datavector"]  # the image's
    start_kubelet(volumes=dict.fromkeys(("north-state", "images", "north-tls"), tmp_path))
    space = Namespace(cluster, namespace)
    space.apply(job)
    failed = space.until(lambda: condition(space.items("jobs")[0], "Failed"))
    assert failed["reason"] == "PodFailurePolicy"
    (pod,) = space.items("pods")
    message = pod["status"]["containerStatuses"][0]["state"]["terminated"]["message"]
    assert "base (DATAVECTOR_AGENT_BASE) has a wrong form" in message
