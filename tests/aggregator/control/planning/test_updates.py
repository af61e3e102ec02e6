"""The steps of an update, one rule in each test. `test_update_start.py` and `test_cohorts.py` have the others."""

import itertools
from dataclasses import replace

import pytest

from aggregator.control.planning.input_status import mark_quarantined
from aggregator.resources.update import Outcome, StepName
from aggregator.resources.vector import Training
from aggregator.resources.version import Phase, versions_to_evaluate
from datavector.wire.causes import Cause
from tests.aggregator.control.states import DAY, HOUR, Planner, without_file
from tests.aggregator.samples import BASE, at, policy, vector, version

COLLECTING, RETRAINING, EVALUATING, ENDED = StepName


def retraining(hospitals: str = "abc", **spec) -> Planner:
    """Return a first update that has just begun its retraining."""
    planner = Planner(**{"expectedMembers": [*hospitals], **spec})
    planner.upload(hospitals)
    return planner


def collecting(uploaders: str = "ab", hospitals: str = "abc", **spec) -> Planner:
    """Return a second update, which the new data of `uploaders` have just begun."""
    planner = Planner.with_model(hospitals, **spec)
    planner.wait(DAY)
    planner.upload(uploaders)
    return planner


def test_update_collects_retrains_and_evaluates_with_two_merges():
    planner = Planner(expectedMembers=[*"abc"])
    steps = []
    for work in (planner.upload, planner.retrain, planner.evaluate):
        for hospital in "abc":
            work(hospital)
            steps.append(f"{planner.update.step} {planner.awaited}")
    assert steps == [
        *("Collecting bc", "Collecting c"),
        *("Retraining abc", "Retraining bc", "Retraining c"),
        *("Evaluating abc", "Evaluating bc", "Evaluating c"),
        "Ended ",
    ]
    assert planner.merges == ["a-1 b-1 c-1", "a-2 b-2 c-2"]
    assert (planner.update.outcome, planner.status.served_version) == (Outcome.SERVED, planner.newest.name)


@pytest.mark.parametrize("most", [0, 1, 3])
def test_generations_most_is_the_number_of_retrainings(most):
    assert len(Planner.with_model(generations={"most": most}).merges) == 1 + most


def test_nobody_retrains_from_a_merge_below_generations_min_hospitals():
    assert retraining(generations={"minHospitals": 4}).update.step is EVALUATING


def test_order_of_uploads_does_not_change_the_version():
    def last_model(order: str):
        planner = Planner(expectedMembers=[*"abc"])
        for work, hospital in itertools.product((planner.upload, planner.retrain), order):
            planner.wait(HOUR)
            work(hospital)
        return planner.newest

    assert last_model("abc").spec == last_model("cab").spec


def test_version_lists_each_hospitals_real_training():
    training = Training(epochs=4, steps=28, learning_rate=5e-5, noise=0.08)
    first = vector("a")
    planner = Planner(expectedMembers=[*"ab"])
    planner.change(first.model_copy(update={"spec": first.spec.model_copy(update={"training": training})}), vector("b"))
    planner.retrain("ab")
    trainings = {entry.data_vector: entry.training for entry in planner.newest.spec.inputs}
    assert (trainings["a-1"], trainings["b-1"]) == (training, None)


# --- Whom a step awaits


def test_members_are_the_known_hospitals_unless_the_policy_lists_them():
    planner = collecting(expectedMembers=None)
    planner.report("e", failure="")
    assert planner.awaited == "ce"
    planner.edit(expectedMembers=[*"abd"])
    assert planner.awaited == "d"


def test_hospital_is_known_by_its_vector_alone():
    planner = Planner(gate={})
    planner.upload("abc")
    planner.wait(60)
    assert planner.awaited == "abc"


def test_member_with_nothing_new_is_not_awaited():
    planner = collecting()
    planner.report("c", answered=planner.update.number - 1)
    assert planner.awaited == "c"
    planner.have_nothing_new("c")
    assert planner.merges[-1] == "a-3 b-3 c-1"


