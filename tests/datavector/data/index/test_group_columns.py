"""Manifest columns that group images: which one identifies the patient, and whether `study` identifies a study."""

from collections.abc import Iterable, Sequence
from itertools import product
from pathlib import Path

import numpy as np
import pytest

from datavector.data import ImageRecord, ManifestOptions
from datavector.labels import Classes
from tests.datavector.data.conftest import WriteSeries
from tests.datavector.data.index.manifests import read_records
from tests.files.dicom import write_dicom

CASES = ManifestOptions(classes=Classes(("x", "y"), max_images=64))
IMAGES = ManifestOptions()


def write_and_read(
    root: Path, header: str, rows: Iterable[Sequence[object]], options: ManifestOptions = IMAGES
) -> tuple[list[ImageRecord], str]:
    """Write a manifest and the empty files in its first column, read it, and return the records and the notes."""
    lines = [header]
    for row in rows:
        path = root / str(row[0])
        path.parent.mkdir(exist_ok=True)
        path.touch()
        lines.append(",".join(map(str, row)))
    (root / "table.csv").write_text("\n".join(lines))
    notes = list[str]()
    return read_records(root / "table.csv", options, notes.append), " ".join(notes)


def patient_ids(records: Iterable[ImageRecord]) -> set[str]:
    return {record.group for record in records}


@pytest.mark.parametrize(
    ("columns", "lesion"),
    [
        ("group,lesion_id", "{patient}-{lesion}"),
        ("group,lesion", "{lesion}"),
        ("Patientennummer,lesion_id", "{patient}-{lesion}"),
        ("Patienten-ID,lesion", "{patient}-{lesion}"),
    ],
)
def test_patient_column_takes_precedence_over_lesion_column(tmp_path: Path, columns: str, lesion: str) -> None:
    rows = [
        (f"{patient}-{number}.png", "x", f"P{patient}", lesion.format(patient=patient, lesion=number))
        for patient, number in product(range(6), range(2))
    ]
    records, _ = write_and_read(tmp_path, f"file,label,{columns}", rows)
    assert patient_ids(records) == {f"P{patient}" for patient in range(6)}


def test_blank_patient_is_resolved_through_lesion_id(tmp_path: Path) -> None:
    rows = [("1.png", "x", "P", "a"), ("2.png", "x", "P", "b"), ("3.png", "x", "", "b"), ("4.png", "x", "", "c")]
    records, _ = write_and_read(tmp_path, "file,label,group,lesion_id", rows)
    assert [record.group for record in records] == ["P", "P", "P", "c"]


def test_each_lesion_of_patient_is_separate_case(tmp_path: Path) -> None:
    rows = [(f"{lesion}{view}.png", lesion, "P", lesion) for lesion, view in product("xy", "12")]
    cases, _ = write_and_read(tmp_path, "file,label,group,lesion_id", rows, CASES)
    assert [(case.group, case.label, len(case.image_refs)) for case in cases] == [("P", "x", 2), ("P", "y", 2)]


def test_group_column_with_few_values_is_not_used_as_patient_id(tmp_path: Path) -> None:
    rows = [(f"{lesion}.png", "x", f"ward {lesion % 2}", lesion) for lesion in range(24)]
    records, notes = write_and_read(tmp_path, "file,label,group,lesion_id", rows)
    assert len(patient_ids(records)) == 24
    assert "'group'" in notes


def test_lesion_id_stays_group_key_when_equivalent_to_group_column(tmp_path: Path) -> None:
    rows = [(f"{lesion}.png", "x", f"P{lesion}", f"L{lesion}") for lesion in range(3)]
    assert patient_ids(write_and_read(tmp_path, "file,label,group,lesion_id", rows)[0]) == {"L0", "L1", "L2"}


