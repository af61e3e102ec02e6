"""The HTML report and the model card of a release: their content, and the report's rendering in Chromium."""

import copy
import io
import json
import math
import re
import subprocess
import sys
from collections.abc import Iterator
from dataclasses import replace
from pathlib import Path
from typing import Any

import numpy as np
import pytest
from PIL import Image

from datavector.evaluation.patient_counts import EvaluationResults, PatientEvaluation, PatientFlow, evaluate_logits
from datavector.evaluation.patient_ids import PatientIds
from datavector.release.formatting import NOISE_NOTE
from datavector.release.lineage import describe_release
from datavector.release.pages.hospital_results import patient_flows
from datavector.release.pages.model_card import card_items, model_card
from datavector.release.pages.prediction_outcomes import outcomes
from datavector.release.pages.report import report_page
from datavector.release.pages.report_summary import headline
from datavector.release.pooled_results import add_hospital_results, evaluate_reference_set
from tests.aggregator.control.planning.gate_samples import CAMERA_ONLY, camera_results
from tests.datavector.release.browser import CHROMIUM, Browser, browser
from tests.datavector.release.pages.page_checks import CLIPPED_TABLES, CONTRAST, UNFOLD, XSS_PAYLOAD, text_of
from tests.datavector.release.samples import lineage, tiny_base

HOSPITALS = ("north", "south")
SECTIONS = [
    "Sensitivity, specificity and AUROC",
    "Misses and thresholds",
    "When not to use it",
    "Evaluation population",
    "Predictive values (PPV and NPV)",
    "Confusion matrix",
    "Calibration",
    "How it was merged",
    "Provenance",
]
needs_chromium = pytest.mark.skipif(CHROMIUM is None, reason="needs chromium: install Debian's package chromium")


def binary_results(*rows: tuple[int, int]) -> EvaluationResults:
    """Build results from a 2x2 confusion matrix. Ten correct predictions have confidence 0.95, the others 0.55."""
    cells = [
        (label, prediction)
        for label, row in enumerate(rows)
        for prediction, count in enumerate(row)
        for _ in range(count)
    ]
    confident_left = 10
    logits = []
    for label, prediction in cells:
        is_confident = label == prediction and confident_left > 0
        confident_left -= is_confident
        logits.append(np.log([0.05, 0.95] if is_confident else [0.45, 0.55])[:: 1 if prediction else -1])
    return evaluate_logits([label for label, _ in cells], np.array(logits))


REFERENCE_RESULTS = binary_results((6, 4), (4, 6))
ABOUT = {"labels": "two dermatologists, by histology"}
HOSPITAL_RESULTS = {
    "north": PatientEvaluation(
        binary_results((9, 1), (2, 8)), about=ABOUT, untouched=False, patient_ids=PatientIds.ALL
    ),
    "west": PatientEvaluation(
        binary_results((9, 1), (0, 10)), patient_ids=PatientIds.ALL
    ),  # its vector is not in the model
}
PARITY = {"max_abs_difference": 1e-6, "logit_spread": 1.0}
OLD_HEAD = {  # of release formats up to 6
    "kind": "hospitals", "hospitals": dict.fromkeys(HOSPITALS, 0.25), "images": 200, "note": "west gave too few images",
}  # fmt: skip


@pytest.fixture(scope="module")
def unevaluated(tmp_path_factory: pytest.TempPathFactory) -> dict[str, Any]:
    """The release.json of a model without any evaluation."""
    base = tiny_base(tmp_path_factory.mktemp("base") / "base")
    return describe_release(lineage(), base, opset=20) | {"parity": PARITY}


@pytest.fixture(scope="module")
def reference_only(unevaluated: dict[str, Any]) -> dict[str, Any]:
    """The release.json of a model that was evaluated only on the aggregator's reference set."""
    return unevaluated | {"evaluation": evaluate_reference_set(REFERENCE_RESULTS), "classes": ["nevus", "melanoma"]}


@pytest.fixture(scope="module")
def evaluated(reference_only: dict[str, Any]) -> dict[str, Any]:
    """The release.json of a model that two hospitals have also evaluated."""
    evaluation = add_hospital_results(reference_only["evaluation"], HOSPITAL_RESULTS, frozenset(HOSPITALS))
    return dict(json.loads(json.dumps(reference_only | {"evaluation": evaluation})))


SKIN_CLASSES = ("melanoma", "nevus", "keratosis", "dermatofibroma", "angioma")


def skin_result(seed: int, shift: float = 0) -> PatientEvaluation:
    """Simulate the evaluation of 130 patients. Classes with fewer than 5 patients are pooled or dropped.

    `shift` is added to the melanoma logit.
    """
    random = np.random.default_rng(seed)
    labels = random.choice(len(SKIN_CLASSES), 130, p=[0.12, 0.67, 0.15, 0.03, 0.03])
    logits = (
        random.normal(0, 1.5, (130, len(SKIN_CLASSES))) + 3 * np.eye(len(SKIN_CLASSES))[labels] + [shift, 0, 0, 0, 0]
    )
    results = evaluate_logits(labels, logits, min_patients=5)
    flow = PatientFlow(training=300, held_out=130, left_out=130 - results.patients)
    return PatientEvaluation(results, flow=flow, patient_ids=PatientIds.ALL)


CLINIC_RESULTS = {"rosendahl": skin_result(1, shift=1.5), "vidir": skin_result(2), "vienna": skin_result(3)}


@pytest.fixture(scope="module")
def clinics(unevaluated: dict[str, Any]) -> dict[str, Any]:
    """The release.json of a model of four hospitals. Three have evaluated it, each with some suppressed class."""
    inputs = [
        unevaluated["inputs"][0] | {"hospital": name, "vector": f"{name}-1"} for name in (*CLINIC_RESULTS, "charite")
    ]
    evaluation = add_hospital_results(
        evaluate_reference_set(None), CLINIC_RESULTS, frozenset(entry["hospital"] for entry in inputs)
    )
    return dict(
        json.loads(json.dumps(unevaluated | {"classes": SKIN_CLASSES, "inputs": inputs, "evaluation": evaluation}))
    )