def test_member_without_a_vector_is_awaited_although_its_agent_has_nothing_new():
    planner = Planner(expectedMembers=[*"abc"])
    planner.upload("ab")
    planner.have_nothing_new("c")
    assert planner.awaited == "c"


def test_member_whose_new_data_have_waited_for_the_update_is_not_awaited():
    planner = Planner.with_model(trigger={"minIntervalSeconds": 30 * DAY})
    planner.upload("ab")
    planner.wait(30 * DAY)
    assert (planner.update.number, planner.awaited) == (2, "c")


def test_member_that_has_sent_a_top_up_is_not_awaited():
    planner = collecting("a", "ab")
    planner.top_up("b")
    assert planner.update.step is RETRAINING


@pytest.mark.parametrize(
    ("step", "refusal", "cause"),
    [
        (COLLECTING, {"training_refusal": "training.enabled"}, "training.enabled"),
        (RETRAINING, {"max_generation": 0}, "training.max_generation"),
        (EVALUATING, {"evaluation_refusal": "evaluation.enabled"}, "evaluation.enabled"),
    ],
)
def test_member_that_declines_is_named_and_not_awaited(step, refusal, cause):
    planner = Planner(expectedMembers=[*"abc"])
    for work in (planner.upload, planner.retrain)[: [*StepName].index(step)]:
        work("abc")
    planner.report("c", **refusal)
    if step is COLLECTING:
        planner.upload("a")
    assert (planner.update.step, planner.update.declined) == (step, {"c": cause})
    assert "c" not in planner.awaited


def test_hospital_that_declines_a_retraining_is_still_asked_so_that_it_can_change_its_mind():
    planner = retraining()
    planner.report("c", retraining_refusal="training.retrain")
    assert planner.asked == "abc"


def test_member_that_has_reported_without_results_is_not_awaited():
    planner = retraining(generations={"most": 0})
    planner.report("c", last_evaluated=planner.update.version)
    assert planner.awaited == "ab"


def test_quarantined_member_is_neither_awaited_nor_asked():
    planner = Planner(expectedMembers=[*"abcd"], trigger={"minHospitals": 3})
    planner.outliers = {"d-1", "c-2"}
    planner.upload("abcd")
    planner.retrain("abc")
    assert (planner.merges, planner.update.step, planner.awaited) == (["a-1 b-1 c-1"], EVALUATING, "ab")


def test_quarantined_retraining_excuses_a_member_only_from_that_update():
    planner = retraining()
    planner.outliers = {"c-2"}
    planner.retrain("abc")
    planner.evaluate("ab")
    planner.wait(DAY)
    planner.upload("ab")
    assert planner.awaited == "c"


def test_quarantine_under_another_policy_excuses_no_member():
    planner = retraining()
    foreign = vector("c", 2, start=version(policy("another"), vector("c")))
    planner.change(mark_quarantined(foreign, "it is outsized", at(0)))
    assert planner.awaited == "abc"


def test_member_that_has_withdrawn_is_not_awaited():
    planner = Planner(expectedMembers=[*"abcde"])
    planner.upload("ac")
    planner.withdraw("c")
    planner.report("d", evaluation_refusal=Cause.WITHDRAWAL)
    assert planner.awaited == "be"


def test_member_that_has_rejoined_is_awaited_again():
    planner = retraining()
    planner.report("c", evaluation_refusal=Cause.WITHDRAWAL)
    assert planner.awaited == "abc"


def test_retraining_asks_the_hospitals_in_the_merge_and_awaits_the_members_among_them():
    planner = Planner(expectedMembers=[*"abd"])
    planner.upload("abc")
    planner.wait(10 * DAY)
    assert (planner.asked, planner.awaited) == ("abc", "ab")
    assert planner.status.training.hospitals["a"] == 1, "its last sequence"


