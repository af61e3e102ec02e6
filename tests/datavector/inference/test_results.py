"""The decisions in a result, and its conclusion in words."""

import json
from dataclasses import replace

import numpy as np
import pytest

from datavector.errors import ReleaseError
from datavector.inference.prediction_types import with_warnings
from datavector.inference.result_text import class_table, format_result, summarize
from datavector.inference.results import to_result
from datavector.release import OOD_SCORE
from tests.datavector.inference.sample_results import MODEL, THRESHOLDS, result_for


def test_classes_are_sorted_and_have_a_decision_at_each_threshold():
    result = result_for(0.125, 0.075, 0.8)
    decisions = [(entry["label"], entry["decision"]) for entry in result["classes"]]
    assert decisions == [("c", "positive"), ("a", "indeterminate"), ("b", "negative")]
    assert result["classes"][1]["thresholds"] == {
        "sensitivity95": {"value": 0.125, "reached": True},
        "specificity90": {"value": 0.375, "reached": False},
    }
    assert format_result(result | {"file": "x.png"}, MODEL).splitlines()[:4] == [
        "x.png: Most probable: c (positive). No other class is positive.",
        "  Not ruled out: a.",
        "  class  decision       probability  positive from",
        "  c      positive       0.800        0.375",
    ]


def test_table_warns_of_an_interim_model_and_its_missing_classes():
    model = replace(MODEL, is_interim=True, untrained=["a"])
    text = format_result(result_for(0, 0, 1, untrained=["a"]) | {"file": "x.png"}, model)
    assert "This is an interim model" in text
    assert "never predicts a," in text


@pytest.mark.parametrize("is_interim", [False, True])
def test_result_marks_only_an_interim_model(is_interim):
    prediction = {"is_ood": True, "probabilities": {}, "calibrated": None, "above": None, "version": MODEL.version}
    assert to_result(prediction, replace(MODEL, is_interim=is_interim))["model"].get("interim", False) == is_interim


@pytest.mark.parametrize(
    ("probabilities", "changes", "ending"),
    [
        ((0.6, 0, 0.4), {}, "Also positive: c."),
        ((0.8, 0, 0.2), {}, "The critical class c is not ruled out."),
        ((1, 0, 0), {"untrained": ["c"]}, "The critical class c is not ruled out."),
        ((1, 0, 0), {}, "No other class is positive."),
    ],
)
def test_headline_names_the_critical_class_unless_it_is_negative(probabilities, changes, ending):
    assert summarize(result_for(*probabilities, **changes), "c").title.endswith(ending)


def test_table_has_the_column_calibrated_only_if_a_class_has_a_value():
    result = result_for(0.125, 0.075, 0.8)
    assert class_table(result)[0] == ["class", "decision", "probability", "positive from"]
    result["classes"][0]["calibrated_probability"] = 0.9
    assert [row[-1] for row in class_table(result)] == ["calibrated", "0.900", "unknown", "unknown"]


def test_foreign_image_gets_no_class_and_no_probability():
    assert result_for(0, 0, 1, ood_score=1).keys() == {"status", "message", "model"}


@pytest.mark.parametrize(
    ("changes", "reason"),
    [
        ({"thresholds": {}}, "no_thresholds"),
        ({"untrained": ["a"]}, "untrained_class"),
        ({"ood_score": None}, "no_ood_detector"),
    ],
)
def test_missing_decision_has_a_reason_and_no_null(changes, reason):
    result = result_for(0, 0.1, 0.9, **changes)
    assert (result["classes"][2]["decision"], result["classes"][2]["no_decision_reason"]) == ("no_decision", reason)
    assert "null" not in json.dumps(result)


@pytest.mark.parametrize(
    ("probabilities", "changes", "title"),
    [
        ((0.6, 0.4, 0), {}, "Most probable: a (positive). Also positive: b."),
        ((0.6, 0.4, 0), {"thresholds": {"b": THRESHOLDS}}, "Most probable: a (no decision). Positive: b."),
        ((0.35, 0.35, 0.3), {}, "Most probable: a (indeterminate). No class is positive."),
        ((1, 0, 0), {"ood_score": None}, "Most probable: a (no decision). No class has a decision."),
        ((0.6, 0.4, 0), {"is_multilabel": True}, "Positive for a, b"),
        ((0, 0, 0), {"is_multilabel": True}, "Negative for all of the model's findings"),
        ((0, 0, 0), {"is_multilabel": True, "untrained": ["a"]}, "Inconclusive"),
    ],
)
def test_conclusion_claims_no_more_than_the_decisions(probabilities, changes, title):
    assert summarize(result_for(*probabilities, **changes)).title == title


def test_probability_just_below_its_threshold_is_not_rounded_up_to_it():
    assert ["b", "indeterminate", "0.3748", "0.3750"] in class_table(result_for(0.6, 0.3748, 0.0252))


def test_open_critical_finding_is_named_among_many():
    labels = [f"f{number}" for number in range(30)]
    result = result_for(*[0.2] * 30, labels=labels, is_multilabel=True, thresholds=dict.fromkeys(labels, THRESHOLDS))
    assert "Not ruled out: f29, f0, f1, f2, f3, f4, f5," in summarize(result, "f29").text


def test_input_with_a_warning_is_never_negative():
    prediction = MODEL.to_prediction({"probabilities": np.array([[0.8, 0.15, 0.05]]), OOD_SCORE: np.array([[0.5]])})
    warned = with_warnings(prediction, [{"code": "scout", "message": "This is a scout."}])
    plain, doubtful = (
        [entry["decision"] for entry in to_result(one, MODEL)["classes"]] for one in (prediction, warned)
    )
    assert plain == ["positive", "indeterminate", "negative"]
    assert doubtful == ["positive", "indeterminate", "indeterminate"]


@pytest.mark.parametrize(("probability", "ood_score"), [(np.nan, 0.5), (0.1, np.nan)])
def test_nan_gives_no_result(probability, ood_score):
    with pytest.raises(ReleaseError, match="NaN"):
        result_for(probability, 0.2, 0.7, ood_score=ood_score)
