"""What the summary for the coordinator says, and what it keeps back."""

import shutil
from dataclasses import replace
from pathlib import Path

import numpy as np
import pytest
from PIL import Image

from datavector.artifacts.base_model import Input
from datavector.data import check_dataset
from datavector.data.checks.shareable_summary import ShareableSummary, build_shareable_summary
from datavector.data.records import ManifestOptions
from datavector.labels import Classes, multilabel_classes
from tests.files.dicom import write_dicom

CLASSES = Classes(("common", "rare"))
COLOUR = Input(32, (0.5, 0.5, 0.5), (0.5, 0.5, 0.5))
RAW = replace(COLOUR, values="measured", percentiles=(1, 99))
NOISE = np.random.default_rng(0).integers(0, 255, (64, 130, 3), dtype=np.uint8)


def add_patients(folder: Path, count: int, pixels=NOISE, *, images: int = 1, name: str = "Doe") -> None:
    for patient in range(count):
        patient_folder = folder / f"{name} {folder.name} {patient}"
        patient_folder.mkdir(parents=True)
        for number in range(images):
            Image.fromarray(pixels).save(patient_folder / f"{number}.png")


def summarise(source: Path, classes=CLASSES, input=COLOUR, min_patients: int = 5) -> ShareableSummary:
    result = check_dataset(source, ManifestOptions(classes=classes), input, split=lambda images: images, max_unusable=1)
    return build_shareable_summary(result.decode_report, classes, input, min_patients)


@pytest.mark.parametrize("max_images", [1, 4])
def test_patients_are_counted_and_not_their_images(tmp_path, max_images):
    add_patients(tmp_path / "common", 11, images=2)
    add_patients(tmp_path / "rare", 4, images=3)
    summary = summarise(tmp_path, Classes(CLASSES, max_images=max_images))
    assert summary.rows == [
        ("class", "common", "10 to 14"),
        ("class", "rare", "0 to 4"),
        ("shorter side", "64 to 127 px", "10 to 14"),
        ("pixels", "colour", "10 to 14"),
        ("modality", "not DICOM", "10 to 14"),
    ]
    assert "IDs are missing" not in str(summary)


def test_small_class_leaves_no_trace(tmp_path):
    add_patients(tmp_path / "common", 9)
    without = summarise(tmp_path)
    for count in range(1, 5):
        add_patients(tmp_path / "rare", count)
        assert summarise(tmp_path) == without
        shutil.rmtree(tmp_path / "rare")


def test_unknown_labels_and_unreadable_images_leave_no_trace(tmp_path):
    add_patients(tmp_path / "common", 9)
    without = summarise(tmp_path)
    add_patients(tmp_path / "Jane Roe", 6)
    add_patients(tmp_path / "rare", 5)
    next((tmp_path / "rare").rglob("*.png")).write_bytes(b"no image")
    assert summarise(tmp_path) == without


def test_size_and_colour_of_few_patients_are_not_named(tmp_path):
    add_patients(tmp_path / "common", 5)
    without = summarise(tmp_path)
    add_patients(tmp_path / "common", 4, NOISE[:20, :, 0], images=3, name="Roe")
    assert summarise(tmp_path) == without


@pytest.mark.parametrize(("min_patients", "expected"), [(1, "10 to 14"), (10, "10 to 19"), (20, "0 to 19")])
def test_setting_only_widens_the_ranges(tmp_path, min_patients, expected):
    add_patients(tmp_path / "common", 11)
    assert summarise(tmp_path, min_patients=min_patients).rows[0] == ("class", "common", expected)


@pytest.mark.parametrize(("rare_value", "expected"), [(1, ["hidden", "0 to 4"]), (0, ["0 to 4", "hidden"])])
def test_small_count_of_a_finding_does_not_follow_from_its_opposite(tmp_path, rare_value, expected):
    add_patients(tmp_path / "images", 15)
    files = sorted(path.relative_to(tmp_path) for path in tmp_path.rglob("*.png"))
    summaries = []
    for count in range(5):
        values = [rare_value] * count + [1 - rare_value] * (15 - count)
        rows = [f"{file},p{index},{index % 2},{values[index]}" for index, file in enumerate(files)]
        (tmp_path / "labels.csv").write_text("\n".join(["file,patient,effusion,nodule", *rows]))
        summaries.append(summarise(tmp_path / "labels.csv", multilabel_classes(["effusion", "nodule"])))
    assert summaries == summaries[:1] * 5
    assert [patients for _, _, patients in summaries[0].rows[:4]] == ["5 to 9", "5 to 9", *expected]


@pytest.mark.parametrize(
    ("pixels", "input", "expected"),
    [
        (NOISE, replace(COLOUR, values="grey"), "colour"),
        (NOISE, RAW, "colour"),
        (NOISE[..., [0, 0, 0]], COLOUR, "greyscale"),
        (NOISE[..., 0].astype(np.uint16) * 16, RAW, "greyscale"),
    ],
)
def test_colour_is_that_of_the_pixels_before_preprocessing(tmp_path, pixels, input, expected):
    add_patients(tmp_path / "common", 5, pixels)
    assert ("pixels", expected, "5 to 9") in summarise(tmp_path, input=input).rows


def test_only_standard_modalities_are_named(tmp_path):
    for number, modality in enumerate(["CT"] * 5 + ["DOE"] * 5 + ["MR"] * 4):
        path = tmp_path / "common" / f"Doe {number}.dcm"
        pixels = NOISE[..., 0].astype(np.uint16)
        write_dicom(path, pixels, Modality=modality, PatientID=f"Doe{number}", SeriesDescription="Doe")
    summary = summarise(tmp_path, input=RAW)
    assert summary.rows[3:] == [
        ("pixels", "greyscale", "10 to 14"),
        ("modality", "CT", "5 to 9"),
        ("modality", "unknown", "5 to 9"),
    ]
    assert "doe" not in str(summary).lower()


def test_missing_patient_ids_are_stated(tmp_path):
    (tmp_path / "common").mkdir()
    for number in range(5):
        Image.fromarray(NOISE).save(tmp_path / "common" / f"{number}.png")
    assert "each file without one counts as a patient" in str(summarise(tmp_path))
