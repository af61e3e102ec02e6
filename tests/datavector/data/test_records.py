import os
from collections import Counter
from dataclasses import replace
from pathlib import Path

import pytest
from hypothesis import given
from hypothesis import strategies as st

from datavector.data import ImageRecord, ManifestOptions
from datavector.data.records import assign_splits, require_known_labels, sufficient_test_fraction
from datavector.errors import DataError, UnreadableData, UsageError
from datavector.labels import Classes
from datavector.utils import names
from tests.datavector.data.index.manifests import read_records

LABELS = st.sampled_from("abc")


def make_records(labels: list[str], *, groups: list[str] | None = None, root: str = "/data") -> list[ImageRecord]:
    groups = groups or [""] * len(labels)
    return [
        ImageRecord(Path(root, label, f"{number}.png"), (label,), "", group)
        for number, (label, group) in enumerate(zip(labels, groups, strict=True))
    ]


def count_labels(records: list[ImageRecord], split: str) -> Counter[str]:
    return Counter(record.label for record in records if record.split == split)


def test_missing_source_is_named_in_error(tmp_path: Path) -> None:
    with pytest.raises(UnreadableData, match="absent does not exist"):
        read_records(tmp_path / "absent")


def test_source_that_is_neither_folder_nor_manifest_is_rejected(tmp_path: Path) -> None:
    (tmp_path / "images.zip").touch()
    with pytest.raises(UnreadableData, match="neither a folder nor a manifest"):
        read_records(tmp_path / "images.zip")


def test_validation_split_is_stratified_by_class() -> None:
    split = assign_splits(make_records(["a"] * 40 + ["b"] * 10), validation=0.2, seed=0)
    assert count_labels(split, "val") == {"a": 8, "b": 2}
    assert count_labels(split, "train") == {"a": 32, "b": 8}


def test_existing_validation_split_is_kept() -> None:
    records = [
        *make_records(["a", "b"] * 10),
        ImageRecord(Path("/data/v.png"), ("a",), "val"),
        ImageRecord(Path("/t.png"), ("b",), "test"),
    ]
    split = assign_splits(records, validation=0.5, seed=0)
    assert count_labels(split, "val") == {"a": 1}
    assert count_labels(split, "test") == {"b": 1}
    assert count_labels(split, "train") == {"a": 10, "b": 10}


def test_images_assigned_to_test_split_stay_there() -> None:
    records = [ImageRecord(Path(f"/data/{n}.png"), ("ab"[n % 2],), "test" if n < 20 else "train") for n in range(40)]
    split = assign_splits(records, validation=0.5, seed=0)
    assert [record for record in split if record.split == "test"] == sorted(records[:20])


def test_different_seeds_give_different_splits() -> None:
    records = make_records(["a"] * 50)
    assert assign_splits(records, validation=0.2, seed=0) != assign_splits(records, validation=0.2, seed=1)


def test_split_is_independent_of_root_folder_and_record_order() -> None:
    def validation_paths(root: str, step: int) -> list[str]:
        records = make_records(["a", "b", "c"] * 20, root=root)[::step]
        split = assign_splits(records, validation=0.25, seed=3)
        return [record.path.relative_to(root).as_posix() for record in split if record.split == "val"]

    assert validation_paths("/data", 1) == validation_paths("/mnt/other/place", -1) != []


def test_split_for_fixed_seed_matches_golden_values() -> None:
    records = make_records(["a", "b"] * 6)
    records += [
        ImageRecord(Path(f"/data/c/Größe {number}.png"), ("c",), "", f"patient {number % 3}") for number in range(9)
    ]
    split = assign_splits(records, validation=0.25, seed=0)
    validation_paths = [record.path.relative_to("/data").as_posix() for record in split if record.split == "val"]
    assert validation_paths[:4] == ["a/10.png", "a/8.png", "b/5.png", "b/7.png"]
    assert validation_paths[4:] == ["c/Größe 2.png", "c/Größe 5.png", "c/Größe 8.png"]


def test_split_handles_non_utf8_file_names() -> None:
    records = [
        ImageRecord(Path(os.fsdecode(b"/data/M\xfcller-%d.png" % number)), ("ab"[number % 2],)) for number in range(20)
    ]
    assert count_labels(assign_splits(records, validation=0.2, seed=0), "val") == {"a": 2, "b": 2}


