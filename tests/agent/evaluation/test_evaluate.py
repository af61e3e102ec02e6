"""`datavector evaluate`: a release on a hospital's own images, with no site and no network."""

from __future__ import annotations

import json
import re
import shutil
from pathlib import Path

import numpy as np
import onnx
import pytest
from PIL import Image

from agent.evaluation.evaluate import evaluate
from agent.settings import PLACEHOLDER_CONNECTION, AgentSettings
from datavector.config import load_settings
from datavector.errors import DataError, UsageError
from datavector.release import DESCRIPTION_FILE, MODEL_FILE
from datavector.release.predict import predict
from tests.datavector.release.samples import CLASSES, FINDINGS, release_films


@pytest.fixture
def release(tiny_release: Path) -> Path:
    return tiny_release


def settings(folder: Path, images: Path) -> AgentSettings:
    given = PLACEHOLDER_CONNECTION | {"data.path": images, "state": folder / "state"}
    return load_settings(AgentSettings, None, given, prefix="", environment={})


@pytest.fixture
def data(tmp_path: Path) -> AgentSettings:
    """Twelve images in a table that has the patients' sex."""
    lines = ["file,label,sex"]
    for number in range(12):
        pixels = np.random.default_rng(number).integers(0, 256, (9, 12, 3), np.uint8)
        Image.fromarray(pixels).resize((60, 45)).save(tmp_path / f"{number}.png")
        lines.append(f"{number}.png,{CLASSES[number % 4]},{'fm'[number % 2]}")
    (tmp_path / "manifest.csv").write_text("\n".join(lines), encoding="utf-8")
    return settings(tmp_path, tmp_path / "manifest.csv")


def test_it_gives_the_answers_that_clients_get_by_the_columns_that_are_asked_for(release, data, tmp_path, capsys):
    page = tmp_path / "page.html"
    found = evaluate(release, data, by=["sex"], use_all=True, page=page, ca=None)
    expected = [each["label"] for each in predict(release, [record.path for record in found.images.records])]
    assert [CLASSES[answer] for answer in found.logits["the release"].argmax(axis=1)] == expected
    assert [name for name, *_ in found.subgroups()] == ["sex: female", "sex: male"]
    printed = capsys.readouterr().out
    assert "the release" in printed
    assert "too few patients" in printed, "twelve images in all"
    assert "data:image/png" in page.read_text(encoding="utf-8")


def test_a_newer_release_is_tried_at_its_thresholds_and_tells_which_images_it_does_not_know(
    release, data, tmp_path, capsys
):
    newer = shutil.copytree(release, tmp_path / "newer")
    told = json.loads((newer / DESCRIPTION_FILE).read_text(encoding="utf-8"))
    point = {"threshold": 0, "sensitivity": [1, 0.9, 1], "specificity": [0.5, 0.4, 0.6]}
    told["evaluation"]["byClass"] = [{"points": {"sensitivity95": point}}]
    (newer / DESCRIPTION_FILE).write_text(json.dumps(told), encoding="utf-8")
    model = onnx.load(newer / MODEL_FILE)
    bright = onnx.parser.parse_graph("""of (uint8[b,h,w,3] images) => (float[b,1] unfamiliar) <float middle = {128}> {
        values = Cast <to = 1> (images)
        axes = Constant <value_ints = [2, 3]> ()
        rows = ReduceMean <keepdims = 0> (values, axes)
        along = Constant <value_ints = [1]> ()
        greys = ReduceMean (rows, along)
        unfamiliar = Div (greys, middle)
    }""")
    model.graph.node.extend(bright.node)
    model.graph.initializer.extend(bright.initializer)
    model.graph.output.extend(bright.output)
    onnx.save(model, newer / MODEL_FILE)

    found = evaluate(newer, data, by=[], use_all=True, page=tmp_path / "page.html", ca=None)
    pixels = [np.asarray(Image.open(record.path)) for record in found.images.records]
    number = found.is_ood.sum()
    assert 0 < number == sum(each.mean() >= 128 for each in pixels) < 12
    printed = " ".join(capsys.readouterr().out.split())
    assert f"The release flags {number} of 12 images as out of distribution." in printed
    alarms = rf"{CLASSES[0]}, sensitivity95: 100 % \(\d+ to 100\) false positives instead of 50 % \(40 to 60\)\."
    assert re.search(alarms, printed)
    assert evaluate(release, data, by=[], use_all=True, page=tmp_path / "page.html", ca=None).is_ood is None


@pytest.mark.slow
def test_a_release_with_several_labels_is_asked_about_each_finding(data, tmp_path):
    films = release_films(tmp_path, {})
    lines = [f"{number}.png,{number % 2},{number % 3 % 2}" for number in range(12)]
    (tmp_path / "manifest.csv").write_text("\n".join(["file,effusion,nodule", *lines]), encoding="utf-8")
    found = evaluate(films, data, by=[], use_all=True, page=tmp_path / "page.html", ca=None)
    assert [(each.label, each.patients) for each in found.by_class()] == [("effusion", 6), ("nodule", 4)]
    answers = list(predict(films, [record.path for record in found.images.records]))
    logits = found.logits["the release"]
    shown = [[name for place, name in enumerate(FINDINGS) if row[2 * place + 1] >= row[2 * place]] for row in logits]
    assert shown == [each["findings"] for each in answers]


def test_without_a_state_folder_the_release_is_alone_and_a_missing_column_is_named(release, data, tmp_path, capsys):
    options = {"use_all": False, "page": tmp_path / "page.html", "ca": None}
    assert list(evaluate(release, data, by=[], **options).logits) == ["the release"]
    assert "There is no test split" in capsys.readouterr().out
    with pytest.raises(UsageError, match="has no column 'ward'"):
        evaluate(release, data, by=["ward"], **options)


def test_images_of_other_classes_are_one_sentence(release, tmp_path):
    for label in ("cat", "dog"):
        (tmp_path / label).mkdir()
        Image.new("RGB", (8, 8)).save(tmp_path / label / "1.png")
    with pytest.raises(DataError, match="the model has no class 'cat', 'dog'"):
        evaluate(release, settings(tmp_path, tmp_path), by=[], use_all=True, page=tmp_path / "p", ca=None)
    with pytest.raises(UsageError, match="has no columns for subgroups; give a manifest, or leave out --by"):
        evaluate(release, settings(tmp_path, tmp_path), by=["ward"], use_all=True, page=tmp_path / "p", ca=None)
