from pathlib import Path

import numpy as np
import pytest

from datavector.data import ImageRecord, ManifestOptions
from datavector.data.index.study_lookup import find_studies
from datavector.data.io.dicom import read_dicom_info
from datavector.errors import UnreadableData
from tests.datavector.data.index.manifests import read_records
from tests.files.dicom import write_dicom


def test_find_studies_matches_patient_study_accession_number_or_folder(tmp_path: Path) -> None:
    for number in range(4):
        names = {"PatientID": f"P{number % 2}", "StudyInstanceUID": "1.2.3", "AccessionNumber": f"A{number}"}
        write_dicom(tmp_path / f"visit {number // 2}" / f"IM{number}", np.zeros((8, 8), np.uint8), **names)
    notes = list[str]()
    for names, expected in {
        ("P1", "P7", ""): [[1, 3], [], []],
        ("1.2.3",): [[0, 1, 2, 3]],
        ("A2", "A3"): [[2], [3]],
        ("visit 0",): [[0, 1]],
    }.items():
        studies = find_studies(names, tmp_path, notes.append)
        assert [[int(path.name[-1]) for path, _ in image_refs] for image_refs in studies] == expected
    assert notes[0] == "2 images left out, which no row names."


@pytest.fixture
def pacs_export(tmp_path: Path) -> Path:
    """Three patients with two studies each, of two images; the last file has two frames."""
    for number in range(12):
        patient = number // 4
        study = number // 2
        names = {"PatientID": f"01{patient}", "StudyInstanceUID": f"1.2.{study}", "AccessionNumber": f"A{study}"}
        pixels = np.zeros((2, 8, 8) if number == 11 else (8, 8), np.uint8)
        write_dicom(tmp_path / f"study {study}" / f"IM{number:02}", pixels, **names)
    return tmp_path


def record_tuples(records: list[ImageRecord]) -> list[tuple[int, int, str, str]]:
    return [(int(record.path.name[2:]), record.frame, record.label, record.group) for record in records]


@pytest.mark.parametrize("header", ["PatientID,diagnosis", "Liste der Ambulanz\n\nPatientID,diagnosis"])
def test_patient_level_row_labels_all_images_of_patient(pacs_export: Path, header: str) -> None:
    path = pacs_export / "list.csv"
    notes = list[str]()
    path.write_text(f"{header}\n010,melanoma\n012,nevus\n")
    records = read_records(path, ManifestOptions(columns={"label": "diagnosis"}), notes.append)
    assert record_tuples(records) == [
        *((number, 0, "melanoma", "010") for number in range(4)),
        *((number, 0, "nevus", "012") for number in range(8, 11)),
        (11, 1, "nevus", "012"),
        (11, 2, "nevus", "012"),
    ]
    assert notes == [
        "4 images left out, which no row names.",
        "2 rows match several studies each, and the label counts for all of them, also for earlier ones and "
        "follow-ups: name the right ones in a column StudyDate, StudyInstanceUID or AccessionNumber.",
        "2 rows for patients, studies or folders: the labels count for all their 9 images.",
    ]


def test_manifest_identifies_study_by_uid_accession_number_or_folder(pacs_export: Path) -> None:
    path = pacs_export / "list.csv"
    for column, name in (("StudyInstanceUID", "1.2.{}"), ("Accession Number", "A{}"), ("file", "study {}")):
        path.write_text(
            f"{column},label\n" + "".join(f"{name.format(study)},{'xy'[study // 2]}\n" for study in (0, 1, 2))
        )
        records = record_tuples(read_records(path))
        assert [(number, label) for number, _, label, _ in records] == [
            *((index, "x") for index in range(4)),
            (4, "y"),
            (5, "y"),
        ]
        patients = [group for *_, group in records]
        assert len({*patients[:4]}) == 1, "both studies are of one patient, as the headers say"
        assert patients[4] not in ("", patients[0])


def test_unmatched_patient_and_contradicting_row_are_both_reported(pacs_export: Path) -> None:
    path = pacs_export / "list.csv"
    path.write_text("patient,label\n010,x\n11,x\n010,y\n")
    with pytest.raises(
        UnreadableData, match=r"row 3: no DICOM file has this patient.*rows 2, 4: they contradict each other"
    ):
        read_records(path)


