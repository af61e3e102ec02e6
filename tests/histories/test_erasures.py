"""`patient erase` with real agents: the uploads are replaced first, and then withdrawn."""

import pytest

from aggregator.control.planning.erasures import HANDOVER
from aggregator.resources.version import Phase
from aggregator.store.scheduled_withdrawals import read_scheduled
from tests.aggregator.registries.backends import KUBERNETES
from tests.histories.consortium import DAY, HOUR, MINUTE, WEEK, Consortium
from tests.histories.erasure_timing import measure
from tests.histories.promises import revealed_groups, served_patients

MONTHLY = {"trigger": {"minIntervalSeconds": 30 * 86400}}


def with_model(consortium: Consortium, hospitals: str = "abc", **options) -> Consortium:
    for number, name in enumerate(hospitals):
        consortium.start(name, after=number * HOUR, **options)
    consortium.finish_updates()
    for agent in consortium.agents.values():
        agent.work.trainings = 0
    return consortium


def is_served(consortium: Consortium, hospital: str, patient: str) -> bool:
    return any(patient in patients for patients in served_patients(consortium).get(hospital, ()))


def had_a_gap(consortium: Consortium) -> bool:
    return any(served is None for _, served in consortium.timeline)


@pytest.mark.parametrize(("every", "days"), [(None, 1), (DAY, 5), (WEEK, 28)], ids=["always on", "nightly", "weekly"])
def test_erasure_skips_the_minimum_interval_and_costs_no_day_without_a_model(new_consortium, every, days):
    wait = {"waitSeconds": ((every or DAY) + DAY).total_seconds()}
    consortium = with_model(new_consortium(expectedMembers=[*"abc"], generations=wait, **MONTHLY), every=every)
    before = consortium.served.name
    patient = consortium.erase("a", within=60 * DAY)
    assert is_served(consortium, "a", patient)
    consortium.finish_updates(within=days * DAY)
    assert not is_served(consortium, "a", patient)
    assert consortium.versions[before].status.phase is Phase.REVOKED
    assert not had_a_gap(consortium)
    assert max(consortium.trainings.values()) == 2


@pytest.mark.parametrize("within", [0 * DAY, 28 * DAY], ids=["now", "28 days"])
@pytest.mark.parametrize(
    "spec",
    [{}, {"generations": {"most": 0}}, {"historyLimit": 1}, {"trigger": {"together": 1}, "generations": {"most": 0}}],
    ids=["defaults", "no retraining", "short history", "no cohorts"],
)
def test_tested_patient_costs_the_version_but_no_vector(new_consortium, spec, within):
    consortium = with_model(new_consortium(expectedMembers=[*"abc"], **spec))
    before = consortium.served
    consortium.erase("a", within, "test")
    consortium.run(MINUTE)
    assert (consortium.served == before) == bool(within)
    consortium.finish_updates(within=5 * DAY)
    assert consortium.versions[before.name].status.phase is Phase.REVOKED
    assert consortium.served.spec.generation == before.spec.generation
    assert any(vector.spec.top_up_of for vector in consortium.vectors.values())
    assert consortium.served.status.evaluation.hospitals.keys() == {*"abc"}
    assert all(vector.has_consent for vector in consortium.vectors.values())
    assert not (within and had_a_gap(consortium))
    assert spec.get("trigger") or not revealed_groups(consortium)


def test_results_on_a_model_without_the_hospital_go_at_once_and_revoke_nothing(new_consortium):
    consortium = with_model(new_consortium(generations={"most": 0}), "ab")
    without_c = consortium.served.name
    consortium.start("c", training={"enabled": False})
    consortium.run(HOUR)
    consortium.start("c")
    consortium.run(HOUR)
    consortium.finish_updates()
    with_c = consortium.served.name
    assert all("c" in consortium.store.evaluators(name) for name in (without_c, with_c))
    consortium.erase("c", split="test")
    consortium.run(MINUTE)
    assert ["c" in consortium.store.evaluators(name) for name in (without_c, with_c)] == [False, True]
    consortium.finish_updates()
    assert [consortium.versions[name].status.phase for name in (without_c, with_c)] == [Phase.READY, Phase.REVOKED]


def test_restore_of_an_older_backup_does_not_bring_back_a_tested_patients_version(new_consortium):
    consortium = with_model(new_consortium(expectedMembers=[*"abc"]))
    before = consortium.served.name
    consortium.back_up()
    consortium.erase("a", split="test")
    consortium.finish_updates()
    changes = len(consortium.timeline)
    consortium.restore()
    consortium.run(HOUR)
    consortium.finish_updates()
    assert before not in {served.name for _, served in consortium.timeline[changes:] if served}
    assert consortium.served.status.evaluation.hospitals.keys() == {*"abc"}


