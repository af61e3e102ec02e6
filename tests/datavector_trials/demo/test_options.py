"""Errors in the demo's options are reported before anything starts."""

from pathlib import Path
from types import SimpleNamespace

import pytest

from aggregator.resources.policy import MergePolicy
from datavector.errors import DataError, UsageError
from datavector.merge import method_names
from datavector_trials.demo.deployment import LocalDeployment
from datavector_trials.demo.options import DemoOptions, validate
from datavector_trials.demo.preparation import merge_policy
from datavector_trials.simulation.inputs.partition import hospital_names


def validate_options(folder: Path, **options: object) -> None:
    defaults = {"output": folder / "out", "hospitals": 4, "images": 99, "epochs": 1}
    defaults |= {"seed": 0, "architecture": "", "method": "auto"}
    validate(DemoOptions(**{**defaults, **options}))  # type: ignore[arg-type]


@pytest.mark.parametrize(("method", "noise"), [("auto", None), ("mean", None), ("sum", 0), ("ties", 0)])
def test_method_that_amplifies_noise_gets_a_base_model_without(method, noise):
    assert DemoOptions.noise.fget(SimpleNamespace(method=method)) == noise


@pytest.mark.parametrize("withdrawal", [False, True])
@pytest.mark.parametrize("method", ["auto", *method_names()])
def test_demo_policy_is_valid_with_every_merge_method(method: str, withdrawal: bool):
    options = SimpleNamespace(method=method, withdrawal=withdrawal)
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


def test_invalid_options_are_rejected_before_anything_is_written(tmp_path: Path):
    file = tmp_path / "file"
    file.touch()
    for message, options in {
        "is not empty": {"output": tmp_path},
        "file is not a folder": {"output": file / "out"},
        "a merge needs two": {"withdrawal": True, "hospitals": 2},
        "did you mean 'sum'": {"method": "sun"},
    }.items():
        with pytest.raises(UsageError, match=message):
            validate_options(tmp_path, **options)
    validate_options(tmp_path)
    assert list(tmp_path.iterdir()) == [file]
