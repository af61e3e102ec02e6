"""Strict manifests, for differential privacy: one patient's rows never affect how another's are read."""

from __future__ import annotations

from collections.abc import Callable
from pathlib import Path

import numpy as np
import pytest

from datavector.data import ImageRecord, ManifestOptions
from datavector.data.index.strict_manifest import read_strict_manifest
from datavector.errors import DataError, UnreadableData
from datavector.labels import Classes, multilabel_classes
from tests.files.dicom import write_dicom

SINGLE_LABEL = Classes(("mel", "nv"))
FINDINGS = multilabel_classes(("effusion", "nodule"))


@pytest.fixture
def create_manifest(tmp_path: Path) -> Callable[..., Path]:
    """Return a function that writes a manifest, and an empty file for each .png that it lists."""

    def write(*lines: str, encoding: str = "utf-8") -> Path:
        for line in lines[1:]:
            if (name := line.replace(";", ",").split(",")[0]).endswith(".png"):
                (tmp_path / name).touch()
        path = tmp_path / "images.csv"
        path.write_text("\n".join(lines), encoding=encoding)
        return path

    return write


def read_strict(path: Path, options: ManifestOptions) -> list[ImageRecord]:
    return read_strict_manifest(path, options, lambda _: None)


MANIFESTS = {
    "one label": (
        ManifestOptions(classes=SINGLE_LABEL, labels={"MEL": "mel", "*": "nv", "?": ""}, select={"site": "arm|leg"}),
        "file,label,patient,split,site",
        [
            "a.png,MEL,7,,arm",
            "b.png,naevus,7,train,leg",
            "c.png,mel,8,test,arm",
            "d.png,scar,9,,arm",
            "e.png,nv,9,,eye",
        ],
    ),
    "several findings": (
        ManifestOptions(classes=FINDINGS, labels={"scar": ""}),
        "file,label,patient",
        ["a.png,effusion|no nodule,1", "b.png,effusion|scar,2", "c.png,nodule,3", "d.png,no effusion|no nodule,3"],
    ),
}


@pytest.mark.parametrize("kind", MANIFESTS)
def test_removing_one_patient_leaves_other_records_unchanged(kind, create_manifest):
    options, header, lines = MANIFESTS[kind]
    all_records = read_strict(create_manifest(header, *lines), options)
    assert len(all_records) == {"one label": 3, "several findings": 4}[kind]
    for patient in {line.split(",")[2] for line in lines}:
        rest = [line for line in lines if line.split(",")[2] != patient]
        assert read_strict(create_manifest(header, *rest), options) == [
            record for record in all_records if record.group != patient
        ]


def test_removing_one_patient_leaves_other_dicom_cases_unchanged(tmp_path, create_manifest):
    for patient, slices in (("1", 3), ("2", 2), ("3", 4)):
        for index in range(slices):
            identifiers = {"StudyInstanceUID": f"1.{patient}", "SeriesInstanceUID": f"1.{patient}.1", "Modality": "MR"}
            geometry = {"ImagePositionPatient": [0, 0, index], "ImageOrientationPatient": [1, 0, 0, 0, 1, 0]}
            write_dicom(tmp_path / patient / f"{index}.dcm", np.zeros((8, 8), np.uint8), **identifiers, **geometry)
    options = ManifestOptions(classes=Classes(("mel", "nv"), max_images=9))
    lines = ["1,mel,a", "2,nv,b", "3,nv,b"]
    all_records = read_strict(create_manifest("file,label,patient", *lines), options)
    assert [(record.group, len(record.image_refs)) for record in all_records] == [("a", 3), ("b", 2), ("b", 4)]
    assert read_strict(create_manifest("file,label,patient", *lines[1:]), options) == all_records[1:]


def test_non_dicom_files_in_dicom_case_folder_are_skipped(tmp_path, create_manifest):
    views = [write_dicom(tmp_path / "1" / name, np.zeros((8, 8), np.uint8), Modality="DX") for name in ("a", "b")]
    (tmp_path / "1" / "preview.png").touch()
    (tmp_path / "1" / "README").touch()
    (record,) = read_strict(
        create_manifest("file,label,patient", "1,mel,a"), ManifestOptions(classes=Classes(("mel", "nv"), max_images=9))
    )
    assert record.image_refs == tuple((view, 0) for view in views)


def test_series_description_filter_applies_to_manifest_column_of_that_name(create_manifest):
    lines = ["file,label,patient,SeriesDescription", "a.png,mel,1,T1", "b.png,nv,2,T2"]
    (record,) = read_strict(
        create_manifest(*lines), ManifestOptions(classes=SINGLE_LABEL, select={"SeriesDescription": "T2"})
    )
    assert record.group == "2"


@pytest.mark.parametrize(
    ("lines", "message"),
    [
        (["a.png,mel,1", "b.png,mel,", "c.png,mel,n/a"], "row 3, 4: the patient is missing"),
        (["a.png,mel,1?", "b.png,mel,1?"], "row 2, 3: its patient ends with a question mark: give different people"),
        (["a.png,mel,1", "no.jpg,mel,2"], "row 3: there is no such file"),
        (["a.png,mel,1", "b.png,scar,2"], "row 3: its label is not a class of the model"),
        (["a.png,,1"], "has no usable row"),
    ],
)
def test_incomplete_or_ambiguous_rows_are_rejected(lines, message, create_manifest):
    with pytest.raises(DataError, match=message):
        read_strict(
            create_manifest("file,label,patient", *lines), ManifestOptions(classes=SINGLE_LABEL, labels={"": ""})
        )


def test_strict_manifest_requires_utf8_csv_with_exactly_one_patient_column(create_manifest):
    options = ManifestOptions(classes=SINGLE_LABEL, columns={"patient": "Fall"})
    (record,) = read_strict(
        create_manifest("file;label;Fall;group", "a.png;mel;7;1,2,3", encoding="utf-8-sig"), options
    )
    assert record.group == "7"
    with pytest.raises(DataError, match="needs one column patient"):
        read_strict(create_manifest("file,label,group", "a.png,mel,7"), ManifestOptions(classes=SINGLE_LABEL))
    with pytest.raises(DataError, match="needs one column patient"):
        read_strict(
            create_manifest("file,label,patient,patient", "a.png,mel,7,8"), ManifestOptions(classes=SINGLE_LABEL)
        )
    with pytest.raises(UnreadableData, match="line 2 is not UTF-8"):
        read_strict(
            create_manifest("file,label,patient", "a.png,mel,Müller", encoding="cp1252"),
            ManifestOptions(classes=SINGLE_LABEL),
        )
    with pytest.raises(DataError, match="needs a CSV manifest"):
        read_strict(create_manifest("file").parent, ManifestOptions(classes=SINGLE_LABEL))
