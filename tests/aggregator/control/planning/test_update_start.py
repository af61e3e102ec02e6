"""Why updates begin, with quarantines, gates, failed jobs and remedies. HISTORIES=1000 runs more random histories."""

from __future__ import annotations

import random
from datetime import timedelta
from itertools import pairwise

import pytest

from aggregator.control.planning.update_steps import MAX_STALL, current_step
from aggregator.control.status.update_progress import update_status
from aggregator.resources.update import Outcome, StepName, UpdateReason
from aggregator.resources.version import Phase, newest_ready
from aggregator.store.updates import Update
from tests.aggregator.control.consortium import Consortium, agent_settings
from tests.aggregator.control.planning.founding import founded
from tests.aggregator.control.planning.promises import SEEDS, assert_promises
from tests.aggregator.control.year import DAY, MONTHLY

HOUR = timedelta(hours=1)
MIN_INTERVAL = timedelta(seconds=MONTHLY["trigger"]["minIntervalSeconds"])


def add_images_daily(consortium: Consortium, days: int) -> None:
    for _ in range(days):
        for name in consortium.members:
            consortium.agents[name].edition += 1
        consortium.run(DAY)


def reasons(consortium: Consortium) -> list[UpdateReason]:
    return [update.reason for update in consortium.aggregator.updates.values()]


def remedy(consortium: Consortium) -> None:
    """Remove the faults, accept the quarantined vectors and delete the failed versions."""
    aggregator = consortium.aggregator
    aggregator.is_outlier = aggregator.fails = lambda _: False
    quarantined = aggregator.state.admission.vectors.quarantined
    failed = [version for version in aggregator.state.versions if version.status.phase is Phase.FAILED]
    for vector in quarantined:
        aggregator.registry.edit(vector, accepted=True)
    for version in failed:
        aggregator.delete(version)


