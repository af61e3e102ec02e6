"""The gate before readers: clients keep their model until a newer one has shown what was demanded beforehand."""

from __future__ import annotations

from dataclasses import replace
from typing import Any

import numpy as np
import pytest

from aggregator.control.policy_planner import plan_policy
from aggregator.control.policy_state import PolicyState
from aggregator.control.status import explain_wait
from aggregator.resources.policy import GateCriterion, MergePolicy, ReleaseGate
from aggregator.resources.version import SERVED, HeadReport, ModelVersion, Phase, VersionStatus, newest_served
from datavector.artifacts.base_model import BaseModel
from datavector.artifacts.training_recipe import full_fine_tuning_recipe
from datavector.evaluation.patient_counts import EvaluationResults, evaluate_logits
from datavector.labels import Classes
from tests.aggregator.control.planning import EAST, JOB_REPORT, NORTH, SOUTH
from tests.aggregator.samples import BASE, at, evaluation, policy, version, visit

CLASSES = Classes(("nevus", "melanoma"))
KNOWING = replace(BASE, classes=CLASSES)
FULLY_TUNED = replace(KNOWING, recipe=full_fine_tuning_recipe(any_orientation=False))


def gated(**gate: object) -> MergePolicy:
    rules = policy(history=1)
    return rules.model_copy(update={"spec": rules.spec.model_copy(update={"gate": ReleaseGate.model_validate(gate)})})


def tried(missed: int, *, patients: int = 40) -> EvaluationResults:
    """A hospital's trial: so many of its melanomas have a low score."""
    labels = np.repeat([0, 1], [patients, patients])
    random = np.random.default_rng(0)
    scores = np.where(labels == 1, random.normal(4, 0.5, len(labels)), random.normal(-4, 0.5, len(labels)))
    scores[patients : patients + missed] = -4
    return evaluate_logits(labels, np.stack([np.zeros(len(labels)), scores], axis=1))


def world_of(rules: MergePolicy, trials: dict[str, dict[str, EvaluationResults]] | None = None) -> PolicyState:
    """An older version that clients have, and a newer one."""
    old = version(rules, NORTH, SOUTH, phase=Phase.READY, at=100)
    new = version(rules, NORTH, SOUTH, EAST, phase=Phase.READY, at=600).with_gate_decision(
        "no hospital has evaluated it yet", now=at(600)
    )
    named = {old.name: (trials or {}).get("old", {}), new.name: (trials or {}).get("new", {})}
    return PolicyState(rules, KNOWING, (NORTH, SOUTH, EAST), (old, new), evaluation_results=named)


def judged(world: PolicyState) -> tuple[PolicyState, ModelVersion]:
    """The world after all that the plan does, and its newest version."""
    for _ in range(5):
        saves = {
            each.resource.name: each.resource for each in plan_policy(world, at(1000)) if hasattr(each, "resource")
        }
        if not saves:
            break
        world = replace(world, versions=tuple(saves.get(each.name, each) for each in world.versions))
    return world, world.versions[1]


def test_without_a_gate_a_ready_version_is_served():
    rules = policy()
    ready = version(rules, NORTH, SOUTH, phase=Phase.READY, at=100)
    assert ready.is_served
    assert not ready.with_phase(Phase.REVOKED, now=at(200)).is_served


def test_a_version_waits_for_hospitals_then_for_its_figures():
    demand = {"label": "melanoma", "measure": "sensitivity", "mostBelow": 0.02}
    rules = gated(demands=[demand])
    old = {"north": tried(0), "south": tried(0)}
    world, new = judged(world_of(rules, {"old": old, "new": {"north": tried(0)}}))
    assert not new.is_served
    assert newest_served(world.versions) is world.versions[0], "the history limit is 1, and clients have the older one"
    assert (
        f"not served: 1 of 2 hospitals have evaluated it; clients get {world.versions[0].name}"
        in explain_wait(world, at(1)).message
    )

    world, new = judged(world_of(rules, {"old": old, "new": {"north": tried(4), "south": tried(4)}}))
    assert not new.is_served
    assert (
        "its sensitivity for melanoma is 0.900, and that of the served version 1.000 at the same hospitals"
    ) in explain_wait(world, at(1)).message

    world, new = judged(world_of(rules, {"old": old, "new": {"north": tried(0), "south": tried(1)}}))
    assert new.is_served
    assert new.status.conditions[-1].reason == "GatePassed"


