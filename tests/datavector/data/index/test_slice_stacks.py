"""A DICOM series that holds more than one stack of slices: repeated positions, or images in another plane."""

from collections.abc import Mapping, Sequence
from math import cos, radians, sin
from pathlib import Path
from typing import Any

import numpy as np
import pytest
from pydicom import Dataset, dcmread
from pydicom.uid import EnhancedMRImageStorage

from datavector.data import ImageRecord, ManifestOptions
from datavector.data.index.case_grouping import find_case
from datavector.labels import Classes
from tests.datavector.data.index.manifests import read_records
from tests.files.dicom import write_dicom

CASES = ManifestOptions(classes=Classes(max_images=64))
AXIAL = [1, 0, 0, 0, 1, 0]
CORONAL = [1, 0, 0, 0, 0, -1]
SAGITTAL = [0, 1, 0, 0, 0, -1]
PRIVATE_TAG = 0x00291010

Attributes = Mapping[str, Any]


def tilted(degrees: float) -> list[float]:
    return [1, 0, 0, 0, round(cos(radians(degrees)), 6), round(sin(radians(degrees)), 6)]


def stack(name: str, slices: Sequence[int] = range(4), **attributes: Any) -> dict[str, Attributes]:
    """The attributes of axial slices, 5 mm apart, by file name."""
    return {f"{name}-{index}": {"ImagePositionPatient": [0, 0, 5 * index], **attributes} for index in slices}


def write_stacks(root: Path, patient: int, *stacks: Mapping[str, Attributes], series: int = 1) -> Path:
    """Write stacks as one series, numbered in the order given. The attribute `private` becomes a private element."""
    folder = root / "a" / str(patient)
    images = [image for images in stacks for image in images.items()]
    for number, (name, attributes) in enumerate(images, 1):
        header = {
            "PatientID": f"P{patient}", "StudyInstanceUID": f"1.{patient}", "Modality": "MR", "InstanceNumber": number,
            "SeriesInstanceUID": f"1.{patient}.{series}", "SeriesDescription": f"S{series}",
            "ImageOrientationPatient": AXIAL, **attributes,
        }  # fmt: skip
        private = header.pop("private", None)
        path = write_dicom(folder / name, np.zeros((8, 8), np.uint8), **header)
        if private:
            file = dcmread(path)
            file.add_new(0x00290010, "LO", "VENDOR")
            file.add_new(PRIVATE_TAG, "LO", private)
            file.save_as(path)
    return folder


def file_names(case: ImageRecord) -> list[str]:
    return [path.name for path, _ in case.image_refs]


def read_cases(root: Path, options: ManifestOptions = CASES) -> tuple[list[list[str]], str]:
    """The file names of each case, and the notes."""
    notes = list[str]()
    cases = read_records(root, options, notes.append)
    return [file_names(case) for case in cases], " ".join(notes)


@pytest.mark.parametrize(
    ("first", "second", "attribute_name"),
    [
        ({"EchoTime": 9.5}, {"EchoTime": 80}, "echo time"),
        ({"DiffusionBValue": 50.0}, {"DiffusionBValue": 1000.0}, "b-value"),
        ({"ImageType": ["ORIGINAL", "PRIMARY", "M"]}, {"ImageType": ["ORIGINAL", "PRIMARY", "P"]}, "image type"),
        ({"ImageType": ["ORIGINAL", "PRIMARY", "M"]}, {"ImageType": ["ORIGINAL", "PRIMARY", "I"]}, "image type"),
        ({"ImageType": ["ORIGINAL", "PRIMARY"]}, {"ImageType": ["DERIVED", "PRIMARY", "ADC"]}, "image type"),
        ({"TemporalPositionIdentifier": 2}, {"TemporalPositionIdentifier": 10}, "time point"),
        ({"AcquisitionTime": "101500"}, {"AcquisitionTime": "101530"}, "time point"),
        ({"FilterType": "BODY"}, {"FilterType": "HEAD"}, "FilterType"),
        ({"private": "fat"}, {"private": "water"}, "(0029,1010)"),
    ],
)
def test_same_stack_is_selected_in_every_study_regardless_of_instance_numbers(
    tmp_path: Path, first: Attributes, second: Attributes, attribute_name: str
) -> None:
    wanted = stack("z", **first)
    other = stack("b", **second)
    write_stacks(tmp_path, 1, wanted, other)
    folder = write_stacks(tmp_path, 2, other, wanted)
    cases, notes = read_cases(tmp_path)
    assert cases == [[*wanted]] * 2
    assert attribute_name in notes
    assert "same stack" not in notes
    image_refs, prediction_notes, _ = find_case([folder], 64)
    assert [path.name for path, _ in image_refs] == [*wanted]
    assert attribute_name in " ".join(prediction_notes)


