"""Subgroup columns of manifests, normalised so that subgroups can be pooled across hospitals."""

from collections.abc import Mapping
from pathlib import Path

import pytest

from datavector.data import ImageRecord, ManifestOptions
from datavector.data.records import assign_splits
from datavector.errors import UsageError
from tests.datavector.data.index.manifests import read_records


def read_subgroups(folder: Path, *columns: str) -> list[Mapping[str, str]]:
    return [record.subgroups for record in read_records(folder, ManifestOptions(subgroup_columns=columns))]


def create_dataset(folder: Path, text: str) -> Path:
    for name in ("a.png", "b.png", "c.png"):
        (folder / name).touch()
    (folder / "manifest.csv").write_text(text, encoding="utf-8")
    return folder


def test_sex_age_and_device_columns_are_detected_and_normalised(tmp_path: Path):
    text = "file,label,Gender,age_approx,Scanner\na.png,x,F,45.0,Scope  7\nb.png,y,male,017Y,\nc.png,x,?,006M,Scope 7\n"
    assert read_subgroups(create_dataset(tmp_path, text)) == [
        {"sex": "female", "age": "40 to 59", "device": "Scope 7"},
        {"sex": "male", "age": "under 18", "device": ""},
        {"sex": "", "age": "under 18", "device": "Scope 7"},
    ]


@pytest.mark.parametrize("separator", ["  ", " - ", "_ "])
def test_patient_id_and_sex_headers_accept_same_separators(tmp_path: Path, separator: str):
    text = f"file,label,Patient{separator}ID,Patient{separator}Sex\na.png,x,p0,female\n"
    folder = create_dataset(tmp_path, text)
    assert [record.group for record in read_records(folder)] == ["p0"]
    assert read_subgroups(folder) == [{"sex": "female"}]


def test_requested_columns_normalise_german_sex_and_age_values(tmp_path: Path):
    folder = create_dataset(
        tmp_path, 'file,label,Gender,Age\na.png,x,weiblich,"45,5 Jahre"\nb.png,y,männlich,unknown\n'
    )
    expected = [{"sex": "female", "age": "40 to 59"}, {"sex": "male", "age": ""}]
    assert read_subgroups(folder, "gender", "Age") == expected


def test_any_column_can_be_subgroup_and_missing_column_is_rejected(tmp_path: Path):
    folder = create_dataset(tmp_path, "file,label,Ward\na.png,x,1\nb.png,y,2\n")
    assert read_subgroups(folder, "ward") == [{"ward": "1"}, {"ward": "2"}]
    with pytest.raises(UsageError, match="has no column 'sex'") as error:
        read_subgroups(folder, "sex")
    assert "Ward" in error.value.remedy


def test_subgroups_survive_splitting_and_do_not_affect_record_equality(tmp_path: Path):
    folder = create_dataset(tmp_path, "file,label,patient,sex\na.png,x,1,f\nb.png,y,2,m\nc.png,x,3,f\n")
    records = assign_splits(read_records(folder), validation=0.3, seed=0)
    assert [record.subgroups["sex"] for record in records] == ["female", "male", "female"]
    without_subgroups = [ImageRecord(record.path, record.labels, record.split, record.group) for record in records]
    assert without_subgroups == records
    assert {*without_subgroups} == {*records}


def test_unread_sexes_and_ages_are_counted_and_not_guessed(tmp_path: Path):
    create_dataset(tmp_path, "file,label,sex,age\na.png,x,1,>89\nb.png,y,2,NA\nc.png,x,Unknown,058Y\n")
    notes = list[str]()
    records = read_records(tmp_path, add_note=notes.append)
    assert [record.subgroups["sex"] for record in records] == ["", "", ""]
    assert [note.partition(" cannot be read")[0] for note in notes] == [
        "2 cells of the column 'sex'",
        "1 cell of the column 'age'",
    ]