def test_split_accepts_mix_of_relative_and_absolute_paths() -> None:
    records = [ImageRecord(Path("scan.png"), ("a",)), ImageRecord(Path("/data/scan.png"), ("a",))]
    assert len(assign_splits(records, validation=0.5, seed=0)) == 2


def test_validation_split_has_one_image_when_fractions_round_to_zero() -> None:
    split = assign_splits(make_records(["a", "a", "b", "b"]), validation=0.1, seed=0)
    assert count_labels(split, "val").total() == 1


@pytest.mark.parametrize("validation", [-0.1, 1.0])
def test_validation_fraction_out_of_range_is_rejected(validation: float) -> None:
    with pytest.raises(UsageError, match="validation fraction"):
        assign_splits(make_records(["a"]), validation=validation, seed=0)


@given(
    st.lists(st.tuples(LABELS, st.sampled_from(["", "p1", "p2", "p3", "p4"])), max_size=40),
    st.floats(0, 0.99),
    st.integers(0, 9),
)
def test_split_keeps_all_images_whole_patients_and_a_training_image_per_class(
    images: list[tuple[str, str]], validation: float, seed: int
) -> None:
    records = make_records([label for label, _ in images], groups=[group for _, group in images])
    split = assign_splits(records, validation=validation, seed=seed)
    assert sorted(record.path for record in split) == sorted(record.path for record in records)
    assert {record.split for record in split} <= {"train", "val"}
    assert set(count_labels(split, "train")) == {record.label for record in records}
    for group in {record.group for record in split} - {""}:
        assert len({record.split for record in split if record.group == group}) == 1


def test_explicit_splits_are_kept_and_unassigned_images_follow_their_patient() -> None:
    splits = ["train", "test", "", "val", "", "train", "", ""]
    groups = ["p1", "p1", "p1", "p2", "p2", "p3", "p3", "p4"]
    records = [
        replace(record, split=split)
        for record, split in zip(make_records(["a"] * 8, groups=groups), splits, strict=True)
    ]
    assigned = [record.split for record in assign_splits(records, validation=0.5, seed=0)]
    assert assigned == ["train", "test", "test", "val", "val", "train", "train", "train"]


def write_dicom_header(path: Path, patient: str) -> None:
    """Write a DICOM file that has a PatientID and no pixel data."""
    dicom = pytest.importorskip("pydicom")
    header = dicom.Dataset()
    header.PatientID, header.Rows = patient, 1
    header.SOPClassUID, header.SOPInstanceUID = "1.2.840.10008.5.1.4.1.1.2", dicom.uid.generate_uid()
    header.file_meta = dicom.dataset.FileMetaDataset()
    header.file_meta.TransferSyntaxUID = dicom.uid.ExplicitVRLittleEndian
    path.parent.mkdir(parents=True, exist_ok=True)
    header.save_as(path, enforce_file_format=True)


def test_dicom_files_are_grouped_by_hashed_patient_id_across_folders(tmp_path: Path) -> None:
    for name, patient in {"a/1.dcm": "Doe", "a/IM000002": "Roe", "b/1.2.840.1": "Doe", "b/S7/4.dcm": "Doe"}.items():
        write_dicom_header(tmp_path / name, patient)
    (tmp_path / "b/damaged.dcm").write_bytes(b"no image")
    groups = {record.path.name: record.group for record in read_records(tmp_path)}
    assert groups["1.dcm"] == groups["1.2.840.1"] == groups["4.dcm"] != groups["IM000002"]
    assert "" not in (groups["1.dcm"], groups["IM000002"])
    assert not {"Doe", "Roe"} & set(groups.values())
    assert groups["damaged.dcm"] == ""


def test_folders_identify_patients_when_dicom_ids_are_anonymised(tmp_path: Path) -> None:
    for name in ("a/P7/1.dcm", "a/P8/2.dcm", "b/P7/3.dcm"):
        write_dicom_header(tmp_path / name, "anonymous")
    assert [record.group for record in read_records(tmp_path)] == ["P7", "P8", "P7"]
    write_dicom_header(tmp_path / "b/P7/4.dcm", "another name for the same patient")
    assert [record.group for record in read_records(tmp_path)] == ["P7", "P8", "P7", "P7"]


