"""Comparing a release with the hospital's local model on the same patients."""

import csv
import json
import re
import shutil
import stat
from dataclasses import replace
from pathlib import Path
from unittest.mock import patch
from xml.etree import ElementTree

import numpy as np
import pytest
import torch

from agent.evaluation.baselines import run_baselines
from agent.evaluation.comparison_tables import table_paths, write_tables
from agent.evaluation.curves import Curves
from agent.evaluation.model_comparison import ON_OWN_CLASSES, Comparison
from datavector.backbones.factory import build_model, load_weights
from datavector.evaluation.gain import Outcome
from datavector.evaluation.patient_counts import softmax
from datavector.inference.prevalence import Prevalence
from datavector.labels import Classes, multilabel_classes
from datavector.personalisation.overview import BASE, OWN_MODEL, RELEASE
from datavector.training.inference import run_inference
from datavector.training.trainer import write_weights
from tests.datavector.release.pages.page_checks import text_of
from tests.datavector.training.samples import CLASSES, noisy_colours
from tests.datavector_trials.simulation.report.reference_auroc import auroc_by_pairs

IMAGES = noisy_colours(90, 4)
IMAGES = replace(IMAGES, records=tuple(replace(record, subgroups={"sex": "female"}) for record in IMAGES.records))

PREVALENCE = Prevalence("here", dict.fromkeys(CLASSES, 30))


def confident_logits(correct: int) -> np.ndarray:
    """Return confident logits for IMAGES, of which the first `correct` predict the true class."""
    labels = IMAGES.labels.numpy()
    predicted = np.where(np.arange(len(labels)) < correct, labels, (labels + 1) % 3)
    return np.asarray(8 * np.eye(3)[predicted], dtype=np.float32)


def make_comparison(**logits: np.ndarray) -> Comparison:
    names = {"release": RELEASE, "local": OWN_MODEL, "base": BASE}
    models = {names[name]: values for name, values in logits.items()}
    return Comparison("colours-1", CLASSES, IMAGES, models, PREVALENCE)


def gain_of(comparison: Comparison, metric: str = "balanced_accuracy") -> tuple[float, float]:
    """Return the release's gain over the own model, and half the width of its interval."""
    release = ON_OWN_CLASSES if comparison.untrained_classes() else RELEASE
    value, low, high = comparison.table.estimate(release, metric, minus=OWN_MODEL)
    return value, (high - low) / 2


def correct_predictions(comparison: Comparison) -> list[tuple[str, int, int]]:
    """Return each model's, without and with prevalence adjustment."""
    metrics = "accuracy", "adjusted_accuracy"
    return [(name, *(comparison.table.counts(name, metric)[0] for metric in metrics)) for name in comparison.logits]


def adjusted_true_positives(comparison: Comparison, label: str) -> int:
    return comparison.table.counts(RELEASE, "adjusted_sensitivity", label=label)[0]


def test_gain_over_local_model_is_reported_with_margin_of_error():
    better = make_comparison(release=confident_logits(90), local=confident_logits(60))
    assert gain_of(better) == (pytest.approx(1 / 3, abs=0.01), pytest.approx(0.1, abs=0.03))
    assert better.overview.gain(RELEASE, OWN_MODEL).outcome is Outcome.BETTER
    assert "+33.3 points" in better.overview.differences[0]
    worse = make_comparison(release=confident_logits(60), local=confident_logits(90))
    assert "clearly loses to your own model" in worse.verdict().text
    unclear = make_comparison(release=confident_logits(90), local=confident_logits(89))
    assert "too few to tell whether it beats your own model" in unclear.verdict().text
    assert "+1.1 points" in unclear.overview.differences[0]
    assert make_comparison(release=confident_logits(90)).overview.differences == []


@pytest.mark.parametrize(("identified", "noun"), [(0, "images"), (45, "samples"), (90, "patients")])
def test_page_counts_patients_only_if_all_images_have_ids(tmp_path: Path, identified: int, noun: str):
    records = [replace(record, group=str(index) * (index < identified)) for index, record in enumerate(IMAGES.records)]
    images = replace(IMAGES, records=tuple(records))
    replace(make_comparison(release=confident_logits(87), local=confident_logits(60)), images=images).write(
        tmp_path / "page.html"
    )
    text = text_of((tmp_path / "page.html").read_text(encoding="utf-8"))
    assert set(re.findall(r"(?:correct for \d+ of 90|Of 30) (\w+)", text)) == {noun}
    assert ("can be in both training and test data" in text) == (noun != "patients")
    assert "dark 97 % (83 to 99) 29 of 30 98 % (91 to 100) 59 of 60" in text


