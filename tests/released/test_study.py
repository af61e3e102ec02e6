"""A 0.23.0 study with objections, erasures, new pseudonyms and withdrawals; README.md says who has done what."""

from datetime import datetime
from typing import Any
from unittest.mock import ANY

import pytest

from agent.state_folder import StateFolder
from agent.transport.erasure_request import read_erasures
from aggregator.resources.update import Outcome, StepName
from aggregator.resources.version import Phase, newest_served
from aggregator.store.scheduled_withdrawals import read_scheduled
from datavector.release.lineage import read_description
from tests.agent.catalogue.catalogues import read_roster
from tests.integration.processes import Aggregator, until
from tests.released.deployment import EVALUATOR, REJOINED, WITHOUT_IDS, Deployment, thresholds_of
from tests.released.recording import MEMBERS, PERSONALISING_AGENT, archive_contents, extract, training_again

STUDY = "a886d71"
IN_STUDY = pytest.mark.parametrize("recording_name", [STUDY])
BEING_ERASED = "being erased"  # the role of a patient whose erasure the addition has opened


def state_of(recorded: Deployment, hospital: str) -> StateFolder:
    return StateFolder(recorded.folder / hospital / "state")


def connect(recorded: Deployment, aggregator: Aggregator, hospital: str) -> str:
    return recorded.run_hospital(hospital, aggregator.address, "agent", "--once").succeed()


def assert_answers_as_recorded(recorded: Deployment, hospital: str, *, is_refitted: bool = False) -> None:
    before = recorded.read_json("patient-show.json")[hospital]
    now = recorded.look_up_all(hospital, before)
    for patient, answer in before.items():
        fits = answer["patient"]["personalised_models"]
        if is_refitted and fits and fits[0]["is_stored"]:  # its name depends on the version of DataVector
            fits[:] = [fits[0] | {"name": ANY, "time": ANY}, *fits[1:], fits[0] | {"is_stored": False}]
        assert now[patient] == answer


def answers_by_role(recorded: Deployment, hospital: str) -> dict[str, dict[str, Any]]:
    roles = recorded.read_json("roles.json")[hospital]
    answers = recorded.look_up_all(hospital, roles.values())
    return {role: answers[patient] for role, patient in roles.items()}


def admitted_images(answer: dict[str, Any]) -> list[bool]:
    return [image["is_admitted"] for image in answer["patient"]["images"] if image["file"]]


def complete_erasures(answer: dict[str, Any]) -> list[bool]:
    return [record["is_complete"] for record in answer["erasures"]]


def uploads_in_force(answer: dict[str, Any]) -> list[str]:
    return [upload["name"] for upload in answer["patient"]["uploads"] if upload["uses"] and not upload["confirmed"]]


def consents(aggregator: Aggregator, hospital: str) -> set[bool]:
    return {vector.has_consent for vector in aggregator.vectors() if vector.spec.hospital == hospital}


@IN_STUDY
@pytest.mark.parametrize("hospital", [*MEMBERS, EVALUATOR])
def test_agent_trains_nothing_and_keeps_every_split_and_every_patients_answer(recorded: Deployment, hospital: str):
    state = state_of(recorded, hospital)

    def work() -> tuple:
        splits = {sample.pixels: sample.split for sample in read_roster(state).samples}
        return splits, state.ledger.vectors(), state.ledger.active_results()

    before = work()
    assert "test" in before[0].values()
    assert_answers_as_recorded(recorded, hospital)
    personalises = state.serves_personalised_model  # and fits the same model again, as no archive has its signing key
    command = PERSONALISING_AGENT if personalises else ("agent", "--once")
    assert "epoch" not in recorded.run_hospital(hospital, recorded.start_aggregator().address, *command).succeed()
    assert work() == before
    assert_answers_as_recorded(recorded, hospital, is_refitted=personalises)


@IN_STUDY
def test_objectors_are_left_out_and_erasures_are_complete(recorded: Deployment):
    summaries = {
        role: (answer["patient"]["uses"], admitted_images(answer), complete_erasures(answer))
        for role, answer in answers_by_role(recorded, "north").items()
    }
    assert summaries == {
        "objects in one of two rows": ([], [False, False], []),
        "opted out": ([], [False], []),
        "objected after training": (["training"], [False], []),
        "erased after a test": (["test"], [False], [True]),
        "erased after training": (["training"], [], [True]),
    }


@IN_STUDY
def test_erased_patient_stays_out_when_the_row_returns(recorded: Deployment):
    patient = recorded.read_json("roles.json")["north"]["erased after training"]
    label = patient.rstrip("0123456789")
    file = f"{label}/{label}{int(patient.removeprefix(label)):02}a.png"
    with (recorded.folder / "data/north/manifest.csv").open("a") as manifest:
        print(f"{file},{label},renamed,renamed,XC,yes", file=manifest)
    answer = recorded.look_up("north", "renamed")
    assert (answer["is_erased"], admitted_images(answer)) == (True, [False])


@IN_STUDY
def test_new_pseudonyms_lead_to_the_same_uses_and_to_the_erased_patient(recorded: Deployment):
    pseudonyms = recorded.read_json("pseudonyms.json")
    answers = recorded.look_up_all("south", [*pseudonyms, *pseudonyms.values()])
    for former, current in pseudonyms.items():
        assert answers[current]["patient"]["uses"] == answers[former]["patient"]["uses"] != []
    erased = pseudonyms[recorded.read_json("roles.json")["south"]["erased after training"]]
    assert [patient for patient in pseudonyms.values() if admitted_images(answers[patient]) != [True]] == [erased]
    assert (answers[erased]["is_erased"], complete_erasures(answers[erased])) == (True, [True])


