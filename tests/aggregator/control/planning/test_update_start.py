"""What begins an update, what replaces a running one, and what does neither."""

from dataclasses import replace

import pytest

from aggregator.control.planning.retention import expired_resources
from aggregator.resources.policy import PolicyStatus
from aggregator.resources.update import Outcome, StepName, UpdateReason
from aggregator.resources.version import Phase
from tests.aggregator.control.states import DAY, Planner, erased, without_file
from tests.aggregator.samples import BASE, at

MONTH = 30 * DAY


def paced(hospitals: str = "abc", **spec) -> Planner:
    """Return a policy with a model, whose minimum interval has just begun."""
    return Planner.with_model(hospitals, trigger={"minIntervalSeconds": MONTH}, **spec)


def latest(planner: Planner) -> tuple[int, UpdateReason]:
    return planner.update.number, planner.update.reason


def test_first_update_begins_with_the_first_vector():
    planner = Planner()
    assert (planner.status.update, planner.status.next_update.reason) == (None, UpdateReason.FIRST_MODEL)
    planner.upload("a")
    assert latest(planner) == (1, UpdateReason.FIRST_MODEL)


def test_new_data_wait_for_the_minimum_interval():
    planner = paced()
    planner.upload("a")
    assert (planner.update.number, planner.status.next_update.not_before) == (1, at(MONTH))
    planner.wait(MONTH)
    assert latest(planner) == (2, UpdateReason.NEW_DATA)


def test_minimum_interval_that_began_under_a_clock_in_the_future_is_over():
    planner = paced()
    planner.seconds = -365 * DAY
    planner.upload("a")
    assert latest(planner) == (2, UpdateReason.NEW_DATA)


@pytest.mark.parametrize(
    ("event", "reason"),
    [
        (lambda planner: planner.upload("d"), UpdateReason.JOINING_HOSPITAL),
        (lambda planner: planner.erase("a"), UpdateReason.ERASURE),
        (lambda planner: planner.withdraw("c"), UpdateReason.WITHDRAWAL),
        (lambda planner: planner.change(without_file(planner.vector("a-2"))), UpdateReason.INPUT_LOST),
        (lambda planner: planner.change(planner.newest.with_phase(Phase.SUPERSEDED, now=at(60))), "InputLost"),
        (lambda planner: planner.edit(method={"name": "mean"}), UpdateReason.ADMIN_ACTION),
        (lambda planner: planner.edit(generations={"most": 2}), UpdateReason.ADMIN_ACTION),
        (lambda planner: planner.edit(generations={"minHospitals": 3}), UpdateReason.ADMIN_ACTION),
        (lambda planner: planner.delete(planner.newest.name), UpdateReason.ADMIN_ACTION),
        (lambda planner: (planner.move(), planner.upload("a")), UpdateReason.NEW_BASE_MODEL),
    ],
)
def test_other_reasons_do_not_wait_for_the_minimum_interval(event, reason):
    planner = paced()
    event(planner)
    assert latest(planner) == (2, reason)


@pytest.mark.parametrize(
    "event",
    [
        lambda planner: (planner.top_up("a"), planner.top_up("b")),
        lambda planner: planner.retrain("ab", planner.state.merges[0]),
        lambda planner: planner.edit(historyLimit=9, expectedMembers=[*"abcd"]),
        lambda planner: planner.change(erased(planner.vector("a-2"), 60)),
        lambda planner: (planner.edit(suspend=True), planner.upload("d")),
    ],
    ids=["top-ups", "late retrained vectors", "harmless edit", "replaced input", "joiner while suspended"],
)
def test_no_update_begins_for(event):
    planner = Planner.with_model()
    event(planner)
    assert (planner.update.number, planner.update.step) == (1, StepName.ENDED)


def test_withdrawal_that_revokes_only_older_models_begins_no_update():
    planner = Planner.with_model()
    planner.upload("abc")
    planner.finish("abc")
    planner.withdraw("a", "a-1", "a-2")
    assert (planner.update.number, planner.update.step) == (2, StepName.ENDED)


def test_update_ends_unchanged_if_its_joiner_is_quarantined():
    planner = Planner.with_model("ab")
    planner.outliers = {"c-1"}
    planner.upload("c")
    planner.have_nothing_new("ab")
    planner.top_up("a")
    assert (planner.update.outcome, len(planner.merges), planner.status.training) == (Outcome.UNCHANGED, 2, None)