def as_of_0_6(release: dict[str, Any]) -> dict[str, Any]:
    """The same release, as version 0.6 would have written it."""
    evaluation = copy.deepcopy(release["evaluation"])
    del evaluation["rest"]
    for metrics in (evaluation["all"], *evaluation["hospitals"].values()):
        for key in ("classes", "commonest", "patients", "byClass", "patientIds"):
            metrics.pop(key, None)
    for class_metrics in evaluation["byClass"]:
        del class_metrics["recognised"], class_metrics["calibration"]
        class_metrics["points"] = {
            name: class_metrics["points"][name]
            for name in ("sensitivity95", "specificity90")
            if class_metrics["points"]
        }
    return release | {"evaluation": evaluation}


def large_release(unevaluated: dict[str, Any], hospitals: int, classes: int) -> dict[str, Any]:
    """Build a release of many hospitals and classes. The last class is empty, and the last hospital all wrong."""
    names = [f"hospital-{number:03}" for number in range(hospitals)]
    confusion = np.diag(np.arange(classes, 0, -1) + 3)
    confusion[0, 1] = 9
    confusion[-1] = 0
    all_wrong = np.zeros_like(confusion)
    all_wrong[5, 7] = 9
    results = {name: PatientEvaluation(EvaluationResults(confusion, REFERENCE_RESULTS.bins)) for name in names} | {
        names[-1]: PatientEvaluation(EvaluationResults(all_wrong, REFERENCE_RESULTS.bins))
    }
    cosine = np.full((hospitals, hospitals), 0.1)
    cosine[5] = cosine[:, 5] = -0.2
    np.fill_diagonal(cosine, 1)
    inputs = [
        {"vector": f"{name}-1", "hospital": name, "digest": f"sha256:{'c' * 64}", "sampleCount": 100 + number}
        for number, name in enumerate(names)
    ]
    return unevaluated | {
        "classes": [f"class {number}" for number in range(classes)],
        "inputs": inputs,
        "similarity": {"hospitals": names, "norms": [1.0] * hospitals, "cosine": cosine.tolist()},
        "evaluation": add_hospital_results(evaluate_reference_set(None), results, frozenset(names)),
    }


# --- Content --------------------------------------------------------------------------------------------------


def test_report_shows_metrics_per_hospital_and_for_reference_set(evaluated):
    text = text_of(report_page(evaluated))
    assert (
        "Lowest sensitivity: of 20 patients with nevus the model detects 18 and misses 2 Its mean AUROC within" in text
    )
    assert "It was evaluated on 40 held-out patients of north, west." in text
    assert "counts once for each. External validation: west." in text
    table = text[text.index("population evaluated") :]
    assert re.search(
        r"all hospitals together 40 patients 2 of 2 90\.0 % \(78 to 100\) 90\.0 % \(79 to 100\) "
        r"majority baseline \(\w+\): 50 % 95 % .* "
        r"north may overlap training 20 patients 2 of 2 85\.0 % .* "
        r"west external validation 20 patients 2 of 2 95\.0 % .* "
        r"the aggregator's reference set 20 images 2 of 2 60\.0 %",
        table,
    )


def evaluated_with(release: dict[str, Any], *patient_ids: PatientIds) -> dict[str, Any]:
    """Return the release as evaluated by the three clinics, of which the last is external."""
    results = {
        name: replace(CLINIC_RESULTS[name], patient_ids=kind)
        for name, kind in zip(CLINIC_RESULTS, patient_ids, strict=True)
    }
    return release | {
        "evaluation": add_hospital_results(release["evaluation"], results, frozenset(list(CLINIC_RESULTS)[:2]))
    }


PATIENT_CLAIMS = r"\d patients|(?<!own )held-out patients|other patients|by patient|Patient flow|patients who are never"


@pytest.mark.parametrize(
    ("patient_ids", "max_images", "noun", "warning"),
    [
        (["none"] * 3, 1, "images", "There are no patient IDs at rosendahl, vidir, vienna."),
        (["none"] * 3, 5, "cases", "one patient's cases count separately"),
        (["some"] * 3, 1, "samples", "Some images have no patient ID at rosendahl, vidir, vienna."),
        (["unknown"] * 3, 1, "samples", "It is unknown whether there are patient IDs at rosendahl, vidir, vienna."),
    ],
)
def test_report_makes_no_patient_level_claims_without_patient_ids(clinics, patient_ids, max_images, noun, warning):
    release = evaluated_with(clinics | {"maxImages": max_images}, *map(PatientIds, patient_ids))
    for text in (text_of(report_page(release)), model_card(release)):
        assert f"388 held-out {noun}" in text
        assert warning in text
        assert re.findall(PATIENT_CLAIMS, text.replace("per 100 patients", "").replace("of 100 patients", "")) == []


def test_report_says_that_a_patient_counts_once_per_label(clinics):
    release = evaluated_with(clinics, *[PatientIds.ALL] * 3)
    assert "A patient whose images have different labels counts once for each label." in text_of(report_page(release))


def test_report_names_hospital_without_patient_ids(clinics):
    text = text_of(report_page(evaluated_with(clinics, PatientIds.ALL, PatientIds.NONE, PatientIds.ALL)))
    assert "388 held-out samples" in text
    assert "There are no patient IDs at vidir." in text
    assert "rosendahl 128 patients" in text
    assert "vidir 130 images" in text


def test_model_card_claims_patient_level_split_only_if_known(clinics):
    assert "held-out set of patients who are never trained on" in model_card(clinics)
    assert "patient ID" not in model_card(clinics)
    older = copy.deepcopy(clinics)
    for metrics in older["evaluation"]["hospitals"].values():
        del metrics["patientIds"]
        metrics["byPatient"] = True  # as up to 0.14.0, with or without IDs
    assert re.findall(PATIENT_CLAIMS, model_card(older)) == []
    assert "It is unknown whether there are patient IDs" in model_card(older)


@pytest.mark.parametrize(("patient_ids", "style"), [(kind, "good" if kind == "all" else "warn") for kind in PatientIds])
def test_summary_is_green_only_with_patient_ids(reference_only, patient_ids, style):
    results = {"west": replace(HOSPITAL_RESULTS["west"], patient_ids=patient_ids)}
    evaluation = add_hospital_results(reference_only["evaluation"], results, frozenset(HOSPITALS))
    assert headline(reference_only | {"evaluation": evaluation}).kind == style
    interim = headline(reference_only | {"evaluation": evaluation, "interim": True})
    assert (interim.kind, "This is an interim model" in interim.text) == ("warn", True)


