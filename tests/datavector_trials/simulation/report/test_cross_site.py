from dataclasses import replace

import numpy as np
import pytest

from datavector.evaluation.bootstrap import bootstrap
from datavector.labels import UNKNOWN
from datavector_trials.simulation.options import RowKind
from datavector_trials.simulation.report.chart import draw_chart
from datavector_trials.simulation.report.cross_site import CrossSite, ModelLogits, Question
from datavector_trials.simulation.report.results import Row, SimulationResult
from datavector_trials.simulation.report.verdict import with_verdict
from datavector_trials.simulation.report.within_hospitals import StratifiedSamples

LABELS = np.repeat([0, 1, 0, 1], [10, 40, 40, 10])
TEST = StratifiedSamples(LABELS, [*map(str, range(100))], ["north"] * 50 + ["south"] * 50)
IS_NORTH = TEST.is_at("north")


def model(kind, scores, hospital=""):
    return ModelLogits(f"{hospital} {kind}".strip(), RowKind(kind), np.outer(scores, [0.0, 1]), hospital)


ALONE = [model("alone", LABELS * IS_NORTH, "north"), model("alone", LABELS * ~IS_NORTH, "south")]


def compare(models, test=TEST):
    rows = [Row(model.kind, model.model, test.bootstrap_all_metrics(model.logits)) for model in models]
    matrix = CrossSite.compute(test, models, {}) if test.ranked_classes else None
    result = SimulationResult(rows, 100, 100, cross_site=matrix)
    return with_verdict(result)


def test_verdict_is_a_tie_at_home_and_a_gain_elsewhere():
    result = compare([*ALONE, model("merged", LABELS)])
    assert [row.aurocs for row in result.cross_site.rows] == [[1, 0.5], [0.5, 1], [1, 1]]
    assert result.verdict[1:] == [
        "- At home: it is not clearly better or worse than training alone: +0.0 (-0.4 to +0.4).",
        "- At home with personalised model: cannot be answered, as no model was personalised.",
        "- At other hospitals: it is better than a hospital that trains alone, on average: +50.0 (+46.6 to +53.4).",
        "- Against pooled training: not compared, as there is no model `pooled`: see --rows.",
    ]


@pytest.mark.parametrize(
    ("models", "test", "answer"),
    [
        (
            [*ALONE, model("merged", LABELS)],
            TEST,
            "Joining helps: against training alone, it gains on other hospitals'",
        ),
        ([*ALONE, model("merged", LABELS)], TEST.at(()), "Joining helps: against training alone, it gains for the"),
        ([*ALONE, model("merged", LABELS - 5)], TEST, "Joining has a price"),
        ([*ALONE, model("merged", IS_NORTH)], TEST, "Joining gives no useful model"),
        ([model("alone", LABELS, "north"), model("merged", LABELS - 5)], TEST, "Joining does not help"),
        ([model("alone", LABELS, "north"), model("merged", LABELS)], TEST, "Whether joining helps is not clear"),
        ([model("merged", LABELS)], TEST, "Whether joining helps cannot be answered"),
    ],
)
def test_output_opens_with_one_answer(models, test, answer):
    result = compare(models, test)
    assert all(text.startswith(answer) for text in (result.summary(), repr(result), result.to_dict()["answer"]))


def test_model_that_knows_only_the_hospital_loses_and_gets_a_warning():
    result = compare([*ALONE, model("merged", IS_NORTH), model("pooled", LABELS)])
    assert result.cross_site.gains[Question.POOLED].overall.value == -0.5
    assert "It is no better than guessing" in result.verdict[1]
    assert "It loses to the model of north -50.0" in result.verdict[2]
    assert "pooled AUROC, 80.0, is clearly higher than the 50.0" in result.verdict[-1]


def test_without_hospitals_only_pooled_training_and_the_best_hospital_are_compared():
    result = compare([*ALONE, model("merged", LABELS), model("pooled", LABELS)], TEST.at(()))
    assert ["name no hospital" in line for line in result.verdict[1:]] == [True, False, False]
    assert "better than the best single hospital (north alone): +10.0" in result.verdict[-1]


def test_hospitals_with_one_class_each_get_pooled_figures_and_a_warning():
    test = replace(TEST, hospitals=[("north", "south")[label] for label in LABELS])
    result = compare([*ALONE, model("merged", LABELS)], test)
    assert result.to_dict()["rows"][0]["auroc_within"]["value"] is None
    assert "may reward recognising the hospital" in result.verdict[1]


def test_hospital_with_too_few_patients_has_no_figure_and_is_named(tmp_path):
    result = compare([*ALONE, model("merged", LABELS)], replace(TEST, hospitals=["north"] * 98 + ["south"] * 2))
    assert result.to_dict()["cross_site"]["rows"][-1]["aurocs"] == [1, None]
    assert "too few to judge the model of south" in result.verdict[1]
    draw_chart(result, tmp_path / "chart.png")


def test_verdict_names_a_loss_in_balanced_accuracy_that_the_auroc_hides():
    result = compare([model("merged", LABELS - 5), model("pooled", LABELS - 0.5)])
    assert result.cross_site.gains[Question.POOLED].overall.value == 0
    assert "worse than pooled training in balanced accuracy: -50.0" in result.verdict[-1]


def test_single_hospital_has_the_pooled_auroc():
    estimates = replace(TEST, hospitals=["north"] * 100).bootstrap_all_metrics(ALONE[0].logits).estimates()
    within, pooled = estimates["auroc_within"], estimates["auroc"]
    assert within.value == pytest.approx(pooled.value)
    assert pooled.low <= within.low < within.high <= pooled.high


def test_class_with_two_patients_does_not_decide_a_hospitals_figure():
    labels = np.repeat([0, 1, 2], [20, 20, 10])
    patients = [*map(str, range(40)), *"ab" * 5]
    logits = np.array([[9.0, 0, 8], [0, 9, 8], [0, 0, -9]])[labels]
    assert StratifiedSamples(labels, patients, ["north"] * 50).auroc(logits) == 1
    assert bootstrap(logits, labels, patients, min_patients=5).samples[0].tolist() == [0.8, 1, 1]


def test_hospitals_weigh_by_their_pairs_and_unknown_labels_are_skipped():
    labels = np.where(np.arange(100) < 5, UNKNOWN, LABELS)[:, None]
    assert replace(TEST, labels=labels).auroc(ALONE[0].logits) == pytest.approx((200 * 1 + 400 * 0.5) / 600)


def test_verdict_names_the_hospital_at_which_the_model_guesses():
    assert "At south it is no better than guessing" in compare([model("merged", LABELS * IS_NORTH)]).verdict[1]
