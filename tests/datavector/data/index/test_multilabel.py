"""Multi-label manifests, including the column layouts of public datasets. The image files are empty."""

from dataclasses import replace
from pathlib import Path

import pytest

from datavector.data import ManifestOptions
from datavector.data.records import assign_splits, collect_classes, count_classes, require_known_labels
from datavector.errors import DataError, UnreadableData, UsageError
from datavector.labels import Classes, multilabel_classes
from datavector.utils import names
from tests.datavector.data.index.manifests import create_manifest, read_records

FINDINGS = ("effusion", "nodule")
OPTIONS = ManifestOptions(classes=multilabel_classes(FINDINGS))
ANY_FINDINGS = ManifestOptions(classes=Classes(is_multilabel=True))

CHEXPERT = (
    "Path,Sex,Age,Frontal/Lateral,AP/PA,No Finding,Cardiomegaly,Pleural Effusion,Nodule,Support Devices\n"
    "CheXpert-v1.0-small/train/patient00001/study1/view1_frontal.jpg,Female,68,Frontal,AP,1.0,,,,1.0\n"
    "CheXpert-v1.0-small/train/patient00002/study2/view1_frontal.jpg,Female,87,Frontal,AP,,,1.0,-1.0,\n"
    "CheXpert-v1.0-small/train/patient00002/study2/view2_lateral.jpg,Female,87,Lateral,,,,1.0,-1.0,\n"
    "CheXpert-v1.0-small/train/patient00003/study1/view1_frontal.jpg,Male,41,Frontal,PA,,1.0,0.0,1.0,\n"
    "CheXpert-v1.0-small/train/patient00004/study1/view1_frontal.jpg,Male,20,Frontal,PA,,1.0,0.0,,\n"
)


def create_dataset(folder: Path, text: str, *names: str) -> Path:
    """Write a manifest and an empty image for each name; by default, for the first cell of each row."""
    return create_manifest(folder, text, *(names or [line.split(",")[0] for line in text.splitlines()[1:]]))


def labels_by_stem(path: Path, options: ManifestOptions = OPTIONS) -> dict[str, str]:
    return {record.path.stem: record.label for record in read_records(path, options)}


def test_chexpert_layout_gives_findings_from_columns_and_patients_from_paths(tmp_path: Path) -> None:
    path = create_dataset(tmp_path, CHEXPERT)
    notes = list[str]()
    options = replace(
        OPTIONS,
        labels={"Pleural Effusion": "effusion"},
        select={"Frontal/Lateral": "frontal"},
        uncertain="unknown",
        blank="unknown",
    )
    records = read_records(path, options, notes.append)
    assert [(record.group, record.label) for record in records] == [
        ("patient00001", "no effusion|no nodule"),
        ("patient00002", "effusion"),
        ("patient00003", "no effusion|nodule"),
        ("patient00004", "no effusion"),
    ]
    assert notes == [
        "1 row left out, whose 'Frontal/Lateral' is not 'frontal'.",
        "1 image has an uncertain finding (-1), which counts as unknown (data.uncertain).",
        "1 image has a blank finding, which counts as unknown (data.blank).",
        "The model lacks Cardiomegaly, Support Devices: ignored.",
    ]
    records = read_records(path, replace(options, uncertain="yes", blank="no"))
    assert [record.label for record in records[1:]] == [
        "effusion|nodule",
        "no effusion|nodule",
        "no effusion|no nodule",
    ]


def test_uncertain_and_blank_cells_require_explicit_settings(tmp_path: Path) -> None:
    path = create_dataset(tmp_path, CHEXPERT)
    options = replace(OPTIONS, labels={"pleural effusion": "effusion"})
    with pytest.raises(DataError) as error:
        read_records(path, options)
    assert str(error.value).removeprefix(str(path)) == (
        " has 2 images with uncertain findings (-1) and 1 image with blank findings, and their meaning is not "
        "configured; give --uncertain unknown, yes or no, and --blank unknown or no; in an agent's settings "
        "data.uncertain and data.blank"
    )
    with pytest.raises(
        DataError, match=r"1 image with blank findings, and their meaning .*; give --blank unknown or no;"
    ):
        read_records(path, replace(options, uncertain="no"))


