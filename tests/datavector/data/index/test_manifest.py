import os
from functools import partial
from pathlib import Path
from unicodedata import normalize

import pytest

from datavector.data import ImageDataset, ImageRecord, ManifestOptions
from datavector.data.index.manifest import write_manifest
from datavector.data.records import require_known_labels
from datavector.errors import DataError, UnreadableData, UsageError
from datavector.labels import Classes
from tests.datavector.data.index.manifests import create_manifest, read_records


def labels_by_path(path: Path, options: ManifestOptions = ManifestOptions()) -> dict[str, str]:  # noqa: B008
    """Return each image's label by its path relative to the manifest."""
    return {record.path.relative_to(path.parent).as_posix(): record.label for record in read_records(path, options)}


def test_paths_are_relative_to_manifest_and_extra_columns_are_allowed(tmp_path: Path) -> None:
    path = create_manifest(
        tmp_path,
        'age,file,label,split,group\n61,"b, left.png",nevus,validation,p7\n,a.png,melanoma,,\n',
        "a.png",
        "b, left.png",
    )
    assert read_records(path) == [
        ImageRecord(tmp_path / "a.png", ("melanoma",)),
        ImageRecord(tmp_path / "b, left.png", ("nevus",), "val", "p7"),
    ]


def test_absolute_and_parent_paths_are_accepted(tmp_path: Path) -> None:
    (tmp_path / "lists").mkdir()
    (tmp_path / "a.png").touch()
    path = create_manifest(tmp_path / "lists", f"file,label\n{tmp_path / 'a.png'},x\n../a.png,x\n")
    assert [record.path for record in read_records(path)] == sorted([tmp_path / "a.png", tmp_path / "lists/../a.png"])


@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig", "utf-16", "cp1252"])
@pytest.mark.parametrize("separator", [",", ";", "\t"])
def test_common_csv_encodings_and_separators_are_read(tmp_path: Path, encoding: str, separator: str) -> None:
    text = "File,Label,Patient ID\r\nMüller.png,x,Müller\r\nb.png,y,Ångström\r\n".replace(",", separator)
    options = ManifestOptions(encoding=encoding.removesuffix("-sig"))
    records = read_records(create_manifest(tmp_path, text, "Müller.png", "b.png", encoding=encoding), options)
    assert [(record.path.name, record.group) for record in records] == [("Müller.png", "Müller"), ("b.png", "Ångström")]


@pytest.mark.parametrize("newline", ["\n", "\r\n", "\r"])
@pytest.mark.parametrize(
    ("saved", "named", "line"),
    [
        ("cp1252", "utf-8", 3),
        ("utf-16", "utf-8", 1),
        ("utf-16-le", "utf-8", 1),
        ("utf-16-be", "utf-8", 1),
        ("utf-16", "cp1252", 1),
    ],
)
def test_error_for_another_encoding_names_the_line_and_both_remedies(tmp_path, saved, named, line, newline):
    text = newline.join(["file,label,patient", "a.png,x,Meier", "b.png,y,Müller"])
    path = create_manifest(tmp_path, text, "a.png", "b.png", encoding=saved)
    options = ManifestOptions(classes=Classes(("x", "y")), encoding=named)
    with pytest.raises(UnreadableData, match=rf"manifest.csv: line {line} is not .*CSV UTF-8 or .xlsx.*data.encoding"):
        ImageDataset.read(path, options)


def test_manifest_that_the_check_has_written_is_read_whatever_encoding_is_set(tmp_path: Path) -> None:
    path = create_manifest(tmp_path, "patient,file,label\nMüller,a.png,x", "a.png", encoding="utf-8-sig")
    assert [record.group for record in read_records(path, ManifestOptions(encoding="cp1252"))] == ["Müller"]


@pytest.mark.parametrize("encoding", ["ansi-german", "hex", ""])
def test_unknown_encoding_is_named(tmp_path: Path, encoding: str) -> None:
    with pytest.raises(UnreadableData, match=f"'{encoding}' is no known encoding.*data.encoding"):
        read_records(create_manifest(tmp_path, "file,label\na.png,x", "a.png"), ManifestOptions(encoding=encoding))


def test_one_hot_columns_require_exactly_one_class_per_row(tmp_path: Path) -> None:
    text = "image,MEL,NV,age\nISIC_1,1.0,0.0,61\nISIC_2,0.0,1.0,50\n"
    path = create_manifest(tmp_path, text, "ISIC_1.jpg", "ISIC_2.jpg")
    labels = {"MEL": "melanoma", "nv": "nevus"}
    assert labels_by_path(path, ManifestOptions(labels=labels)) == {"ISIC_1.jpg": "melanoma", "ISIC_2.jpg": "nevus"}
    path.write_text("image,MEL,NV\nISIC_1,1,1\nISIC_2,0,0\n")
    with pytest.raises(UnreadableData, match="rows 2, 3: not exactly one class is marked"):
        read_records(path)


