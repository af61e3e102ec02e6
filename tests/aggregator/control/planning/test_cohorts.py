"""The cohort rule, and the top-ups that it asks for."""

import pytest

from aggregator.control.planning.policy_state import PolicyState
from aggregator.control.planning.vector_index import VectorIndex
from aggregator.resources.update import StepName
from aggregator.resources.version import Phase
from tests.aggregator.control.states import DAY, Planner, without_file
from tests.aggregator.samples import BASE, policy, vector, version


@pytest.mark.parametrize("together", [2, 3])
def test_no_deadline_merges_fewer_new_vectors_than_a_cohort(together):
    planner = Planner.with_model("abcd", trigger={"minHospitals": 3, "together": together})
    planner.upload("abc"[: together - 1])
    planner.upload("a")
    planner.wait(1000 * DAY)
    assert (len(planner.merges), planner.status.training.top_ups) == (2, 1)
    planner.top_up("d")
    assert len(planner.merges) == 3


def test_retraining_needs_a_cohort_besides_the_vectors_that_stay():
    planner = Planner.with_model()
    planner.upload("abc")
    planner.wait(2 * DAY)
    planner.retrain("a")
    assert (planner.update.step, planner.update.missing_vectors) == (StepName.RETRAINING, 1)


def test_withdrawal_leaves_no_model_until_a_cohort_has_trained_again():
    planner = Planner.with_model("abcde")
    planner.withdraw("e")
    assert (planner.state.served, planner.candidates, planner.status.training.top_ups) == (None, "abcd", 2)


def test_deleted_merge_still_holds_its_vectors():
    planner = Planner.with_model()
    planner.withdraw("c")
    planner.change(versions=())
    planner.wait(100 * DAY)
    assert planner.merges == []


def test_exactly_the_same_vectors_are_merged_again_although_a_top_up_has_arrived():
    planner = Planner.with_model()
    planner.top_up("a")
    planner.edit(method={"name": "mean"})
    planner.have_nothing_new("abc")
    assert planner.merges[-1] == "a-1 b-1 c-1"


def test_vector_whose_file_is_lost_is_not_merged_again():
    planner = Planner.with_model("ab")
    planner.top_up("a")
    planner.change(without_file(planner.vector("a-1")))
    planner.have_nothing_new("ab")
    assert planner.candidates == "b"


def test_top_ups_complete_the_cohort_after_a_vectors_resource_was_deleted():
    planner = Planner.with_model()
    planner.change(vectors=VectorIndex(kept for kept in planner.state.vectors if kept.name != "c-1"))
    planner.top_up("a")
    planner.top_up("b")
    planner.wait(DAY)
    assert planner.merges[-1] == "a-3 b-3"


def test_lost_last_model_is_built_again_without_a_training():
    planner = Planner.with_model()
    last = planner.newest
    planner.change(last.with_phase(Phase.SUPERSEDED, now=last.status.ready_at))
    planner.have_nothing_new("abc")
    assert planner.status.served_version == last.name


@pytest.mark.parametrize("spec", [{"trigger": {"together": 1}}, {"method": {"name": "median"}}], ids=str)
def test_policy_without_cohorts_merges_the_remaining_vectors_at_once(spec):
    planner = Planner.with_model(**spec)
    planner.withdraw("c")
    assert planner.merges[-1] == "a-1 b-1"


def test_retraining_without_cohorts_still_needs_one_new_vector():
    planner = Planner.with_model(trigger={"together": 1})
    planner.upload("abc")
    planner.wait(2 * DAY)
    assert planner.update.step is StepName.RETRAINING


@pytest.mark.parametrize(("others", "merges"), [("abc", ["a-1 b-1 c-1"]), ("ab", [])])
def test_running_merge_of_another_policy_holds_its_vectors_unless_they_are_the_same(others, merges):
    planner = Planner(expectedMembers=[*"abc"])
    planner.change(preceding_versions=(version(policy("another"), *map(vector, others)),))
    planner.upload("abc")
    assert planner.merges == merges


def test_of_two_running_merges_the_one_whose_policy_sorts_first_is_the_earlier():
    versions = [version(policy(name), vector("a")) for name in "pq"]
    states = [PolicyState.from_resources(policy(name), BASE, (), versions) for name in "pq"]
    assert [state.preceding_versions for state in states] == [(), (versions[0],)]


def test_merge_is_discarded_if_another_has_taken_its_vectors_while_its_job_ran():
    planner = Planner(expectedMembers=[*"abc"])
    planner.ends_jobs = False
    planner.upload("abc")
    planner.ends_jobs = True
    planner.change(running=frozenset(), released={"another": {"a-1": "a", "b-1": "b"}})
    assert (planner.merges, planner.candidates) == ([], "ab")


def test_vectors_from_before_a_restore_count_as_held():
    planner = Planner(expectedMembers=[*"abc"])
    planner.change(presumed_merged=frozenset(vector(name).spec.artifact.digest for name in "ab"))
    planner.upload("ab")
    assert (planner.candidates, planner.status.training.top_ups) == ("ab", 2), "although c is awaited"


def test_retrained_vector_from_before_a_restore_is_asked_for_again():
    planner = Planner(expectedMembers=[*"abc"])
    planner.upload("abc")
    planner.retrain("a")
    planner.change(presumed_merged=frozenset({planner.vector("a-2").spec.artifact.digest}))
    assert planner.asked == "abc"


# --- Top-ups


def test_top_ups_wait_while_members_may_still_bring_new_data():
    planner = Planner.with_model("abcd")
    planner.upload("a")
    planner.have_nothing_new("b")
    assert planner.candidates == ""
    planner.have_nothing_new("c")
    assert planner.candidates == "d", "the last one to answer need not connect twice"
    planner.have_nothing_new("d")
    assert planner.candidates == "bcd"


def test_any_hospital_is_asked_for_a_top_up_after_the_deadline():
    planner = Planner.with_model("abcd")
    planner.upload("a")
    planner.wait(DAY)
    assert planner.candidates == "bcd"


def test_hospitals_that_decline_or_are_quarantined_are_not_asked_for_top_ups():
    planner = Planner.with_model("abcd")
    planner.outliers = {"c-3"}
    planner.report("b", max_generation=0)
    planner.upload("ac")
    planner.wait(DAY)
    assert planner.candidates == "d"


def test_no_top_up_is_asked_for_in_place_of_a_missing_hospital():
    planner = Planner.with_model("ab")
    planner.withdraw("b")
    assert planner.status.training.top_ups == 1
    planner.top_up("a")
    assert (planner.status.training, planner.update.missing_vectors) == (None, 1)


def test_lost_top_up_is_trained_again():
    planner = Planner.with_model("ab")
    planner.upload("a")
    planner.top_up("b")
    planner.finish("ab")
    planner.change(without_file(planner.vector("b-3")))
    assert planner.asked == "b"
