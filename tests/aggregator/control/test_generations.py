"""Generations that do worse than the one before, and what two policies have to do with each other."""

from __future__ import annotations

from dataclasses import replace

import pytest

from aggregator.control.debounce import merge_due_at
from aggregator.control.policy_planner import plan_policy
from aggregator.control.policy_state import PolicyState
from aggregator.resources.version import Phase
from tests.aggregator.control.planning import JOB_REPORT, NORTH, SOUTH, saved_phases
from tests.aggregator.samples import BASE, at, evaluation, policy, vector, version

SINGLE = policy(quiet=0, together=1)
IN_PART = replace(BASE, trained=("weight",))
FIRST = version(SINGLE, NORTH, SOUTH, phase=Phase.READY, at=20, evaluation=evaluation())
TAUGHT = vector("north", 2, at=100, start=FIRST)


@pytest.mark.parametrize("accepted", [False, True])
def test_a_generation_that_one_vector_spoils_is_not_served_unless_a_person_accepts_that(accepted):
    taught = TAUGHT.model_copy(update={"spec": TAUGHT.spec.model_copy(update={"accepted": accepted})})
    world = PolicyState(SINGLE, IN_PART, (NORTH, SOUTH, taught), (FIRST,))
    next_one = world.desired_version
    assert next_one.spec.generation == 1
    report = {**JOB_REPORT, "outliers": {TAUGHT.name: "with it the model fails"}}
    done = plan_policy(replace(world, versions=(FIRST, next_one), reports={next_one.name: report}), at(200))
    assert [*saved_phases(done).values()] == [Phase.READY if accepted else Phase.SUPERSEDED]
    if not accepted:
        quarantined, ended = done
        assert quarantined.resource.quarantine_reason == "with it the model fails"
        after = PolicyState(SINGLE, IN_PART, (NORTH, SOUTH, quarantined.resource), (FIRST, ended.resource))
        assert after.desired_version.name == FIRST.name, "the model before stays"


def test_what_was_trained_for_another_policy_makes_nobody_wait_shorter():
    other = policy("other", quiet=60, max_wait=200)
    mine = version(other, NORTH, SOUTH, phase=Phase.READY, at=20)
    newer = vector("north", 3, at=1000)
    alone = PolicyState(other, IN_PART, (NORTH, SOUTH, newer), (mine,))
    beside = PolicyState(other, IN_PART, (NORTH, SOUTH, TAUGHT, newer), (mine,))
    assert merge_due_at(beside, at(1001)) == merge_due_at(alone, at(1001)) == at(1060)
