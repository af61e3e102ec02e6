import re
from dataclasses import replace

import numpy as np
import pytest

from datavector.evaluation.bootstrap import ACCURACY, AUROC, AUROC_WITHIN, bootstrap
from datavector.evaluation.gain import Gain, Outcome
from datavector.evaluation.samples import Samples
from datavector.labels import UNKNOWN, Classes, multilabel_classes
from datavector.personalisation.choice import HeldOut
from datavector.personalisation.overview import OWN_MODEL, RELEASE, Overview, Predictions
from datavector_trials.simulation.options import RowKind
from datavector_trials.simulation.report import comparisons
from datavector_trials.simulation.report.chart import draw_chart
from datavector_trials.simulation.report.comparisons import ModelLogits
from datavector_trials.simulation.report.results import AT_HOME, Question
from datavector_trials.simulation.report.verdict import with_verdict

LABELS = np.repeat([0, 1, 0, 1], [10, 40, 40, 10])
TEST = Samples(Classes("ab"), LABELS, [*map(str, range(100))], ["north"] * 50 + ["south"] * 50)
UNNAMED = replace(TEST, hospitals=[""] * 100)
IS_NORTH = TEST.is_at("north")


def model(kind, scores, hospital=""):
    return ModelLogits(f"{hospital} {kind}".strip(), RowKind(kind), np.outer(scores, [0.0, 1]), hospital)


ALONE = [model("alone", LABELS * IS_NORTH, "north"), model("alone", LABELS * ~IS_NORTH, "south")]


def compare(models, test=TEST):
    return with_verdict(comparisons.compare(test, models))


def aurocs(result, name):
    return [figure and figure.value for figure in result.matrix_row(name)[:-1]]


def test_verdict_is_a_tie_at_home_and_a_gain_elsewhere():
    result = compare([*ALONE, model("merged", LABELS)])
    assert [aurocs(result, name) for name in result.matrix_models] == [[1, 0.5], [0.5, 1], [1, 1]]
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
        ([*ALONE, model("merged", LABELS)], UNNAMED, "Joining helps: against training alone, it gains for the"),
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
    assert result.gains[Question.POOLED].auroc.value == -0.5
    assert "It is no better than guessing" in result.verdict[1]
    assert "It loses to the model of north -50.0" in result.verdict[2]
    assert "pooled AUROC, 80.0, is clearly higher than the 50.0" in result.verdict[-1]


def test_without_hospitals_only_pooled_training_and_the_best_hospital_are_compared():
    result = compare([*ALONE, model("merged", LABELS), model("pooled", LABELS)], UNNAMED)
    assert ["name no hospital" in line for line in result.verdict[1:]] == [True, False, False]
    assert "better than the best single hospital in each metric: +10.0" in result.verdict[-1]


def test_hospitals_with_one_class_each_get_pooled_figures_and_a_warning():
    test = replace(TEST, hospitals=[("north", "south")[label] for label in LABELS])
    result = compare([*ALONE, model("merged", LABELS)], test)
    assert result.to_dict()["rows"][0]["auroc_within"]["value"] is None
    assert "may reward recognising the hospital" in result.verdict[1]


def test_hospital_with_too_few_patients_has_no_figure_and_is_named(tmp_path):
    result = compare([*ALONE, model("merged", LABELS)], replace(TEST, hospitals=["north"] * 98 + ["south"] * 2))
    assert aurocs(result, "merged") == [1, None]
    assert "too few to judge the model of south" in result.verdict[1]
    draw_chart(result, tmp_path / "chart.png")


def test_verdict_names_a_loss_in_balanced_accuracy_that_the_auroc_hides():
    result = compare([model("merged", LABELS - 5), model("pooled", LABELS - 0.5)])
    assert result.gains[Question.POOLED].auroc.value == 0
    assert "worse than pooled training in balanced accuracy: -50.0" in result.verdict[-1]


