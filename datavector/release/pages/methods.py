"""Render `methods.md`, a paragraph for a paper's methods. It states only what `release.json` shows.

Tests: tests/datavector/release/pages/test_export.py.
"""

import re
from importlib.metadata import version
from pathlib import Path

from datavector.artifacts.base_model import Input
from datavector.evaluation.patient_counts import UNCAPPED_PATIENTS
from datavector.release.formats import describe_head
from datavector.release.formatting import model_warning, unit
from datavector.release.lineage import is_interim, pretrained_origin, results_by_class, training_hospitals
from datavector.release.ood_threshold import describe_threshold
from datavector.release.pages.leading_auroc import AurocKind
from datavector.release.pages.population import counted_noun, describe_evaluated, separation_warning
from datavector.release.pages.results_table import ReleaseResults, baselines, without_baseline
from datavector.release.pages.tripod_checklist import describe_merge, describe_trainings
from datavector.release.schema import ReleaseInfo
from datavector.templates import render

NOISED_SINCE = (0, 23)  # every agent that can evaluate such a model adds noise to its scores
CONTRIBUTORS_CHOOSE_SINCE = (0, 24)  # before, external hospitals took part in choosing the thresholds


def describe_methods(release: ReleaseInfo) -> str:
    built_by = release.get("software", {}).get("model", "")
    built = tuple(map(int, re.findall(r"\d+", built_by)))
    evaluated = release["evaluation"]["hospitals"]
    contributors = training_hospitals(release["inputs"])
    by_class = results_by_class(release)
    compared = baselines(release, ReleaseResults(release))
    text = render(
        Path(__file__).with_name("methods.md"),
        release=release,
        ood_threshold=describe_threshold(release),
        warning=model_warning(release.get("untrained", ()), is_interim=is_interim(release)),
        built_by=built_by or "before 0.10.0",
        exported_by=version("datavector"),
        origin=pretrained_origin(release["base"]),
        input=Input.parse(release["input"]),
        contributors=contributors,
        unit=unit(release),
        noun=counted_noun(release),
        retrainings=max(entry.get("generation", 0) for entry in release["inputs"]),
        trainings=describe_trainings(release),
        merge=describe_merge(release),
        head=describe_head(release["head"]),
        population=f"{describe_evaluated(release)} {separation_warning(release)}" if evaluated else "",
        external=[name for name, metrics in evaluated.items() if metrics["external"]],
        unevaluated=[entry["hospital"] for entry in contributors if entry["hospital"] not in evaluated],
        compared=compared,
        without_baseline=without_baseline(release, compared),
        has_auroc_within=AurocKind.of(release) is AurocKind.WITHIN,
        may_be_capped=len(evaluated) > 1 and any(entry["images"] > UNCAPPED_PATIENTS for entry in evaluated.values()),
        uncapped_patients=UNCAPPED_PATIENTS,
        has_thresholds=any(results["points"] for results in by_class.values()),
        by_reference_set=[label for label, results in by_class.items() if results.get("pointsOf") == "site"],
        is_surely_noised=built >= NOISED_SINCE,
        is_chosen_by_contributors=built >= CONTRIBUTORS_CHOOSE_SINCE,
    )
    return f"{' '.join(text.split())}\n"
