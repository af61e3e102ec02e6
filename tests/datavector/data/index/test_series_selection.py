"""Selection of series and studies, including non-conforming headers from scanners and anonymisers."""

from dataclasses import replace
from pathlib import Path

import numpy as np
import pytest
from pydicom.dataset import Dataset
from pydicom.uid import (
    DigitalMammographyXRayImageStorageForPresentation,
    DigitalMammographyXRayImageStorageForProcessing,
    EnhancedMRImageStorage,
    generate_uid,
)

from datavector.data import ImageRecord, ManifestOptions
from datavector.data.index.case_grouping import find_case
from datavector.errors import UnreadableData
from datavector.labels import Classes
from tests.datavector.data.conftest import WriteSeries
from tests.datavector.data.index.manifests import read_records
from tests.files.dicom import write_dicom

CASES = ManifestOptions(classes=Classes(max_images=64))


def series_names(record: ImageRecord) -> set[str]:
    return {path.name.partition("-")[0] for path, _ in record.image_refs}


def test_most_common_series_kind_is_selected_for_all_cases(tmp_path: Path, write_series: WriteSeries) -> None:
    for patient in range(8):
        label = "ab"[patient % 2]  # each class has one more slice in a different series
        write_series(f"{label}/{patient}", 4 + (label == "a"), f"{patient}", "FLAIR")
        write_series(f"{label}/{patient}", 4 + (label == "b"), f"{patient}", "T1")
    notes = list[str]()
    records = read_records(tmp_path, CASES, notes.append)
    assert all(series_names(record) == {"FLAIR"} for record in records)
    assert notes == ["8 cases have several series. Taken: MR axial FLAIR (8), not MR axial T1 (8)."]


@pytest.mark.parametrize("names", ["xy", "yx"])
def test_lower_series_number_is_selected_among_equal_series(tmp_path: Path, write_series: WriteSeries, names) -> None:
    for name, number in zip(names, (9, 10), strict=True):
        for path in write_series("a/1", 3, "1", "T1", SeriesNumber=number, SeriesInstanceUID=generate_uid()):
            path.rename(path.with_name(f"{name}-{path.name}"))
    (record,) = read_records(tmp_path, CASES)
    assert series_names(record) == {names[0]}


def test_rare_series_description_is_omitted_from_notes(tmp_path: Path, write_series: WriteSeries) -> None:
    for patient in "12":
        write_series(f"a/{patient}", 3, patient, f"Smith {patient}")
        write_series(f"a/{patient}", 3, patient, "T1")
    notes = list[str]()
    read_records(tmp_path, CASES, notes.append)
    assert "Smith" not in "".join(notes)


@pytest.mark.parametrize("unique_uids", [("StudyInstanceUID", "SeriesInstanceUID"), ("SeriesInstanceUID",)])
def test_slices_with_individual_uids_are_merged_into_one_series(
    tmp_path: Path, write_series: WriteSeries, unique_uids: tuple[str, ...]
) -> None:
    for patient in "12":
        for index in range(6):
            elements = {"ImagePositionPatient": [0, 0, 3 * index], **{name: generate_uid() for name in unique_uids}}
            (path,) = write_series(f"a/{patient}", 1, patient, **elements)
            path.rename(path.with_name(f"{index}"))
    notes = list[str]()
    records = read_records(tmp_path, CASES, notes.append)
    assert [[path.name for path, _ in record.image_refs] for record in records] == [[*"012345"]] * 2
    assert notes[0].startswith(f"12 slices each have a separate {'study' if len(unique_uids) > 1 else 'series'} UID")
    image_refs, case_notes, _ = find_case([tmp_path / "a/1"], 64)
    assert (len(image_refs), case_notes[0][:9]) == (6, "6 slices "), "find_case gives the same note"


def test_unrelated_anonymous_slices_are_not_merged_into_series(tmp_path: Path, write_series: WriteSeries) -> None:
    for person, (position, number) in enumerate(((0, 14), (50, 3), (100, 9), (150, 40))):
        identifiers = {
            "StudyInstanceUID": generate_uid(),
            "SeriesInstanceUID": generate_uid(),
            "PatientID": "ANONYMOUS",
        }
        (path,) = write_series("a", 1, "1", **identifiers, ImagePositionPatient=[0, 0, position], InstanceNumber=number)
        path.rename(path.with_name(f"{person}"))
    assert len(read_records(tmp_path, CASES)) == 4