def test_patients_of_whom_only_one_version_was_asked_do_not_compare_them():
    rules = gated(demands=[{"label": "melanoma", "measure": "sensitivity", "mostBelow": 0.02}])
    trials = {"old": {"north": tried(0), "west": tried(0)}, "new": {"north": tried(0), "south": tried(20)}}
    assert judged(world_of(rules, trials))[1].is_served


def test_all_who_tried_a_version_count_for_the_least_that_is_demanded():
    rules = gated(demands=[{"label": "melanoma", "measure": "sensitivity", "least": 0.85}])
    few = {"old": {"north": tried(0)}, "new": {"north": tried(0), "south": tried(20)}}
    assert "0.750, but 0.85 is required" in explain_wait(judged(world_of(rules, few))[0], at(1)).message
    good = {"old": {"north": tried(0, patients=4)}, "new": {"north": tried(0, patients=4), "south": tried(0)}}
    assert judged(world_of(rules, good))[1].is_served


def test_a_version_is_not_compared_with_one_that_nobody_else_has_tried():
    rules = gated(demands=[{"label": "melanoma", "measure": "sensitivity", "mostBelow": 0.02}])
    trials = {"old": {"west": tried(0)}, "new": {"north": tried(0), "south": tried(0)}}
    world, new = judged(world_of(rules, trials))
    assert not new.is_served
    assert (
        "with the served version on only 0 patients with melanoma and 0 without it (10 of each are needed)"
        in explain_wait(world, at(1)).message
    )


def test_a_person_serves_a_version_whatever_its_figures_are():
    world, new = judged(world_of(gated()))
    assert "it waits for manual approval" in explain_wait(world, at(1)).message
    approved = gated(approved=new.name, approvedBy="the head of dermatology", demands=[
        {"label": "melanoma", "measure": "auroc", "least": 1},
    ])  # fmt: skip
    _, new = judged(replace(world, policy=approved))
    assert new.is_served
    assert new.status.conditions[-1].message == "by the head of dermatology"


def test_a_gate_that_no_version_can_pass_says_why():
    trials = {"new": {"north": tried(9), "south": tried(9)}}
    for demand, why in {
        GateCriterion(label="melanom", measure="auroc", least=0.9): "names 'melanom', which is not a class",
        GateCriterion(label="melanoma", measure="auroc", least=1): "its auroc for melanoma is 0.8",
    }.items():
        world, new = judged(world_of(gated(demands=[demand.model_dump(by_alias=True)]), trials))
        assert not new.is_served
        assert why in explain_wait(world, at(1)).message
    few = {"new": {"north": tried(0, patients=3), "south": tried(0, patients=3)}}
    rules = gated(demands=[{"label": "melanoma", "measure": "specificity", "least": 0.5}])
    assert (
        "evaluated on only 6 patients with melanoma and 6 without it (10 of each are needed)"
        in explain_wait(judged(world_of(rules, few))[0], at(1)).message
    )


def follow(rules: MergePolicy, **changes: Any) -> PolicyState:
    """The moment in which a newer version is finished. Clients have an older one, with thresholds."""
    old = version(rules, NORTH, SOUTH, phase=Phase.READY, at=100)
    new = version(rules, NORTH, SOUTH, EAST, at=600)
    world = PolicyState(rules, KNOWING, (NORTH, SOUTH, EAST), (old, new), reports={new.name: JOB_REPORT})
    return replace(world, **{"versions_with_thresholds": frozenset({old.name}), **changes})


def test_a_version_that_would_end_alarms_waits_until_a_trial_gives_it_thresholds():
    world, new = judged(follow(policy()))
    old = world.versions[0]
    assert newest_served(world.versions) is old
    assert explain_wait(world, at(1)).message == (
        f"{new.name} is Ready, and not served: it waits for a hospital to evaluate it, as it has no thresholds "
        f"until then, and clients would get no alarms; clients get {old.name}"
    )
    few = new.model_copy(update={"status": new.status.model_copy(update={"evaluation": evaluation(west=True)})})
    world, new = judged(replace(world, versions=(old, few)))
    assert "it waits for evaluations on more patients (1 hospital evaluated it)" in explain_wait(world, at(1)).message
    assert judged(replace(world, versions_with_thresholds=frozenset({old.name, new.name})))[1].is_served


