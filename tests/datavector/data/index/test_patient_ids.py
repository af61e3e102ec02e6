"""Patient identification when DICOM headers and folder names disagree."""

from collections import defaultdict
from contextlib import nullcontext
from pathlib import Path

import numpy as np
import pytest

from datavector.data import ImageDataset, ManifestOptions
from datavector.errors import DataError
from datavector.labels import Classes
from tests.datavector.data.index.manifests import create_manifest, read_records
from tests.files.dicom import write_dicom

LABELS = ("normal", "cancer")


def write_instance(root: Path, name: str, patient: str, study: str = "", **elements: object) -> None:
    study = study or f"1.{sum(patient.encode())}"
    write_dicom(root / name, np.zeros((4, 4), np.uint8), PatientID=patient, StudyInstanceUID=study, **elements)


def groups_by_path(root: Path) -> dict[str, str]:
    """The group of each file, by its path."""
    return {record.path.relative_to(root).as_posix(): record.group for record in read_records(root)}


def files_per_patient(root: Path) -> set[frozenset[str]]:
    """Return one set of file paths per patient."""
    files = defaultdict[str, set[str]](set)
    for name, group in groups_by_path(root).items():
        files[group or name].add(name)
    return set(map(frozenset, files.values()))


@pytest.mark.parametrize("layout", ["{view}/{n:02}.dcm", "{view}/{n:02}/1.dcm"])
def test_view_folders_are_not_treated_as_patients(tmp_path: Path, layout: str) -> None:
    for n in range(12):
        for view in ("CC", "MLO"):
            write_instance(tmp_path, f"{LABELS[n % 2]}/{layout.format(view=view, n=n)}", f"P{n}")
    assert [len(files) for files in files_per_patient(tmp_path)] == [2] * 12


def test_header_ids_are_used_when_two_patients_share_date_folder(tmp_path: Path) -> None:
    for n in range(12):
        for visit in range(2):
            day = 0 if n < 2 and not visit else 2 * n + visit + 1
            for image in range(3):
                write_instance(tmp_path, f"{LABELS[n % 2]}/2025-{day:03}/{n}-{image}.dcm", f"P{n}", f"1.{n}.{visit}")
    assert [len(files) for files in files_per_patient(tmp_path)] == [6] * 12


def test_header_ids_separate_patients_whose_subfolders_are_years(tmp_path: Path) -> None:
    for n in range(12):
        for image in range(4):
            write_instance(tmp_path, f"Patient {n:02}/CT {2024 + n % 2}/series 201/{image}.dcm", f"P{n}")
    assert [len(files) for files in files_per_patient(tmp_path)] == [4] * 12


def test_header_ids_separate_single_visit_patients_in_shared_year_folders(tmp_path: Path) -> None:
    for n in range(16):
        for image in range(2):
            write_instance(tmp_path, f"{LABELS[n % 2]}/{2024 + n // 8}/{n}-{image}.dcm", f"P{n}")
    assert [len(files) for files in files_per_patient(tmp_path)] == [2] * 16


def test_folder_identifies_patient_when_id_differs_per_study(tmp_path: Path) -> None:
    for n in range(8):
        for study in range(3):
            write_instance(tmp_path, f"{LABELS[n % 2]}/P{n}/{study}.dcm", f"{n}-{study}", f"1.{n}.{study}")
    assert set(groups_by_path(tmp_path).values()) == {f"P{n}" for n in range(8)}


def test_folder_identifies_patient_in_both_classes_when_id_differs_per_file(
    tmp_path: Path,
) -> None:
    for n in range(8):
        for image in range(6):
            write_instance(tmp_path, f"{LABELS[image % 2]}/P{n}/{image}.dcm", f"{n}-{image}", f"1.{n}.{image}")
    assert set(groups_by_path(tmp_path).values()) == {f"P{n}" for n in range(8)}


def test_patient_with_most_files_and_several_studies_stays_one_group(tmp_path: Path) -> None:
    for n in range(4):
        for image in range(30 if not n else 4):
            write_instance(tmp_path, f"{LABELS[n % 2]}/{n}-{image}.dcm", f"P{n}", f"1.{n}.{image % 6}")
    assert sorted(map(len, files_per_patient(tmp_path))) == [4, 4, 4, 30]


@pytest.mark.parametrize("placeholder", ["ANONYMOUS", "0000", "", "Hospital 7"])
def test_placeholder_patient_id_falls_back_to_study_or_patient_folder(tmp_path: Path, placeholder: str) -> None:
    for n in range(8):
        for image in range(4):
            write_instance(tmp_path / "flat", f"{LABELS[n % 2]}/{n}-{image}.dcm", placeholder, f"1.{n}")
            write_instance(
                tmp_path / "views", f"{LABELS[n % 2]}/{'ab'[image % 2]}/{n}-{image}.dcm", placeholder, f"1.{n}"
            )
            write_instance(tmp_path / "named", f"{LABELS[n % 2]}/P{n}/{image}.dcm", placeholder, f"1.{n}.{image // 2}")
    assert [len(files) for files in files_per_patient(tmp_path / "flat")] == [4] * 8
    assert [len(files) for files in files_per_patient(tmp_path / "views")] == [4] * 8
    assert set(groups_by_path(tmp_path / "named").values()) == {f"P{n}" for n in range(8)}


