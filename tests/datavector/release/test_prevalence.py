"""What is probable among patients whose frequencies are known."""

from __future__ import annotations

import json
import shutil
from pathlib import Path

import numpy as np
import pytest
from PIL import Image

from datavector.data import ImageRecord
from datavector.errors import UsageError
from datavector.labels import Classes, encode_labels, multilabel_classes
from datavector.release.predict import predict
from datavector.release.prevalence import Prevalence
from tests.datavector.release.samples import CLASSES

SKIN = Classes(("melanoma", "nevus", "vascular"))


def answer(**probabilities: float) -> dict[str, object]:
    label = max(probabilities, key=probabilities.__getitem__)
    told = {"label": label, "probability": probabilities[label], "probabilities": probabilities}
    return {"image": "1.png", **told, "unfamiliar": False, "above": None}


def written(path: Path, **patients: int) -> Path:
    path.write_text(json.dumps({"of": "outpatients", "patients": patients}), encoding="utf-8")
    return path


def test_a_common_class_becomes_probable_and_one_that_nobody_had_stays_possible():
    said = answer(melanoma=0.5, nevus=0.4, vascular=0.1)
    told = Prevalence("outpatients", {"melanoma": 5, "nevus": 95, "vascular": 0}).adjust(said)
    here = told.pop("here")
    assert told == said, "the answer itself stays"
    odds = [0.5 * 5.5**0.5, 0.4 * 95.5**0.5, 0.1 * 0.5**0.5]
    assert here["probabilities"] == pytest.approx(dict(zip(SKIN, (each / sum(odds) for each in odds), strict=True)))
    assert (here["label"], here["probability"]) == ("nevus", here["probabilities"]["nevus"])
    assert here["of"] == "outpatients (100 patients)"
    assert 0.01 < here["probabilities"]["vascular"] < 0.02


def test_each_finding_has_its_own_frequency_and_one_that_nobody_looked_for_is_unknown():
    patients = {"no effusion": 90, "effusion": 10, "no nodule": 0, "nodule": 0}
    said = {"findings": ["effusion"], "probabilities": {"effusion": 0.6, "nodule": 0.9}, "unfamiliar": None}
    here = Prevalence("films", patients).adjust(said)["here"]
    odds = 0.6 / 0.4 * (10.5 / 90.5) ** 0.5
    assert here["probabilities"] == {"effusion": pytest.approx(odds / (1 + odds)), "nodule": None}
    assert here["findings"] == []


def test_nothing_is_probable_of_a_picture_that_the_model_does_not_know_or_that_has_no_answer():
    told = Prevalence("outpatients", dict.fromkeys(SKIN, 1))
    assert told.adjust({**answer(melanoma=0.9, nevus=0.05, vascular=0.05), "unfamiliar": True})["here"] is None
    assert told.adjust({"image": "1.png", "error": "no image"}) == {"image": "1.png", "error": "no image"}


def test_patients_count_once_for_each_class_and_are_left_out_where_they_are_asked_about():
    names = [("ann", "nevus"), ("ann", "nevus"), ("ann", "melanoma"), ("ben", "nevus"), ("", "nevus")]
    names.append(("ben", "artefact"))  # which is no class
    records = [ImageRecord(Path(f"{place}.png"), (label,), group=name) for place, (name, label) in enumerate(names)]
    found = Prevalence.count(records, SKIN, "north")
    assert found == Prevalence("north", {"melanoma": 1, "nevus": 3, "vascular": 0})
    assert found.weights(SKIN) ** 2 == pytest.approx([1.5, 3.5, 0.5])
    own = found.weights(SKIN, leave_out=encode_labels([record.labels for record in records[:5]], SKIN)) ** 2
    assert own[0] == pytest.approx([1.5, 2.5, 0.5])
    assert own[2] == pytest.approx([0.5, 3.5, 0.5])
    findings = multilabel_classes(("effusion",))
    known = Prevalence("films", {"no effusion": 5, "effusion": 2})
    assert known.weights(findings, leave_out=np.array([[1], [0], [-1]])) ** 2 == pytest.approx(
        np.array([[5.5, 1.5], [4.5, 2.5], [5.5, 2.5]])
    )


@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig", "utf-16", "utf-16-le", "utf-32", "cp1252"])
def test_what_an_editor_saved_is_read(tmp_path: Path, encoding: str):
    text = '{"of": "Ambulanz Köln", "patients": {"melanoma": 5, "nevus": 95, "vascular": 0}}'
    (tmp_path / "here.json").write_text(text, encoding=encoding)
    assert Prevalence.find(tmp_path, tmp_path / "here.json", SKIN).population == "Ambulanz Köln"