# --- Deadlines


def test_each_step_goes_on_without_an_absent_member_at_its_deadline():
    planner = collecting(generations={"waitSeconds": 5 * HOUR})
    for step, work in ((COLLECTING, len), (RETRAINING, planner.retrain), (EVALUATING, planner.evaluate)):
        work("ab")
        planner.wait(5 * HOUR - 1)
        assert (planner.update.step, planner.awaited) == (step, "c")
        assert planner.update.waits_until == at(planner.seconds + 1)
        planner.wait(1)
    assert planner.update.outcome is Outcome.SERVED


def test_absent_hospitals_earlier_vectors_stay_in_the_model():
    planner = collecting()
    planner.wait(DAY)
    planner.retrain("ab")
    planner.wait(DAY)
    assert planner.merges[-2:] == ["a-3 b-3 c-1", "a-4 b-4 c-2"]
    assert {"a-1", "b-1"} <= set(planner.newest.spec.replaced), "c-2 depends on them, so their withdrawal revokes it"


def test_step_outlasts_its_deadline_until_it_has_min_hospitals():
    planner = retraining("abcd", trigger={"minHospitals": 3})
    planner.retrain("ab")
    planner.wait(20 * DAY)
    assert (planner.update.step, planner.update.missing_vectors) == (RETRAINING, 1)
    planner.retrain("c")
    assert planner.update.step is EVALUATING


def test_enough_is_counted_after_quarantine():
    planner = Planner(expectedMembers=[*"abc"], trigger={"minHospitals": 3})
    planner.outliers = {"c-1"}
    planner.upload("abc")
    planner.wait(100 * DAY)
    assert (planner.merges, planner.update.step, planner.update.missing_vectors) == ([], COLLECTING, 1)


def test_evaluating_ends_at_its_deadline_with_the_results_of_enough_contributors():
    planner = retraining(generations={"most": 0})
    planner.evaluate("ab")
    assert planner.update.step is EVALUATING
    planner.wait(DAY)
    assert planner.update.outcome is Outcome.SERVED


def test_evaluating_waits_35_days_for_contributors_whatever_others_send():
    planner = retraining(generations={"most": 0})
    planner.evaluate("axy")
    planner.wait(35 * DAY - 1)
    assert planner.update.step is EVALUATING
    planner.wait(1)
    assert planner.update.outcome is Outcome.SERVED


def test_evaluating_does_not_outwait_its_deadline_for_the_agents_of_another_policy():
    planner = retraining(generations={"most": 0})
    planner.change(agents={})
    planner.wait(DAY)
    assert planner.update.outcome is Outcome.SERVED


def test_late_contributor_ends_the_evaluation_that_it_gives_enough():
    planner = retraining(generations={"most": 0})
    planner.evaluate("a")
    planner.wait(7 * DAY)
    planner.evaluate("b")
    assert planner.update.outcome is Outcome.SERVED


def test_evaluating_has_enough_once_no_contributor_is_left_to_wait_for():
    planner = retraining(generations={"most": 0})
    planner.edit(expectedMembers=[*"abcx"])
    planner.report("abc", last_evaluated=planner.update.version)
    assert planner.awaited == "x"
    planner.wait(DAY)
    assert planner.update.outcome is Outcome.SERVED


def test_step_that_began_under_a_clock_in_the_future_does_not_wait():
    planner = Planner.with_model()
    planner.wait(365 * DAY)
    planner.upload("ab")
    planner.seconds = DAY
    planner.change()
    assert planner.update.step is RETRAINING


def test_first_model_without_expected_members_waits_for_the_quiet_period():
    planner = Planner(trigger={"quietPeriodSeconds": 60})
    planner.report("z", failure="")
    planner.upload("a")
    planner.wait(30 * DAY)
    planner.upload("b")
    planner.wait(59)
    assert (planner.merges, planner.awaited) == ([], "")
    planner.wait(1)
    assert planner.merges == ["a-1 b-1"]


