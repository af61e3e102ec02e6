"""The manifests that the charts render from values, and their errors for invalid values."""

import json
from pathlib import Path
from typing import Any

import pytest
import typer
import yaml

from agent.settings import PREFIX, AgentSettings
from aggregator.settings import ClusterReceiverSettings, Limits, OperatorSettings
from datavector.commands.main import command_line
from datavector.config import Section, load_settings
from datavector.data import ManifestOptions
from tests.charts.rendering import (
    AGENT,
    AGENTS,
    AGGREGATOR,
    AGGREGATORS,
    CHARTS,
    NAMESPACE,
    SCHEDULING,
    SERVING,
    HelmFailed,
    Json,
    environment,
    find,
    pod_of,
    render,
)

REQUIRED = "requiredDuringSchedulingIgnoredDuringExecution"
DIGEST = "sha256:" + "0" * 64


# --- Wrong values ---------------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("change", "expected_error"),
    [
        ({"aggregator": ""}, "aggregator is not set"),
        ({"aggregator": "merge.example.org"}, 'aggregator is "merge.example.org", but must be host:port'),
        ({"hospital": "North"}, 'hospital is "North"'),
        ({"base": "sha256:1"}, 'base is "sha256:1"'),
        ({"data": {}}, "set one of data.hostPath, data.nfs and data.existingClaim"),
        ({"data": {"hostPath": "/a", "existingClaim": "b"}}, "exclude one another"),
        ({"data": {"hostPath": "images"}}, 'data.hostPath is "images"'),
        ({"data": {"nfs": {"server": "nas"}}}, "data.nfs.path"),
        ({"data": {"hostPath": "/a", "path": "/b"}}, 'data.path is "/b"'),
        ({"data": {"hostPath": "/a", "path": "b/../../c"}}, 'data.path is "b/../../c"'),
        ({"data": {"hostPath": "/a", "root": "../b"}}, 'data.root is "../b"'),
        ({"data": {"hostPath": "/a", "labels": {"MEL": 1}}}, "/data/labels/MEL"),
        ({"data": {"hostPath": "/a", "validation": 1}}, "/data/validation"),
        ({"data": {"hostPath": "/a", "maxCorrupt": 1.5}}, "/data/maxCorrupt"),
        ({"data": {"folder": "/a"}}, "'folder' not allowed"),
        ({"data": {"hostPath": "/a", "nfs": None}}, "'nfs'"),
        ({"training": None}, "'training'"),
        ({"aggregator": None}, "'aggregator'"),
        ({"tls": {"secret": "a", "certManager": {"issuerRef": {"name": "b"}}}}, "exclude one another"),
        ({"tls": {"certManager": {"issuerRef": {"name": "b"}}}}, "hospital is not set"),
        ({"tls": {"secret": "North_TLS"}}, "/tls/secret"),
        ({"mode": "daemon"}, "/mode"),
        ({"training": {"epochs": -1}}, "/training/epochs"),
        ({"training": {"epochs": 1.5}}, "/training/epochs"),
        ({"training": {"learningRate": 0.01}}, "/training/learningRate"),
        ({"training": {"learningRate": "fast"}}, "/training/learningRate"),
        ({"training": {"batch_size": 8}}, "'batch_size' not allowed"),
        ({"evaluation": {"enabled": "no"}}, "/evaluation/enabled"),
        ({"privacy": {"maxUpdateNormRatio": 0}}, "/privacy/maxUpdateNormRatio"),
        ({"data": {"hostPath": "/a", "filter": {"consent": "yes"}}}, "'filter' not allowed"),
        ({"data": {"hostPath": "/a", "only": {"consent": "yes"}}}, "'only' not allowed"),
        ({"visits": {"smallestClass": 20}}, "'visits' not allowed"),
        ({"tasks": {"evaluate": False}}, "'tasks' not allowed"),
        ({"training": {"again": False}}, "'again' not allowed"),
        (
            {
                "data": {"hostPath": "/a", "consent": {"research": "yes"}},
                "extraEnv": [{"name": f"{PREFIX}DATA__CONSENT", "value": "{}"}],
            },
            "would replace data.consent",
        ),
        ({"gpu": {"count": "all"}}, "/gpu/count"),
        ({"state": {"size": "20GB"}}, "/state/size"),
        ({"state": {"accessModes": ["ReadOnlyMany"]}}, "/state/accessModes"),
        ({"cronjob": {"schedule": "nightly"}}, "/cronjob/schedule"),
        ({"proxy": {"https": "http://p:1", "existingSecret": "p"}}, "proxy.https and proxy.existingSecret"),
        ({"proxy": {"https": "http://me:secret@p:1"}}, "set proxy.existingSecret"),
        ({"proxy": {"https": "socks5://p:1"}}, 'proxy.https is "socks5://p:1"'),
        ({"proxy": {"existingSecret": "p"}}, "networkPolicy.extraPorts must have the proxy's port"),
        ({"networkPolicy": {"extraPorts": [70000]}}, "/networkPolicy/extraPorts"),
        ({"extraEnv": [{"value": "a"}]}, "/extraEnv"),
        ({"serving": {"enabled": True}}, "needs a token"),
        ({"trainig": {"epochs": 3}}, "'trainig' not allowed"),
    ],
    ids=str,
)
def test_invalid_agent_value_is_rejected_by_name(helm: Path, change: Json, expected_error: str):
    with pytest.raises(HelmFailed) as refusal:
        render(helm, "agent", {**AGENT, **change})
    assert expected_error in str(refusal.value)


