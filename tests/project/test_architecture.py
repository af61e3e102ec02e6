"""Import boundaries: which processes stay free of heavy dependencies."""

import ast
import os
import subprocess
import sys
from pathlib import Path

import pytest

from datavector.utils.log import PACKAGES

LIGHTWEIGHT_MODULES = [
    "aggregator.receiver.main", "aggregator.control.planning.planner", "aggregator.embedded.registry",
    "aggregator.store.files",
    "datavector.artifacts.vector", "datavector.artifacts.base_model", "datavector.merge",
    "datavector_trials.demo.options",
]  # fmt: skip


def imported_by(module: str) -> set[str]:
    """Return the top-level packages that importing a module loads in a fresh process."""
    script = f"import sys, {module}; print(*sorted({{name.partition('.')[0] for name in sys.modules}}))"
    process = subprocess.run([sys.executable, "-c", script], capture_output=True, text=True, check=False)
    assert process.returncode == 0, process.stderr
    return set(process.stdout.split())


@pytest.mark.parametrize("module", LIGHTWEIGHT_MODULES)
def test_lightweight_module_imports_neither_torch_nor_onnx(module):
    assert not imported_by(module) & {"torch", "torchvision", "onnx", "onnxruntime", "onnxscript"}


def test_read_text_and_write_text_always_specify_encoding():
    """Ruff's PLW1514 checks this only where it can infer the type."""
    root = Path(__file__).parents[2]
    for path in root.glob("[ad]*/**/*.py"):  # agent, aggregator, datavector, datavector_trials, devcluster
        for call in (node for node in ast.walk(ast.parse(path.read_bytes())) if isinstance(node, ast.Call)):
            if isinstance(call.func, ast.Attribute) and call.func.attr in ("read_text", "write_text"):
                assert "encoding" in {keyword.arg for keyword in call.keywords}, f"{path}:{call.lineno}"


def test_every_module_that_a_function_imports_can_be_imported_first():
    """The fork server imports the project in one fixed order, which could hide an import cycle."""
    modules = {
        statement.module
        for path in Path(__file__).parents[2].glob("[ad]*/**/*.py")
        for function in ast.walk(ast.parse(path.read_bytes()))
        if isinstance(function, ast.FunctionDef | ast.AsyncFunctionDef)
        for statement in ast.walk(function)
        if isinstance(statement, ast.ImportFrom) and statement.module.partition(".")[0] in PACKAGES
    }
    assert "agent.main" in modules
    script = f"""
import importlib, sys
for module in {sorted(modules)}:
    for name in [name for name in sys.modules if name.partition(".")[0] in {PACKAGES}]:
        del sys.modules[name]
    importlib.import_module(module)
"""
    subprocess.run([sys.executable, "-c", script], check=True)


def test_planner_imports_no_network_or_database_package():
    assert not imported_by("aggregator.control.planning.planner") & {"grpc", "sqlite3", "kubernetes", "kopf"}


def test_receiver_imports_neither_kubernetes_nor_sqlite():
    assert not imported_by("aggregator.receiver.main") & {"kubernetes", "kopf", "sqlite3"}


def test_cli_modules_import_no_heavy_dependencies():
    commands = "datavector.commands.main, agent.commands, aggregator.commands"
    commands += ", datavector_trials.commands.demo, datavector_trials.commands.simulate"
    assert not imported_by(commands) & {"numpy", "grpc", "pydantic", "torch", "onnxruntime"}


def test_release_verification_imports_no_optional_dependencies():
    assert not imported_by("datavector.release.verify") & {"grpc", "jinja2", "pydantic", "safetensors", "torch"}


def test_onnx_runtime_writes_no_telemetry_files(tmp_path: Path):
    script = "import datavector.release.verify, time; time.sleep(0.5)"  # telemetry would write an ID to HOME
    environment = {"HOME": str(tmp_path), "TMPDIR": str(tmp_path), "PATH": os.environ["PATH"]}
    subprocess.run([sys.executable, "-c", script], check=True, cwd=Path(__file__).parents[2], env=environment)
    assert list(tmp_path.rglob("*")) == []
