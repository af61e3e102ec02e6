from pathlib import Path

import pytest

from datavector.data import ImageRecord
from datavector.data.checks.class_counts import summarise
from datavector.data.checks.remark_type import compute_verdict
from datavector.errors import DataError
from datavector.labels import Classes, multilabel_classes


def make_records(split: str = "", *, patients: bool = True, **counts: int) -> list[ImageRecord]:
    """Return the given number of records per class, each with its own patient."""
    return [
        ImageRecord(Path(f"/data/{split}/{label}/{number}.png"), (label,), split, f"{split}{label}{number}" * patients)
        for label, count in counts.items()
        for number in range(count)
    ]


FINDINGS = Classes(is_multilabel=True)  # the findings are taken from the data


def remark_kinds(records: list[ImageRecord]) -> list[str]:
    return [remark.kind for remark in summarise(records).remarks]


def test_images_and_patients_are_counted_per_class_and_split() -> None:
    records = make_records(nevus=8, melanoma=6) + make_records("val", nevus=5, melanoma=5)
    records += [ImageRecord(Path("/data/second view.png"), ("nevus",), "", "nevus0")]
    summary = summarise(records, Classes(("melanoma", "nevus"))).raise_for_faults()
    assert summary.counts == {"train": {"melanoma": 6, "nevus": 9}, "val": {"melanoma": 5, "nevus": 5}}
    assert summary.remarks == ()
    assert str(summary) == "25 images of 24 patients, 2 classes (15 train, 10 val)"


def test_classes_default_to_labels_of_images() -> None:
    assert summarise(make_records(b=5, a=5)).raise_for_faults().classes == ("a", "b")


@pytest.mark.parametrize("records", [[], make_records("test", a=3, b=3)])
def test_dataset_without_training_images_is_rejected(records: list[ImageRecord]) -> None:
    with pytest.raises(DataError, match="no image to train on"):
        summarise(records, Classes(("a", "b"))).raise_for_faults()


def test_single_training_class_is_rejected() -> None:
    with pytest.raises(DataError, match="all 9 training images have the label 'a'"):
        summarise(make_records(a=9) + make_records("test", b=3), Classes(("a", "b"))).raise_for_faults()


def test_unknown_class_is_reported_even_if_it_is_the_only_class() -> None:
    with pytest.raises(DataError, match="no class 'nevi'"):
        summarise(make_records(nevi=4), Classes(("melanoma", "nevus"))).raise_for_faults()


def test_summary_collects_all_faults_without_raising() -> None:
    summary = summarise(make_records(nevi=4), Classes(("melanoma", "nevus")))
    assert [remark.severity for remark in summary.remarks] == ["fault", "fault"]
    assert "no class 'nevi'" in summary.remarks[0].text
    assert "ll 4 training images have the label" in summary.remarks[1].text
    assert compute_verdict(summary.remarks) == "failed"


def test_missing_rare_and_imbalanced_classes_produce_warnings() -> None:
    summary = summarise(make_records(a=40, b=4) + make_records("val", a=5, b=1), Classes(("a", "b", "c")))
    assert [str(remark) for remark in summary.remarks] == [
        "No training image of c: this hospital cannot contribute to them.",
        "Fewer than 5 training images of b (4): too few to train on.",
        "Strong imbalance: a has 10 times as many training images as b.",
        "This hospital cannot train, as no two classes have 5 training images. It can evaluate models.",
    ]
    assert compute_verdict(summary.remarks) == "passed with warnings"


def test_case_level_warning_counts_cases_and_leaves_class_names_unchanged() -> None:
    records = make_records(**{"image artefact": 4, "no image artefact": 9})
    summary = summarise(records, Classes(("image artefact", "no image artefact"), max_images=8))
    assert str(summary.remarks[0]) == "Fewer than 5 training cases of image artefact (4): too few to train on."


def test_patient_in_two_splits_is_reported_without_name() -> None:
    records = make_records(a=6, b=6)
    records += [ImageRecord(Path(f"/p/{split}.png"), ("a",), split, "Jane Doe") for split in ("train", "test")]
    [remark] = [candidate for candidate in summarise(records).remarks if candidate.kind == "torn patients"]
    assert remark.severity == "fault"
    assert str(remark).startswith("1 patient has images in both training and test data")
    assert "Jane" not in str(remark)