def test_summary_lists_worst_class_first_and_majority_class_baseline():
    labels = torch.tensor([0] * 10 + [1] * 60 + [2] * 20)
    wrong = [*range(3), *range(10, 16), *range(70, 80)]
    predicted = labels.numpy().copy()
    predicted[wrong] = (predicted[wrong] + 1) % 3
    logits = {RELEASE: np.asarray(8 * np.eye(3)[predicted], dtype=np.float32)}
    images = replace(IMAGES, labels=labels)
    is_ood = np.isin(range(90), [0, 5])
    comparison = Comparison("colours-1", CLASSES, images, logits, PREVALENCE, is_ood=is_ood)
    assert comparison.class_sentences() == [
        "Of 20 images with bright, 10 were detected.",
        "Of 10 images with dark, 6 were detected, and 2 got no prediction.",
        "Of 60 images with red, 54 were detected.",
    ]
    assert comparison.overall_sentences() == [
        "The release is correct for 70 of 90 images, if a refusal counts as wrong.",
        "Always predicting red would be correct for 60.",
        "The release flags 2 of 90 images as out of distribution.",
        "The tables below are of the other 88.",
    ]


def test_threshold_results_and_expected_counts_are_per_patient():
    """Each patient has two images."""
    records = [replace(record, group=f"{index // 6}, {index % 3}") for index, record in enumerate(IMAGES.records)]
    logits = confident_logits(90) / 4 + np.random.default_rng(1).normal(size=(90, 3)).astype(np.float32)
    points = {"red": {"specificity90": {"threshold": 0.5}}, "dark": {"sensitivity95": {"threshold": 0.3}}}
    images = replace(IMAGES, records=tuple(records))
    comparison = Comparison("colours-1", CLASSES, images, {RELEASE: logits}, PREVALENCE, points=points)
    odds = np.exp(logits.astype(float))
    probabilities = odds / odds.sum(axis=1, keepdims=True)
    scores = {
        name: [row for row, record in zip(probabilities, records, strict=True) if record.group == name]
        for name in comparison.patients
    }
    patients = [(int(name[-1]), np.mean(rows, axis=0)) for name, rows in scores.items()]
    for result, index, threshold in zip(comparison.threshold_results(), (0, 1), (0.3, 0.5), strict=True):
        above = [label == index for label, mean_scores in patients if mean_scores[index] >= threshold]
        assert (result.label, result.threshold) == (CLASSES[index], threshold)
        assert (result.true_positives.flagged, result.false_positives.flagged) == (sum(above), len(above) - sum(above))
        assert (result.true_positives.patients, result.false_positives.patients) == (15, 30)
    expected = [sum(mean_scores[index] for _, mean_scores in patients) for index in range(3)]
    assert [row.expected for row in comparison.by_class()] == pytest.approx(expected)


def test_local_model_is_compared_only_on_classes_it_was_trained_on():
    """The local model is right on the other classes, but gives the untrained class the highest logit."""
    local_logits = confident_logits(90)
    local_logits[:, 2] = 20
    comparison = replace(make_comparison(release=confident_logits(90), local=local_logits), training_counts=(30, 30, 0))
    assert gain_of(comparison) == (0, pytest.approx(0.06, abs=0.01))
    assert "has not learnt bright, which the AUROC leaves out" in comparison.overview.legend
    assert [(name, accuracy[:5], classes) for name, accuracy, classes, *_ in comparison.model_lines()[1:]] == [
        (RELEASE, "100.0", "3 of 3"),
        (ON_OWN_CLASSES, "100.0", "2 of 3"),
        (OWN_MODEL, "100.0", "2 of 3"),
    ]
    assert [comparison.table.get(OWN_MODEL, "auroc", label=label) is None for label in CLASSES] == [False, False, True]
    assert "+66.7" in replace(comparison, training_counts=()).overview.differences[0], (
        "without training counts, all classes are compared"
    )