def test_upload_from_a_clock_in_the_future_does_not_prolong_the_quiet_period():
    planner = Planner()
    planner.change(vector("a"), vector("b", at=365 * DAY))
    assert planner.update.waits_until == at(60)


def test_stream_of_uploads_delays_the_first_model_by_max_wait_seconds():
    planner = Planner(trigger={"quietPeriodSeconds": 60, "maxWaitSeconds": 120})
    for hospital in "abcbc":
        planner.upload(hospital)
        planner.wait(50)
    assert planner.merges == ["a-1 b-2 c-1"]


def test_quiet_period_applies_again_after_a_quarantine_left_too_few():
    planner = Planner()
    planner.outliers = {"b-1"}
    planner.upload("ab")
    planner.wait(DAY)
    planner.upload("c")
    assert planner.update.waits_until == at(DAY + 60)


@pytest.mark.parametrize(("wait_days", "days"), [(1, 10), (12, 12)])
def test_first_model_waits_for_expected_members_ten_days_after_it_has_enough(wait_days, days):
    planner = Planner(expectedMembers=[*"abcd"], generations={"waitSeconds": wait_days * DAY})
    for hospital in "abc":
        planner.wait(3 * DAY)
        planner.upload(hospital)
    assert planner.update.waits_until == at((6 + days) * DAY)
    planner.wait((days - 3) * DAY)
    assert planner.merges == ["a-1 b-1 c-1"]


def test_quarantine_does_not_restart_the_ten_days():
    planner = Planner(expectedMembers=[*"abcd"])
    planner.outliers = {"b-1"}
    planner.upload("ab")
    planner.wait(11 * DAY)
    planner.upload("c")
    assert planner.merges == ["a-1 c-1"]


def test_collecting_ends_as_soon_as_it_has_enough_if_a_withdrawal_leaves_no_model():
    planner = Planner.with_model("abcd")
    planner.withdraw("d")
    planner.top_up("a")
    planner.top_up("b")
    assert planner.merges[-1] == "a-3 b-3 c-1"


def test_collecting_waits_as_usual_if_a_withdrawal_leaves_an_older_model():
    planner = Planner.with_model()
    planner.upload("abd")
    planner.have_nothing_new("c")
    planner.withdraw("d")
    planner.upload("ab")
    assert (planner.update.step, planner.awaited) == (COLLECTING, "c")


def test_collecting_waits_as_usual_while_the_gate_holds_every_model():
    assert collecting(gate={}).awaited == "c"


# --- What comes late


def test_newer_vector_replaces_the_older_until_the_step_ends():
    planner = Planner(expectedMembers=[*"ab"])
    planner.upload("a")
    planner.upload("a")
    planner.upload("b")
    assert planner.merges == ["a-2 b-1"]


def test_vector_that_arrives_during_the_merge_waits_for_the_next_update():
    planner = Planner(expectedMembers=[*"ab"], generations={"most": 0})
    planner.ends_jobs = False
    planner.upload("ab")
    planner.upload("c")
    planner.ends_jobs = True
    planner.change(running=frozenset())
    assert planner.merges == ["a-1 b-1"]
    planner.wait(HOUR)
    planner.evaluate("ab")
    assert (planner.update.number, planner.update.delivered) == (2, ("c",))


@pytest.mark.parametrize("change", [{"method": {"name": "mean"}}, {"generations": {"most": 0}}])
def test_stuck_job_does_not_undo_an_administrators_change(change):
    planner = Planner.with_model(trigger={"together": 1}, method={"name": "model-stock"}, historyLimit=1)
    planner.ends_jobs = False
    planner.edit(**change)
    planner.have_nothing_new("abc")
    stuck = planner.update.pending_version
    planner.change(troubles={stuck: ("Unschedulable", "no node takes it")})
    assert stuck
    assert (planner.update.pending_version, planner.state.by_name[stuck].status.phase) == (stuck, Phase.PENDING)


