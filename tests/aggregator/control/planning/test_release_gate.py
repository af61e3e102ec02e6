"""The release gate: clients keep their model until a newer one meets the policy's criteria."""

from dataclasses import replace
from typing import Any

import numpy as np
import pytest

from aggregator.control.planning.policy_state import PolicyState
from aggregator.control.planning.release_gate import gate_failure_reason
from aggregator.control.planning.versions import plan_versions
from aggregator.control.planning.withdrawn_results import approval_reason, plan_result_deletion
from aggregator.resources.policy import GateCriterion, MergePolicy
from aggregator.resources.version import SERVED, ModelVersion, Phase, newest_served
from aggregator.store.restore_hold import RestoreHold
from datavector.evaluation.patient_counts import EvaluationResults, evaluate_logits
from datavector.evaluation.roc import operating_points
from datavector.labels import Classes
from tests.aggregator.control.planning.gate_samples import CAMERA_ONLY, camera_results, gated
from tests.aggregator.control.states import EAST, JOB_REPORT, NORTH, SOUTH, state_of
from tests.aggregator.samples import BASE, at, evaluation, policy, version

CLASSES = Classes(("nevus", "melanoma"))
BASE_WITH_CLASSES = replace(BASE, classes=CLASSES)
THRESHOLDS = {"melanoma": {"sensitivity95": 0.5, "specificity90": 0.5}}


def results(missed: int, *, patients: int = 40) -> EvaluationResults:
    """Return a hospital's evaluation results, in which `missed` melanomas have a low score."""
    labels = np.repeat([0, 1], [patients, patients])
    rng = np.random.default_rng(0)
    scores = np.where(labels == 1, rng.normal(4, 0.5, len(labels)), rng.normal(-4, 0.5, len(labels)))
    scores[patients : patients + missed] = -4
    return evaluate_logits(labels, np.stack([np.zeros(len(labels)), scores], axis=1))


def state_with_candidate(
    merge_policy: MergePolicy, evaluations: dict[str, dict[str, EvaluationResults]] | None = None
) -> PolicyState:
    """Return a state with a served version, and a newer one that waits at the gate."""
    old = version(merge_policy, NORTH, SOUTH, phase=Phase.READY, at=100)
    new = version(merge_policy, NORTH, SOUTH, EAST, phase=Phase.READY, at=600).with_gate_decision(
        "no hospital has evaluated it yet", now=at(600)
    )
    by_version = {old.name: (evaluations or {}).get("old", {}), new.name: (evaluations or {}).get("new", {})}
    state = state_of(merge_policy, (NORTH, SOUTH, EAST), (old, new), base=BASE_WITH_CLASSES)
    return replace(state, evaluation_results=by_version, thresholds=dict.fromkeys(by_version, THRESHOLDS))


def settle(state: PolicyState) -> tuple[PolicyState, ModelVersion]:
    """Apply the planner's status updates. Return the resulting state and its newer version."""
    for _ in range(5):
        saves = {
            action.resource.name: action.resource
            for action in plan_versions(state, at(1000))
            if hasattr(action, "resource")
        }
        if not saves:
            break
        state = replace(
            state, versions=tuple(saves.get(model_version.name, model_version) for model_version in state.versions)
        )
    return state, state.versions[1]


def hold_reason(state: PolicyState) -> str:
    return state.versions[1].condition(SERVED).message


def test_ready_version_is_served_without_gate():
    merge_policy = policy()
    ready = version(merge_policy, NORTH, SOUTH, phase=Phase.READY, at=100)
    assert ready.is_served
    assert not ready.with_phase(Phase.REVOKED, now=at(200)).is_served