def test_quarantined_vector_leaves_its_hospitals_earlier_one_in_the_model():
    planner = Planner.with_model()
    planner.outliers = {"c-3"}
    planner.upload("abc")
    assert planner.merges[-1] == "a-3 b-3 c-1"


def test_accepted_vector_begins_an_update():
    planner = Planner(expectedMembers=[*"abc"], trigger={"minIntervalSeconds": MONTH})
    planner.outliers = {"c-2"}
    planner.upload("abc")
    planner.finish("abc")
    planner.accept("c-2")
    assert latest(planner) == (2, UpdateReason.ADMIN_ACTION)


@pytest.mark.parametrize(
    ("event", "reason"),
    [
        (lambda planner: planner.withdraw("c"), UpdateReason.WITHDRAWAL),
        (lambda planner: planner.erase("a"), UpdateReason.ERASURE),
        (lambda planner: planner.edit(method={"name": "mean"}), UpdateReason.ADMIN_ACTION),
        (lambda planner: planner.delete(planner.update.version), UpdateReason.ADMIN_ACTION),
        (lambda planner: planner.change(without_weights=frozenset({planner.update.version})), UpdateReason.INPUT_LOST),
        (lambda planner: planner.upload("d"), None),
        (lambda planner: planner.upload("ab"), None),
    ],
    ids=["withdrawal", "erasure", "method", "deletion", "weights", "joiner", "new data"],
)
def test_running_update_is_replaced_only_if_its_merge_is_no_longer_wanted(event, reason):
    planner = Planner(expectedMembers=[*"abc"])
    planner.upload("abc")
    event(planner)
    assert latest(planner) == ((2, reason) if reason else (1, UpdateReason.FIRST_MODEL))


def test_no_next_update_is_due_while_one_runs():
    planner = Planner(expectedMembers=[*"abc"])
    planner.upload("a")
    assert planner.status.next_update.reason is None


def test_administrators_action_stays_the_reason_of_an_update_until_it_merges():
    planner = Planner.with_model()
    planner.edit(generations={"minHospitals": 3})
    choices = planner.update.choices
    assert choices is not None
    planner.have_nothing_new("abc")
    assert planner.update.choices != choices


def test_collecting_adapts_to_an_administrators_action_without_a_restart():
    planner = Planner.with_model()
    planner.upload("ab")
    planner.edit(method={"name": "mean"})
    planner.have_nothing_new("c")
    assert (planner.update.number, planner.newest.spec.method.name) == (2, "mean")


def test_merge_that_has_begun_with_former_settings_is_given_up():
    planner = Planner(expectedMembers=[*"ab"])
    planner.ends_jobs = False
    planner.upload("ab")
    planner.edit(method={"name": "mean"})
    assert [pending.spec.method.name for pending in planner.state.pending] == ["mean"]


def test_served_model_stays_although_its_weights_are_lost():
    planner = Planner.with_model()
    planner.change(without_weights=frozenset({planner.newest.name}))
    assert planner.status.served_version == planner.newest.name


def test_last_model_at_the_gate_is_built_again_if_its_weights_are_lost():
    planner = Planner.with_model(gate={})
    planner.change(without_weights=frozenset({planner.newest.name}))
    assert latest(planner) == (2, UpdateReason.INPUT_LOST)


def test_reverted_method_serves_the_earlier_model_again_without_a_training():
    planner = Planner.with_model()
    first = planner.newest.name
    planner.edit(method={"name": "mean"})
    planner.have_nothing_new("abc")
    planner.retrain("ab")
    planner.report("c", retraining_refusal="training.retrain")
    planner.evaluate("abc")
    planner.edit(method={"name": "auto"}, generations={"most": 0})
    planner.have_nothing_new("abc")
    assert planner.state.served.name == planner.state.by_name[first].spec.start
    assert len(planner.merges) == 4


def test_former_interim_model_that_becomes_the_last_one_waits_for_thresholds():
    planner = Planner.with_model()
    served = planner.state.served.name
    planner.change(versions_with_thresholds=frozenset({served}))
    planner.edit(generations={"most": 0})
    planner.have_nothing_new("abc")
    assert (planner.newest.spec.generation, planner.status.served_version) == (0, served)


def test_policy_that_has_lost_its_status_finishes_its_model():
    planner = Planner(expectedMembers=[*"abc"])
    planner.upload("abc")
    planner.change(policy=planner.state.policy.model_copy(update={"status": PolicyStatus()}))
    planner.have_nothing_new("abc")
    planner.finish("abc")
    assert planner.merges == ["a-1 b-1 c-1", "a-2 b-2 c-2"]


