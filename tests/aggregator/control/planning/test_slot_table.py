"""Generations: an outlier among retrained vectors, and independence from other policies' retraining."""

from __future__ import annotations

from dataclasses import replace

import pytest

from aggregator.control.planning.debounce import merge_due_at
from aggregator.control.planning.policy_state import PolicyState
from aggregator.control.planning.versions import plan_versions
from aggregator.resources.version import Phase
from tests.aggregator.control.states import JOB_REPORT, NORTH, SOUTH, saved_phases
from tests.aggregator.samples import BASE, at, evaluation, policy, vector, version

NO_COHORTS = policy(quiet=0, together=1)
RETRAINABLE_BASE = replace(BASE, trained=("weight",))
FIRST = version(NO_COHORTS, NORTH, SOUTH, phase=Phase.READY, at=20, evaluation=evaluation())
RETRAINED = vector("north", 2, at=100, start=FIRST)


@pytest.mark.parametrize("accepted", [False, True])
def test_generation_with_outlier_vector_is_superseded_unless_vector_is_accepted(accepted):
    retrained = RETRAINED.model_copy(update={"spec": RETRAINED.spec.model_copy(update={"accepted": accepted})})
    state = PolicyState(NO_COHORTS, RETRAINABLE_BASE, (NORTH, SOUTH, retrained), (FIRST,))
    next_version = state.desired_version
    assert next_version.spec.generation == 1
    report = {**JOB_REPORT, "outliers": {RETRAINED.name: "with it the model fails"}}
    actions = plan_versions(
        replace(state, versions=(FIRST, next_version), reports={next_version.name: report}), at(200)
    )
    assert [*saved_phases(actions).values()] == [Phase.READY if accepted else Phase.SUPERSEDED]
    if not accepted:
        quarantined, superseded = actions
        assert quarantined.resource.quarantine_reason == "with it the model fails"
        after = PolicyState(
            NO_COHORTS, RETRAINABLE_BASE, (NORTH, SOUTH, quarantined.resource), (FIRST, superseded.resource)
        )
        assert after.desired_version.name == FIRST.name, "the previous model stays"


def test_vector_retrained_for_another_policy_does_not_shorten_quiet_period():
    other = policy("other", quiet=60, max_wait=200)
    ready = version(other, NORTH, SOUTH, phase=Phase.READY, at=20)
    newer = vector("north", 3, at=1000)
    without_retrained = PolicyState(other, RETRAINABLE_BASE, (NORTH, SOUTH, newer), (ready,))
    with_retrained = PolicyState(other, RETRAINABLE_BASE, (NORTH, SOUTH, RETRAINED, newer), (ready,))
    assert merge_due_at(with_retrained, at(1001)) == merge_due_at(without_retrained, at(1001)) == at(1060)