def test_gate_waits_for_enough_evaluations_then_compares_with_served_version():
    criterion = {"label": "melanoma", "measure": "sensitivity", "mostBelow": 0.02}
    merge_policy = gated(demands=[criterion])
    old = {"north": results(0), "south": results(0)}
    state, new = settle(state_with_candidate(merge_policy, {"old": old, "new": {"north": results(0)}}))
    assert not new.is_served
    assert newest_served(state.versions) is state.versions[0], "the history limit is 1, and clients have the older one"
    assert hold_reason(state) == "1 of 2 hospitals have evaluated it"

    state, new = settle(
        state_with_candidate(merge_policy, {"old": old, "new": {"north": results(4), "south": results(4)}})
    )
    assert not new.is_served
    assert (
        "its sensitivity for melanoma is 0.900, and that of the served version 1.000 at the same hospitals"
    ) in hold_reason(state)

    state, new = settle(
        state_with_candidate(merge_policy, {"old": old, "new": {"north": results(0), "south": results(1)}})
    )
    assert new.is_served
    assert new.status.conditions[-1].reason == "GatePassed"


def test_comparison_uses_only_hospitals_that_evaluated_both_versions():
    merge_policy = gated(demands=[{"label": "melanoma", "measure": "sensitivity", "mostBelow": 0.02}])
    evaluations = {"old": {"north": results(0), "west": results(0)}, "new": {"north": results(0), "south": results(20)}}
    assert settle(state_with_candidate(merge_policy, evaluations))[1].is_served


def test_absolute_minimum_pools_all_hospitals_that_evaluated_the_version():
    merge_policy = gated(demands=[{"label": "melanoma", "measure": "sensitivity", "least": 0.85}])
    failing = {"old": {"north": results(0)}, "new": {"north": results(0), "south": results(20)}}
    assert "0.750, but 0.85 is required" in hold_reason(settle(state_with_candidate(merge_policy, failing))[0])
    passing = {"old": {"north": results(0, patients=4)}, "new": {"north": results(0, patients=4), "south": results(0)}}
    assert settle(state_with_candidate(merge_policy, passing))[1].is_served


def test_gate_holds_version_without_evaluators_in_common_with_served_one():
    merge_policy = gated(demands=[{"label": "melanoma", "measure": "sensitivity", "mostBelow": 0.02}])
    evaluations = {"old": {"west": results(0)}, "new": {"north": results(0), "south": results(0)}}
    state, new = settle(state_with_candidate(merge_policy, evaluations))
    assert not new.is_served
    assert (
        "with the served version on only 0 patients with melanoma and 0 without it (10 of each are needed)"
        in hold_reason(state)
    )


def test_manual_approval_overrides_gate_criteria():
    state, new = settle(state_with_candidate(gated()))
    assert "it waits for manual approval" in hold_reason(state)
    approved = gated(approved=new.name, approvedBy="the head of dermatology", demands=[
        {"label": "melanoma", "measure": "auroc", "least": 1},
    ])  # fmt: skip
    _, new = settle(replace(state, policy=approved))
    assert new.is_served
    assert new.status.conditions[-1].message == "by the head of dermatology"


def test_gate_explains_unknown_class_missed_minimum_and_too_few_patients():
    evaluations = {"new": {"north": results(9), "south": results(9)}}
    for criterion, expected_message in {
        GateCriterion(label="melanom", measure="auroc", least=0.9): "names 'melanom', which is not a class",
        GateCriterion(label="melanoma", measure="auroc", least=1): "its auroc for melanoma is 0.8",
    }.items():
        state, new = settle(state_with_candidate(gated(demands=[criterion.model_dump(by_alias=True)]), evaluations))
        assert not new.is_served
        assert expected_message in hold_reason(state)
    few = {"new": {"north": results(0, patients=3), "south": results(0, patients=3)}}
    merge_policy = gated(demands=[{"label": "melanoma", "measure": "specificity", "least": 0.5}])
    assert "evaluated on only 6 patients with melanoma and 6 without it (10 of each are needed)" in hold_reason(
        settle(state_with_candidate(merge_policy, few))[0]
    )