class BadDays(Consortium):
    """A consortium with a minimum interval, which checks its promises at every step of the clock.

    Attributes:
        excuses: For each event that may begin an update within the minimum interval, its time and that update's reason.
    """

    def __init__(self, seed: int) -> None:
        self.rng = rng = random.Random(seed)
        minutes = {f"h{number}": rng.choice((5, 40, 200)) for number in range(rng.randint(2, 4))}
        gate = rng.choice((None, None, {}, {"demands": [{"label": "none of its classes", "measure": "auroc"}]}))
        super().__init__(minutes, gate=gate, historyLimit=rng.choice((1, 5)), **MONTHLY)
        self.aggregator.files.has_large_test_sets = rng.random() < 0.8
        self.excuses = []
        self.candidate = None
        self.send_new_data(*minutes)
        for agent in self.agents.values():
            agent.knows_updates = rng.random() < 0.8

    def happen(self, event: str) -> None:
        aggregator = self.aggregator
        hospital = self.rng.choice(sorted(self.members))
        generation = self.rng.randint(0, 1)
        if event == "outlier":
            known = set(aggregator.vectors)
            aggregator.is_outlier = lambda vector: (
                (vector.spec.hospital, vector.spec.generation) == (hospital, generation) and vector.name not in known
            )
        elif event == "failure":
            aggregator.fails = lambda version: version.spec.generation == generation
        elif event == "approval" and self.candidate:
            self.edit_policy(gate=self.policy.spec.gate.model_copy(update={"approved": self.candidate.name}))
        elif event == "withdrawal" and len(self.members) > 2:
            self.excuses.append((aggregator.now, UpdateReason.WITHDRAWAL))
            self.withdraw(hospital)
        elif event == "harmless edit":
            self.excuses.append((aggregator.now, UpdateReason.ADMIN_ACTION))
            generations = self.policy.spec.generations
            minimum = None if generations.min_hospitals else 2  # which is what None stands for
            self.edit_policy(generations=generations.model_copy(update={"min_hospitals": minimum}))
        elif event == "absence":
            self.offline.add(hospital)
        elif event in ("remedy", "method"):
            self.repair(changes_method=event == "method")
        self.send_new_data(*(name for name in sorted(self.members - self.offline) if self.rng.random() < 0.6))

    def repair(self, *, changes_method: bool) -> None:
        aggregator = self.aggregator
        state = aggregator.state
        has_failed = state.hospitals and state.existing_version and state.existing_version.status.phase is Phase.FAILED
        is_remedy = changes_method or has_failed or state.admission.vectors.quarantined
        self.excuses.append((aggregator.now, UpdateReason.ADMIN_ACTION))
        self.offline.clear()
        remedy(self)
        if changes_method:
            self.edit_policy(method={"name": "sum" if self.policy.spec.method.name == "mean" else "mean"})
        self.run(3 * DAY)
        if is_remedy:
            newest = newest_ready(aggregator.state.versions)
            kind = (newest.has_final_head, newest.spec.generation, newest.latest_contributors, newest.spec.method.name)
            assert kind == (True, 1, self.members, aggregator.state.method["name"]), (
                "a remedy waits for the minimum interval"
            )

    def _step(self):
        next_at = super()._step()
        state = self.aggregator.state
        step = current_step(state, self.aggregator.now)
        assert not (step and step.name is StepName.THRESHOLDS and state.existing_version.is_served)
        assert not (step and set(step.hospitals) - self.members), "a step waits for a hospital that has withdrawn"
        finals = [version for version in state.ready if version.has_final_head and version.spec.generation]
        newest = newest_ready(finals)
        if self.candidate and self.aggregator.versions[self.candidate.name].status.phase is not Phase.REVOKED:
            assert newest, "the model under review is erased"
            assert newest.status.ready_at >= self.candidate.status.ready_at, "the model under review is erased"
        self.candidate = newest if self.policy.spec.gate and newest in state.held_at_gate else None
        return next_at

    def assert_min_interval(self) -> None:
        """An early update's reason must be true, by this history's own account."""
        last_regular = self.aggregator.updates[1]
        for earlier, later in pairwise(self.aggregator.updates.values()):
            is_early = later.started_at - last_regular.started_at < MIN_INTERVAL
            if not later.is_repair:
                last_regular = later
            if not is_early:
                continue
            assert later.reason in {*UpdateReason} - {UpdateReason.NEW_DATA, UpdateReason.LATE_WORK}
            if later.reason is UpdateReason.FIRST_MODEL:
                assert not later.replaces_final_model
            elif later.reason is UpdateReason.JOINING_HOSPITAL:
                firsts = (vector for vector in self.aggregator.vectors.values() if vector.spec.sequence == 1)
                assert any(earlier.merged_at <= vector.arrived_at <= later.started_at for vector in firsts)
            else:
                assert (later.started_at, later.reason) in self.excuses


@pytest.mark.parametrize("seed", [*SEEDS, pytest.param(328, id="a hospital trains through two updates")])
def test_history_with_faults_and_remedies_keeps_every_promise(seed):
    history = BadDays(seed)
    rng = history.rng
    events = ("outlier", "failure", "remedy", "remedy", "approval", "method", "withdrawal", "absence")
    for event in (rng.choice(events[:3]), *rng.choices(events, k=rng.randint(2, 4))):
        history.happen(event)
        history.run(rng.choice((HOUR, 5 * HOUR, 2 * DAY, 12 * DAY, 31 * DAY)))
        if seed % 3 == 0:
            history.happen("harmless edit")
    history.repair(changes_method=False)
    history.assert_min_interval()
    history.candidate = None
    history.edit_policy(gate=None)
    history.run()
    assert_promises(history)


@pytest.mark.parametrize("generation", [0, 1])
@pytest.mark.parametrize("agent", [{}, {"period": DAY}, {"period": DAY, "knows_updates": False}], ids=str)
def test_quarantine_does_not_cancel_the_min_interval(generation, agent):
    consortium = founded("", retentionDays=1, **MONTHLY)
    consortium.aggregator.is_outlier = lambda vector: vector.slot[::2] == ("d", generation)
    consortium.send_new_data(*"abcd")
    consortium.run(2 * DAY)
    vars(consortium.agents["d"]).update(agent, starts_at=consortium.aggregator.now)
    add_images_daily(consortium, 14)
    assert reasons(consortium) == [UpdateReason.FIRST_MODEL]
    assert consortium.trainings["a"] == 2