@pytest.mark.parametrize(
    ("values", "expected_error"),
    [
        ({"crds": {"enable": True}}, "'enable' not allowed"),
        ({"backup": {"caConfigMap": "ca"}}, "needs backup.to"),
        ({"tls": {"secret": "a", "certManager": {"issuerRef": {"name": "b"}}}}, "exclude one another"),
        ({**AGGREGATOR, "service": {"type": "Ingress"}}, "/service/type"),
        ({**AGGREGATOR, "service": {"nodePort": 30000}}, "service.nodePort needs service.type"),
        ({**AGGREGATOR, "service": {"port": 0}}, "/service/port"),
        ({**AGGREGATOR, "denied": ["South!"]}, 'denied has "South!"'),
        ({**AGGREGATOR, "denied": "south"}, "/denied"),
        ({**AGGREGATOR, "denied": None}, "'denied'"),
        ({**AGGREGATOR, "policies": {"Brain_MRI": {}}}, 'policies has the name "Brain_MRI"'),
        ({**AGGREGATOR, "policies": {"brain": "tiny"}}, "/policies/brain"),
        ({**AGGREGATOR, "policies": {"brain": {"trigger": {"minHospital": 8}}}}, "'minHospital' not allowed"),
        ({**AGGREGATOR, "baseModels": {"tiny": {"digest": "a"}}}, "'digest' not allowed"),
        ({**AGGREGATOR, "image": {"digest": "0.9.0"}}, "/image/digest"),
        ({**AGGREGATOR, "logLevel": "loud"}, "/logLevel"),
        ({**AGGREGATOR, "backup": {"restore": "newest"}}, "the target to restore from"),
        ({**AGGREGATOR, "backup": {"to": "s3://a/b", "existingClaim": "c"}}, "backups have one target"),
        ({**AGGREGATOR, "baseModels": {"Tiny": {}}}, 'baseModels has the name "Tiny"'),
        ({**AGGREGATOR, "limits": {"calls": 0}}, "/limits/calls"),
        ({**AGGREGATOR, "limits": {"uploads": 3}}, "'uploads' not allowed"),
        ({**AGGREGATOR, "store": {"size": "big"}}, "/store/size"),
        (
            {**AGGREGATOR, "store": {"accessModes": ["ReadWriteOncePod"]}},
            "receiver, operator and Jobs share the volume",
        ),
        (
            {**AGGREGATOR, "operator": {"affinity": {"podAffinity": {REQUIRED: [{"topologyKey": "zone"}]}}}},
            "keeps Pods beside the volume",
        ),
        ({**AGGREGATOR, "operator": {"replicas": 2}}, "'replicas' not allowed"),
        ({"tls": {"secret": "mine"}}, "tls.secret needs signing.secret"),
        ({"signing": {"secret": "mine", "unsigned": True}}, "exclude one another"),
        ({"serving": {"enabled": True}}, "needs a token"),
        ({**AGGREGATOR, "serving": {"web": True}}, "set serving.token"),
        ({**AGGREGATORS["serving on a gpu"], "image": {"digest": f"sha256:{'0' * 64}"}}, "image.gpuDigest"),
        ({**AGGREGATORS["serving on a gpu"], "image": {"gpuDigest": f"sha256:{'0' * 64}"}}, "image.gpuDigest"),
        ({**AGGREGATOR, "serving": {"atMostDays": 1}}, "'atMostDays' not allowed"),
        ({**AGGREGATOR, "serving": {"largest": 0}}, "/serving/largest"),
        ({**AGGREGATOR, "networkPolicy": {"apiServerPorts": []}}, "/networkPolicy/apiServerPorts"),
        ({**AGGREGATOR, "serviceMonitor": {"interval": "often"}}, "/serviceMonitor/interval"),
    ],
    ids=str,
)
def test_invalid_aggregator_value_is_rejected_by_name(helm: Path, values: Json, expected_error: str):
    with pytest.raises(HelmFailed) as refusal:
        render(helm, "aggregator", values)
    assert expected_error in str(refusal.value)


@pytest.mark.parametrize(("chart", "values"), [("agent", AGENT), ("aggregator", AGGREGATOR)])
def test_image_digest_pins_all_containers(helm: Path, chart: str, values: Json):
    pinned = {"repository": "example.org/datavector", "digest": f"sha256:{'a' * 64}"}
    pods = list(filter(None, map(pod_of, render(helm, chart, {**values, "image": pinned}))))
    images = {container["image"] for pod in pods for container in pod["spec"]["containers"]}
    assert images == {f"example.org/datavector@{pinned['digest']}"}


# --- The agent ------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("name", AGENTS)
def test_agent_settings_load_from_rendered_environment(helm: Path, name: str):
    pod = agent_pod(render(helm, "agent", {"hospital": "north", **AGENTS[name]}))
    settings = load_settings(AgentSettings, None, {}, prefix=PREFIX, environment=environment(pod))
    assert settings.hospital == "north"
    assert settings.aggregator == "merge.example.org:8443"