def test_a_version_is_served_at_once_if_no_alarms_end_with_it():
    for alarming in ((), [each.name for each in follow(policy()).versions]):
        _, new = judged(follow(policy(), versions_with_thresholds=frozenset(alarming)))
        assert new.is_served
        assert not new.condition(SERVED).reason


def test_a_version_without_thresholds_takes_the_place_of_a_revoked_one():
    world, new = judged(follow(policy()))
    assert not new.is_served
    revoked = world.versions[0].with_phase(Phase.REVOKED, now=at(2000))
    assert judged(replace(world, versions=(revoked, new)))[1].is_served


def test_a_person_serves_a_version_without_thresholds():
    world, new = judged(follow(policy()))
    assert judged(replace(world, policy=gated(approved=new.name)))[1].is_served


def test_a_policy_that_is_changed_back_does_not_end_alarms():
    first = version(policy(method="sum"), NORTH, SOUTH, phase=Phase.READY, at=20)
    second = version(policy(method="mean"), NORTH, SOUTH, phase=Phase.READY, at=30)
    world = PolicyState(
        policy(), KNOWING, (NORTH, SOUTH), (first, second), versions_with_thresholds=frozenset({second.name})
    )
    assert newest_served(judged(world)[0].versions) is second


def after_a_head_from_statistics(
    base: BaseModel, served_head: str = "hospitals", head: str = "site", **newer: Any
) -> PolicyState:
    """A served version, and a newer one of more hospitals whose Job has just reported."""
    rules = policy()
    old = version(rules, NORTH, SOUTH, phase=Phase.READY, at=100, head=HeadReport(kind=served_head))
    new = version(rules, NORTH, SOUTH, EAST, at=600, **newer)
    visits = {new.spec.body: newer.get("visits", {})}
    return PolicyState(
        rules,
        base,
        (NORTH, SOUTH, EAST),
        (old, new),
        reports={new.name: JOB_REPORT | {"head": {"kind": head}}},
        visits=visits,
    )


TWO_VISITS = {name: visit(name) for name in ("north", "east")}


@pytest.mark.parametrize(
    "visits",
    [{}, TWO_VISITS, TWO_VISITS | {"south": visit("south")}],
    ids=["no statistics", "statistics that were left out", "all hospitals' statistics were left out"],
)
def test_a_provisional_head_waits_while_a_head_from_statistics_is_served(visits):
    world, new = judged(after_a_head_from_statistics(FULLY_TUNED, visits=visits))
    assert new.status.phase is Phase.READY
    assert newest_served(world.versions) is world.versions[0]
    revoked = world.versions[0].with_phase(Phase.REVOKED, now=at(2000))
    assert judged(replace(world, versions=(revoked, new)))[1].is_served
    assert judged(replace(world, policy=gated(approved=new.name)))[1].is_served


@pytest.mark.parametrize(
    "world",
    [
        after_a_head_from_statistics(KNOWING),
        after_a_head_from_statistics(FULLY_TUNED, served_head="site"),
        after_a_head_from_statistics(FULLY_TUNED, head="hospitals", visits=TWO_VISITS),
    ],
    ids=["older base model", "the served head is provisional too", "a final head"],
)
def test_any_other_head_is_served_at_once(world):
    assert judged(world)[1].is_served


def test_a_gate_stays_closed_while_the_base_model_is_missing():
    world, _ = judged(world_of(gated()))
    assert not judged(replace(world, base=None))[1].is_served


def test_a_revocation_does_not_wait_for_the_gate():
    world, _ = judged(world_of(gated()))
    old = world.versions[0].with_phase(Phase.REVOKED, now=at(2000))
    assert newest_served((old, world.versions[1])) is None


def test_without_its_gate_a_policy_serves_what_waited():
    world, _ = judged(world_of(gated()))
    assert judged(replace(world, policy=policy()))[1].is_served


def test_versions_that_were_restored_without_their_status_are_ready_again_and_the_approved_one_is_served():
    world = world_of(gated())
    old, new = (each.model_copy(update={"status": VersionStatus()}) for each in world.versions)
    restored = replace(
        world,
        policy=gated(approved=old.name),
        versions=(old, new),
        reports={old.name: JOB_REPORT, new.name: JOB_REPORT},
    )
    after, _ = judged(restored)
    assert {each.status.phase for each in after.versions} == {Phase.READY}
    assert newest_served(after.versions).name == old.name