def test_first_model_at_the_gate_starts_the_min_interval():
    consortium = founded(gate={}, **MONTHLY)
    candidate = consortium.aggregator.state.version_to_evaluate
    add_images_daily(consortium, 14)
    assert consortium.aggregator.state.version_to_evaluate == candidate
    assert consortium.aggregator.state.update.outcome is Outcome.HELD_BACK
    assert consortium.trainings["a"] == 2


def test_model_under_review_outlasts_the_next_updates_interim_versions():
    consortium = founded(gate={}, historyLimit=1)
    aggregator = consortium.aggregator
    candidate = aggregator.state.version_to_evaluate
    aggregator.fails = lambda version: version.spec.feature_statistics
    consortium.send_new_data(*"abc")
    consortium.run(DAY)
    assert aggregator.state.update.outcome is Outcome.FAILED
    assert candidate in aggregator.state.ready


def test_consortium_that_never_gets_a_final_head_keeps_the_min_interval():
    consortium = founded("", **MONTHLY)
    for agent in consortium.agents.values():
        agent.settings = agent_settings(evaluation={"enabled": False})
    consortium.send_new_data(*"abc")
    add_images_daily(consortium, 5)
    assert not consortium.served.has_final_head
    assert reasons(consortium) == [UpdateReason.FIRST_MODEL]


def after_failed_update(generation: int, **spec: object) -> Consortium:
    consortium = founded(**MONTHLY, **spec)
    consortium.aggregator.fails = lambda version: version.spec.generation == generation
    consortium.send_new_data(*"abc")
    consortium.run(29 * DAY)
    assert consortium.aggregator.state.update.outcome is Outcome.FAILED
    return consortium


@pytest.mark.parametrize("generation", [0, 1])
def test_deleting_a_failed_version_gives_the_model_within_hours(generation):
    consortium = after_failed_update(generation)
    remedy(consortium)
    consortium.run(3 * HOUR)
    assert consortium.editions_in(consortium.served, 1) == dict.fromkeys("abc", 2)
    assert reasons(consortium)[1:] == [UpdateReason.NEW_DATA, UpdateReason.ADMIN_ACTION]
    assert consortium.trainings["a"] == 4


def test_expiry_of_a_failed_version_is_no_administrators_action():
    consortium = after_failed_update(1, retentionDays=0.5)
    consortium.aggregator.delete(consortium.aggregator.state.existing_version)
    consortium.run(DAY)
    assert reasons(consortium)[1:] == [UpdateReason.NEW_DATA]


def test_accepted_retrained_vector_is_served_within_hours():
    consortium = founded("", **MONTHLY)
    consortium.aggregator.is_outlier = lambda vector: vector.name == "d-2"
    consortium.send_new_data(*"abcd")
    consortium.run(2 * DAY)
    remedy(consortium)
    consortium.run(3 * HOUR)
    assert "d-2" in consortium.served.vector_names


def test_further_generation_waits_for_no_min_interval_and_asks_for_no_new_images():
    consortium = founded(**MONTHLY)
    consortium.edit_policy(generations={"most": 2})
    add_images_daily(consortium, 2)
    assert consortium.served.spec.generation == 2
    assert consortium.trainings["a"] == 3


def test_lost_vector_of_the_served_model_is_replaced_without_the_min_interval():
    consortium = founded(**MONTHLY)
    consortium.aggregator.files.blobs.remove("c-2")
    consortium.run(DAY)
    assert reasons(consortium)[1:] == [UpdateReason.INPUT_LOST]
    assert "c-3" in consortium.served.added_vectors


def test_served_model_without_thresholds_holds_up_no_update():
    consortium = Consortium(dict.fromkeys("abc", 30))
    consortium.aggregator.files.has_large_test_sets = False
    consortium.send_new_data(*"abc")
    consortium.run(HOUR / 2)
    consortium.offline.add("c")
    consortium.run(5 * DAY)
    consortium.send_new_data("a", "b")
    consortium.run(2 * DAY)
    assert consortium.editions_in(consortium.served)["a"] == 2