@pytest.mark.parametrize(
    ("splits", "severities"), [(("val", "test"), ["fault"]), (("train", "val"), ["warning"]), (("", "test"), [])]
)
def test_torn_patient_is_a_fault_only_in_the_test_split(splits: tuple[str, str], severities: list[str]) -> None:
    records = make_records(a=6, b=6) + [ImageRecord(Path(f"/p/{split}.png"), ("a",), split, "7") for split in splits]
    assert [remark.severity for remark in summarise(records).remarks if remark.kind == "torn patients"] == severities


def test_classes_with_fewer_than_five_test_patients_are_named() -> None:
    records = make_records("train", a=20, b=20, c=20, d=20) + make_records("test", a=5, b=5, c=4)
    records.append(ImageRecord(Path("/second view.png"), ("c",), "test", "testc0"))
    (remark,) = summarise(records).remarks
    assert "there is none for c (4 and 10), d (0 and 14):" in remark.text


def test_hospital_that_only_evaluates_needs_neither_training_images_nor_two_classes() -> None:
    summary = summarise(make_records("test", a=9), Classes(("a", "b")), trains=False)
    assert [remark.kind for remark in summary.remarks] == ["few held out"]


def test_warns_when_many_images_lack_patient_ids() -> None:
    assert remark_kinds(make_records(a=6, b=6, patients=False)) == ["patients"]
    assert remark_kinds(make_records(a=20, b=20) + make_records(c=5, patients=False)) == ["patients"]
    assert remark_kinds(make_records(a=60, b=40) + make_records(c=5, patients=False)) == ["imbalance"]


def test_warns_about_no_held_out_data_only_after_splits_are_assigned() -> None:
    assert remark_kinds(make_records("train", a=20, b=20)) == ["nothing held out"]
    assert remark_kinds(make_records("", a=20, b=20)) == []


# --- Multi-label data


def make_multilabel_records(*labels: str, split: str = "") -> list[ImageRecord]:
    """Return 20 single-image patients for each `|`-separated label set."""
    return [
        ImageRecord(
            Path(f"/data/{split}{position}/{number}.png"), tuple(label.split("|")), split, f"{split}{position} {number}"
        )
        for position, label in enumerate(labels)
        for number in range(20)
    ]


def test_findings_are_counted_as_present_absent_or_unknown() -> None:
    records = make_multilabel_records(
        "effusion|no nodule", "no effusion", "no effusion|nodule"
    ) + make_multilabel_records("effusion|nodule", split="val")
    summary = summarise(records, FINDINGS).raise_for_faults()
    assert str(summary) == "80 images of 80 patients, 2 findings (60 train, 20 val)"
    assert summary.finding_counts("nodule") == {"train": (20, 20, 20), "val": (20, 0, 0)}
    assert summary.patients_per_class == {"effusion": 40, "no effusion": 40, "nodule": 40, "no nodule": 20}
    (remark,) = summary.remarks
    assert "there is none for effusion (20 and 0), nodule (20 and 0):" in remark.text


def test_unannotated_and_constant_findings_are_reported() -> None:
    classes = multilabel_classes(("edema", "effusion", "hernia", "nodule"))
    records = make_multilabel_records("effusion|hernia|no nodule", "no effusion|hernia|no nodule")
    texts = {remark.kind: remark.text for remark in summarise(records, classes).remarks}
    assert "No training image is annotated for edema" in texts["unknown findings"]
    assert "No training image is without hernia" in texts["always there"]
    assert "No training image shows nodule" in texts["never there"]
    with pytest.raises(DataError, match="each finding is present in all training images, or in none"):
        summarise(make_multilabel_records("effusion|no nodule"), FINDINGS).raise_for_faults()


def test_contradicting_findings_within_patient_produce_warning() -> None:
    records = make_multilabel_records("effusion|nodule", "no effusion|no nodule")
    records.append(ImageRecord(Path("/data/later.png"), ("no effusion", "nodule"), "", "0 7"))
    (contradiction,) = (remark for remark in summarise(records, FINDINGS).remarks if remark.kind == "contradictions")
    assert (contradiction.severity, len(contradiction.examples)) == ("warning", 1)
    assert contradiction.text.startswith("Images of 1 patient contradict each other in effusion (1).")