def test_merge_whose_job_is_stuck_gives_way_to_a_newer_vector():
    planner = Planner(expectedMembers=[*"ab"])
    planner.ends_jobs = False
    planner.upload("ab")
    stuck = planner.update.pending_version
    planner.change(troubles={stuck: ("Unschedulable", "no node takes it")})
    assert planner.update.pending_version == stuck
    planner.ends_jobs = True
    planner.upload("a")
    assert (planner.merges, planner.state.by_name[stuck].status.phase) == (["a-2 b-1"], Phase.SUPERSEDED)


def test_merge_that_loses_a_vectors_file_goes_on_without_it():
    planner = Planner(expectedMembers=[*"ab"])
    planner.ends_jobs = False
    planner.upload("abc")
    planner.ends_jobs = True
    planner.change(without_file(planner.vector("c-1")))
    assert planner.merges == ["a-1 b-1"]


def test_late_retrained_vector_does_not_excuse_its_hospital_from_the_next_retraining():
    planner = Planner.with_model()
    planner.retrain("c", planner.state.merges[0])
    planner.upload("abc")
    assert planner.asked == "abc"


def test_retrained_vector_of_a_hospital_outside_the_merge_is_left_out():
    planner = retraining()
    planner.retrain("abcd")
    assert planner.merges[-1] == "a-2 b-2 c-2"


def test_vector_that_was_retrained_from_a_revoked_model_is_left_out():
    planner = Planner.with_model("abcd")
    planner.withdraw("d")
    planner.upload("ab")
    planner.retrain("ab")
    planner.wait(DAY)
    assert planner.merges[-1] == "a-4 b-4"


# --- Skipped retrainings and failed merges


@pytest.mark.parametrize("trigger", [{"minHospitals": 3}, {"minHospitals": 2}], ids=["minHospitals", "cohort"])
def test_retraining_that_cannot_get_enough_is_skipped_at_once(trigger):
    is_first = trigger["minHospitals"] == 3
    planner = retraining(trigger=trigger) if is_first else collecting("abc")
    planner.report("c" if is_first else "bc", retraining_refusal="training.retrain")
    assert (planner.update.step, planner.newest.spec.generation, planner.newest.status.is_last) == (EVALUATING, 0, True)


def test_retraining_that_lacks_enough_is_skipped_after_35_days():
    planner = retraining()
    planner.retrain("a")
    planner.wait(35 * DAY - 1)
    assert planner.update.step is RETRAINING
    planner.wait(1)
    assert (planner.update.step, planner.merges) == (EVALUATING, ["a-1 b-1 c-1"])


def test_retraining_whose_job_fails_is_skipped():
    planner = retraining()
    planner.failing = {1}
    planner.finish("abc")
    assert (planner.update.outcome, planner.state.served.spec.generation) == (Outcome.SERVED, 0)


def test_update_ends_if_its_first_merge_fails():
    planner = Planner(expectedMembers=[*"abc"])
    planner.failing = {0}
    planner.upload("abc")
    assert (planner.update.number, planner.update.outcome) == (1, Outcome.FAILED)


def test_suspended_policy_merges_nothing_and_asks_for_no_top_up():
    planner = collecting("a")
    planner.edit(suspend=True)
    planner.have_nothing_new("bc")
    assert planner.status.training is None
    planner.upload("b")
    assert planner.update.step is COLLECTING
    planner.edit(suspend=False)
    assert planner.update.step is RETRAINING


def test_suspension_does_not_cancel_a_merge_that_is_stuck():
    planner = Planner(expectedMembers=[*"ab"])
    planner.ends_jobs = False
    planner.upload("ab")
    planner.change(troubles={planner.update.pending_version: ("Unschedulable", "no node takes it")})
    planner.edit(suspend=True)
    assert len(planner.state.pending) == 1


