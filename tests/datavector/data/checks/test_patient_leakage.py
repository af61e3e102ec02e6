"""Dataset checks for patient leakage between splits, and for patient IDs that do not identify patients."""

from pathlib import Path

import numpy as np
import pytest

from datavector.data import ImageRecord
from datavector.data.checks.ignored_files_and_headers import check_dicom_headers
from datavector.data.checks.patient_leakage import check_patients, find_reused_patient_numbers
from datavector.data.records import collect_classes
from datavector.labels import Classes
from tests.files.dicom import write_dicom

LABELS = ("cancer", "normal")


def make_records(*names: str) -> list[ImageRecord]:
    """Return training records for `class/patient/...` paths."""
    return [ImageRecord(Path("/data", name), (name.split("/")[0],), "train", name.split("/")[1]) for name in names]


def remarks_by_kind(records: list[ImageRecord]) -> dict[str, str]:
    return {remark.kind: remark.text for remark in check_patients(records, collect_classes(records))}


def test_warns_when_patient_ids_are_left_and_right() -> None:
    names = [f"{LABELS[n % 2]}/{side}/m{n:03}.jpg" for n in range(12) for side in ("left", "right")]
    assert remarks_by_kind(make_records(*names))["patients"].startswith("The patient IDs are left, right.")


def test_warns_when_file_names_repeat_across_patients_with_same_label() -> None:
    sides = [f"{LABELS[n % 2]}/{side}/m{n:03}.jpg" for n in range(12) for side in ("Auge 1", "Auge 2")]
    days = [f"{LABELS[n % 2]}/2025-{2 * n + visit}/m{n:03}.jpg" for n in range(12) for visit in range(2)]
    for names in (sides, days):
        assert remarks_by_kind(make_records(*names))["patients"].startswith(
            "12 file names belong to several patients each"
        )


def test_generic_file_names_shared_by_patients_produce_no_warning() -> None:
    assert (
        remarks_by_kind(
            make_records(*(f"{LABELS[n % 2]}/P{n}/{view}.jpg" for n in range(12) for view in ("left", "right")))
        )
        == {}
    )
    assert (
        remarks_by_kind(make_records(*(f"{LABELS[n % 2]}/P{n}/{slice}.jpg" for n in range(6) for slice in range(15))))
        == {}
    )
    assert (
        remarks_by_kind(
            make_records(*(f"{LABELS[n % 2]}/P{n}/{LABELS[n % 2]} {at}.jpg" for n in range(12) for at in range(5)))
        )
        == {}
    )


def test_warns_about_patient_with_third_of_images_or_all_classes() -> None:
    one_large_patient = [f"cancer/0000/{n}.jpg" for n in range(20)] + [f"{LABELS[n % 2]}/P{n}/1.jpg" for n in range(30)]
    assert remarks_by_kind(make_records(*one_large_patient))["large patients"].startswith(
        "1 patient has a third of all images or more. If that is"
    )
    all_classes = [f"{label}/2025/1.jpg" for label in "abc"] + [f"{'abc'[n % 3]}/P{n}/1.jpg" for n in range(30)]
    assert remarks_by_kind(make_records(*all_classes))["large patients"].startswith(
        "1 patient has images of all classes."
    )


def test_warns_when_patient_numbering_restarts_in_each_class() -> None:
    restarted = make_records(
        *(f"{label}/{n:02}/1.jpg" for label, count in zip(LABELS, (6, 9), strict=True) for n in range(count))
    )
    assert remarks_by_kind(restarted)["patients"].startswith(
        "6 patients have images of several classes, and numbering restarts"
    )
    assert find_reused_patient_numbers(restarted) == {f"0{n}" for n in range(6)}
    unique = make_records(*(f"{LABELS[n % 3 == 0]}/{n:02}/{view}.jpg" for n in range(30) for view in "12"))
    in_both_classes = make_records("cancer/04/2.jpg", "normal/03/2.jpg")  # patients with images of both classes
    assert not find_reused_patient_numbers([*unique, *in_both_classes])


