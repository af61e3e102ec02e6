"""The public API of `import datavector`, and the examples in docs/python-api.md."""

import ast
import json
import subprocess
import sys
import zipfile
from importlib import import_module, metadata
from pathlib import Path

import onnxruntime
import pytest
import torch
from hatchling.builders.wheel import WheelBuilder
from PIL import Image

import datavector
from datavector.utils.log import PACKAGES
from devcluster import ROOT
from devcluster.pages import blocks, page
from tests.integration.conftest import CLASSES, draw_images


def run_python(script: str) -> subprocess.CompletedProcess[str]:
    return subprocess.run([sys.executable, "-c", script], cwd=ROOT, capture_output=True, text=True)


def test_importing_datavector_loads_no_heavy_dependency():
    modules = run_python("import sys, datavector; dir(datavector); print(*sys.modules)").stdout.split()
    assert "datavector" in modules
    assert not {"numpy", "torch", "pydantic", "importlib.metadata"} & set(modules)


def test_every_public_name_is_listed_and_documented():
    assert dir(datavector) == sorted(datavector.__all__)
    for name in datavector.__all__:
        assert getattr(datavector, name)
        assert name in page("docs/python-api.md")
    assert datavector.__version__ == metadata.version("datavector")
    assert not hasattr(datavector, "simulator")


def test_type_stub_declares_every_public_name():
    stub = ast.parse((ROOT / "datavector/__init__.pyi").read_bytes())
    module_by_name = {node.names[0].asname: node.module for node in stub.body if isinstance(node, ast.ImportFrom)}
    assert {*module_by_name, "__version__"} == set(datavector.__all__)
    for name, module in module_by_name.items():
        assert getattr(import_module(module), name) is getattr(datavector, name)


def test_container_builds_get_every_package():
    assert {f"!{package}" for package in PACKAGES} <= set((ROOT / ".dockerignore").read_text().splitlines())


def test_missing_dependency_error_names_the_pip_extra():
    process = run_python("import sys, datavector; sys.modules['threadpoolctl'] = None; datavector.merge_vectors")
    assert "pip install '.[merge]'" in process.stderr


def test_wheel_contains_demo_and_py_typed_marker(tmp_path: Path):
    (wheel,) = WheelBuilder(str(ROOT)).build(directory=str(tmp_path), versions=["standard"])
    with zipfile.ZipFile(wheel) as archive:
        files = set(archive.namelist())
    assert {"datavector/py.typed", "datavector/__init__.pyi", "datavector_trials/py.typed"} <= files
    assert "datavector_trials/demo/images/lesions.py" in files
    assert Path(wheel).name in page("docs/installation.md")


def test_examples_in_python_api_docs_run(tmp_path: Path, monkeypatch: pytest.MonkeyPatch):
    monkeypatch.chdir(tmp_path)
    for seed, name in enumerate(("north", "south", "test")):
        draw_images(tmp_path / name, seed=seed)
    Image.open("test/melanoma/00.png").save("image.jpg")
    for name in ("base", "north", "south"):
        torch.save(torch.nn.Linear(8, 3).state_dict(), f"{name}.pth")
    text = page("docs/python-api.md", {"generations=0)": "generations=0, size=42, epochs=1)"})

    variables: dict[str, object] = {}
    for language, example in blocks(text):
        assert language == "python"
        exec(example, variables)

    assert 0 <= variables["low"] <= variables["value"] <= variables["high"] <= 1
    assert variables["result"].release == Path("simulation/release")
    assert variables["prediction"]["classes"][0]["label"] in CLASSES
    assert not torch.equal(variables["model"].weight, variables["north"].weight)
    assert variables["outcome"].output.is_file()

    preprocessing = json.loads(Path("simulation/release/release.json").read_text())["input"]
    pixels = torch.randint(256, (2, 42, 42, 3), dtype=torch.uint8, generator=torch.Generator().manual_seed(0))
    normalised = (pixels / 255 - torch.tensor(preprocessing["mean"])) / torch.tensor(preprocessing["std"])
    session = onnxruntime.InferenceSession("simulation/release/1/model.onnx", providers=["CPUExecutionProvider"])
    (onnx_logits,) = session.run(["logits"], {"images": pixels.numpy()})
    assert torch.allclose(variables["logits"](normalised.permute(0, 3, 1, 2)), torch.tensor(onnx_logits), atol=1e-3)
