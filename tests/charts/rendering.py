"""Sample chart values, and helpers to render charts with helm and inspect the result."""

import json
import re
import subprocess
from functools import cache
from pathlib import Path
from typing import Any

import yaml

from agent.settings import PREFIX, AgentSettings
from datavector.config import load_settings

Json = dict[str, Any]

CHARTS = Path(__file__).parents[2] / "charts"
MIN_KUBE_VERSION = "1.32.0"  # passed explicitly: a helm built from source has no sensible default
NAMESPACE = "site"

# Realistic sets of values, by scenario. Together they exercise every template.
AGENT: Json = {
    "aggregator": "merge.example.org:8443",
    "data": {"hostPath": "/srv/images"},
    "tls": {"secret": "north-tls"},
}
SCHEDULING: Json = {
    "resources": {"requests": {"cpu": "2", "memory": "4Gi"}, "limits": {"memory": "8Gi"}},
    "nodeSelector": {"pool": "gpu"},
    "tolerations": [{"key": "gpu", "operator": "Exists", "effect": "NoSchedule"}],
    "affinity": {
        "nodeAffinity": {
            "requiredDuringSchedulingIgnoredDuringExecution": {
                "nodeSelectorTerms": [{"matchExpressions": [{"key": "zone", "operator": "In", "values": ["a"]}]}]
            }
        }
    },
    "priorityClassName": "low",
    "podAnnotations": {"example.org/owner": "radiology"},
    "podLabels": {"team": "radiology"},
    "extraEnv": [{"name": "OMP_NUM_THREADS", "value": "4"}],
}
MIRROR: Json = {"global": {"imageRegistry": "mirror.example.org:5000/a", "imagePullSecrets": [{"name": "registry"}]}}
ANY_USER: Json = {"podSecurityContext": {"runAsUser": None, "runAsGroup": None, "fsGroup": None}}
AGENTS: dict[str, Json] = {
    "three values": AGENT,
    "job": {**AGENT, "mode": "job"},
    "cronjob": {**AGENT, "mode": "cronjob", "cronjob": {"timeZone": "Europe/Berlin", "schedule": "30 1 * * 1-5"}},
    "nfs": {**AGENT, "data": {"nfs": {"server": "nas.example.org", "path": "/export"}, "path": "brain-mri"}},
    "existing claims": {
        **AGENT,
        "data": {"existingClaim": "images", "path": "manifest.csv"},
        "state": {"existingClaim": "north-state-2"},
    },
    "gpu": {
        **AGENT,
        "mode": "job",
        "gpu": {"count": 2, "runtimeClassName": "nvidia"},
        "training": {"device": "cuda", "learningRate": 0.0003, "epochs": 1000000},
        "sharedMemory": "8Gi",
    },
    "scheduling": {**AGENT, **SCHEDULING, "podSecurityContext": {"supplementalGroups": [5000]}},
    "mirror": {**AGENT, **MIRROR},
    "user of the cluster's choice": {**AGENT, **ANY_USER},
    "scheduled cronjob": {**AGENT, **SCHEDULING, "mode": "cronjob"},
    "serving": {
        **AGENT,
        **SCHEDULING,
        "mode": "cronjob",
        "gpu": {"count": 1},
        "personalisedModel": True,
        "serving": {
            "enabled": True,
            "token": "serving-token",
            "tls": "https",
            "from": [{"podSelector": {"matchLabels": {"app": "viewer"}}}],
            "service": {"type": "NodePort"},
            "pacs": {
                "enabled": True,
                "senders": {"PACS": "10.0.0.7", 'CT "2"': "10.0.0.8"},
                "results": {"aeTitle": "PACS", "address": "10.0.0.7:104"},
                "series": 'T1 <Schädel> "KM"',
                "tls": "pacs",
            },
        },
    },
    "proxy": {
        **AGENT,
        "proxy": {"https": "http://proxy:3128", "noProxy": "10.0.0.0/8"},
        "networkPolicy": {"to": [{"ipBlock": {"cidr": "203.0.113.7/32"}}]},
    },
    "proxy with a password": {
        **AGENT,
        "proxy": {"existingSecret": "proxy"},
        "networkPolicy": {"extraPorts": [3128], "metricsNamespaces": []},
    },
    "no network policy": {**AGENT, "networkPolicy": {"enabled": False}},
    "cert-manager": {
        **AGENT,
        "hospital": "north",
        "tls": {"trustDomain": "example.org", "certManager": {"issuerRef": {"name": "datavector"}}},
    },
    "another policy": {**AGENT, "policy": "brain-mri", "base": f"sha256:{'0' * 64}", "evaluation": {"enabled": False}},
    "storage": {**AGENT, "state": {"size": "100Gi", "storageClassName": "fast", "accessModes": ["ReadWriteOncePod"]}},
}
AGGREGATOR: Json = {"tls": {"secret": "aggregator-tls"}, "signing": {"secret": "releases-tls"}}
SERVING: Json = {"enabled": True, "token": "serving-token"}
POLICY: Json = {
    "baseModelRef": "tiny",
    "trigger": {"minHospitals": 3},
    "job": {"nodeSelector": {"pool": "batch"}},
}
BASE_MODEL: Json = {
    "architecture": "efficientnet_lite0",
    "classes": ["no", "yes"],
    "inputSize": 128,
    "artifactDigest": f"sha256:{'0' * 64}",
}
AGGREGATORS: dict[str, Json] = {
    "no value": {},
    "load balancer": {
        **AGGREGATOR,
        "service": {
            "type": "LoadBalancer",
            "port": 443,
            "nodePort": 30443,
            "annotations": {"example.org/scheme": "internal"},
            "loadBalancerClass": "example.org/tcp",
            "loadBalancerSourceRanges": ["203.0.113.0/24"],
            "externalTrafficPolicy": "Local",
        },
    },
    "node port": {**AGGREGATOR, "service": {"type": "NodePort"}},
    "shared storage": {
        **AGGREGATOR,
        "store": {"accessModes": ["ReadWriteMany"], "storageClassName": "nfs", "size": "1Ti"},
    },
    "existing claim": {**AGGREGATOR, "store": {"existingClaim": "store"}},
    "copies to an object store": {
        **AGGREGATOR,
        "backup": {
            "to": "s3://copies/site",
            "secret": "s3",
            "caConfigMap": "s3-ca",
            "port": 9000,
            "restore": "2026-12-20T08:00:00",
        },
        "networkPolicy": {"backupTo": [{"ipBlock": {"cidr": "203.0.113.7/32"}}]},
    },
    "copies to a claim": {**AGGREGATOR, "backup": {"existingClaim": "copies", "restore": "newest"}},
    "scheduling": {
        **AGGREGATOR,
        "receiver": SCHEDULING,
        "operator": SCHEDULING,
        "serving": {"enabled": True, "open": True, **SCHEDULING},
        "test": {"resources": SCHEDULING["resources"]},
    },
    "mirror": {**AGGREGATOR, **MIRROR, "serving": SERVING},
    "user of the cluster's choice": {**AGGREGATOR, **ANY_USER, "serving": SERVING},
    "denied": {**AGGREGATOR, "denied": ["south", "serial=0A1B2C", ":".join(["E6"] * 32)]},
    "objects": {**AGGREGATOR, "policies": {"brain-mri": POLICY}, "baseModels": {"tiny": BASE_MODEL}},
    "limits": {**AGGREGATOR, "limits": {"calls": 1000000, "pollSeconds": 0.5}},
    "network": {
        **AGGREGATOR,
        "networkPolicy": {
            "exchangeFrom": [{"ipBlock": {"cidr": "203.0.113.0/24"}}],
            "apiServerPorts": [6443],
            "metricsNamespaces": [],
        },
    },
    "no network policy": {**AGGREGATOR, "networkPolicy": {"enabled": False}},
    "unsigned": {**AGGREGATOR, "signing": {"unsigned": True}, "serving": SERVING},
    "serving": {
        **AGGREGATOR,
        "serving": {
            "enabled": True,
            "replicas": 2,
            "token": "serving-token",
            "tls": "serving-tls",
            "from": [],
            "service": {"type": "LoadBalancer", "annotations": {"example.org/scheme": "internal"}},
        },
    },
    "serving on a gpu": {
        **AGGREGATOR,
        "serving": {**SERVING, "gpu": {"enabled": True, "runtimeClassName": "nvidia"}, "nodeSelector": {"pool": "gpu"}},
    },
    "serving on any node": {
        "serving": {"enabled": True, "open": True, "policy": "trial", "replicas": 2, "autoscaling": {"enabled": True}},
        "networkPolicy": {"exchangeFrom": [{"ipBlock": {"cidr": "203.0.113.0/24"}}]},
        "serviceAccountAnnotations": {"operator": {"example.org/role": "a"}, "backup": {"example.org/role": "b"}},
    },
    "disruption": {**AGGREGATOR, "podDisruptionBudget": {"enabled": True}},
    "monitoring": {
        **AGGREGATOR,
        "serving": SERVING,
        "serviceMonitor": {"enabled": True, "labels": {"release": "prometheus"}},
        "prometheusRule": {"enabled": True, "labels": {"release": "prometheus"}},
    },
    "cert-manager": {
        "tls": {
            "trustDomain": "example.org",
            "serverName": "merge.example.org",
            "certManager": {"issuerRef": {"name": "datavector"}, "dnsNames": ["merge.example.org"]},
        }
    },
}
SETS = [("agent", name, values) for name, values in AGENTS.items()] + [
    ("aggregator", name, values) for name, values in AGGREGATORS.items()
]
SET_IDS = [f"{chart}: {name}" for chart, name, _ in SETS]


