"""The life cycle of a consortium, command by command: an update's three steps, fetch, withdrawal and rejoining."""

import json
import re
import subprocess
import sys
from pathlib import Path
from typing import Any

import pytest
from PIL import ExifTags, Image

from aggregator.resources.update import StepName
from datavector import export_release
from datavector.utils.fs import sha256_file
from tests.datavector.inference.raw_predictions import probabilities_of
from tests.integration.conftest import HOSPITALS, POLICY, POLICY_OF_THREE
from tests.integration.processes import ENVIRONMENT, ROOT, Aggregator, Consortium


@pytest.mark.story
def test_consortium_lifecycle_from_first_update_to_withdrawal(new_consortium: Consortium, tmp_path: Path):
    consortium = new_consortium
    aggregator = consortium.aggregator(POLICY_OF_THREE | {"generations": {"most": 1}})
    waiting = consortium.start("status", "--store", aggregator.store.root, "--wait", log="status")

    # Two agents connect once for each step, in turn. The third keeps running.
    def connect_for(expected: str) -> None:
        for hospital in ("north", "south"):
            assert expected in consortium.agent(hospital, aggregator.address, "--once").succeed()

    west = consortium.agent("west", aggregator.address)
    connect_for("delivered: ")
    first = aggregator.wait_for_step(StepName.RETRAINING).version
    assert aggregator.status().served_version == first
    assert aggregator.versions()[first].status.is_interim
    connect_for(f"retraining from {first}")
    last = aggregator.wait_for_step(StepName.EVALUATING).version
    connect_for(f"evaluation of {last}: results for ")
    waiting.succeed()
    assert aggregator.status().served_version == last
    assert (aggregator.versions().keys(), len(aggregator.vectors())) == ({first, last}, 2 * len(HOSPITALS))
    assert not aggregator.store.evaluators(first)
    evaluation = aggregator.wait_for_evaluation(last, *HOSPITALS)
    assert evaluation.all.images == sum(metrics.images for metrics in evaluation.hospitals.values())
    assert_ledger_matches_uploads(consortium, aggregator, "north")

    output = consortium.run("north", "release", "fetch", "--output", tmp_path / "release").succeed()
    assert last in output
    assert "FAIL" not in output
    assert set(read_description(tmp_path)["evaluation"]["hospitals"]) == set(HOSPITALS)
    assert_documented_client_matches_predict(consortium, tmp_path / "release", tmp_path)
    evaluate_command = ["evaluate", tmp_path / "release", "--all", "--report", tmp_path / "trial.html"]
    output = consortium.run("north", *evaluate_command, "--ca", consortium.certificates / "ca.crt").succeed()
    assert "your own model" in output
    assert "data:image/png" in (tmp_path / "trial.html").read_text(encoding="utf-8")

    # South withdraws, which revokes every version that contains it. The others' earlier vectors would reveal south's,
    # so they train again when they next connect.
    south_vectors = [vector for vector in aggregator.vectors() if vector.spec.hospital == "south"]
    for command in (["lineage"], ["withdraw", "--yes", "--reason", "a trial"]):
        output = consortium.run("south", *command).succeed()
        assert set(re.findall(r"south-\w+", output)) == {vector.name for vector in south_vectors}
        assert set(re.findall(r"trial-\w+", output)) == {first, last}
    assert "withdrawn: south-" in output
    aggregator.wait_for_step(StepName.COLLECTING)
    assert "retraining from the base model" in consortium.agent("north", aggregator.address, "--once").succeed()
    without_south = aggregator.wait_for("Ready", "north", "west")
    assert {aggregator.versions()[name].status.phase.value for name in (first, last)} == {"Revoked"}
    assert not [*aggregator.store.root.glob("blobs/south/*")]
    assert not aggregator.store.versions() & {first, last}
    aggregator.wait_for_step(StepName.RETRAINING)
    assert west.terminate() == 0
    assert "Traceback" not in west.output

    (tmp_path / ".release.partial").mkdir()
    (tmp_path / ".release.partial" / "rest.txt").write_text("of a download that was cut off")
    assert without_south.name in consortium.run("north", "release", "fetch", "--output", tmp_path / "release").succeed()
    assert read_description(tmp_path)["version"] == without_south.name
    assert not list(tmp_path.rglob("rest.txt"))
    assert not list(tmp_path.glob(".release.*"))

    # After a second withdrawal, fewer than minHospitals remain, so no version is Ready.
    consortium.run("west", "withdraw", "--yes").succeed()
    refused = consortium.run("north", "release", "fetch", "--output", tmp_path / "none")
    assert refused.wait() == 1
    assert "policy 'trial' has no Ready version (" in refused.output
    assert aggregator.process.terminate() == 0
    assert "Traceback" not in aggregator.process.output


