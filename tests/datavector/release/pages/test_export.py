"""What `datavector release report` writes. tests/released/test_reports.py runs the command on signed releases."""

import re
from dataclasses import replace
from xml.etree import ElementTree

import pytest

from datavector.errors import UsageError
from datavector.evaluation.patient_counts import Baseline
from datavector.evaluation.roc import auroc
from datavector.release.pages.export import export_report
from datavector.release.pages.methods import describe_methods
from datavector.release.pooled_results import add_hospital_results, evaluate_reference_set
from tests.datavector.release.pages.exported_tables import assert_tables_equal_report, read_rows
from tests.datavector.release.pages.test_report import (  # noqa: F401  fixtures
    CLINIC_RESULTS,
    as_multilabel,
    clinics,
    evaluated,
    reference_only,
    unevaluated,
    with_ood_patients,
)


@pytest.fixture(scope="module")
def study(request):
    """Three clinics, of which vienna is external, with subgroups and abstentions."""
    release = request.getfixturevalue("clinics")
    results = {
        name: replace(with_ood_patients(result, 1, 2, 1, 0, 0), subgroups={("=sex", "female"): result.counts.scores})
        for name, result in CLINIC_RESULTS.items()
    }
    results["rosendahl"] = replace(results["rosendahl"], people=124, baseline=Baseline(97, -7, -14, 0))
    evaluation = add_hospital_results(evaluate_reference_set(None), results, frozenset({"rosendahl", "vidir"}))
    return release | {"inputs": release["inputs"][:2], "evaluation": evaluation, "hasOodDetector": True}


@pytest.mark.parametrize("name", ["study", "clinics", "evaluated", "reference_only", "unevaluated", "multilabel"])
def test_every_exported_number_equals_the_reports(name, request, tmp_path):
    release = request.getfixturevalue("unevaluated" if name == "multilabel" else name)
    export_report(as_multilabel(release) if name == "multilabel" else release, tmp_path)
    assert_tables_equal_report(tmp_path)


def test_external_hospital_has_its_own_rows_and_subgroups_are_summed(study, tmp_path):
    export_report(study, tmp_path)
    for name in ("flow", "classes", "thresholds", "hospitals"):
        roles = {row["hospital"]: row["role"] for row in read_rows(tmp_path / f"{name}.csv")}
        assert roles == {
            "all hospitals together": "", "rosendahl": "contributor", "vidir": "contributor", "vienna": "external",
        }  # fmt: skip
    (subgroup,) = read_rows(tmp_path / "subgroups.csv")
    assert subgroup["subgroup"] == " =sex: female", "a spreadsheet must not compute a hospital's text"
    assert subgroup["evaluated"] == "388"


def test_external_hospital_has_the_auroc_of_each_class(study, tmp_path):
    export_report(study, tmp_path)
    exported = [row["auroc"] for row in read_rows(tmp_path / "classes.csv") if row["hospital"] == "vienna"]
    areas = [auroc(*histograms) for histograms in CLINIC_RESULTS["vienna"].counts.scores]
    assert exported == [f"{100 * area.value:.0f}" if area else "" for area in areas]
    assert any(exported)


def test_report_opens_with_the_baselines_and_names_who_sent_none(study, tmp_path):
    export_report(study, tmp_path)
    (row,) = read_rows(tmp_path / "baseline.csv")
    columns = ("hospital", "evaluated", "own_auroc", "difference", "difference_low", "difference_high")
    assert [row[column] for column in columns] == ["rosendahl", "124", "97", "-7", "-14", "0"]
    opening = (tmp_path / "report.html").read_text(encoding="utf-8").partition("</section>")[0]
    assert "No comparison from vidir" in opening
    assert "rosendahl: 97 %, -7 points (-14 to +0)" in (tmp_path / "MODEL_CARD.md").read_text(encoding="utf-8")
    line = ElementTree.parse(tmp_path / "baseline.svg").find(".//{*}line[@class='range']")
    assert (line.get("x1"), line.get("x2")) == ("45.0", "150.0"), "the axis has 300 units for -20 to +20 points"
    assert 'x1="45.0" x2="150.0"' in opening


def test_figures_are_svg_documents_inside_the_folder(study, tmp_path):
    names = export_report(study | {"classes": ["../a <b>", "a/b", "A B", "d", "e"]}, tmp_path)
    assert sorted(names) == sorted(path.name for path in tmp_path.iterdir())
    assert [name for name in names if name.startswith("roc")] == ["roc-1-a-b.svg", "roc-2-a-b.svg", "roc-3-A-B.svg"]
    page = (tmp_path / "report.html").read_text(encoding="utf-8")
    for path in tmp_path.glob("*.svg"):
        root = ElementTree.parse(path).getroot()
        assert root.tag == "{http://www.w3.org/2000/svg}svg"
        assert all(f'd="{line.get("d")}"' in page for line in root.findall(".//{*}path"))


def test_roc_figure_names_its_class_and_its_pooled_auroc(study, tmp_path):
    export_report(study, tmp_path)
    (path,) = tmp_path.glob("roc-1-*.svg")
    title, legend, *_ = (text.text for text in ElementTree.parse(path).findall(".//{*}text"))
    assert study["classes"][0] in title
    assert re.findall(r"\d+", legend) == [f"{100 * share:.0f}" for share in study["evaluation"]["byClass"][0]["auroc"]]


def test_methods_claim_only_what_the_version_that_built_the_model_did(study):
    current, older = (describe_methods(study | {"software": {"model": version}}) for version in ("0.24.0", "0.9.0"))
    assert study["base"]["training"] in current
    assert "vienna contributed no training data" in current
    for caveat in ("depending on their version", "perhaps including external ones"):
        assert (caveat in current, caveat in older) == (False, True)


@pytest.mark.parametrize(("patients", "is_stated"), [(200, False), (201, True)])
def test_methods_state_that_a_large_hospital_is_weighted_down(study, patients, is_stated):
    hospitals = {name: metrics | {"images": patients} for name, metrics in study["evaluation"]["hospitals"].items()}
    methods = describe_methods(study | {"evaluation": study["evaluation"] | {"hospitals": hospitals}})
    assert ("weighted down" in methods) == is_stated


def test_export_neither_mixes_with_earlier_files_nor_takes_a_personalised_model(study, tmp_path):
    with pytest.raises(UsageError):
        export_report(study | {"personalised": {"release": "lesions-1"}}, tmp_path)
    (tmp_path / "flow.csv").write_text("earlier")
    with pytest.raises(UsageError):
        export_report(study, tmp_path)
    assert [path.read_text() for path in tmp_path.iterdir()] == ["earlier"]