@IN_STUDY
def test_hospital_without_ids_is_in_the_model_and_cannot_rule_out_a_patient(recorded: Deployment):
    assert WITHOUT_IDS in newest_served(recorded.start_aggregator().versions().values()).hospitals
    answer = recorded.look_up(WITHOUT_IDS, "stranger")
    assert answer["verdict"] == "unknown"
    vectors = {upload["sha256"] for upload in answer["patient"]["uploads"] if upload["kind"] == "vector"}
    assert vectors == {sha256 for _, sha256 in state_of(recorded, WITHOUT_IDS).ledger.vectors()} != set()


@IN_STUDY
def test_withdrawn_hospital_stays_out(recorded: Deployment):
    aggregator = recorded.start_aggregator()
    assert_answers_as_recorded(recorded, "west")
    refused = recorded.run_hospital("west", aggregator.address, "agent", "--once")
    assert refused.wait() == 1
    assert "datavector rejoin" in refused.output
    assert consents(aggregator, "west") == {False}
    assert not any(aggregator.store.root.glob("blobs/west/*"))


@IN_STUDY
def test_rejoined_hospital_stays_in_and_its_earlier_models_stay_revoked(recorded: Deployment):
    aggregator = recorded.start_aggregator()
    connect(recorded, aggregator, REJOINED)
    assert consents(aggregator, REJOINED) == {False, True}
    vectors = [vector for vector in aggregator.vectors() if vector.spec.hospital == REJOINED]
    withdrawn = {vector.name for vector in vectors if not vector.has_consent}
    versions = aggregator.versions().values()
    assert {version.status.phase for version in versions if version.vector_names & withdrawn} == {Phase.REVOKED}
    assert newest_served(versions).hospitals == MEMBERS


@IN_STUDY
def test_served_version_keeps_the_thresholds_that_the_evaluator_helped_to_choose(recorded: Deployment):
    aggregator = recorded.start_aggregator()
    served = newest_served(aggregator.versions().values())
    assert set(served.status.evaluation.hospitals) - set(served.hospitals) == {EVALUATOR}
    connect(recorded, aggregator, EVALUATOR)
    recorded.run_hospital("north", aggregator.address, "release", "fetch", "--output=again", "--unsigned").succeed()
    fetched, original = recorded.folder / "again", archive_contents(STUDY) / "release"
    assert read_description(fetched)["version"] == read_description(original)["version"] == served.name
    assert thresholds_of(fetched) == thresholds_of(original) != recorded.read_json("members-thresholds.json")


@IN_STUDY
@pytest.mark.parametrize("source", ["store", "backup"])
def test_open_erasures_keep_their_state_and_deadline(recorded: Deployment, source: str):
    extract(f"additions/{STUDY}", recorded.folder)
    store = recorded.folder / "site/store"
    if source == "backup":
        store.rename(recorded.folder / "lost")
        recorded.start("restore", "--from", "backup", "--store", store, log="restore").succeed()
    aggregator = recorded.start_aggregator()
    scheduled = {erasure.name: erasure for erasure in read_scheduled(store)}
    for hospital, has_sent_replacement in (("north", True), (REJOINED, False)):
        assert_answers_as_recorded(recorded, hospital)
        (record,) = answers_by_role(recorded, hospital)[BEING_ERASED]["erasures"]
        assert (record["is_complete"], bool(record["replaced"])) == (False, has_sent_replacement)
        erasure = scheduled[record["name"]]
        assert (erasure.deadline, erasure.withdrawn_at) == (datetime.fromisoformat(record["deadline"]), None)
    served = read_description(recorded.folder / "release")["version"]
    assert aggregator.versions()[served].status.phase is Phase.READY


@pytest.mark.parametrize("recording_name", training_again([STUDY]))
def test_study_goes_on_to_a_model_that_completes_the_open_erasures(recorded: Deployment):
    """East, which was stopped during its first training, joins meanwhile."""
    extract(f"additions/{STUDY}", recorded.folder)
    members = ("east", *MEMBERS)
    erasing = ("north", REJOINED)
    aggregator = recorded.start_aggregator(expectedMembers=members)
    old = newest_served(aggregator.versions().values())
    agents = [recorded.run_hospital(name, aggregator.address, "agent") for name in members]

    def is_finished() -> bool:
        assert [agent.output for agent in agents if agent.ended] == []
        served = newest_served(aggregator.versions().values())
        requests = (request for name in erasing for request in read_erasures(state_of(recorded, name).ledger))
        is_ended = aggregator.status().update.step is StepName.ENDED
        return is_ended and served.hospitals == members and all(request.confirmed for request in requests)

    until(is_finished, "a model of all members, and the withdrawals", process=aggregator.process, interval=0.25)
    assert [agent.terminate() for agent in agents] == [0] * len(members)
    assert aggregator.status().update.outcome is Outcome.SERVED
    until(lambda: aggregator.versions()[old.name].status.phase is Phase.REVOKED, "the revocation")
    for hospital in erasing:
        answer = answers_by_role(recorded, hospital)[BEING_ERASED]
        assert (complete_erasures(answer), uploads_in_force(answer)) == ([True], [])
    assert uploads_in_force(answers_by_role(recorded, "north")["objected after training"]) == []