def test_agent_chart_defaults_match_settings_defaults(helm: Path):
    pod = agent_pod(render(helm, "agent", {"hospital": "north", **AGENT}))
    from_chart = load_settings(AgentSettings, None, {}, prefix=PREFIX, environment=environment(pod)).model_dump()
    defaults = AgentSettings.model_validate(
        {
            "hospital": "north",
            "aggregator": AGENT["aggregator"],
            "state": "/state",
            "metrics_port": 9090,
            "data": {"path": "/data"},
            "tls": {"certificate": "/tls/tls.crt", "key": "/tls/tls.key", "ca": "/tls/ca.crt"},
        }
    )
    assert from_chart == defaults.model_dump()


def test_chart_values_reach_agent_settings(helm: Path):
    values: Json = {"mode": "job", "data": {"hostPath": "/a", "path": "b/manifest.csv"}, "policy": "p", "base": DIGEST}
    values["datasheet"] = "b/about.toml"
    values["data"] |= {"columns": {"label": "dx"}, "labels": {'no "x" & <y>': "naïve", "1": ""}, "root": "images"}
    values["training"] = {"epochs": 1000000, "learningRate": "0.0003", "device": "cuda"}
    values |= {"evaluation": {"enabled": False, "maxPerDay": 1}, "privacy": {"maxUpdateNormRatio": 2.5, "minNoise": 0}}
    pod = agent_pod(render(helm, "agent", {**AGENT, **values, "hospital": "north"}))
    settings = load_settings(AgentSettings, None, {}, prefix=PREFIX, environment=environment(pod))
    assert settings.data is not None
    assert str(settings.data.path) == "/data/b/manifest.csv"
    assert settings.data.manifest_options(()) == ManifestOptions(
        columns={"label": "dx"}, labels={'no "x" & <y>': "naïve", "1": ""}, root=Path("/data/images")
    )
    assert (settings.policy, settings.base, settings.datasheet) == ("p", DIGEST, Path("/data/b/about.toml"))
    assert (settings.training.epochs, settings.training.learning_rate) == (1000000, 0.0003)
    assert (settings.training.device, settings.privacy.min_noise) == ("cuda", 0)
    assert (settings.evaluation.enabled, settings.privacy.max_update_norm_ratio, settings.evaluation.max_per_day) == (
        False,
        2.5,
        1,
    )


@pytest.mark.parametrize(
    ("mode", "command"), [("deployment", ["agent"]), ("job", ["agent", "--once"]), ("cronjob", ["agent", "--once"])]
)
def test_job_and_cronjob_modes_run_agent_with_once_flag(helm: Path, mode: str, command: list[str]):
    spec = agent_pod(render(helm, "agent", {**AGENT, "mode": mode}))["spec"]
    assert [container["args"] for container in spec["containers"]] == [command]


def test_cronjob_has_deadline_only_if_configured(helm: Path):
    def spec(**cronjob: object) -> Json:
        objects = render(helm, "agent", {**AGENT, "mode": "cronjob", "cronjob": cronjob})
        job_spec: Json = find(objects, "CronJob")["spec"]["jobTemplate"]["spec"]
        return job_spec

    assert "activeDeadlineSeconds" not in spec()
    assert spec(deadlineSeconds=3600) == {**spec(), "activeDeadlineSeconds": 3600}


def test_job_name_changes_only_with_its_spec(helm: Path):
    def job(**change: object) -> Json:
        return find(render(helm, "agent", {**AGENT, "mode": "job", **change}), "Job")

    first = job()
    same = job(networkPolicy={"enabled": False})
    assert first == same
    for change in ({"training": {"epochs": 3}}, {"job": {"backoffLimit": 1}}, {"image": {"tag": "2"}}):
        assert job(**change)["metadata"]["name"] != first["metadata"]["name"]


def test_chart_version_bump_does_not_change_job_spec(helm: Path, tmp_path: Path):
    chart = tmp_path / "agent"
    chart.mkdir()
    for path in (CHARTS / "agent").rglob("*"):
        if path.is_file():
            (chart / path.relative_to(CHARTS / "agent")).parent.mkdir(parents=True, exist_ok=True)
            (chart / path.relative_to(CHARTS / "agent")).write_bytes(path.read_bytes())
    chart_file = chart / "Chart.yaml"
    chart_file.write_text(chart_file.read_text().replace("\nversion: ", "\nversion: 9"))
    values = {**AGENT, "mode": "job"}
    assert find(render(helm, str(chart), values), "Job")["spec"] == find(render(helm, "agent", values), "Job")["spec"]


def test_longest_release_name_fits_name_limits_except_in_cronjob_mode(helm: Path):
    for chart, values in (("agent", {**AGENT, "mode": "job"}), ("aggregator", AGGREGATOR)):
        for manifest in render(helm, chart, values, release="r" * 53):
            if not manifest["kind"].startswith("PersistentVolume"):  # those may have 253 characters
                assert len(manifest["metadata"]["name"]) <= 63
    with pytest.raises(HelmFailed, match="too long for mode cronjob"):
        render(helm, "agent", {**AGENT, "mode": "cronjob"}, release="r" * 53)


def test_persistent_volume_name_depends_on_host_path(helm: Path):
    def volume(folder: str) -> Json:
        objects = render(helm, "agent", {**AGENT, "data": {"hostPath": folder}})
        return find(objects, "PersistentVolume")

    assert volume("/a")["metadata"]["name"] != volume("/b")["metadata"]["name"]
    assert volume("/a") == volume("/a")


