"""A 0.22.0 consortium is upgraded in the middle of an update, with erasures, a guest and a pinned hospital."""

import json
import threading
import urllib.request
from collections.abc import Iterator
from contextlib import contextmanager
from itertools import groupby

import pytest

from agent.catalogue_file import read_catalogue
from agent.state_folder import StateFolder
from agent.transport.erasure_request import read_erasures
from aggregator.resources.update import Outcome, StepName
from aggregator.resources.version import Phase, newest_served
from aggregator.store.scheduled_withdrawals import read_scheduled
from tests.integration.processes import Aggregator, until
from tests.integration.two_years import DIRECT
from tests.released.deployment import EVALUATOR, Command, Deployment, json_lines

pytestmark = pytest.mark.parametrize("recording_name", ["7a039ed-erasures"])

RUNNING_UPDATE = 3
NO_DAILY_LIMIT = "--set=training.max_retrains_per_day=9"  # the recorded retrainings count on their day


def pin(recorded: Deployment) -> str:
    return f"--set=base={json.loads((recorded.base / 'base.json').read_text())['digest']}"


def without_advice(records: list[dict]) -> list[dict]:
    return [
        {key: record[key] for key in record.keys() - {"missing", "left_to_people", "received"}} for record in records
    ]


@contextmanager
def client(recorded: Deployment) -> Iterator[list[str]]:
    """Request predictions all the time. Yield the growing list of the versions that answer, and of the errors."""
    server = recorded.start("serve", "site/store", "--unsigned", "--listen=127.0.0.1:0", log="serve")
    url = f"http://{server.wait_for('listening on http://').split()[0]}/api/v1/predict"
    server.wait_for(" is served")
    image = (recorded.folder / "data/centre/nevus/nevus00a.png").read_bytes()
    answers: list[str] = []
    stopping = threading.Event()

    def request_until_stopped() -> None:
        while not stopping.wait(0.2):
            try:
                with DIRECT.open(urllib.request.Request(url, image)) as response:
                    answers.append(json.load(response)["model"]["version"])
            except OSError as error:
                answers.append(str(error))

    thread = threading.Thread(target=request_until_stopped)
    thread.start()
    try:
        yield answers
    finally:
        stopping.set()
        thread.join()


def vectors_to_erase(recorded: Deployment, aggregator: Aggregator) -> set[str]:
    ledgers = [StateFolder(recorded.folder / name / "state").ledger for name in ("north", "south")]
    digests = {
        f"sha256:{sha256}" for ledger in ledgers for request in read_erasures(ledger) for _, sha256 in request.vectors
    }
    return {vector.name for vector in aggregator.vectors() if vector.spec.artifact.digest in digests}


def test_erasures_keep_their_state_and_deadline(recorded: Deployment):
    before = json.loads((recorded.folder / "erasures.json").read_text())
    complete = [record["is_complete"] for patients in before.values() for (record,) in patients.values()]
    assert complete == [True, False, False]

    def assert_unchanged(hospital: str) -> None:
        for patient, records in before[hospital].items():
            assert without_advice(recorded.look_up(hospital, patient)["erasures"]) == without_advice(records)

    assert_unchanged("north")
    assert_unchanged("south")
    address = recorded.start_aggregator().address
    recorded.run_hospital("north", address, "agent", "--once", pin(recorded)).succeed()  # migrates the state folder
    assert_unchanged("north")
    scheduled = {erasure.name: erasure for erasure in read_scheduled(recorded.folder / "site/store")}
    for (record,) in before["north"].values():
        assert f"{scheduled[record['name']].deadline:%Y-%m-%dT%H:%M:%SZ}" == record["deadline"]
        assert bool(scheduled[record["name"]].withdrawn_at) == record["is_complete"]


def test_erased_patients_are_excluded_whatever_the_next_export_says(recorded: Deployment):
    for hospital, patients in json.loads((recorded.folder / "erasures.json").read_text()).items():
        assert all(recorded.look_up(hospital, patient)["is_erased"] for patient in patients)
        catalogue = read_catalogue(StateFolder(recorded.folder / hospital / "state"))
        with_images = {image.patient for image in catalogue.images}
        assert sum(bool(exclusion.patients & with_images) for exclusion in catalogue.exclusions) == len(patients)


