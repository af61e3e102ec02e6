"""A release's thresholds: who chooses them, until when, and how the aggregator reads them."""

from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest

from datavector.evaluation.patient_counts import PatientEvaluation
from datavector.evaluation.roc import count_at_or_above
from datavector.release import DESCRIPTION_FILE
from datavector.release.lineage import read_description, released_thresholds, thresholds
from datavector.release.pages.model_card import model_card
from datavector.release.pages.report import report_page
from datavector.release.pooled_results import evaluate_reference_set
from datavector.release.schema import ReleaseInfo
from datavector.release.write import with_results
from datavector.utils.fs import write_json
from tests.datavector.release.test_pooled_results import CLASSES, hospital_result

WITH_THRESHOLD = {"points": {"sensitivity95": {"threshold": 0.1}}}
EVALUATIONS = {
    "oldest format": (None, False),
    "not evaluated": ({"byClass": []}, False),
    "too few patients": ({"byClass": [{"points": {}}, {"points": {}}]}, False),
    "with thresholds for one class": ({"byClass": [{"points": {}}, WITH_THRESHOLD]}, True),
}


@pytest.mark.parametrize(("evaluation", "expected"), EVALUATIONS.values(), ids=EVALUATIONS)
def test_release_has_thresholds_if_any_class_has_one(tmp_path: Path, evaluation: Any, expected: bool):
    assert not released_thresholds(tmp_path)
    description = {"format": "datavector-release/4", "classes": ["a", "b"], "evaluation": evaluation}
    write_json(tmp_path / DESCRIPTION_FILE, description)
    assert bool(released_thresholds(tmp_path)) is expected


def test_corrupt_release_json_has_no_thresholds(tmp_path: Path):
    (tmp_path / DESCRIPTION_FILE).write_text("{")
    assert not released_thresholds(tmp_path)


# --- Who chooses thresholds, and until when

MEMBERS = frozenset({"north", "south", "west"})
NORTH, SOUTH, WEST, EAST = (hospital_result(dict.fromkeys(range(CLASSES), 40), seed) for seed in range(4))


def release(
    tiny_release: Path, *, has_reference_thresholds: bool = False, **hospitals: PatientEvaluation
) -> ReleaseInfo:
    """Return the description of an interim model with these results."""
    reference = hospital_result(dict.fromkeys(range(CLASSES), 15), 9).counts if has_reference_thresholds else None
    description = read_description(tiny_release) | {"interim": True, "evaluation": evaluate_reference_set(reference)}
    return with_results(description, hospitals, MEMBERS, None)


def finished(description: ReleaseInfo) -> ReleaseInfo:
    return description | {"interim": False}


def decisive_parts(description: ReleaseInfo) -> tuple[object, object]:
    return thresholds(description), [results["calibration"] for results in description["evaluation"]["byClass"]]


def test_only_contributors_choose_the_thresholds_of_an_interim_model(tiny_release):
    first = release(tiny_release, north=NORTH)
    validated = with_results(first, {"north": NORTH, "east": EAST}, MEMBERS, None)
    assert decisive_parts(validated) == decisive_parts(first)
    assert thresholds(with_results(first, {"north": NORTH, "south": SOUTH}, MEMBERS, None)) != thresholds(first)
    assert not thresholds(release(tiny_release, east=EAST))


@pytest.mark.parametrize("has_reference_thresholds", [False, True])
@pytest.mark.parametrize("choosers", [{}, {"north": NORTH, "south": SOUTH, "west": WEST}], ids=["nobody", "three"])
def test_finished_model_keeps_its_thresholds_whichever_results_come_or_go(
    tiny_release, choosers, has_reference_thresholds
):
    original = release(tiny_release, has_reference_thresholds=has_reference_thresholds)["evaluation"]
    description = finished(release(tiny_release, has_reference_thresholds=has_reference_thresholds, **choosers))
    description = with_results(description, choosers or {"north": NORTH}, MEMBERS, original)
    fixed = decisive_parts(description)
    without_scores = PatientEvaluation(replace(SOUTH.counts, scores=None))
    few = hospital_result({0: 6, 1: 6})
    for hospitals in ({"north": NORTH, "east": EAST}, {"south": SOUTH}, {}, {"south": without_scores}, {"east": few}):
        description = with_results(description, hospitals, MEMBERS, original)
        assert fixed[0]
        assert decisive_parts(description) == fixed
        assert description["version"] in report_page(description) + model_card(description)


def test_finished_model_keeps_the_thresholds_of_the_reference_set(tiny_release):
    description = finished(release(tiny_release, has_reference_thresholds=True))
    evaluated = with_results(description, {"north": NORTH}, MEMBERS, None)
    assert thresholds(evaluated) == thresholds(description)


def test_later_results_are_measured_at_the_fixed_thresholds(tiny_release):
    description = finished(release(tiny_release, north=NORTH))
    evaluation = with_results(description, {"east": EAST}, MEMBERS, None)["evaluation"]
    point = evaluation["byClass"][0]["points"]["sensitivity95"]
    detected = count_at_or_above(EAST.counts.scores[0, 1], point["threshold"])
    assert evaluation["hospitals"]["east"]["byClass"][0]["points"]["sensitivity95"]["truePositives"] == detected
    assert point["sensitivity"][0] == detected / 40


def test_class_without_thresholds_gets_them_once_from_contributors(tiny_release):
    hospitals = {"north": hospital_result({0: 40, 1: 40})}
    history = [finished(release(tiny_release, **hospitals))]
    for name, results in (("east", EAST), ("south", SOUTH), ("west", WEST)):
        hospitals[name] = results
        history.append(with_results(history[-1], hospitals, MEMBERS, None))
    first, validated, completed, last = map(thresholds, history)
    assert (len(first), len(completed)) == (2, CLASSES)
    assert (validated, last) == (first, completed)
    assert completed == completed | first
