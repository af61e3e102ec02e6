"""Errors in the demo's options and manifest are reported before anything starts."""

from pathlib import Path
from types import SimpleNamespace

import pytest

from aggregator.resources.policy import MergePolicy
from datavector.apps.demo.deployment import LocalDeployment
from datavector.apps.demo.options import DemoOptions, validate
from datavector.apps.demo.preparation import merge_policy
from datavector.apps.demo.sources import DemoImages
from datavector.apps.simulation.inputs.partition import hospital_names
from datavector.errors import DataError, UsageError
from datavector.merge import method_names

HEADER = "file,label,split,site,clinic"


def write_manifest(folder: Path, *lines: str, header: str = HEADER) -> Path:
    """Write a manifest to `folder`, and create the files that it lists."""
    folder.mkdir(exist_ok=True)
    for line in lines:
        (folder / line.partition(",")[0]).touch()
    (folder / "manifest.csv").write_text("\n".join((header, *lines)), encoding="utf-8")
    return folder


def write_hospitals(folder: Path, *hospitals: str) -> Path:
    """Write a manifest with two training images per hospital and class, and one test image."""
    lines = [
        f"{hospital}-{number}.png,{'ab'[number % 2]},train,{hospital},"
        for hospital in hospitals or ("x", "y")
        for number in range(4)
    ]
    return write_manifest(folder, *lines, "test.png,a,test,,")


def validate_options(folder: Path, **options: object) -> DemoImages | None:
    defaults = {
        "output": folder / "out",
        "data": None,
        "split_column": "site",
        "hospitals": 4,
        "images": 99,
        "epochs": 1,
    }
    defaults |= {"reference_value": "", "values": "colour", "seed": 0, "architecture": "", "method": "auto"}
    return validate(DemoOptions(**{**defaults, **options}))  # type: ignore[arg-type]


def test_hospital_names_are_normalized_for_certificates_and_reported(tmp_path: Path):
    source = validate_options(
        tmp_path, data=write_hospitals(tmp_path / "data", "Köln Süd", "vidir_modern", "3", "north")
    )
    assert source is not None
    assert {name: len(records) for name, records in source.hospitals.items()} == {
        "3": 4, "koln-sud": 4, "north": 4, "vidir-modern": 4,
    }  # fmt: skip
    (note,) = source.notes
    assert "koln-sud for 'Köln Süd'" in note
    assert "vidir-modern for 'vidir_modern'" in note
    assert "north" not in note


@pytest.mark.parametrize(("method", "noise"), [("auto", None), ("mean", None), ("sum", 0), ("ties", 0)])
def test_method_that_amplifies_noise_gets_a_base_model_without(method, noise):
    assert DemoOptions.noise.fget(SimpleNamespace(method=method)) == noise


@pytest.mark.parametrize("withdrawal", [False, True])
@pytest.mark.parametrize("method", ["auto", *method_names()])
def test_demo_policy_is_valid_with_every_merge_method(method: str, withdrawal: bool):
    options = SimpleNamespace(method=method, withdrawal=withdrawal, data=None)
    MergePolicy.parse(merge_policy(options, SimpleNamespace(name="base"), ["north", "south", "east"])).spec.check()


def test_hospital_without_vector_is_reported_with_its_log(tmp_path: Path):
    with pytest.raises(DataError, match="north has too few images to train") as caught:
        LocalDeployment(tmp_path, tmp_path).vector("north")
    assert str(tmp_path / "north.log") in caught.value.remedy


def test_colliding_hospital_names_get_numeric_suffix():
    assert hospital_names(["SITE A", "Site A", "site-a", "ca", "北京", "x" * 99]) == {
        "site-a": "site-a",
        "SITE A": "site-a-2",
        "Site A": "site-a-3",
        "ca": "ca-2",
        "北京": "hospital",
        "x" * 99: "x" * 60,
    }


def test_hospital_with_single_class_is_excluded(tmp_path: Path):
    data = write_hospitals(tmp_path / "data")
    with (data / "manifest.csv").open("a") as file:
        file.write("\nx-0.jpg,a,train,lone,")
    (data / "x-0.jpg").touch()
    source = validate_options(tmp_path, data=data)
    assert source is not None
    assert list(source.hospitals) == ["x", "y"]
    (note,) = source.notes
    assert "Left out" in note
    assert "lone" in note


@pytest.mark.parametrize("hospital", ["", "public"])
def test_reference_set_is_unassigned_images_or_those_of_site_option(tmp_path: Path, hospital: str):
    data = write_hospitals(tmp_path / "data", "x", "y")
    with (data / "manifest.csv").open("a") as file:
        for number in range(20):
            file.write(f"\np-{number}.jpg,{'ab'[number % 2]},train,{hospital},")
            (data / f"p-{number}.jpg").touch()
    source = validate_options(tmp_path, data=data, reference_value=hospital)
    assert source is not None
    assert list(source.hospitals) == ["x", "y"]
    assert {record.path.name[:2] for record in source.reference} == {"p-"}
    assert len(source.reference) == 20
    too_few = validate_options(tmp_path, data=data, reference_value=hospital, images=19)
    assert too_few is not None
    assert too_few.reference == []  # too few to train a base model


def test_site_option_with_unknown_value_is_rejected(tmp_path: Path):
    with pytest.raises(
        UsageError, match="no image has 'z' in column 'site'; give one of its values to --reference-value"
    ):
        validate_options(tmp_path, data=write_hospitals(tmp_path / "data"), reference_value="z")


@pytest.mark.parametrize("column", ["hospital", "clinic", "label", "file"])
def test_wrong_hospital_column_error_suggests_valid_column(tmp_path: Path, column: str):
    with pytest.raises(UsageError, match=f"column '{column}'.*file, label, split, site, clinic") as caught:
        validate_options(tmp_path, data=write_hospitals(tmp_path / "data"), split_column=column)
    assert caught.value.remedy == "give --hospital-column site"


def test_too_small_images_option_is_named_in_remedy(tmp_path: Path):
    with pytest.raises(UsageError, match="fewer than two hospitals") as caught:
        validate_options(tmp_path, data=write_hospitals(tmp_path / "data"), images=1)
    assert "--images" in caught.value.remedy


def test_manifest_without_hospitals_or_test_images_is_rejected(tmp_path: Path):
    with pytest.raises(UsageError, match="add a column that names the hospital"):
        validate_options(tmp_path, data=write_manifest(tmp_path / "one", "a.png,a,train,x,", "b.png,b,train,x,"))
    lines = [f"{hospital}{label}.png,{label},train,{hospital}," for hospital in "xy" for label in "ab"]
    with pytest.raises(UsageError, match="no test image"):
        validate_options(tmp_path, data=write_manifest(tmp_path / "two", *lines))


def test_invalid_options_are_rejected_before_anything_is_written(tmp_path: Path):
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
            validate_options(tmp_path, **options)
    assert validate_options(tmp_path) is None
    assert list(tmp_path.iterdir()) == [file]


def test_rows_without_split_are_training_data_and_surplus_hospitals_are_reported(tmp_path: Path):
    lines = [f"{hospital}{label}.png,{label},,{hospital}," for hospital in "xyz" for label in "ab"]
    source = validate_options(
        tmp_path, data=write_manifest(tmp_path / "data", *lines, "test.png,a,test,,"), hospitals=2
    )
    assert source is not None
    assert [*source.hospitals] == ["x", "y"]
    assert source.notes == ["Left out: z; a larger --hospitals includes them"]