def test_prevalence_adjusted_accuracy_is_compared_between_models():
    """Nine in ten patients are red, so prevalence adjustment helps models that barely separate red from dark."""
    labels = np.array([1] * 81 + [0] * 9)
    logits = np.zeros((90, 3), dtype=np.float32)
    logits[:, 0], logits[:, 2] = 0.5, -9  # both models predict dark for everyone
    local_logits = logits.copy()
    local_logits[:45, 0] = 9  # the local model does so confidently for half of the red patients
    images = replace(IMAGES, labels=torch.from_numpy(labels))
    prevalence = Prevalence("here", dict(zip(CLASSES, (9, 81, 0), strict=True)))
    comparison = Comparison("colours-1", CLASSES, images, {RELEASE: logits, OWN_MODEL: local_logits}, prevalence)
    assert correct_predictions(comparison) == [
        (RELEASE, 9, 81),
        (OWN_MODEL, 9, 36),
    ]
    assert gain_of(comparison, "adjusted_accuracy") == (pytest.approx(0.5), pytest.approx(0.11, abs=0.002))
    assert "is better than your own model: +50.0 points of adjusted accuracy" in comparison.adjusted_sentence()
    verdict = comparison.verdict()
    assert verdict.style == "warn"
    assert "Of 81 images with red, none was detected." in comparison.decision_summary().text, (
        "the box also names the worst class"
    )
    assert "+0.0 points" in comparison.overview.differences[0], "unadjusted, both models always predict dark"
    swapped = replace(comparison, logits={RELEASE: local_logits, OWN_MODEL: logits})
    assert "is worse than your own model" in swapped.adjusted_sentence()
    assert [(row.true_positives, adjusted_true_positives(comparison, row.label)) for row in comparison.by_class()] == [
        (9, 0),
        (0, 81),
        (0, 0),
    ]
    with_ood = replace(comparison, is_ood=np.arange(90) < 10)
    assert correct_predictions(with_ood) == [(RELEASE, 9, 71), (OWN_MODEL, 9, 36)], "OOD images are excluded"
    assert "10 got no prediction" in with_ood.decision_summary().text


def test_page_shows_models_subgroups_and_misclassified_images(tmp_path: Path):
    make_comparison(release=confident_logits(87), local=confident_logits(60), base=confident_logits(30)).write(
        tmp_path / "page.html"
    )
    page = (tmp_path / "page.html").read_text(encoding="utf-8")
    assert stat.S_IMODE((tmp_path / "page.html").stat().st_mode) == 0o600
    for text in (RELEASE, OWN_MODEL, BASE, "sex: female", "3 images of 90 were misclassified"):
        assert text in page
    assert page.count("data:image/png;base64,") == 3


@pytest.mark.parametrize("baseline", ["local", "base"])
def test_page_warns_of_weak_own_model_only_if_there_is_one(tmp_path: Path, baseline: str):
    make_comparison(release=confident_logits(87), **{baseline: confident_logits(60)}).write(tmp_path / "page.html")
    page = (tmp_path / "page.html").read_text(encoding="utf-8")
    assert ("may favour the others" in page) == (baseline == "local")


def test_multilabel_comparison_scores_each_finding_separately(tmp_path: Path):
    index = np.arange(90)
    labels = np.stack([index % 2, np.where(index < 30, index % 3 == 0, -1)], axis=1)

    def logits(wrong: int) -> np.ndarray:
        """Return confident logits, with the wrong effusion prediction for the first `wrong` images."""
        is_positive = np.where(labels < 0, 1, labels).astype(np.float32)
        is_positive[:wrong, 0] = 1 - is_positive[:wrong, 0]
        return np.stack([-8 * is_positive, 8 * is_positive - 8], axis=2).reshape(90, 4)

    images = replace(IMAGES, labels=torch.from_numpy(labels))
    logits_by_model = {RELEASE: logits(4), OWN_MODEL: logits(40)}
    findings = multilabel_classes(("effusion", "nodule"))
    comparison = Comparison(
        "films-1", findings, images, logits_by_model, Prevalence("here", dict.fromkeys(findings, 45))
    )
    assert [(row.label, row.patients, row.negatives) for row in comparison.by_class()] == [
        ("effusion", 45, 45),
        ("nodule", 10, 20),
    ]
    assert (
        comparison.class_sentences()[0]
        == "Of 45 images with effusion, 43 were detected, with 2 false positives among 45 others."
    )
    assert comparison.table.get(RELEASE, "balanced_accuracy").value == pytest.approx((1 - 4 / 90 + 1) / 2, abs=1e-3)
    assert gain_of(comparison) == (pytest.approx(0.2, abs=1e-3), pytest.approx(0.1, abs=0.06))
    _, (name, patients, _, scored_classes) = comparison.subgroup_lines()
    assert (name, patients, scored_classes) == ("sex: female", "90", "2 of 2")
    comparison.write(tmp_path / "page.html")
    page = (tmp_path / "page.html").read_text(encoding="utf-8")
    assert "4 predictions about findings of 90 images were wrong." in page
    assert "effusion, predicted as no effusion (100.0 %)" in page
    assert correct_predictions(comparison)[0] == (RELEASE, 90 - 4 + 30, 90 - 4 + 30)
    without_nodules = replace(comparison, training_counts=(45, 45, 0, 0))
    assert correct_predictions(without_nodules)[0] == (RELEASE, 86, 86), "the local model was not trained on nodules"
    assert adjusted_true_positives(without_nodules, "nodule") == 10
    all_positive = replace(comparison, images=replace(images, labels=torch.ones_like(images.labels)))
    assert "Missing for effusion: 0 with it, and 5 without it" in all_positive.verdict().text
    assert all_positive.class_sentences()[0].startswith("Of 90 images with effusion, 45 were detected")
    all_positive.write(tmp_path / "page.html")
    assert 'cx="nan"' not in (tmp_path / "page.html").read_text(encoding="utf-8")