def test_stack_is_selected_by_both_echo_time_and_time_point(tmp_path: Path) -> None:
    stacks = [
        stack(f"e{echo}t{time}", EchoTime=echo, TemporalPositionIdentifier=time) for echo in (9, 4) for time in (2, 1)
    ]
    write_stacks(tmp_path, 1, *stacks)
    assert read_cases(tmp_path)[0] == [[*stack("e4t1")]]


def test_missing_slice_is_not_filled_from_another_stack(tmp_path: Path) -> None:
    short = stack("short", (0, 1, 3), EchoTime=10)
    write_stacks(tmp_path, 1, short, stack("long", EchoTime=90))
    assert read_cases(tmp_path)[0] == [[*short]]


def test_first_time_point_is_selected_despite_position_and_trigger_time_jitter(tmp_path: Path) -> None:
    images = {
        f"t{time}-{index}": {"ImagePositionPatient": [0, 0, 5 * index + 0.2 * time], "TriggerTime": 300 * time + index}
        for time in (2, 1, 0)
        for index in range(4)
    }
    write_stacks(tmp_path, 1, images)
    assert read_cases(tmp_path)[0] == [[*stack("t0")]]


def test_window_centre_is_not_used_to_select_stack(tmp_path: Path) -> None:
    write_stacks(tmp_path, 1, stack("first", WindowCenter=900), stack("second", WindowCenter=100))
    cases, notes = read_cases(tmp_path)
    assert cases == [[*stack("first")]]
    assert "may not be the same stack" in notes


def test_studies_without_common_stack_produce_note(tmp_path: Path) -> None:
    write_stacks(tmp_path, 1, stack("low", DiffusionBValue=0.0), stack("high", DiffusionBValue=1000.0))
    write_stacks(tmp_path, 2, stack("high", DiffusionBValue=1000.0))
    assert "not have the same stack: b-value 0 (1), b-value 1000 (1)" in read_cases(tmp_path)[1]


def test_overlapping_acquisitions_are_joined_over_full_range(tmp_path: Path) -> None:
    chest = stack("chest", range(6), AcquisitionNumber=1)
    abdomen = stack("abdomen", range(5, 9), AcquisitionNumber=2)
    write_stacks(tmp_path, 1, chest, abdomen)
    assert read_cases(tmp_path)[0] == [[*chest, *stack("abdomen", range(6, 9))]]


def test_series_selected_by_filter_is_reduced_to_one_stack(tmp_path: Path) -> None:
    localizer = stack("localizer", [0], ImageOrientationPatient=SAGITTAL)
    write_stacks(tmp_path, 1, stack("long", EchoTime=90), stack("short", EchoTime=10), localizer)
    options = ManifestOptions(classes=CASES.classes, select={"SeriesDescription": "S1"})
    assert read_cases(tmp_path, options)[0] == [[*stack("short")]]


def test_repeated_positions_do_not_count_towards_series_size(tmp_path: Path) -> None:
    write_stacks(tmp_path, 1, *(stack(f"t{time}", range(3), AcquisitionNumber=time) for time in range(5)))
    write_stacks(tmp_path, 1, stack("anatomy", range(7)), series=2)
    assert read_cases(tmp_path)[0] == [[*stack("anatomy", range(7))]]


@pytest.mark.parametrize("orientation", [SAGITTAL, tilted(40), None])
def test_localizer_within_series_is_dropped_even_if_first(tmp_path: Path, orientation: list[float] | None) -> None:
    folder = write_stacks(tmp_path, 1, stack("a", [0], ImageOrientationPatient=orientation), stack("slice"))
    notes = list[str]()
    (case,) = read_records(tmp_path, CASES, notes.append)
    assert (file_names(case), case.series_kind) == ([*stack("slice")], "MR axial")
    assert "1 " in " ".join(notes)
    assert [path.name for path, _ in find_case([folder], 64)[0]] == [*stack("slice")]


def test_image_level_model_skips_localizer_within_series(tmp_path: Path) -> None:
    write_stacks(tmp_path, 1, stack("localizer", [0], ImageOrientationPatient=CORONAL), stack("slice"))
    images, notes = read_cases(tmp_path, ManifestOptions())
    assert images == [[name] for name in stack("slice")]
    assert "1 scout" in notes


