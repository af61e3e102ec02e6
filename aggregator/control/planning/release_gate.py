"""The checks that keep a version from clients: the policy's release gate, and built-in safeguards.

Hospitals evaluate each new version on their own patients, and upload histograms of its scores. The release gate checks
minimum metrics on those histograms. The histograms also determine each class's *decision thresholds*, which clients
need to turn a score into a decision.

Each check returns a human-readable reason, or an empty string if the version passes. `served` is always the version
that clients currently get, or None.
"""

from collections.abc import Collection, Mapping, Sequence
from typing import NamedTuple

import numpy as np

from aggregator.resources.policy import GateCriterion, ReleaseGate
from aggregator.resources.version import ModelVersion
from datavector.artifacts.base_model import BaseModelFolder
from datavector.evaluation.class_pairs import describe_unranked_pairs, find_unranked_pairs
from datavector.evaluation.patient_counts import EvaluationResults
from datavector.evaluation.roc import MIN_PATIENTS, ScoreHistograms, StratifiedScores, at_threshold
from datavector.release.pooled_results import stratify_scores
from datavector.utils.console import format_count, format_list

ResultsByHospital = Mapping[str, EvaluationResults]
"""The evaluation results of one version, by the name of the hospital that sent them."""

# Each metric is the share of patients who get the right decision, `positive` or `negative`. At the other threshold it
# would be about 95% or 90% for any model, as that is how thresholds are chosen.
THRESHOLD_OF = {"sensitivity": "specificity90", "specificity": "sensitivity95"}


class _ClassScores(NamedTuple):
    """The hospitals' evaluation results for one model version, with methods that extract the scores of one class.

    Attributes:
        class_index: The position of that class in the class list of the version's base model.
        thresholds: The version's thresholds for that class, by name, as its clients get them.
    """

    results: ResultsByHospital
    class_index: int
    thresholds: Mapping[str, float]

    def histograms(self, hospitals: Collection[str]) -> ScoreHistograms:
        """Sum these hospitals' score histograms. Shape (2, bins): negative patients, then positive ones."""
        scores = (self.results[name].scores for name in hospitals)
        histograms = [by_class[self.class_index] for by_class in scores if by_class is not None]
        return np.sum(histograms, axis=0) if histograms else np.zeros((2, 1), dtype=np.int64)

    def can_measure(self, criterion: GateCriterion) -> bool:
        return criterion.measure == "auroc" or THRESHOLD_OF[criterion.measure] in self.thresholds

    def stratified(self, hospitals: Collection[str]) -> StratifiedScores:
        """Return the class's scores separately for each of these hospitals. At least one must have sent histograms."""
        return stratify_scores([self.results[name] for name in sorted(hospitals)])[self.class_index]


def missing_thresholds_reason(
    version: ModelVersion, served: ModelVersion | None, versions_with_thresholds: Collection[str]
) -> str:
    """Return why `version` must wait for its decision thresholds, or "" if it need not.

    It waits only if it has no thresholds and the `served` version has some. Switching would then leave clients without
    decisions until hospitals have evaluated the new version.
    """
    if served is None or served.name not in versions_with_thresholds or version.name in versions_with_thresholds:
        return ""
    evaluator_count = len(version.status.evaluation.hospitals) if version.status.evaluation else 0
    if evaluator_count:
        awaited = f"evaluations on more patients ({format_count(evaluator_count, 'hospital')} evaluated it)"
    else:
        awaited = "a hospital to evaluate it"
    return f"it waits for {awaited}, as it has no thresholds until then, and clients would get no decisions"


def unfinished_move_reason(version: ModelVersion, served: ModelVersion | None, members: Collection[str]) -> str:
    """After a change of base model, return which members of `served` have no vector in `version` yet, or ""."""
    if served is None or served.spec.base_model_ref == version.spec.base_model_ref:
        return ""
    unmoved = sorted(set(served.hospitals).intersection(members).difference(version.hospitals))
    if not unmoved:
        return ""
    return (
        f"it lacks the vectors of {format_list(unmoved, 20)}, which the former base model's version has "
        "(to go on without one, list only the others in expectedMembers)"
    )


def gate_failure_reason(
    version: ModelVersion,
    served: ModelVersion | None,
    gate: ReleaseGate,
    bases: Mapping[str, BaseModelFolder],
    results_by_version: Mapping[str, ResultsByHospital],
    thresholds: Mapping[str, Mapping[str, Mapping[str, float]]],
) -> str:
    """Return why `version` fails the criteria of the policy's release gate (`gate.demands`), or "" if it passes.

    Args:
        served: The version that clients get now, if any. Some criteria compare `version` with it.
        bases: The base models in the store, by digest.
        thresholds: The published score thresholds, by version, class and name.
    """
    if not gate.demands:
        return "it waits for manual approval"
    if any(model and model.spec.base_model_ref not in bases for model in (version, served)):
        return "the store lacks its base model, or that of the served version: import it again"
    classes = bases[version.spec.base_model_ref].classes
    spec_errors = [_criterion_error(criterion, classes) for criterion in gate.demands]
    if any(spec_errors):
        return f"{'; '.join(filter(None, spec_errors))}: change spec.gate of the policy"
    all_results = results_by_version.get(version.name, {})
    results = {hospital: result for hospital, result in all_results.items() if result.scores is not None}
    if len(results) < gate.min_hospitals:
        return f"{len(results)} of {gate.min_hospitals} hospitals have evaluated it"
    if version.status.is_interim and any(criterion.measure in THRESHOLD_OF for criterion in gate.demands):
        return "it waits for the end of its update, which fixes its thresholds"

    def class_scores(model: ModelVersion, by_hospital: ResultsByHospital, label: str) -> _ClassScores:
        index = bases[model.spec.base_model_ref].classes.index(label)
        return _ClassScores(by_hospital, index, thresholds.get(model.name, {}).get(label, {}))

    reasons = []
    for criterion in gate.demands:
        # This stays None if no version is served, or if the served version lacks the class. The criterion is then
        # checked without a comparison.
        served_scores = None
        if served and criterion.label in bases[served.spec.base_model_ref].classes:
            served_scores = class_scores(served, results_by_version.get(served.name, {}), criterion.label)
        reasons.append(_check_criterion(criterion, class_scores(version, results, criterion.label), served_scores))
    if any(reasons):
        reasons.append(gate_caveat(version, gate, bases, results_by_version))
    return "; ".join(filter(None, reasons))