def test_nih_layout_lists_only_present_findings(tmp_path: Path) -> None:
    text = (
        "Image Index,Finding Labels,Follow-up #,Patient ID,Patient Age,Patient Gender,View Position\n"
        "00000001_000.png,Effusion|Hernia,000,1,58,M,PA\n"
        "00000001_001.png,No Finding,001,1,58,M,PA\n"
        "00000002_000.png,Nodule|Effusion,000,2,81,M,PA\n"
    )
    path = create_dataset(tmp_path, text)
    notes = list[str]()
    assert [(record.group, record.label) for record in read_records(path, OPTIONS, notes.append)] == [
        ("1", "effusion|no nodule"),
        ("1", "no effusion|no nodule"),
        ("2", "effusion|nodule"),
    ]
    assert notes == ["The model lacks Hernia: this counts as none of the model's findings."]
    assert collect_classes(read_records(path, ANY_FINDINGS), Classes(is_multilabel=True)).output_names == (
        "Effusion",
        "Hernia",
        "Nodule",
    )


def test_never_listed_finding_is_unknown_unless_declared_annotated(tmp_path: Path) -> None:
    path = create_dataset(tmp_path, "image,labels\na.png,effusion\nb.png,No Finding\n")
    notes = list[str]()
    options = replace(OPTIONS, classes=multilabel_classes(("effusion", "Pleural_Thickening")))
    assert labels_by_stem(path, options) == {"a": "effusion", "b": "no effusion"}
    read_records(path, options, notes.append)
    assert notes == ["The manifest does not annotate Pleural_Thickening: unknown for all its images."]
    annotated = replace(options, annotated_findings=("effusion", "pleural thickening"))
    assert labels_by_stem(path, annotated)["a"] == "effusion|no Pleural_Thickening"
    assert labels_by_stem(path, replace(annotated, annotated_findings=("pleural thickening",))) == {
        "a": "effusion|no Pleural_Thickening",
        "b": "no effusion|no Pleural_Thickening",
    }


def test_vindr_box_layout_marks_reader_disagreement_as_unknown(tmp_path: Path) -> None:
    text = (
        "image_id,class_name,class_id,rad_id,x_min,y_min,x_max,y_max\n"
        "a,Pleural effusion,10,R9,1,2,3,4\na,Nodule,8,R9,1,2,3,4\na,Nodule,8,R9,5,6,7,8\n"
        "a,Nodule,8,R10,1,2,3,4\n"
        "b,No finding,14,R9,,,,\nb,No finding,14,R10,,,,\n"
    )
    path = create_dataset(tmp_path, text, "a.dicom", "b.dicom")
    notes = list[str]()
    options = replace(OPTIONS, labels={"Pleural effusion": "effusion"})
    labels = {record.path.stem: record.label for record in read_records(path, options, notes.append)}
    assert labels == {"a": "nodule", "b": "no effusion|no nodule"}
    assert notes == ["Readers disagree about 1 image: the disputed findings count as unknown."]


def test_vindr_image_label_layout_merges_readers_and_rejects_self_contradiction(tmp_path: Path) -> None:
    text = "image_id,rad_id,Effusion,Nodule,No finding\na,R1,1,0,0\na,R2,1,1,0\nb,R1,0,0,1\n"
    path = create_dataset(tmp_path, text, "a.png", "b.png")
    assert labels_by_stem(path) == {"a": "effusion", "b": "no effusion|no nodule"}
    path.write_text(text.replace("R2", "R1"))
    with pytest.raises(UnreadableData, match="rows 2, 3: they contradict each other for one image"):
        read_records(path, OPTIONS)