def state_after_job(merge_policy: MergePolicy, **changes: Any) -> PolicyState:
    """Return a state whose newer version has just been built. The served version has decision thresholds."""
    old = version(merge_policy, NORTH, SOUTH, phase=Phase.READY, at=100)
    new = version(merge_policy, NORTH, SOUTH, EAST, at=600, is_last=True)
    state = state_of(
        merge_policy, (NORTH, SOUTH, EAST), (old, new), base=BASE_WITH_CLASSES, reports={new.name: JOB_REPORT}
    )
    return replace(state, **{"versions_with_thresholds": frozenset({old.name}), **changes})


def after_its_update(state: PolicyState) -> PolicyState:
    state, new = settle(state)
    return replace(state, versions=(state.versions[0], new.with_status(is_interim=False)))


def test_version_without_thresholds_is_held_while_served_one_has_them():
    state, new = settle(after_its_update(state_after_job(policy())))
    old = state.versions[0]
    assert newest_served(state.versions) is old
    assert hold_reason(state).startswith("it waits for a hospital to evaluate it, as it has no thresholds")
    evaluated = new.model_copy(update={"status": new.status.model_copy(update={"evaluation": evaluation(west=True)})})
    state, new = settle(replace(state, versions=(old, evaluated)))
    assert "it waits for evaluations on more patients (1 hospital evaluated it)" in hold_reason(state)
    assert settle(replace(state, versions_with_thresholds=frozenset({old.name, new.name})))[1].is_served


def test_version_is_served_after_its_update_if_clients_lose_no_thresholds():
    for with_thresholds in ((), [model_version.name for model_version in state_after_job(policy()).versions]):
        _, new = settle(
            after_its_update(state_after_job(policy(), versions_with_thresholds=frozenset(with_thresholds)))
        )
        assert new.is_served


def test_version_without_thresholds_replaces_revoked_one():
    state, new = settle(state_after_job(policy()))
    assert not new.is_served
    revoked = state.versions[0].with_phase(Phase.REVOKED, now=at(2000))
    assert settle(replace(state, versions=(revoked, new)))[1].is_served


def test_manual_approval_serves_version_without_thresholds():
    state, new = settle(state_after_job(policy()))
    assert settle(replace(state, policy=gated(approved=new.name)))[1].is_served


def test_gate_does_not_compare_with_a_served_model_that_nobody_was_asked_to_evaluate():
    merge_policy = gated(demands=[{"label": "melanoma", "measure": "auroc", "mostBelow": 0.02}])
    state = state_with_candidate(merge_policy, {"new": {"north": results(0), "south": results(0)}})
    old, new = state.versions
    assert settle(replace(state, versions=(old.with_status(is_last=False), new)))[1].is_served


def test_version_with_a_contributor_that_is_awaited_after_a_restore_does_not_replace_the_served_one():
    state = state_after_job(policy(), versions_with_thresholds=frozenset(), hold=RestoreHold({"east": frozenset()}))
    assert hold_reason(settle(state)[0]) == "since the restore, the withdrawals of east have not arrived"


def test_gate_stays_closed_while_base_model_is_missing():
    state, _ = settle(state_with_candidate(gated()))
    assert not settle(replace(state, base=None))[1].is_served


def test_revoking_served_version_does_not_release_gated_one():
    state, _ = settle(state_with_candidate(gated()))
    old = state.versions[0].with_phase(Phase.REVOKED, now=at(2000))
    assert newest_served((old, state.versions[1])) is None


def test_removing_gate_serves_held_version():
    state, _ = settle(state_with_candidate(gated()))
    assert settle(replace(state, policy=policy()))[1].is_served


