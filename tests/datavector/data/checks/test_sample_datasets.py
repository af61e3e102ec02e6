"""Run the dataset check on realistic hospital folders and manifests; docs/prepare-the-data.md has the rules.

A script outside the repository generates the datasets, and the tests are skipped without it. Set CASES_PYTHON to an
interpreter that has the script's dependencies.
"""

import os
import subprocess
import sys
from dataclasses import replace
from pathlib import Path

import pytest

from datavector.artifacts.base_model import Input
from datavector.backbones.factory import IMAGENET_MEAN, IMAGENET_STD
from datavector.data import CheckResult, ManifestOptions, check_dataset
from datavector.labels import Classes

SCRIPT = Path(__file__).parents[5] / "shared/cases/make.py"
COLOUR = Input(128, IMAGENET_MEAN, IMAGENET_STD)
HOUNSFIELD = replace(COLOUR, values="measured", window=(-160, 240))
SCALED = replace(COLOUR, values="measured", percentiles=(1, 99))
CHEST_XRAY = Classes(("normal", "pneumonia"))
SKIN = Classes(("melanoma", "nevus"))
CODES = {"MEL": "melanoma", "NV": "nevus"}

FOLDERS = [  # folder, model input, classes, expected verdict, expected phrases in the report
    ("dicom", HOUNSFIELD, CHEST_XRAY, "failed", ("16 DICOM files of 7 patients", "images have two labels")),
    (
        "pacs-export",
        COLOUR,
        CHEST_XRAY,
        "failed",
        ("an export of DICOM files (DICOMDIR)", "--write-manifest images.csv"),
    ),
    ("dicom-and-previews", SCALED, CHEST_XRAY, "failed", ("60 DICOM files and 6 other images are mixed",)),
    ("png16", COLOUR, CHEST_XRAY, "failed", ("11 files: each has values of more than 8 bits",)),
    ("png16", SCALED, CHEST_XRAY, "failed", ("1 image has two labels",)),
    ("metal", HOUNSFIELD, CHEST_XRAY, "failed", ("ll 2 training images have the label 'normal'",)),
    ("nifti", COLOUR, CHEST_XRAY, "failed", ("6 volumes (NIfTI), which are not read", "export the slices")),
    ("tiff-stacks", HOUNSFIELD, CHEST_XRAY, "failed", ("8 files: each holds 40 frames", "column frame")),
    ("formats", COLOUR, CHEST_XRAY, "failed", ("the file is empty", "fully transparent", "million pixels")),
    ("near-labels", COLOUR, CHEST_XRAY, "failed", ("no class 'Naevi (2019-2021)', 'no pneumonia'", "[data.labels]")),
    ("patients", COLOUR, SKIN, "passed with warnings", ("80 images of 16 patients", "An AUROC needs 5")),
    ("noise", COLOUR, SKIN, "passed with warnings", ("240 images of 40 patients", "An AUROC needs 5")),
    ("sides", COLOUR, Classes(("left", "right")), "passed with warnings", ("Patients are not identified",)),
    ("duplicates", COLOUR, SKIN, "failed", ("10 images have two labels", "10 images occur more than once")),
    (
        "rare",
        COLOUR,
        SKIN,
        "passed with warnings",
        ("training images of melanoma (3)", "melanoma (3 and 600)", "imbalance"),
    ),
    ("twelve", COLOUR, SKIN, "passed with warnings", ("none for melanoma (1 and 1), nevus (1 and 1)",)),
    ("clutter", COLOUR, SKIN, "failed", ("no class '_unsorted'", "not read: 1 .db, 1 .txt")),
    ("loose", COLOUR, SKIN, "failed", ("5 images, but none in a folder per class",)),
    ("large/jpeg", COLOUR, SKIN, "failed", ("1 image has two labels",)),
    ("large/png16", SCALED, SKIN, "failed", ("1 image has two labels",)),
]

MANIFESTS: dict[str, tuple[dict[str, object], int]] = {  # required settings, expected number of images
    "backslashes": ({}, 40),
    "byte-order-mark": ({}, 40),
    "capital-headers": ({}, 40),
    "capital-labels": ({}, 40),
    "codes": ({"labels": CODES}, 40),
    "drive": ({"root": "."}, 40),
    "german": ({"columns": {"file": "Dateiname", "label": "Diagnose"}}, 40),
    "ham10000": ({"columns": {"label": "dx"}, "labels": CODES}, 40),
    "isic2019": ({"labels": CODES}, 40),
    "latin1": ({"encoding": "latin-1"}, 40),
    "listed-twice": ({}, 40),
    "missing-labels": ({"labels": {"": ""}}, 30),
    "no-extension": ({}, 40),
    "patient-column": ({}, 40),
    "semicolon": ({}, 40),
    "several-labels": ({"labels": {"melanoma|nevus": ""}}, 30),
    "test-split": ({}, 40),
    "utf16-tabs": ({"encoding": "utf-16"}, 40),
    "zero-one": ({"labels": {"1": "melanoma", "0": "nevus"}}, 40),
}


@pytest.fixture(scope="module")
def datasets(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """Generate all datasets and return their folder."""
    if not SCRIPT.is_file():
        pytest.skip(f"{SCRIPT} does not exist")
    folder = tmp_path_factory.mktemp("cases")
    python = os.environ.get("CASES_PYTHON", sys.executable)
    process = subprocess.run([python, SCRIPT, folder], capture_output=True, text=True)
    if "ModuleNotFoundError" in process.stderr:
        pytest.skip(f"{SCRIPT}: {process.stderr.splitlines()[-1]}")
    assert process.returncode == 0, process.stderr
    return folder


def run_check(source: Path, options: ManifestOptions, input_spec: Input) -> CheckResult:
    return check_dataset(
        source, options, input_spec, split=lambda images: images.with_splits(validation=0.15, seed=0), max_unusable=0.05
    )


def report_text(result: CheckResult) -> str:
    return " ".join([str(result.summary), *(f"{remark.kind}: {remark}" for remark in result.remarks)])


@pytest.mark.parametrize(("folder", "input_spec", "classes", "verdict", "phrases"), FOLDERS)
def test_sample_folder_gets_expected_verdict_and_report_phrases(
    datasets, folder, input_spec, classes, verdict, phrases
):
    result = run_check(datasets / folder, ManifestOptions(classes=classes), input_spec)
    text = report_text(result)
    assert result.verdict == verdict, text
    assert [phrase for phrase in phrases if phrase not in text] == [], text


def test_every_generated_dataset_has_a_test_case(datasets):
    assert {path.name for path in datasets.iterdir()} == {folder.split("/")[0] for folder, *_ in FOLDERS} | {"tables"}
    assert {path.stem for path in (datasets / "tables").glob("*.csv")} == MANIFESTS.keys()


@pytest.mark.parametrize("name", MANIFESTS)
def test_sample_manifest_passes_check_with_expected_image_count(datasets, name):
    settings, image_count = MANIFESTS[name]
    if "root" in settings:
        settings = {"root": datasets / "tables"}
    result = run_check(datasets / "tables" / f"{name}.csv", ManifestOptions(classes=SKIN, **settings), COLOUR)
    assert result.verdict != "failed", report_text(result)
    assert result.summary is not None
    assert result.summary.sample_count == image_count
