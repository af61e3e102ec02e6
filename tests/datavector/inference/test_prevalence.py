"""Prevalence-adjusted predictions, and the frequencies files that configure them."""

from __future__ import annotations

import json
import shutil
from pathlib import Path

import numpy as np
import pytest
from PIL import Image

from datavector.data import ImageRecord
from datavector.errors import UsageError
from datavector.inference.predict import predict
from datavector.inference.prevalence import Prevalence
from datavector.labels import Classes, encode_labels, multilabel_classes
from tests.datavector.release.samples import CLASSES

SKIN = Classes(("melanoma", "nevus", "vascular"))


def make_prediction(**probabilities: float) -> dict[str, object]:
    label = max(probabilities, key=probabilities.__getitem__)
    fields = {"label": label, "probability": probabilities[label], "probabilities": probabilities}
    return {"image": "1.png", **fields, "is_ood": False, "above": None}


def write_frequencies(path: Path, **patients: int) -> Path:
    path.write_text(json.dumps({"of": "outpatients", "patients": patients}), encoding="utf-8")
    return path


def test_adjustment_favours_common_class_and_keeps_unseen_class_nonzero():
    prediction = make_prediction(melanoma=0.5, nevus=0.4, vascular=0.1)
    result = Prevalence("outpatients", {"melanoma": 5, "nevus": 95, "vascular": 0}).adjust(prediction)
    adjusted = result.pop("adjusted")
    assert result == prediction, "the unadjusted prediction is unchanged"
    odds = [0.5 * 5.5**0.5, 0.4 * 95.5**0.5, 0.1 * 0.5**0.5]
    assert adjusted["probabilities"] == pytest.approx(
        dict(zip(SKIN, (value / sum(odds) for value in odds), strict=True))
    )
    assert (adjusted["label"], adjusted["probability"]) == ("nevus", adjusted["probabilities"]["nevus"])
    assert adjusted["of"] == "outpatients (100 patients)"
    assert 0.01 < adjusted["probabilities"]["vascular"] < 0.02


def test_multilabel_adjustment_is_per_finding_and_null_without_counts():
    patients = {"no effusion": 90, "effusion": 10, "no nodule": 0, "nodule": 0}
    prediction = {"findings": ["effusion"], "probabilities": {"effusion": 0.6, "nodule": 0.9}, "is_ood": None}
    adjusted = Prevalence("films", patients).adjust(prediction)["adjusted"]
    odds = 0.6 / 0.4 * (10.5 / 90.5) ** 0.5
    assert adjusted["probabilities"] == {"effusion": pytest.approx(odds / (1 + odds)), "nodule": None}
    assert adjusted["findings"] == []


def test_ood_and_failed_predictions_are_not_adjusted():
    prevalence = Prevalence("outpatients", dict.fromkeys(SKIN, 1))
    assert (
        prevalence.adjust({**make_prediction(melanoma=0.9, nevus=0.05, vascular=0.05), "is_ood": True})["adjusted"]
        is None
    )
    assert prevalence.adjust({"image": "1.png", "error": "no image"}) == {"image": "1.png", "error": "no image"}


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


@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig", "utf-16", "utf-16-le", "utf-32", "cp1252"])
def test_frequencies_file_is_read_in_common_encodings(tmp_path: Path, encoding: str):
    text = '{"of": "Ambulanz Köln", "patients": {"melanoma": 5, "nevus": 95, "vascular": 0}}'
    (tmp_path / "here.json").write_text(text, encoding=encoding)
    assert Prevalence.find(tmp_path, tmp_path / "here.json", SKIN).population == "Ambulanz Köln"


@pytest.mark.parametrize(
    ("text", "message"),
    [
        ("melanoma: 5", "does not say how common each class is"),
        ('{"patients": {"melanoma": 5}}', '"population" is missing'),
        ('{"of": "x", "patients": {"melanoma": 0.05}}', "0.05 is no number of patients"),
        ('{"of": "x", "patients": {"melanoma": -1}}', "-1 is no number of patients"),
        ('{"of": "x", "patients": 7}', "does not say how common each class is"),
        ("[]", "does not say how common each class is"),
        ('{"of": "x", "patients": {"melanom": 5}}', "name 'melanom', which is no class of the model"),
        ('{"of": "x", "patients": {"melanoma": 5, "nevus": 9}}', "lack 'vascular'"),
        ('{"of": "x", "patients": {"melanoma": 0, "nevus": 0, "vascular": 0}}', "have no patient"),
        ('{"format": "datavector-frequencies/2"}', "needs a newer DataVector"),
    ],
)
def test_invalid_frequencies_file_raises_usage_error_naming_the_fault(tmp_path: Path, text: str, message: str):
    (tmp_path / "here.json").write_text(text, encoding="utf-8")
    with pytest.raises(UsageError, match=message):
        Prevalence.find(tmp_path, tmp_path / "here.json", SKIN)


def test_predict_uses_explicit_frequencies_file_or_one_next_to_release(tiny_release: Path, tmp_path: Path):
    image = tmp_path / "brown.png"
    Image.new("RGB", (9, 9), "brown").save(image)
    assert "here" not in next(predict(tiny_release, [image]))
    explicit = write_frequencies(tmp_path / "given.json", **dict.fromkeys(CLASSES, 7))
    prediction = next(predict(tiny_release, [image], frequencies=explicit))
    assert prediction["here"]["probabilities"] == pytest.approx(prediction["probabilities"])
    adjacent = write_frequencies(
        Prevalence.path_beside(tiny_release), **{**dict.fromkeys(CLASSES, 0), CLASSES[1]: 10**9}
    )
    try:
        (tmp_path / "link").symlink_to(tiny_release)
        for path in (tiny_release, tmp_path / "link"):
            assert next(predict(path, [image]))["here"]["label"] == CLASSES[1]
        write_frequencies(adjacent, other=3)
        assert "here" not in next(predict(tiny_release, [image])), "the file is for other classes"
    finally:
        adjacent.unlink()