def test_nothing_is_merged_until_hospitals_could_replay_their_withdrawals():
    planner = Planner(expectedMembers=[*"ab"])
    planner.change(replay_grace_until=at(180))
    planner.upload("ab")
    assert planner.state.versions == ()
    planner.wait(180)
    assert planner.merges == ["a-1 b-1"]


# --- An erasure's deadline


def erasing(**spec) -> Planner:
    """Return a second update, which has enough to merge. An erasure has just begun it, and has 30 days."""
    planner = Planner.with_model(**spec)
    planner.erase("a", within=30 * DAY)
    planner.upload("ab")
    return planner


def test_steps_that_have_enough_end_in_time_for_an_erasure():
    planner = erasing(generations={"waitSeconds": 30 * DAY}, historyLimit=1)
    for step, days, work in (
        (COLLECTING, 10, planner.retrain),
        (RETRAINING, 10, planner.evaluate),
        (EVALUATING, 8.5, str),
    ):
        planner.wait(days * DAY - 1)
        assert planner.update.step is step
        planner.wait(1)
        assert planner.update.step is not step
        work("ab")
    assert planner.state.erasure_deadline(planner.state.served) is None


def test_retraining_that_lacks_enough_is_skipped_in_time_for_an_erasure():
    planner = erasing()
    planner.wait(20 * DAY - 1)
    assert planner.update.step is RETRAINING
    planner.wait(1)
    assert planner.update.step is EVALUATING


@pytest.mark.parametrize(("evaluators", "step"), [("a", ENDED), ("d", EVALUATING), ("", EVALUATING)])
def test_erasure_ends_an_evaluation_that_lacks_enough_only_with_a_contributors_results(evaluators, step):
    planner = erasing()
    planner.wait(20 * DAY)
    planner.evaluate(evaluators)
    planner.wait(8.5 * DAY - 1)
    assert planner.update.step is EVALUATING
    planner.wait(1)
    assert planner.update.step is step


def test_erasure_never_ends_a_collection_that_lacks_enough():
    planner = Planner.with_model()
    planner.erase("a", within=30 * DAY)
    planner.upload("a")
    planner.wait(29 * DAY)
    assert (planner.update.step, planner.candidates) == (COLLECTING, "bc")


def test_update_whose_model_a_second_erasure_revokes_leaves_time_for_the_next():
    planner = erasing()
    planner.wait(DAY)
    planner.erase("b", within=30 * DAY)
    planner.wait(10 * DAY)
    assert (planner.update.number, planner.update.step) == (2, EVALUATING)


def test_erasure_whose_deadline_has_passed_bounds_no_step():
    planner = Planner.with_model()
    planner.erase("a", within=0)
    planner.upload("abc")
    planner.wait(30 * DAY)
    assert planner.update.step is RETRAINING


def test_erasure_that_is_in_no_model_bounds_no_step():
    planner = collecting("abc")
    planner.upload("d")
    planner.erase("d", within=3 * DAY)
    planner.wait(2.9 * DAY)
    assert planner.update.step is RETRAINING


# --- What clients get


def test_each_merge_is_served_as_interim_until_the_first_update_ends():
    planner = retraining()
    assert planner.state.served.status.is_interim
    planner.change(versions_with_thresholds=frozenset({planner.newest.name}))
    planner.retrain("abc")
    assert (planner.state.served.spec.generation, planner.state.served.status.is_interim) == (1, True)
    planner.evaluate("abc")
    assert not any(version.status.is_interim for version in planner.state.versions)


def test_interim_model_is_replaced_by_the_next_merge_although_that_is_no_last_model():
    planner = retraining(generations={"most": 2})
    planner.retrain("abc")
    assert (planner.update.step, planner.state.served.spec.generation) == (RETRAINING, 1)


def test_gate_forbids_interim_models():
    assert retraining(gate={}).state.served is None


