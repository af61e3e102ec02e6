"""Prevalence-adjusted predictions, and the files that configure them."""

import json
import shutil
from pathlib import Path

import numpy as np
import pytest
from PIL import Image

from datavector.data import ImageRecord
from datavector.errors import UsageError
from datavector.inference.predict import adjust_for_prevalence
from datavector.inference.prevalence import Prevalence
from datavector.labels import Classes, encode_labels, multilabel_classes
from tests.datavector.inference.raw_predictions import predict
from tests.datavector.inference.sample_results import MODEL, write_prevalence
from tests.datavector.release.samples import CLASSES

SKIN = Classes(("melanoma", "nevus", "vascular"))


def test_adjustment_favours_common_class_and_keeps_unseen_class_nonzero():
    prevalence = Prevalence("outpatients", {"melanoma": 5, "nevus": 95, "vascular": 0})
    adjusted = prevalence.adjust({"melanoma": 0.5, "nevus": 0.4, "vascular": 0.1}, SKIN, {})
    odds = [0.5 * 5.5**0.5, 0.4 * 95.5**0.5, 0.1 * 0.5**0.5]
    assert adjusted["probabilities"] == pytest.approx(
        dict(zip(SKIN, (value / sum(odds) for value in odds), strict=True))
    )
    assert adjusted["of"] == "outpatients (100 patients)"
    assert 0.01 < adjusted["probabilities"]["vascular"] < 0.02


def test_multilabel_adjustment_is_per_finding_and_null_without_counts():
    prevalence = Prevalence("films", {"no effusion": 90, "effusion": 10, "no nodule": 0, "nodule": 0})
    adjusted = prevalence.adjust({"effusion": 0.6, "nodule": 0.9}, multilabel_classes(("effusion", "nodule")), {})
    odds = 0.6 / 0.4 * (10.5 / 90.5) ** 0.5
    assert adjusted["probabilities"] == {"effusion": pytest.approx(odds / (1 + odds)), "nodule": None}


def test_ood_prediction_is_not_adjusted():
    prediction = {"probabilities": {"a": 0.9, "b": 0.05, "c": 0.05}, "is_ood": True}
    assert adjust_for_prevalence(prediction, MODEL, Prevalence("outpatients", dict.fromkeys("abc", 1))) == prediction


def test_prevalence_counts_patients_once_per_class_and_supports_leave_one_out():
    rows = [("ann", "nevus"), ("ann", "nevus"), ("ann", "melanoma"), ("ben", "nevus"), ("", "nevus")]
    rows.append(("ben", "artefact"))  # not a class of the model
    records = [ImageRecord(Path(f"{index}.png"), (label,), group=name) for index, (name, label) in enumerate(rows)]
    prevalence = Prevalence.count(records, SKIN, "north")
    assert prevalence == Prevalence("north", {"melanoma": 1, "nevus": 3, "vascular": 0})
    assert prevalence.weights(SKIN) ** 2 == pytest.approx([1.5, 3.5, 0.5])
    leave_one_out = (
        prevalence.weights(SKIN, leave_out=encode_labels([record.labels for record in records[:5]], SKIN)) ** 2
    )
    assert leave_one_out[0] == pytest.approx([1.5, 2.5, 0.5])
    assert leave_one_out[2] == pytest.approx([0.5, 3.5, 0.5])
    findings = multilabel_classes(("effusion",))
    multilabel_prevalence = Prevalence("films", {"no effusion": 5, "effusion": 2})
    assert multilabel_prevalence.weights(findings, leave_out=np.array([[1], [0], [-1]])) ** 2 == pytest.approx(
        np.array([[5.5, 1.5], [4.5, 2.5], [5.5, 2.5]])
    )


@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig"])
def test_prevalence_file_is_read_with_or_without_bom(tmp_path: Path, encoding: str):
    text = '{"of": "Ambulanz Köln", "patients": {"melanoma": 5, "nevus": 95, "vascular": 0}}'
    (tmp_path / "here.json").write_text(text, encoding=encoding)
    assert Prevalence.read(tmp_path / "here.json").matched_to(SKIN).population == "Ambulanz Köln"