def test_rates_at_thresholds_name_the_hospital_that_they_leave_out(reference_only):
    results = HOSPITAL_RESULTS | {"south": PatientEvaluation(binary_results((1, 19), (19, 1)))}
    evaluation = add_hospital_results(reference_only["evaluation"], results, frozenset(HOSPITALS))
    text = text_of(report_page(reference_only | {"evaluation": evaluation}))
    assert "melanoma, without south threshold score" in text
    assert "melanoma, without south Prevalence" in text
    assert "at all hospitals together, without south." in text


def test_reliability_table_gives_no_percentage_of_one_patient(reference_only):
    evaluation = evaluate_reference_set(binary_results((5, 1), (0, 5)))
    text = text_of(report_page(reference_only | {"evaluation": evaluation}))
    assert re.search(r"mean confidence accuracy [\d.]+ % 0 of 1 [\d.]+ % 100 % \(72 to 100\) 10 of 10", text)


def test_reliability_table_gives_no_interval_over_the_findings_of_the_same_patients(unevaluated):
    text = text_of(report_page(as_multilabel(unevaluated)))
    assert re.search(r"mean confidence accuracy( [\d.]+ % \d+ % \d+ of \d+){5}", text)


def test_report_contains_no_figures_measured_on_other_models(evaluated):
    assert not re.search(
        r"0\.004|0\.022|up to 0\.02|real lesions", model_card(evaluated) + text_of(report_page(evaluated))
    )


def test_report_opens_with_sensitivity_specificity_auroc_and_roc_curves(evaluated):
    opening = report_page(evaluated).partition("</section>")[0]
    assert "nevus 90 % (70 to 97) 18 of 20 90 % (70 to 97) 18 of 20 95 % (" in text_of(opening)
    assert re.findall(r'aria-label="ROC curve of (\w+)"', opening) == ["nevus", "melanoma"]
    assert "<details" not in opening


def test_report_names_the_hospital_that_is_capped_in_the_auroc(reference_only, clinics):
    results = {"north": PatientEvaluation(binary_results((200, 20), (10, 90))), "west": HOSPITAL_RESULTS["west"]}
    release = reference_only | {"evaluation": add_hospital_results(reference_only["evaluation"], results, frozenset())}
    assert "north is weighted down" in report_page(release)
    assert "is weighted down" not in report_page(clinics)


def test_specificity_equals_direct_count_with_suppressed_classes(unevaluated):
    random = np.random.default_rng(0)
    sizes = {"north": [30, 30, 4, 3], "south": [20, 4, 25, 2]}
    labels = {name: np.repeat(range(4), class_sizes) for name, class_sizes in sizes.items()}
    logits = {name: random.normal(size=(len(truth), 4)) for name, truth in labels.items()}
    results = {name: PatientEvaluation(evaluate_logits(labels[name], logits[name], min_patients=5)) for name in sizes}
    evaluation = add_hospital_results(evaluate_reference_set(None), results, frozenset())
    for index, outcome in enumerate(outcomes(unevaluated | {"classes": list("abcd"), "evaluation": evaluation})):
        predictions = []
        for name, truth in labels.items():
            is_reported = np.array(sizes[name]) >= 5
            # Patients of suppressed classes count only for the classes that their hospital reports.
            is_negative = (truth != index) & (is_reported[truth] | is_reported[index])
            predictions += logits[name][is_negative].argmax(axis=1).tolist()
        assert (outcome.false_positives, outcome.negatives) == (predictions.count(index), len(predictions))


def test_report_distinguishes_two_vectors_of_one_hospital(reference_only):
    cosine = [[1.0, 0.9, 0.1], [0.9, 1.0, 0.2], [0.1, 0.2, 1.0]]
    cohort = {"hospitals": ["north", "north", "south"], "norms": [6.4, 6.1, 5.9], "cosine": cosine}
    text = text_of(report_page(reference_only | {"similarity": cohort}))
    assert "6.40, 6.10" in text
    assert "north 1.00 0.90 0.10 north (2) 0.90 1.00 0.20 south 0.10 0.20 1.00" in text


def test_report_renders_with_zero_norm_vectors(reference_only):
    zero_norms = reference_only["similarity"] | {"norms": [0.0] * len(reference_only["similarity"]["norms"])}
    assert "norm of its vector" in text_of(report_page(reference_only | {"similarity": zero_norms}))


def test_report_shows_provenance_of_head_and_weights(evaluated):
    text = text_of(report_page(evaluated))
    assert "The head is fitted on the aggregator's reference set." in text
    old_text = text_of(report_page(evaluated | {"head": OLD_HEAD | {"guests": {"east": 0.02}}}))
    assert "feature statistics of 200 images of north (25 % of the weight), south (25 % of the weight), and" in old_text
    assert "differentially private statistics of guests: east (2 % of the weight)" in old_text
    assert OLD_HEAD["note"] in old_text
    assert "parameters scale = 1" in text
    assert "ONNX opset 20 rounding 1.0e-06 at most" in text
    for digest in (evaluated["base"]["digest"], evaluated["inputsHash"], "1" * 64, "a" * 64, "b" * 64):
        assert digest in text


def test_report_shows_misses_limitations_and_evaluation_population(clinics):
    text = text_of(report_page(clinics))
    missed, limits, population = (text.index(name) for name in SECTIONS[1:4])
    first = clinics["evaluation"]["byClass"][0]
    detected = first["recognised"]
    patients = first["patients"]
    assert f"melanoma {detected} of {patients} {patients - detected} nevus" in text[missed:limits]
    assert "The number of out-of-distribution patients was not reported" not in text, "this model has no OOD detector"
    assert "angioma none, or too few to report" in text[missed:limits]
    assert text.index("There are two ways to use it.") < text.index(f"melanoma {detected} of {patients}")
    assert "To detect or rule out dermatofibroma, angioma." in text[limits:population]
    assert "No results yet from charite: not evaluated there, or too few patients of any class." in text[population:]
    assert "rosendahl at most 430 at most 300 at most 130 at most 2 unknown 128 angioma vidir" in text[population:]