def test_gpu_is_requested_for_agent_but_not_for_preflight_pod(helm: Path):
    objects = render(helm, "agent", AGENTS["gpu"])
    spec = agent_pod(objects)["spec"]
    assert spec["containers"][0]["resources"]["limits"] == {"nvidia.com/gpu": 2}
    assert spec["runtimeClassName"] == "nvidia"
    preflight = find(objects, "Pod")
    assert preflight["spec"]["containers"][0]["resources"] == {}
    assert environment(preflight)[f"{PREFIX}TRAINING__DEVICE"] == "cpu"


def test_pods_that_request_a_gpu_do_not_fall_back_to_the_cpu(helm: Path):
    objects = render(helm, "agent", {**AGENTS["three values"], "gpu": {"count": 1}})
    assert environment(agent_pod(objects))[f"{PREFIX}TRAINING__DEVICE"] == "cuda"
    server = find(render(helm, "aggregator", AGGREGATORS["serving on a gpu"]), "Deployment", "north-serving")
    assert environment(server["spec"]["template"])["DATAVECTOR_REQUIRE_GPU"] == "1"


def test_pods_without_gpu_request_hide_nvidia_devices(helm: Path):
    for name in ("three values", "scheduled cronjob"):
        assert environment(agent_pod(render(helm, "agent", AGENTS[name])))["NVIDIA_VISIBLE_DEVICES"] == "void"
    with_gpu = render(helm, "agent", AGENTS["gpu"])
    assert "NVIDIA_VISIBLE_DEVICES" not in environment(agent_pod(with_gpu))  # the device plugin says which
    assert environment(find(with_gpu, "Pod"))["NVIDIA_VISIBLE_DEVICES"] == "void"


def test_agent_network_policy_allows_egress_only_to_aggregator_proxy_and_dns(helm: Path):
    policy = find(render(helm, "agent", AGENTS["proxy"]), "NetworkPolicy")["spec"]
    dns, others = policy["egress"]
    assert {port["port"] for port in dns["ports"]} == {53, 5353}
    assert [port["port"] for port in others["ports"]] == [8443, 3128]
    assert others["to"] == [{"ipBlock": {"cidr": "203.0.113.7/32"}}]
    assert [port["port"] for rule in policy["ingress"] for port in rule["ports"]] == [9090]
    closed = find(render(helm, "agent", AGENTS["proxy with a password"]), "NetworkPolicy")["spec"]
    assert not closed["ingress"]
    assert [port["port"] for port in closed["egress"][1]["ports"]] == [8443, 3128]


def test_proxy_url_with_password_comes_from_secret(helm: Path):
    (variable,) = (
        env_var
        for env_var in agent_pod(render(helm, "agent", AGENTS["proxy with a password"]))["spec"]["containers"][0]["env"]
        if env_var["name"] == "https_proxy"
    )
    assert variable["valueFrom"] == {"secretKeyRef": {"name": "proxy", "key": "https_proxy"}}


def test_cert_manager_certificate_has_hospital_spiffe_identity(helm: Path):
    objects = render(helm, "agent", AGENTS["cert-manager"])
    certificate = find(objects, "Certificate")["spec"]
    assert certificate["uris"] == ["spiffe://example.org/hospital/north"]
    assert certificate["usages"] == ["digital signature", "client auth"]
    assert "dnsNames" not in certificate
    (secret,) = (volume["secret"] for volume in agent_pod(objects)["spec"]["volumes"] if "secret" in volume)
    assert secret["secretName"] == certificate["secretName"]


# --- The aggregator -------------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("values", "secrets"),
    [
        ({}, ["releases-tls", "aggregator-tls"]),
        ({"tls": {"secret": "mine"}, "signing": {"unsigned": True}}, ["mine"]),
        ({"signing": {"secret": "mine"}}, ["mine", "aggregator-tls"]),
    ],
)
def test_aggregator_secret_names_default_to_those_of_certs_secret_command(helm: Path, values: Json, secrets: list[str]):
    objects = render(helm, "aggregator", values)
    volumes = [
        volume for part in ("operator", "receiver") for volume in pod(objects, f"north-{part}")["spec"]["volumes"]
    ]
    assert [volume["secret"]["secretName"] for volume in volumes if "secret" in volume] == secrets
    assert "Certificate" not in {manifest["kind"] for manifest in objects}


@pytest.mark.parametrize(("hospital", "secret"), [("", "north-tls"), ("east", "east-tls")])
def test_agent_secret_name_defaults_to_that_of_certs_secret_command(helm: Path, hospital: str, secret: str):
    objects = render(helm, "agent", {**AGENT, "tls": {}, "hospital": hospital})
    volumes = agent_pod(objects)["spec"]["volumes"]
    assert [volume["secret"]["secretName"] for volume in volumes if "secret" in volume] == [secret]
    assert "Certificate" not in {manifest["kind"] for manifest in objects}


def test_crds_are_rendered_only_if_enabled_and_outside_the_release(helm: Path):
    enabled = {"crds": {"enabled": True}}
    release = render(helm, "aggregator", {})
    assert render(helm, "aggregator", {}, "--include-crds") == release
    assert render(helm, "aggregator", enabled) == release
    added = [manifest for manifest in render(helm, "aggregator", enabled, "--include-crds") if manifest not in release]
    assert sorted(added, key=str) == sorted(render(helm, "crds", {}), key=str)