def test_blank_patient_cells_are_filled_from_dicom_headers(tmp_path: Path) -> None:
    for name in ("a1", "a2", "b1", "b2", "c1"):
        write_dicom_header(tmp_path / f"{name}.dcm", name[0])
    manifest = tmp_path / "table.csv"
    manifest.write_text("file,label,patient\na1,x,7\na2,x,\nb1,x,8\nb2,x,\nc1,x,\n")
    *groups, unlisted_group = [record.group for record in read_records(manifest)]
    assert groups == ["7", "7", "8", "8"]
    assert unlisted_group not in ("", "7", "8")
    for name in ("a1", "a2", "b1", "b2", "c1"):
        write_dicom_header(tmp_path / f"{name}.dcm", "anonymous")
    assert [record.group for record in read_records(manifest)] == ["7", "", "8", "", ""]


def write_class_folders(folder: Path, *labels: str) -> Path:
    for label in labels:
        (folder / label).mkdir()
        (folder / label / "1.png").touch()
    return folder


def test_label_map_renames_labels_and_drops_those_mapped_to_empty(tmp_path: Path) -> None:
    folder = write_class_folders(tmp_path, "MEL", "no melanoma", "_unsorted", "nevus")
    options = ManifestOptions(labels={"mel": "melanoma", "no melanoma": "nevus", "_unsorted": ""})
    assert [record.label for record in read_records(folder, options)] == ["melanoma", "nevus", "nevus"]
    with pytest.raises(DataError, match=r"data\.labels leaves out every image"):
        read_records(folder, ManifestOptions(labels=dict.fromkeys(("MEL", "no melanoma", "_unsorted", "nevus"), "")))


def test_dropping_label_that_no_image_has_logs_warning(tmp_path: Path, caplog: pytest.LogCaptureFixture) -> None:
    read_records(
        write_class_folders(tmp_path, "melanoma", "nevus", "_Unsorted"),
        ManifestOptions(labels={"melenoma": "", "_unsorted": ""}),
    )
    assert caplog.messages == ["data.labels leaves out 'melenoma', and no image has that label"]


def test_labels_match_classes_ignoring_case_and_spaces_unless_ambiguous(tmp_path: Path) -> None:
    folder = write_class_folders(tmp_path, "Melanoma", "no  Tumor", "no-tumor", "no-tumor+")
    records = read_records(folder, ManifestOptions(classes=Classes(("melanoma", "no tumor"))))
    assert [record.label for record in records] == ["melanoma", "no tumor", "no tumor", "no-tumor+"]
    records = read_records(folder, ManifestOptions(classes=Classes(("melanoma", "MELANOMA"))))
    assert records[0].label == "Melanoma"


def test_most_frequent_label_spelling_is_used_without_class_list(tmp_path: Path) -> None:
    (tmp_path / "1.png").touch()
    (tmp_path / "table.csv").write_text("file,label,frame\n1.png,Nevus,1\n1.png,nevus,2\n1.png,nevus,3\n")
    assert {record.label for record in read_records(tmp_path / "table.csv")} == {"nevus"}


def test_unknown_label_error_names_it_without_guessing_a_class() -> None:
    with pytest.raises(DataError) as error:
        require_known_labels(make_records(["normal", "no pneumonia", "no pneumonia"]), ["normal", "pneumonia"])
    assert "no class 'no pneumonia' (2 images); its classes are normal, pneumonia" in error.value.message
    assert "'no pneumonia' = 'CLASS'" in error.value.remedy
    assert "'pneumonia'" not in error.value.remedy


def test_many_unknown_labels_are_counted_but_not_named() -> None:
    with pytest.raises(DataError, match=r"for 30 labels \(30 images\)") as error:
        require_known_labels(make_records([f"Doe {number}" for number in range(30)]), ["nevus", "melanoma"])
    assert "Doe" not in str(error.value)


# --- Held-out test split


def held_out_records(records: list[ImageRecord], **options: float) -> set[ImageRecord]:
    split = assign_splits(records, **{"validation": 0.2, "seed": 0, "test": 0.2, **options})  # type: ignore[arg-type]
    return {record for record in split if record.split == "test"}