def gate_caveat(
    version: ModelVersion,
    gate: ReleaseGate | None,
    bases: Mapping[str, BaseModelFolder],
    results_by_version: Mapping[str, ResultsByHospital],
) -> str:
    """Return a warning about pairs of classes that the release gate's AUROC cannot compare, or "" if there are none.

    The AUROC is computed within each hospital, so it compares two classes only if some hospital has patients of both.
    The warning does not stop the version from being served.
    """
    base = bases.get(version.spec.base_model_ref)
    if gate is None or base is None or base.classes.is_multilabel:
        return ""
    labels = {criterion.label for criterion in gate.demands if criterion.measure == "auroc"}
    results = results_by_version.get(version.name, {}).values()
    patients = [result.scores[:, 1].sum(axis=1) for result in results if result.scores is not None]
    if not patients:
        return ""
    pairs = [pair for pair in find_unranked_pairs(base.classes, patients) if labels.intersection(pair)]
    return f"the gate's AUROC {describe_unranked_pairs(pairs)}" if pairs else ""


def _criterion_error(criterion: GateCriterion, classes: Sequence[str]) -> str:
    """Return why a criterion is invalid, or an empty string."""
    if criterion.label not in classes:
        return f"the gate names {criterion.label!r}, which is not a class of the base model"
    if criterion.least is None and criterion.most_below is None:
        return f"the gate has neither least nor mostBelow for the {criterion.measure} of {criterion.label}"
    return ""


def _check_criterion(criterion: GateCriterion, scores: _ClassScores, served: _ClassScores | None) -> str:
    """Return why a new model's `scores` fail one criterion of the release gate, or "" if they meet it.

    `criterion.least` is the metric's minimum. `criterion.most_below` is how far the metric may fall below that of the
    `served` model, at the hospitals that evaluated both models.

    Each model is measured at its own thresholds. A served model that has none makes no decisions to compare with.
    """
    if shortage := _describe_shortage(criterion, scores, scores.results):
        return f"it was evaluated on {shortage}"
    metric_name = f"its {criterion.measure} for {criterion.label}"
    if not scores.can_measure(criterion):
        return f"{metric_name} cannot be measured, as its contributors' results are too few to choose thresholds"
    scope = " within hospitals" if criterion.measure == "auroc" else ""

    if criterion.least is not None:
        value = _compute_metric(criterion, scores, scores.results)
        if value < criterion.least:
            return f"{metric_name} is {value:.3f}{scope}, but {criterion.least:g} is required"
    if criterion.most_below is None or served is None or not served.can_measure(criterion):
        return ""

    common_hospitals = scores.results.keys() & served.results.keys()
    for version_scores in (scores, served):
        if shortage := _describe_shortage(criterion, version_scores, common_hospitals):
            return f"it can be compared with the served version on {shortage}"
    value = _compute_metric(criterion, scores, common_hospitals)
    served_value = _compute_metric(criterion, served, common_hospitals)
    if served_value - value > criterion.most_below:
        comparison = f"that of the served version {served_value:.3f} at the same hospitals"
        return f"{metric_name} is {value:.3f}{scope}, and {comparison}"
    return ""


def _describe_shortage(criterion: GateCriterion, scores: _ClassScores, hospitals: Collection[str]) -> str:
    """If these hospitals have too few patients to check a criterion, say how many they have; otherwise return ""."""
    negatives, positives = scores.histograms(hospitals).sum(axis=1)
    scope = ""
    if criterion.measure == "auroc" and min(negatives, positives) >= MIN_PATIENTS:
        negatives, positives = scores.stratified(hospitals).histograms.sum(axis=(0, 2))
        scope = " at hospitals that have both"
    if min(negatives, positives) >= MIN_PATIENTS:
        return ""
    patients = f"{positives:.0f} patients with {criterion.label} and {negatives:.0f} without it"
    return f"only {patients}{scope} ({MIN_PATIENTS} of each are needed)"


def _compute_metric(criterion: GateCriterion, scores: _ClassScores, hospitals: Collection[str]) -> float:
    if criterion.measure == "auroc":
        return scores.stratified(hospitals).area
    negatives, positives = scores.histograms(hospitals)
    point = at_threshold(negatives, positives, scores.thresholds[THRESHOLD_OF[criterion.measure]])
    return point.sensitivity.value if criterion.measure == "sensitivity" else point.specificity.value