def test_numeric_policy_quantities_are_rendered_as_strings(helm: Path):
    resources = {"requests": {"cpu": 0.5, "memory": 2000000000}, "limits": {"cpu": 2, "memory": "6Gi"}}
    objects = render(
        helm, "aggregator", {"policies": {"brain": {"baseModelRef": "b", "job": {"resources": resources}}}}
    )
    assert find(objects, "MergePolicy")["spec"]["job"]["resources"] == {
        "requests": {"cpu": "0.5", "memory": "2000000000"},
        "limits": {"cpu": "2", "memory": "6Gi"},
    }


@pytest.mark.parametrize(("restore", "at"), [("", []), ("newest", []), ("2026-12-20", ["--at=2026-12-20"])])
def test_backup_target_adds_init_container_that_restores_empty_store(helm: Path, restore: str, at: list[str]):
    objects = render(helm, "aggregator", {"backup": {"existingClaim": "copies", "restore": restore}})
    (container,) = pod(objects, "north-receiver")["spec"]["initContainers"]
    assert container["args"] == ["restore", "--store=/store", "--from=/backup", "--if-empty", *at]


@pytest.mark.parametrize("target", [{"existingClaim": "copies"}, {"to": "s3://copies", "caConfigMap": "ca"}])
def test_restore_never_makes_receiver_independent_of_backup_target(helm: Path, target: Json):
    objects = render(helm, "aggregator", {"backup": {**target, "restore": "never"}})
    defaults = render(helm, "aggregator", {})
    for kind in ("Deployment", "NetworkPolicy"):
        assert find(objects, kind, "north-receiver") == find(defaults, kind, "north-receiver")


def test_backup_and_restore_trust_the_private_ca_and_reach_only_the_object_store(helm: Path):
    values = AGGREGATORS["copies to an object store"]
    objects = render(helm, "aggregator", values)
    job = find(objects, "CronJob")["spec"]["jobTemplate"]["spec"]
    assert job["activeDeadlineSeconds"] == 3600
    backup = job["template"]["spec"]
    receiver = pod(objects, "north-receiver")["spec"]
    for part, spec, containers in (("backup", backup, "containers"), ("receiver", receiver, "initContainers")):
        (container,) = spec[containers]
        (volume,) = (volume for volume in spec["volumes"] if "configMap" in volume)
        (mount,) = (mount for mount in container["volumeMounts"] if mount["name"] == volume["name"])
        assert volume["configMap"]["name"] == "s3-ca"
        assert {"name": "AWS_CA_BUNDLE", "value": f"{mount['mountPath']}/ca.crt"} in container["env"]
        _, to_target = find(objects, "NetworkPolicy", f"north-{part}")["spec"]["egress"]
        assert to_target == {"ports": [{"port": 9000}], "to": values["networkPolicy"]["backupTo"]}
    assert "envFrom" not in receiver["containers"][0], "the process that faces the internet has no key"


def test_backups_to_a_claim_run_on_the_receivers_node_also_with_shared_storage(helm: Path):
    values = {**AGGREGATORS["shared storage"], "backup": {"existingClaim": "copies"}, "receiver": SCHEDULING}
    objects = render(helm, "aggregator", values)
    spec = find(objects, "CronJob")["spec"]["jobTemplate"]["spec"]["template"]["spec"]
    (term,) = spec["affinity"]["podAffinity"][REQUIRED]
    assert term["labelSelector"] == find(objects, "Deployment", "north-receiver")["spec"]["selector"]
    assert spec["tolerations"] == SCHEDULING["tolerations"]


def test_only_operator_is_bound_to_role_from_roles_file(helm: Path):
    objects = render(helm, "aggregator", AGGREGATOR)
    rules = yaml.safe_load((CHARTS / "aggregator" / "roles" / "operator.yaml").read_text())["rules"]
    rules[-1]["resourceNames"] = ["north-denied"]
    assert find(objects, "Role", "north-operator")["rules"] == rules
    assert [subject["name"] for subject in find(objects, "RoleBinding")["subjects"]] == ["north-operator"]


def test_operator_syncs_deny_list_to_path_that_receiver_reads(helm: Path):
    objects = render(helm, "aggregator", AGGREGATORS["denied"])
    assert find(objects, "ConfigMap", "north-denied")["data"]["denied"].split() == AGGREGATORS["denied"]["denied"]
    operator, receiver = (environment(pod(objects, f"north-{part}")) for part in ("operator", "receiver"))
    assert operator["DATAVECTOR_OPERATOR_DENY_LIST_CONFIG_MAP"] == "north-denied"
    assert receiver["DATAVECTOR_RECEIVER_TLS__DENY_LIST"] == f"{operator['DATAVECTOR_OPERATOR_STORE']}/denied"


@pytest.mark.parametrize(("part", "settings"), [("receiver", ClusterReceiverSettings), ("operator", OperatorSettings)])
def test_aggregator_settings_load_from_rendered_environment(helm: Path, part: str, settings: type[Section]):
    variables = environment(pod(render(helm, "aggregator", AGGREGATORS["limits"]), f"north-{part}"))
    load_settings(settings, None, {}, prefix=f"DATAVECTOR_{part.upper()}_", environment=variables)