_LOADER = getattr(yaml, "CSafeLoader", yaml.SafeLoader)  # the C loader is ten times as fast


class HelmFailed(Exception):
    """helm ended with an error; the message is what it printed."""


def run_helm(helm: Path, *args: str, values: Json | None = None, kubeconfig: Path | None = None) -> str:
    """Run helm with `values` on its standard input, and return its output.

    Raises:
        HelmFailed: helm exited with an error.
    """
    command = [str(helm), *args, *(["--values=-"] if values is not None else [])]
    environment = {"KUBECONFIG": str(kubeconfig or "/dev/null"), "HOME": "/nonexistent"}
    result = subprocess.run(command, input=json.dumps(values), env=environment, capture_output=True, text=True)
    if result.returncode:
        raise HelmFailed(result.stderr.strip() or result.stdout.strip())
    return result.stdout


def for_helm(helm: Path, text: str) -> str:
    """Adapt the manual's commands to Helm 3 as it says, if that is this helm's version."""
    if run_helm(helm, "version", "--short").lstrip("v").startswith("3"):
        return re.sub(r"(?m)^(\$ helm .*) --force-conflicts", r"\1", text)
    return text


def render(helm: Path, chart: str, values: Json, *args: str, release: str = "north") -> list[Json]:
    """Render a chart, including its test hooks, to a list of manifests."""
    manifests: list[Json] = json.loads(_rendered(helm, chart, json.dumps(values), *args, release=release))
    return manifests


