"""The demo from start to report, at test size, and a simulation on DICOM files with measured values."""

import json
import os
import re
import shlex
import signal
import subprocess
from collections.abc import Iterator
from pathlib import Path

import numpy as np
import pydicom
import pytest
from PIL import Image
from pydicom.pixels import apply_modality_lut

from datavector.artifacts.base_model import BaseModelFolder
from datavector.artifacts.training_recipe import Augmentation, Recipe
from datavector.backbones.factory import DEFAULT
from datavector.data.io.resize import to_network_input
from datavector.inference.predict import Model
from datavector_trials.simulation.experiment import FED3R
from tests.datavector.inference.raw_predictions import predict
from tests.datavector.training.dinov2 import ARCHITECTURE
from tests.files.dicom import write_dicom
from tests.integration.conftest import draw_images
from tests.integration.processes import ENVIRONMENT, Process, members, until

HOSPITALS = ("north", "south", "east")
TINY = ("--architecture", ARCHITECTURE, "--weights", "random", "--epochs", "1")
PATIENT_ID_PREFIX = "MRN0815"  # no digest contains it


@pytest.fixture(scope="module")
def finished_demo(tmp_path_factory: pytest.TempPathFactory) -> Iterator[tuple[Path, str]]:
    """A folder with the demo's output folder `out`, and the demo's console output."""
    folder = tmp_path_factory.mktemp("demo")
    options = ["--hospitals", "3", "--images", "24", "--withdrawal", "--output", "out"]
    demo = Process(["tests.harness.forked", "demo", *TINY, *options], folder / "log")
    try:
        yield folder, demo.succeed()
    finally:
        demo.terminate()  # it stops its child processes


def test_demo_produces_verified_release_and_report(finished_demo: tuple[Path, str]):
    folder, output = finished_demo
    report = json.loads((folder / "out" / "report.json").read_text())
    assert {row["model"]: row["kind"] for row in report["rows"]} == {
        "Base model": "base",
        **{f"{name} alone": "alone" for name in HOSPITALS},
        **dict.fromkeys(("Merged, 3 hospitals", "Merged, after north withdrew", "Merged, after retraining"), "merged"),
        FED3R: "fed3r",
    }
    assert all(0 <= row[metric]["value"] <= 1 for row in report["rows"] for metric in ("accuracy", "balanced_accuracy"))
    assert report["test"]["images"] == len(list((folder / "out" / "images" / "test").rglob("*.jpg")))
    assert report["seconds"]
    assert all(seconds >= 0 for seconds in report["seconds"].values())
    for name in HOSPITALS:
        assert re.search(rf"^ +{name} +24 images", output, re.MULTILINE)
        assert f"{name} fine-tuned the base model, uploaded a " in output
    assert re.findall(r"^\[(\d+)/9\]", output, re.MULTILINE) == [str(number) for number in range(1, 10)]
    assert "images are synthetic" in output
    assert (folder / "out" / "release" / "1" / "model.onnx").is_file()
    assert (folder / "out" / "model.onnx").is_file()
    assert re.search(r"ONNX file +\S*out/model.onnx", output)
    assert (folder / "out" / "report.png").stat().st_size > 1000
    assert "verified its signature" in output
    _, _, last = re.findall(r"Model (\S+) .+ is ready", output)
    release = json.loads((folder / "out" / "release" / "release.json").read_text())
    assert (release["version"], release.get("interim", False)) == (last, False)
    assert output.rstrip().endswith("serve out/sites/aggregator/store --ca out/certs/ca.crt --web")
    assert release["about"] == {
        "purpose": "A demonstration on one machine, not for use with patients. All images are synthetic.",
        "critical": "melanoma",
        "site": "synthetic, like those of the hospitals",
    }
    ((label, command),) = re.findall(r"classifies correctly \((\w+)\):\n(.+)", output)
    table = subprocess.check_output(shlex.split(command), cwd=folder, env=ENVIRONMENT, text=True)
    assert re.search(r"class +decision.*\n +(\w+)", table)[1] == label == Path(table.partition(": ")[0]).parent.name
    logs = "".join(log.read_text() for log in folder.rglob("*log"))
    assert "Traceback" not in logs
    patient_id = re.compile(r"(north|south|east|west)-(train|test)-\d")
    assert patient_id.search((folder / "out/sites/north/manifest.csv").read_text())
    assert not patient_id.search(logs)