def test_padchest_layout_parses_python_list_labels(tmp_path: Path) -> None:
    text = (
        ",ImageID,ImageDir,StudyID,PatientID,Projection,Labels\n"
        "0,1_a.png,0,11,7,PA,\"['pleural effusion', ' nodule']\"\n"
        "1,1_b.png,0,12,7,L,\"['nodule']\"\n"
        "2,1_c.png,3,13,8,PA,['normal']\n"
        "3,1_d.png,3,14,9,PA,['exclude']\n"
        "4,1_e.png,3,15,9,PA,nan\n"
        "5,1_f.png,3,16,9,PA,\"['normal', 'nodule']\"\n"
    )
    path = create_dataset(tmp_path, text, "0/1_a.png", "0/1_b.png", *(f"3/1_{name}.png" for name in "cdef"))
    label_map = {"pleural effusion": "effusion", "normal": "", "exclude": "unknown"}
    options = replace(OPTIONS, labels=label_map, select={"Projection": "PA|AP"}, blank="unknown")
    assert labels_by_stem(path, options) == {
        "1_a": "effusion|nodule",
        "1_c": "no effusion|no nodule",
        "1_f": "no effusion|nodule",
    }


@pytest.mark.parametrize("word", ["nan", "NA", "N/A", "#N/A", "NULL", "None", "-", "?", "['nan']"])
def test_na_strings_count_as_blank_findings_unless_mapped(tmp_path: Path, word: str) -> None:
    path = create_dataset(tmp_path, f"file,labels\na.png,effusion|nodule\nb.png,No Finding\nc.png,{word}\n")
    with pytest.raises(
        DataError, match=r"1 image with blank findings \(also .*\), and their meaning is not configured"
    ):
        read_records(path, OPTIONS)
    assert labels_by_stem(path, replace(OPTIONS, blank="unknown")) == {
        "a": "effusion|nodule",
        "b": "no effusion|no nodule",
    }
    as_no_finding = replace(OPTIONS, labels={word.strip("[']"): "No Finding"})
    assert labels_by_stem(path, as_no_finding)["c"] == "no effusion|no nodule"


def test_findings_in_one_cell_are_split_on_plus_comma_and_newline(tmp_path: Path) -> None:
    lines = (
        'e.png,effusion + nodule\na.png,"effusion, Nodule"\nb.png,"Effusion\nnodule"\nc.png,No Finding\nd.png,nodule\n'
    )
    path = create_dataset(tmp_path, f"file,labels\n{lines}", *(f"{name}.png" for name in "abcde"))
    assert labels_by_stem(path) == {
        "a": "effusion|nodule",
        "b": "effusion|nodule",
        "c": "no effusion|no nodule",
        "d": "no effusion|nodule",
        "e": "effusion|nodule",
    }


def test_label_that_contains_finding_name_leaves_finding_unknown(tmp_path: Path) -> None:
    names = ("Nodule/Mass", "small effusion", "effusion?", "Effusion, Hernia", "Hernia")
    lines = "".join(f'{position}.png,"{name}"\n' for position, name in enumerate(names))
    path = create_dataset(tmp_path, f"file,labels\n{lines}x.png,nodule\ny.png,No Finding\nz.png,effusion|nodule\n")
    notes = list[str]()
    labels = {record.path.stem: record.label for record in read_records(path, OPTIONS, notes.append)}
    assert [labels[str(position)] for position in range(5)] == [
        "no effusion",
        "no nodule",
        "no nodule",
        "effusion|no nodule",
        "no effusion|no nodule",
    ]
    assert notes[1].endswith("Map it under [data.labels]: 'Nodule/Mass' = 'nodule', 'no nodule', or '' for neither.")
    mapped = replace(OPTIONS, labels={"small effusion": "effusion", "Nodule/Mass": ""})
    assert labels_by_stem(path, mapped)["0"] == "no effusion|no nodule"
    assert labels_by_stem(path, mapped)["1"] == "effusion|no nodule"