@pytest.mark.slow
def test_consortium_moves_to_its_successor_while_every_request_succeeds(recorded: Deployment):
    """The numbers are those of the steps in docs/upgrading.md."""
    aggregator = recorded.start_aggregator()
    old = newest_served(aggregator.versions().values())
    old_pin = pin(recorded)
    erased_vectors = vectors_to_erase(recorded, aggregator)
    earlier_versions = aggregator.versions().keys()
    earlier_vectors = {vector.name for vector in aggregator.vectors()}
    assert erased_vectors & old.vector_names

    def connect(name: str, *flags: str) -> Command:
        return recorded.run_hospital(name, aggregator.address, "agent", "--once", NO_DAILY_LIMIT, *flags)

    def connect_all() -> None:
        connect("north", pin(recorded)).succeed()
        for name in ("south", "guest", EVALUATOR):
            connect(name).succeed()

    with client(recorded) as answers:
        # 1. The upgrade ends the running update. South owes a replacement, but nothing is trained for the old model.
        update = aggregator.wait_for_step(StepName.ENDED)
        assert (update.number, update.outcome) == (RUNNING_UPDATE, Outcome.ABANDONED)
        assert "base upgrade" in aggregator.status().waiting_for
        connect_all()
        assert {vector.name for vector in aggregator.vectors()} == earlier_vectors

        # 2 and 3. The policy names the successor.
        assert aggregator.process.terminate() == 0
        recorded.upgrade_base()
        aggregator = recorded.start_aggregator()

        # Still 3. North trains only once it has pinned the successor.
        refused = connect("north", old_pin)
        assert refused.wait() == 1
        assert pin(recorded).partition("base=")[2] in refused.output

        # 4. Three connections give the new model.
        for step in (StepName.RETRAINING, StepName.EVALUATING, StepName.ENDED):
            connect_all()
            update = aggregator.wait_for_step(step)
        assert (update.number, update.outcome) == (RUNNING_UPDATE + 1, Outcome.SERVED)
        assert len(aggregator.versions().keys() - earlier_versions) == 2
        assert aggregator.versions()[update.version].hospitals == ("north", "south")

        # Once the hospitals have moved on too, the erasures revoke the old model.
        until(lambda: answers[-1] == update.version, "the server to switch")
        connect_all()
        connect_all()
        until(lambda: aggregator.versions()[old.name].status.phase is Phase.REVOKED, "the revocation")
        until(lambda: all(erasure.withdrawn_at for erasure in read_scheduled(recorded.folder / "site/store")), "both")
        connect_all()
        answered = len(answers)
        until(lambda: len(answers) > answered + 10, "further requests")

    assert [version for version, _ in groupby(answers)] == [old.name, update.version]
    assert not [vector.name for vector in aggregator.vectors() if vector.name in erased_vectors and vector.has_consent]
    for hospital, patients in json.loads((recorded.folder / "erasures.json").read_text()).items():
        for patient in patients:
            assert [record["is_complete"] for record in recorded.look_up(hospital, patient)["erasures"]] == [True]


def test_former_guest_is_listed_by_the_served_version_and_keeps_its_ledger(recorded: Deployment):
    aggregator = recorded.start_aggregator()
    served = newest_served(aggregator.versions().values())
    assert "guest" in {upload.hospital for upload in served.spec.former_uploads}
    ledger = json_lines(recorded.run_hospital("guest", aggregator.address, "agent", "ledger", "--json").succeed())
    assert [entry["what"] for entry in ledger] == ["guarantee", "visit", "visit"]


@pytest.mark.slow
def test_former_guest_fetches_and_withdraws_but_uploads_nothing_until_it_rejoins(recorded: Deployment):
    recorded.upgrade_base()
    aggregator = recorded.start_aggregator()
    served = newest_served(aggregator.versions().values())
    assert "guest" in {upload.hospital for upload in served.spec.former_uploads}

    def run(*command: str) -> str:
        return recorded.run_hospital("guest", aggregator.address, *command).succeed()

    ledger = json_lines(run("agent", "ledger", "--json"))
    assert [entry["what"] for entry in ledger] == ["guarantee", "visit", "visit"]
    assert "datavector rejoin" in run("agent", "--once")
    assert json_lines(run("agent", "ledger", "--json")) == ledger
    assert served.name in run("release", "fetch", "--output", "fetched", "--unsigned")
    assert served.name in run("withdraw", "--yes")
    until(lambda: aggregator.versions()[served.name].status.phase is Phase.REVOKED, "the revocation")
    run("rejoin")
    assert "delivered: guest-" in run("agent", "--once")