def make_patient_records(label: str, count: int, folder: str = "here") -> list[ImageRecord]:
    """Return two records for each of `count` patients."""
    return [
        ImageRecord(Path(f"/{folder}/{label}/{number}-{view}.png"), (label,), "", f"{label} {number}")
        for number in range(count)
        for view in "ab"
    ]


def test_fifth_of_patients_per_class_is_held_out_regardless_of_seed_and_folder():
    records = [*make_patient_records("a", 100), *make_patient_records("b", 30)]
    test_records = held_out_records(records)
    test_patients = {record.group for record in test_records}
    assert len({name for name in test_patients if name[0] == "a"}) == 20
    assert len({name for name in test_patients if name[0] == "b"}) == 6
    assert len(test_records) == 2 * len(test_patients), "all images of a patient are in the same split"
    assert held_out_records(records, seed=7) == test_records
    assert {
        record.group
        for record in held_out_records(
            [*make_patient_records("a", 100, "there"), *make_patient_records("b", 30, "there")]
        )
    } == test_patients


def test_held_out_patients_mostly_stay_held_out_as_dataset_grows():
    before, after = (
        {record.group for record in held_out_records(make_patient_records("a", count))} for count in (100, 110)
    )
    assert len(before - after) <= 2


def test_no_test_split_is_added_if_class_is_small_split_exists_or_fraction_is_zero():
    assert held_out_records(make_patient_records("a", 22)) == set()
    records = make_patient_records("a", 100)
    with_test_split = [replace(records[0], split="test"), *records[1:]]
    assert {record.group for record in held_out_records(with_test_split)} == {"a 0"}
    assert held_out_records(records, test=0) == set()


def test_unknown_label_error_redacts_possible_patient_names(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(names, "_labels_are_redacted", True)
    folders = "naevus", "MEL", "melanoma in situ", "Mueller^Hans 1956", "Schmidt^Eva 1949"
    with pytest.raises(DataError) as error:
        require_known_labels(
            [ImageRecord(Path("1.png"), (label,)) for label in folders], Classes(("melanoma", "nevus"))
        )
    assert "the model has no class 'MEL', 'melanoma in situ', 'naevus', 2 other labels (5 images)" in str(error.value)
    with pytest.raises(DataError, match="has no class for 1 label") as error:
        require_known_labels([ImageRecord(Path("1.png"), ("Mueller^Hans 1956",))], Classes(("melanoma", "nevus")))
    assert "Hans" not in str(error.value)


def count_patients(records: list[ImageRecord], split: str) -> Counter[str]:
    return Counter(group[0] for group in {record.group for record in records if record.split == split})


@pytest.mark.parametrize(
    ("class_sizes", "expected"),
    [
        ({"a": 100, "b": 50}, {"a": 20, "b": 10}),
        ({"a": 3000, "b": 1000}, {"a": 300, "b": 100}),
        ({"a": 3800, "b": 200}, {"a": 570, "b": 30}),
        ({"a": 3990, "b": 10}, {"a": 399}),
    ],
    ids=["small hospital", "400 in total", "30 of the rarest class", "class too small to test"],
)
def test_train_on_validation_holds_out_only_a_capped_stratified_test_split(class_sizes, expected):
    records = [record for label, size in class_sizes.items() for record in make_patient_records(label, size)]
    fraction = sufficient_test_fraction(records, 0.2)
    split = assign_splits(records, validation=0.15, seed=0, test=fraction, train_on_validation=True)
    assert count_patients(split, "test") == expected
    assert count_patients(split, "train") == Counter(class_sizes) - Counter(expected)
    assert {record for record in split if record.split == "test"} <= held_out_records(records)


@pytest.mark.parametrize(("size", "test"), [(100, 0), (20, 0.2)], ids=["no test split wanted", "too small for one"])
def test_train_on_validation_keeps_validation_split_without_test_split(size, test):
    records = [*make_patient_records("a", size), *make_patient_records("b", size)]
    split = assign_splits(records, validation=0.15, seed=0, test=test, train_on_validation=True)
    assert split == assign_splits(records, validation=0.15, seed=0, test=test)
    assert count_patients(split, "val")
