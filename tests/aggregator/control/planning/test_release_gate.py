"""The release gate: clients keep their model until a newer one meets the policy's criteria."""

from __future__ import annotations

from dataclasses import replace
from typing import Any

import numpy as np
import pytest

from aggregator.control.planning.policy_state import PolicyState
from aggregator.control.planning.versions import plan_versions
from aggregator.control.planning.withdrawn_results import approval_reason, plan_result_erasure
from aggregator.control.status.policy_status import explain_wait
from aggregator.resources.policy import GateCriterion, MergePolicy
from aggregator.resources.version import SERVED, HeadReport, ModelVersion, Phase, VersionStatus, newest_served
from datavector.artifacts.base_model import BaseModelFolder
from datavector.artifacts.training_recipe import CNN_RECIPE, full_fine_tuning_recipe
from datavector.evaluation.patient_counts import EvaluationResults, evaluate_logits
from datavector.labels import Classes
from tests.aggregator.control.planning.gate_samples import CAMERA_ONLY, camera_results, gated
from tests.aggregator.control.states import EAST, JOB_REPORT, NORTH, SOUTH
from tests.aggregator.samples import BASE, at, evaluation, policy, statistics_upload, version

CLASSES = Classes(("nevus", "melanoma"))
BASE_WITH_CLASSES = replace(BASE, classes=CLASSES)
FULLY_TUNED = replace(BASE_WITH_CLASSES, recipe=full_fine_tuning_recipe(any_orientation=False))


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
    return PolicyState(merge_policy, BASE_WITH_CLASSES, (NORTH, SOUTH, EAST), (old, new), evaluation_results=by_version)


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
    assert (
        f"not served: 1 of 2 hospitals have evaluated it; clients get {state.versions[0].name}"
        in explain_wait(state, at(1)).message
    )

    state, new = settle(
        state_with_candidate(merge_policy, {"old": old, "new": {"north": results(4), "south": results(4)}})
    )
    assert not new.is_served
    assert (
        "its sensitivity for melanoma is 0.900, and that of the served version 1.000 at the same hospitals"
    ) in explain_wait(state, at(1)).message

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
    assert (
        "0.750, but 0.85 is required"
        in explain_wait(settle(state_with_candidate(merge_policy, failing))[0], at(1)).message
    )
    passing = {"old": {"north": results(0, patients=4)}, "new": {"north": results(0, patients=4), "south": results(0)}}
    assert settle(state_with_candidate(merge_policy, passing))[1].is_served


def test_gate_holds_version_without_evaluators_in_common_with_served_one():
    merge_policy = gated(demands=[{"label": "melanoma", "measure": "sensitivity", "mostBelow": 0.02}])
    evaluations = {"old": {"west": results(0)}, "new": {"north": results(0), "south": results(0)}}
    state, new = settle(state_with_candidate(merge_policy, evaluations))
    assert not new.is_served
    assert (
        "with the served version on only 0 patients with melanoma and 0 without it (10 of each are needed)"
        in explain_wait(state, at(1)).message
    )


def test_manual_approval_overrides_gate_criteria():
    state, new = settle(state_with_candidate(gated()))
    assert "it waits for manual approval" in explain_wait(state, at(1)).message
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
        assert expected_message in explain_wait(state, at(1)).message
    few = {"new": {"north": results(0, patients=3), "south": results(0, patients=3)}}
    merge_policy = gated(demands=[{"label": "melanoma", "measure": "specificity", "least": 0.5}])
    assert (
        "evaluated on only 6 patients with melanoma and 6 without it (10 of each are needed)"
        in explain_wait(settle(state_with_candidate(merge_policy, few))[0], at(1)).message
    )


def state_after_job(merge_policy: MergePolicy, **changes: Any) -> PolicyState:
    """Return a state whose newer version has just been built. The served version has decision thresholds."""
    old = version(merge_policy, NORTH, SOUTH, phase=Phase.READY, at=100)
    new = version(merge_policy, NORTH, SOUTH, EAST, at=600)
    state = PolicyState(
        merge_policy, BASE_WITH_CLASSES, (NORTH, SOUTH, EAST), (old, new), reports={new.name: JOB_REPORT}
    )
    return replace(state, **{"versions_with_thresholds": frozenset({old.name}), **changes})


def test_version_without_thresholds_is_held_while_served_one_has_them():
    state, new = settle(state_after_job(policy()))
    old = state.versions[0]
    assert newest_served(state.versions) is old
    assert explain_wait(state, at(1)).message == (
        f"{new.name} is Ready, and not served: it waits for a hospital to evaluate it, as it has no thresholds "
        f"until then, and clients would get no decisions; clients get {old.name}"
    )
    evaluated = new.model_copy(update={"status": new.status.model_copy(update={"evaluation": evaluation(west=True)})})
    state, new = settle(replace(state, versions=(old, evaluated)))
    assert "it waits for evaluations on more patients (1 hospital evaluated it)" in explain_wait(state, at(1)).message
    assert settle(replace(state, versions_with_thresholds=frozenset({old.name, new.name})))[1].is_served


def test_version_is_served_at_once_if_clients_lose_no_thresholds():
    for with_thresholds in ((), [model_version.name for model_version in state_after_job(policy()).versions]):
        _, new = settle(state_after_job(policy(), versions_with_thresholds=frozenset(with_thresholds)))
        assert new.is_served
        assert not new.condition(SERVED).reason