def test_receiver_limits_are_chart_values_with_matching_defaults(helm: Path):
    prefix = "DATAVECTOR_RECEIVER_LIMITS__"
    variables = environment(pod(render(helm, "aggregator", AGGREGATOR), "north-receiver"))
    limits = {name.removeprefix(prefix).lower(): value for name, value in variables.items() if name.startswith(prefix)}
    assert limits.keys() == Limits.model_fields.keys()
    assert Limits.model_validate(limits) == Limits()
    changed = environment(pod(render(helm, "aggregator", AGGREGATORS["limits"]), "north-receiver"))
    assert (changed[f"{prefix}CALLS"], changed[f"{prefix}POLL_SECONDS"]) == ("1000000", "0.5")


def test_selectors_do_not_change_with_values(helm: Path):
    for chart, sets in (("agent", AGENTS), ("aggregator", AGGREGATORS)):
        selectors = {
            str((manifest["metadata"]["name"], manifest["spec"]["selector"]))
            for name in (next(iter(sets)), "scheduling", "cert-manager")  # labels, and the hospital's name
            for manifest in render(helm, chart, sets[name])
            if manifest["kind"] == "Deployment"
        }
        assert len(selectors) == {"agent": 1, "aggregator": 3}[chart]


def test_custom_affinity_is_merged_with_volume_affinity(helm: Path):
    affinity = pod(render(helm, "aggregator", AGGREGATORS["scheduling"]), "north-receiver")["spec"]["affinity"]
    assert affinity.keys() == {"nodeAffinity", "podAffinity"}


def test_cert_manager_certificate_covers_external_and_in_cluster_aggregator_names(helm: Path):
    certificate = find(render(helm, "aggregator", AGGREGATORS["cert-manager"]), "Certificate", "north-tls")["spec"]
    assert certificate["uris"] == ["spiffe://example.org/aggregator"]
    assert certificate["usages"] == ["digital signature", "server auth"]
    assert {"merge.example.org", "north-receiver.site.svc"} <= set(certificate["dnsNames"])


@pytest.mark.parametrize(("values", "secret"), [("no value", "releases-tls"), ("cert-manager", "north-releases")])
def test_only_operator_mounts_release_signing_key(helm: Path, values: str, secret: str):
    objects = render(helm, "aggregator", AGGREGATORS[values])
    if secret == "north-releases":
        certificate = find(objects, "Certificate", "north-releases")["spec"]
        assert (certificate["secretName"], certificate["uris"]) == (secret, ["spiffe://example.org/releases"])
    (volume,) = (
        pod_volume for pod_volume in pod(objects, "north-operator")["spec"]["volumes"] if "secret" in pod_volume
    )
    (container,) = pod(objects, "north-operator")["spec"]["containers"]
    (mount,) = (volume_mount for volume_mount in container["volumeMounts"] if volume_mount["name"] == volume["name"])
    assert volume["secret"]["secretName"] == secret
    paths = {env_var["value"] for env_var in container["env"] if "_SIGNING__" in env_var["name"]}
    assert paths == {f"{mount['mountPath']}/tls.crt", f"{mount['mountPath']}/tls.key"}
    assert secret not in str(pod(objects, "north-receiver"))


def test_unsigned_aggregator_has_no_signing_key_and_says_so_to_operator_and_servers(helm: Path):
    objects = render(helm, "aggregator", AGGREGATORS["unsigned"] | AGGREGATORS["cert-manager"])
    variables = environment(pod(objects, "north-operator"))
    settings = load_settings(OperatorSettings, None, {}, prefix="DATAVECTOR_OPERATOR_", environment=variables)
    assert (settings.unsigned, settings.signing) == (True, None)
    assert "north-releases" not in str(objects)
    assert "--unsigned" in pod(objects, "north-serving")["spec"]["containers"][0]["args"]


def test_service_monitor_selects_metrics_of_all_aggregator_pods(helm: Path):
    objects = render(helm, "aggregator", AGGREGATORS["monitoring"])
    monitor = find(objects, "ServiceMonitor")
    service = find(objects, "Service", "north-metrics")
    assert monitor["spec"]["selector"]["matchLabels"].items() <= service["metadata"]["labels"].items()
    assert monitor["spec"]["endpoints"][0]["port"] in [port["name"] for port in service["spec"]["ports"]]
    for name in ("north-receiver", "north-operator", "north-serving"):
        assert service["spec"]["selector"].items() <= pod(objects, name)["metadata"]["labels"].items()
    assert not service["spec"]["selector"].items() <= find(objects, "Pod")["metadata"]["labels"].items()


def test_prometheus_rule_uses_release_namespace_and_chart_settings(helm: Path):
    def rules(**settings: object) -> dict[str, Json]:
        values = {**AGGREGATOR, "prometheusRule": {"enabled": True, **settings}}
        spec = find(render(helm, "aggregator", values), "PrometheusRule")["spec"]
        return {rule["alert"]: rule for group in spec["groups"] for rule in group["rules"]}

    default_rules = yaml.safe_load((CHARTS / "aggregator" / "rules.yaml").read_text())
    assert [*rules()] == [rule["alert"] for group in default_rules["groups"] for rule in group["rules"]]
    last_seen_metric = f'datavector_receiver_hospital_last_seen_timestamp_seconds{{namespace="{NAMESPACE}",}}'
    away = rules(hospitalAwayDays=7)["DataVectorHospitalAway"]
    assert (
        away["expr"]
        == f"time() - max by (namespace, job, hospital) (last_over_time({last_seen_metric}[3m])) > 7 * 86400"
    )
    assert away["annotations"]["runbook"] == "docs/operate-the-aggregator.md#deny-list"
    linked = rules(docsUrl="https://git.example.org/docs/")["DataVectorHospitalAway"]["annotations"]
    assert linked["runbook_url"] == "https://git.example.org/docs/operate-the-aggregator.md#deny-list"