def state_after_move(classes: tuple[str, ...], label: str, new_results: EvaluationResults) -> PolicyState:
    """A served version of BASE_WITH_CLASSES that misses no melanoma, and a held one of a base model with `classes`."""
    merge_policy = gated(demands=[{"label": label, "measure": "auroc", "mostBelow": 0.02}], minHospitals=1)
    state = state_with_candidate(merge_policy, {"old": {"north": results(0)}, "new": {"north": new_results}})
    old, new = state.versions
    old_base = replace(BASE_WITH_CLASSES, digest="sha256:" + "a" * 64)
    old = old.model_copy(update={"spec": old.spec.model_copy(update={"base_model_ref": old_base.digest})})
    return replace(state, base=replace(BASE, classes=Classes(classes)), other_bases=(old_base,), versions=(old, new))


@pytest.mark.parametrize(("label", "is_served"), [("melanoma", False), ("nevus", True), ("bcc", True)])
def test_gate_matches_classes_of_two_base_models_by_name(label, is_served):
    labels = np.repeat([0, 1, 2], 40)
    logits = np.array([[4.0, -4, 4], [-4, 4, -4], [4, -4, 4]])[labels]  # the new class looks like melanoma
    _, new = settle(state_after_move(("bcc", "nevus", "melanoma"), label, evaluate_logits(labels, logits)))
    assert new.is_served == is_served
    assert is_served or "0.750 within hospitals, and that of the served version 1.000" in new.condition(SERVED).message


@pytest.mark.parametrize(
    ("hospitals", "reason"),
    [
        (CAMERA_ONLY, "is 0.500 within hospitals"),
        ([camera_results(0, 40, camera=3), camera_results(40, 0)], "0 without it at hospitals that have both"),
        ([camera_results(5000, 5000, signal=3), camera_results(100, 100, signal=-3)], "is 0.500 within hospitals"),
        ([camera_results(5, 5, signal=3), camera_results(5, 5, signal=3, camera=-6)], ""),
    ],
    ids=["only the camera", "no hospital has both", "large hospital is capped", "minimum applies to totals"],
)
def test_gate_measures_auroc_within_hospitals(hospitals, reason):
    merge_policy = gated(demands=[{"label": "melanoma", "measure": "auroc", "least": 0.78}])
    _, new = settle(state_with_candidate(merge_policy, {"new": dict(zip(("north", "south"), hospitals, strict=True))}))
    assert new.is_served == (not reason)
    assert reason in new.condition(SERVED).message


def test_gate_compares_versions_by_auroc_within_hospitals():
    merge_policy = gated(demands=[{"label": "melanoma", "measure": "auroc", "mostBelow": 0.05}])
    old = {"north": camera_results(10, 40, signal=0.5), "south": camera_results(40, 10, signal=0.5)}
    _, new = settle(state_with_candidate(merge_policy, {"old": old, "new": dict(zip(old, CAMERA_ONLY, strict=True))}))
    assert "is 0.500 within hospitals, and that of the served version" in new.condition(SERVED).message


@pytest.mark.parametrize(("signal", "is_served"), [(3, True), (0, False)])
def test_status_names_the_classes_that_the_gates_auroc_never_ranks(signal, is_served):
    labels = {"north": np.repeat([0, 2], 20), "south": np.repeat([1, 2], 20)}
    evaluations = {name: evaluate_logits(truth, signal * np.eye(3)[truth]) for name, truth in labels.items()}
    merge_policy = gated(demands=[{"label": "melanoma", "measure": "auroc", "least": 0.9}])
    state = state_with_candidate(merge_policy, {"new": evaluations})
    state, new = settle(replace(state, base=replace(BASE, classes=Classes((*CLASSES, "keratosis")))))
    assert new.is_served == is_served
    assert "does not test nevus against melanoma" in new.condition(SERVED).message


SENSITIVITY = {"label": "melanoma", "measure": "sensitivity", "least": 0.9}


def normal_scores(healthy: float, ill: float) -> dict[str, EvaluationResults]:
    """Return two hospitals' results of a model whose logits have these means."""
    labels = np.repeat([0, 1], 500)
    logits = np.random.default_rng(0).normal(np.where(labels, ill, healthy))
    return dict.fromkeys(("north", "south"), evaluate_logits(labels, np.outer(logits, [0, 1])))