@pytest.mark.parametrize(
    ("text", "fault"),
    [
        ("melanoma: 5", "does not say how common each class is"),
        ('{"patients": {"melanoma": 5}}', '"of" is missing'),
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
def test_a_slip_is_named_with_an_example(tmp_path: Path, text: str, fault: str):
    (tmp_path / "here.json").write_text(text, encoding="utf-8")
    with pytest.raises(UsageError, match=fault):
        Prevalence.find(tmp_path, tmp_path / "here.json", SKIN)


def test_predict_takes_the_file_beside_the_release_unless_another_is_given(tiny_release: Path, tmp_path: Path):
    image = tmp_path / "brown.png"
    Image.new("RGB", (9, 9), "brown").save(image)
    assert "here" not in next(predict(tiny_release, [image]))
    given = written(tmp_path / "given.json", **dict.fromkeys(CLASSES, 7))
    told = next(predict(tiny_release, [image], frequencies=given))
    assert told["here"]["probabilities"] == pytest.approx(told["probabilities"])
    lying = written(Prevalence.path_beside(tiny_release), **{**dict.fromkeys(CLASSES, 0), CLASSES[1]: 10**9})
    try:
        (tmp_path / "link").symlink_to(tiny_release)
        for named in (tiny_release, tmp_path / "link"):
            assert next(predict(named, [image]))["here"]["label"] == CLASSES[1]
        written(lying, other=3)
        assert "here" not in next(predict(tiny_release, [image])), "it is of other classes"
    finally:
        lying.unlink()


# --- Files that people write, and counts that reveal patients


def ask(release: Path, folder: Path, **options: Path) -> dict[str, object]:
    Image.new("RGB", (9, 9), "brown").save(folder / "brown.png")
    return next(predict(release, [folder / "brown.png"], **options))


@pytest.fixture
def release(tiny_release: Path, tmp_path: Path) -> Path:
    return Path(shutil.copytree(tiny_release, tmp_path / "model"))


@pytest.mark.parametrize("number", ["1200", '"1200"', '" 1200 "', "1200.0", "1.2e3"])
def test_a_whole_number_may_be_written_as_spreadsheets_export_it(tmp_path: Path, number: str):
    (tmp_path / "here.json").write_text(f'{{"of": "x", "patients": {{"nevus": {number}}}}}', encoding="utf-8")
    assert Prevalence.read(tmp_path / "here.json").patients == {"nevus": 1200}


@pytest.mark.parametrize("number", ["1.000", "1.200", '"1,200"', "true", "null", "NaN", "1e400", '"<5"'])
def test_an_ambiguous_number_is_refused_with_its_class(tmp_path: Path, number: str):
    (tmp_path / "here.json").write_text(f'{{"of": "x", "patients": {{"nevus": {number}}}}}', encoding="utf-8")
    with pytest.raises(UsageError, match="'nevus'"):
        Prevalence.read(tmp_path / "here.json")


@pytest.mark.parametrize("second", ["nevus", "Nevus "])
def test_a_class_that_is_counted_twice_is_refused(tmp_path: Path, second: str):
    text = f'{{"of": "x", "patients": {{"nevus": 95, "melanoma": 5, "vascular": 0, "{second}": 1}}}}'
    (tmp_path / "here.json").write_text(text, encoding="utf-8")
    with pytest.raises(UsageError, match="twice"):
        Prevalence.find(tmp_path, tmp_path / "here.json", SKIN)


def test_a_class_is_found_whatever_its_capitals_blanks_and_accents(tmp_path: Path):
    path = written(tmp_path / "here.json", **{"Me\u0301lanome": 5, "no\u00a0tumour ": 95})
    frequencies = Prevalence.find(tmp_path, path, Classes(("m\u00e9lanome", "no tumour")))
    assert frequencies.patients == {"m\u00e9lanome": 5, "no tumour": 95}


@pytest.mark.parametrize(
    ("name", "slip"),
    [
        ("model.frequencies.json", ("}}", ",}}")),
        ("model.frequencies.json", ('"of"', "\u201cof\u201d")),
        ("model.frequencies.json", ("patients", "patient")),
        ("model.frequencies.json", (CLASSES[0], CLASSES[0][:-1])),
        ("model.frequencies.json.txt", ("", "")),
        ("Model.frequences.json", ("", "")),
    ],
)
def test_predict_warns_of_a_file_beside_the_release_that_it_cannot_use(release: Path, capsys, name: str, slip):
    text = json.dumps({"of": "x", "patients": dict.fromkeys(CLASSES, 7)}).replace(*slip)
    release.with_name(name).write_text(text, encoding="utf-8")
    assert "here" not in ask(release, release.parent)
    printed = capsys.readouterr()
    assert printed.out == ""
    assert name in printed.err


def test_predict_warns_of_a_link_that_leads_nowhere(release: Path, capsys):
    Prevalence.path_beside(release).symlink_to("unmounted/here.json")
    assert "here" not in ask(release, release.parent)
    assert "model.frequencies.json" in capsys.readouterr().err


def test_the_file_of_another_release_is_no_slip(release: Path, capsys):
    written(release.with_name("model2.frequencies.json"), **dict.fromkeys(CLASSES, 7))
    assert "here" not in ask(release, release.parent)
    assert "warning" not in capsys.readouterr().err


def test_exact_counts_that_an_older_fetch_left_are_not_revealed(release: Path):
    def answer_with(rare: int) -> dict[str, object]:
        patients = dict(zip(CLASSES, (rare, 40, 55, 5), strict=True))
        content = {"format": "datavector-frequencies/1", "of": "north", "patients": patients, "base": "sha256:0"}
        Prevalence.path_beside(release).write_text(json.dumps(content), encoding="utf-8")
        return ask(release, release.parent)

    assert answer_with(1) == answer_with(4) == answer_with(0) != answer_with(5)
    assert answer_with(1)["here"]["of"] == "north (100 patients)"


def test_the_other_side_of_a_rare_finding_does_not_reveal_it():
    def exported(rare: int) -> Prevalence:
        patients = {"no effusion": 56, "effusion": 40, "no nodule": 96 - rare, "nodule": rare}
        return Prevalence("north", patients).suppressed(5)

    assert exported(0) == exported(1) == exported(4) == exported(4).suppressed(5)
    assert exported(1).patients == {"no effusion": 56, "effusion": 40, "no nodule": 100, "nodule": 0}


def test_here_stays_where_every_class_is_small(release: Path):
    counts = Prevalence("north", dict(zip(CLASSES, (1, 2, 3, 4), strict=True)), "sha256:0")
    counts.suppressed(5).write(Prevalence.path_beside(release))
    prediction = ask(release, release.parent)
    assert prediction["here"]["probabilities"] == pytest.approx(prediction["probabilities"])
    assert prediction["here"]["of"] == "north (too few patients to count)"