def test_patient_flow_has_a_sum_only_if_every_hospital_reports(clinics):
    assert [row.hospital for row in patient_flows(clinics)] == [*CLINIC_RESULTS], "charite has trained"
    total = patient_flows(clinics | {"inputs": clinics["inputs"][:3]})[0]
    assert [total.format(key) for key in ("total", "leftOut", "counted")] == ["at most 1290", "at most 2", "388"]


def test_counts_at_thresholds_are_marked_as_noised_unless_they_are_the_reference_sets(evaluated, reference_only):
    for release, is_marked in ((evaluated, True), (reference_only, False)):
        for has_detector in (True, False):
            described = release | {"hasOodDetector": has_detector}
            for page in (text_of(report_page(described)), model_card(described)):
                marks = re.findall(r"(about )?\d+ (?:positive,|positive\.|indeterminate|negative|false positive)", page)
                assert set(marks) == {"about " if is_marked else ""}
                assert (NOISE_NOTE in page) == is_marked


def test_report_warns_first_if_intended_use_is_missing(evaluated):
    text = text_of(report_page(evaluated))
    assert text.index("The intended use of this model is not stated") < text.index("Lowest sensitivity")
    about = {"purpose": "to sort referrals", "labels": "by histology"}
    stated = text_of(report_page(evaluated | {"about": about}))
    assert "Intended use: to sort referrals" in stated
    assert "labels by histology" in stated
    assert "The intended use of this model is not stated" not in stated


def with_ood_patients(result: PatientEvaluation, *ood_patients: int) -> PatientEvaluation:
    """Return the result with additional out-of-distribution patients, given per class."""
    return replace(result, counts=replace(result.counts, ood_patients=np.array(ood_patients)))


def test_headline_reports_sensitivity_of_critical_class(reference_only):
    hospitals = {"north": with_ood_patients(HOSPITAL_RESULTS["north"], 0, 3), "west": HOSPITAL_RESULTS["west"]}
    critical = {**reference_only, "about": {"critical": "melanoma"}, "hasOodDetector": True}

    def headline_for(**results: PatientEvaluation) -> tuple[str, str, str]:
        evaluation = add_hospital_results(reference_only["evaluation"], results, frozenset(HOSPITALS))
        return headline(critical | {"evaluation": evaluation})

    kind, title, text = headline_for(**hospitals)
    assert (kind, title) == (
        "warn",
        "Of 23 patients with melanoma: about 20 positive, about 0 indeterminate, about 0 negative, 3 refused",
    )
    assert "It was evaluated on 43 held-out patients of north, west." in text
    assert text.startswith(
        "Of 20 patients without melanoma: about 2 positive, about 0 indeterminate, about 18 negative"
    )
    assert "External validation: west. Of 10 with melanoma there: about 10 positive." in text
    assert "Whether hospitals share patients or images is not checked." in text
    independent = HOSPITAL_RESULTS | {"north": replace(HOSPITAL_RESULTS["north"], untouched=True)}
    assert headline_for(**independent)[0] == "good", "all 20 are positive, and west is external"
    kind, _, text = headline_for(north=independent["north"])
    assert kind == "warn", "not green without external validation"
    assert "has no external validation" in text
    assert headline_for(north=PatientEvaluation(binary_results((20, 0), (0, 0))))[:2] == (
        "bad",
        "The sensitivity for melanoma is unknown",
    )
    assert headline(critical | {"about": {"critical": "MELANOMA"}})[:2] == headline(critical)[:2]
    assert headline(critical | {"about": {"critical": "sarcoma"}})[:2] == ("bad", "The model cannot detect sarcoma")


def test_report_counts_ood_patients_in_separate_column(reference_only):
    results = {"north": with_ood_patients(HOSPITAL_RESULTS["north"], 0, 3), "west": HOSPITAL_RESULTS["west"]}
    release = reference_only | {
        "hasOodDetector": True,
        "evaluation": add_hospital_results(reference_only["evaluation"], results, frozenset()),
    }
    text = text_of(report_page(release))
    assert "detected, missed, out-of-distribution nevus 18 of 20 2 0 melanoma 18 of 23 2 3 " in text
    assert "west does not report them, and may count some as detected." in text
    text_without_counts = text_of(
        report_page(
            release | {"evaluation": add_hospital_results(reference_only["evaluation"], HOSPITAL_RESULTS, frozenset())}
        )
    )
    assert "The number of out-of-distribution patients was not reported" in text_without_counts


def test_report_includes_hospital_whose_patients_are_all_ood(reference_only):
    all_ood = evaluate_logits([1, 1, 1], np.zeros((3, 2)), is_ood=np.ones(3, dtype=bool))
    results = {"north": PatientEvaluation(all_ood, patient_ids=PatientIds.ALL)}
    release = reference_only | {
        "hasOodDetector": True,
        "evaluation": add_hospital_results(reference_only["evaluation"], results, frozenset()),
    }
    assert headline(release)[1].endswith(
        "of 3 patients with melanoma: about 0 positive, about 0 indeterminate, about 0 negative, 3 refused"
    )
    assert "melanoma 0 of 3 0 3 " in text_of(report_page(release))


def test_report_lists_thresholds_with_intervals_and_without_legacy_names(evaluated):
    text = text_of(report_page(evaluated))
    rates = "100 % (84 to 100) 90 % (70 to 97)"
    figures = f"sensitivity95 0.0587 {rates} specificity90 0.419 {rates}"
    assert f"melanoma threshold score sensitivity specificity {figures}" in text
    assert not re.search("screening|confirming", text)


def test_report_flags_hospital_with_excess_false_positives(clinics, evaluated):
    text = text_of(report_page(clinics))
    class_metrics = clinics["evaluation"]["hospitals"]["rosendahl"]["byClass"][0]
    false_positives = class_metrics["points"]["sensitivity95"]["falsePositives"]
    negatives = class_metrics["others"]
    assert (
        f"At rosendahl, sensitivity95 gives about {false_positives} false positives for melanoma among {negatives}"
        in text
    )
    assert re.search(
        rf"rosendahl 100 % .*? about (\d+) of \1 .*? about {negatives - false_positives} of {negatives} ", text
    )
    assert "Hospitals differ." not in text_of(report_page(evaluated)), "2 of 10 instead of 2 of 20 may be chance"