@pytest.mark.parametrize("measure", ["sensitivity", "specificity"])
@pytest.mark.parametrize(
    ("healthy", "ill", "is_served"),
    [(-3, -2.3, False), (2.3, 3, False), (-6, -2, True), (2, 6, True)],
    ids=["worse, lower scores", "worse, higher scores", "better, lower scores", "better, higher scores"],
)
def test_gate_compares_each_model_at_its_own_thresholds(measure, healthy, ill, is_served):
    merge_policy = gated(demands=[{"label": "melanoma", "measure": measure, "mostBelow": 0.02}])
    state = state_with_candidate(merge_policy, {"old": normal_scores(-1.5, 1.5), "new": normal_scores(healthy, ill)})
    thresholds = {}
    for name, by_hospital in state.evaluation_results.items():
        points = operating_points(*by_hospital["north"].scores[1])
        thresholds[name] = {"melanoma": {point: points[point].threshold for point in points}}
    assert settle(replace(state, thresholds=thresholds))[1].is_served == is_served


@pytest.mark.parametrize("measure", ["sensitivity", "specificity"])
@pytest.mark.parametrize(("low", "high", "is_served"), [(0.5, 0.5, True), (0.001, 0.999, False)])
def test_indeterminate_decisions_count_for_neither_metric(measure, low, high, is_served):
    merge_policy = gated(demands=[SENSITIVITY | {"measure": measure}])
    state = state_with_candidate(merge_policy, {"new": {"north": results(0), "south": results(0)}})
    thresholds = {state.versions[1].name: {"melanoma": {"sensitivity95": low, "specificity90": high}}}
    assert settle(replace(state, thresholds=thresholds))[1].is_served == is_served


def test_gate_holds_a_version_without_thresholds_and_compares_with_no_such_version():
    good = {"north": results(0), "south": results(0)}
    merge_policy = gated(demands=[SENSITIVITY | {"mostBelow": 0}])
    state = state_with_candidate(merge_policy, {"new": good})
    old, new = state.versions
    assert not settle(replace(state, thresholds={old.name: THRESHOLDS}))[1].is_served
    assert settle(replace(state, thresholds={new.name: THRESHOLDS}))[1].is_served


@pytest.mark.parametrize(("measure", "passes"), [("sensitivity", False), ("auroc", True)])
def test_first_model_passes_at_its_thresholds_only_once_they_are_fixed(measure, passes):
    gate = gated(demands=[SENSITIVITY | {"measure": measure}]).spec.gate
    interim = version(policy(), NORTH, SOUTH, phase=Phase.READY, is_interim=True)
    by_version = {interim.name: {"north": results(0), "south": results(0)}}
    bases = {BASE.digest: BASE_WITH_CLASSES}
    assert bool(gate_failure_reason(interim, None, gate, bases, by_version, {interim.name: THRESHOLDS})) != passes


@pytest.mark.parametrize(
    ("index", "missed", "needs_approval"),
    [(0, 20, False), (1, 20, True), (1, 0, False)],
    ids=["served", "fails the criteria", "only waits for the end of its update"],
)
def test_withdrawal_of_a_held_versions_results_does_not_open_the_gate(index, missed, needs_approval):
    merge_policy = gated(demands=[SENSITIVITY])
    by_hospital = {"a": results(missed), "b": results(0)}
    state = state_with_candidate(merge_policy, {"old": by_hospital, "new": by_hospital})
    evaluated = state.versions[index].with_status(evaluation=evaluation(a=True, b=False), is_interim=bool(index))
    action = plan_result_deletion(evaluated, {"a"}, merge_policy.spec.gate, state, at(700))
    assert bool(approval_reason(action.resource)) == needs_approval