def test_configured_patient_column_overrides_detection(tmp_path: Path) -> None:
    rows = [(f"{lesion}.png", "x", "P", lesion) for lesion in "ab"]
    records, notes = write_and_read(
        tmp_path, "file,label,group,lesion_id", rows, ManifestOptions(columns={"patient": "lesion_id"})
    )
    assert (patient_ids(records), notes) == ({"a", "b"}, "")


def test_disagreeing_patient_columns_produce_note(tmp_path: Path) -> None:
    rows = [(f"{visit}.png", "x", f"V{visit}", f"S{visit // 2}") for visit in range(6)]
    records, notes = write_and_read(tmp_path, "file,label,patient_id,subject_id", rows)
    assert len(patient_ids(records)) == 6
    assert "'subject_id'" in notes


def test_warns_when_most_manifest_patients_have_no_files(tmp_path: Path, write_series: WriteSeries) -> None:
    for patient in "12":
        write_series(patient, 1, patient)
    (tmp_path / "list.csv").write_text("patient,label\n" + "".join(f"P{patient},x\n" for patient in range(1, 6)))
    notes = list[str]()
    assert len(read_records(tmp_path / "list.csv", add_note=notes.append)) == 2
    assert any("3 of 5" in note and "mounted" in note for note in notes)


def write_two_evaluations(write_series: WriteSeries, study: str, labels: str = "xx") -> list[tuple[object, ...]]:
    """Write two MR studies for each of three patients, and return manifest rows. `study` formats the study cell."""
    return [
        (path, labels[visit], f"P{patient}", study.format(patient=patient, visit=visit))
        for patient, visit in product(range(3), range(2))
        for path in write_series(f"{patient}{visit}", 3, f"{patient + 1}{visit}", PatientID=f"P{patient}")
    ]


@pytest.mark.parametrize(
    ("column", "study", "labels"),
    [
        ("study", "MR Head", "xx"),
        ("study", "MR Head", "xy"),
        ("study", "MRT Kopf 3T", "xx"),
        ("study_id", "1", "xx"),
    ],
)
def test_study_column_with_exam_type_does_not_merge_dicom_studies(
    tmp_path: Path, write_series: WriteSeries, column: str, study: str, labels: str
) -> None:
    cases, notes = write_and_read(
        tmp_path, f"file,label,patient,{column}", write_two_evaluations(write_series, study, labels), CASES
    )
    assert [len(case.image_refs) for case in cases] == [3] * 6
    assert "StudyInstanceUID" in notes


def test_study_column_with_identifier_merges_dicom_studies_with_note(tmp_path: Path, write_series: WriteSeries) -> None:
    cases, notes = write_and_read(
        tmp_path, "file,label,patient,study", write_two_evaluations(write_series, "episode {patient}"), CASES
    )
    assert len(cases) == 3
    assert "several DICOM studies" in notes


@pytest.mark.parametrize(("dates", "expected"), [(("20250101", "20260101"), 6), (("20250101", "20250101"), 3)])
def test_x_rays_with_separate_study_uids_are_grouped_by_date(
    tmp_path: Path, dates: tuple[str, str], expected: int
) -> None:
    rows = []
    for patient, view in product(range(3), range(2)):
        header = {"Modality": "DX", "StudyInstanceUID": f"1.{patient}.{view}", "StudyDate": dates[view]}
        path = write_dicom(tmp_path / f"{patient}{view}.dcm", np.zeros((8, 8), np.uint8), **header)
        rows.append((path, "x", f"P{patient}", "Chest"))
    assert len(write_and_read(tmp_path, "file,label,patient,study", rows, CASES)[0]) == expected


def test_exam_type_in_study_column_produces_note_without_dicom_headers(tmp_path: Path) -> None:
    rows = [(f"{patient}{visit}/1.png", "x", patient, "Fundus") for patient, visit in product("abc", "12")]
    cases, notes = write_and_read(tmp_path, "file,label,patient,study", rows, CASES)
    assert len(cases) == 3
    assert "kind of examination" in notes
