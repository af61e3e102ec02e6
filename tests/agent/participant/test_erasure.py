"""`patient erase` with real agents: agent/patient/{erase,erasure_record}.py and agent/erasures.py."""

import json
import shutil
import signal
import time
from datetime import UTC, datetime, timedelta

import pytest
from PIL import Image
from typer.testing import CliRunner

from agent import erasures
from agent.patient.answer import PatientLookup
from agent.patient.erase import OTHER_PERSON, UNKNOWN_ID, Order, erase_patients
from agent.state_folder import StateFolder
from agent.transport.client import Client
from agent.transport.disclosure_ledger import EntryKind
from agent.transport.erasure_request import earliest_deadline, read_erasures
from aggregator.resources.version import newest_served
from datavector.commands.main import command_line
from datavector.errors import DataError, DataVectorError, Refused, UsageError

DAY = timedelta(days=1)


@pytest.fixture(autouse=True)
def keep_signal_handlers():
    handlers = {number: signal.getsignal(number) for number in (signal.SIGTERM, signal.SIGINT)}
    yield
    for number, handler in handlers.items():
        signal.signal(number, handler)


@pytest.fixture
def pass_days(monkeypatch):
    """A function that moves the clock by which deadlines are kept."""

    def move(days):
        class Later(datetime):
            @classmethod
            def now(cls, zone):
                return datetime.now(zone) + days * DAY

        monkeypatch.setattr(erasures, "datetime", Later)

    return move


def answer(hospital, patient):
    return PatientLookup(hospital.agent.settings).answer(patient)


def find_patient(hospital, use="training"):
    """Return the file and the ID of a patient who still consents, and was used in this way."""
    lookup = PatientLookup(hospital.agent.settings)
    patients = ((file, hospital.patients[file.read_bytes()]) for file in hospital.files)
    return next(
        (file, patient)
        for file, patient in patients
        if file not in hospital.objectors and use in lookup.answer(patient).patient.uses
    )


def exclude(hospital, use="training"):
    file, patient = find_patient(hospital, use)
    hospital.write_manifest(file)
    return patient


def erase(hospital, *patients, days=28, options=()):
    """Return the consequences that the command shows."""
    shown = []
    erase_patients(hospital.agent.settings, Order(patients, days * DAY, options), lambda text: not shown.append(text))
    return shown[0]


def requests(hospital):
    return read_erasures(hospital.agent.state.ledger)


def stored_digests(receiver, name="north"):
    return {path.name for path in (receiver.store.root / "blobs" / name).glob("*")}


def listed_digests(request):
    return {sha256 for _, sha256 in request.vectors}


def served(receiver):
    return newest_served(receiver.registry.versions())


@pytest.mark.parametrize("use", ["training", "test"])
def test_uploads_are_replaced_first_and_withdrawn_once_nobody_needs_them(members, receiver, use):
    north, south = members
    south.configure(personalised_model=True)
    for hospital in members:
        hospital.run(1)
    old = served(receiver)
    patient = exclude(north, use)
    assert f"replaces the served one, {old.name}" in erase(north, patient)
    (request,) = requests(north)
    for _ in range(7):
        for hospital in members:
            hospital.run(1)
            receiver.reconcile()
            assert served(receiver).status.head.kind == "hospitals"
            assert all(member.agent.state.serves_personalised_model for member in members)
            (record,) = answer(north, patient).erasures
            assert not record.is_complete or stored_digests(receiver).isdisjoint(listed_digests(request))
    assert record.is_complete, record.missing
    assert record.requested < record.replaced < record.withdrawn <= record.confirmed
    assert record.excluded
    assert old.name in record.revoked
    assert served(receiver).hospitals == old.hospitals
    decisions = {entry.what for entry in north.agent.state.ledger.entries()}
    assert decisions.isdisjoint({EntryKind.WITHDRAWAL, EntryKind.REJOIN})
    assert patient not in north.agent.state.ledger.path.read_text()
    assert earliest_deadline(north.agent.state.ledger) == 0


def test_deadline_holds_without_a_replacement_even_if_the_data_cannot_be_read(members, receiver, pass_days, caplog):
    north, _ = members
    patient = exclude(north)
    erase(north, patient, days=10)
    (request,) = requests(north)
    assert earliest_deadline(north.agent.state.ledger) == request.deadline.timestamp()
    shutil.rmtree(north.folder)
    pass_days(8)
    north.run(2)
    assert (requests(north)[0].withdrawn, "is due by" in caplog.text) == ("", True)
    pass_days(11)
    north.run(1)
    receiver.reconcile()
    assert requests(north)[0].confirmed
    assert stored_digests(receiver) == set()
    assert not answer(north, patient).erasures[0].is_complete


