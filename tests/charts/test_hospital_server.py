"""The inference server of the agent's chart."""

import subprocess
import tomllib

import pytest
import yaml

from agent.settings import PREFIX, AgentSettings
from datavector.apps.pacs.settings import ArchiveSettings
from datavector.config import load_settings
from tests.charts.rendering import AGENT, AGENTS, SERVING, HelmFailed, environment, find, pod_of, render
from tests.integration.processes import ROOT

FULL = AGENTS["serving"]
GPU = "nvidia.com/gpu"


def server_of(objects):
    return pod_of(find(objects, "Deployment", "north-serving"))["spec"]


def test_server_has_no_gpu_and_of_the_agents_files_only_the_models_folder(helm):
    objects = render(helm, "agent", FULL)
    pod = server_of(objects)
    (container,) = pod["containers"]
    assert [mount["subPath"] for mount in container["volumeMounts"] if mount["name"] == "state"] == ["personalised"]
    assert not any(name in str(pod["volumes"]) for name in ("north-tls", "north-data"))
    assert "nvidia.com/gpu" not in container["resources"]["limits"]
    agent = pod_of(find(objects, "CronJob"))
    assert pod["affinity"] == agent["spec"]["affinity"]
    assert pod["affinity"].keys() == {"nodeAffinity", "podAffinity"}
    assert load_settings(AgentSettings, None, {}, prefix=PREFIX, environment=environment(agent)).personalised_model


def test_server_of_the_release_sees_the_agents_rejections_and_admits_nobody(helm):
    objects = render(helm, "agent", {**AGENT, "serving": SERVING})
    server = server_of(objects)
    (mount,) = (mount for mount in server["containers"][0]["volumeMounts"] if mount["name"] == "state")
    state = tomllib.loads(find(objects, "ConfigMap")["data"]["server.toml"])["state"]
    assert (mount["mountPath"], mount["subPath"]) == (f"{state}/personalised", "personalised")
    assert {"name": "state", "persistentVolumeClaim": {"claimName": "north-state"}} in server["volumes"]
    assert not find(objects, "NetworkPolicy", "north-serving")["spec"]["ingress"]


def test_init_container_leaves_a_writable_folder_and_keeps_its_models(helm, tmp_path):
    pod = server_of(render(helm, "agent", FULL))
    (init,), (server,) = pod["initContainers"], pod["containers"]
    assert all(init[key] == server[key] for key in ("image", "securityContext", "resources"))
    assert init["volumeMounts"] == [{"name": "state", "mountPath": "/state"}]
    command = [word.replace("/state", str(tmp_path)) for word in init["command"]]
    folder = tmp_path / "personalised"
    subprocess.run(command, check=True)
    assert folder.stat().st_mode & 0o777 == 0o700
    folder.chmod(0o555)  # to the agent, the kubelet's folder is read-only
    subprocess.run(command, check=True)
    (folder / "signer.crt").touch()
    subprocess.run(command, check=True)
    assert (folder / "signer.crt").exists()


def test_read_write_many_frees_the_server_from_the_agents_node(helm):
    objects = render(helm, "agent", {**FULL, "state": {"accessModes": ["ReadWriteMany"]}})
    assert server_of(objects)["affinity"] == pod_of(find(objects, "CronJob"))["spec"]["affinity"] == FULL["affinity"]


def test_server_with_a_gpu_requires_it_and_must_name_its_nodes(helm):
    options = "--set=serving.gpu.enabled=true,gpu.count=0,gpu.runtimeClassName=nvidia"
    pod = server_of(render(helm, "agent", FULL, options))
    (container,) = pod["containers"]
    assert (container["resources"]["limits"], pod["runtimeClassName"]) == ({"memory": "4Gi", GPU: 1}, "nvidia")
    assert GPU not in pod["initContainers"][0]["resources"]["limits"]
    variables = environment({"spec": pod})
    assert (variables["DATAVECTOR_REQUIRE_GPU"], "NVIDIA_VISIBLE_DEVICES" in variables) == ("1", False)
    with pytest.raises(HelmFailed, match="nodeSelector"):
        render(helm, "agent", {**FULL, "nodeSelector": {}, "affinity": {}}, options)


def test_cronjob_with_a_gpu_must_name_its_nodes_unless_it_is_suspended(helm):
    values = {**FULL, "nodeSelector": {}, "affinity": {}}
    assert find(render(helm, "agent", values, "--set=cronjob.suspend=true"), "CronJob")["spec"]["suspend"]
    with pytest.raises(HelmFailed, match="name the GPU nodes"):
        render(helm, "agent", values)


def test_settings_files_load_and_keep_users_text(helm, tmp_path):
    for name, text in find(render(helm, "agent", FULL), "ConfigMap")["data"].items():
        (tmp_path / name).write_text(text)
    assert load_settings(AgentSettings, tmp_path / "server.toml", {}, prefix=PREFIX).aggregator == AGENT["aggregator"]
    pacs = load_settings(ArchiveSettings, tmp_path / "pacs.toml", {}, prefix=PREFIX)
    assert (pacs.senders, pacs.series) == tuple(FULL["serving"]["pacs"][key] for key in ("senders", "series"))


def test_network_policy_admits_only_the_named_clients_and_pacs(helm):
    policy = find(render(helm, "agent", FULL), "NetworkPolicy", "north-serving")["spec"]
    senders = [{"ipBlock": {"cidr": cidr}} for cidr in ("10.0.0.7/32", "10.0.0.8/32")]
    assert policy["ingress"] == [
        {"ports": [{"port": 8000}, {"port": 8001}], "from": FULL["serving"]["from"]},
        {"ports": [{"port": 11112}], "from": senders},
    ]
    assert policy["egress"] == [{"ports": [{"port": 104}], "to": senders[:1]}]


def test_alerts_are_limited_to_the_namespace_and_both_pods_are_scraped(helm):
    objects = render(helm, "agent", {**FULL, "podMonitor": {"enabled": True}, "prometheusRule": {"enabled": True}})
    groups = find(objects, "PrometheusRule")["spec"]["groups"]
    assert ['{namespace="site",' in rule["expr"] for group in groups for rule in group["rules"]] == [True] * 7
    selector = find(objects, "PodMonitor")["spec"]["selector"]["matchLabels"]
    for kind in ("CronJob", "Deployment"):
        assert selector.items() <= pod_of(find(objects, kind))["metadata"]["labels"].items()


@pytest.mark.parametrize(
    ("assignment", "remedy"),
    [
        ("serving.pacs.results.address=pacs.example.org:104", "serving.pacs.peers"),
        ("serving.pacs.results.aeTitle=", "serving.pacs needs"),
        ("serving.enabled=false", "set serving.enabled"),
        ("state.accessModes={ReadWriteOncePod}", "ReadWriteOnce"),
    ],
)
def test_values_that_cannot_work_are_refused(helm, assignment, remedy):
    with pytest.raises(HelmFailed, match=remedy):
        render(helm, "agent", FULL, f"--set={assignment}")


def test_example_copies_the_servers_volume_as_the_servers_user(helm):
    claim, old, new = yaml.safe_load((ROOT / "examples/move-serving-volume.yaml").read_text())["items"]
    moved = render(helm, "agent", FULL, "--set", f"serving.volume.existingClaim={claim['metadata']['name']}")
    for pod, server in ((old, server_of(render(helm, "agent", FULL))), (new, server_of(moved))):
        assert pod["spec"]["volumes"][0] in server["volumes"]
        assert pod["spec"]["securityContext"].items() <= server["securityContext"].items()