def test_withdrawn_hospital_uploads_nothing_until_it_rejoins(consortium: Consortium):
    aggregator = consortium.aggregator(POLICY)
    consortium.config("west", aggregator.address)
    consortium.run("west", "withdraw", "--yes").succeed()
    refused = consortium.agent("west", aggregator.address, "--once")
    assert refused.wait() == 1
    assert "FAIL  taking part  this hospital withdrew on" in refused.output
    long_running = consortium.agent("west", aggregator.address)
    long_running.wait_for("idle after withdrawal: this hospital withdrew on")
    assert long_running.terminate() == 0
    assert "takes part again" in consortium.run("west", "rejoin").succeed()
    refused = consortium.agent("west", aggregator.address, "--once")
    assert refused.wait() == 1
    assert re.search(r"error: west-\w+ was withdrawn at", refused.output)
    assert "Traceback" not in refused.output
    output = consortium.agent(
        "west", aggregator.address, "--once", training={**consortium.training, "seed": 1}
    ).succeed()
    assert "(sequence 2" in output


def read_description(folder: Path) -> dict[str, Any]:
    """Return the release.json of the fetched release."""
    content: dict[str, Any] = json.loads((folder / "release" / "release.json").read_text())
    return content


def assert_ledger_matches_uploads(consortium: Consortium, aggregator: Aggregator, hospital: str) -> None:
    """Compare a ledger with the aggregator's store: the vectors by digest, the evaluation report by value."""
    output = consortium.run(hospital, "agent", "ledger", "--json").succeed()
    entries = [json.loads(line) for line in output.splitlines()]
    assert {entry["to"].partition(" ")[2] for entry in entries} == {"(spiffe://datavector.local/aggregator)"}
    sent = {entry["what"]: entry for entry in entries if entry["state"] == "sending"}
    assert set(sent) == {"announcement", "vector", "visit"}
    assert len([entry for entry in entries if entry["state"] == "sent"]) == len(entries) / 2

    vectors = [vector for vector in aggregator.vectors() if vector.spec.hospital == hospital]
    blobs = [aggregator.store.blob(hospital, vector.spec.artifact.digest) for vector in vectors]
    listed = {(entry["bytes"], entry["sha256"]) for entry in entries if entry["what"] == "vector"}
    assert listed == {(blob.stat().st_size, sha256_file(blob)) for blob in blobs}
    payload = sent["visit"]["said"]
    version = aggregator.versions()[sent["visit"]["version"]]
    results = aggregator.store.load_evaluations(version.name)[hospital].counts
    assert sum(int(images) for images in payload["validation"]["images"]) == results.patients


def assert_documented_client_matches_predict(consortium: Consortium, release: Path, folder: Path) -> None:
    """Run the Python client of docs/onnx.md up to its inputs. It would stop there, as this release has no detector."""
    image = folder / "on its side.png"
    orientation = Image.Exif()
    orientation[ExifTags.Base.Orientation] = 6
    with Image.open(next((consortium.data / "south" / "melanoma").glob("*.png"))) as upright:
        size = read_description(folder)["input"]["size"]  # of another size, only `predict` would round the pixels
        upright.resize((size, size)).save(image, exif=orientation)
    code = re.search(r"```python\n(# decide.py.*?)```", (ROOT / "docs/onnx.md").read_text(), re.DOTALL)
    assert code
    export_release(release, folder / "model.onnx", unsigned=True)
    program = code[1].replace('"image.jpg"', f'"{image}"').partition("(probabilities,)")[0]
    program += 'print(session.run(["probabilities"], inputs)[0][0].tolist())'
    assert str(image) in program
    environment = {name: value for name, value in ENVIRONMENT.items() if name != "PYTHONPATH"}
    process = subprocess.run(
        [sys.executable, "-c", program], capture_output=True, text=True, check=True, env=environment, cwd=folder
    )
    predicted = consortium.start("predict", "--ca", consortium.certificates / "ca.crt", release, image, log="predict")
    prediction = json.loads(predicted.succeed().splitlines()[-1])  # the log comes first
    labels = (release / "labels.txt").read_text().splitlines()
    expected = [probabilities_of(prediction)[label] for label in labels]
    # `predict` runs the graph in two halves, and float32 rounds logits of 25 to 2e-6.
    assert json.loads(process.stdout) == pytest.approx(expected, abs=2e-5)