@pytest.mark.parametrize(
    ("text", "labels"),
    [
        ("image,MEL,NV\na,1,\nb,,1\n", "mn"),
        ("image;MEL;NV\na;TRUE;FALSE\nb;FALSE;TRUE\n", "mn"),
        ("image;MEL;NV\na;0,0;1,0\nb;1,0;0,0\n", "nm"),
        ("image,MEL,NV,biopsied\na,1,0,1\nb,0,1,1\n", "mn"),
        ("image,MEL,NV,labels\na,1,0,['NV']\nb,1,0,\"['MEL']\"\n", "nm"),
    ],
)
def test_alternative_one_hot_and_label_list_notations_are_read(tmp_path: Path, text: str, labels: str) -> None:
    options = ManifestOptions(labels={"MEL": "m", "NV": "n"}, classes=Classes(("m", "n")))
    assert "".join(labels_by_path(create_manifest(tmp_path, text, "a.png", "b.png"), options).values()) == labels


def test_invalid_one_hot_cell_error_quotes_numbers_but_not_text(tmp_path: Path) -> None:
    path = create_manifest(tmp_path, "image,MEL,NV\na,-1.0,0\nb,1,Jane Doe\n", "a.png", "b.png")
    with pytest.raises(UnreadableData, match=r"row 2: .*'MEL' has -1.0, which.*row 3: .*'NV' has a word") as error:
        read_records(path, ManifestOptions(classes=Classes(("MEL", "NV"))))
    assert "Jane" not in str(error.value)


def test_wildcard_label_mapping_drops_labels_outside_classes(tmp_path: Path) -> None:
    path = create_manifest(tmp_path, "file,label\na,X\nb,x|y\nc,z\nd,w\n", "a.png", "b.png", "c.png", "d.png")
    assert labels_by_path(path, ManifestOptions(labels={"*": "", "z": "y"}, classes=Classes(("x", "y")))) == {
        "a.png": "x",
        "c.png": "y",
    }
    with pytest.raises(DataError, match=r"1 join several findings with \|.*'\*' = '' under \[data.labels\]"):
        require_known_labels(read_records(path), ("X", "z", "w"))


def test_patient_ids_are_unicode_normalised(tmp_path: Path) -> None:
    names = ("Müller 1", normalize("NFD", "Müller 1"), "Müller \uff11", "Muller 1")
    lines = "".join(f"{number}.png,nevus,{name}\n" for number, name in enumerate(names))
    file_names = [f"{number}.png" for number in range(len(names))]
    records = read_records(create_manifest(tmp_path, f"file,label,patient\n{lines}", *file_names))
    assert [record.group for record in records] == ["Müller 1"] * 3 + ["Muller 1"]


def test_paths_match_ignoring_case_and_unicode_form_if_unambiguous(tmp_path: Path) -> None:
    names = "Füße/Müller.PNG", "Füße/a.png", "Füße/A.png", "Füße/b.png"
    path = create_manifest(
        tmp_path, "file,label\nfüße/müller.png,x\nFÜSSE/a.png,y\n", *map(partial(normalize, "NFD"), names)
    )
    if (tmp_path / path.name.upper()).exists():
        pytest.skip("this file system ignores case by itself")
    assert [normalize("NFC", name) for name in labels_by_path(path)] == ["Füße/Müller.PNG", "Füße/a.png"]
    path.write_text("file,label\nfüße/B.png,x\nfüße/Ä.png,y\n", encoding="utf-8")
    with pytest.raises(UnreadableData, match="row 3: the file does not exist"):
        read_records(path)


@pytest.mark.parametrize("preamble", ["", "sep=;\r\n", "Studies, 2024, and others\n\n;;\n"])
def test_preamble_above_header_is_skipped(tmp_path: Path, preamble: str) -> None:
    assert labels_by_path(create_manifest(tmp_path, f"{preamble}file;label\r\r\na.png;x\r", "a.png")) == {"a.png": "x"}