def test_predictive_values_default_to_observed_prevalence(clinics, evaluated):
    page = report_page(clinics)
    for label, class_metrics in zip(SKIN_CLASSES[:3], clinics["evaluation"]["byClass"], strict=False):
        prevalence = round(100 * class_metrics["patients"] / (class_metrics["patients"] + class_metrics["others"]))
        assert f'value="{prevalence}"\naria-label="Prevalence of {label}, per 100 patients"' in page
    expected = "melanoma Prevalence, per 100 patients threshold PPV NPV sensitivity95 73 to 98 %"
    assert expected in text_of(report_page(evaluated))


def test_report_shows_pooled_rare_classes_as_separate_row(clinics):
    text = text_of(report_page(clinics))
    rest = clinics["evaluation"]["rest"]
    assert f"another diagnosis {' '.join(map(str, rest['answers']))} Another diagnosis: {rest['patients']} pat" in text


def test_headline_warns_unless_accuracy_clearly_beats_majority_baseline(evaluated):
    evaluated = copy.deepcopy(evaluated)
    evaluated["evaluation"]["hospitals"]["north"]["untouched"] = True
    overall = evaluated["evaluation"]["all"]
    for baseline, comparison, kind in ((0.5, "", "good"), (0.85, "not clearly above", "warn"), (0.95, "below", "warn")):
        summary = headline(
            evaluated | {"evaluation": evaluated["evaluation"] | {"all": overall | {"commonest": baseline}}}
        )
        assert summary[0] == kind
        warning = f"in-distribution patients is 90.0 % (79 to 100), {comparison} the {100 * baseline:.0f} % of always"
        assert (warning in summary[2]) == (kind == "warn")


def test_report_of_version_0_6_release_has_its_thresholds(clinics):
    old = as_of_0_6(clinics)
    text = text_of(report_page(old))
    assert re.search(r"melanoma threshold score sensitivity specificity sensitivity95 0\S+ .* specificity90 0", text)
    assert headline(old).title == headline(clinics).title.replace("patients", "samples")
    assert "sensitivity95" in headline(old)[2]
    assert "sensitivity95" in model_card(old)
    assert "Random effects" in model_card(old), "the method that version 0.6 used"


def test_report_shows_reliability_and_expected_patient_counts(evaluated):
    text = text_of(report_page(evaluated))
    assert "expected calibration error" not in report_page(evaluated).lower()
    assert "57.1 % 80 % (58 to 92) 16 of 20" in text
    assert "groups of 20 or more" in text
    assert (
        "nevus 20 about 26 not confirmed : fewer than 3 hospitals have enough patients with it and without it 1.70"
        in text
    )


def test_report_states_calibration_status_and_reason_per_class(clinics):
    text = text_of(report_page(clinics))
    assert re.search(r"melanoma \d+ about \d+ not confirmed : error \d+\.\d, limit 5", text)
    assert re.search(
        r"keratosis \d+ about \d+ yes \d\.\d \d\.\d\d dermatofibroma 5 about \d+ not confirmed : too few patients", text
    )


def test_results_of_older_agents_show_sensitivity_but_no_thresholds(reference_only):
    results = {"north": PatientEvaluation(EvaluationResults(REFERENCE_RESULTS.confusion, REFERENCE_RESULTS.bins))}
    text = text_of(
        report_page(
            reference_only | {"evaluation": add_hospital_results(reference_only["evaluation"], results, frozenset())}
        )
    )
    assert "nevus 6 of 10 4" in text
    assert "Not shown: too few patients have been evaluated to choose a threshold." in text
    assert "north external validation 20 samples" in text


def test_report_derives_no_thresholds_from_too_few_patients(unevaluated, reference_only):
    few_patients = {"north": PatientEvaluation(binary_results((4, 1), (1, 8)))}
    without_reference = reference_only | {
        "evaluation": add_hospital_results(unevaluated["evaluation"], few_patients, frozenset())
    }
    text = text_of(report_page(without_reference))
    assert "nevus 4 of 5 1" in text
    assert "Not shown: too few patients have been evaluated to choose a threshold." in text
    text = text_of(
        report_page(
            reference_only
            | {"evaluation": add_hospital_results(reference_only["evaluation"], few_patients, frozenset())}
        )
    )
    assert "nevus, on the aggregator's reference set threshold score sensitivity specificity sensitivity95" in text
    assert "To detect or rule out nevus, melanoma." in text


def test_report_shows_no_balanced_accuracy_for_single_class(reference_only):
    results = {"north": PatientEvaluation(binary_results((20, 0), (0, 0)), patient_ids=PatientIds.ALL)}
    text = text_of(
        report_page(
            reference_only | {"evaluation": add_hospital_results(reference_only["evaluation"], results, frozenset())}
        )
    )
    assert "Lowest sensitivity: of 20 patients with nevus the model detects 20 and misses none" in text
    assert "No patients, or too few to report, had melanoma." in text
    assert "north external validation 20 patients 1 of 2 only one class 100.0 %" in text


def test_report_falls_back_to_reference_set_without_hospital_results(reference_only):
    text = text_of(report_page(reference_only))
    assert "Lowest sensitivity: of 10 images with nevus the model detects 6 and misses 4" in text
    assert "No hospital has evaluated the model yet" in text
    assert "nevus 6 of 10 4" in text


def test_report_of_unevaluated_model_says_so_and_explains_missing_sections(unevaluated):
    text = text_of(report_page(unevaluated))
    assert text.index("The model has not been evaluated yet") < text.index("Each hospital fine-tuned")
    assert text.count("Not shown: there are no evaluation results for in-distribution images yet.") == 5


def test_report_of_older_release_warns_about_openvino_and_tensorrt(evaluated):
    assert "OpenVINO" not in report_page(evaluated) + model_card(evaluated)
    older = {name: value for name, value in evaluated.items() if name != "software"}
    assert "In runtimes other than ONNX Runtime: OpenVINO and TensorRT silently ignore" in text_of(report_page(older))
    assert "- Do not use it in runtimes other than ONNX Runtime: OpenVINO" in model_card(older)


def test_report_always_has_medical_device_and_anonymity_disclaimers(unevaluated, evaluated):
    for release in (unevaluated, evaluated):
        text = text_of(report_page(release))
        assert "This is not a medical device." in text
        assert "nothing here claims that the model or its data are anonymous or de-identified" in text


