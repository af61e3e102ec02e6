"""Releases of multi-label models."""

import json
import re
import shutil
from pathlib import Path

import numpy as np
import onnx
import pytest
from PIL import Image

from datavector.artifacts.base_model import BaseModelFolder
from datavector.base_creation.trace_base_model import ServedNetwork, torch_logits
from datavector.errors import UsageError
from datavector.evaluation.patient_counts import EvaluationResults, PatientEvaluation, evaluate_logits, softmax
from datavector.inference.predict import Model
from datavector.release import CARD_ITEMS_FILE, DESCRIPTION_FILE, MODEL_FILE
from datavector.release.formats import parse_description
from datavector.release.graph.onnx_graph import extract_features
from datavector.release.graph.onnx_session import open_model
from datavector.release.graph.parity_probes import generate_probes
from datavector.release.lineage import left_out_results, read_description, thresholds
from datavector.release.pooled_results import evaluate_reference_set, pool_scores
from datavector.release.verify import verify_release
from tests.datavector.inference.raw_predictions import predict
from tests.datavector.inference.sample_results import write_prevalence
from tests.datavector.release.pages.page_checks import text_of
from tests.datavector.release.rewrite import rewrite
from tests.datavector.release.samples import FINDINGS, INPUT, release_multilabel, tiny, train

TRAINING_COUNTS = {"north": [[60, 40], [0, 0]], "south": [[0, 0], [60, 20]]}