def test_mimic_layout_requires_dicom_id_column(tmp_path: Path) -> None:
    text = "dicom_id,subject_id,study_id,ViewPosition,Effusion,No Finding,Nodule\n02aa,10000032,5041,PA,,1.0,\n"
    path = create_dataset(tmp_path, text, "p10/p10000032/s5041/02aa.jpg")
    (record,) = read_records(path, OPTIONS)
    assert (record.group, record.label) == ("10000032", "no effusion|no nodule")
    path.write_text("subject_id,study_id,Effusion,No Finding,Nodule\n10000032,5041,,1.0,\n")
    with pytest.raises(UnreadableData, match=r"'file' is missing.*one row per study.*dicom_id"):
        read_records(path, OPTIONS)


def test_odir_layout_with_two_images_per_row_is_rejected_with_advice(tmp_path: Path) -> None:
    text = (
        "ID,Patient Age,Patient Sex,Left-Fundus,Right-Fundus,Left-Diagnostic Keywords,Right-Diagnostic Keywords,"
        "N,D,G,C,A,H,M,O\n0,69,Female,0_left.jpg,0_right.jpg,cataract,normal fundus,0,0,0,1,0,0,0,0\n"
    )
    with pytest.raises(UnreadableData, match=r"'file' is missing.*two images per row.*Left-Diagnostic Keywords"):
        read_records(create_dataset(tmp_path, text), OPTIONS)


def test_odir_keywords_are_read_with_one_row_per_eye(tmp_path: Path) -> None:
    lines = "ID,Fundus,Keywords\n0,0_left.jpg,cataract\uff0cdrusen\n0,0_right.jpg,normal fundus\n"
    columns = {"file": "Fundus", "label": "Keywords", "patient": "ID"}
    options = ManifestOptions(columns, {"normal fundus": "No Finding"}, classes=multilabel_classes(("cataract",)))
    assert labels_by_stem(create_dataset(tmp_path, lines, "0_left.jpg", "0_right.jpg"), options) == {
        "0_left": "cataract",
        "0_right": "no cataract",
    }


def test_manifest_with_label_list_and_finding_columns_requires_choice(tmp_path: Path) -> None:
    path = create_dataset(tmp_path, "file,labels,Effusion,Nodule\na.png,effusion,1,1\n")
    with pytest.raises(DataError, match=r"a column 'labels', which lists findings, and columns .* 'Effusion'; choose"):
        read_records(path, OPTIONS)
    assert labels_by_stem(path, replace(OPTIONS, columns={"label": ""})) == {"a": "effusion|nodule"}
    assert labels_by_stem(path, replace(OPTIONS, columns={"label": "labels"}, annotated_findings=FINDINGS)) == {
        "a": "effusion|no nodule"
    }


@pytest.mark.parametrize(
    "text",
    [
        "file,Effusion,Nodule,No Finding\na.png,0,0,1\nb.png,1,0,1\n",
        "file,label\na.png,No Finding\nb.png,Effusion|No Finding\n",
    ],
)
def test_no_finding_together_with_finding_is_rejected(tmp_path: Path, text: str) -> None:
    with pytest.raises(UnreadableData, match='row 3: "No Finding" or "normal" appears together with a finding'):
        read_records(create_dataset(tmp_path, text), OPTIONS)


def test_invalid_finding_cell_error_quotes_numbers_but_not_text(tmp_path: Path) -> None:
    path = create_dataset(tmp_path, "file,Effusion,Nodule\na.png,0.5,0\nb.png,1,Jane Doe\n")
    with pytest.raises(UnreadableData, match=r"row 2: .*'Effusion' has 0.5, .* row 3: .*'Nodule' has a word") as error:
        read_records(path, OPTIONS)
    assert "Jane" not in str(error.value)