def test_model_card_has_headline_and_items_in_tripod_order(reference_only, evaluated):
    assert "**Lowest sensitivity: of 10 images with nevus the model detects 6 and misses 4.**" in model_card(
        reference_only
    )
    card = model_card(evaluated)
    items = card_items(evaluated)["items"]
    numbers = [int(re.match(r"\d+", item["item"])[0]) for item in items]
    assert numbers == sorted(numbers)
    assert all(f"- **{item['title']}** ({item['item']}): " in card for item in items)
    texts = {item["title"]: item["text"] for item in items}
    assert texts["Reference standard and assessors"] == "north: two dermatologists, by histology, west: not stated"
    assert texts["External validation"] == (
        "At west, which contributed no training data. Whether hospitals share patients or images is not checked"
    )
    assert "melanoma sensitivity95 0.0587" in texts["Output"]


def test_model_card_states_excluded_patients_and_ood_detection(clinics):
    texts = {item["title"]: item["text"] for item in card_items(clinics)["items"]}
    assert texts["Intended use and users"].startswith("Not stated.")
    flow = "rosendahl (at most 430 included patients, at most 300 for training or early stopping, 128 evaluated)"
    assert flow in texts["Participant flow"]
    assert texts["Sample size"] == "not stated"
    assert "**Sample size** (10): By power" in model_card(clinics | {"about": {"size": "By power"}})
    assert texts["Missing data"].endswith("Held-out patients excluded for either reason: rosendahl at most 2")
    assert texts["Out-of-distribution images"].startswith("The model does not detect them")
    texts_with_ood = {item["title"]: item["text"] for item in card_items(clinics | {"hasOodDetector": True})["items"]}
    assert texts_with_ood["Out-of-distribution images"].startswith("The model refuses many of them")


def test_add_hospital_results_replaces_earlier_results(reference_only):
    first = add_hospital_results(reference_only["evaluation"], {"north": HOSPITAL_RESULTS["west"]}, frozenset())
    assert add_hospital_results(first, HOSPITAL_RESULTS, frozenset(HOSPITALS)) == add_hospital_results(
        reference_only["evaluation"], HOSPITAL_RESULTS, frozenset(HOSPITALS)
    )


# --- Robustness -----------------------------------------------------------------------------------------------


def test_report_escapes_html_in_names(evaluated):
    text = json.dumps(evaluated)
    for number, name in enumerate(("north", "west", "nevus", "brain-0123456789", "tiny")):
        text = text.replace(name, json.dumps(f"{XSS_PAYLOAD}{number}")[1:-1])
    page = report_page(json.loads(text))
    assert page.count("<script") == 1, "only the report's own script"
    assert "<img" not in page
    assert page.count("&lt;script&gt;") > 10
    assert page.count("<") == report_page(evaluated).count("<")


def test_report_is_identical_across_processes(evaluated, tmp_path):
    (tmp_path / "release.json").write_text(json.dumps(evaluated), encoding="utf-8")
    program = (
        "import json, sys; from datavector.release.pages.report import report_page;"
        "sys.stdout.buffer.write(report_page(json.load(open(sys.argv[1], encoding='utf-8'))).encode())"
    )
    command = [sys.executable, "-c", program, str(tmp_path / "release.json")]
    assert subprocess.run(command, capture_output=True, check=True).stdout.decode() == report_page(evaluated)


def test_report_is_truncated_for_200_hospitals_and_1000_classes(unevaluated):
    release = large_release(unevaluated, hospitals=200, classes=1000)
    page = report_page(release)
    text = text_of(page)
    assert "The most frequent confusions among 1000 classes" in text
    assert "class 0 class 1 1791 201388" in text
    assert "1 class had no patients, or too few to report." in text
    assert "mean cosine hospital-005 -0.20" in text
    assert "Of 200 hospitals the 40 with the lowest balanced accuracy are listed." in text
    assert "hospital-199 9 samples 1 of 1000 only one class 0.0 %" in text
    assert len(page) < 100_000
    assert max(len(line) for line in model_card(release).splitlines() if line.startswith("| hospital-")) < 120


def test_per_hospital_threshold_table_is_truncated_for_large_release(unevaluated, clinics):
    release = large_release(unevaluated, hospitals=40, classes=1000)
    evaluation = clinics["evaluation"]
    for name, metrics in release["evaluation"]["hospitals"].items():
        template = evaluation["hospitals"]["rosendahl" if name == "hospital-039" else "vienna"]
        metrics |= {"byClass": template["byClass"][:1] * 1000, "patients": template["patients"]}
    release["evaluation"]["byClass"] = evaluation["byClass"][:1] * 1000
    page = report_page(release)
    assert "At hospital-039, sensitivity95 gives" in text_of(page)
    assert "For each class the hospitals with the most errors are listed." in text_of(page)
    by_hospital = page.partition("At each hospital")[2].partition("</details>")[0]
    assert 0 < by_hospital.count('<th scope="row">') <= 120
    assert len(page) < 300_000


# --- Browser rendering ----------------------------------------------------------------------------------------


@pytest.fixture(scope="module")
def chromium(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Browser]:
    with browser(tmp_path_factory.mktemp("chromium") / "profile") as running:
        yield running


def with_optional_tables(release: dict[str, Any]) -> dict[str, Any]:
    """The case-level release with every optional table: hospitals' descriptions, subgroups and abstentions."""
    about = dict.fromkeys(("labels", "blinding", "devices", "period", "patients", "ethics"), ABOUT["labels"])
    about["contact"] = "data.protection.officer@university-hospital.example.org"
    results = {
        name: replace(
            with_ood_patients(result, 1, 2, 1, 0, 0), about=about, subgroups={("sex", "female"): result.counts.scores}
        )
        for name, result in CLINIC_RESULTS.items()
    }
    return release | {"maxImages": 5, "evaluation": add_hospital_results(release["evaluation"], results, frozenset())}


def as_multilabel(release: dict[str, Any]) -> dict[str, Any]:
    random = np.random.default_rng(0)
    labels = random.integers(0, 2, (300, 2))
    logits = random.normal(size=(300, 4)) + 2 * np.eye(2)[labels].reshape(300, 4)
    results = {"north": PatientEvaluation(evaluate_logits(labels, logits, is_ood=np.arange(300) < 5))}
    evaluation = add_hospital_results(evaluate_reference_set(None), results, frozenset())
    findings = {"multilabel": True, "classes": ["pneumothorax", "cardiomegaly"], "referenceCounts": [[20, 5]] * 2}
    return release | findings | {"evaluation": evaluation}


