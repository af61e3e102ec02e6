"""The reasons that keep a Ready version from clients: it has not passed the gate, or would serve them worse."""

from __future__ import annotations

from collections.abc import Collection, Mapping, Sequence

import numpy as np

from aggregator.resources.policy import Demand, ReleaseGate
from aggregator.resources.version import ModelVersion
from datavector.artifacts.base_model import BaseModel
from datavector.evaluation.patient_counts import Counts
from datavector.evaluation.roc import FEWEST, Scores, at_threshold, auroc, operating_points
from datavector.release.evaluation import pool_scores
from datavector.utils.console import format_count

Tried = Mapping[str, Counts]
"""The counts of a version by hospital."""


def silences(version: ModelVersion, served: ModelVersion | None, alarming: Collection[str]) -> str:
    """The reason why a version would end its clients' alarms, as a sentence; empty if it would not.

    Args:
        served: the version that clients get now.
        alarming: the versions that have thresholds for any class.
    """
    if served is None or served.name not in alarming or version.name in alarming:
        return ""
    tried = len(version.status.evaluation.hospitals) if version.status.evaluation else 0
    trial = f"trials on more patients ({format_count(tried, 'hospital')} tried it)" if tried else "a hospital to try it"
    return f"it waits for {trial}, as it has no thresholds until then, and clients would get no alarms"


def provisional(version: ModelVersion, served: ModelVersion | None, base: BaseModel) -> str:
    """The reason why a version's provisional head must not replace the served version's; empty if it may.

    A provisional head can miss rare classes far more often than one from hospitals' feature statistics. Once all of the
    version's hospitals have sent theirs, no better head will come, even if they had to be left out.
    """
    if not base.recipe.refits_head or served is None or served.spec.base_model_ref != version.spec.base_model_ref:
        return ""
    missing = set(version.hospitals) - {visit.hospital for visit in version.spec.visits}
    if not missing or _has_final_head(version) or not _has_final_head(served):
        return ""
    return (
        "its head is provisional until two hospitals have sent usable feature statistics; if they cannot, approve it "
        "(docs/policy.md, A gate before readers)"
    )


def _has_final_head(version: ModelVersion) -> bool:
    return version.status.head is not None and version.status.head.kind == "hospitals"


def held_back(
    version: ModelVersion,
    served: ModelVersion | None,
    gate: ReleaseGate,
    classes: Sequence[str],
    trials: Mapping[str, Tried],
) -> str:
    """The reason why a version has not passed the gate yet, as a sentence; empty if it has.

    Args:
        served: the version that clients get now.
        classes: the base model's.
        trials: by version.
    """
    if not gate.demands:
        return "it waits for a person to approve it"
    if wrong := [said for demand in gate.demands if (said := _wrong(demand, classes))]:
        return f"{'; '.join(wrong)}: change spec.gate of the policy"
    able = {name: each for name, each in trials.get(version.name, {}).items() if each.scores is not None}
    if len(able) < gate.min_hospitals:
        return f"{len(able)} of {gate.min_hospitals} hospitals have tried it"
    before = trials.get(served.name, {}) if served else None
    reasons = (_missed(demand, list(classes), able, before) for demand in gate.demands)
    return "; ".join(reason for reason in reasons if reason)


def _wrong(demand: Demand, classes: Sequence[str]) -> str:
    if demand.label not in classes:
        return f"the gate names {demand.label!r}, which is no class"
    if demand.least is demand.most_below is None:
        return f"the gate has neither least nor mostBelow for the {demand.measure} of {demand.label}"
    return ""


def _missed(demand: Demand, classes: Sequence[str], tried: Tried, before: Tried | None) -> str:
    """The sentence for a figure that a version does not reach; empty if it does.

    The version and the served one are compared at the hospitals that have tried both. Sensitivity and specificity are
    those at the served version's screening threshold, which its clients have set.

    Args:
        before: the served version's trials; None if none is served.
    """
    place = classes.index(demand.label)
    now, known = _summed(tried, place), pool_scores(list((before or {}).values()))
    if min(now.sum(axis=1)) < FEWEST:
        return f"{_few(now, demand.label)} have tried it"
    points = (operating_points(*known[place]) if known is not None else {}) or operating_points(*now)
    threshold, what = points["screening"].threshold, f"its {demand.measure} for {demand.label} is"
    if demand.least is not None and (found := _measured(demand, now, threshold)) < demand.least:
        return f"{what} {found:.3f}, and {demand.least:g} is demanded"
    if demand.most_below is None or before is None:
        return ""
    both = tried.keys() & before.keys()
    now, then = (_summed({name: each[name] for name in both}, place) for each in (tried, before))
    if min(*now.sum(axis=1), *then.sum(axis=1)) < FEWEST:
        return f"{_few(np.minimum(now, then), demand.label)} have tried both it and the served version"
    found, usual = (_measured(demand, scores, threshold) for scores in (now, then))
    if usual - found > demand.most_below:
        return f"{what} {found:.3f}, and that of the served version {usual:.3f} at the same hospitals"
    return ""


def _few(scores: Scores, label: str) -> str:
    without, having = scores.sum(axis=1)
    return f"only {having} patients with {label} and {without} without it (of each {FEWEST} are needed)"


def _summed(tried: Tried, place: int) -> Scores:
    """The patients without and with a class, by score."""
    tables = [each.scores[place] for each in tried.values() if each.scores is not None]
    return np.sum(tables, axis=0) if tables else np.zeros((2, 1), dtype=np.int64)


def _measured(demand: Demand, scores: Scores, threshold: float) -> float:
    if demand.measure == "auroc":
        area = auroc(*scores)
        return area.value if area else 0.0
    point = at_threshold(scores[0], scores[1], threshold)
    return (point.sensitivity if demand.measure == "sensitivity" else point.specificity).value