def test_manifest_above_size_or_row_limit_is_rejected(tmp_path: Path) -> None:
    path = create_manifest(tmp_path, "file,label\n")
    os.truncate(path, 300_000_000)
    with pytest.raises(UnreadableData, match="has 300 MB, and a manifest may have 128"):
        read_records(path)
    path.write_bytes(b"file,label\n" + b"a,b\n" * 1_000_000)
    with pytest.raises(UnreadableData, match="more than 1,000,000 rows"):
        read_records(path)


def test_bare_image_ids_are_resolved_in_subfolders_if_unique(tmp_path: Path) -> None:
    path = create_manifest(tmp_path, "image_id,label\na,x\nb,y\n", "part 1/a.jpg", "part 2/b.png", "part 2/b.txt")
    assert labels_by_path(path) == {"part 1/a.jpg": "x", "part 2/b.png": "y"}
    (tmp_path / "part 1/b.jpg").touch()
    with pytest.raises(UnreadableData, match="row 3: several files have that name"):
        read_records(path)


def test_missing_file_is_not_searched_in_subfolders_when_other_paths_resolve(tmp_path: Path) -> None:
    path = create_manifest(tmp_path, "file,label\na.png,x\nb.png,y\n", "a.png", "of another patient/b.png")
    with pytest.raises(UnreadableData, match="row 3: the file does not exist"):
        read_records(path)


@pytest.mark.parametrize("prefix", ["D:\\Export\\2026\\", "\\\\nas\\images\\", "/mnt/export/"])
def test_absolute_paths_from_another_machine_are_rebased_on_root(tmp_path: Path, prefix: str) -> None:
    names = [f"{label}{'/' if prefix[0] == '/' else chr(92)}1.png" for label in "xy"]
    path = create_manifest(
        tmp_path / "table", "file,label\n" + "".join(f"{prefix}{name},{name[0]}\n" for name in names)
    )
    for label in "xy":
        (tmp_path / "images" / label).mkdir(parents=True)
        (tmp_path / "images" / label / "1.png").touch()
    with pytest.raises(UnreadableData, match=r"rows 2, 3: the file does not exist; check that its drive is mounted"):
        read_records(path)
    records = read_records(path, ManifestOptions(root=tmp_path / "images"))
    assert records == [ImageRecord(tmp_path / "images" / label / "1.png", (label,)) for label in "xy"]
    with pytest.raises(UnreadableData, match="rows 2, 3: the file does not exist"):  # y/1.png is another image
        read_records(path, ManifestOptions(root=tmp_path / "images" / "x"))


def test_only_row_with_different_path_prefix_is_reported_missing(tmp_path: Path) -> None:
    names = ["D:\\Export\\a.png", "d:\\export\\b.png", "D:\\Export\\c.png", "C:\\Temp\\a.png"]
    path = create_manifest(
        tmp_path, "file,label\n" + "".join(f"{name},x\n" for name in names), "a.png", "b.png", "c.png"
    )
    with pytest.raises(UnreadableData, match=r"manifest\.csv, row 5: the file does not exist"):
        read_records(path, ManifestOptions(root=tmp_path))


def test_duplicate_label_columns_are_accepted_only_if_equal(tmp_path: Path) -> None:
    assert labels_by_path(create_manifest(tmp_path, "file,label,label\na.png,x,x\n", "a.png")) == {"a.png": "x"}
    with pytest.raises(DataError, match=r"several columns called 'label', with different values; give the correct one"):
        read_records(create_manifest(tmp_path, "file,label,label\na.png,x,y\n", "a.png"))
    assert labels_by_path(create_manifest(tmp_path, "file,label,note,note\na.png,x,1,2\n", "a.png")) == {"a.png": "x"}


def test_unnamed_columns_are_ignored(tmp_path: Path) -> None:
    path = create_manifest(tmp_path, ",file,label,\n0,a.png,x,1\n1,b.png,y\n", "a.png", "b.png")
    assert read_records(path) == [ImageRecord(tmp_path / "a.png", ("x",)), ImageRecord(tmp_path / "b.png", ("y",))]


def test_column_mapping_is_applied_and_validated(tmp_path: Path) -> None:
    path = create_manifest(tmp_path, "Datei;Diagnose;Fall\na.png;x;7\n", "a.png")
    columns = {"file": "Datei", "label": "diagnose", "patient": "Fall"}
    assert read_records(path, ManifestOptions(columns=columns)) == [ImageRecord(tmp_path / "a.png", ("x",), "", "7")]
    with pytest.raises(UnreadableData, match="column 'Patient' is missing, found are Datei, Diagnose, Fall"):
        read_records(path, ManifestOptions(columns=columns | {"patient": "Patient"}))
    with pytest.raises(UsageError, match=r"data\.columns has no 'age'; map one of file, label, split, patient, frame"):
        read_records(path, ManifestOptions(columns={"age": "Fall"}))


