"""What `make demo-cluster` does before it has a cluster. tests/e2e/demo_cluster.py has the rest."""

import os

import pytest

from datavector.errors import UsageError
from devcluster.choice import ClusterChoice, demo_choice, e2e_choice, require_cluster, require_e2e_programs
from devcluster.cluster_demo import guide, reuse, workspace
from devcluster.cluster_demo.providers import KindProvider
from devcluster.images import build_with_docker
from devcluster.kind import load_images
from devcluster.local.node_lock import as_demo_owner, demo_owner
from devcluster.pages import CommandFailed, Terminal, page, section, steps
from devcluster.programs import NoCluster
from devcluster.setup_commands import SetupFailed, run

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
        ({"docker": "echo podman version 5.7.0"}, "Podman, which is not supported"),
    ],
)
def test_missing_prerequisite_is_named(changes, message, use_programs):
    use_programs(**changes)
    with pytest.raises(NoCluster, match=message):
        KindProvider().check_prerequisites()


@pytest.fixture
def use_programs(tmp_path, monkeypatch):
    """Return a function that makes SCRIPTS, with changes, the only programs on PATH."""

    def use(**changes):
        for name, script in (SCRIPTS | changes).items():
            if script is not None:
                (tmp_path / name).write_text(f"#!/bin/sh\n{script}\n")
                (tmp_path / name).chmod(0o755)
        monkeypatch.setenv("PATH", str(tmp_path))

    return use


def test_guide_refuses_an_old_curl(use_programs):
    use_programs(curl="echo curl 7.61.1", openssl="true")
    with pytest.raises(NoCluster, match=r"curl 7\.61 is too old"):
        guide.check_prerequisites()


@pytest.mark.parametrize(
    ("variable", "kubeconfig", "expected"),
    [("", "", "kind"), ("", __file__, "kubeconfig"), ("here", __file__, "here"), ("kind", __file__, "kind")],
    ids=["nothing", "kubeconfig", "here", "kind"],
)
def test_cluster_variable_comes_before_kubeconfig(variable, kubeconfig, expected, monkeypatch):
    monkeypatch.setenv("CLUSTER", variable)
    monkeypatch.setenv("KUBECONFIG", kubeconfig)
    assert e2e_choice() == expected
    assert demo_choice() is not ClusterChoice.KUBECONFIG


def test_e2e_without_any_cluster_says_what_to_install(use_programs, monkeypatch):
    use_programs(docker=None, kind=None)
    for name in ("CLUSTER", "KUBECONFIG"):
        monkeypatch.delenv(name, raising=False)
    with pytest.raises(NoCluster, match="docker, kind"):
        require_cluster(with_node=False)


@pytest.mark.parametrize(
    ("choice", "missing"), [("kind", "kind, curl, git"), ("here", "micromamba, containerd, .*, Orthanc, curl, git")]
)
def test_e2e_names_all_missing_programs_at_once(choice, missing, use_programs, monkeypatch):
    use_programs(kind=None, curl=None)
    monkeypatch.setenv("CLUSTER", choice)
    with pytest.raises(NoCluster, match=f"not on PATH: {missing}"):
        require_e2e_programs()


@pytest.mark.parametrize("backend", ["", "auto", "cpu"])
def test_images_get_the_users_torch_build_and_base_image(backend, use_programs, tmp_path, monkeypatch):
    use_programs(docker=f'echo "$@" > {tmp_path}/asked')
    monkeypatch.setenv("TORCH_BACKEND", backend)
    monkeypatch.setenv("PIP_INDEX_URL", "http://mirror.example.org")
    monkeypatch.setenv("BASE_IMAGE", "ours")
    build_with_docker()
    expected = {f"--build-arg=TORCH_BACKEND={backend}", "--build-arg=PYTHON=ours"}
    assert expected < set((tmp_path / "asked").read_text().split())


def test_only_changed_images_are_loaded_again_and_not_through_tmp(use_programs, tmp_path):
    for agent_id in ("first", "first", "second"):
        docker = f'case "$*" in *agent*) echo {agent_id} 1;; *) echo same 1;; esac'
        use_programs(docker=docker, kind='echo "${4%:*}" >> "$TMPDIR/loads"')
        load_images("demo", tmp_path / "kubeconfig")
    loads = (tmp_path / "loads").read_text().replace("localhost/datavector-", "")
    assert loads.split() == ["aggregator", "agent", "agent"]


@pytest.mark.parametrize(
    ("line", "status"), [("exit 3", "3"), ("kill -9 $$", "137 .SIGKILL"), ("sh -c 'kill $$' | cat", "143 .SIGTERM")]
)
def test_silent_failure_gives_its_exit_status(line, status, tmp_path):
    with pytest.raises(CommandFailed, match=f"exit status {status}"):
        Terminal(tmp_path, os.environ, tmp_path / "transcript").type(line)
    with pytest.raises(SetupFailed, match=f"exit status {status}"):
        run("bash", "-o", "pipefail", "-c", line)


def test_unknown_kind_of_cluster_is_a_usage_error(monkeypatch):
    monkeypatch.setenv("CLUSTER", "production")
    with pytest.raises(UsageError):
        demo_choice()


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
    assert "/api/v1/predict" in typed[-1][1]


@pytest.mark.parametrize("kubeconfig", ["the demo's", "another cluster's"])
def test_retry_empties_only_the_cluster_that_the_demo_created(kubeconfig, use_programs, tmp_path, monkeypatch):
    use_programs(kubectl=f"echo >> {tmp_path}/called")
    for name, path in {"DATA": tmp_path, "PROGRAMS": tmp_path, "KUBECONFIG": tmp_path / "kubeconfig"}.items():
        monkeypatch.setattr(workspace, name, path)
    monkeypatch.setattr(reuse, "MARKER", tmp_path / "marker")
    workspace.KUBECONFIG.write_text("the demo's")
    reuse.mark_reusable()
    workspace.KUBECONFIG.write_text(kubeconfig)
    assert reuse.empty_existing_cluster() == (tmp_path / "called").exists() == (kubeconfig == "the demo's")