def test_baselines_run_local_and_base_model(base, tuned, tmp_path):
    logits = run_baselines(base, tuned, IMAGES.images, (), tmp_path, "cpu")
    assert list(logits) == [OWN_MODEL, BASE]
    network = build_model(base)
    load_weights(network, base, tuned)
    np.testing.assert_allclose(logits[OWN_MODEL], run_inference(network, base, IMAGES.images).logits, rtol=1e-5)
    assert list(run_baselines(base, None, IMAGES.images, (), tmp_path, "cpu")) == [BASE]


def test_baselines_run_again_only_for_other_images_or_another_own_model(base, tuned, tmp_path):
    copied = Path(shutil.copy(tuned, tmp_path))

    def run(images):
        logits = run_baselines(base, copied, images, (), tmp_path / "cache", "cpu")
        (cached,) = (tmp_path / "cache").iterdir()
        assert cached.stat().st_mode & 0o777 == 0o600
        return logits

    first = run(IMAGES.images)
    with patch("agent.evaluation.baselines.build_model", side_effect=AssertionError):
        np.testing.assert_equal(run(IMAGES.images), first)
    assert not np.array_equal(run(255 - IMAGES.images)[OWN_MODEL], first[OWN_MODEL])
    write_weights(copied, base, build_model(base))
    untrained = run(255 - IMAGES.images)
    np.testing.assert_array_equal(untrained[OWN_MODEL], untrained[BASE])


def test_json_and_csv_have_the_figures_of_the_page(tmp_path: Path):
    comparison = make_comparison(release=confident_logits(90), local=confident_logits(60))
    write_tables(comparison, tmp_path / "page.html")
    json_path, csv_path = table_paths(tmp_path / "page.html")
    figures = json.loads(json_path.read_bytes())["figures"]
    values = {(row["model"], row["metric"], row["minus"]): row["value"] for row in figures}
    assert values["own", "accuracy", ""] == pytest.approx(60 / 90, abs=1e-3)
    assert values["release", "balanced_accuracy", "own"] == pytest.approx(1 / 3)
    rows = csv.DictReader(csv_path.read_text(encoding="utf-8-sig").splitlines())
    assert [float(row["value"]) for row in rows] == pytest.approx([row["value"] for row in figures], abs=1e-4)
    assert {path.stat().st_mode & 0o777 for path in (json_path, csv_path)} == {0o600}


def test_summary_tells_people_from_patient_label_pairs():
    records = tuple(replace(record, group=f"p{index // 2}") for index, record in enumerate(IMAGES.records))
    comparison = replace(make_comparison(release=confident_logits(90)), images=replace(IMAGES, records=records))
    assert comparison.overall_sentences()[0].endswith("90 of 90 patient-label pairs of 45 patients.")


def test_verdict_is_about_the_release_as_served_if_the_hospital_lacks_a_class():
    labels = np.arange(90) % 2
    local = np.float32(8) * np.eye(3, dtype=np.float32)[labels]
    release = local.copy()
    release[:30, 2] = 20
    comparison = replace(
        make_comparison(release=release, local=local),
        images=replace(IMAGES, labels=torch.from_numpy(labels)),
        training_counts=(9, 9, 0),
    )
    assert ("clearly loses to your own model" in comparison.verdict().text, gain_of(comparison)[0]) == (True, 0)


