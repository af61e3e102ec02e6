"""`datavector check` on cases: several images with one study-level label."""

from pathlib import Path

import numpy as np
import pytest
from PIL import Image

from agent.data.dataset_check import run_check
from agent.settings import Data
from datavector.artifacts.base_model import Input
from datavector.backbones.factory import IMAGENET_MEAN, IMAGENET_STD
from datavector.base_creation.create_base import create_base
from datavector.labels import Classes
from datavector.training.settings import TrainSettings
from tests.agent.data.checking import check_images
from tests.files.dicom import write_dicom

INPUT = Input(32, IMAGENET_MEAN, IMAGENET_STD)
CASES = Classes(max_images=8)


@pytest.fixture
def pacs_export(tmp_path: Path) -> Path:
    """12 studies of two classes. Each has a black slice at both ends and one duplicated slice."""
    rng = np.random.default_rng(0)
    for study in range(12):
        slices = rng.integers(0, 255, (2, 32, 32), dtype=np.uint8)
        black = np.zeros((32, 32), np.uint8)
        for number, pixels in enumerate((black, slices[0], slices[0], slices[1], black), start=1):
            tags = {"PatientID": f"P{study // 2}", "StudyInstanceUID": f"1.2.{study}", "InstanceNumber": number}
            write_dicom(tmp_path / "export" / "ab"[study % 2] / f"{study}" / f"{number}", pixels, **tags)
    return tmp_path / "export"


def test_check_reports_cases_in_summary_page_and_manifest(pacs_export, tmp_path, capsys):
    page = tmp_path / "check.html"
    manifest = tmp_path / "cases.csv"
    base = tmp_path / "base"
    create_base(base, architecture="mobilenet_v3_small", weights="random", classes=Classes("ab", max_images=8), size=32)
    data = Data(path=pacs_export, validation=0.3)
    result = run_check(data, TrainSettings(device="cpu"), base=base, page=page, table=manifest)
    output = capsys.readouterr().out
    assert output.startswith("12 cases of 6 patients, 60 images, 2 classes (8 train, 4 val)")
    assert "training cases" in output
    assert "training here takes" in output
    assert {"constant", "copies", "slices"}.isdisjoint(remark.kind for remark in result.remarks)
    assert "12 cases of 6 patients" in page.read_text()
    assert page.read_text().partition("As the network sees them")[2].count("5 images</figcaption>") == 8
    assert len(manifest.read_text().splitlines()) == 1 + 12
    assert check_images(manifest, CASES).records == result.records


def test_cases_that_share_a_folder_round_trip_through_manifest(tmp_path, capsys):
    images = tmp_path / "images"
    manifest = tmp_path / "cases.csv"
    for index, name in enumerate(("a/P1/left", "a/P1/right", "a/P1/follow-up/1", "b/P2/left", "b/P2/right")):
        (images / name).parent.mkdir(parents=True, exist_ok=True)
        Image.fromarray(np.full((8, 8), 40 * index, np.uint8)).save(images / f"{name}.png")
    result = run_check(Data(path=images), TrainSettings(), max_images=8, table=manifest)
    assert [len(case.image_refs) for case in result.records] == [1, 2, 2]
    assert len(manifest.read_text().splitlines()) == 1 + 1 + 2 + 1
    assert check_images(manifest, CASES).records == result.records


def test_manifest_of_pacs_export_has_one_row_to_label_per_study(pacs_export, tmp_path):
    (pacs_export / "DICOMDIR").touch()
    manifest = tmp_path / "cases.csv"
    assert run_check(Data(path=pacs_export), TrainSettings(), max_images=8, table=manifest).verdict == "failed"
    header, *lines = manifest.read_text("utf-8-sig").splitlines()
    manifest.write_text(
        "\n".join([header, *(line.replace(",,", f",{'xy'[index % 2]},", 1) for index, line in enumerate(lines))])
    )
    result = check_images(manifest, CASES)
    assert (len(lines), len(result.records), {len(case.image_refs) for case in result.records}) == (12, 12, {5})


def test_manifest_has_one_row_per_folder_if_study_uid_is_placeholder(tmp_path):
    for name in ("P1/1", "P1/2", "P2/1", "P2/2"):
        write_dicom(tmp_path / "export" / name, np.zeros((8, 8), np.uint8), StudyInstanceUID="1.2", InstanceNumber=1)
    (tmp_path / "export" / "DICOMDIR").touch()
    manifest = tmp_path / "cases.csv"
    run_check(Data(path=tmp_path / "export"), TrainSettings(), max_images=8, table=manifest)
    header, *lines = manifest.read_text("utf-8-sig").splitlines()
    manifest.write_text(
        "\n".join([header, *(line.replace(",,", f",{'xy'[index]},", 1) for index, line in enumerate(lines))])
    )
    cases = check_images(manifest, CASES).records
    assert [(case.label, len(case.image_refs)) for case in cases] == [("x", 2), ("y", 2)]


def test_constant_case_and_image_with_two_labels_are_faults(pacs_export):
    for number in range(1, 6):
        write_dicom(pacs_export / "a" / "0" / f"{number}", np.zeros((32, 32), np.uint8), StudyInstanceUID="1.2.0")
    shared = np.random.default_rng(1).integers(0, 255, (32, 32), dtype=np.uint8)
    for study, label in ((3, "b"), (4, "a")):
        write_dicom(pacs_export / label / f"{study}" / "3", shared, StudyInstanceUID=f"1.2.{study}", PatientID="P1")
    remarks = {remark.kind: remark for remark in check_images(pacs_export, CASES).remarks}
    assert remarks["constant"].text == "1 case is of one colour: remove or export them again."
    assert remarks["two labels"].text.startswith("1 image has two labels (2 copies)")
    assert remarks["constant"].severity == remarks["two labels"].severity == "fault"


def test_corrupt_slice_is_a_warning_and_its_case_is_kept(pacs_export):
    slice_ = pacs_export / "a" / "0" / "3"
    slice_.write_bytes(slice_.read_bytes()[:-100])
    result = check_images(pacs_export, CASES)
    assert result.decode_report
    assert (len(result.decode_report.cases), len(result.decode_report.records), len(result.decode_report.corrupt)) == (
        12,
        59,
        1,
    )
    assert {remark.kind: remark.severity for remark in result.remarks}["unreadable"] == "warning"