def test_frame_column_gives_one_record_per_frame(tmp_path: Path) -> None:
    path = create_manifest(tmp_path, "file,label,frame\nct.tif,x,3.0\nct.tif,y,12\na.tif,y,\n", "ct.tif", "a.tif")
    assert [(record.path.name, record.frame) for record in read_records(path)] == [
        ("a.tif", 0),
        ("ct.tif", 3),
        ("ct.tif", 12),
    ]


def test_duplicate_rows_are_read_once(tmp_path: Path) -> None:
    assert labels_by_path(create_manifest(tmp_path, "file,label\na.png,x\nb.png,y\na.png,x\n", "a.png", "b.png")) == {
        "a.png": "x",
        "b.png": "y",
    }


@pytest.mark.parametrize(
    ("text", "message"),
    [
        ("scan,label\na.png,x\n", "row 1: column 'file' is missing, found are scan, label"),
        ("", "found are none"),
        ("file,label,split\na.png,x,train\nb.png,x,evaluation\n", "row 3: the split is unknown"),
        ("file,label\na.png,x\n\nlost.png,x\n", "row 4: the file does not exist"),
        ("file,label\na.png\n", "row 2: there is no label"),
        ("file,label,patient\n,x,P1\n", "row 2: no file is named"),
        ("file,label\na.png,x\na.png,y\n", "rows 2, 3: they contradict each other for one image"),
        ("file,label\na.doc,x\n", "row 2: the file does not have an image extension"),
        ("file,label\na.nii.gz,x\n", r"row 2: the file is a volume \(NIfTI\)"),
        ("file,label,frame\na.png,x,first\n", "row 2: the frame is not a positive integer"),
        ("file,label\nlost.png,x\na.png,\n" + "lost.png,x\n" * 6, "rows 2, 4, 5, 6, 7 and 2 more: .*; row 3: there"),
        ('file,label\n"a.png,x\n', "cannot be read"),
        ("PK\0", "line 1 is not UTF-8 text"),
    ],
)
def test_invalid_manifest_error_gives_row_numbers_but_no_file_names(tmp_path: Path, text: str, message: str) -> None:
    path = create_manifest(tmp_path, text, "a.png", "b.png", "a.doc", "a.nii.gz")
    with pytest.raises(UnreadableData, match=message) as error:
        read_records(path)
    assert not any(name in str(error.value) for name in ("a.png", "b.png", "lost"))


@pytest.mark.parametrize(
    "line", ["Jane Doe.png,x", "1 Jane_Doe.png x ward", "Jane_Doe/study1/,1", "Jane Doe,x", "1,lesion,Jane Doe"]
)
def test_missing_header_error_does_not_reveal_first_row(tmp_path: Path, line: str) -> None:
    with pytest.raises(UnreadableData, match="row 1: column 'file' is missing") as error:
        read_records(create_manifest(tmp_path, f"{line}\n", "Jane Doe.png"))
    assert "Jane" not in str(error.value)


@pytest.mark.parametrize(
    "number", ["1,23E+05", "2.01900E+12", "1E+05", pytest.param("201900000000000000", id="15 digits are kept")]
)
def test_patient_id_rounded_by_spreadsheet_is_rejected(tmp_path: Path, number: str) -> None:
    path = create_manifest(tmp_path, f"file;label;patient\na.png;x;7\nb.png;y;{number}\nc.png;y;{number}\n", *"abc")
    for name in "abc":
        (tmp_path / f"{name}.png").touch()
    with pytest.raises(UnreadableData, match=r"rows 3, 4: a spreadsheet has shortened the patient or study ID"):
        read_records(path)


def test_long_unrounded_patient_ids_are_kept(tmp_path: Path) -> None:
    path = create_manifest(
        tmp_path, "file,label,patient\na.png,x,2019000000000000120\nb.png,y,2019000000000000000\n", "a.png"
    )
    (tmp_path / "b.png").touch()
    assert [record.group[-3:] for record in read_records(path)] == ["120", "000"]


def test_na_strings_are_blank_as_patient_or_split_but_valid_as_label(tmp_path: Path) -> None:
    text = "file,label,patient,split\na.png,NA,nan,NaN\nb.png,none,#N/A,\nc.png,NA,7,val\n"
    records = read_records(create_manifest(tmp_path, text, "a.png", "b.png", "c.png"))
    assert [(record.label, record.group, record.split) for record in records] == [
        ("NA", "", ""),
        ("none", "", ""),
        ("NA", "7", "val"),
    ]


