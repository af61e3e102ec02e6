"""A consortium that is upgraded in the middle of an update, with erasures, a guest and a pinned hospital."""

import json

import pytest

from agent.state_folder import StateFolder
from agent.transport.erasure_request import read_erasures
from aggregator.resources.version import newest_served
from aggregator.store.updates import UpdateRecords
from tests.integration.processes import until
from tests.released.deployment import Deployment, json_lines

pytestmark = pytest.mark.parametrize("recording_name", ["7a039ed-erasures"])


def pin(recorded: Deployment) -> str:
    return f"--set=base={json.loads((recorded.folder / 'base/base.json').read_text())['digest']}"


def without_advice(records: list[dict]) -> list[dict]:
    return [{key: record[key] for key in record.keys() - {"missing", "left_to_people"}} for record in records]


def test_erasures_keep_their_state_and_deadline(recorded: Deployment):
    before = json.loads((recorded.folder / "erasures.json").read_text())
    complete = [record["is_complete"] for patients in before.values() for (record,) in patients.values()]
    assert complete == [True, False, False]

    def assert_unchanged(hospital: str) -> None:
        for patient, records in before[hospital].items():
            assert without_advice(recorded.look_up(hospital, patient)["erasures"]) == without_advice(records)

    assert_unchanged("north")
    assert_unchanged("south")
    address = recorded.start_aggregator(suspend=True).address
    recorded.run_hospital("north", address, "agent", "--once", pin(recorded)).succeed()  # migrates the state folder
    assert_unchanged("north")


def test_update_goes_on_to_a_model_without_the_erased_patients(recorded: Deployment):
    ledgers = [StateFolder(recorded.folder / name / "state").ledger for name in ("north", "south")]
    listed = {
        f"sha256:{sha256}" for ledger in ledgers for request in read_erasures(ledger) for _, sha256 in request.vectors
    }
    number = json.loads((recorded.folder / "site/store/updates/trial.json").read_text())["number"]
    aggregator = recorded.start_aggregator()
    vectors = {vector.name for vector in aggregator.vectors() if vector.spec.artifact.digest in listed}
    assert vectors & newest_served(aggregator.versions().values()).vector_names
    flags = (pin(recorded), "--set=training.max_retrains_per_day=9")  # the recorded ones count on their day
    agents = [recorded.run_hospital(name, aggregator.address, "agent", *flags) for name in ("north", "south")]

    def is_replaced() -> bool:
        assert [agent.output for agent in agents if agent.ended] == []
        served = newest_served(aggregator.versions().values())
        return served.has_final_head and vectors.isdisjoint(served.vector_names)

    until(is_replaced, "a model without the listed vectors", process=aggregator.process)
    assert UpdateRecords(aggregator.store, "trial").update().number == number


def test_guest_keeps_its_privacy_budget_and_can_withdraw(recorded: Deployment):
    aggregator = recorded.start_aggregator(suspend=True)
    served = newest_served(aggregator.versions().values())
    assert served.spec.guests

    def run(*command: str) -> str:
        return recorded.run_hospital("guest", aggregator.address, *command).succeed()

    assert "3 of 4 DP queries left" in run("agent", "--once")
    assert [entry["what"] for entry in json_lines(run("agent", "ledger", "--json"))].count("guarantee") == 1
    assert served.name in run("withdraw", "--yes")
    until(lambda: aggregator.versions()[served.name].status.phase.value == "Revoked", "the revocation")
