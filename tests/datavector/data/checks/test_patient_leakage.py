"""What the check says of people on both sides of a split, and of patients who may be none."""

from __future__ import annotations

from pathlib import Path

import numpy as np
import pytest

from datavector.data import ImageRecord
from datavector.data.checks.ignored_files_and_headers import check_dicom_headers
from datavector.data.checks.patient_leakage import check_patients, find_reused_patient_numbers
from datavector.data.records import collect_classes
from datavector.labels import Classes
from tests.dicom import write_dicom

LABELS = ("cancer", "normal")


def images(*names: str) -> list[ImageRecord]:
    """Records of files in folders for class and patient."""
    return [ImageRecord(Path("/data", name), (name.split("/")[0],), "train", name.split("/")[1]) for name in names]


def said(records: list[ImageRecord]) -> dict[str, str]:
    return {remark.kind: remark.text for remark in check_patients(records, collect_classes(records))}


def test_folders_called_as_sides_are_no_patients() -> None:
    names = [f"{LABELS[n % 2]}/{side}/m{n:03}.jpg" for n in range(12) for side in ("left", "right")]
    assert said(images(*names))["patients"].startswith("The patient IDs are left, right.")


def test_file_names_that_come_back_in_other_folders_with_the_same_label_are_people() -> None:
    sides = [f"{LABELS[n % 2]}/{side}/m{n:03}.jpg" for n in range(12) for side in ("Auge 1", "Auge 2")]
    days = [f"{LABELS[n % 2]}/2025-{2 * n + visit}/m{n:03}.jpg" for n in range(12) for visit in range(2)]
    for names in (sides, days):
        assert said(images(*names))["patients"].startswith("12 file names belong to several patients each")


def test_files_of_patients_may_have_the_same_names() -> None:
    assert said(images(*(f"{LABELS[n % 2]}/P{n}/{view}.jpg" for n in range(12) for view in ("left", "right")))) == {}
    assert said(images(*(f"{LABELS[n % 2]}/P{n}/{slice}.jpg" for n in range(6) for slice in range(15)))) == {}
    assert said(images(*(f"{LABELS[n % 2]}/P{n}/{LABELS[n % 2]} {at}.jpg" for n in range(12) for at in range(5)))) == {}


def test_a_patient_with_a_third_of_the_images_or_with_all_classes_may_be_none() -> None:
    many = [f"cancer/0000/{n}.jpg" for n in range(20)] + [f"{LABELS[n % 2]}/P{n}/1.jpg" for n in range(30)]
    assert said(images(*many))["large patients"].startswith("1 patient has a third of all images or more. If that is")
    all_classes = [f"{label}/2025/1.jpg" for label in "abc"] + [f"{'abc'[n % 3]}/P{n}/1.jpg" for n in range(30)]
    assert said(images(*all_classes))["large patients"].startswith("1 patient has images of all classes.")


def test_patients_who_are_numbered_anew_in_each_class_may_be_several_people() -> None:
    anew = images(*(f"{label}/{n:02}/1.jpg" for label, count in zip(LABELS, (6, 9), strict=True) for n in range(count)))
    assert said(anew)["patients"].startswith("6 patients have images of several classes, and numbering restarts")
    assert find_reused_patient_numbers(anew) == {f"0{n}" for n in range(6)}
    once = images(*(f"{LABELS[n % 3 == 0]}/{n:02}/{view}.jpg" for n in range(30) for view in "12"))
    both = images("cancer/04/2.jpg", "normal/03/2.jpg")  # a patient with images of both
    assert not find_reused_patient_numbers([*once, *both])


def test_whole_studies_with_one_label_are_worth_a_word_unless_only_the_healthy_have_them() -> None:
    whole = [f"{LABELS[n % 2]}/P{n}/{slice}.dcm" for n in range(8) for slice in range(40)]
    assert said(images(*whole))["slices"].startswith("40 images of a patient have one label, as a rule.")
    assert said(images(*(name for name in whole if "normal" in name or "/1" in name))) == {}