def test_single_slice_series_at_same_position_are_not_merged(tmp_path: Path, write_series: WriteSeries) -> None:
    for number in range(4):  # four time points of one slice, not a series of four slices
        write_series("a", 1, "1", f"phase {number}", SeriesInstanceUID=generate_uid(), SeriesDescription="")
    (case,) = read_records(tmp_path, CASES)
    assert len(case.image_refs) == 1


def test_enhanced_frames_are_sorted_by_position(tmp_path: Path) -> None:
    order = (2, 0, 3, 1)
    groups = []
    for index in order:
        frame = Dataset()
        position = Dataset()
        position.ImagePositionPatient = [0, 0, 5 * index]
        frame.PlanePositionSequence = [position]
        groups.append(frame)
    path = write_dicom(
        tmp_path / "a" / "1.dcm", np.zeros((4, 8, 8), np.uint8), SOPClassUID=EnhancedMRImageStorage, Modality="MR",
        ImageOrientationPatient=[1, 0, 0, 0, 1, 0], PerFrameFunctionalGroupsSequence=groups,
    )  # fmt: skip
    (case,) = read_records(tmp_path, CASES)
    assert case.image_refs == ((path, 2), (path, 4), (path, 1), (path, 3))


def test_raw_mammograms_are_used_only_if_study_has_no_processed_ones(tmp_path: Path) -> None:
    class_uids = {
        "raw": DigitalMammographyXRayImageStorageForProcessing,
        "shown": DigitalMammographyXRayImageStorageForPresentation,
    }
    for study, kinds in {"1": ("raw", "shown"), "2": ("raw",)}.items():
        for kind in kinds:
            write_dicom(
                tmp_path / "a" / study / kind, np.zeros((8, 8), np.uint16), SOPClassUID=class_uids[kind], Modality="MG",
                StudyInstanceUID=f"1.{study}", SeriesInstanceUID=f"1.{study}.{kind == 'raw':d}",
            )  # fmt: skip
    notes = list[str]()
    assert [series_names(record) for record in read_records(tmp_path, CASES, notes.append)] == [{"shown"}, {"raw"}]
    assert notes == ["Non-diagnostic DICOM files are skipped: 1 raw detector image."]


def test_frame_sampling_keeps_single_frame_images_of_case(tmp_path: Path) -> None:
    for name, shape in {"LCC": (8, 8), "LMLO": (8, 8), "stack": (50, 8, 8)}.items():
        write_dicom(tmp_path / "a" / name, np.zeros(shape, np.uint8), Modality="MG", StudyInstanceUID="1.2")
    (case,) = read_records(tmp_path, ManifestOptions(classes=Classes(max_images=5)))
    assert [(path.name, frame) for path, frame in case.image_refs] == [
        ("LCC", 0), ("LMLO", 0), ("stack", 1), ("stack", 25), ("stack", 50),
    ]  # fmt: skip


def test_series_filter_matches_japanese_description(tmp_path: Path, write_series: WriteSeries) -> None:
    write_series("a", 3, "1", "T1")
    for path in write_series("a", 3, "1", "T2", SpecificCharacterSet=["", "ISO 2022 IR 87"], SeriesDescription="造影"):
        assert b"\x1b$B" in path.read_bytes()
    (case,) = read_records(tmp_path, ManifestOptions(classes=CASES.classes, select={"SeriesDescription": "造影"}))
    assert series_names(case) == {"T2"}


@pytest.fixture
def follow_ups(tmp_path: Path, write_series: WriteSeries) -> Path:
    """Three patients with a study in 2025, and a follow-up in 2026."""
    for patient in "123":
        for year in (2025, 2026):
            day = f"{year}0{patient}15"
            write_series(f"{year}/{patient}", 3, f"{patient}{year}", PatientID=f"P{patient}", StudyDate=day)
    return tmp_path / "list.csv"


@pytest.mark.parametrize(
    "date_format", ["2025-0{}-15", "15.0{}.2025", "0{}/15/2025", "20250{}15.0", "15.{}.2025 08:30", "15.0{}.25"]
)
def test_study_date_column_selects_study_in_common_date_formats(follow_ups: Path, date_format: str) -> None:
    lines = (f"P{patient};{date_format.format(patient)};{'ab'[patient % 2]}\n" for patient in (1, 2, 3))
    follow_ups.write_text("".join(("PatientID;StudyDate;label\n", *lines)))
    records = read_records(follow_ups, CASES)
    assert [(record.path.parts[-3], record.group, record.label) for record in records] == [
        ("2025", "P1", "b"), ("2025", "P2", "a"), ("2025", "P3", "b"),
    ]  # fmt: skip