def test_each_update_names_its_reason():
    consortium = founded()
    for event in (lambda: consortium.send_new_data("d"), lambda: consortium.withdraw("a"), consortium.move):
        event()
        consortium.run()
    assert reasons(consortium) == ["FirstModel", "JoiningHospital", "Withdrawal", "NewBaseModel"]


def test_record_without_a_reason_begins_no_update():
    consortium = founded(**MONTHLY)
    updates = consortium.aggregator.files.updates
    updates["trial"] = Update(**updates["trial"].model_dump(exclude={"reason", "choices", "members", "outcome"}))
    add_images_daily(consortium, 2)
    assert reasons(consortium) == [None]


def test_status_names_what_is_awaited_and_then_the_timeout():
    consortium = Consortium(dict.fromkeys("ab", 30))
    aggregator = consortium.aggregator
    consortium.send_new_data(*"ab")
    consortium.run(0.75 * HOUR)
    consortium.offline.add("b")
    consortium.run(2 * DAY)
    status = update_status(aggregator.state, aggregator.now)
    assert (status.reason, status.step, status.awaited_hospitals) == ("FirstModel", "Retraining", ("b",))
    assert "for b to retrain from the merged model, until 2030-02-05 00:31:01Z;" in status.message
    consortium.run(MAX_STALL)
    status = update_status(aggregator.state, aggregator.now)
    assert (status.step, status.outcome, status.waits_until) == ("Ended", "TimedOut", None)


def test_corrected_vector_after_a_failed_merge_does_not_wait_for_the_min_interval():
    consortium = Consortium(dict.fromkeys("abc", 10), **MONTHLY)
    aggregator = consortium.aggregator
    aggregator.fails = lambda version: ("a", 2) in map(consortium.data.get, version.added_vectors)
    for hospitals, time in (("abc", MIN_INTERVAL + DAY), ("abc", DAY), ("a", DAY)):
        consortium.send_new_data(*hospitals)
        consortium.run(time)
    aggregator.delete(aggregator.versions[aggregator.state.update.failed_version])
    consortium.run(DAY)
    assert consortium.editions_in(consortium.served) == {"a": 3, "b": 2, "c": 2}


@pytest.mark.parametrize("seed", SEEDS)
def test_neither_a_hospital_that_leaves_nor_a_harmless_edit_delays_new_images(seed):
    rng = random.Random(seed)
    consortium = founded("abcd", expectedMembers=[*"abcd"], **MONTHLY)
    aggregator = consortium.aggregator
    deadline = aggregator.state.update.started_at + MIN_INTERVAL + 2 * DAY
    for agent in consortium.agents.values():
        agent.edition += 1
    for event in rng.sample(("edit", "edit", "lost file", rng.choice(("leaves", "withdraws"))), 3):
        consortium.run(rng.choice((HOUR, 2 * DAY, 9 * DAY)))
        if event == "edit":
            minimum = 5 - consortium.policy.spec.trigger.min_hospitals
            consortium.edit_policy(trigger={**MONTHLY["trigger"], "minHospitals": minimum})
        elif event == "lost file":
            aggregator.files.blobs.discard("c-2")
        elif event == "leaves":
            consortium.offline.add("d")
            consortium.edit_policy(expectedMembers=[*"abc"])
        else:
            consortium.withdraw("d")
    consortium.run(deadline - aggregator.now)
    assert consortium.served.has_final_head
    assert [consortium.editions_in(consortium.served)[name] for name in "abc"] == [2, 2, 2]


def test_update_has_the_outcome_served_after_a_late_approval():
    consortium = founded(gate={}, **MONTHLY)
    aggregator = consortium.aggregator
    assert update_status(aggregator.state, aggregator.now).outcome is Outcome.HELD_BACK
    consortium.edit_policy(gate={"approved": aggregator.state.version_to_evaluate.name})
    consortium.run(HOUR)
    assert update_status(aggregator.state, aggregator.now).outcome is Outcome.SERVED