def test_single_label_and_multilabel_mismatch_of_manifest_and_model_is_rejected(tmp_path: Path) -> None:
    path = create_dataset(tmp_path, "file,label\na.png,melanoma\nb.png,nevus\n")
    with pytest.raises(
        DataError, match=r"none of the model's findings \(effusion, nodule\), but melanoma, nevus; this base"
    ):
        read_records(path, OPTIONS)
    path.write_text("file,Effusion,Nodule\na.png,1,1\nb.png,0,0\n")
    with pytest.raises(UnreadableData, match=r"not exactly one class .* need a multi-label base model"):
        read_records(path, ManifestOptions(classes=Classes(FINDINGS)))
    path.write_text("file,Effusion,Nodule,No Finding\na.png,1,1,0\n")
    with pytest.raises(UnreadableData, match=r"row 2: not exactly one class .*; .*with --task multilabel"):
        read_records(path, ManifestOptions(classes=Classes(FINDINGS)))
    for text in ("image_id,rad_id,class_name\na,1,x\na,2,y\n", "Image Index,Finding Labels\na.png,x|y\n"):
        path.write_text(text)
        with pytest.raises(UnreadableData, match="may name several findings per image, while an image has one label"):
            read_records(path, ManifestOptions(classes=Classes(FINDINGS)))
    path.write_text("file,label\na.png,effusion|nodule\nb.png,nodule\n")
    with pytest.raises(DataError, match="join several findings"):
        require_known_labels(read_records(path, ManifestOptions(classes=Classes(FINDINGS))), FINDINGS)


def test_primary_diagnosis_manifest_requires_annotated_findings(tmp_path: Path) -> None:
    path = create_dataset(tmp_path, "file,label\na.png,effusion\nb.png,nodule\n")
    message = r"names one finding of each image, and never 'No Finding'.* assessed_findings = "
    with pytest.raises(DataError, match=message):
        read_records(path, OPTIONS)
    assert labels_by_stem(path, replace(OPTIONS, annotated_findings=("effusion",))) == {
        "a": "effusion",
        "b": "no effusion|nodule",
    }


def test_mismatched_finding_names_are_reported(tmp_path: Path) -> None:
    path = create_dataset(tmp_path, "file,Pleural Effusion,Nodule\na.png,1,0\nb.png,0,1\n")
    notes = list[str]()
    read_records(path, replace(OPTIONS, labels={"Pleural Efusion": "effusion"}), notes.append)
    assert notes[-3:] == [
        "[data.labels] maps Pleural Efusion, which the manifest does not have.",
        "The model lacks Pleural Effusion: ignored.",
        "If two names mean one finding, map them under [data.labels], as in 'Pleural Effusion' = 'effusion'.",
    ]
    with pytest.raises(
        UsageError, match=r"'Nodule' = 'nodules', and the model has no such finding; write effusion, nod"
    ):
        read_records(path, replace(OPTIONS, labels={"Nodule": "nodules"}))


def test_invalid_cell_is_rejected_instead_of_dropping_its_finding_column(tmp_path: Path) -> None:
    lines = "".join(f"{position}.png,{position % 2},{position // 10}\n" for position in range(20))
    path = create_dataset(tmp_path, f"file,Effusion,Nodule\n{lines}20.png,0,yes\n")
    with pytest.raises(UnreadableData, match=r"row 22: the column 'Nodule' has a word, which is neither"):
        read_records(path, ANY_FINDINGS)


def test_class_folder_annotates_only_its_own_finding(tmp_path: Path) -> None:
    for name in ("Effusion", "normal"):
        (tmp_path / name).mkdir()
        (tmp_path / name / f"{name}.png").touch()
    options = replace(OPTIONS, labels={"normal": "No Finding"})
    assert labels_by_stem(tmp_path, options) == {"Effusion": "effusion", "normal": "no effusion"}
    assert labels_by_stem(tmp_path, replace(options, annotated_findings=FINDINGS))["Effusion"] == "effusion|no nodule"
    assert labels_by_stem(tmp_path, replace(options, labels={"normal": "no effusion"}))["normal"] == "no effusion"
    with pytest.raises(DataError, match=r"the model has no class 'normal' \(1 images\)"):
        require_known_labels(read_records(tmp_path, replace(OPTIONS, labels={"normal": "x"})), OPTIONS.classes)


def test_explicit_negatives_are_read_and_omitted_findings_stay_unknown(tmp_path: Path) -> None:
    text = "file,label\na.png,effusion|no nodule\nb.png,no effusion\nc.png,nodule\n"
    assert labels_by_stem(create_dataset(tmp_path, text)) == {
        "a": "effusion|no nodule",
        "b": "no effusion",
        "c": "nodule",
    }


