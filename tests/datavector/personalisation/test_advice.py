"""The first table of a hospital's reports, and the advice that follows from it."""

from dataclasses import replace

import numpy as np
import pytest

from datavector.labels import Classes
from datavector.personalisation.advice import NOT_INDEPENDENT, PREVIEW, TURN_OFF, Subject, advise
from datavector.personalisation.choice import HeldOut
from datavector.personalisation.overview import PERSONALISED, RELEASE, Overview, Predictions

SAMPLES = np.arange(90)
LABELS = SAMPLES % 3


def logits(errors):
    return 8 * np.eye(3)[(LABELS + (errors > SAMPLES)) % 3]


def compare(own_model, release, personalised, **changes):
    """Compare models with these numbers of errors."""
    test = HeldOut(Classes("abc"), LABELS, [""] * 90, logits(release), logits(own_model), np.ones(3, bool), None)
    test = replace(test, **{"release_refuses": SAMPLES < 0, **changes})
    errors = {RELEASE: release} | ({} if personalised is None else {PERSONALISED: personalised})
    return Overview.of(test, {name: Predictions(logits(count), test.release_refuses) for name, count in errors.items()})


@pytest.mark.parametrize(
    ("overview", "title", "text"),
    [
        (compare(30, 10, 10), "Serve the personalised model", ""),
        (compare(30, 10, 11), "Serve the personalised model", ""),
        (compare(40, 0, 20), "Serve the release, as the personalised model is clearly worse", TURN_OFF),
        (compare(0, 90, None), "Serve nothing, as here the model does clearly worse than chance", "swapped"),
        (compare(0, 20, 20), "Serve the personalised model", "clearly loses to your own model in accuracy and AUROC"),
        (compare(9, 20, 10), "Serve the personalised model", "too few to tell"),
        (compare(30, 10, 10, release_refuses=None), "Serve the personalised model", "makes no decisions"),
        (compare(30, 10, 10, release_thresholds={"a": {}}), "Serve the personalised model", "makes no decisions"),
        (compare(30, 10, 10, release_refuses=SAMPLES < 60), "Serve the personalised model", "refuses most"),
    ],
)
def test_advice_names_one_model_and_what_speaks_against_it(overview, title, text):
    verdict = advise(overview, Subject.BUILT_MODEL)
    assert verdict.title.startswith(title)
    assert (text in verdict.text, bool(verdict.text)) == (True, bool(text))


def test_release_is_advised_only_if_final_and_a_preview_says_that_it_is_one():
    assert advise(compare(30, 10, None), Subject.PROVISIONAL_RELEASE).title.startswith("Serve nothing")
    assert advise(compare(30, 10, None), Subject.FINAL_RELEASE).title.startswith("Serve the release")
    assert advise(compare(30, 10, 10), Subject.FINAL_RELEASE).text == PREVIEW
    assert advise(compare(30, 10, 10), Subject.BUILT_MODEL, is_independent=False).text == NOT_INDEPENDENT


def test_errors_of_refused_patients_count_and_refusals_have_their_own_column():
    overview = compare(3, 12, 6, release_refuses=SAMPLES < 11)
    assert overview.header[1] == "errors, of 90"
    assert [cells[1::2] for cells in overview.cells] == [["3", "no detector"], ["12", "11"], ["6", "11"]]


def test_own_model_keeps_a_class_that_the_release_lacks():
    assert compare(0, 30, 30, suppressed=["c"]).rows[0].errors == 0
