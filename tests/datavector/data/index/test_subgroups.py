"""Traits of patients that tables have: in one form, so that hospitals' groups can be added up."""

from __future__ import annotations

from collections.abc import Mapping
from pathlib import Path

import pytest

from datavector.data import ImageRecord, ManifestOptions
from datavector.data.index.loader import read_records
from datavector.data.records import assign_splits
from datavector.errors import UsageError


def traits(folder: Path, *by: str) -> list[Mapping[str, str]]:
    return [record.subgroups for record in read_records(folder, ManifestOptions(subgroup_columns=by))]


def table(folder: Path, text: str) -> Path:
    for name in ("a.png", "b.png", "c.png"):
        (folder / name).touch()
    (folder / "manifest.csv").write_text(text, encoding="utf-8")
    return folder


def test_sex_age_and_device_are_read_by_their_usual_names(tmp_path: Path):
    text = "file,label,Gender,age_approx,Scanner\na.png,x,F,45.0,Scope  7\nb.png,y,male,017Y,\nc.png,x,?,006M,Scope 7\n"
    assert traits(table(tmp_path, text)) == [
        {"sex": "female", "age": "40 to 59", "device": "Scope 7"},
        {"sex": "male", "age": "under 18", "device": ""},
        {"sex": "", "age": "under 18", "device": "Scope 7"},
    ]


@pytest.mark.parametrize("blank", ["  ", " - ", "_ "])
def test_a_column_that_is_nearly_patient_sex_is_found_as_that_of_patients_is(tmp_path: Path, blank: str):
    text = f"file,label,Patient{blank}ID,Patient{blank}Sex\na.png,x,p0,female\n"
    folder = table(tmp_path, text)
    assert [record.group for record in read_records(folder)] == ["p0"]
    assert traits(folder) == [{"sex": "female"}]


def test_german_and_asked_for_columns_mean_the_same(tmp_path: Path):
    folder = table(tmp_path, 'file,label,Gender,Age\na.png,x,weiblich,"45,5 Jahre"\nb.png,y,männlich,unknown\n')
    expected = [{"sex": "female", "age": "40 to 59"}, {"sex": "male", "age": ""}]
    assert traits(folder, "gender", "Age") == expected


def test_any_column_can_be_asked_for_and_one_that_is_not_there_is_named(tmp_path: Path):
    folder = table(tmp_path, "file,label,Ward\na.png,x,1\nb.png,y,2\n")
    assert traits(folder, "ward") == [{"ward": "1"}, {"ward": "2"}]
    with pytest.raises(UsageError, match="has no column 'sex'") as caught:
        traits(folder, "sex")
    assert "Ward" in caught.value.remedy


def test_traits_follow_an_image_but_do_not_tell_records_apart(tmp_path: Path):
    folder = table(tmp_path, "file,label,patient,sex\na.png,x,1,f\nb.png,y,2,m\nc.png,x,3,f\n")
    records = assign_splits(read_records(folder), validation=0.3, seed=0)
    assert [record.subgroups["sex"] for record in records] == ["female", "male", "female"]
    plain = [ImageRecord(record.path, record.labels, record.split, record.group) for record in records]
    assert plain == records
    assert {*plain} == {*records}