def test_warns_about_many_slices_with_one_label_unless_only_normal_class_has_them() -> None:
    whole_studies = [f"{LABELS[n % 2]}/P{n}/{slice}.dcm" for n in range(8) for slice in range(40)]
    assert remarks_by_kind(make_records(*whole_studies))["slices"].startswith(
        "40 images of a patient have one label, as a rule."
    )
    assert remarks_by_kind(make_records(*(name for name in whole_studies if "normal" in name or "/1" in name))) == {}


def write_dicom_records(root: Path, group_template: str, splits: tuple[str, ...], **elements: str) -> list[ImageRecord]:
    """Write two DICOM files for each of 6 patients. `group_template` formats each record's patient ID."""
    return [
        ImageRecord(
            write_dicom(
                root / f"{n}-{at}.dcm",
                np.zeros((4, 4), np.uint8),
                **{"PatientID": f"Doe{n}", "StudyInstanceUID": f"1.{n}", **elements},
            ),
            (LABELS[n % 2],),
            splits[at],
            group_template.format(n=n, at=at),
        )
        for n in range(6)
        for at in range(2)
    ]


def test_dicom_headers_reveal_patient_leakage_despite_manifest_ids(tmp_path: Path) -> None:
    remarks = {
        remark.kind: remark
        for remark in check_dicom_headers(write_dicom_records(tmp_path, "case {n}-{at}", ("train", "val")))
    }
    assert remarks["torn patients"].text.startswith("By their DICOM headers, 6 patients have images in more than one")
    assert len(remarks["torn patients"].examples) == 6
    (note,) = check_dicom_headers(write_dicom_records(tmp_path, "case {n}", ("train", "train")))
    assert note.text == "12 DICOM files of 6 patients, 6 studies and 0 series."


def test_dicom_headers_reveal_patients_merged_by_excel_rounding(tmp_path: Path) -> None:
    _, merged = check_dicom_headers(write_dicom_records(tmp_path, "1,23E+05", ("train", "train")))
    assert merged.text.startswith("1 patient has 6 different IDs in DICOM headers.")


def test_header_check_reports_placeholder_patient_ids_and_scouts(tmp_path: Path) -> None:
    remarks = check_dicom_headers(
        write_dicom_records(tmp_path, "{n}", ("train", "train"), PatientID="ANONYMOUS", ImageType="LOCALIZER")
    )
    assert remarks[0].text.endswith("The PatientID of 12 files is missing or a placeholder.")
    assert "12 scouts" in remarks[1].text


@pytest.mark.parametrize(
    "names",
    [("0012 L", "0012 R"), ("Muster012_links", "Muster012_rechts"), ("12_2024-03-01", "12_2025-03-01"), ("M 1", "m-1")],
)
def test_patient_ids_differing_by_side_date_or_spelling_across_splits_are_reported(names: tuple[str, str]) -> None:
    records = [
        ImageRecord(Path(f"{position}.png"), ("a",), split, name)
        for position, (name, split) in enumerate(zip((*names, "other"), ("train", "val", "train"), strict=True))
    ]
    remarks = [str(remark) for remark in check_patients(records, Classes("ab"))]
    assert any(
        "1 person seems to be several patients, by side, by day or by another spelling" in remark for remark in remarks
    )
    unrelated = [*records[::2], ImageRecord(Path("2.png"), ("a",), "val", "another")]
    assert not any("seems to be several patients" in str(remark) for remark in check_patients(unrelated, Classes("ab")))


def test_unassigned_images_count_as_training_in_leakage_check(tmp_path: Path) -> None:
    records = [
        ImageRecord(
            write_dicom(tmp_path / f"{number}.dcm", np.zeros((8, 8), np.uint8), PatientID=number), ("a",), split
        )
        for number, split in (("0004700", "train"), ("4700", ""), ("4701", "val"))
    ]
    assert not any("several ways" in str(remark) for remark in check_dicom_headers(records))
