"""What each process imports: the receiver stays small, prediction stays light."""

from __future__ import annotations

import ast
import os
import subprocess
import sys
from pathlib import Path

import pytest

LIGHT = [
    "aggregator.receiver.main", "aggregator.control.policy_planner", "aggregator.embedded.registry",
    "aggregator.store.files",
    "datavector.artifacts.vector", "datavector.artifacts.base_model", "datavector.merge", "datavector.demo.options",
]  # fmt: skip


def imported_by(module: str) -> set[str]:
    """Top-level packages in memory after importing a module in a fresh process."""
    script = f"import sys, {module}; print(*sorted({{name.partition('.')[0] for name in sys.modules}}))"
    answer = subprocess.run([sys.executable, "-c", script], capture_output=True, text=True, check=False)
    assert answer.returncode == 0, answer.stderr
    return set(answer.stdout.split())


@pytest.mark.parametrize("module", LIGHT)
def test_a_light_process_imports_nothing_that_runs_a_network(module):
    assert not imported_by(module) & {"torch", "torchvision", "onnx", "onnxruntime", "onnxscript"}


def test_text_is_utf_8_whatever_the_locale():
    """Ruff's PLW1514 sees this only where it knows the type."""
    root = Path(__file__).parent.parent
    for path in root.glob("[ad]*/**/*.py"):  # agent, aggregator, datavector, demo
        for call in (node for node in ast.walk(ast.parse(path.read_bytes())) if isinstance(node, ast.Call)):
            if isinstance(call.func, ast.Attribute) and call.func.attr in ("read_text", "write_text"):
                assert "encoding" in {keyword.arg for keyword in call.keywords}, f"{path}:{call.lineno}"


def test_the_decisions_need_neither_network_nor_database():
    assert not imported_by("aggregator.control.policy_planner") & {"grpc", "sqlite3", "kubernetes", "kopf"}


def test_the_receiver_knows_no_kubernetes():
    assert not imported_by("aggregator.receiver.main") & {"kubernetes", "kopf", "sqlite3"}


def test_the_command_line_answers_help_without_the_heavy_parts():
    commands = "datavector.commands.main, agent.commands, aggregator.commands"
    assert not imported_by(commands) & {"numpy", "grpc", "pydantic", "torch", "onnxruntime"}


def test_a_release_is_checked_with_the_base_dependencies_alone():
    assert not imported_by("datavector.release.verify") & {"grpc", "jinja2", "pydantic", "safetensors", "torch"}


def test_the_runtime_of_releases_reports_nothing_to_its_makers(tmp_path: Path):
    script = "import datavector.release.verify, time; time.sleep(0.5)"  # it would make itself an identity in HOME
    environment = {"HOME": str(tmp_path), "TMPDIR": str(tmp_path), "PATH": os.environ["PATH"]}
    subprocess.run([sys.executable, "-c", script], check=True, cwd=Path(__file__).parent.parent, env=environment)
    assert list(tmp_path.rglob("*")) == []