def test_image_level_model_keeps_repeated_positions_with_note(tmp_path: Path) -> None:
    write_stacks(tmp_path, 1, stack("short", EchoTime=10), stack("long", EchoTime=90))
    images, notes = read_cases(tmp_path, ManifestOptions())
    assert len(images) == 8
    assert "several images per position" in notes


def test_same_plane_is_selected_in_every_study_when_plane_sizes_are_similar(tmp_path: Path) -> None:
    for patient, (axial, coronal) in enumerate(((5, 4), (4, 5))):
        coronal_stack = {
            f"coronal-{index}": {"ImagePositionPatient": [0, 5 * index, 0], "ImageOrientationPatient": CORONAL}
            for index in range(coronal)
        }
        write_stacks(tmp_path, patient, coronal_stack, stack("axial", range(axial)))
    cases, notes = read_cases(tmp_path)
    assert cases == [[*stack("axial", range(5))], [*stack("axial")]]
    assert "another plane" in notes


def make_sequence(**attributes: Any) -> list[Dataset]:
    dataset = Dataset()
    dataset.update(attributes)
    return [dataset]


def write_enhanced(path: Path, frames: Sequence[tuple[float, list[int], dict[str, Any]]], **header: Any) -> Path:
    """Write an enhanced MR file from the position, orientation and further functional groups of each frame."""
    groups = [
        make_sequence(
            PlanePositionSequence=make_sequence(ImagePositionPatient=[0, 0, position]),
            PlaneOrientationSequence=make_sequence(ImageOrientationPatient=orientation),
            **extra_groups,
        )[0]
        for position, orientation, extra_groups in frames
    ]
    return write_dicom(
        path, np.zeros((len(frames), 8, 8), np.uint8), SOPClassUID=EnhancedMRImageStorage, Modality="MR",
        StudyInstanceUID="1.1", SeriesInstanceUID="1.1.1", PerFrameFunctionalGroupsSequence=groups, **header,
    )  # fmt: skip


def test_enhanced_file_with_two_echoes_and_localizer_gives_one_stack(tmp_path: Path) -> None:
    frames = [
        (position, AXIAL, {"MREchoSequence": make_sequence(EffectiveEchoTime=echo)})
        for position in (10, 0, 5)
        for echo in (90.0, 10.0)
    ]
    path = write_enhanced(tmp_path / "a" / "1.dcm", [(0, CORONAL, {}), *frames])
    (case,) = read_records(tmp_path, CASES)
    assert case.image_refs == ((path, 5), (path, 7), (path, 3))


def test_first_time_point_is_selected_among_enhanced_files(tmp_path: Path) -> None:
    for name, time in (("1.dcm", 2), ("2.dcm", 1)):
        content = {"FrameContentSequence": make_sequence(TemporalPositionIndex=time)}
        path = write_enhanced(tmp_path / "a" / name, [(position, AXIAL, content) for position in (0, 5, 10)])
    (case,) = read_records(tmp_path, CASES)
    assert case.image_refs == ((path, 1), (path, 2), (path, 3))


SINGLE_STACK_SERIES = {
    "slabs angled to each disc": {
        f"{slab}-{index}": {
            "ImagePositionPatient": [0, 0, 40 * slab + 4 * index],
            "ImageOrientationPatient": tilted(angle),
        }
        for slab, angle in enumerate((-10, 0, 15, 35))
        for index in range(3)
    },
    "rotating projections": {
        f"{step}": {"ImagePositionPatient": [0, 0, 0], "ImageOrientationPatient": tilted(15 * step)}
        for step in range(12)
    },
    "stations side by side": {
        f"{station}-{index}": {"ImagePositionPatient": [0, 300 * station, 5 * index]}
        for station in range(2)
        for index in range(3)
    },
    "thin slices": {f"{index}": {"ImagePositionPatient": [0, 0, round(0.3 * index, 1)]} for index in range(8)},
    "interleaved acquisitions": {
        f"{index}": {"ImagePositionPatient": [0, 0, 5 * index], "AcquisitionNumber": index % 2} for index in range(6)
    },
    "a cine loop of one slice": {
        f"{time}": {"ImagePositionPatient": [0, 0, 0], "TriggerTime": 40 * time} for time in range(6)
    },
}


@pytest.mark.parametrize("name", SINGLE_STACK_SERIES)
def test_single_stack_series_keeps_all_slices_in_order(tmp_path: Path, name: str) -> None:
    write_stacks(tmp_path, 1, SINGLE_STACK_SERIES[name])
    assert read_cases(tmp_path)[0] == [[*SINGLE_STACK_SERIES[name]]]
    assert len(read_cases(tmp_path, ManifestOptions())[0]) == len(SINGLE_STACK_SERIES[name])