def test_serving_pod_mounts_releases_but_neither_vectors_nor_tls_key(helm: Path):
    def mounted_folders(**serving: object) -> set[str]:
        values = {**AGGREGATORS["serving"], "serving": SERVING | serving}
        spec = pod(render(helm, "aggregator", values), "north-serving")["spec"]
        (secret,) = (volume["secret"] for volume in spec["volumes"] if volume["name"] == "tls")
        assert secret == {"secretName": "aggregator-tls", "items": [{"key": "ca.crt", "path": "ca.crt"}]}
        mounts = [mount for mount in spec["containers"][0]["volumeMounts"] if mount["name"] == "store"]
        assert all(mount["readOnly"] and mount["mountPath"] == f"/store/{mount['subPath']}" for mount in mounts)
        return {mount["subPath"] for mount in mounts}

    assert mounted_folders() == {"releases", "overview"}
    assert mounted_folders(web=True) == {"releases", "seen", "overview"}


@pytest.mark.parametrize(
    ("limit", "expected"), [("0.5Gi", "0.5Gi"), ("800M", "800M"), (600_000_000, 600_000_000), ("1G", "768Mi")]
)
def test_inference_server_requests_at_most_its_limit(helm: Path, limit: str | int, expected: str | int):
    values = {"serving": AGGREGATORS["serving"]["serving"] | {"resources": {"limits": {"memory": limit}}}}
    (container,) = pod(render(helm, "aggregator", values), "north-serving")["spec"]["containers"]
    assert container["resources"]["requests"]["memory"] == expected


def test_serving_gpu_gives_one_gpu_to_the_server_container_only(helm: Path):
    objects = render(helm, "aggregator", AGGREGATORS["serving on a gpu"])
    spec = pod(objects, "north-serving")["spec"]
    assert spec["containers"][0]["resources"]["limits"] == {"memory": "4Gi", "nvidia.com/gpu": 1}
    assert spec["runtimeClassName"] == "nvidia"
    assert json.dumps(objects).count('"nvidia.com/gpu": 1') == 1
    assert json.dumps(objects).count("datavector-aggregator-gpu") == 1


def test_gpu_server_on_the_stores_node_needs_a_node_selector(helm: Path):
    values = {**AGGREGATOR, "serving": {"enabled": True, "open": True, "gpu": {"enabled": True}}}
    with pytest.raises(HelmFailed, match=r"serving\.policy"):
        render(helm, "aggregator", values)
    objects = render(helm, "aggregator", values, "--set=serving.policy=trial,serving.gpu.resource=nvidia.com/mig-1g")
    tolerated = [toleration["key"] for toleration in pod(objects, "north-serving")["spec"]["tolerations"]]
    assert tolerated == ["nvidia.com/gpu", "nvidia.com/mig-1g"]
    assert "tolerations" not in pod(objects, "north-receiver")["spec"]


def test_agent_and_preflight_mount_further_claims_read_only(helm: Path):
    mount = {"name": "archive", "mountPath": "/archive", "readOnly": True}
    volumes = [{"name": "archive", "persistentVolumeClaim": {"claimName": "archive"}}, {"name": "x", "emptyDir": {}}]
    objects = render(helm, "agent", {**AGENTS["three values"], "extraVolumes": volumes, "extraVolumeMounts": [mount]})
    for spec in (agent_pod(objects)["spec"], find(objects, "Pod")["spec"]):
        assert spec["containers"][0]["volumeMounts"][-1] == mount
        assert spec["volumes"][-2]["persistentVolumeClaim"] == {"claimName": "archive", "readOnly": True}
        assert spec["volumes"][-1] == volumes[-1]


def test_serving_gpu_rolls_out_without_a_spare_gpu(helm: Path):
    deployment = find(render(helm, "aggregator", AGGREGATORS["serving on a gpu"]), "Deployment", "north-serving")
    assert deployment["spec"]["strategy"] == {"rollingUpdate": {"maxSurge": 0, "maxUnavailable": 1}}


@pytest.mark.parametrize(
    ("image", "expected"),
    [
        ({"repository": "site", "tag": "test"}, "site-gpu:test"),
        (
            {"repository": "site", "digest": f"sha256:{'0' * 64}", "gpuDigest": f"sha256:{'1' * 64}"},
            f"site-gpu@sha256:{'1' * 64}",
        ),
    ],
)
def test_serving_gpu_image_follows_the_image_values(helm: Path, image: dict[str, str], expected: str):
    values = {**AGGREGATORS["serving on a gpu"], "image": image, "global": {"imageRegistry": "mirror.example.org"}}
    (container,) = pod(render(helm, "aggregator", values), "north-serving")["spec"]["containers"]
    assert container["image"] == f"mirror.example.org/{expected}"


