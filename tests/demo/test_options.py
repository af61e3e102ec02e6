"""Errors in the demo's options and manifest are reported before anything starts."""

from __future__ import annotations

from pathlib import Path

import pytest

from datavector.demo.options import DemoOptions, validate
from datavector.demo.sources import DemoImages
from datavector.errors import UsageError
from datavector.simulation.partition import hospital_names

HEADER = "file,label,split,site,clinic"


def table(folder: Path, *lines: str, header: str = HEADER) -> Path:
    """A manifest in `folder`, and the files that it names."""
    folder.mkdir(exist_ok=True)
    for line in lines:
        (folder / line.partition(",")[0]).touch()
    (folder / "manifest.csv").write_text("\n".join((header, *lines)), encoding="utf-8")
    return folder


def two_sites(folder: Path, *sites: str) -> Path:
    """Each site has two training images of either class; there is one test image."""
    lines = [
        f"{site}-{number}.png,{'ab'[number % 2]},train,{site}," for site in sites or ("x", "y") for number in range(4)
    ]
    return table(folder, *lines, "test.png,a,test,,")


def checked(folder: Path, **options: object) -> DemoImages | None:
    given = {"output": folder / "out", "data": None, "split_column": "site", "hospitals": 4, "images": 99, "epochs": 1}
    given |= {"site": "", "values": "colour", "seed": 0, "architecture": "", "method": "auto"}
    return validate(DemoOptions(**{**given, **options}))  # type: ignore[arg-type]


def test_hospitals_get_names_that_certificates_may_have_and_both_are_shown(tmp_path: Path):
    source = checked(tmp_path, data=two_sites(tmp_path / "data", "Köln Süd", "vidir_modern", "3", "north"))
    assert source is not None
    assert {name: len(records) for name, records in source.hospitals.items()} == {
        "3": 4, "koln-sud": 4, "north": 4, "vidir-modern": 4,
    }  # fmt: skip
    (printed,) = source.notes
    assert "koln-sud for 'Köln Süd'" in printed
    assert "vidir-modern for 'vidir_modern'" in printed
    assert "north" not in printed


def test_names_that_become_equal_are_told_apart():
    assert hospital_names(["SITE A", "Site A", "site-a", "ca", "北京", "x" * 99]) == {
        "site-a": "site-a",
        "SITE A": "site-a-2",
        "Site A": "site-a-3",
        "ca": "ca-2",
        "北京": "hospital",
        "x" * 99: "x" * 60,
    }


def test_a_hospital_with_images_of_one_class_is_left_out(tmp_path: Path):
    data = two_sites(tmp_path / "data")
    with (data / "manifest.csv").open("a") as file:
        file.write("\nx-0.jpg,a,train,lone,")
    (data / "x-0.jpg").touch()
    source = checked(tmp_path, data=data)
    assert source is not None
    assert list(source.hospitals) == ["x", "y"]
    (note,) = source.notes
    assert "Left out" in note
    assert "lone" in note


@pytest.mark.parametrize("site", ["", "public"])
def test_the_aggregator_has_the_images_of_no_hospital_or_of_the_one_that_is_named(tmp_path: Path, site: str):
    data = two_sites(tmp_path / "data", "x", "y")
    with (data / "manifest.csv").open("a") as file:
        for number in range(20):
            file.write(f"\np-{number}.jpg,{'ab'[number % 2]},train,{site},")
            (data / f"p-{number}.jpg").touch()
    source = checked(tmp_path, data=data, site=site)
    assert source is not None
    assert list(source.hospitals) == ["x", "y"]
    assert {record.path.name[:2] for record in source.reference} == {"p-"}
    assert len(source.reference) == 20
    few = checked(tmp_path, data=data, site=site, images=19)
    assert few is not None
    assert few.reference == []  # too few to train a base model


def test_a_site_that_no_image_names_is_refused(tmp_path: Path):
    with pytest.raises(UsageError, match="no image has 'z' in column 'site'; give one of its values to --site"):
        checked(tmp_path, data=two_sites(tmp_path / "data"), site="z")


@pytest.mark.parametrize("column", ["hospital", "clinic", "label", "file"])
def test_the_columns_that_name_hospitals_are_offered_instead_of_a_wrong_one(tmp_path: Path, column: str):
    with pytest.raises(UsageError, match=f"column '{column}'.*file, label, split, site, clinic") as caught:
        checked(tmp_path, data=two_sites(tmp_path / "data"), split_column=column)
    assert caught.value.remedy == "give --hospital-column site"


def test_too_few_images_of_one_class_are_told_from_a_wrong_column(tmp_path: Path):
    with pytest.raises(UsageError, match="fewer than two hospitals") as caught:
        checked(tmp_path, data=two_sites(tmp_path / "data"), images=1)
    assert "--images" in caught.value.remedy


def test_a_table_without_hospitals_or_test_images_is_refused(tmp_path: Path):
    with pytest.raises(UsageError, match="add a column that names the hospital"):
        checked(tmp_path, data=table(tmp_path / "one", "a.png,a,train,x,", "b.png,b,train,x,"))
    lines = [f"{site}{label}.png,{label},train,{site}," for site in "xy" for label in "ab"]
    with pytest.raises(UsageError, match="no test image"):
        checked(tmp_path, data=table(tmp_path / "two", *lines))


def test_every_other_wrong_option_is_refused_and_nothing_is_written(tmp_path: Path):
    file = tmp_path / "file"
    file.touch()
    for message, options in {
        "is not empty": {"output": tmp_path},
        "file is not a folder": {"output": file / "out"},
        "a merge needs two": {"withdrawal": True, "hospitals": 2},
        "did you mean 'sum'": {"method": "sun"},
        "absent does not exist": {"data": tmp_path / "absent"},
        "manifest.csv does not exist": {"data": tmp_path},
    }.items():
        with pytest.raises(UsageError, match=message):
            checked(tmp_path, **options)
    assert checked(tmp_path) is None
    assert list(tmp_path.iterdir()) == [file]


def test_rows_without_a_split_train_and_surplus_hospitals_are_named(tmp_path: Path):
    lines = [f"{site}{label}.png,{label},,{site}," for site in "xyz" for label in "ab"]
    source = checked(tmp_path, data=table(tmp_path / "data", *lines, "test.png,a,test,,"), hospitals=2)
    assert source is not None
    assert [*source.hospitals] == ["x", "y"]
    assert source.notes == ["Left out: z; a larger --hospitals includes them"]