def test_finished_model_is_replaced_only_when_the_update_has_ended():
    planner = collecting("abc")
    assert planner.state.served is planner.state.merges[1]
    planner.retrain("abc")
    planner.evaluate("ab")
    assert (planner.state.served, planner.newest.status.is_interim) == (planner.state.merges[1], True)
    planner.evaluate("c")
    assert (planner.state.finished_model, planner.update.outcome) == (planner.newest, Outcome.SERVED)


def test_approved_successor_is_served_as_interim_while_it_is_evaluated():
    planner = collecting("abc")
    planner.retrain("abc")
    planner.edit(gate={"approved": planner.newest.name})
    assert (planner.state.served, planner.newest.status.is_interim) == (planner.newest, True)


def test_last_model_is_finished_once_its_update_is_replaced_and_a_parent_is_not():
    planner = retraining()
    planner.erase("a")
    planner.upload("a")
    assert planner.state.served.status.is_interim
    planner.upload("bc")
    planner.retrain("abc")
    planner.wait(HOUR)
    planner.edit(method={"name": "mean"})
    assert planner.state.finished_model is planner.newest


def test_last_model_of_a_replaced_update_replaces_a_finished_one_only_with_enough_results():
    planner = collecting("abc")
    finished = planner.state.served.name
    planner.retrain("abc")
    planner.evaluate("a")
    last = planner.newest.name
    planner.edit(method={"name": "mean"})
    assert (planner.update.number, planner.state.served.name) == (3, finished)
    planner.change(evaluators={last: frozenset("ab")})
    assert planner.state.finished_model.name == last


def test_last_model_that_an_erasure_overtakes_replaces_no_finished_one():
    planner = collecting("abc")
    finished = planner.state.served.name
    planner.retrain("abc")
    planner.evaluate("ab")
    planner.erase("a")
    assert (planner.update.number, planner.state.served.name) == (3, finished)


def test_parent_model_is_served_once_the_finished_model_is_revoked():
    planner = collecting("abc")
    planner.withdraw("a", "a-1", "a-2")
    assert (planner.state.served, planner.update.number) == (planner.newest, 2)


def test_hospitals_evaluate_only_last_models_until_there_is_a_newer_one():
    planner = retraining()
    assert versions_to_evaluate(planner.state.versions) == []
    planner.finish("abc")
    first = planner.newest
    planner.change(versions_with_thresholds=frozenset({first.name}))
    planner.upload("abc")
    assert versions_to_evaluate(planner.state.versions) == [first]
    planner.retrain("abc")
    assert versions_to_evaluate(planner.state.versions) == [planner.newest, first], "the gate may compare them"


def test_last_model_is_served_when_it_gets_thresholds_after_its_update():
    planner = collecting("abc")
    planner.change(versions_with_thresholds=frozenset({planner.state.served.name}))
    planner.finish("abc")
    assert planner.update.outcome is Outcome.HELD_BACK
    planner.change(versions_with_thresholds=frozenset(planner.state.by_name))
    assert (planner.update.outcome, planner.state.served) == (Outcome.SERVED, planner.newest)


def test_clients_keep_the_former_base_model_until_each_member_in_it_has_moved():
    planner = Planner.with_model("abcd", generations={"most": 0})
    former = planner.newest.name
    planner.edit(expectedMembers=[*"abce"])
    planner.move()
    planner.upload("ab")
    planner.wait(DAY)
    planner.evaluate("ab")
    planner.wait(DAY)
    assert (planner.update.outcome, planner.status.served_version) == (Outcome.HELD_BACK, former)
    planner.upload("ac")
    planner.wait(DAY)
    planner.evaluate("abc")
    planner.wait(DAY)
    assert planner.state.served.hospitals == ("a", "b", "c")
    assert planner.state.by_name[former].status.phase is Phase.SUPERSEDED, "so that clients cannot fall back to it"


def test_running_update_ends_when_the_policy_gets_another_base_model():
    planner = retraining()
    planner.move()
    assert (planner.update.outcome, planner.status.training) == (Outcome.ABANDONED, None)