@pytest.mark.parametrize("name", ["serving", "scheduling"])
def test_serve_command_parses_chart_arguments_and_its_files_are_mounted(helm: Path, name: str):
    objects = render(helm, "aggregator", AGGREGATORS[name])
    (container,) = pod(objects, "north-serving")["spec"]["containers"]
    command, *arguments = container["args"]
    program: Any = typer.main.get_command(command_line())
    serve = program.commands[command]
    options = serve.make_context(command, arguments).params
    files = {options[option].parent for option in ("ca", "token", "certificate", "key") if options[option]}
    mounted = {Path(mount["mountPath"]) for mount in container["volumeMounts"]}
    assert files == ({Path("/tls"), Path("/token"), Path("/https")} if name == "serving" else {Path("/tls")})
    assert files | {options["source"] / "releases"} <= mounted
    ports = {port["name"]: port["containerPort"] for port in container["ports"]}
    listening = [int(options[option].rpartition(":")[2]) for option in ("listen", "grpc")]
    assert [ports["http"], ports["grpc"], ports["metrics"]] == [*listening, options["metrics_port"]]
    assert container["readinessProbe"]["exec"]["command"][-1] == f"http{'s' if options['key'] else ''}://127.0.0.1:8000"


def test_log_format_reaches_receiver_and_operator(helm: Path):
    objects = render(helm, "aggregator", {**AGGREGATOR, "logFormat": "json"})
    assert environment(pod(objects, "north-receiver"))["DATAVECTOR_RECEIVER_LOG_FORMAT"] == "json"
    assert "--log-format=json" in pod(objects, "north-operator")["spec"]["containers"][0]["args"]


@pytest.mark.parametrize(("part", "settings"), [("receiver", ClusterReceiverSettings), ("operator", OperatorSettings)])
def test_log_level_reaches_receiver_and_operator(helm: Path, part: str, settings: type[Section]):
    prefix = f"DATAVECTOR_{part.upper()}_"
    variables = environment(pod(render(helm, "aggregator", {**AGGREGATOR, "logLevel": "debug"}), f"north-{part}"))
    assert load_settings(settings, None, {}, prefix=prefix, environment=variables).log_level == "debug"


def test_network_policies_deny_receiver_and_serving_egress_and_all_job_traffic(helm: Path):
    objects = render(helm, "aggregator", AGGREGATORS["scheduling"])
    receiver, serving, job = (
        find(objects, "NetworkPolicy", f"north-{part}")["spec"] for part in ("receiver", "serving", "job")
    )
    assert receiver["policyTypes"] == serving["policyTypes"] == job["policyTypes"] == ["Ingress", "Egress"]
    assert receiver.keys() == serving.keys() == {"podSelector", "policyTypes", "ingress"}
    assert job.keys() == {"podSelector", "policyTypes"}


def test_only_operator_mounts_service_account_token(helm: Path):
    for chart, values in (("agent", AGENT), ("aggregator", AGGREGATOR)):
        for manifest in render(helm, chart, values):
            if template := pod_of(manifest):
                is_operator = manifest["metadata"]["name"] == "north-operator"
                assert template["spec"]["automountServiceAccountToken"] is is_operator


# --- Both -----------------------------------------------------------------------------------------------------


@pytest.mark.parametrize(("chart", "values"), [("agent", AGENT), ("aggregator", AGGREGATOR)])
@pytest.mark.parametrize(
    ("serving", "expected"),
    [
        ({"token": "mine"}, {"--token=/token/token", "--max-stale-days=7"}),
        ({"token": "mine", "open": True}, {"--token=/token/token", "--max-stale-days=7"}),
        ({"open": True, "maxStaleDays": 0}, {"--open", "--max-stale-days=0"}),
    ],
)
def test_server_has_a_token_and_a_limit_on_staleness_unless_told_otherwise(
    helm: Path, chart: str, values: Json, serving: Json, expected: set[str]
):
    objects = render(helm, chart, {**values, "serving": {"enabled": True, **serving}})
    (container,) = pod(objects, "north-serving")["spec"]["containers"]
    assert {flag for flag in container["args"] if flag.startswith(("--token", "--open", "--max-stale"))} == expected


@pytest.mark.parametrize(("chart", "sets"), [("agent", AGENTS), ("aggregator", AGGREGATORS)])
def test_registry_mirror_and_unset_user_apply_to_all_pods(helm: Path, chart: str, sets: Json):
    mirrored, without_user = (
        [template["spec"] for manifest in render(helm, chart, sets[name]) if (template := pod_of(manifest))]
        for name in ("mirror", "user of the cluster's choice")
    )
    assert len(mirrored) == {"agent": 2, "aggregator": 4}[chart]  # with that of `helm test`
    for spec in mirrored:
        assert spec["containers"][0]["image"].startswith("mirror.example.org:5000/a/datavector-")
        assert spec["imagePullSecrets"] == [{"name": "registry"}]
    assert not any(
        key in str(spec) for spec in without_user for key in ("runAsUser", "runAsGroup", "fsGroup'", "10001")
    )


def agent_pod(objects: list[Json]) -> Json:
    """The agent's Pod, of whatever mode."""
    pods = filter(None, map(pod_of, objects))
    (template,) = (pod for pod in pods if pod["metadata"]["labels"]["app.kubernetes.io/component"] == "agent")
    return template


def pod(objects: list[Json], name: str) -> Json:
    """The Pod of a Deployment."""
    template = pod_of(find(objects, "Deployment", name))
    assert template is not None
    return template
