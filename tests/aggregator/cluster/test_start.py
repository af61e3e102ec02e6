"""The operator's start and shutdown: error messages, exit codes and log levels. Needs no cluster."""

import os
import subprocess
import sys
from pathlib import Path

import pytest

from tests.integration.processes import ROOT


def operator_environment(folder: Path, settings: dict[str, str]) -> dict[str, str]:
    """Return the environment of an operator that has these settings and no cluster."""
    environment = {name: value for name, value in os.environ.items() if not name.startswith(("DATAVECTOR_", "KUBE"))}
    environment |= {f"DATAVECTOR_OPERATOR_{name.upper()}": value for name, value in settings.items()}
    return environment | {"PYTHONPATH": str(ROOT), "KUBECONFIG": str(folder / "absent")}


def run_operator(folder: Path, **settings: str) -> subprocess.CompletedProcess[str]:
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


def test_missing_settings_exit_2_and_are_named(tmp_path):
    result = run_operator(tmp_path)
    assert result.returncode == 2
    assert "settings are missing or wrong: store (DATAVECTOR_OPERATOR_STORE): field required; " in result.stderr
    assert "Traceback" not in result.stderr


def test_missing_kubeconfig_exits_2_with_remedy(tmp_path):
    result = run_operator(
        tmp_path, store=str(tmp_path / "store"), store_claim="store", job_image="job", unsigned="true"
    )
    assert result.returncode == 2
    assert "no Kubernetes API server is configured" in result.stderr
    assert "set KUBECONFIG" in result.stderr
    assert "Traceback" not in result.stderr


def test_operator_exits_when_a_thread_hangs_at_shutdown():
    program = """
import asyncio, threading, kopf
from aggregator.cluster import operator
operator.SHUTDOWN_SECONDS = 0.01
threading.Thread(target=threading.Event().wait).start()
asyncio.run(operator.stop(kopf.Memo()))
"""
    result = subprocess.run([sys.executable, "-c", program], cwd=ROOT, capture_output=True, text=True)
    assert result.returncode == 1
    assert "has not stopped" in result.stderr


@pytest.mark.parametrize(
    ("log_level", "operator_level", "kopf_level"),
    [("debug", "DEBUG", "INFO"), ("error", "ERROR", "ERROR"), (None, "INFO", "INFO")],
)
def test_log_level_applies_to_operator_and_never_makes_kopf_more_verbose(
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
    settings = {"store": str(tmp_path), "store_claim": "store", "job_image": "job", "unsigned": "true"}
    if log_level:
        settings["log_level"] = log_level
    environment = operator_environment(tmp_path, settings)
    result = subprocess.run([sys.executable, "-c", program], env=environment, capture_output=True, text=True)
    assert result.stdout.split() == [operator_level, kopf_level], result.stderr