def test_studies_of_one_patient_on_different_dates_get_different_labels(follow_ups: Path) -> None:
    follow_ups.write_text("PatientID,date,label\nP1,2025-01-15,tumour\nP1,2026-01-15,none\n")
    records = read_records(follow_ups, CASES)
    assert [(record.path.parts[-3], record.label) for record in records] == [("2025", "tumour"), ("2026", "none")]


def test_date_matching_still_applies_when_most_listed_visits_have_no_files(follow_ups: Path) -> None:
    visits = (f"P{patient},{year}-0{patient}-15,{year}" for patient in "123" for year in range(2020, 2027))
    follow_ups.write_text("\n".join(("PatientID,date,label", *visits)))
    records = read_records(follow_ups, CASES)
    assert (
        [record.path.parts[-3] for record in records]
        == [record.label for record in records]
        == ["2025"] * 3 + ["2026"] * 3
    )


def test_accession_number_must_match_exactly_and_overrides_date(tmp_path: Path, write_series: WriteSeries) -> None:
    for number in range(3):
        write_series(f"{number}", 3, f"{number}", AccessionNumber=f"00{number}", StudyDate="20250101")
    manifest = tmp_path / "list.csv"
    manifest.write_text("AccessionNumber,date,label\n000,2025-01-01,a\n001,2025-01-01,a\n002,2025-01-02,b\n")
    assert len(read_records(manifest, CASES)) == 3, "the date in the last row is the report date"
    manifest.write_text("AccessionNumber,label\n000,a\n2,b\n")
    with pytest.raises(Exception, match="row 3: no DICOM file has this patient, study or accession number"):
        read_records(manifest, CASES)


def test_row_without_date_labels_all_studies_of_patient_with_note(follow_ups: Path) -> None:
    follow_ups.write_text("PatientID,date,label\nP1,2025-01-15,a\nP2,2025-02-15,a\nP3,,b\n")
    notes = list[str]()
    assert [record.label for record in read_records(follow_ups, CASES, notes.append)] == ["a", "a", "b", "b"]
    assert any(note.startswith("1 row matches several studies each") for note in notes)
    assert "6 images left out, of days that the manifest does not name." in notes


@pytest.mark.parametrize("date", ["15-JAN-25", "Jan 15, 2025", "15012025", "2025-02-01", "1961-03-04"])
def test_unmatched_date_is_refused_only_where_it_leaves_a_choice(follow_ups: Path, date: str) -> None:
    follow_ups.write_text(f"PatientID;date;label\nP1;{date};a\nP2;;b\n")
    with pytest.raises(UnreadableData, match="row 2: the date is that of none of the patient's several studies"):
        read_records(follow_ups, CASES)
    assert len(read_records(follow_ups, replace(CASES, root=follow_ups.with_name("2025")))) == 2


def test_one_unparsed_date_among_matching_ones_is_refused(follow_ups: Path) -> None:
    follow_ups.write_text("PatientID,date,label\nP1,2025-01-15,a\nP2,2025-02-15,a\nP3,15-MAR-25,b\n")
    with pytest.raises(UnreadableData, match="row 4: the date"):
        read_records(follow_ups, CASES)


def test_date_is_refused_if_the_studies_have_none(tmp_path: Path, write_series: WriteSeries) -> None:
    for study in "12":
        write_series(study, 3, study, PatientID="P1", StudyDate="")
    (tmp_path / "list.csv").write_text("PatientID,date,label\nP1,2025-01-15,a\n")
    with pytest.raises(UnreadableData, match="row 2: the date"):
        read_records(tmp_path / "list.csv", CASES)


@pytest.mark.parametrize("column", ["patient", "file"])
def test_date_selects_among_the_studies_of_a_folder(tmp_path: Path, write_series: WriteSeries, column: str) -> None:
    for year in ("2025", "2026"):
        write_series(f"folder/{year}", 3, year, PatientID="P1", StudyDate=f"{year}0115")
    (tmp_path / "list.csv").write_text(f"{column},date,label\nfolder,2026-01-15,a\n")
    assert {record.path.parent.name for record in read_records(tmp_path / "list.csv")} == {"2026"}


def test_study_id_rounded_by_spreadsheet_is_rejected(tmp_path: Path, write_series: WriteSeries) -> None:
    slices = [write_series(f"{number}", 1, f"{number}")[0] for number in range(4)]
    lines = (f"{path};x;2,0260{number // 2}E+11\n" for number, path in enumerate(slices))
    (tmp_path / "list.csv").write_text("".join(("file;label;study\n", *lines)))
    with pytest.raises(Exception, match="shortened the patient or study ID"):
        read_records(tmp_path / "list.csv", CASES)