def test_simulated_model_predicts_from_dicom_measured_values(tmp_path: Path):
    write_scans(tmp_path / "images")
    options = ["--pixel-type", "raw", "--percentiles", "1", "99", "--rows", "merged", "--generations", "0"]
    command = ["simulate", "images/manifest.csv", *TINY, "--size", "42", *options]
    output = Process(["tests.harness.forked", "datavector", *command], tmp_path / "log").succeed()
    assert PATIENT_ID_PREFIX not in output
    release = tmp_path / "simulation" / "release"
    scans = sorted((tmp_path / "images" / "test").rglob("*.dcm"))
    assert json.loads((release / "release.json").read_text())["input"]["values"] == "measured"
    model = Model.open(release, None)
    for path, prediction in zip(scans, predict(release, scans), strict=True):
        file = pydicom.dcmread(path)
        pixels = to_network_input(apply_modality_lut(file.pixel_array, file).astype(np.float32), model.input)
        (probabilities,) = model.run(*model.batch_from_pixels(pixels[None]))["probabilities"]
        assert list(prediction["probabilities"].values()) == pytest.approx(probabilities.tolist())


def test_demo_output_folder_works_after_being_moved(finished_demo: tuple[Path, str], tmp_path: Path):
    folder, _ = finished_demo
    moved = tmp_path / "elsewhere"
    (folder / "out").rename(moved)
    try:
        for command in (
            ["status", "--store", moved / "sites/aggregator/store"],
            ["agent", "ledger", "--config", moved / "sites/east/agent.toml"],
            ["verify", "--ca", moved / "certs/ca.crt", moved / "release"],
        ):
            assert Process(command, tmp_path / "log").succeed()
        aggregator = Process(
            ["aggregator", "--config", moved / "sites/aggregator/aggregator.toml"], tmp_path / "served"
        )
        try:
            address = aggregator.wait_for("listening on ").split()[0]
            flags = ["--config", moved / "sites/east/agent.toml", f"--set=aggregator={address}", "--preflight"]
            preflight = Process(["agent", *flags], tmp_path / "log")
            assert re.search(r"ok    data .+\(24 train, 48 test\)", preflight.succeed())
        finally:
            aggregator.clear()
    finally:
        moved.rename(folder / "out")


def test_demo_starts_with_default_recipe_and_ctrl_c_stops_all_processes(tmp_path: Path):
    demo = Process(["demo", "--hospitals", "2", "--output", "out"], tmp_path / "log")
    try:
        demo.wait_for("Local training")
        until(lambda: (tmp_path / "out/sites/north.log").is_file(), "the agent", process=demo)
        os.kill(demo.pid, signal.SIGINT)
        assert demo.wait() == 1
        assert "Traceback" not in demo.output
        until(lambda: not list(members(demo.pid)), "all demo processes to exit")
        assert "delivered" not in (tmp_path / "out/sites/north.log").read_text()
    finally:
        demo.clear()
    base = BaseModelFolder.load(tmp_path / "out" / "base")
    if base.architecture != DEFAULT:
        pytest.skip("the default network's weights cannot be downloaded")
    assert base.recipe == Recipe(epochs=3, min_steps=0, noise=0.08, augmentation=Augmentation(degrees=180))


def write_scans(folder: Path) -> None:
    """Write 12-bit DICOM files with patient IDs for two hospitals, a reference set and a test set, and a manifest."""
    lines = ["file,label,split,hospital"]
    hospital_by_subset = {"north": "north", "south": "south", "reference": "", "test": ""}
    for seed, (subset, hospital) in enumerate(hospital_by_subset.items()):
        draw_images(folder / subset, seed=seed)
        split = "test" if subset == "test" else "train"
        for number, image in enumerate(sorted((folder / subset).rglob("*.png"))):
            scan = write_dicom(
                image.with_suffix(".dcm"), 16 * np.asarray(Image.open(image).convert("L"), dtype=np.uint16),
                BitsStored=12, HighBit=11, Modality="MR", RescaleSlope=1, RescaleIntercept=-9,
                PatientID=f"{PATIENT_ID_PREFIX}{subset}{number}",
            )  # fmt: skip
            lines.append(f"{scan.relative_to(folder)},{image.parent.name},{split},{hospital}")
    (folder / "manifest.csv").write_text("\n".join(lines))
