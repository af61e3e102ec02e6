"""The report, the model card and `evaluate` count the decisions that `predict` prints."""

import json
import os
import subprocess
import sys
from collections import Counter

import numpy as np
import pytest
from PIL import Image
from typer.testing import CliRunner

from agent.evaluation.evaluate import evaluate
from datavector.commands.main import command_line
from datavector.evaluation.patient_counts import PatientEvaluation, evaluate_logits
from datavector.evaluation.patient_ids import PatientIds
from datavector.labels import multilabel_classes
from datavector.release.formats import with_released_keys
from datavector.release.lineage import read_description
from tests.agent.evaluation.sample_settings import make_settings
from tests.datavector.inference.edited_releases import notice_bright
from tests.datavector.release.pages.page_checks import text_of
from tests.datavector.release.rewrite import rewrite
from tests.datavector.release.samples import CLASSES, FINDINGS, release_of

DECISIONS = ("positive", "indeterminate", "negative", "refused")


def predict(*arguments):
    return CliRunner().invoke(command_line(), ["predict", "--unsigned", *map(str, arguments)])


def count_predicted(release, records, label):
    """Count the decisions of `predict --format api`, for the records with a label and for the others."""
    lines = predict("--format=api", release, *(record.path for record in records)).stdout.splitlines()
    counts = Counter()
    for record, line in zip(records, lines, strict=True):
        decisions = {entry["label"]: entry["decision"] for entry in json.loads(line).get("classes", ())}
        counts[label in record.labels, decisions.get(label, "refused")] += 1
    return [[counts[has_label, decision] for decision in DECISIONS] for has_label in (True, False)]


@pytest.mark.parametrize("labels", [CLASSES, FINDINGS], ids=["multiclass", "multilabel"])
def test_pages_count_the_decisions_of_predict(tiny_release, tmp_path, labels, capsys):
    source = (
        tiny_release if labels is CLASSES else release_of(tmp_path, multilabel_classes(FINDINGS), trainingCounts={})
    )
    release = notice_bright(source, tmp_path / "model", limit=170)
    random = np.random.default_rng(0)
    rows = ["file,patient," + ("label" if labels is CLASSES else ",".join(FINDINGS))]
    for number in range(240):
        pixels = random.normal(random.uniform(0, 255, 3), random.uniform(0, 150), (24, 24, 3))
        Image.fromarray(pixels.clip(0, 255).astype(np.uint8)).save(tmp_path / f"{number}.png")
        rows.append(
            f"{number}.png,p{number},"
            + (CLASSES[number % 4] if labels is CLASSES else f"{number % 2},{number % 3 % 2}")
        )
    (tmp_path / "images.csv").write_text("\n".join(rows), encoding="utf-8")
    settings = make_settings(tmp_path, tmp_path / "images.csv")
    options = {"by": [], "use_all": True, "page": tmp_path / "page.html", "ca": None}
    before = evaluate(release, settings, **options)
    assert not before.decisions, "there are no thresholds yet"

    hospitals = {}
    for name, part in (("north", slice(100)), ("south", slice(100, None))):
        counts = evaluate_logits(
            before.images.labels.numpy()[part], before.logits["the release"][part], is_ood=before.is_ood[part]
        )
        hospitals[name] = PatientEvaluation(counts, patient_ids=PatientIds.ALL)
    description = read_description(release) | {"hasOodDetector": True, "about": {"critical": labels[-1].upper()}}
    (release / "release.json").write_text(json.dumps(with_released_keys(description)))
    rewrite(release, hospitals)
    after = evaluate(release, settings, **options)
    assert after.decision_summary()[0] == "warn", "the labels are unrelated to the images"

    printed = capsys.readouterr().out
    # A release marks the counts that hospitals' noise can move. These results have none.
    paths = (release / "report.html", tmp_path / "page.html", release / "MODEL_CARD.md")
    *pages, card = (text_of(path.read_text(encoding="utf-8")).replace("about ", "") for path in paths)
    expected = {label: count_predicted(release, before.images.records, label) for label in labels}
    assert np.sum([*expected.values()], axis=(0, 1)).all(), "every decision occurs"
    for label, (patients, others) in expected.items():
        row = " ".join(map(str, ["with", label, *patients, "without it", *others]))
        assert all(row in page for page in pages)
        saved = json.loads((tmp_path / "page.metrics.json").read_bytes())["decisions"][label]
        assert [[*counts.values()] for counts in saved.values()] == [[*patients], [*others]]
    title = "with {}: {} positive, {} indeterminate, {} negative, {} refused".format(
        labels[-1], *expected[labels[-1]][0]
    )
    assert all(title in text for text in (*pages, printed, card))

    # With six images per patient, only the counts by image are still those of `predict`.
    grouped = [row.replace(f",p{number},", f",p{number % 40},") for number, row in enumerate(rows, -1)]
    (tmp_path / "images.csv").write_text("\n".join(grouped), encoding="utf-8")
    averaged = evaluate(release, settings, **options)
    assert sorted(averaged.image_decisions) == sorted(after.decisions) != sorted(averaged.decisions)
    assert "scores are averaged" in capsys.readouterr().out


@pytest.fixture
def arguments(tiny_release, tmp_path):
    """A release with an intended use, an image that it classifies, and one that it refuses."""
    release = notice_bright(tiny_release, tmp_path / "model")
    rewrite(release, about={"purpose": "Only for drawings."})
    for colour in ("black", "white"):
        Image.new("RGB", (8, 8), colour).save(tmp_path / f"{colour}.png")
    return [release, tmp_path / "black.png", tmp_path / "white.png"]


def test_pipe_gets_no_class_for_the_refused_image(arguments):
    accepted, refused = map(json.loads, predict(*arguments).stdout.splitlines())
    assert (accepted["status"], refused["status"]) == ("classified", "out_of_distribution")
    assert "classes" not in refused


def test_terminal_gets_the_table_with_the_intended_use(arguments):
    screen, terminal = os.openpty()
    with os.fdopen(screen, "rb") as output, os.fdopen(terminal, "wb") as stdout:
        subprocess.run(
            [sys.executable, "-m", "datavector", "predict", "--unsigned", *arguments[:2]], stdout=stdout, check=True
        )
        os.write(terminal, b"end\n")
        lines = [*iter(lambda: output.readline().strip(), b"end")]
    assert b"Intended use: Only for drawings." in lines


def test_folder_is_answered_with_a_pattern_for_its_files(tiny_release, tmp_path):
    assert "FOLDER/*" in json.loads(predict(tiny_release, tmp_path).stdout)["error"]