def test_similar_patient_ids_are_one_patient_and_produce_note(tmp_path: Path) -> None:
    names = ("0012", "12", "12.0", "P-1", "p 1", "1.000", "1000", "1.1", "11", "Ann", "Anne")
    path = create_manifest(tmp_path, "file;label;patient\n")
    notes = list[str]()
    for position, name in enumerate(names):
        (tmp_path / f"{position}.png").touch()
        with path.open("a") as file:
            file.write(f"{position}.png;x;{name}\n")
    records = read_records(path, add_note=notes.append)
    assert {record.group for record in records} == {*names} - {"12.0"}
    assert {record.patient for record in records} == {"0012", "P-1", "1.000", "1.1", "11", "Ann", "Anne"}
    assert [note[:11] for note in notes] == ["3 patients "]


def test_total_row_error_suggests_removing_the_row(tmp_path: Path) -> None:
    path = create_manifest(tmp_path, "file,label\na.png,x\nb.png,y\nSumme,2\n", "a.png", "b.png")
    with pytest.raises(UnreadableData, match=r"row 4: the file does not exist, although .*; remove the row") as error:
        read_records(path)
    assert "data.root" not in str(error.value)


def test_missing_file_error_suggests_leading_zeros_only_for_short_names(tmp_path: Path) -> None:
    path = create_manifest(tmp_path, "file,label\n1,x\n2,y\n", "0001.jpg", "0002.jpg")
    with pytest.raises(UnreadableData, match=r"rows 2, 3: .* leading zeros does: is '000[12]\.jpg' meant\?"):
        read_records(path)
    path = create_manifest(
        tmp_path / "long", "file,label\n123456789,x\n", "0123456789.jpg"
    )  # it may be a patient's number
    with pytest.raises(UnreadableData, match="the file does not exist") as error:
        read_records(path)
    assert "0123456789" not in str(error.value)


def test_header_only_manifest_is_rejected(tmp_path: Path) -> None:
    with pytest.raises(DataError, match="lists no image"):
        read_records(create_manifest(tmp_path, "file,label\n"))


def test_write_manifest_round_trips_quotes_and_commas(tmp_path: Path) -> None:
    records = [ImageRecord(tmp_path / name, ('a "b", c',), group="p,1") for name in ('one "x".png', "two, y.png")]
    records.append(ImageRecord(tmp_path / "two, y.png", ("z",), frame=2))
    for record in records:
        record.path.touch()
    write_manifest(tmp_path / "other" / "manifest.csv", records, folder=tmp_path / "other")
    assert read_records(tmp_path / "other" / "manifest.csv") == records


def test_written_manifest_can_be_moved_with_its_images(tmp_path: Path) -> None:
    images = [tmp_path / "here" / "images" / "a.png", tmp_path / "b.png"]
    images[0].parent.mkdir(parents=True)
    for image in images:
        image.touch()
    write_manifest(
        tmp_path / "here/list/manifest.csv", [ImageRecord(image, ("x",)) for image in images], folder=tmp_path / "here"
    )
    (tmp_path / "here").rename(tmp_path / "there")
    paths = {record.path.resolve() for record in read_records(tmp_path / "there/list/manifest.csv")}
    assert paths == {tmp_path / "there/images/a.png", tmp_path / "b.png"}


def test_unknown_column_names_are_listed_unless_the_row_looks_like_data(tmp_path: Path, monkeypatch) -> None:
    monkeypatch.setattr("datavector.utils.names._labels_are_redacted", False)
    with pytest.raises(UnreadableData, match=r"found are Image file, Diagnosis; .* --set data.columns.file="):
        read_records(create_manifest(tmp_path, "Image file,Diagnosis\na.png,x\n"))
    with pytest.raises(UnreadableData, match="column 'file' is missing;"):
        read_records(create_manifest(tmp_path, "Jane Doe,x\nJohn Doe,x\n"))


@pytest.mark.parametrize(("keys", "warns"), [(("true", "false"), True), (("yes", "no", "maybe"), False)])
def test_keys_of_the_mapping_that_match_nothing_are_named_beside_unknown_labels(tmp_path: Path, keys, warns) -> None:
    path = create_manifest(tmp_path, "file,label\na.png,yes\nb.png,no\n", "a.png", "b.png")
    notes = list[str]()
    read_records(path, ManifestOptions(labels=dict.fromkeys(keys, "x"), classes=Classes(("x", "y"))), notes.append)
    assert ["data.labels: 'false', 'true'." in note for note in notes] == [True] * warns