@cache
def _rendered(helm: Path, chart: str, values: str, *args: str, release: str) -> str:
    """Cache the manifests as JSON text, so that each test gets a copy that it may modify."""
    text = run_helm(
        helm, "template", release, str(CHARTS / chart), f"--kube-version={MIN_KUBE_VERSION}",
        f"--namespace={NAMESPACE}", *args,
        values=json.loads(values),
    )  # fmt: skip
    return json.dumps([manifest for manifest in yaml.load_all(text, _LOADER) if manifest])


def find(objects: list[Json], kind: str, name: str | None = None) -> Json:
    """Return the only object of a kind, or of a kind and name."""
    (match,) = (
        manifest for manifest in objects if manifest["kind"] == kind and name in (None, manifest["metadata"]["name"])
    )
    return match


def pod_of(workload: Json) -> Json | None:
    """Return the Pod template of a workload, or the Pod itself; None for other kinds."""
    spec = workload.get("spec", {})
    match workload["kind"]:
        case "Pod":
            return {"metadata": workload["metadata"], "spec": spec}
        case "Deployment" | "Job":
            template: Json = spec["template"]
            return template
        case "CronJob":
            return pod_of({"kind": "Job", "spec": spec["jobTemplate"]["spec"]})
    return None


def environment(pod: Json) -> dict[str, str]:
    """Return the literal environment variables of a Pod's first container."""
    variables = pod["spec"]["containers"][0]["env"]
    return {variable["name"]: variable["value"] for variable in variables if "value" in variable}


def agent_settings(objects: list[Json]) -> AgentSettings:
    """Return the settings that the agent reads from its rendered Deployment."""
    variables = environment(pod_of(find(objects, "Deployment")))
    return load_settings(AgentSettings, None, {}, prefix=PREFIX, environment=variables)