@pytest.mark.parametrize("split", ["train", "test"])
def test_deadline_revokes_the_model_if_no_cohort_replaces_it(new_consortium, split):
    consortium = with_model(new_consortium(expectedMembers=[*"abc"], generations={"most": 0}))
    consortium.erase("a", 5 * DAY, split)
    consortium.stop(*"abc")
    consortium.run(5 * DAY - HOUR)
    assert not had_a_gap(consortium)
    consortium.run(2 * HOUR)
    assert consortium.served is None
    assert all(erasure.withdrawn_at for erasure in read_scheduled(consortium.store.root))


def test_agent_that_is_switched_off_loses_its_uploads_once_a_model_without_them_is_served(new_consortium):
    consortium = with_model(new_consortium(expectedMembers=[*"abc"]))
    consortium.erase("a")
    consortium.stop("a")
    consortium.finish_updates(within=5 * DAY)
    (erasure,) = read_scheduled(consortium.store.root)
    served_at, served = consortium.timeline[-1]
    assert (served.hospitals, had_a_gap(consortium)) == (("b", "c"), False)
    assert served_at + HANDOVER <= erasure.withdrawn_at < erasure.deadline


def test_erasure_waits_at_a_gate_until_its_deadline(new_consortium):
    consortium = with_model(new_consortium(expectedMembers=[*"abc"]))
    consortium.edit_policy(gate={})
    patient = consortium.erase("a", within=5 * DAY)
    consortium.run(4 * DAY)
    assert is_served(consortium, "a", patient)
    assert consortium.policy.status.erasure_deadline == read_scheduled(consortium.store.root)[0].deadline
    consortium.edit_policy(gate={"approved": consortium.policy.status.update.version, "approvedBy": "the board"})
    consortium.run(HOUR)
    assert (is_served(consortium, "a", patient), had_a_gap(consortium)) == (False, False)
    assert read_scheduled(consortium.store.root)[0].withdrawn_at


def test_no_upload_of_a_year_uses_a_patient_whom_every_export_lists(new_consortium):
    consortium = with_model(new_consortium(expectedMembers=[*"ab"], **MONTHLY), "ab")
    earlier = {*consortium.sent["a"]}
    names = [consortium.erase("a")]
    for month in range(12):
        if month % 3 == 2:
            names.append(f"Q{month}")
            consortium.images["a"].rename(*names[-2:])
        consortium.add_images(*"ab")
        consortium.run(31 * DAY)
    later = consortium.sent["a"] - earlier
    assert len(later) >= 24
    assert not any(training.patients.intersection(names) for training in later)
    assert not had_a_gap(consortium)


@pytest.mark.parametrize("schedule", ["nightly", "weekly"])
@pytest.mark.parametrize("size", [3, *(pytest.param(size, marks=pytest.mark.slow) for size in (8, 20))])
def test_one_request_costs_no_day_without_a_finished_model(size, schedule):
    assert measure(size, schedule, "one request").days_without_model == 0


@pytest.mark.parametrize("schedule", ["nightly", "weekly"])
@pytest.mark.parametrize("case", ["one absent", "tested, one absent"])
@pytest.mark.parametrize("size", [pytest.param(3, marks=pytest.mark.core), 5])
def test_absent_hospital_costs_no_day_without_a_model_that_decides(size, case, schedule):
    cost = measure(size, schedule, case)
    assert cost.days_without_model == 0
    assert cost.withdrawn_day <= 28


def test_absent_hospital_loses_the_vector_that_it_retrained_from_the_patients_model(new_consortium):
    consortium = with_model(new_consortium(expectedMembers=[*"abcd"]), "abcd")
    consortium.stop("d")
    patient = consortium.erase("a")
    consortium.finish_updates(within=10 * DAY)
    assert not is_served(consortium, "a", patient)
    assert [
        bool(training.start) for training in consortium.trainings_in(consortium.served) if training.hospital == "d"
    ] == [False]
    assert not had_a_gap(consortium)


@pytest.mark.usefixtures("no_refused_writes")
@pytest.mark.parametrize("backend", ["sqlite", KUBERNETES], indirect=True)
@pytest.mark.parametrize("loses_resources", [False, True])
def test_two_erasures_end_through_a_kill_and_a_restore(new_consortium, backend, loses_resources):
    consortium = with_model(new_consortium(backend, expectedMembers=[*"abc"], **MONTHLY))
    patients = {name: consortium.erase(name) for name in "ab"}
    consortium.aggregator.actions_until_kill = 1
    consortium.run(0.75 * HOUR)
    consortium.back_up()
    consortium.run(HOUR)
    consortium.restore(loses_resources=loses_resources)
    consortium.finish_updates(within=10 * DAY)
    assert served_patients(consortium).keys() == {*"abc"}
    assert not any(is_served(consortium, name, patient) for name, patient in patients.items())
    assert not revealed_groups(consortium)