def test_deadline_holds_during_a_training(members, receiver, pass_days, monkeypatch):
    north, _ = members
    erase(north, exclude(north), days=1)

    def record_training(*_):
        pass_days(2)

    def write_vector(*_):
        raise KeyboardInterrupt

    monkeypatch.setattr("agent.training.finetune.record_training", record_training)
    monkeypatch.setattr("agent.training.finetune.write_vector", write_vector)
    with pytest.raises(KeyboardInterrupt):
        north.run(1)
    assert requests(north)[0].confirmed


def test_within_0_withdraws_at_once_and_the_agent_works_on(members, receiver):
    north, _ = members
    north.run(1)
    patient = exclude(north)
    assert "All hospitals lose the served model" in erase(north, patient, days=0)
    receiver.reconcile()
    assert (stored_digests(receiver), north.agent.state.serves_personalised_model) == (set(), False)
    (record,) = answer(north, patient).erasures
    assert record.confirmed
    assert any("own model" in text for text in record.missing)
    north.run(2)
    assert len(stored_digests(receiver)) == 1
    assert answer(north, patient).erasures[0].is_complete


def test_patient_who_is_back_stops_all_uploads_but_not_the_withdrawal(members, receiver, pass_days, caplog):
    north, _ = members
    patient = exclude(north)
    erase(north, patient)
    before = stored_digests(receiver)
    north.objectors.clear()
    north.patients = {content: f"{name}b" if name == patient else name for content, name in north.patients.items()}
    north.write_manifest()
    north.run(3)
    assert stored_digests(receiver) == before
    assert "again, so no vector or report is sent" in caplog.text
    pass_days(29)
    north.run(1)
    assert requests(north)[0].confirmed


def test_each_request_has_its_own_list_and_a_repeat_only_shortens_it(members, receiver, pass_days):
    north, _ = members
    first = exclude(north)
    erase(north, first, days=20)
    north.run(2)
    erase(north, exclude(north), days=30)
    erase(north, first, days=25)
    erase(north, first, days=5)
    erase(north, first, days=9)
    earlier, later = requests(north)
    assert [round((request.deadline - datetime.now(UTC)) / DAY) for request in (earlier, later)] == [5, 30]
    assert listed_digests(earlier) < listed_digests(later)
    pass_days(6)
    erasures.withdraw_due_erasures(north.agent)
    receiver.reconcile()
    assert [bool(request.confirmed) for request in requests(north)] == [True, False]
    assert stored_digests(receiver) == listed_digests(later) - listed_digests(earlier)


def test_replacement_has_the_mark_which_the_stored_announcement_lacks(members):
    north, _ = members
    erase(north, exclude(north))
    north.run(2)
    state = north.agent.state
    base = state.read_announcement().base_digest
    assert [announcement.get("erasesThrough") for announcement in state.ledger.announcements(base)] == [None, "1"]
    assert "erasesThrough" not in state.announcement.read_text()


def test_patient_of_no_upload_costs_no_withdrawal(members, receiver):
    north, _ = members
    north.run(1)
    new = north.files[0].with_name("new.png")
    Image.effect_noise((40, 40), 30).convert("RGB").save(new)
    north.write_manifest(new)
    patient = north.patients[new.read_bytes()]
    before = stored_digests(receiver)
    assert "nothing is withdrawn" in erase(north, patient)
    north.run(2)
    assert stored_digests(receiver) == before
    assert answer(north, patient).erasures[0].is_complete


def test_personalised_model_is_refitted_although_no_upload_holds_the_patient(members, hospital, receiver):
    west = hospital("west")
    west.write_manifest()
    west.restart(filter={"consent": "yes"})
    settings = west.agent.settings
    west.configure(
        personalised_model=True,
        training=settings.training.model_copy(update={"enabled": False}),
        evaluation=settings.evaluation.model_copy(update={"enabled": False}),
    )
    west.run(2)
    patient = exclude(west, "test")
    assert "fits the personalised model again" in erase(west, patient)
    assert not answer(west, patient).erasures[0].is_complete
    west.run(2)
    assert west.agent.state.serves_personalised_model
    assert answer(west, patient).erasures[0].is_complete


def test_refusals_record_nothing(members):
    north, _ = members
    file, patient = find_patient(north)
    with pytest.raises(DataError, match="still admit 1 image of this patient"):
        erase(north, patient)
    with pytest.raises(DataError, match="never seen the ID of this patient"):
        erase(north, "nobody", options=[UNKNOWN_ID])
    north.patients[file.read_bytes()] = "renamed"
    north.write_manifest()
    with pytest.raises(DataError, match="still admit 1 image"):
        erase(north, patient)
    other, _ = find_patient(north, "test")
    north.patients[other.read_bytes()] = patient.replace("patient", "patient-")
    north.write_manifest(file)
    with pytest.raises(DataError, match="another spelling"):
        erase(north, patient)
    assert requests(north) == []
    erase(north, patient, options=[OTHER_PERSON])
    assert answer(north, patient).erasures[0].options == [OTHER_PERSON]


