"""`datavector evaluate`: a release on a hospital's local images, without an aggregator or a network connection."""

import csv
import json
import re
import shutil
from pathlib import Path

import numpy as np
import onnx
import pytest
from PIL import Image
from typer.testing import CliRunner

from agent.evaluation.evaluate import evaluate
from agent.settings import AgentSettings
from datavector.commands.main import command_line
from datavector.errors import DataError, UsageError
from datavector.release import DESCRIPTION_FILE, MODEL_FILE
from datavector.release.checksums import write_checksums
from tests.agent.evaluation.sample_settings import make_settings
from tests.datavector.inference.raw_predictions import predict, top_label
from tests.datavector.release.samples import CLASSES, FINDINGS, release_multilabel


@pytest.fixture
def release(tiny_release: Path) -> Path:
    return tiny_release


@pytest.fixture
def agent_settings(tmp_path: Path) -> AgentSettings:
    """Settings for a manifest of twelve images with a `sex` column."""
    lines = ["file,label,sex"]
    for number in range(12):
        pixels = np.random.default_rng(number).integers(0, 256, (9, 12, 3), np.uint8)
        Image.fromarray(pixels).resize((60, 45)).save(tmp_path / f"{number}.png")
        lines.append(f"{number}.png,{CLASSES[number % 4]},{'fm'[number % 2]}")
    (tmp_path / "manifest.csv").write_text("\n".join(lines), encoding="utf-8")
    return make_settings(tmp_path, tmp_path / "manifest.csv")


def test_evaluate_matches_predict_and_reports_requested_subgroups(release, agent_settings, tmp_path, capsys):
    page = tmp_path / "page.html"
    result = evaluate(release, agent_settings, by=["sex"], use_all=True, page=page, ca=None)
    expected = [
        top_label(prediction) for prediction in predict(release, [record.path for record in result.images.records])
    ]
    assert [CLASSES[index] for index in result.logits["the release"].argmax(axis=1)] == expected
    assert [*result.subgroups] == ["sex: female", "sex: male"]
    printed = capsys.readouterr().out
    assert "the release" in printed
    assert "too few patients" in printed, "there are only twelve images"
    assert "data:image/png" in page.read_text(encoding="utf-8")
    rows = csv.DictReader((tmp_path / "page.predictions.csv").read_text(encoding="utf-8").splitlines())
    assert [max(CLASSES, key=lambda label: float(row[f"release: {label}"])) for row in rows] == expected


def test_no_predictions_leaves_only_the_table_of_metrics(release, agent_settings, tmp_path):
    command = ["evaluate", str(release), str(agent_settings.data.path), "--unsigned", f"--report={tmp_path}/page.html"]
    for flags, tables in (([], {"page.metrics", "page.predictions"}), (["--no-predictions"], {"page.metrics"})):
        assert CliRunner().invoke(command_line(), [*command, *flags]).exit_code == 0
        assert {path.stem for path in tmp_path.glob("page.*.csv")} == tables


def test_evaluate_reports_threshold_shortfalls_and_ood_images(release, agent_settings, tmp_path, capsys):
    newer = shutil.copytree(release, tmp_path / "newer")
    description = json.loads((newer / DESCRIPTION_FILE).read_text(encoding="utf-8"))
    point = {"threshold": 0, "sensitivity": [1, 0.9, 1], "specificity": [0.5, 0.4, 0.6]}
    description["evaluation"]["byClass"] = [{"points": {"sensitivity95": point}}]
    (newer / DESCRIPTION_FILE).write_text(json.dumps(description), encoding="utf-8")
    model = onnx.load(newer / MODEL_FILE)
    detector = onnx.parser.parse_graph("""of (float[b,3,h,w] pixels) => (float[b,1] unfamiliar) <float middle = {96}> {
        axes = Constant <value_ints = [2, 3]> ()
        rows = ReduceMean <keepdims = 0> (pixels, axes)
        along = Constant <value_ints = [1]> ()
        greys = ReduceMean (rows, along)
        unfamiliar = Div (greys, middle)
    }""")
    model.graph.node.extend(detector.node)
    model.graph.initializer.extend(detector.initializer)
    model.graph.output.extend(detector.output)
    onnx.save(model, newer / MODEL_FILE)
    write_checksums(newer)

    result = evaluate(newer, agent_settings, by=[], use_all=True, page=tmp_path / "page.html", ca=None)
    pixels = result.images.images.numpy()
    ood_count = result.is_ood.sum()
    assert 0 < ood_count == sum(image.mean() >= 96 for image in pixels) < 12  # a quarter is padding
    printed = " ".join(capsys.readouterr().out.split())
    assert f"The release flags {ood_count} of 12 images as out of distribution." in printed
    false_positives = (
        rf"{CLASSES[0]}, sensitivity95: 100 % \(\d+ to 100\) false positives instead of 50 % \(40 to 60\)\."
    )
    assert re.search(false_positives, printed)
    assert evaluate(release, agent_settings, by=[], use_all=True, page=tmp_path / "page.html", ca=None).is_ood is None


