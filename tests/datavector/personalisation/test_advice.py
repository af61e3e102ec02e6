"""The first table of a hospital's reports, and the advice that follows from it."""

import math
import re
from dataclasses import replace

import numpy as np
import pytest

from datavector.labels import Classes, multilabel_classes
from datavector.personalisation.advice import NOT_INDEPENDENT, OTHER_IMAGES, PREVIEW, TURN_OFF, advise
from datavector.personalisation.choice import HeldOut
from datavector.personalisation.overview import PERSONALISED, RELEASE, Overview, Predictions

SAMPLES = np.arange(90)
LABELS = SAMPLES % 3
GUESSES = 8 * np.eye(3)[SAMPLES // 3 % 3]
SWAPPED = 8 * np.eye(3)[[1, 0, 2]][LABELS]
MISSES_B = 8 * np.eye(3)[np.where(LABELS == 1, 2 * (SAMPLES % 2), LABELS)]  # half look like a, and half like c
NOBODY = SAMPLES < 0
SERVE = "Serve the personalised model."
SERVE_BUT = "Serve the personalised model, but do not rely on results for"
NOT_YET = "Do not serve yet, as the release"


def logits(errors):
    return 8 * np.eye(3)[(LABELS + (errors > SAMPLES)) % 3] if isinstance(errors, int) else errors


def first_of(label, count):
    return (label == LABELS) & (3 * count > SAMPLES)


def compare(own_model, release, personalised, *, abstained=None, samples=SAMPLES, is_preview=False, **changes):
    """Compare models with these numbers of errors, or these logits. `refused` is by the personalised model alone."""
    own_logits = None if own_model is None else logits(own_model)
    test = HeldOut(Classes("abc"), LABELS, [""] * 90, logits(release), own_logits, np.ones(3, bool), None)
    is_kept = np.isin(SAMPLES, samples)
    test = replace(test, **{"release_abstains": NOBODY, **changes}).subset(is_kept)
    models = {RELEASE: Predictions(test.release_logits, test.release_abstains)}
    if personalised is not None:
        abstentions = test.release_abstains if abstained is None else abstained[is_kept]
        models[PERSONALISED] = Predictions(logits(personalised)[is_kept], abstentions)
    return Overview.of(test, models, is_preview=is_preview)


def compare_findings(abstained):
    """A perfect release for an effusion of every second patient, and a nodule of the first six."""
    labels = np.stack([SAMPLES % 2, SAMPLES < 6], axis=1)
    scores = 8 * np.eye(2)[labels].reshape(90, 4)
    test = HeldOut(multilabel_classes(("effusion", "nodule")), labels, [""] * 90, scores, None, np.zeros(4, bool))
    return Overview.of(test, {RELEASE: Predictions(scores, abstained)})


TWENTY = SAMPLES[LABELS < 2][:20]  # ten of a, and ten of b
RULES = {
    "good model": (compare(30, 10, 10), SERVE),
    "swapped labels": (
        compare(0, SWAPPED, None),
        "Serve nothing, as here the model does clearly worse than chance on a, b. Check that no labels are swapped.",
    ),
    "release at chance": (compare(None, GUESSES, None), f"{NOT_YET} is not clearly better than chance."),
    "only the own model is good": (
        compare(0, GUESSES, GUESSES),
        f"{NOT_YET} is not clearly better than chance, and the personalised model is not clearly better than chance.",
    ),
    "only the personalised model is good": (
        compare(30, GUESSES, 10),
        f"{SERVE} Do not serve the release, which is not clearly better than chance.",
    ),
    "personalised model at chance": (
        compare(30, 10, GUESSES),
        f"Serve the release, as the personalised model is not clearly better than chance. {TURN_OFF}",
    ),
    "8 patients of three classes": (
        compare(None, 0, None, samples=SAMPLES[:8]),
        "Do not serve yet, as the test patients are too few. "
        "An AUROC needs 5 patients with a class and 5 without it. "
        f"Missing for a: 2 with it, and 0 without it. {OTHER_IMAGES}",
    ),
    "9 patients, and a refused class": (
        compare(None, 0, None, samples=SAMPLES[LABELS < 2][:9], release_abstains=LABELS == 0),
        "Do not serve yet, as the test patients are too few, and the release refuses 5 of 5 patients with a. ...",
    ),
    "20 patients of two classes": (
        compare(None, 0, 0, samples=TWENTY),
        f"{SERVE_BUT} c. The test patients are too few to judge c.",
    ),
    "class at chance": (
        compare(None, MISSES_B, MISSES_B),
        f"{SERVE_BUT} b. The personalised model is not clearly better than chance for b.",
    ),
    "class at chance that the own model lacks": (
        compare(MISSES_B, MISSES_B, MISSES_B, is_trained=np.array([True, False, True])),
        f"{SERVE_BUT} b. ...",
    ),
    "20 patients and a fair model": (
        compare(None, 15, None, samples=TWENTY),
        f"{NOT_YET} is not clearly better than chance. "
        f"At this AUROC, the evidence would need about ... more patients. {OTHER_IMAGES}",
    ),
    "class that the own model lacks": (
        compare(30, 0, 0, is_trained=np.array([True, False, True])),
        SERVE,
    ),
    "class that the personalised model refuses": (
        compare(30, 10, 10, abstained=first_of(1, 16)),
        f"Serve the release, as the personalised model refuses 16 of 30 patients with b. {TURN_OFF}",
    ),
    "class that the release refuses": (
        compare(None, 10, None, release_abstains=LABELS == 2),
        f"{NOT_YET} refuses 30 of 30 patients with c.",
    ),
    "the better model refuses a class": (
        compare(None, 0, 20, release_abstains=LABELS == 2, abstained=NOBODY),
        f"{SERVE} Do not serve the release, which refuses 30 of 30 patients with c.",
    ),
    "half of a class is refused": (compare(30, 10, 10, abstained=first_of(1, 15)), SERVE),
    "five with a finding are refused": (
        compare_findings(SAMPLES < 5),
        f"{NOT_YET} refuses 5 of 6 patients with nodule.",
    ),
    "four with a finding are refused": (
        compare_findings(SAMPLES < 4),
        "Serve the release....",
    ),
    "most without a finding are refused": (
        compare_findings((SAMPLES > 6) & ((SAMPLES % 2 == 0) | (SAMPLES > 70))),
        "Serve the release...it refuses most of these images.",
    ),
    "two of each patient's three images are refused": (
        compare(None, 0, None, patients=[f"p{sample % 30}" for sample in SAMPLES], release_abstains=first_of(0, 20)),
        f"{NOT_YET} refuses 7 of 10 patients with a.",
    ),
    "no own model": (compare(None, 10, None), "Serve the release."),
    "no personalised model": (
        compare(30, 10, None),
        "Serve the release, as no personalised model can be judged on these patients.",
    ),
    "slightly worse personalised model": (compare(30, 10, 11), SERVE),
    "clearly worse personalised model": (
        compare(40, 0, 20),
        f"Serve the release, as the personalised model is clearly worse. {TURN_OFF}",
    ),
    "better own model": (compare(0, 20, 20), f"{SERVE} But it clearly loses to your own model in accuracy..."),
    "similar own model": (compare(9, 20, 10), f"{SERVE} But the test patients are too few to tell whether..."),
    "no detector": (
        compare(30, 10, 10, release_abstains=None),
        f"{SERVE} But it makes no decisions, for lack...",
    ),
    "no thresholds": (
        compare(30, 10, 10, release_thresholds={"a": {}}),
        f"{SERVE} But it makes no decisions until...",
    ),
    "only the release lacks a detector": (compare(30, 10, 10, release_abstains=None, abstained=NOBODY), SERVE),
    "preview of a release without a detector": (
        compare(30, 10, 10, release_abstains=None, release_thresholds={"a": {}}, is_preview=True),
        f"{SERVE} {PREVIEW}",
    ),
    "preview of a release that refuses a class": (
        compare(30, 10, 10, release_abstains=LABELS == 0, is_preview=True),
        f"{NOT_YET} refuses 30 of 30 patients with a. {PREVIEW}",
    ),
}


@pytest.mark.parametrize(("overview", "expected"), RULES.values(), ids=RULES)
def test_verdict_follows_its_rules(overview, expected):
    """The whole text is compared; three dots stand for any text."""
    verdict = str(advise(overview)).replace("\n", " ")
    assert re.fullmatch(re.escape(expected).replace(re.escape("..."), ".*"), verdict), verdict


@pytest.mark.parametrize(
    ("overview", "critical", "title"),
    [
        (compare(None, MISSES_B, None), "b", f"{NOT_YET} is not clearly better than chance for the critical class b"),
        (compare(None, 0, None, samples=TWENTY), "c", f"{NOT_YET} has too few test patients for the critical class c"),
        (compare(None, MISSES_B, MISSES_B), "a", f"{SERVE_BUT} b"),
        (compare(None, MISSES_B, 0), "b", "Serve the personalised model"),
    ],
)
def test_model_without_evidence_for_the_critical_class_is_not_advised(overview, critical, title):
    assert advise(overview, critical=critical).title == title


def test_advice_on_images_that_may_have_been_trained_on_says_so():
    assert advise(compare(30, 10, 10), is_independent=False)[::2] == ("warn", NOT_INDEPENDENT)


def test_estimated_number_of_missing_patients_gives_the_evidence():
    few = compare(None, 15, None, samples=TWENTY).held_out
    missing = int(re.search(r"about (\d+) more", advise(compare(None, 15, None, samples=TWENTY)).text)[1])
    repeated = np.resize(np.arange(20), 20 * math.ceil(1 + missing / 20))
    more = HeldOut(
        few.classes, few.labels[repeated], [""] * len(repeated), few.release_logits[repeated], None, NOBODY[:3]
    )
    assert advise(Overview.of(more, {RELEASE: Predictions(more.release_logits)})).title.startswith("Serve the")


def test_table_of_a_preview_says_nothing_of_its_detector():
    overview = compare(3, 12, 6, release_abstains=None, is_preview=True)
    assert [cells[-1] for cells in overview.lines[1:]] == ["no detector", "no detector", "not known yet"]


def test_errors_of_refused_patients_count_and_refusals_have_their_own_column():
    overview = compare(3, 12, 6, release_abstains=SAMPLES < 11)
    assert overview.lines[0][1] == "errors, of 90"
    assert [cells[1::2] for cells in overview.lines[1:]] == [["3", "no detector"], ["12", "11"], ["6", "11"]]


def test_own_model_keeps_a_class_that_the_release_lacks():
    assert compare(0, 30, 30, suppressed=["c"]).lines[1][1] == "0"
