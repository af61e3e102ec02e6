"""`make demo-cluster` and its guide. It creates its own cluster, so only `make e2e-demo` runs this file."""

import json
import os
import re
import subprocess

import pytest

from devcluster import ROOT
from devcluster.client import Cluster
from devcluster.cluster_demo import guide, workspace
from devcluster.local.node import RUN
from devcluster.local.node_lock import demo_owner
from devcluster.pages import Terminal, not_printed, page, section, steps
from tests.e2e.conftest import LOGS, save_logs


def make(target):
    return subprocess.run(["make", target], cwd=ROOT, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True)


@pytest.mark.timeout(3600)
def test_demo_cluster_prints_what_the_guide_shows_and_is_removed(tmp_path, monkeypatch):
    foreign_kubeconfig = tmp_path / "kubeconfig"
    foreign_kubeconfig.write_text("unusable")
    monkeypatch.setenv("KUBECONFIG", str(foreign_kubeconfig))
    text = page(guide.PAGE)
    try:
        demo = make("demo-cluster")
        assert demo.returncode == 0, demo.stdout
        if os.environ.get("CLUSTER") == "here":
            assert "remove it first" in make("e2e").stdout
        terminal = Terminal(workspace.FOLDER, workspace.environment(), tmp_path / "transcript.txt")
        terminal.follow(section(text, "Describe the policy"))
        _, (_, withdraw) = steps(section(page("docs/consent-and-withdrawal.md", {"north": "south"}), "Withdraw"))
        withdrawal = terminal.type(withdraw)
        terminal.follow(section(text, "Withdraw a hospital"))
    except AssertionError:
        if workspace.KUBECONFIG.exists():
            cluster = Cluster(workspace.KUBECONFIG, tmp_path, kubectl=str(workspace.PROGRAMS / "kubectl"))
            save_logs(cluster, LOGS / "demo-cluster")
        raise
    finally:
        removal = make("demo-cluster-down")

    printed = demo.stdout + terminal.transcript.read_text()
    assert not_printed(text, printed) == [], printed
    assert "this permanently withdraws: south-" in withdrawal
    assert "are told at their next contact to stop using it" in withdrawal
    prediction = json.loads(re.search(r'^\{"status".*', printed, re.MULTILINE)[0])
    assert prediction["model"]["version"] == re.search(r"Served Version: +(\S+)", printed)[1]
    assert removal.returncode == 0, removal.stdout
    assert not (workspace.FOLDER.exists())
    assert not (RUN.exists())
    assert not (demo_owner())
    assert foreign_kubeconfig.read_text() == "unusable"