@pytest.mark.parametrize(
    ("text", "message"),
    [
        ("melanoma: 5", "does not say how common each class is"),
        ('{"patients": {"melanoma": 5}}', '"population" or "patients" is missing'),
        ('{"of": "x", "patients": {"melanoma": 0.05}}', "'melanoma' has no whole number"),
        ('{"of": "x", "patients": {"melanoma": -1}}', "'melanoma' has no whole number"),
        ('{"of": "x", "patients": 7}', "does not say how common each class is"),
        ("[]", "does not say how common each class is"),
        ('{"of": "x", "patients": {"melanom": 5}}', "name 'melanom', which is no class of the model"),
        ('{"of": "x", "patients": {"melanoma": 5, "nevus": 9}}', "lack 'vascular'"),
        ('{"of": "x", "patients": {"melanoma": 0, "nevus": 0, "vascular": 0}}', "have no patient"),
        ('{"format": "datavector-frequencies/2"}', "needs a newer DataVector"),
    ],
)
def test_invalid_prevalence_file_raises_usage_error_naming_the_fault(tmp_path: Path, text: str, message: str):
    (tmp_path / "here.json").write_text(text, encoding="utf-8")
    with pytest.raises(UsageError, match=message):
        Prevalence.read(tmp_path / "here.json").matched_to(SKIN)


def test_counts_are_used_only_if_their_file_is_named(tiny_release: Path, tmp_path: Path):
    image = tmp_path / "brown.png"
    Image.new("RGB", (9, 9), "brown").save(image)
    release = shutil.copytree(tiny_release, tmp_path / "model")
    beside = write_prevalence(tmp_path / "model.frequencies.json", dict.fromkeys(CLASSES, 7))
    assert "adjusted" not in next(predict(release, [image]))
    prediction = next(predict(release, [image], prevalence=beside))
    assert prediction["adjusted"]["probabilities"] == pytest.approx(prediction["probabilities"])


def test_stored_file_of_an_earlier_fetch_is_read(tmp_path: Path):
    content = {"format": "datavector-frequencies/1", "of": "north", "patients": {"nevus": 9}, "base": "sha256:0"}
    (tmp_path / "stored.json").write_text(json.dumps(content | {"smallest_class": 5}), encoding="utf-8")
    assert Prevalence.read(tmp_path / "stored.json") == Prevalence("north", {"nevus": 9})


@pytest.mark.parametrize("number", ["1.000", "1.200", '"1200"', '"1,200"', "true", "null", "NaN", "1e400", '"<5"'])
def test_ambiguous_patient_count_is_rejected_naming_its_class(tmp_path: Path, number: str):
    (tmp_path / "here.json").write_text(f'{{"of": "x", "patients": {{"nevus": {number}}}}}', encoding="utf-8")
    with pytest.raises(UsageError, match="'nevus'"):
        Prevalence.read(tmp_path / "here.json")


@pytest.mark.parametrize("second", ["nevus", "Nevus "])
def test_duplicate_class_in_prevalence_file_is_rejected(tmp_path: Path, second: str):
    text = f'{{"of": "x", "patients": {{"nevus": 95, "melanoma": 5, "vascular": 0, "{second}": 1}}}}'
    (tmp_path / "here.json").write_text(text, encoding="utf-8")
    with pytest.raises(UsageError, match="twice"):
        Prevalence.read(tmp_path / "here.json").matched_to(SKIN)


def test_class_names_match_despite_case_whitespace_and_unicode_form(tmp_path: Path):
    path = write_prevalence(tmp_path / "here.json", {"Me\u0301lanome": 5, "no\u00a0tumour ": 95})
    prevalence = Prevalence.read(path).matched_to(Classes(("m\u00e9lanome", "no tumour")))
    assert prevalence.patients == {"m\u00e9lanome": 5, "no tumour": 95}
