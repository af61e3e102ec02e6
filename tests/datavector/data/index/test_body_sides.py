"""Rows whose label may reach the wrong side of the body."""

import csv

import numpy as np
import pytest

from datavector.data import ImageDataset, ManifestOptions
from datavector.data.checks.csv_report import write_csv_report
from datavector.data.checks.result import CheckResult
from datavector.data.input_errors import LABEL_ONE_SIDE, WarningNote
from datavector.errors import UnreadableData
from datavector.labels import Classes
from tests.files.dicom import write_dicom

IMAGES = Classes(("x", "y"))
CASES = Classes(("x", "y"), max_images=4)


@pytest.fixture
def read(tmp_path):
    for patient, side, tag in ((1, "L", "ImageLaterality"), (1, "R", "Laterality"), (2, "L", "Laterality")):
        elements = {"PatientID": f"P{patient}", "StudyInstanceUID": f"1.{patient}", "Modality": "MG", tag: side}
        write_dicom(tmp_path / f"{patient}/{side}.dcm", np.zeros((8, 8), np.uint8), **elements)

    def read(*lines, **options):
        (tmp_path / "rows.csv").write_text("\n".join(lines))
        return ImageDataset.read(tmp_path / "rows.csv", ManifestOptions(**options))

    return read


def side_warnings(dataset):
    return [note for note in dataset.notes if isinstance(note, WarningNote) and LABEL_ONE_SIDE in note]


@pytest.mark.parametrize(("column", "prefix"), [("PatientID", "P"), ("StudyInstanceUID", "1."), ("file", "")])
def test_row_with_both_sides_warns_and_keeps_its_images(read, column, prefix):
    dataset = read(f"{column},label", f"{prefix}1,x", f"{prefix}2,y")
    (warning,) = side_warnings(dataset)
    assert "of row 2 show" in warning
    assert len(dataset) == 3


@pytest.mark.parametrize("classes", [IMAGES, CASES])
@pytest.mark.parametrize("side", ["Left", "OD"])
def test_row_that_names_one_of_two_sides_is_refused(read, side, classes):
    with pytest.raises(UnreadableData, match="row 2: the column 'eye' names one side") as error:
        read("PatientID,label,eye", f"P1,x,{side}", "P2,y,L", classes=classes)
    assert LABEL_ONE_SIDE in error.value.remedy


def test_row_that_names_a_side_is_refused_if_its_studies_have_none(read, tmp_path):
    for study in (1, 2):
        write_dicom(
            tmp_path / f"3/{study}.dcm", np.zeros((8, 8), np.uint8), PatientID="P3", StudyInstanceUID=f"3.{study}"
        )
    assert len(read("PatientID,label", "P3,x")) == 2
    with pytest.raises(UnreadableData, match="row 2: the column 'side' names one side"):
        read("PatientID,label,side", "P3,x,L")


@pytest.mark.parametrize("side", ["both", ""])
def test_case_that_names_no_side_needs_no_warning(read, side):
    assert not side_warnings(read("PatientID,label,eye", f"P1,x,{side}", classes=CASES))


def test_label_may_be_a_side(read):
    assert len(read("PatientID,label", "P1,left", "P2,right")) == 3


def test_excluded_side_causes_no_warning(read):
    assert not side_warnings(read("file,label,patient,use", "1,x,P1,yes", "1/R.dcm,,P1,", consent={"use": "yes"}))


def test_one_row_per_side_is_refused_with_the_advice(read):
    with pytest.raises(UnreadableData) as error:
        read("PatientID,side,label", "P1,L,x", "P1,R,y")
    assert LABEL_ONE_SIDE in error.value.remedy


@pytest.mark.parametrize("classes", [IMAGES, CASES])
def test_written_manifest_lets_each_side_have_its_label(read, tmp_path, classes):
    write_csv_report(tmp_path / "images.csv", CheckResult(()), tmp_path)
    rows = csv.DictReader((tmp_path / "images.csv").read_text("utf-8-sig").splitlines())
    lines = [f"{row['file']},{'x' if row['side'] == 'L' else 'y'},{row['patient']},{row['side']}" for row in rows]
    dataset = read("file,label,patient,study", *lines, classes=classes)
    assert [(record.path.stem, record.label) for record in dataset] == [("L", "x"), ("R", "y"), ("L", "x")]
    assert not side_warnings(dataset)


def test_written_manifest_has_the_side_of_each_image_of_a_case(read, tmp_path):
    result = CheckResult((), records=read("PatientID,label", "P1,x", classes=CASES).records)
    write_csv_report(tmp_path / "images.csv", result, tmp_path / "rows.csv", CASES)
    rows = csv.DictReader((tmp_path / "images.csv").read_text("utf-8-sig").splitlines())
    assert [row["side"] for row in rows] == ["L", "R"]
