"""The DICOM result objects: the structured report and the result page."""

import shutil
import subprocess
from dataclasses import replace
from datetime import UTC, datetime
from pathlib import Path
from typing import Any

import numpy as np
import pytest
from pydicom import Dataset, dcmread

from datavector.apps.pacs.predictions import SamplePrediction
from datavector.apps.pacs.result_objects import Result, build_result
from datavector.apps.pacs.result_page import Block, _block_lines
from datavector.data import ImageDataset
from datavector.errors import DataError
from datavector.inference.predict import Model, predict_with_model
from datavector.labels import Classes
from datavector.release import OOD_SCORE
from tests.datavector.apps.pacs.conftest import WriteStudy
from tests.datavector.inference.sample_results import MODEL
from tests.datavector.release.samples import CLASSES, INPUT

LABEL = CLASSES[0]
NOW = datetime(2026, 1, 2, 3, 4, tzinfo=UTC)


@pytest.fixture
def sample(release: Path, write_study: WriteStudy) -> SamplePrediction:
    (prediction,) = predict_with_model(Model.open(release, None), write_study(), None, "")
    return SamplePrediction(prediction, [(Path(image["image"]), image["frame"]) for image in prediction["images"]])


def report_content(report: Dataset) -> dict[str, set[str]]:
    """Return the values in a structured report's content tree, by concept name."""
    content: dict[str, set[str]] = {}

    def walk(item: Dataset) -> None:
        for part in item.get("ContentSequence", ()):
            name = part.ConceptNameCodeSequence[0].CodeMeaning if "ConceptNameCodeSequence" in part else ""
            if part.ValueType == "CODE":
                content.setdefault(name, set()).add(part.ConceptCodeSequence[0].CodeMeaning)
            elif part.ValueType == "NUM":
                content.setdefault(name, set()).add(str(part.MeasuredValueSequence[0].NumericValue))
            elif part.ValueType == "IMAGE":
                content.setdefault("image", set()).add(part.ReferencedSOPSequence[0].ReferencedSOPInstanceUID)
            walk(part)

    walk(report)
    return content


def build_result_with(sample: SamplePrediction, **changes: Any) -> Result:
    return build_result([SamplePrediction({**sample.prediction, **changes}, sample.images)], INPUT, NOW)


def test_result_objects_are_valid_and_carry_patient_and_study_ids(sample: SamplePrediction, tmp_path: Path):
    for dataset in build_result([sample], INPUT, NOW):
        dataset.save_as(tmp_path / "object.dcm", enforce_file_format=True)
        saved = dcmread(tmp_path / "object.dcm")
        assert (str(saved.PatientName), saved.PatientID, saved.StudyInstanceUID) == ("Müller^Jörg", "P7", "1.2.3")
        if shutil.which("dciodvfy"):
            validator_output = subprocess.run(
                ["dciodvfy", tmp_path / "object.dcm"], capture_output=True, text=True
            ).stderr
            assert "Error" not in validator_output, validator_output


def test_report_contains_each_score_and_its_decisive_image(sample: SamplePrediction):
    content = report_content(build_result([sample], INPUT, NOW).report)
    for label, score in sample.prediction["probabilities"].items():
        assert content[f"Score for {label}"] == {str(round(score, 4))}
    uid_by_path = {path: dcmread(path).SOPInstanceUID for path, _ in sample.images}
    assert content["image"] == {uid_by_path[sample.decisive_image(label)[0]] for label in CLASSES}


def test_report_omits_scores_for_out_of_distribution_study(sample: SamplePrediction):
    content = report_content(build_result_with(sample, is_ood=True).report)
    assert content["Unlike all that the model knows"] == {"Yes"}
    assert not [name for name in content if "Score" in name or "Reaches" in name]


@pytest.mark.parametrize(
    ("above", "coded"),
    [
        (None, "Unknown"),
        ({LABEL: None}, "Unknown"),
        ({}, "No"),
        ({LABEL: ["sensitivity95"]}, "sensitivity95"),
    ],
)
def test_missing_threshold_is_reported_as_unknown_rather_than_no(sample: SamplePrediction, above, coded: str):
    assert report_content(build_result_with(sample, above=above).report)[f"Reaches a threshold for {LABEL}"] == {coded}


@pytest.mark.parametrize(
    ("model", "words"),
    [
        (MODEL, ["positive", "indeterminate", "negative"]),
        (replace(MODEL, thresholds={}), 3 * ["none: no thresholds yet"]),
    ],
)
def test_page_has_the_decisions_of_other_outputs(sample: SamplePrediction, model: Model, words: list[str]):
    prediction = model.to_prediction({"probabilities": np.array([[0.7, 0.2, 0.1]]), OOD_SCORE: np.array([[0.5]])})
    decided = SamplePrediction.of(prediction, sample.images, model)
    lines = _block_lines(Block(prediction, None, "", decisions=decided.decisions))
    assert [line[2].text for line in lines if len(line) == 3] == ["decision", *words]
    page, blank = (build_result([variant], INPUT, NOW).page for variant in (decided, decided._replace(decisions={})))
    assert page.PixelData != blank.PixelData


def test_malformed_dates_times_and_sex_are_normalised_or_blanked(release: Path, write_study: WriteStudy):
    paths = write_study(PatientSex="W", StudyDate="2026.12.24", StudyTime="08:15:00", PatientBirthDate="unknown")
    (prediction,) = predict_with_model(Model.open(release, None), paths, None, "")
    report, _ = build_result([SamplePrediction(prediction, [(path, 0) for path in paths])], INPUT, NOW)
    assert (report.PatientSex, report.StudyDate, report.StudyTime) == ("", "20261224", "081500")
    assert report.PatientBirthDate == ""


def test_result_for_non_dicom_file_is_rejected(sample: SamplePrediction, tmp_path: Path):
    (tmp_path / "scan.png").write_bytes(b"\x89PNG")
    with pytest.raises(DataError, match="does not say to which DICOM study it belongs"):
        build_result([sample._replace(images=[(tmp_path / "scan.png", 0)] * 3)], INPUT, NOW)


def test_result_objects_are_excluded_from_model_input(sample: SamplePrediction, tmp_path: Path):
    folder = sample.images[0][0].parent
    for name, result_object in build_result([sample], replace(INPUT, size=64), NOW)._asdict().items():
        result_object.save_as(folder / f"{name}.dcm", enforce_file_format=True)
    dataset = ImageDataset.from_case_files([folder], Classes(CLASSES, max_images=5))
    assert sorted(dataset.image_refs) == sorted(sample.images)
    assert dataset.case_notes == ["Left out: 2 model predictions."]


@pytest.mark.parametrize("field", ["intended_use", "headline", "warning"])
def test_page_shows_each_text_even_if_the_font_lacks_its_script(sample, field):
    samples = [sample._replace(**{field: text}) for text in ("肺炎", "肺炎", "正常")]
    first, same, other = (build_result([variant], INPUT, NOW).page.PixelData for variant in samples)
    assert first == same != other
