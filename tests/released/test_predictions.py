"""Every recorded release and personalised model predicts what it did when it was recorded."""

from typing import Any

import numpy as np
import pytest
from PIL import Image

from datavector.release.graph.onnx_session import open_model
from tests.released.deployment import Deployment, json_lines
from tests.released.recording import PERSONALISED_MODEL, recorded_since

TOLERANCE = 0.0002  # the recordings are from other processors, and the oldest releases resized with other rounding
# The names in the earlier format of predictions. Where a line has both kinds, these have always decided.
THRESHOLD_NAMES = {"screening": "sensitivity95", "confirming": "specificity90"}
# Their input is smaller than the images. An export's graph resizes without the rounding that files get.
RESIZING = ("609bb02", "0d774f8", "7a039ed-multilabel")


def probabilities_of(result: dict[str, Any]) -> dict[str, float]:
    return {entry["label"]: entry["probability"] for entry in result.get("classes", ())}


def reached_thresholds(result: dict[str, Any]) -> set[tuple[str, str]]:
    return {
        (entry["label"], name)
        for entry in result.get("classes", ())
        for name, threshold in entry["thresholds"].items()
        if threshold["reached"]
    }


def assert_as_recorded(results: list[dict[str, Any]], recorded_lines: str) -> None:
    """Compare with the lines that `predict` printed. Those without a `status` are in the format before /api/v1."""
    assert results
    for now, before in zip(results, json_lines(recorded_lines), strict=True):
        if "status" in before:
            assert (now["status"], now["model"]) == (before["status"], before["model"])
            assert probabilities_of(now) == pytest.approx(probabilities_of(before), abs=TOLERANCE)
            assert reached_thresholds(now) == reached_thresholds(before)
            decisions = [[entry["decision"] for entry in result.get("classes", ())] for result in (now, before)]
            assert decisions[0] == decisions[1]
            continue
        assert (now["status"], now["model"]["version"]) == ("classified", before["version"])
        assert probabilities_of(now) == pytest.approx(before["probabilities"], abs=TOLERANCE)
        if before.get("unfamiliar") is not None:
            assert now["ood_check"] == "passed"
        if "above" in before:
            above = {(label, name) for label, names in before["above"].items() for name in names}
            reached = {(label, THRESHOLD_NAMES[name]) for label, name in above if name in THRESHOLD_NAMES}
            assert reached_thresholds(now) == reached


def test_release_verifies_and_predicts_as_before_also_when_exported(recorded: Deployment, recording_name: str):
    folder = recorded.folder
    results = recorded.predict(*recorded.trust, "release")
    assert_as_recorded(results, (folder / "predictions.jsonl").read_text())
    recorded.start("release", "export", "release", "model.onnx", *recorded.trust, log="export").succeed()
    session = open_model(folder / "model.onnx")
    labels = (folder / "classes.txt").read_text().split()
    tolerance = 0.001 if recording_name in RESIZING else 0.0001
    for result in results:
        images = {"images": np.array([Image.open(folder / entry["file"]) for entry in result.get("images", [result])])}
        if result["status"] == "classified":
            exported = dict(zip(labels, session.run(["probabilities"], images)[0][0].tolist(), strict=True))
            assert exported == pytest.approx(probabilities_of(result), abs=tolerance)
        if result.get("ood_check") != "unavailable":
            assert (session.run(["ood_score"], images)[0].max() >= 1) == (result["status"] == "out_of_distribution")


@pytest.mark.parametrize("recording_name", recorded_since("d4256ac"))
def test_personalised_model_predicts_as_before(recorded: Deployment):
    assert_as_recorded(recorded.predict(*PERSONALISED_MODEL), (recorded.folder / "personalised.jsonl").read_text())