def test_page_opens_with_the_three_models_and_its_preview_claims_no_decisions(tmp_path: Path):
    comparison = replace(
        make_comparison(release=confident_logits(70), local=2 * confident_logits(85)),
        training_counts=(9, 9, 9),
        points={CLASSES[0]: {"sensitivity95": {"threshold": 0.1}, "specificity90": {"threshold": 0.5}}},
        is_ood=np.zeros(90, dtype=bool),
        is_independent=True,
    )
    comparison.write(tmp_path / "page.html")
    page = text_of((tmp_path / "page.html").read_text(encoding="utf-8"))
    assert re.search(r"of 90 images your own model 5 .*? the release 20 .*? the personalised model 5 ", page)
    assert "colours-1 Serve the personalised model" in page
    assert ("is a preview" in page, "Decisions of the personalised model" in page) == (True, False)
    assert len(replace(comparison, is_independent=False).overview.models) == 2


def test_prevalence_adjustment_is_not_in_the_open_part_of_the_page(tmp_path: Path):
    logits = dict.fromkeys((RELEASE, OWN_MODEL), confident_logits(80))
    Comparison("colours-1", CLASSES, IMAGES, logits, PREVALENCE).write(tmp_path / "page.html")
    parts = (tmp_path / "page.html").read_text(encoding="utf-8").split("<details>")
    assert ["prevalence" in part for part in parts] == [False, True]


def test_headline_gain_is_the_difference_in_the_table_despite_abstentions():
    comparison = make_comparison(release=confident_logits(90), local=confident_logits(60))
    comparison = replace(comparison, is_ood=np.arange(90) >= 75)
    release, local = (comparison.table.get(name, "balanced_accuracy").value for name in (RELEASE, OWN_MODEL))
    assert gain_of(comparison)[0] == pytest.approx(release - local)


def test_without_an_own_model_nothing_is_said_of_a_personalised_one(tmp_path: Path):
    comparison = replace(make_comparison(release=confident_logits(85), base=confident_logits(40)), is_independent=True)
    comparison.write(tmp_path / "page.html")
    write_tables(comparison, tmp_path / "page.html")
    assert [*comparison.overview.models] == [RELEASE]
    assert "personalised" not in text_of((tmp_path / "page.html").read_text(encoding="utf-8"))
    assert "personalised" not in (tmp_path / "page.metrics.csv").read_text(encoding="utf-8")


def test_errors_are_named_below_the_folder_of_all_images():
    paths = [Path(f"/study/north/../images/{record.label}/{index}.png") for index, record in enumerate(IMAGES.records)]
    records = tuple(replace(record, path=path) for record, path in zip(IMAGES.records, paths, strict=True))
    comparison = replace(make_comparison(release=confident_logits(89)), images=replace(IMAGES, records=records))
    assert comparison.image_folder == "/study/images"
    assert [example.name for example in comparison.error_examples()] == ["bright/89.png"]


def test_curves_and_brier_score_are_those_of_the_exact_scores(tmp_path: Path):
    classes = Classes(["a & <b>", *CLASSES[1:]])
    logits = np.round(confident_logits(90) / 8 + np.random.default_rng(0).normal(size=(90, 3)))  # with ties
    comparison = Comparison("colours-1", classes, IMAGES, {RELEASE: logits}, Prevalence("", dict.fromkeys(classes, 9)))
    scores = softmax(logits, 3)
    truth = np.eye(3)[IMAGES.labels.numpy()]
    assert comparison.table.get(RELEASE, "brier_score").value == pytest.approx(np.mean((scores - truth) ** 2))
    for index, (label, (roc, calibration)) in enumerate(comparison.curves().items()):
        alarms, sensitivities = np.transpose(roc)
        assert (roc[0], roc[-1]) == ((0, 0), (1, 1))
        assert np.trapezoid(sensitivities, alarms) == pytest.approx(
            auroc_by_pairs(scores[:, index], truth[:, index] > 0)
        )
        brier = comparison.table.get(RELEASE, "brier_score", label=label).value
        assert brier == pytest.approx(np.mean((scores - truth)[:, index] ** 2))
        assert calibration[0][1].value < calibration[-1][1].value
    comparison.write_curves(tmp_path / "curves.svg")
    image = ElementTree.parse(tmp_path / "curves.svg")
    assert len(image.findall(".//{*}polyline")) == 3
    assert classes[0] in [text.text for text in image.iterfind(".//{*}text")]


def test_calibration_plot_keeps_equal_scores_in_one_group():
    scores = np.repeat([0.1, 0.8], [70, 30])
    is_positive = np.isin(range(100), [*range(7), *range(70, 85)])
    groups = Curves.compute(is_positive, scores).calibration
    assert [(score, share.value) for score, share in groups] == [pytest.approx((0.1, 0.1)), pytest.approx((0.8, 0.5))]
