"""The public Python API of docs/python-api.md. Names and optional parameters may be added, but none removed."""

import dataclasses
import inspect
from importlib import import_module

import pytest

import datavector

# Parameters and defaults, without annotations. New optional ones go after the positional parameters listed here.
SIGNATURES = {
    "simulate": "data, *, test=None, output='simulation', predictions=True, hospital_column=None, hospitals=None, "
    "dirichlet_alpha=None, reference_images=None, rows=None, method='auto', generations=None, schedule=None, "
    "expect_members=False, rounds=None, fedavg_learning_rate=None, policy='simulation', epochs=None, seed=None, "
    "config=None, settings=None, base=None, task='multiclass', images_per_case=1, pixel_type=None, resize_mode=None, "
    "flip=None, architecture=None, weights=None, size=None, window=None, percentiles=None",
    "load_release": "path, *, ca=None, prevalence=None, signer=None, unsigned=False",
    "export_release": "release, file, *, ca=None, signer=None, unsigned=False",
    "Release.classify": "self, images, *, series=''",
    "Release.heatmap": "self, image, *, label='', series=''",
    "compute_vector": "base, fine_tuned",
    "merge_vectors": "vectors, *, method=None, parameters=None, samples=()",
    "apply_vector": "base, vector, *, scale=1.0",
    "merge_checkpoints": "base, models, output, *, method=None, parameters=None, samples=(), progress=None",
    "SimulationResult.best_hospital": "self, metric='accuracy'",
}
ATTRIBUTES = {
    "Release": {"version", "labels"},
    "SimulationResult": {"rows", "merged", "best_hospital", "release", "to_dict", "__getitem__"},
    "Row": {"model", "accuracy", "balanced_accuracy", "auroc", "difference"},
    "Estimate": {"value", "low", "high"},
    "MergeResult": {"output", "method", "notes"},
}
INFERENCE_IMPORTS = {
    "Input": "datavector.artifacts.base_model",
    "decode": "datavector.data.decode",
    "read_case": "datavector.release.case",
}


def attributes_of(class_: type) -> set[str]:
    fields = dataclasses.fields(class_) if dataclasses.is_dataclass(class_) else ()
    return {*dir(class_), *(field.name for field in fields)}


def test_every_exported_name_is_pinned():
    pinned = {name.partition(".")[0] for name in (*SIGNATURES, *ATTRIBUTES)}
    assert set(datavector.__all__) == pinned | {"ClassificationResult", "DataVectorError", "__version__"}


@pytest.mark.parametrize("name", SIGNATURES)
def test_public_function_keeps_parameters_and_defaults(name: str):
    pinned = inspect.signature(eval(f"lambda {SIGNATURES[name]}: None")).parameters
    actual = inspect.signature(eval(f"datavector.{name}")).parameters
    for parameter in pinned.values():
        assert actual[parameter.name].replace(annotation=parameter.empty) == parameter
    positional = [parameter.name for parameter in pinned.values() if parameter.kind is parameter.POSITIONAL_OR_KEYWORD]
    assert list(actual)[: len(positional)] == positional
    for parameter in actual.values():
        is_optional = parameter.default is not parameter.empty or parameter.kind is parameter.VAR_KEYWORD
        assert parameter.name in pinned or is_optional


@pytest.mark.parametrize("name", ATTRIBUTES)
def test_result_class_keeps_attributes(name: str):
    assert attributes_of(getattr(datavector, name)) >= ATTRIBUTES[name]


def test_simulation_row_keeps_attributes():
    from datavector_trials.simulation.report.results import Estimate, Row

    assert attributes_of(Row) >= {"model", "accuracy", "balanced_accuracy", "auroc", "difference"}
    assert Estimate._fields == ("value", "low", "high")


def test_public_error_has_message_and_remedy():
    with pytest.raises(datavector.DataVectorError) as raised:
        datavector.merge_vectors([])
    assert raised.value.message
    assert raised.value.remedy


@pytest.mark.parametrize(("name", "module"), INFERENCE_IMPORTS.items())
def test_documented_inference_helpers_stay_importable(name: str, module: str):
    assert callable(getattr(import_module(module), name))
