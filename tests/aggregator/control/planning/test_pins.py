"""A pin: clients get one finished version, while updates go on behind it."""

import pytest

from aggregator.control.planning.actions import WakeAt
from aggregator.control.planning.erasures import HANDOVER
from aggregator.resources.update import Outcome, StepName
from aggregator.resources.version import PINNED, Phase
from tests.aggregator.control.planning.test_erasures import next_action
from tests.aggregator.control.states import DAY, Planner
from tests.aggregator.samples import at


def update(planner: Planner, hospitals: str = "abc") -> str:
    """Run a whole update, and return the name of its last model."""
    planner.wait(DAY)
    planner.upload(hospitals)
    planner.finish(hospitals)
    return planner.newest.name


def pinned_back(**spec) -> tuple[Planner, str, str]:
    """Return a policy with two finished models, of which the first is pinned, and their names."""
    planner = Planner.with_model(**spec)
    first, second = planner.newest.name, update(planner)
    planner.edit(pinnedVersion=first)
    return planner, first, second


def pin_status(planner: Planner) -> tuple[str, str | None]:
    return planner.state.policy.condition(PINNED).reason, planner.status.served_version


def test_pin_brings_back_an_older_model_and_its_removal_the_newest():
    planner, first, second = pinned_back()
    assert pin_status(planner) == ("Pinned", first)
    assert second in planner.state.policy.condition(PINNED).message
    planner.edit(pinnedVersion=None)
    assert pin_status(planner) == ("", second)


def test_pin_moves_to_another_version():
    planner, _, second = pinned_back()
    update(planner)
    planner.edit(pinnedVersion=second)
    assert [version.name for version in planner.state.versions if version.pin_source] == [second]
    assert planner.status.served_version == second


def test_updates_go_on_behind_a_pin_and_the_history_limit_spares_it():
    planner, first, _ = pinned_back()
    planner.edit(historyLimit=1)
    names = [update(planner) for _ in range(3)]
    assert (planner.update.outcome, planner.status.served_version) == (Outcome.SERVED, first)
    assert [version.name for version in planner.state.ready] == [first, names[-1]]


def test_history_limit_spares_the_version_that_follows_the_pin():
    planner, _, second = pinned_back()
    planner.edit(historyLimit=1, gate={})
    update(planner)
    planner.edit(pinnedVersion=None)
    assert planner.status.served_version == second


def test_version_that_follows_the_pin_stays_although_its_weights_are_lost():
    planner, _, second = pinned_back()
    planner.change(without_weights=frozenset({second}))
    assert (planner.update.number, planner.state.newest_passed.name) == (2, second)


def test_model_of_a_former_base_model_stays_while_it_is_pinned():
    planner = Planner.with_model()
    former = planner.newest.name
    planner.edit(pinnedVersion=former)
    planner.move()
    moved = update(planner)
    assert planner.status.served_version == former
    planner.edit(pinnedVersion=None)
    assert (planner.status.served_version, planner.state.by_name[former].status.phase) == (moved, Phase.SUPERSEDED)


@pytest.mark.parametrize("kind", ["unknown", "not last", "held back"])
def test_name_that_cannot_be_pinned_is_reported_and_leaves_the_former_pin(kind):
    planner, first, _ = pinned_back()
    planner.edit(gate={})
    names = {"unknown": "brain-0123456789", "not last": planner.state.merges[0].name, "held back": update(planner)}
    planner.edit(historyLimit=5, pinnedVersion=names[kind])
    assert pin_status(planner) == ("PinIgnored", first)


def test_pin_of_an_interim_model_begins_when_its_update_ends():
    planner = Planner(expectedMembers=[*"abc"])
    planner.upload("abc")
    planner.retrain("abc")
    name = planner.newest.name
    planner.edit(pinnedVersion=name)
    assert (planner.update.step, pin_status(planner)) == (StepName.EVALUATING, ("PinIgnored", name))
    planner.evaluate("abc")
    assert pin_status(planner) == ("Pinned", name)


def test_pin_is_followed_while_hospitals_may_replay_their_withdrawals():
    planner, first, _ = pinned_back()
    planner.edit(pinnedVersion=None)
    planner.change(replay_grace_until=planner.update.started_at.replace(year=2099))
    planner.edit(pinnedVersion=first)
    assert planner.status.served_version == first


def test_withdrawal_revokes_a_pinned_version_and_clients_fall_back():
    planner = Planner.with_model()
    fallback = planner.newest.name
    planner.edit(expectedMembers=[*"abcd"])
    planner.edit(pinnedVersion=update(planner, "abcd"))
    planner.withdraw("d")
    assert pin_status(planner) == ("PinIgnored", fallback)


def test_status_names_the_version_that_clients_get_once_an_erasure_ends_the_pin():
    planner, first, second = pinned_back()
    planner.erase("a")
    assert pin_status(planner) == ("UntilErasure", first)
    assert first in planner.state.policy.condition("ErasuresDone").message
    assert second not in planner.state.policy.condition(PINNED).message, "the erasure revokes it too"
    replacement = update(planner)
    assert replacement in planner.state.policy.condition(PINNED).message
    planner.withdraw("a", "a-1", "a-2", "a-3", "a-4")
    assert pin_status(planner) == ("PinIgnored", replacement)


def test_erasure_waits_for_the_end_of_a_pin_and_then_for_hospitals_to_switch():
    planner, first, _ = pinned_back()
    planner.report("c", releases=(first,))
    planner.erase("a")
    update(planner)
    planner.wait(5 * DAY)
    assert next_action(planner) == WakeAt(planner.state.erasures[0].deadline)
    planner.edit(pinnedVersion=None)
    assert next_action(planner) == WakeAt(at(planner.seconds + DAY))


def test_pin_during_an_erasures_handover_gives_servers_another_when_it_ends():
    planner = Planner.with_model()
    old = planner.newest.name
    planner.erase("a")
    update(planner)
    planner.change(erasures=(next_action(planner).erasure,))
    planner.edit(pinnedVersion=old)
    planner.wait(5 * DAY)
    planner.edit(pinnedVersion=None)
    assert next_action(planner) == WakeAt(at(planner.seconds) + HANDOVER)
