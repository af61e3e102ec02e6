"""What an operator that cannot start says, and its exit code; needs no cluster."""

from __future__ import annotations

import os
import subprocess
import sys
from pathlib import Path

import pytest

from tests.integration.processes import ROOT

pytestmark = pytest.mark.slow


def operator_environment(folder: Path, settings: dict[str, str]) -> dict[str, str]:
    """Return the environment of an operator that has these settings and no cluster."""
    environment = {name: value for name, value in os.environ.items() if not name.startswith(("DATAVECTOR_", "KUBE"))}
    environment |= {f"DATAVECTOR_OPERATOR_{name.upper()}": value for name, value in settings.items()}
    return environment | {"PYTHONPATH": str(ROOT), "KUBECONFIG": str(folder / "absent")}


def start(folder: Path, **settings: str) -> subprocess.CompletedProcess[str]:
    command = [
        sys.executable,
        "-m",
        "kopf",
        "run",
        "-m",
        "aggregator.cluster.operator",
        "--standalone",
        "--namespace=any",
    ]
    environment = operator_environment(folder, settings)
    return subprocess.run(command, env=environment, cwd=folder, capture_output=True, text=True)


def test_missing_settings_are_named(tmp_path):
    ended = start(tmp_path)
    assert ended.returncode == 2
    assert "settings are missing or wrong: store (DATAVECTOR_OPERATOR_STORE): field required; " in ended.stderr
    assert "Traceback" not in ended.stderr


def test_where_there_is_no_cluster_it_says_what_to_set(tmp_path):
    ended = start(tmp_path, store=str(tmp_path / "store"), store_claim="store", job_image="job")
    assert ended.returncode == 2
    assert "no Kubernetes API server is configured" in ended.stderr
    assert "set KUBECONFIG" in ended.stderr
    assert "Traceback" not in ended.stderr


def test_an_operator_exits_although_a_thread_hangs_at_its_shutdown():
    program = """
import asyncio, threading, kopf
from aggregator.cluster import operator
operator.SHUTDOWN_SECONDS = 0.01
threading.Thread(target=threading.Event().wait).start()
asyncio.run(operator.stop(kopf.Memo()))
"""
    ended = subprocess.run([sys.executable, "-c", program], cwd=ROOT, capture_output=True, text=True)
    assert ended.returncode == 1
    assert "has not stopped" in ended.stderr


@pytest.mark.parametrize(
    ("log_level", "operator_level", "kopf_level"),
    [("debug", "DEBUG", "INFO"), ("error", "ERROR", "ERROR"), (None, "INFO", "INFO")],
)
def test_the_log_level_applies_to_the_operator_and_only_ever_quietens_kopf(
    tmp_path, log_level: str | None, operator_level: str, kopf_level: str
):
    program = """
import asyncio, contextlib, logging, kopf
from aggregator.cluster import operator
kopf.configure()
with contextlib.suppress(SystemExit):  # there is no cluster
    asyncio.run(operator.start(kopf.OperatorSettings(), kopf.Memo()))
for name in ("aggregator.cluster.controller", "kopf"):
    print(logging.getLevelName(logging.getLogger(name).getEffectiveLevel()))
"""
    settings = {"store": str(tmp_path), "store_claim": "store", "job_image": "job"}
    if log_level:
        settings["log_level"] = log_level
    environment = operator_environment(tmp_path, settings)
    ended = subprocess.run([sys.executable, "-c", program], env=environment, capture_output=True, text=True)
    assert ended.stdout.split() == [operator_level, kopf_level], ended.stderr