@pytest.fixture(scope="module")
def pages(
    unevaluated: dict[str, Any],
    evaluated: dict[str, Any],
    clinics: dict[str, Any],
    tmp_path_factory: pytest.TempPathFactory,
) -> dict[str, Path]:
    """HTML reports on disk, by scenario."""
    evil = json.dumps(evaluated).replace("north", json.dumps(XSS_PAYLOAD * 3)[1:-1]).replace("nevus", "n" * 300)
    releases = {
        "untried": unevaluated,
        "visited": evaluated,
        "clinics": clinics,
        "described": with_optional_tables(clinics),
        "multilabel": as_multilabel(unevaluated),
        "evil": json.loads(evil),
        "many": large_release(unevaluated, hospitals=200, classes=1000),
        "widest": large_release(unevaluated, hospitals=25, classes=25),
    }
    folder = tmp_path_factory.mktemp("pages")
    for name, release in releases.items():
        (folder / f"{name}.html").write_text(report_page(release), encoding="utf-8")
    return {name: folder / f"{name}.html" for name in releases}


PAGES = ("untried", "visited", "clinics", "evil", "many", "widest")
PREDICTIVE_VALUE_ROWS = "[...document.querySelectorAll('tr[data-ends]')].map(e => e.innerText)"
VISIBLE_HEADINGS = (
    "[...document.querySelectorAll('h2')].filter(e => e.checkVisibility() && e.offsetHeight).map(e => e.innerText)"
)


@needs_chromium
@pytest.mark.parametrize("name", PAGES)
@pytest.mark.parametrize("width", [1280, 390])
def test_report_renders_all_sections_without_console_errors_or_network_requests(chromium, pages, name, width):
    chromium.open(pages[name], width=width)
    assert chromium.evaluate(VISIBLE_HEADINGS) == SECTIONS
    assert chromium.complaints() == []
    assert chromium.requests() == [pages[name].as_uri()]
    assert chromium.evaluate("document.documentElement.scrollWidth") <= width
    with Image.open(io.BytesIO(chromium.screenshot())) as screenshot:
        assert screenshot.width == width
        assert len(screenshot.convert("RGB").getcolors(1 << 24) or []) > 50, "the page is not blank"


@needs_chromium
@pytest.mark.parametrize(
    ("name", "width"),
    [
        ("described", 1280),
        ("described", 1000),
        ("described", 850),
        ("described", 390),
        ("multilabel", 390),
        ("widest", 1280),
        ("many", 390),
    ],
)
def test_no_report_table_is_clipped(chromium, pages, name, width):
    chromium.open(pages[name], width=width)
    assert chromium.evaluate(CLIPPED_TABLES) == []


@needs_chromium
@pytest.mark.parametrize("scheme", ["light", "dark"])
@pytest.mark.parametrize("name", PAGES)
def test_report_text_meets_wcag_contrast_ratio(chromium, pages, name, scheme):
    chromium.open(pages[name], width=1280, scheme=scheme)
    chromium.evaluate(UNFOLD)
    contrast, text = chromium.evaluate(CONTRAST)
    assert math.isfinite(contrast)
    assert contrast >= 4.5, text
    background = chromium.evaluate("getComputedStyle(document.body).backgroundColor")
    assert (background == "rgb(255, 255, 255)") is (scheme == "light")


@needs_chromium
def test_report_elements_have_accessible_names_and_tables_are_focusable(chromium, pages):
    chromium.open(pages["visited"], width=1280)
    chromium.evaluate(UNFOLD)
    nodes = chromium.call("Accessibility.getFullAXTree")["nodes"]
    roles_and_names = [
        (node["role"]["value"], node.get("name", {}).get("value", "")) for node in nodes if not node.get("ignored")
    ]
    assert ("image", "Reliability diagram") in roles_and_names
    assert ("columnheader", "balanced accuracy") in roles_and_names
    assert ("rowheader", "west external validation") in roles_and_names
    assert ("spinbutton", "Prevalence of melanoma, per 100 patients") in roles_and_names
    assert [role for role, name in roles_and_names if role in ("image", "region", "table") and not name] == []
    tables_are_focusable = (
        "[...document.querySelectorAll('table')].every(e => e.closest('[role=region][tabindex=\"0\"]'))"
    )
    assert chromium.evaluate(tables_are_focusable)


@needs_chromium
def test_report_folds_most_tables_but_no_warning_and_prints_them_all(chromium, pages):
    chromium.open(pages["described"], width=1280)
    visibility = "[...document.querySelectorAll('table')].map(e => e.checkVisibility())"
    shown = chromium.evaluate(visibility)
    assert sum(shown) <= 5 < len(shown)
    assert chromium.evaluate("document.querySelectorAll('details :is(.box, .pill.note)').length") == 0
    chromium.pdf()
    assert all(chromium.evaluate(visibility))


@needs_chromium
def test_typing_prevalence_updates_predictive_values(chromium, pages):
    chromium.open(pages["visited"], width=1280)
    chromium.evaluate(UNFOLD)
    before = chromium.evaluate(PREDICTIVE_VALUE_ROWS)
    chromium.evaluate("document.querySelectorAll('input')[1].select()")
    chromium.call("Input.insertText", text="10")
    rows = chromium.evaluate(PREDICTIVE_VALUE_ROWS)
    assert len(rows) == 4
    assert rows[:2] == before[:2], "these rows belong to the other class"
    assert rows[2] == "sensitivity95\t23 to 80 %\t97 to 100 %"


@needs_chromium
@pytest.mark.parametrize("name", ["clinics", "widest"])
def test_report_fits_a4_width_when_printed(chromium, pages, name):
    chromium.open(pages[name], width=680)  # an A4 page within its margins
    chromium.call("Emulation.setEmulatedMedia", media="print")
    try:
        assert chromium.evaluate("document.documentElement.scrollWidth") <= 680
        assert chromium.pdf().startswith(b"%PDF")
    finally:
        chromium.call("Emulation.setEmulatedMedia", media="")