def test_version_without_thresholds_replaces_revoked_one():
    state, new = settle(state_after_job(policy()))
    assert not new.is_served
    revoked = state.versions[0].with_phase(Phase.REVOKED, now=at(2000))
    assert settle(replace(state, versions=(revoked, new)))[1].is_served


def test_manual_approval_serves_version_without_thresholds():
    state, new = settle(state_after_job(policy()))
    assert settle(replace(state, policy=gated(approved=new.name)))[1].is_served


def test_reverting_policy_keeps_serving_the_version_with_thresholds():
    first = version(policy(method="sum"), NORTH, SOUTH, phase=Phase.READY, at=20)
    second = version(policy(method="mean"), NORTH, SOUTH, phase=Phase.READY, at=30)
    state = PolicyState(
        policy(), BASE_WITH_CLASSES, (NORTH, SOUTH), (first, second), versions_with_thresholds=frozenset({second.name})
    )
    assert newest_served(settle(state)[0].versions) is second


def state_with_heads(
    base: BaseModelFolder, served_head: str = "hospitals", head: str = "site", **newer: Any
) -> PolicyState:
    """A served version, and a newer one of more hospitals whose Job has just reported."""
    merge_policy = policy()
    old = version(merge_policy, NORTH, SOUTH, phase=Phase.READY, at=100, head=HeadReport(kind=served_head))
    new = version(merge_policy, NORTH, SOUTH, EAST, at=600, **newer)
    feature_statistics = {new.spec.backbone_id: newer.get("feature_statistics", {})}
    return PolicyState(
        merge_policy,
        base,
        (NORTH, SOUTH, EAST),
        (old, new),
        reports={new.name: JOB_REPORT | {"head": {"kind": head}}},
        feature_statistics=feature_statistics,
    )


TWO_UPLOADS = {name: statistics_upload(name) for name in ("north", "east")}


@pytest.mark.parametrize(
    "feature_statistics",
    [{}, TWO_UPLOADS, TWO_UPLOADS | {"south": statistics_upload("south")}],
    ids=["no statistics", "statistics that were left out", "all hospitals' statistics were left out"],
)
def test_provisional_head_is_held_while_head_from_statistics_is_served(feature_statistics):
    state, new = settle(state_with_heads(FULLY_TUNED, feature_statistics=feature_statistics))
    assert new.status.phase is Phase.READY
    assert newest_served(state.versions) is state.versions[0]
    revoked = state.versions[0].with_phase(Phase.REVOKED, now=at(2000))
    assert settle(replace(state, versions=(revoked, new)))[1].is_served
    assert settle(replace(state, policy=gated(approved=new.name)))[1].is_served


@pytest.mark.parametrize(
    "state",
    [
        state_with_heads(replace(BASE_WITH_CLASSES, recipe=CNN_RECIPE)),
        state_with_heads(FULLY_TUNED, served_head="site"),
        state_with_heads(FULLY_TUNED, head="hospitals", feature_statistics=TWO_UPLOADS),
    ],
    ids=["older base model", "the served head is provisional too", "a final head"],
)
def test_version_is_served_at_once_unless_provisional_head_would_replace_final_one(state):
    assert settle(state)[1].is_served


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


def test_versions_restored_without_status_become_ready_and_approved_one_is_served():
    state = state_with_candidate(gated())
    old, new = (model_version.model_copy(update={"status": VersionStatus()}) for model_version in state.versions)
    restored = replace(
        state,
        policy=gated(approved=old.name),
        versions=(old, new),
        reports={old.name: JOB_REPORT, new.name: JOB_REPORT},
    )
    after, _ = settle(restored)
    assert {model_version.status.phase for model_version in after.versions} == {Phase.READY}
    assert newest_served(after.versions).name == old.name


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


def test_consortium_too_small_for_a_final_head_gets_new_models_and_the_reason():
    state, new = settle(state_with_heads(replace(FULLY_TUNED, classes=Classes("abcdefg")), head="merged"))
    assert new.is_served
    assert "needs a hospital with 144 training images, and the largest has 100" in explain_wait(state, at(1)).message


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


def test_gate_measures_at_the_reference_sets_threshold_if_clients_get_that():
    state = state_with_candidate(gated(demands=[SENSITIVITY]), {"new": {"north": results(10), "south": results(10)}})
    assert settle(state)[1].is_served, "at its own threshold"
    assert not settle(replace(state, thresholds={state.versions[0].name: {"melanoma": 0.5}}))[1].is_served


@pytest.mark.parametrize(("measure", "needs_approval"), [("sensitivity", True), ("auroc", False)])
def test_withdrawal_that_moves_the_served_threshold_does_not_open_the_gate(measure, needs_approval):
    merge_policy = gated(demands=[SENSITIVITY | {"measure": measure}])
    old, new = state_with_candidate(merge_policy).versions
    ready = [
        old.with_status(evaluation=evaluation(west=True)),
        new.with_status(evaluation=evaluation(north=False, south=False)),
    ]
    action = plan_result_erasure(ready[0], {"west"}, merge_policy.spec.gate, ready, at(700))
    assert bool(approval_reason(action.resource)) == needs_approval
