"""What `make demo-cluster` does before it has a cluster. tests/e2e/demo_cluster.py has the rest."""

import os

import pytest

from datavector.errors import DataVectorError, UsageError
from devcluster.cluster_demo import guide, workspace
from devcluster.cluster_demo.providers import KindProvider, chosen_provider
from devcluster.local.node_lock import as_demo_owner, demo_owner
from devcluster.pages import page, section, steps

SCRIPTS = {
    "docker": "case $1 in info) echo 2 4000000000;; *) echo version 28.1.0;; esac",
    "kind": "echo kind v0.30.0 go1.24.6 linux/amd64",
    "kubectl": "echo Client Version: v1.34.3",
    "helm": "echo 'version.BuildInfo{Version:\"v3.19.0\"}'",
    "curl": "echo curl 7.88.1",
    "bash": "",
    "tar": "",
}


@pytest.mark.parametrize(
    ("changes", "message"),
    [
        ({"kind": None, "helm": None}, "not on PATH: kind, helm"),
        ({"docker": "exit 1"}, "docker info"),
        ({}, "2 cores and 4.0 GB"),
        ({"kind": "echo kind v0.9.0 go1.15"}, "kind 0.9 is too old"),
        ({"curl": "echo curl 7.61.1"}, "curl 7.61 is too old"),
    ],
)
def test_missing_prerequisite_is_named(changes, message, tmp_path, monkeypatch):
    for name, script in (SCRIPTS | changes).items():
        if script is not None:
            (tmp_path / name).write_text(f"#!/bin/sh\n{script}\n")
            (tmp_path / name).chmod(0o755)
    monkeypatch.setenv("PATH", str(tmp_path))
    with pytest.raises(DataVectorError, match=message):
        KindProvider().check_prerequisites()


def test_unknown_kind_of_cluster_is_a_usage_error(monkeypatch):
    monkeypatch.setenv("CLUSTER", "production")
    with pytest.raises(UsageError):
        chosen_provider()


def test_commands_ignore_the_users_own_cluster(monkeypatch):
    for name in ("KUBECONFIG", "HELM_KUBEAPISERVER", "HELM_KUBECONTEXT"):
        monkeypatch.setenv(name, "the user's")
    assert "the user's" not in workspace.environment().values()


def test_process_id_of_an_ended_owner_is_not_used(tmp_path, monkeypatch):
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path))
    with as_demo_owner():
        assert demo_owner() == os.getpid()
    assert demo_owner() is None


def test_demo_types_all_steps_of_the_guide_up_to_the_prediction():
    text = page(guide.PAGE)
    typed = [step for heading in guide.SECTIONS for step in steps(section(text, heading))]
    assert typed == [*steps(text)][: len(typed)]
    assert typed[-1][1].endswith("/api/v1/predict")
