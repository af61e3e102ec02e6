"""Columns of a table that group images: which one names the patient, and whether `study` names a study."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from itertools import product
from pathlib import Path

import numpy as np
import pytest

from datavector.data import ImageRecord, ManifestOptions
from datavector.data.index.loader import read_records
from datavector.data.index.strict_manifest import read_strict_manifest
from datavector.labels import Classes
from tests.datavector.data.conftest import Scan
from tests.dicom import write_dicom

CASES = ManifestOptions(classes=Classes(("x", "y"), pictures=64))
IMAGES = ManifestOptions()


def read(
    root: Path, header: str, rows: Iterable[Sequence[object]], table: ManifestOptions = IMAGES
) -> tuple[list[ImageRecord], str]:
    """Write and read a table whose rows begin with a file, which is created if needed. Returns records and notes."""
    lines = [header]
    for row in rows:
        path = root / str(row[0])
        path.parent.mkdir(exist_ok=True)
        path.touch()
        lines.append(",".join(map(str, row)))
    (root / "table.csv").write_text("\n".join(lines))
    notes = list[str]()
    return read_records(root / "table.csv", table, notes.append), " ".join(notes)


def patients(records: Iterable[ImageRecord]) -> set[str]:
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
def test_the_lesions_of_a_patient_stay_together(tmp_path: Path, columns: str, lesion: str) -> None:
    rows = [
        (f"{patient}-{number}.png", "x", f"P{patient}", lesion.format(patient=patient, lesion=number))
        for patient, number in product(range(6), range(2))
    ]
    records, _ = read(tmp_path, f"file,label,{columns}", rows)
    assert patients(records) == {f"P{patient}" for patient in range(6)}


def test_a_lesion_without_a_patient_stays_together(tmp_path: Path) -> None:
    rows = [("1.png", "x", "P", "a"), ("2.png", "x", "P", "b"), ("3.png", "x", "", "b"), ("4.png", "x", "", "c")]
    records, _ = read(tmp_path, "file,label,group,lesion_id", rows)
    assert [record.group for record in records] == ["P", "P", "P", "c"]


def test_each_lesion_remains_a_case(tmp_path: Path) -> None:
    rows = [(f"{lesion}{view}.png", lesion, "P", lesion) for lesion, view in product("xy", "12")]
    cases, _ = read(tmp_path, "file,label,group,lesion_id", rows, CASES)
    assert [(case.group, case.label, len(case.image_refs)) for case in cases] == [("P", "x", 2), ("P", "y", 2)]


def test_a_group_that_is_a_ward_names_no_patients(tmp_path: Path) -> None:
    rows = [(f"{lesion}.png", "x", f"ward {lesion % 2}", lesion) for lesion in range(24)]
    records, notes = read(tmp_path, "file,label,group,lesion_id", rows)
    assert len(patients(records)) == 24
    assert "'group'" in notes


def test_columns_that_agree_keep_the_names_on_which_splits_rest(tmp_path: Path) -> None:
    rows = [(f"{lesion}.png", "x", f"P{lesion}", f"L{lesion}") for lesion in range(3)]
    assert patients(read(tmp_path, "file,label,group,lesion_id", rows)[0]) == {"L0", "L1", "L2"}


def test_a_column_named_in_the_settings_counts(tmp_path: Path) -> None:
    rows = [(f"{lesion}.png", "x", "P", lesion) for lesion in "ab"]
    records, notes = read(
        tmp_path, "file,label,group,lesion_id", rows, ManifestOptions(columns={"patient": "lesion_id"})
    )
    assert (patients(records), notes) == ({"a", "b"}, "")


def test_patient_columns_that_disagree_are_reported(tmp_path: Path) -> None:
    rows = [(f"{visit}.png", "x", f"V{visit}", f"S{visit // 2}") for visit in range(6)]
    records, notes = read(tmp_path, "file,label,patient_id,subject_id", rows)
    assert len(patients(records)) == 6
    assert "'subject_id'" in notes


def test_a_list_of_which_most_patients_have_no_files_gets_a_warning(tmp_path: Path, scan: Scan) -> None:
    for patient in "12":
        scan(patient, 1, patient)
    (tmp_path / "list.csv").write_text("patient,label\n" + "".join(f"P{patient},x\n" for patient in range(1, 6)))
    notes = list[str]()
    assert len(read_records(tmp_path / "list.csv", add_note=notes.append)) == 2
    assert any("3 of 5" in note and "mounted" in note for note in notes)


def two_visits(scan: Scan, study: str, labels: str = "xx") -> list[tuple[object, ...]]:
    """Rows for three patients with two MR studies each. `study` is the template of the column."""
    return [
        (path, labels[visit], f"P{patient}", study.format(patient=patient, visit=visit))
        for patient, visit in product(range(3), range(2))
        for path in scan(f"{patient}{visit}", 3, f"{patient + 1}{visit}", PatientID=f"P{patient}")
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
def test_a_kind_of_examination_does_not_merge_studies(
    tmp_path: Path, scan: Scan, column: str, study: str, labels: str
) -> None:
    cases, notes = read(tmp_path, f"file,label,patient,{column}", two_visits(scan, study, labels), CASES)
    assert [len(case.image_refs) for case in cases] == [3] * 6
    assert "StudyInstanceUID" in notes


def test_the_table_of_a_guest_does_not_merge_studies_either(tmp_path: Path, scan: Scan) -> None:
    read(tmp_path, "file,label,patient,study", two_visits(scan, "MR Head"))
    assert len(read_strict_manifest(tmp_path / "table.csv", CASES, lambda _: None)) == 6


def test_an_identifier_may_join_studies_with_a_note(tmp_path: Path, scan: Scan) -> None:
    cases, notes = read(tmp_path, "file,label,patient,study", two_visits(scan, "episode {patient}"), CASES)
    assert len(cases) == 3
    assert "several DICOM studies" in notes


@pytest.mark.parametrize(("dates", "expected"), [(("20250101", "20260101"), 6), (("20250101", "20250101"), 3)])
def test_x_rays_with_a_study_uid_each_are_separated_by_their_dates(
    tmp_path: Path, dates: tuple[str, str], expected: int
) -> None:
    rows = []
    for patient, view in product(range(3), range(2)):
        header = {"Modality": "DX", "StudyInstanceUID": f"1.{patient}.{view}", "StudyDate": dates[view]}
        path = write_dicom(tmp_path / f"{patient}{view}.dcm", np.zeros((8, 8), np.uint8), **header)
        rows.append((path, "x", f"P{patient}", "Chest"))
    assert len(read(tmp_path, "file,label,patient,study", rows, CASES)[0]) == expected


def test_a_kind_of_examination_is_reported_where_no_header_can_separate_studies(tmp_path: Path) -> None:
    rows = [(f"{patient}{visit}/1.png", "x", patient, "Fundus") for patient, visit in product("abc", "12")]
    cases, notes = read(tmp_path, "file,label,patient,study", rows, CASES)
    assert len(cases) == 3
    assert "kind of examination" in notes