def test_move_awaits_the_hospitals_of_the_served_model():
    planner = Planner.with_model(expectedMembers=None)
    planner.move()
    planner.upload("ab")
    assert planner.awaited == "c"


def test_nothing_is_trained_or_merged_for_a_retired_base_model():
    planner = retraining()
    planner.change(base=replace(BASE, is_retired=True))
    planner.upload("abcd")
    assert (planner.update.number, planner.update.outcome, planner.status.training) == (1, Outcome.ABANDONED, None)
    assert planner.status.served_version == planner.newest.name


# --- When hospitals should send new images


def test_hospital_that_has_delivered_keeps_its_images_until_the_update_has_ended():
    planner = collecting()
    assert planner.status.keeping_images == ("a", "b")
    planner.have_nothing_new("c")
    assert planner.status.keeping_images == ("a", "b", "c")
    planner.finish("abc")
    assert planner.status.keeping_images == ()


@pytest.mark.parametrize(("trigger", "keeping"), [({}, ()), ({"minIntervalSeconds": DAY}, ("a",))])
def test_hospitals_may_add_images_while_a_first_model_collects_unless_updates_are_paced(trigger, keeping):
    planner = Planner(trigger=trigger)
    planner.upload("a")
    assert planner.status.keeping_images == keeping


def test_hospital_that_missed_the_collection_may_send_one_vector_after_retraining():
    planner = collecting(trigger={"minIntervalSeconds": DAY}, generations={"waitSeconds": HOUR})
    planner.wait(HOUR)
    assert "c" in planner.status.keeping_images
    planner.finish("abc")
    assert planner.status.keeping_images == ("a", "b")
    planner.upload("c")
    assert "c" in planner.status.keeping_images


def test_hospitals_may_correct_their_images_after_a_failed_merge():
    planner = Planner(expectedMembers=[*"ab"], trigger={"minIntervalSeconds": DAY})
    planner.failing = {0}
    planner.upload("ab")
    assert planner.status.keeping_images == ()


def test_hospitals_keep_their_images_once_the_collected_vectors_are_being_merged():
    planner = Planner(expectedMembers=[*"ab"])
    planner.ends_jobs = False
    planner.upload("ab")
    assert planner.status.keeping_images == ("a", "b")


def test_hospital_that_missed_the_collection_and_declines_retraining_may_send_its_vector():
    planner = collecting()
    planner.wait(DAY)
    planner.report("c", retraining_refusal="training.retrain")
    assert (planner.update.step, planner.status.keeping_images) == (RETRAINING, ("a", "b"))


@pytest.mark.parametrize(("is_top_up", "asked"), [(True, "a"), (False, "")])
def test_lost_file_is_trained_again_only_if_it_is_a_top_up(is_top_up, asked):
    planner = collecting("bc", "abcd")
    planner.upload("a", top_up_of=1 if is_top_up else None)
    planner.change(without_file(planner.vector("a-3")))
    assert planner.asked == asked


@pytest.mark.parametrize(("has_first_vector", "asked"), [(False, "c"), (True, "")])
def test_lost_top_up_is_asked_for_between_updates_if_its_hospital_has_no_other_first_vector(has_first_vector, asked):
    planner = Planner.with_model("abc" if has_first_vector else "ab")
    planner.edit(suspend=True)
    planner.upload("c", top_up_of=1)
    planner.change(without_file(planner.vector("c-3" if has_first_vector else "c-1")))
    assert planner.asked == ""
    planner.edit(suspend=False)
    assert (planner.update.is_running, planner.asked) == (False, asked)


def test_retraining_merges_only_vectors_of_its_generation():
    planner = retraining(generations={"most": 2})
    planner.retrain("abc")
    planner.retrain("ab")
    planner.wait(DAY)
    assert planner.merges[-1] == "a-3 b-3"