@pytest.fixture(scope="module")
def release(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """A multi-label release without evaluation results. Do not modify it."""
    return release_multilabel(tmp_path_factory.mktemp("films"), taught=TRAINING_COUNTS)


def hospital_result(effusions: int, nodules: int, num_correct: int = 30) -> PatientEvaluation:
    """Evaluate 40 patients, of whom the first `effusions` and `nodules` are positive; -1 means not annotated.

    The predictions are correct for the first `num_correct` patients.
    """
    index = np.arange(40)
    labels = np.stack([np.where(positives < 0, -1, index < positives) for positives in (effusions, nodules)], axis=1)
    logits = np.where((labels == 1) == (index < num_correct)[:, None], 2.0, -2.0)
    return PatientEvaluation(evaluate_logits(labels, np.stack([-logits, logits], axis=2).reshape(40, 4)))


@pytest.fixture(scope="module")
def evaluated_release(release: Path, tmp_path_factory: pytest.TempPathFactory) -> Path:
    """The release as evaluated by two hospitals, one of which annotates only effusions."""
    folder = Path(shutil.copytree(release, tmp_path_factory.mktemp("tried") / "release"))
    rewrite(folder, {"north": hospital_result(15, -1), "west": hospital_result(20, 12)}, {"north", "south"})
    return folder


def test_multilabel_onnx_model_outputs_one_probability_per_finding(release: Path) -> None:
    report = verify_release(release)
    assert report.ok, report.checks
    images = generate_probes(INPUT)[0]
    logits, probabilities = open_model(release / MODEL_FILE).run(["logits", "probabilities"], {"images": images})
    base = BaseModelFolder.load(release.with_name("base"))
    (pair_logits,) = torch_logits(ServedNetwork(train(tiny()), base.input), [images])
    np.testing.assert_allclose(logits, pair_logits[:, 1::2] - pair_logits[:, ::2], atol=1e-4)
    np.testing.assert_allclose(probabilities, softmax(pair_logits, 2)[:, 1::2], atol=1e-5)
    assert (release / "labels.txt").read_text(encoding="utf-8").splitlines() == list(FINDINGS)
    assert (release / "config.pbtxt").read_text().count("dims: [ 2 ]") == 2


def test_extract_features_works_for_multilabel_model(release: Path) -> None:
    base = BaseModelFolder.load(release.with_name("base"))
    images = np.random.default_rng(0).integers(0, 256, (3, INPUT.size, INPUT.size, 3), np.uint8)
    assert extract_features(base, release.with_name("weights"), images).shape == (3, base.features)


def test_predict_lists_findings_with_probability_of_at_least_half(
    release: Path, evaluated_release: Path, tmp_path: Path
) -> None:
    Image.fromarray(generate_probes(INPUT)[0][0]).save(tmp_path / "film.png")
    (prediction,) = predict(evaluated_release, [tmp_path / "film.png"])
    assert list(prediction["probabilities"]) == list(FINDINGS)
    write_prevalence(tmp_path / "here.json", {"no effusion": 99, "effusion": 1, "no nodule": 1, "nodule": 1})
    adjusted = next(predict(evaluated_release, [tmp_path / "film.png"], prevalence=tmp_path / "here.json"))["adjusted"]
    assert adjusted["probabilities"]["effusion"] < prediction["probabilities"]["effusion"]
    assert adjusted["probabilities"]["nodule"] == pytest.approx(prediction["probabilities"]["nodule"])
    write_prevalence(tmp_path / "here.json", {"effusion": 1, "nodule": 1})
    with pytest.raises(UsageError, match="lack 'no effusion'; say how many patients"):
        predict(evaluated_release, [tmp_path / "film.png"], prevalence=tmp_path / "here.json")
    model = Model.open(evaluated_release, None)

    def to_prediction(*probabilities: float) -> dict:
        return model.to_prediction({"probabilities": np.array([probabilities])})

    assert set(to_prediction(0.99, 0.99)["above"]) == set(FINDINGS)
    assert parse_description(onnx.load(release / MODEL_FILE).doc_string)["multilabel"], "the ONNX file has it too"


def test_multilabel_release_declares_minimum_version(release: Path) -> None:
    description = json.loads((release / DESCRIPTION_FILE).read_text(encoding="utf-8"))
    assert (description["format"], description["needs"]) == ("datavector-release/7", "0.23.0")
    assert description["several"] is True
    assert description["classes"] == list(FINDINGS)


def test_finding_metrics_use_only_annotated_patients(evaluated_release: Path) -> None:
    evaluation = json.loads((evaluated_release / DESCRIPTION_FILE).read_text(encoding="utf-8"))["evaluation"]
    assert [(metrics["patients"], metrics["others"]) for metrics in evaluation["byClass"]] == [(35, 45), (12, 28)]
    assert evaluation["confusion"] == [[[25, 20], [0, 35]], [[18, 10], [0, 12]]]
    north = evaluation["hospitals"]["north"]
    overall = evaluation["all"]
    assert north["findings"] == [[25, 15], [0, 0]]
    assert (north["images"], overall["images"]) == (40, 80)
    assert north["balancedAccuracy"] == pytest.approx((15 / 25 + 1) / 2)
    assert overall["balancedAccuracy"] == pytest.approx(((25 / 45 + 1) / 2 + (18 / 28 + 1) / 2) / 2, abs=1e-4)
    assert overall["balancedMargin"] > 0.05, "both findings are measured on the same patients"


def test_balanced_accuracy_omits_finding_without_positives() -> None:
    both = evaluate_reference_set(hospital_result(15, 0, num_correct=35).counts)["site"]
    only_effusion = evaluate_reference_set(hospital_result(15, -1, num_correct=35).counts)["site"]
    assert both["balancedAccuracy"] == pytest.approx((20 / 25 + 1) / 2)
    assert both["balancedMargin"] == only_effusion["balancedMargin"]


def test_pool_scores_does_not_cap_only_hospital_annotating_a_finding() -> None:
    large = hospital_result(15, -1).counts
    large = EvaluationResults(100 * large.confusion, large.bins, 100 * large.scores, is_multilabel=True)
    pooled = pool_scores([large, hospital_result(-1, 12).counts])
    assert pooled is not None
    assert pooled.sum(axis=2)[1::2].tolist() == [[2500, 1500], [28, 12]]


def test_multilabel_report_shows_annotating_hospitals_and_misses_per_finding(
    release: Path, evaluated_release: Path
) -> None:
    text = text_of((evaluated_release / "report.html").read_text(encoding="utf-8"))
    assert "An image classifier for 2 findings: effusion, nodule. An image may have several of them, or none." in text
    assert "effusion north (40 of 100) north (15 of 40), west (20 of 40)" in text
    assert "nodule south (20 of 80) west (12 of 40)" in text
    assert "effusion 100 % (90 to 100) 35 of 35 56 % (41 to 69) 25 of 45" in text
    assert "nodule 100 % (76 to 100) 12 of 12 64 % (46 to 79) 18 of 28" in text
    assert "finding detected missed detected, missed effusion 35 of 35 0 nodule 12 of 12 0" in text
    assert "effusion threshold score sensitivity specificity sensitivity95" in text
    assert not re.search(r"\bclass(es)?\b", text)
    unevaluated_text = text_of((release / "report.html").read_text(encoding="utf-8"))
    assert "nodule only one hospital south (20 of 80) no hospital" in unevaluated_text


def test_model_card_lists_findings_labelled_by_only_one_hospital(release: Path) -> None:
    texts = {
        item["title"]: item["text"]
        for item in json.loads((release / CARD_ITEMS_FILE).read_text(encoding="utf-8"))["items"]
    }
    assert texts["Findings labelled by only one hospital"] == "effusion, nodule"
    assert texts["Output"].startswith("A probability for each finding.")


def test_new_state_renders_multilabel_report(release: Path, tmp_path: Path) -> None:
    release_copy = Path(shutil.copytree(release, tmp_path / "release"))
    rewrite(release_copy, about={"purpose": "to sort films"})
    assert "to sort films" in (release_copy / "report.html").read_text(encoding="utf-8")
    assert verify_release(release_copy).ok


def result_with_signal(*signals: float, seed: int = 0) -> PatientEvaluation:
    """Evaluate 200 patients. A finding with a negative signal is worse than chance."""
    random = np.random.default_rng(seed)
    labels = random.integers(2, size=(200, 2))
    logits = random.normal((labels - 0.5) * signals)
    return PatientEvaluation(evaluate_logits(labels, np.stack([-logits, logits], axis=2).reshape(200, 4)))


def test_weak_finding_costs_only_its_own_thresholds(release: Path, tmp_path: Path) -> None:
    folder = shutil.copytree(release, tmp_path / "release")

    def thresholds_from(**hospitals: PatientEvaluation) -> dict[str, dict[str, float]]:
        rewrite(folder, hospitals, interim=True)
        return thresholds(read_description(folder))

    good, weak = FINDINGS
    south = result_with_signal(1, 1, seed=1)
    assert thresholds_from(north=result_with_signal(2, -2)).keys() == {good}
    expected = {
        good: thresholds_from(north=result_with_signal(2, 2), south=south)[good],
        weak: thresholds_from(south=south)[weak],
    }
    assert thresholds_from(north=result_with_signal(2, -2), south=south) == expected
    page = (folder / "report.html").read_text()
    assert [f"{finding}, without north" in page for finding in FINDINGS] == [False, True]
    assert f"are not used for thresholds or calibration of {weak}." in page


def test_release_that_left_out_all_findings_counts_as_outdated(release: Path, tmp_path: Path) -> None:
    folder = shutil.copytree(release, tmp_path / "release")
    rewrite(folder, {"north": result_with_signal(2, -2)})
    description = json.loads((folder / DESCRIPTION_FILE).read_text())
    del description["evaluation"]["hospitals"]["north"]["leftOutByFinding"]
    (tmp_path / DESCRIPTION_FILE).write_text(json.dumps(description))
    assert (left_out_results(folder), left_out_results(tmp_path)) == ({"north": (1,)}, {"north": None})