def test_large_study_without_patient_id_stays_one_group(tmp_path: Path) -> None:
    for n in range(4):
        for image in range(30 if not n else 4):
            write_instance(tmp_path, f"{LABELS[n % 2]}/{n}-{image}.dcm", "ANONYMOUS", f"1.{n}")
    assert sorted(map(len, files_per_patient(tmp_path))) == [4, 4, 4, 30]


def test_patient_id_with_several_birth_dates_is_treated_as_placeholder(tmp_path: Path) -> None:
    for n in range(12):
        demographics = {"PatientBirthDate": f"19{50 + n}0101", "PatientSex": "F"}
        for image in range(2):
            write_instance(
                tmp_path, f"{LABELS[n % 2]}/{n}-{image}.dcm", "trial" if n < 4 else f"P{n}", f"1.{n}", **demographics
            )
    assert [len(files) for files in files_per_patient(tmp_path)] == [2] * 12


def test_photograph_in_patient_folder_joins_dicom_patient(tmp_path: Path) -> None:
    for n in range(4):
        write_instance(tmp_path, f"{LABELS[n % 2]}/P{n}/1.dcm", f"ID{n}")
        (tmp_path / LABELS[n % 2] / f"P{n}" / "photo.jpg").touch()
    assert [len(files) for files in files_per_patient(tmp_path)] == [2] * 4


def test_corrupt_file_does_not_change_patient_groups(tmp_path: Path) -> None:
    for n in range(6):
        for image in range(2):
            write_instance(tmp_path, f"{LABELS[n % 2]}/day {2 * (n // 2) + image}/{n}.dcm", f"ID{n}")
    before = groups_by_path(tmp_path)
    (tmp_path / "normal/day 0/9.dcm").write_bytes(b"no image")
    assert {name: group for name, group in groups_by_path(tmp_path).items() if "9.dcm" not in name} == before


# --- Non-diagnostic objects in PACS exports


def write_study(root: Path, n: int) -> None:
    """Write three slices of a patient, and the non-diagnostic objects that a PACS exports with them."""
    folder = f"{LABELS[n % 2]}/P{n}"
    identifiers = (f"P{n}", f"1.{n}")
    for number in range(3):
        write_instance(root, f"{folder}/IM{number}", *identifiers, ImageType=["ORIGINAL", "PRIMARY", "AXIAL"])
    write_instance(root, f"{folder}/scout", *identifiers, ImageType=["ORIGINAL", "PRIMARY", "LOCALIZER"])
    write_instance(root, f"{folder}/dose", *identifiers, ImageType=["DERIVED", "SECONDARY", "SCREEN SAVE"])
    write_instance(root, f"{folder}/mask", *identifiers, Modality="SEG")
    write_instance(
        root, f"{folder}/report", *identifiers, Modality="SR", Rows=None, SOPClassUID="1.2.840.10008.5.1.4.1.1.88.11"
    )
    write_instance(
        root, f"{folder}/letter", *identifiers, Modality="OT", Rows=None, SOPClassUID="1.2.840.10008.5.1.4.1.1.104.1"
    )
    write_instance(
        root, f"{folder}/raw", *identifiers, Modality="MR", Rows=None, SOPClassUID="1.3.12.2.1107.5.9.1"
    )  # Siemens private SOP class


def test_non_diagnostic_dicom_objects_are_skipped_and_counted(tmp_path: Path) -> None:
    for n in range(4):
        write_study(tmp_path, n)
    notes: list[str] = []
    assert {record.path.name for record in read_records(tmp_path, add_note=notes.append)} == {"IM0", "IM1", "IM2"}
    (note,) = notes
    kinds = ("4 scouts", "4 dose or summary screens", "4 masks", "4 structured reports", "4 documents", "4 waveform")
    assert [kind for kind in kinds if kind not in note] == []


def test_folder_with_only_non_image_dicom_objects_is_rejected(tmp_path: Path) -> None:
    write_study(tmp_path, 0)
    for name in ("IM0", "IM1", "IM2", "scout", "dose"):
        (tmp_path / "normal/P0" / name).unlink()
    with pytest.raises(DataError, match="holds no image to train on, only 1 document, 1 mask, 1 "):
        read_records(tmp_path)


def test_scouts_are_kept_when_dataset_has_no_other_images(tmp_path: Path) -> None:
    for n in range(4):
        write_instance(tmp_path, f"{LABELS[n % 2]}/{n}.dcm", f"P{n}", ImageType=["ORIGINAL", "PRIMARY", "LOCALIZER"])
    assert len(read_records(tmp_path)) == 4


@pytest.mark.parametrize(
    ("column", "cells", "options", "is_usable"),
    [
        ("MRN", "1 2", {}, False),
        ("MRN", "1 2", {"columns": {"patient": "MRN"}}, True),
        ("MRN", "1 2", {"one_image_per_patient": True}, True),
        ("patient", "unknown xxx", {}, False),
        ("patient", "unknown 00", {}, True),
        ("lesion_id", "1 2", {}, True),
        ("study", "1 2", {"classes": Classes(max_images=2)}, False),
    ],
)
def test_agent_needs_a_patient_id_or_the_setting(tmp_path: Path, column, cells, options, is_usable) -> None:
    text = "file,label,{}\na.png,x,{}\nb.png,y,{}".format(column, *cells.split())
    dataset = ImageDataset.read(create_manifest(tmp_path, text, "a.png", "b.png"), ManifestOptions(**options))
    with nullcontext() if is_usable else pytest.raises(DataError, match=r"data\.one_image_per_patient"):
        dataset.require_usable()
