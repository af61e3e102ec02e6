"""Wrong values of the agent's chart: helm's notes, a Pod's last lines and a failed check say which one to change."""

from __future__ import annotations

import re
from collections.abc import Callable
from pathlib import Path

import pytest
import yaml

from agent.settings import AgentSettings, Tls
from agent.training import preflight
from datavector.errors import UsageError
from tests.charts.rendering import AGENT, CHARTS, find, render, run_helm
from tests.cluster.aggregation import Namespace, condition
from tests.cluster.client import Cluster
from tests.cluster.kubelet import Kubelet


def test_every_value_that_a_failed_check_names_is_the_charts(tmp_path: Path):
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
    for part, value in (each.split(".") for each in named):
        assert value in values[part]


def test_notes_name_the_values_whose_claim_or_folder_may_be_missing(helm: Path, cluster: Cluster, namespace: str):
    values = {**AGENT, "state": {"existingClaim": "decoded"}}
    install = ("install", "north", str(CHARTS / "agent"), "--dry-run=server", f"--namespace={namespace}")
    notes = run_helm(helm, *install, values=values, kubeconfig=cluster.kubeconfig)
    assert "no PersistentVolumeClaim decoded (value state.existingClaim)" in notes
    assert "/srv/images (value data.hostPath) must be on the Pod's node" in notes


def test_a_job_with_a_wrong_setting_fails_at_once_and_its_pod_says_which(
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
    said = pod["status"]["containerStatuses"][0]["state"]["terminated"]["message"]
    assert "base (DATAVECTOR_AGENT_BASE) has a wrong form" in said