@needs_chromium
def test_content_security_policy_blocks_injected_script(chromium, pages, tmp_path):
    """The Content-Security-Policy is the fallback in case escaping fails."""
    page = tmp_path / "broken.html"
    injected = "<script>document.title = 'taken'</script><img src='http://127.0.0.1:9/x'></main>"
    page.write_text(pages["visited"].read_text(encoding="utf-8").replace("</main>", injected), encoding="utf-8")
    chromium.open(page, width=1280)
    assert chromium.evaluate("document.title") == "Model report: brain-0123456789"
    assert len(chromium.complaints()) >= 2


def test_report_of_later_generation_shows_generations_per_hospital(evaluated):
    first_inputs = evaluated["inputs"]
    cohort = {"hospitals": ["north"], "norms": [2.0], "cosine": [[1.0]]}
    retrained = {
        **next(entry for entry in first_inputs if entry["hospital"] == "north"),
        "vector": "north-2",
        "generation": 1,
    }
    release = evaluated | {"inputs": [*first_inputs, retrained], "similarity": cohort}
    page = " ".join(report_page(release).split())
    assert "this one is generation 1" in page
    assert '<td class="n">0, 1</td>' in page
    assert page.count("has not retrained in generation 1") == len(first_inputs) - 1
    assert f"images of {len(first_inputs)} hospitals" in page, "a hospital with two vectors counts once"
    card = model_card(release)
    assert "| hospital | training images | generation | data vector |" in card
    assert "generation" not in model_card(evaluated)


def with_results(release, **hospitals):
    return release | {"evaluation": add_hospital_results(release["evaluation"], hospitals, frozenset(hospitals))}


def test_pages_lead_with_auroc_within_hospitals_and_warn_of_the_pooled_one(reference_only):
    north, south = (PatientEvaluation(counts, {("sex", "male"): counts.scores}) for counts in CAMERA_ONLY)
    release = with_results(reference_only, north=north, south=south)
    evaluation = release["evaluation"]
    parts = [evaluation["all"], *evaluation["byClass"], *evaluation["groups"]]
    assert [(part["auroc"][0], part["aurocWithin"][0]) for part in parts] == [(0.8, 0.5)] * 4
    for page in (text_of(report_page(release)), model_card(release)):
        assert "Its mean AUROC within hospitals is 50 %" in page
        assert "80 against 50 %" in page

    for part in parts:  # as older versions wrote it
        del part["aurocWithin"]
    for page in (text_of(report_page(release)), model_card(release)):
        assert "Its mean pooled AUROC is 80 %" in page
        assert "within hospitals" not in page


def test_summary_warns_of_classes_that_no_hospital_has_on_both_sides(reference_only, evaluated):
    north, south = (PatientEvaluation(camera_results(*sizes)) for sizes in ((0, 40), (40, 0)))
    assert "share a hospital" in headline(with_results(reference_only, north=north, south=south)).text
    assert "recognise the hospital" not in headline(evaluated).text


def test_report_tells_people_from_patient_label_pairs(reference_only):
    knees = PatientEvaluation(camera_results(40, 30), flow=PatientFlow(200, 50, 0), patient_ids=PatientIds.ALL)
    text = text_of(report_page(with_results(reference_only, north=replace(knees, people=50))))
    assert "evaluated on 50 held-out patients" in text
    assert "70 patient-label pairs" in text
    assert "70 patients" not in text
    older_agent = with_results(reference_only, north=replace(knees, flow=PatientFlow(280, 70, 0)))
    assert "At north, a patient with several labels counts once for each" in headline(older_agent).text


def test_summary_says_that_a_failed_detector_is_left_out(evaluated):
    tested = evaluated | {"oodTest": {"images": 20, "flagged": 3}}
    assert "no out-of-distribution detector: the fitted one flagged only 3 of 20" in headline(tested).text
    assert "no out-of-distribution detector" in headline(tested | {"evaluation": evaluate_reference_set(None)}).text
    assert "detector" not in headline(tested | {"hasOodDetector": True}).text


@pytest.mark.parametrize(("south", "is_named"), [([1, 2], True), ([0, 1, 2], False)])
def test_classes_that_share_no_hospital_are_named_beside_the_pooled_auroc(unevaluated, south, is_named):
    logits = np.array([[3.0, 3, 0], [3, 3, 0], [0, 0, 3]])  # the model cannot tell a from b
    labels = {"north": np.repeat([0, 2], 20), "south": np.repeat(south, 20)}
    results = {name: PatientEvaluation(evaluate_logits(truth, logits[truth])) for name, truth in labels.items()}
    evaluation = add_hospital_results(evaluate_reference_set(None), results, frozenset())
    release = unevaluated | {"classes": list("abc"), "evaluation": evaluation}
    report = text_of(report_page(release))
    assert ("100) pooled: 83 % not tested within hospitals against b" in report) == is_named  # a third are ties
    for page in (report, model_card(release)):
        assert ("does not test a against b," in page) == ("its mean is 89 %" in page) == is_named


@needs_chromium
@pytest.mark.parametrize("prevalence", ["150", "-1", "e"])
def test_impossible_prevalence_shows_an_error_at_the_field_and_no_figures(chromium, pages, prevalence):
    chromium.open(pages["visited"], width=1280)
    chromium.evaluate(UNFOLD)
    for text, error, has_figures in ((prevalence, "Enter a number from 0 to 100.", False), ("10", "", True)):
        chromium.evaluate("document.querySelector('input').select()")
        chromium.call("Input.insertText", text=text)
        assert chromium.evaluate("document.querySelector('[role=alert]').innerText") == error
        assert ("%" in chromium.evaluate(PREDICTIVE_VALUE_ROWS)[0]) == has_figures


@needs_chromium
def test_summary_states_accuracy_and_weakest_class_beside_the_critical_one(chromium, evaluated, tmp_path):
    page = tmp_path / "report.html"
    page.write_text(report_page(evaluated | {"about": {"critical": "melanoma", "purpose": "Triage."}}))
    chromium.open(page, width=1280)
    summary = chromium.evaluate("document.querySelector('header .box').innerText")
    assert "with melanoma" in summary.splitlines()[0]
    assert re.search(r"its accuracy is \d+\.\d % \(\d+ to \d+\)", summary)
    assert "Its weakest class is nevus: it detects 18 of 20 patients with it." in summary