def test_more_errors_are_a_loss_although_the_ranking_is_as_good():
    result = compare([model("alone", LABELS - 0.5, "north"), model("merged", LABELS - 5)])
    assert result.gains[Question.HOME].outcome is Outcome.WORSE
    assert re.findall(r"[-+][\d.]+(?= \()", result.verdict[1]) == ["+0.0", "-80.0", "-80.0"]


def test_single_hospital_has_the_pooled_auroc():
    result = bootstrap(replace(TEST, hospitals=["north"] * 100), ALONE[0].logits)
    within, pooled = result.estimate(AUROC_WITHIN), result.estimate(AUROC)
    assert within.value == pytest.approx(pooled.value)
    assert pooled.low <= within.low < within.high <= pooled.high


def test_class_with_two_patients_does_not_decide_a_hospitals_auroc():
    labels = np.repeat([0, 1, 2], [20, 20, 10])
    patients = [*map(str, range(40)), *"ab" * 5]
    logits = np.array([[9.0, 0, 8], [0, 9, 8], [0, 0, -9]])[labels]
    result = bootstrap(Samples(Classes("abc"), labels, patients, ["north"] * 50), logits)
    assert [result.estimate(metric).value for metric in (AUROC_WITHIN, AUROC, ACCURACY)] == [1, 1, 40 / 42]


def test_hospitals_weigh_by_their_pairs_and_unknown_labels_are_skipped():
    labels = np.where(np.arange(100) < 5, UNKNOWN, LABELS)[:, None]
    result = bootstrap(replace(TEST, classes=multilabel_classes("b"), labels=labels), ALONE[0].logits)
    assert result.estimate(AUROC_WITHIN).value == pytest.approx((200 * 1 + 400 * 0.5) / 600)


def test_verdict_names_the_hospital_at_which_the_model_guesses():
    assert "At south it is no better than guessing" in compare([model("merged", LABELS * IS_NORTH)]).verdict[1]


@pytest.mark.parametrize("classes", [Classes("abc"), multilabel_classes("ab")], ids=["classes", "findings"])
def test_simulation_and_agents_give_the_same_figures_and_call_the_same_differences_clear(classes):
    """Each patient has two images. The own models are much worse than the merged one, as good, and much better."""
    random = np.random.default_rng(0)
    own_skills = {"east": 0.2, "north": 1.0, "south": 3.0}
    labels = random.integers(2, size=(360, 2)) if classes.is_multilabel else random.integers(3, size=360)
    truth = np.eye(classes.softmax_size)[labels].reshape(360, -1)
    test = Samples(classes, labels, [f"p{index // 2}" for index in range(360)], np.repeat([*own_skills], 120).tolist())
    merged = truth + random.normal(size=truth.shape)
    own_logits = {name: skill * truth + random.normal(size=truth.shape) for name, skill in own_skills.items()}
    models = [ModelLogits(f"{name} alone", RowKind.ALONE, logits, name) for name, logits in own_logits.items()]
    result = compare([*models, ModelLogits("merged", RowKind.MERGED, merged)], test)

    outcomes = []
    for name, logits in own_logits.items():
        everywhere = HeldOut(classes, labels, test.patients, merged, logits, np.ones(len(classes), bool))
        held_out = everywhere.subset(test.is_at(name))
        agent = Overview.of(held_out, {RELEASE: Predictions(held_out.release_logits)})
        names = {RELEASE: "merged", OWN_MODEL: AT_HOME, "": ""}
        for figure in agent.table:
            expected = figure._replace(model=names[figure.model], minus=names[figure.minus], hospital=name)
            assert expected in [*result.table]
        outcomes.append(agent.gain(RELEASE, OWN_MODEL).outcome)
        assert Gain.read(result.table, "merged", AT_HOME, hospital=name).outcome is outcomes[-1]
    assert outcomes == [Outcome.BETTER, Outcome.UNCLEAR, Outcome.WORSE]
    (at_home,) = (line for line in result.verdict if line.startswith(f"- {Question.HOME}:"))
    assert ["east" in at_home, "loses to the model of south" in at_home] == [False, True]