def test_multilabel_release_is_evaluated_per_finding(agent_settings, tmp_path):
    xray_release = release_multilabel(tmp_path, {})
    lines = [f"{number}.png,{number % 2},{number % 3 % 2}" for number in range(12)]
    (tmp_path / "manifest.csv").write_text("\n".join(["file,effusion,nodule", *lines]), encoding="utf-8")
    result = evaluate(xray_release, agent_settings, by=[], use_all=True, page=tmp_path / "page.html", ca=None)
    assert [(row.label, row.patients) for row in result.by_class()] == [("effusion", 6), ("nodule", 4)]
    predictions = list(predict(xray_release, [record.path for record in result.images.records]))
    logits = result.logits["the release"]
    findings = [[name for index, name in enumerate(FINDINGS) if row[2 * index + 1] >= row[2 * index]] for row in logits]
    assert findings == [[name for name in FINDINGS if entry["probabilities"][name] >= 0.5] for entry in predictions]


def test_no_baselines_without_state_folder_and_missing_column_is_rejected(release, agent_settings, tmp_path, capsys):
    options = {"use_all": False, "page": tmp_path / "page.html", "ca": None}
    assert list(evaluate(release, agent_settings, by=[], **options).logits) == ["the release"]
    assert "There is no test split" in capsys.readouterr().out
    with pytest.raises(UsageError, match="has no column 'ward'"):
        evaluate(release, agent_settings, by=["ward"], **options)


def test_unknown_classes_and_subgroups_without_manifest_are_rejected(release, tmp_path):
    for label in ("cat", "dog"):
        (tmp_path / label).mkdir()
        Image.new("RGB", (8, 8)).save(tmp_path / label / "1.png")
    with pytest.raises(DataError, match="the model has no class 'cat', 'dog'"):
        evaluate(release, make_settings(tmp_path, tmp_path), by=[], use_all=True, page=tmp_path / "p", ca=None)
    with pytest.raises(UsageError, match="has no columns for subgroups; give a manifest, or leave out --by"):
        evaluate(release, make_settings(tmp_path, tmp_path), by=["ward"], use_all=True, page=tmp_path / "p", ca=None)


def test_limit_on_damaged_files_is_a_share_of_all_images(release, tmp_path, capsys):
    lines = ["file,label,split"]
    for number in range(40):
        Image.fromarray(np.random.default_rng(number).integers(0, 256, (40, 40, 3), np.uint8)).save(
            tmp_path / f"{number}.png"
        )
        lines.append(f"{number}.png,{CLASSES[number % 4]},{'test' if number < 8 else 'train'}")
    (tmp_path / "manifest.csv").write_text("\n".join(lines), encoding="utf-8")
    settings = make_settings(tmp_path, tmp_path / "manifest.csv")

    def damage_and_evaluate(*numbers):
        for file in (tmp_path / f"{number}.png" for number in numbers):
            file.write_bytes(file.read_bytes()[:900])
        return evaluate(release, settings, by=[], use_all=False, page=tmp_path / "page.html", ca=None)

    assert len(damage_and_evaluate(0, 1).images) == 6
    assert "warning: left out 2 damaged images" in capsys.readouterr().out
    with pytest.raises(DataError, match="3 of 40 images cannot be decoded"):
        damage_and_evaluate(2)