def test_method_that_amplifies_noise_is_refused():
    planner = Planner(expectedMembers=[*"ab"], method={"name": "sum"})
    planner.change(base=replace(BASE, recipe=replace(BASE.recipe, noise=0.08)))
    planner.upload("ab")
    assert planner.status.update is None
    assert "merge method sum amplifies" in planner.state.policy.condition("Stalled").message


# --- Failed merges


@pytest.fixture
def failed() -> Planner:
    planner = Planner.with_model("ab")
    planner.failing = {0}
    planner.upload("ab")
    planner.failing = set()
    return planner


def test_failed_merge_is_repeated_only_once_its_version_is_deleted(failed):
    failed.top_up("a")
    assert (failed.update.number, failed.update.outcome) == (2, Outcome.FAILED)
    failed.delete(failed.update.failed_version)
    assert (latest(failed), failed.update.step) == ((3, UpdateReason.ADMIN_ACTION), StepName.RETRAINING)


@pytest.mark.parametrize(
    "event", [lambda planner: planner.edit(method={"name": "mean"}), lambda planner: planner.withdraw("b")]
)
def test_other_method_or_fewer_hospitals_begin_an_update_after_a_failed_merge(failed, event):
    event(failed)
    assert failed.update.number == 3


def test_corrected_vector_begins_an_update_after_a_failed_merge(failed):
    failed.upload("a")
    assert failed.merges[-1] == "a-4 b-3"


def test_method_whose_merge_has_failed_is_applied_to_new_data_without_the_minimum_interval():
    planner = paced()
    planner.failing = {0}
    planner.edit(method={"name": "mean"})
    planner.have_nothing_new("abc")
    planner.upload("a")
    assert latest(planner) == (3, UpdateReason.ADMIN_ACTION)


def test_updates_failed_version_does_not_expire(failed):
    assert expired_resources([failed.state.policy], failed.state.versions, (), on_disk=(), now=at(1000 * DAY)) == []


def test_deleting_a_failed_retraining_merges_its_vectors_again():
    planner = Planner(expectedMembers=[*"ab"])
    planner.failing = {1}
    planner.upload("ab")
    planner.finish("ab")
    planner.failing = set()
    planner.delete(planner.update.failed_version)
    planner.have_nothing_new("ab")
    assert planner.merges == ["a-1 b-1", "a-2 b-2"]


# --- Erasures


def test_erasure_leaves_out_an_absent_hospitals_vector_that_depends_on_the_listed_ones():
    planner = Planner.with_model()
    planner.erase("a")
    planner.upload("a")
    planner.top_up("b")
    planner.wait(DAY)
    planner.retrain("ab")
    planner.wait(DAY)
    assert planner.newest.vector_names == {"a-3", "b-3", "c-1", "a-4", "b-4"}


def test_erasure_awaits_the_replacement_and_goes_on_without_it_at_the_steps_deadline():
    planner = Planner.with_model()
    planner.erase("a")
    planner.have_nothing_new("abc")
    assert planner.awaited == "a"
    planner.wait(DAY)
    planner.top_up("b")
    planner.top_up("c")
    assert planner.merges[-1] == "b-3 c-3"


def test_merge_that_is_being_built_from_a_listed_vector_is_given_up():
    planner = Planner(expectedMembers=[*"ab"])
    planner.ends_jobs = False
    planner.upload("ab")
    planner.erase("a")
    assert (planner.state.pending, planner.awaited) == ((), "a")


def retraining_for_an_erasure() -> Planner:
    planner = Planner.with_model("ab")
    planner.erase("a")
    planner.upload("a")
    planner.top_up("b")
    planner.retrain("b")
    return planner


def test_second_erasure_waits_for_the_update_of_the_first():
    planner = retraining_for_an_erasure()
    planner.erase("b", within=29 * DAY)
    planner.upload("b")
    planner.retrain("a")
    assert (planner.update.number, planner.asked) == (2, "b"), "b's retrained vector is listed too"
    planner.finish("abc")
    assert latest(planner) == (3, UpdateReason.ERASURE)


def test_second_erasure_with_an_earlier_deadline_does_not_wait():
    planner = retraining_for_an_erasure()
    planner.erase("b", within=10 * DAY)
    assert latest(planner) == (3, UpdateReason.ERASURE)