def scans(root: Path, groups: str, splits: tuple[str, ...], **elements: str) -> list[ImageRecord]:
    """12 files of 6 people, who have two each."""
    return [
        ImageRecord(
            write_dicom(
                root / f"{n}-{at}.dcm",
                np.zeros((4, 4), np.uint8),
                **{"PatientID": f"Doe{n}", "StudyInstanceUID": f"1.{n}", **elements},
            ),
            (LABELS[n % 2],),
            splits[at],
            groups.format(n=n, at=at),
        )
        for n in range(6)
        for at in range(2)
    ]


def test_headers_tell_of_a_person_on_both_sides_whatever_a_table_says(tmp_path: Path) -> None:
    kinds = {each.kind: each for each in check_dicom_headers(scans(tmp_path, "case {n}-{at}", ("train", "val")))}
    assert kinds["torn patients"].text.startswith("By their DICOM headers, 6 patients have images in more than one")
    assert len(kinds["torn patients"].examples) == 6
    (note,) = check_dicom_headers(scans(tmp_path, "case {n}", ("train", "train")))
    assert note.text == "12 DICOM files of 6 patients, 6 studies and 0 series."


def test_numbers_that_excel_has_rounded_are_several_people_by_their_headers(tmp_path: Path) -> None:
    _, several = check_dicom_headers(scans(tmp_path, "1,23E+05", ("train", "train")))
    assert several.text.startswith("1 patient has 6 different IDs in DICOM headers.")


def test_placeholders_are_no_patients_and_scouts_no_images_to_learn_from(tmp_path: Path) -> None:
    found = check_dicom_headers(
        scans(tmp_path, "{n}", ("train", "train"), PatientID="ANONYMOUS", ImageType="LOCALIZER")
    )
    assert found[0].text.endswith("The PatientID of 12 files is missing or a placeholder.")
    assert "12 scouts" in found[1].text


@pytest.mark.parametrize(
    "names",
    [("0012 L", "0012 R"), ("Muster012_links", "Muster012_rechts"), ("12_2024-03-01", "12_2025-03-01"), ("M 1", "m-1")],
)
def test_a_person_with_a_folder_a_side_or_a_day_is_noticed_on_both_sides(names: tuple[str, str]) -> None:
    records = [
        ImageRecord(Path(f"{place}.png"), ("a",), split, name)
        for place, (name, split) in enumerate(zip((*names, "other"), ("train", "val", "train"), strict=True))
    ]
    found = [str(each) for each in check_patients(records, Classes("ab"))]
    assert any(
        "1 person seems to be several patients, by side, by day or by another spelling" in each for each in found
    )
    apart = [*records[::2], ImageRecord(Path("2.png"), ("a",), "val", "another")]
    assert not any("seems to be several patients" in str(each) for each in check_patients(apart, Classes("ab")))


def test_a_person_whose_number_has_lost_its_zeros_is_noticed_on_both_sides(tmp_path: Path) -> None:
    birth = {"PatientBirthDate": "19500101", "PatientSex": "F"}
    records = [
        ImageRecord(
            write_dicom(tmp_path / f"{number}.dcm", np.zeros((8, 8), np.uint8), PatientID=number, **birth),
            ("a",),
            split,
        )
        for number, split in (("0004700", "train"), ("4700", "val"), ("4701", "train"))
    ]
    assert any(
        "1 person has a PatientID that is written in several ways" in str(each) for each in check_dicom_headers(records)
    )
    assert not any("several ways" in str(each) for each in check_dicom_headers(records[1:]))


def test_undecided_images_train_and_are_on_no_other_side(tmp_path: Path) -> None:
    records = [
        ImageRecord(
            write_dicom(tmp_path / f"{number}.dcm", np.zeros((8, 8), np.uint8), PatientID=number), ("a",), split
        )
        for number, split in (("0004700", "train"), ("4700", ""), ("4701", "val"))
    ]
    assert not any("several ways" in str(each) for each in check_dicom_headers(records))