def test_unknown_id_needs_its_option_and_counts_as_held(members):
    north, _ = members
    north.agent.state.patients.unlink()
    with pytest.raises(DataError, match=UNKNOWN_ID):
        erase(north, "former")
    erase(north, "former", options=[UNKNOWN_ID])
    assert requests(north)[0].vectors
    assert answer(north, "former").erasures[0].options == [UNKNOWN_ID]


def test_upload_that_the_ledger_lacks_is_left_to_withdraw(members):
    north, _ = members
    patient = exclude(north)
    ledger = north.agent.state.ledger.path
    ledger.write_text("".join(line for line in ledger.read_text().splitlines(True) if '"what": "visit"' in line))
    with pytest.raises(Refused, match="the ledger lacks"):
        erase(north, patient, days=0)
    assert requests(north) == []


def test_upload_under_a_former_name_is_left_to_withdraw(members):
    north, south = members
    patient = exclude(north)
    north.configure(tls=south.agent.settings.tls)
    with pytest.raises(Refused, match="another name"):
        erase(north, patient)


def test_hospital_that_only_evaluates_must_withdraw_at_once(members, consenting):
    west = consenting("west")
    west.configure(training=west.agent.settings.training.model_copy(update={"enabled": False}))
    west.run(2)
    ledger = west.agent.state.ledger
    patient = exclude(west, "test")
    with pytest.raises(UsageError, match="cannot have its uploads replaced"):
        erase(west, patient)
    erase(west, patient, days=0)
    assert (ledger.active_results(), ledger.active_withdrawal("")) == ([], None)
    west.run(2)
    assert answer(west, patient).erasures[0].is_complete


def test_results_are_never_confirmed_by_an_aggregator_that_cannot_withdraw_them(members, monkeypatch):
    north, _ = members
    replay = Client.replay_withdrawals

    def as_before_0_19(client):
        reply = replay(client)
        reply.ClearField("results")
        reply.ClearField("withdraws_results")
        return reply

    monkeypatch.setattr(Client, "replay_withdrawals", as_before_0_19)
    patient = exclude(north)
    with pytest.raises(DataVectorError, match="too old"):
        erase(north, patient, days=0)
    north.run(2)
    assert not answer(north, patient).erasures[0].confirmed


@pytest.mark.parametrize(("days", "is_withdrawn"), [(9, False), (7, True)])
def test_single_run_withdraws_if_the_next_may_come_too_late(members, days, is_withdrawn, caplog):
    north, _ = members
    erase(north, exclude(north), days=days)
    north.run_once()
    assert bool(requests(north)[0].confirmed) == is_withdrawn == ("the next run may miss" in caplog.text)


@pytest.mark.parametrize(
    ("days_ago", "expected"), [([], 8), ([2, 1], 2), ([15, 1], 15), ([3], 4), ([90, *range(70, 0, -2)], 3)], ids=str
)
def test_next_run_is_expected_within_the_longest_recent_gap_and_a_day(tmp_path, days_ago, expected):
    state = StateFolder(tmp_path)
    state.runs.write_text(json.dumps([time.time() - days * 86400 for days in days_ago]))
    assert round(erasures.expect_next_run(state) / DAY) == expected


def test_command_reads_standard_input_and_needs_yes_without_a_terminal(members, tmp_path):
    north, _ = members
    patient = exclude(north)
    settings = north.agent.settings
    values = {"aggregator": settings.aggregator, "state": settings.state, "data.path": north.folder}
    values |= {f"tls.{name}": getattr(settings.tls, name) for name in ("certificate", "key", "ca")}
    options = [f"--set={name}={value}" for name, value in {**values, "data.filter.consent": "yes"}.items()]

    def run(*arguments):
        return CliRunner().invoke(command_line(), ["patient", *arguments, *options], input=f"{patient}\n")

    assert run("erase", "-", "--yes").exit_code == 2
    assert isinstance(run("erase", "-", "--within=28").exception, UsageError)
    assert requests(north) == []
    result = run("erase", "-", "--within=28", "--yes")
    assert (result.exit_code, patient in result.output) == (0, False)
    assert "NOT finished" in run("show", "-").output
    assert json.loads(run("show", "-", "--json").stdout)["erasures"][0]["is_complete"] is False