def test_rows_without_files_are_skipped_with_note_unless_none_match(pacs_export: Path) -> None:
    path = pacs_export / "list.csv"
    notes = list[str]()
    path.write_text("patient,label\n010,x\n7,x\n8,y\n011,x\n")
    assert {record.group for record in read_records(path, add_note=notes.append)} == {"010", "011"}
    assert "2 rows left out, whose patient or study is not among the files." in notes
    path.write_text("AccessionNumber,label\nA0,x\nA1,x\nA9,y\n")
    notes.clear()
    read_records(path, add_note=notes.append)
    assert "9 images left out, which no row names." in notes
    path.write_text("AccessionNumber,label\nA0,x\nA2,x\n")
    read_records(path, add_note=notes.append)
    assert "9 images left out, which no row names." in notes
    path.write_text("patient,label\n7,x\n8,y\n")
    with pytest.raises(UnreadableData, match="rows 2, 3: no DICOM file has this patient"):
        read_records(path)


def test_photograph_folder_named_in_manifest_becomes_patient(tmp_path: Path) -> None:
    for name in ("7/left.jpg", "7/right.jpg", "8/left.jpg"):
        (tmp_path / name).parent.mkdir(exist_ok=True)
        (tmp_path / name).touch()
    for column in ("patient", "file"):
        (tmp_path / "list.csv").write_text(f"{column},label\n7,x\n8,y\n")
        assert [(record.group, record.label) for record in read_records(tmp_path / "list.csv")] == [
            ("7", "x"),
            ("7", "x"),
            ("8", "y"),
        ]


def test_unmapped_file_column_is_rejected_instead_of_matching_by_patient(pacs_export: Path) -> None:
    path = pacs_export / "list.csv"
    path.write_text("Datei,patient,label\nstudy 0/IM00.dcm,010,x\n")
    with pytest.raises(UnreadableData, match="column 'file' is missing, found are Datei, patient, label"):
        read_records(path)


def test_ambiguous_ids_are_matched_as_id_type_that_fits_most_rows(
    tmp_path: Path,
) -> None:
    for number in range(3):
        identifiers = {"PatientID": f"{number}", "AccessionNumber": f"{number + 1}", "StudyInstanceUID": f"1.{number}"}
        write_dicom(tmp_path / f"{2 - number}" / f"IM{number}", np.zeros((8, 8), np.uint8), **identifiers)
    for column_values in (["0", "1", "2"], ["1", "2", "3"]):
        file_names = [[path.name for path, _ in image_refs] for image_refs in find_studies(column_values, tmp_path)]
        assert file_names == [["IM0"], ["IM1"], ["IM2"]]


def test_find_studies_by_patient_hash_or_folder_skips_scouts_and_reports(tmp_path: Path) -> None:
    identifiers = {"PatientID": "Doe", "StudyInstanceUID": "1.2"}
    clip = write_dicom(tmp_path / "P7/clip.dcm", np.zeros((3, 8, 8), np.uint8), **identifiers)
    write_dicom(
        tmp_path / "P7/scout.dcm", np.zeros((8, 8), np.uint8), **identifiers, ImageType=["ORIGINAL", "LOCALIZER"]
    )
    write_dicom(tmp_path / "P7/report.dcm", np.zeros((8, 8), np.uint8), **identifiers, Modality="SR", Rows=None)
    (tmp_path / "P7/photo.jpg").touch()
    (tmp_path / "P7/notes.txt").touch()
    (by_hash,), (by_folder,) = (find_studies([name], tmp_path) for name in (read_dicom_info(clip).patient, "P7\\"))
    assert by_hash == [(clip, 1), (clip, 2), (clip, 3)]
    assert by_folder == [*by_hash, (tmp_path / "P7/photo.jpg", 0)]
    (tmp_path / "list.csv").write_text("file,label\nP7,x\n")
    from_manifest = [(record.path, record.frame) for record in read_records(tmp_path / "list.csv")]
    assert from_manifest == by_folder, "a folder in the file column gives the same images"


def test_images_without_patient_id_are_counted_apart_from_unlisted_patients(tmp_path: Path) -> None:
    for number, patient in enumerate(("P1", "P2", "ANONYMOUS", "")):
        write_dicom(tmp_path / f"IM{number}", np.zeros((8, 8), np.uint8), PatientID=patient)
    notes = list[str]()
    find_studies(["P1"], tmp_path, notes.append)
    assert notes == ["3 images left out, which no row names. The headers of 2 have no PatientID."]