def test_multilabel_split_is_stratified_per_finding_and_grouped_by_patient(tmp_path: Path) -> None:
    lines = [
        f"{number}.png,{number // 2},{int(number % 5 == 0)},{int(number % 40 < 2)},{int(number % 3 == 0)}"
        for number in range(2000)
    ]
    path = create_dataset(tmp_path, "file,patient,common,rare,third\n" + "\n".join(lines))
    split = assign_splits(
        read_records(path, ANY_FINDINGS), validation=0.15, test=0.2, seed=0, classes=ANY_FINDINGS.classes
    )
    counts = {
        part: count_classes(record for record in split if record.split == part) for part in ("train", "val", "test")
    }
    for label in counts["train"]:
        total = sum(count[label] for count in counts.values())
        assert counts["test"][label] / total == pytest.approx(0.2, abs=0.04), label
        assert counts["val"][label] / (total - counts["test"][label]) == pytest.approx(0.15, abs=0.04), label
    patients = {part: {record.group for record in split if record.split == part} for part in counts}
    assert not (patients["train"] & patients["val"])
    assert not (patients["train"] & patients["test"])


def test_unknown_finding_error_redacts_possible_patient_names(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(names, "_labels_are_redacted", True)
    for folder in ("Mueller^Hans 1956", "nodules"):
        (tmp_path / folder).mkdir()
        (tmp_path / folder / "1.png").touch()
    with pytest.raises(DataError, match=r"none of the model's findings \(nodule\), but nodules;"):
        read_records(tmp_path, ManifestOptions(classes=multilabel_classes(["nodule"])))


@pytest.mark.parametrize("second", ["effusion", "effusion.1", "Effusion...4"])
def test_repeated_finding_column_is_an_error_if_it_disagrees(tmp_path: Path, second: str) -> None:
    text = f"file,effusion,nodule,{second}\na.png,1,0,1.0\nb.png,0,1,"
    assert labels_by_stem(create_dataset(tmp_path, text))["b"] == "no effusion|nodule"
    with pytest.raises(DataError, match="row 3: column 4 "):
        labels_by_stem(create_dataset(tmp_path, f"{text}1"))


@pytest.mark.parametrize("header", ["file,x,y,x", "file,label,other,Label"])
def test_repeated_class_column_that_disagrees_is_an_error(tmp_path: Path, header: str) -> None:
    with pytest.raises(DataError, match="row 2: column 4 "):
        read_records(create_dataset(tmp_path, f"{header}\na.png,0,1,1\nb.png,1,0,1"))


ABBREVIATED = replace(OPTIONS, labels={"PE": "effusion", "pleural effusion": "effusion", "3": "nodule", "DEV": ""})


def read_cell(folder: Path, cell: str, options: ManifestOptions = ABBREVIATED) -> str:
    quoted = cell.replace('"', '""')
    path = create_dataset(folder, f'file,label\na.png,PE|3\nb.png,No Finding\nc.png,"{quoted}"')
    return labels_by_stem(path, options)["c"]


@pytest.mark.parametrize("cell", ['{"choices": ["PE", "3"]}', "PE 3", "PE/DEV", "effusion and nodule"])
def test_findings_in_an_unknown_syntax_are_an_error_unless_the_text_is_mapped(tmp_path: Path, cell: str) -> None:
    with pytest.raises(DataError, match="row 4: 'label' lists several findings"):
        read_cell(tmp_path, cell)
    mapped = replace(ABBREVIATED, labels={**ABBREVIATED.labels, cell: "effusion"})
    assert read_cell(tmp_path, cell, mapped) == "effusion|no nodule"


@pytest.mark.parametrize("cell", ['{"choices": ["PE", "other"]}', "small pleural effusion", "PE/effusion"])
def test_one_finding_in_an_unknown_text_is_unknown(tmp_path: Path, cell: str) -> None:
    assert read_cell(tmp_path, cell) == "no nodule"
