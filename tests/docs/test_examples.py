"""The files in examples/, and the examples in the docstrings of the public functions."""

import doctest
import re
import runpy
import shutil
from functools import partial

import onnxruntime
import pytest
import torch

import datavector
from aggregator.embedded.policy_file import load_policies
from tests.datavector.training.dinov2 import ARCHITECTURE, register_tiny_dinov2
from tests.files.graph_cache import write_graph_cached
from tests.histories.consortium import MINUTE, open_consortium
from tests.integration.conftest import draw_images
from tests.integration.processes import ROOT

EXAMPLES = ROOT / "examples"


def run_doctest(function):
    (examples,) = doctest.DocTestFinder().find(function, globs={"datavector": datavector})
    failed, attempted = doctest.DocTestRunner(optionflags=doctest.ELLIPSIS, verbose=False).run(examples)
    assert attempted
    assert not failed


@pytest.mark.parametrize("name", ["compute_vector", "merge_vectors", "apply_vector", "merge_checkpoints"])
def test_docstring_example(name, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    run_doctest(getattr(datavector, name))


def test_plain_pytorch_example_exports_the_sum_and_beats_each_hospital(tmp_path, monkeypatch, capsys):
    monkeypatch.chdir(tmp_path)
    example = runpy.run_path(str(EXAMPLES / "data_vectors.py"))
    for name, start in example["pretrained"].state_dict().items():
        expected = start + sum(model.state_dict()[name] - start for model in example["fine_tuned"].values())
        torch.testing.assert_close(example["merged"].state_dict()[name], expected)
    image = example["test_images"][:1]
    session = onnxruntime.InferenceSession("merged.onnx", providers=["CPUExecutionProvider"])
    (logits,) = session.run(None, {"input": image.numpy()})
    torch.testing.assert_close(torch.from_numpy(logits), example["merged"](image))
    pretrained, *hospitals, merged = map(int, re.findall(r"(\d+)% accurate", capsys.readouterr().out))
    assert pretrained < min(hospitals) <= max(hospitals) < merged


def test_simulation_and_prediction(tmp_path, monkeypatch, capsys):
    monkeypatch.chdir(tmp_path)
    register_tiny_dinov2(monkeypatch)
    monkeypatch.setattr("datavector.base_creation.create_and_warm_start.write_graph", write_graph_cached)
    simulate = datavector.simulate
    quick = partial(simulate, architecture=ARCHITECTURE, weights="random", size=42, epochs=8, learning_rate=1e-3)
    monkeypatch.setattr(datavector, "simulate", quick)
    for seed, name in enumerate(("north", "south")):
        draw_images(tmp_path / name, seed=seed, images=20)
    shutil.copy("north/melanoma/00.png", "image.png")
    for command in (["simulation.py", "north", "south"], ["prediction.py", "image.png"]):
        monkeypatch.setattr("sys.argv", command)
        runpy.run_path(str(EXAMPLES / command[0]))
    gain, prediction = capsys.readouterr().out.splitlines()[-2:]
    assert gain.startswith("Gain over ")
    assert prediction.startswith("image.png: melanoma")
    run_doctest(simulate)
    run_doctest(datavector.load_release)


def test_policy_lets_each_hospital_train_twice():
    (policy,) = load_policies(EXAMPLES / "policy.yaml")
    spec = policy.dump()["spec"]
    minutes = dict(zip(spec["expectedMembers"], (10, 60, 600, 6000), strict=True))
    with open_consortium(expectedMembers=spec["expectedMembers"], generations=spec["generations"]) as consortium:
        for hospital, duration in minutes.items():
            consortium.start(hospital, trains=duration * MINUTE)
        consortium.finish_updates()
        assert consortium.trainings == dict.fromkeys(minutes, 2)
