from __future__ import annotations

from pathlib import Path

import pytest

from datavector.data import ImageRecord
from datavector.data.checks.class_counts import summarise
from datavector.data.checks.remark_type import compute_verdict
from datavector.errors import DataError
from datavector.labels import Classes, multilabel_classes


def images(split: str = "", *, patients: bool = True, **counts: int) -> list[ImageRecord]:
    """Records of so many images by class, each of a patient of its own."""
    return [
        ImageRecord(Path(f"/data/{split}/{label}/{number}.png"), (label,), split, f"{split}{label}{number}" * patients)
        for label, count in counts.items()
        for number in range(count)
    ]


FINDINGS = Classes(is_multilabel=True)  # whatever they are


def kinds(records: list[ImageRecord]) -> list[str]:
    return [remark.kind for remark in summarise(records).remarks]


def test_images_and_patients_are_counted_per_class_and_split() -> None:
    records = images(nevus=8, melanoma=6) + images("val", nevus=2, melanoma=2)
    records += [ImageRecord(Path("/data/second view.png"), ("nevus",), "", "nevus0")]
    summary = summarise(records, Classes(("melanoma", "nevus"))).raise_for_faults()
    assert summary.counts == {"train": {"melanoma": 6, "nevus": 9}, "val": {"melanoma": 2, "nevus": 2}}
    assert summary.remarks == ()
    assert str(summary) == "19 images of 18 patients, 2 classes (15 train, 4 val)"


def test_without_a_base_the_classes_are_those_of_the_images() -> None:
    assert summarise(images(b=5, a=5)).raise_for_faults().classes == ("a", "b")


@pytest.mark.parametrize("records", [[], images("test", a=3, b=3)])
def test_no_image_to_train_on_is_an_error(records: list[ImageRecord]) -> None:
    with pytest.raises(DataError, match="no image to train on"):
        summarise(records, Classes(("a", "b"))).raise_for_faults()


def test_one_class_only_is_an_error() -> None:
    with pytest.raises(DataError, match="all 9 training images have the label 'a'"):
        summarise(images(a=9) + images("test", b=3), Classes(("a", "b"))).raise_for_faults()


def test_a_class_that_the_base_lacks_is_an_error_even_where_it_is_the_only_one() -> None:
    with pytest.raises(DataError, match="no class 'nevi'"):
        summarise(images(nevi=4), Classes(("melanoma", "nevus"))).raise_for_faults()


def test_all_faults_are_found_at_once_where_nobody_asks_for_an_error() -> None:
    summary = summarise(images(nevi=4), Classes(("melanoma", "nevus")))
    assert [remark.severity for remark in summary.remarks] == ["fault", "fault"]
    assert "no class 'nevi'" in summary.remarks[0].text
    assert "ll 4 training images have the label" in summary.remarks[1].text
    assert compute_verdict(summary.remarks) == "not fit"


def test_what_is_unusual_is_said_in_sentences() -> None:
    summary = summarise(images(a=40, b=4) + images("val", a=5, b=1), Classes(("a", "b", "c")))
    assert [str(remark) for remark in summary.remarks] == [
        "No training image of c: this hospital cannot contribute to them.",
        "Fewer than 5 training images of b (4): too few to train on.",
        "Fewer than 2 images held out of b (1): too few to evaluate.",
        "Strong imbalance: a has 10 times as many training images as b.",
        "This hospital cannot train, as no two classes have 5 training images. It can evaluate models.",
    ]
    assert compute_verdict(summary.remarks) == "fit with warnings"


def test_cases_are_called_cases_and_classes_keep_their_names() -> None:
    records = images(**{"image artefact": 4, "no image artefact": 9})
    summary = summarise(records, Classes(("image artefact", "no image artefact"), pictures=8))
    assert str(summary.remarks[0]) == "Fewer than 5 training cases of image artefact (4): too few to train on."


def test_a_patient_in_two_splits_is_pointed_out_but_not_by_name() -> None:
    records = images(a=6, b=6)
    records += [ImageRecord(Path(f"/p/{split}.png"), ("a",), split, "Jane Doe") for split in ("train", "test")]
    [remark] = [each for each in summarise(records).remarks if each.kind == "torn patients"]
    assert str(remark).startswith("1 patient has images in more than one split")
    assert "Jane" not in str(remark)


def test_a_warning_says_that_nothing_or_not_everything_tells_patients_apart() -> None:
    assert kinds(images(a=6, b=6, patients=False)) == ["patients"]
    assert kinds(images(a=20, b=20) + images(c=5, patients=False)) == ["patients"]
    assert kinds(images(a=60, b=40) + images(c=5, patients=False)) == ["imbalance"]


def test_a_warning_says_that_nothing_is_held_out_once_splits_are_decided() -> None:
    assert kinds(images("train", a=20, b=20)) == ["nothing held out"]
    assert kinds(images("", a=20, b=20)) == []


# --- Several labels an image ----------------------------------------------------------------------------------


def films(*labels: str, split: str = "") -> list[ImageRecord]:
    """20 patients with a film each, for every label."""
    return [
        ImageRecord(
            Path(f"/data/{split}{place}/{number}.png"), tuple(label.split("|")), split, f"{split}{place} {number}"
        )
        for place, label in enumerate(labels)
        for number in range(20)
    ]


def test_findings_are_counted_where_they_are_there_where_not_and_where_nobody_knows() -> None:
    records = films("effusion|no nodule", "no effusion", "no effusion|nodule") + films("effusion|nodule", split="val")
    summary = summarise(records, FINDINGS).raise_for_faults()
    assert str(summary) == "80 images of 80 patients, 2 findings (60 train, 20 val)"
    assert summary.finding_counts("nodule") == {"train": (20, 20, 20), "val": (20, 0, 0)}
    assert summary.patients_per_class == {"effusion": 40, "no effusion": 40, "nodule": 40, "no nodule": 20}
    assert summary.remarks == ()


def test_findings_from_which_nothing_can_be_learnt_are_named() -> None:
    classes = multilabel_classes(("edema", "effusion", "hernia", "nodule"))
    records = films("effusion|hernia|no nodule", "no effusion|hernia|no nodule")
    found = {each.kind: each.text for each in summarise(records, classes).remarks}
    assert "No training image is annotated for edema" in found["unknown findings"]
    assert "No training image is without hernia" in found["always there"]
    assert "No training image shows nodule" in found["never there"]
    with pytest.raises(DataError, match="each finding is present in all training images, or in none"):
        summarise(films("effusion|no nodule"), FINDINGS).raise_for_faults()


def test_films_of_a_patient_that_contradict_each_other_are_a_warning() -> None:
    records = films("effusion|nodule", "no effusion|no nodule")
    records.append(ImageRecord(Path("/data/later.png"), ("no effusion", "nodule"), "", "0 7"))
    (found,) = (each for each in summarise(records, FINDINGS).remarks if each.kind == "contradictions")
    assert (found.severity, len(found.examples)) == ("warning", 1)
    assert found.text.startswith("Images of 1 patient contradict each other in effusion (1).")
