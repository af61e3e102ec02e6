"""When a scheduled withdrawal is carried out."""

from types import SimpleNamespace

import pytest

from aggregator.control.planning.actions import CarryOutErasure, SaveErasure, WakeAt
from aggregator.control.planning.erasures import plan_erasure
from aggregator.resources.version import Phase
from tests.aggregator.control.states import DAY, HOUR, Planner
from tests.aggregator.samples import at


def next_action(planner: Planner):
    state = planner.state
    snapshot = SimpleNamespace(versions=state.versions, policy_states={state.policy.name: state})
    return plan_erasure(state.erasures[0], snapshot, at(planner.seconds))


def replaced(**spec) -> Planner:
    """Return a policy that has built a model without the listed vectors, while c still holds the one with them."""
    planner = Planner.with_model()
    planner.report("c", releases=(planner.newest.name,))
    planner.edit(**spec)
    planner.wait(DAY)
    planner.erase("a")
    planner.upload("abc")
    planner.wait(HOUR)
    planner.finish("abc")
    return planner


def test_served_vectors_go_at_the_deadline():
    planner = Planner.with_model()
    planner.erase("a", within=DAY)
    assert next_action(planner) == WakeAt(planner.state.erasures[0].deadline)
    planner.wait(DAY)
    assert isinstance(next_action(planner), CarryOutErasure)


def test_vectors_go_at_once_if_no_model_with_them_was_finished():
    planner = Planner(expectedMembers=[*"ab"])
    planner.ends_jobs = False
    planner.upload("ab")
    planner.erase("a")
    assert isinstance(next_action(planner), CarryOutErasure)


def test_vectors_go_at_once_if_their_models_are_revoked():
    planner = Planner.with_model()
    planner.erase("a")
    planner.withdraw("b")
    assert isinstance(next_action(planner), CarryOutErasure)


@pytest.mark.parametrize("is_superseded", [False, True])
def test_follower_has_one_wait_from_when_the_first_replacement_was_served(is_superseded):
    planner = replaced()
    until = at(planner.seconds + DAY)
    assert next_action(planner) == WakeAt(until)
    first, last = planner.state.merges[-2:]
    planner.wait(HOUR)
    planner.upload("abc")
    planner.finish("abc")
    if is_superseded:
        planner.change(*(version.with_phase(Phase.SUPERSEDED, now=at(planner.seconds)) for version in (first, last)))
    assert next_action(planner) == WakeAt(until)
    planner.wait(DAY)
    assert isinstance(next_action(planner), SaveErasure)


def test_followers_wait_counts_from_the_approval():
    planner = replaced(gate={})
    planner.wait(2 * DAY)
    planner.edit(gate={"approved": planner.newest.name, "approvedBy": "the board"})
    assert next_action(planner) == WakeAt(at(planner.seconds + DAY))