# --- Hand-written files, and suppression of small counts


def predict_sample_image(release: Path, folder: Path, **options: Path) -> dict[str, object]:
    Image.new("RGB", (9, 9), "brown").save(folder / "brown.png")
    return next(predict(release, [folder / "brown.png"], **options))


@pytest.fixture
def release(tiny_release: Path, tmp_path: Path) -> Path:
    return Path(shutil.copytree(tiny_release, tmp_path / "model"))


@pytest.mark.parametrize("number", ["1200", '"1200"', '" 1200 "', "1200.0", "1.2e3"])
def test_patient_count_accepts_spreadsheet_number_formats(tmp_path: Path, number: str):
    (tmp_path / "here.json").write_text(f'{{"of": "x", "patients": {{"nevus": {number}}}}}', encoding="utf-8")
    assert Prevalence.read(tmp_path / "here.json").patients == {"nevus": 1200}


@pytest.mark.parametrize("number", ["1.000", "1.200", '"1,200"', "true", "null", "NaN", "1e400", '"<5"'])
def test_ambiguous_patient_count_is_rejected_naming_its_class(tmp_path: Path, number: str):
    (tmp_path / "here.json").write_text(f'{{"of": "x", "patients": {{"nevus": {number}}}}}', encoding="utf-8")
    with pytest.raises(UsageError, match="'nevus'"):
        Prevalence.read(tmp_path / "here.json")


@pytest.mark.parametrize("second", ["nevus", "Nevus "])
def test_duplicate_class_in_frequencies_file_is_rejected(tmp_path: Path, second: str):
    text = f'{{"of": "x", "patients": {{"nevus": 95, "melanoma": 5, "vascular": 0, "{second}": 1}}}}'
    (tmp_path / "here.json").write_text(text, encoding="utf-8")
    with pytest.raises(UsageError, match="twice"):
        Prevalence.find(tmp_path, tmp_path / "here.json", SKIN)


def test_class_names_match_despite_case_whitespace_and_unicode_form(tmp_path: Path):
    path = write_frequencies(tmp_path / "here.json", **{"Me\u0301lanome": 5, "no\u00a0tumour ": 95})
    frequencies = Prevalence.find(tmp_path, path, Classes(("m\u00e9lanome", "no tumour")))
    assert frequencies.patients == {"m\u00e9lanome": 5, "no tumour": 95}


@pytest.mark.parametrize(
    ("name", "typo"),
    [
        ("model.frequencies.json", ("}}", ",}}")),
        ("model.frequencies.json", ('"of"', "\u201cof\u201d")),
        ("model.frequencies.json", ("patients", "patient")),
        ("model.frequencies.json", (CLASSES[0], CLASSES[0][:-1])),
        ("model.frequencies.json.txt", ("", "")),
        ("Model.frequences.json", ("", "")),
    ],
)
def test_predict_warns_about_malformed_or_misnamed_frequencies_file(release: Path, capsys, name: str, typo):
    text = json.dumps({"of": "x", "patients": dict.fromkeys(CLASSES, 7)}).replace(*typo)
    release.with_name(name).write_text(text, encoding="utf-8")
    assert "here" not in predict_sample_image(release, release.parent)
    captured = capsys.readouterr()
    assert captured.out == ""
    assert name in captured.err


def test_predict_warns_about_dangling_frequencies_symlink(release: Path, capsys):
    Prevalence.path_beside(release).symlink_to("unmounted/here.json")
    assert "here" not in predict_sample_image(release, release.parent)
    assert "model.frequencies.json" in capsys.readouterr().err


def test_frequencies_file_of_another_release_causes_no_warning(release: Path, capsys):
    write_frequencies(release.with_name("model2.frequencies.json"), **dict.fromkeys(CLASSES, 7))
    assert "here" not in predict_sample_image(release, release.parent)
    assert "warning" not in capsys.readouterr().err


def test_small_counts_in_file_from_older_fetch_are_suppressed(release: Path):
    def predict_with(rare: int) -> dict[str, object]:
        patients = dict(zip(CLASSES, (rare, 40, 55, 5), strict=True))
        content = {"format": "datavector-frequencies/1", "of": "north", "patients": patients, "base": "sha256:0"}
        Prevalence.path_beside(release).write_text(json.dumps(content), encoding="utf-8")
        return predict_sample_image(release, release.parent)

    assert predict_with(1) == predict_with(4) == predict_with(0) != predict_with(5)
    assert predict_with(1)["here"]["of"] == "north (100 patients)"


def test_negative_count_does_not_reveal_suppressed_rare_finding():
    def exported(rare: int) -> Prevalence:
        patients = {"no effusion": 56, "effusion": 40, "no nodule": 96 - rare, "nodule": rare}
        return Prevalence("north", patients).suppressed(5)

    assert exported(0) == exported(1) == exported(4) == exported(4).suppressed(5)
    assert exported(1).patients == {"no effusion": 56, "effusion": 40, "no nodule": 100, "nodule": 0}


def test_adjustment_is_neutral_if_all_counts_are_suppressed(release: Path):
    prevalence = Prevalence("north", dict(zip(CLASSES, (1, 2, 3, 4), strict=True)), "sha256:0")
    prevalence.suppressed(5).write(Prevalence.path_beside(release))
    prediction = predict_sample_image(release, release.parent)
    assert prediction["here"]["probabilities"] == pytest.approx(prediction["probabilities"])
    assert prediction["here"]["of"] == "north (too few patients to count)"
