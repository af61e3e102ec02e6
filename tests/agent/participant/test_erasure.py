"""`patient erase` with real agents: agent/patient/{erase,erasure_record}.py and agent/erasures.py."""

import json
import shutil
import signal
import time
from contextlib import contextmanager
from datetime import UTC, datetime, timedelta
from pathlib import Path
from unittest.mock import Mock

import pytest
from PIL import Image
from typer.testing import CliRunner

from agent import erasures, main, runtime
from agent.consent.guard import ConsentGuard
from agent.data.patient_record import record_lost_uploads
from agent.data.training_history import TrainingHistory
from agent.identity import Identity
from agent.metrics import Metrics
from agent.participant import personalisation
from agent.patient.answer import PatientLookup
from agent.patient.erase import OTHER_PERSON, UNKNOWN_ID, Order, erase_patients
from agent.runtime import Agent
from agent.state_folder import AGENT, StateFolder
from agent.training.retraining import retrain
from agent.transport.client import Client
from agent.transport.disclosure_ledger import Entry, EntryKind, timestamp
from agent.transport.erasure_request import ErasureRequest, earliest_deadline, read_erasures
from agent.withdrawal import own_model_files, rejoin, withdraw
from aggregator.resources.version import newest_served
from aggregator.store.files import UNCONFIRMED_FOLDER
from datavector.commands.main import command_line
from datavector.errors import (
    DataError,
    DataVectorError,
    DiskFull,
    NotReady,
    Refused,
    UnknownSetting,
    Unreachable,
    UsageError,
)
from datavector.utils.fs import claim_folder
from datavector.wire.poll_reply import RetrainingRequest
from datavector.wire.v1.exchange_pb2 import Network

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
        monkeypatch.setattr(erasures, "utc_now", lambda: datetime.now(UTC) + days * DAY)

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


def missing(hospital, patient):
    return "; ".join(answer(hospital, patient).erasures[-1].missing)


def stop_training(hospital):
    hospital.configure(training=hospital.agent.settings.training.model_copy(update={"enabled": False}))


@contextmanager
def outage(*methods):
    """Fail these RPCs, or all. The patience of the commands is not tested here."""
    unary = Client.unary

    def fail(client, method, *arguments):
        if not methods or method in methods:
            raise Unreachable("an outage", remedy="wait")
        return unary(client, method, *arguments)

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(Client, "unary", fail)
        for module in ("agent.patient.erase", "agent.withdrawal"):
            patch.setattr(f"{module}.WITHDRAW_RETRY_SECONDS", 0)
        yield


@pytest.fixture
def alone(consenting):
    """A hospital that has sent a vector, of which there is no model yet. This takes much less time than `members`."""
    north = consenting("north")
    claim_folder(north.agent.state.root, AGENT)
    north.run(1)
    return north


@pytest.fixture
def evaluator(members, consenting):
    """A hospital that only evaluates, and has sent results."""
    west = consenting("west")
    stop_training(west)
    west.run(2)
    return west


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
            assert not served(receiver).status.is_interim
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


def test_unknown_setting_stops_the_replacement_but_not_the_withdrawal(members, receiver, pass_days, caplog):
    north, _ = members
    erase(north, exclude(north), days=10)
    vectors = north.agent.state.ledger.vectors()
    north.restart()
    north.agent.settings._unknown = UnknownSetting("unknown setting 'data.only'", remedy="see the upgrade table")
    pass_days(11)
    north.run(2)
    receiver.reconcile()
    assert "unknown setting 'data.only'" in caplog.text
    assert requests(north)[0].confirmed
    assert (stored_digests(receiver), len(north.agent.state.ledger.vectors())) == (set(), len(vectors))


def test_deadline_holds_during_a_training(members, pass_days, monkeypatch):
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
    north.restart()
    north.run(3)
    receiver.reconcile()
    assert requests(north)[0].confirmed
    assert stored_digests(receiver) == set()
    assert "the data admit the patient again" in answer(north, patient).erasures[0].missing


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


@pytest.mark.parametrize("fails", [False, True], ids=["refitted", "deleted"])
def test_personalised_model_ends_although_no_upload_holds_the_patient(members, hospital, pass_days, monkeypatch, fails):
    west = hospital("west")
    west.write_manifest()
    west.restart(consent={"consent": "yes"})
    settings = west.agent.settings
    west.configure(
        personalised_model=True,
        training=settings.training.model_copy(update={"enabled": False}),
        evaluation=settings.evaluation.model_copy(update={"enabled": False}),
    )
    west.run(2)
    patient = exclude(west, "test")
    assert "fits the personalised model again" in erase(west, patient)
    assert "the personalised model is not replaced" in missing(west, patient)
    if fails:
        monkeypatch.setattr(personalisation, "fit_personalised_model", Mock(side_effect=DiskFull(west.folder)))
    west.run(2)
    assert west.agent.state.serves_personalised_model
    assert answer(west, patient).erasures[0].is_complete != fails
    pass_days(29)
    west.run(1)
    assert west.agent.state.serves_personalised_model != fails
    assert answer(west, patient).erasures[0].is_complete


def test_refusals_record_nothing(alone):
    north = alone
    file, patient = find_patient(north)
    with pytest.raises(DataError, match="still admit 1 image of this patient"):
        erase(north, patient)
    with pytest.raises(DataError, match="never seen the ID of this patient"):
        erase(north, "nobody", options=[UNKNOWN_ID])
    north.patients[file.read_bytes()] = "renamed"
    north.write_manifest()
    with pytest.raises(DataError, match="still admit 1 image"):
        erase(north, patient)
    other = next(other for other in north.files if other != file)
    north.patients[other.read_bytes()] = patient.replace("patient", "patient-")
    north.write_manifest(file)
    with pytest.raises(DataError, match="another spelling"):
        erase(north, patient)
    assert requests(north) == []
    erase(north, patient, options=[OTHER_PERSON])
    assert answer(north, patient).erasures[0].options == [OTHER_PERSON]


def test_unknown_id_needs_its_option_and_counts_as_held(alone):
    north = alone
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


def test_upload_under_a_former_name_is_left_to_withdraw(alone, hospital):
    north, south = alone, hospital("south")
    patient = exclude(north)
    north.configure(tls=south.agent.settings.tls)
    with pytest.raises(Refused, match="another name"):
        erase(north, patient)


def test_hospital_that_only_evaluates_must_withdraw_at_once(evaluator):
    west = evaluator
    ledger = west.agent.state.ledger
    patient = exclude(west, "test")
    with pytest.raises(UsageError, match="cannot have its uploads replaced"):
        erase(west, patient)
    erase(west, patient, days=0)
    assert (ledger.active_results(), ledger.active_withdrawal("")) == ([], None)
    west.run(2)
    assert answer(west, patient).erasures[0].is_complete


@pytest.mark.parametrize(("days", "is_withdrawn"), [(9, False), (7, True)])
def test_single_run_withdraws_if_the_next_may_come_too_late(members, days, is_withdrawn, caplog):
    north, _ = members
    erase(north, exclude(north), days=days)
    north.run_once()
    assert bool(requests(north)[0].confirmed) == is_withdrawn == ("the next run may miss" in caplog.text)
    assert ("is not finished, and due by" in caplog.text) != is_withdrawn


@pytest.mark.parametrize(
    ("days_ago", "expected"), [([], 8), ([2, 1], 2), ([15, 1], 15), ([3], 4), ([90, *range(70, 0, -2)], 3)], ids=str
)
def test_next_run_is_expected_within_the_longest_recent_gap_and_a_day(tmp_path, days_ago, expected):
    state = StateFolder(tmp_path)
    state.runs.write_text(json.dumps([time.time() - days * 86400 for days in days_ago]))
    assert round(erasures.expect_next_run(state) / DAY) == expected


def test_command_reads_standard_input_and_needs_yes_without_a_terminal(alone, tmp_path):
    north = alone
    patient = exclude(north)
    settings = north.agent.settings
    values = {"aggregator": settings.aggregator, "state": settings.state, "data.path": north.folder}
    values |= {f"tls.{name}": getattr(settings.tls, name) for name in ("certificate", "key", "ca")}
    options = [f"--set={name}={value}" for name, value in {**values, "data.consent.consent": "yes"}.items()]

    def run(*arguments):
        return CliRunner().invoke(command_line(), ["patient", *arguments, *options], input=f"{patient}\n")

    assert run("erase", "-", "--yes").exit_code == 2
    assert isinstance(run("erase", "-", "--within=28").exception, UsageError)
    assert requests(north) == []
    result = run("erase", "-", "--within=28", "--yes")
    assert (result.exit_code, patient in result.output) == (0, False)
    assert "NOT finished" in run("show", "-").output
    assert json.loads(run("show", "-", "--json").stdout)["erasures"][0]["is_complete"] is False


def test_copy_of_an_image_that_only_a_refusing_row_names_is_admitted(alone):
    copy = shutil.copy(alone.files[0], alone.files[0].with_name("copy.png"))
    with (alone.folder / "manifest.csv").open("a") as manifest:
        manifest.write(f"\n{copy},{copy.parent.name},newcomer,")  # an objection would exclude the copies too
    with pytest.raises(DataError, match="still admit 1 image"):
        erase(alone, "newcomer")


def test_misspelt_id_is_refused_and_a_used_spelling_counts_as_the_patient(alone):
    spelling = exclude(alone).replace("patient", "Patient_")
    with pytest.raises(DataError, match="has seen another spelling"):
        erase(alone, spelling, options=[UNKNOWN_ID])
    new = alone.files[0].with_name("new.png")
    Image.effect_noise((40, 40), 30).convert("RGB").save(new)
    alone.patients[new.read_bytes()] = spelling
    alone.write_manifest(new)
    assert "nothing is withdrawn" in erase(alone, spelling, options=[OTHER_PERSON])
    assert "permanently withdraws" in erase(alone, spelling, days=0)
    assert "own model" in missing(alone, spelling)


def test_unknown_counts_as_held_although_no_upload_is_named(alone):
    state = alone.agent.state
    TrainingHistory.read(state).model_copy(update={"whole": False}).write(state)
    assert answer(alone, "former").patient.uploads == []
    assert "permanently withdraws" in erase(alone, "former", options=[UNKNOWN_ID])


def test_request_is_found_again_although_the_patient_record_was_damaged(alone):
    alone.agent.state.patients.write_text("{")
    erase(alone, "former", options=[UNKNOWN_ID])
    assert len(answer(alone, "former").erasures) == 1


@pytest.mark.parametrize(("text", "damage"), [('"said"', "\0\0"), ('"deadline"', '"deadlinf"')], ids=["line", "key"])
def test_damaged_line_does_not_lose_the_deadline(alone, text, damage):
    erase(alone, exclude(alone))
    ledger = alone.agent.state.ledger
    deadline = earliest_deadline(ledger)
    before, entry, after = ledger.path.read_text().partition('"what": "erasure"')
    ledger.path.write_text(before + entry + after.replace(text, damage, 1))
    assert earliest_deadline(StateFolder(ledger.path.parent).ledger) == deadline > 0


def test_own_model_counts_although_its_announcement_is_damaged(alone):
    patient = exclude(alone)
    erase(alone, patient, days=0)
    alone.agent.state.announcement.write_text("{")
    assert "own model" in missing(alone, patient)


def test_hospital_that_can_no_longer_train_is_told_what_to_delete(alone):
    patient = exclude(alone)
    erase(alone, patient, days=0)
    stop_training(alone)
    alone.run(2)
    state = alone.agent.state
    assert f"delete {state.vector}" in missing(alone, patient)
    for path in map(Path, own_model_files(state)):
        shutil.rmtree(path) if path.is_dir() else path.unlink()
    assert missing(alone, patient) == ""
    shutil.rmtree(alone.folder)
    assert missing(alone, patient) == "the data cannot be read"


def test_earlier_withdrawal_counts_only_once_it_is_confirmed(alone):
    patient = exclude(alone)
    alone.agent.state.ledger.decide(EntryKind.WITHDRAWAL)
    assert "nothing is withdrawn" in erase(alone, patient)
    assert "has not confirmed" in missing(alone, patient)
    assert earliest_deadline(alone.agent.state.ledger) == 0


def test_repeat_finishes_a_withdrawal_that_an_outage_has_left_unconfirmed(alone):
    patient = exclude(alone)
    with outage("RepeatWithdrawal"), pytest.raises(DataVectorError, match="NOT confirmed"):
        erase(alone, patient, days=0)
    assert "has not confirmed" in missing(alone, patient)
    assert earliest_deadline(alone.agent.state.ledger) > 0
    erase(alone, patient, days=0)
    (request,) = requests(alone)
    assert request.confirmed


def test_running_agent_confirms_what_a_killed_command_has_withdrawn(alone, monkeypatch):
    alone.run(1)
    monkeypatch.setattr("agent.patient.erase.confirm", Mock(side_effect=KeyboardInterrupt))
    with pytest.raises(KeyboardInterrupt):
        erase(alone, exclude(alone), days=0)
    alone.run(1)
    assert requests(alone)[0].confirmed


def test_servers_get_time_to_load_the_replacement_before_an_early_withdrawal(alone, monkeypatch):
    monkeypatch.setattr(erasures, "HANDOVER_SECONDS", 120)
    erase(alone, exclude(alone))
    for is_stopped in (True, False):
        alone.agent.stop.wait = Mock(return_value=is_stopped)
        erasures.withdraw_due_erasures(alone.agent, needed=set())
        alone.agent.stop.wait.assert_called_once_with(120)
        assert bool(requests(alone)[0].withdrawn) != is_stopped


def test_withdraw_finishes_a_request_only_under_the_name_that_sent_its_uploads(alone, hospital):
    erase(alone, exclude(alone))
    renamed = alone.agent.settings.model_copy(update={"tls": hospital("south").agent.settings.tls})
    with pytest.raises(DataVectorError, match="NOT withdrawn"):
        withdraw(renamed, base_digest="", reason="")
    assert not requests(alone)[0].confirmed
    withdraw(alone.agent.settings, base_digest="", reason="")
    assert earliest_deadline(alone.agent.state.ledger) == 0
    rejoin(alone.agent.state, base_digest="")
    alone.run(3)
    assert alone.agent.state.ledger.active_vectors()


def test_replay_under_another_name_confirms_nothing(alone, hospital, pass_days):
    erase(alone, exclude(alone))
    pass_days(29)
    renamed = alone.agent.settings.model_copy(update={"tls": hospital("south").agent.settings.tls})
    with runtime.open_agent(renamed) as agent:
        erasures.withdraw_due_erasures(agent)
    assert [(bool(request.withdrawn), request.confirmed) for request in requests(alone)] == [(True, "")]


def test_results_under_a_former_name_are_neither_listed_nor_confirmed(evaluator, members):
    state = evaluator.agent.state
    patient = exclude(evaluator, "test")
    with outage("RepeatWithdrawal"), pytest.raises(DataVectorError, match="NOT confirmed"):
        erase(evaluator, exclude(evaluator, "test"), days=0)
    Identity.read(state).write(state, former_evaluations=frozenset(requests(evaluator)[0].results))
    erasures.withdraw_due_erasures(Agent(evaluator.agent.settings, evaluator.agent.client, Metrics()))
    assert not requests(evaluator)[0].confirmed
    state.ledger.append(next(entry for entry in state.ledger.entries() if "validation" in (entry.payload or ())))
    with pytest.raises(Refused, match="another name"):
        erase(evaluator, patient, days=0)


def test_equal_results_that_are_sent_again_hold_the_next_patient(evaluator, members, take_turns, receiver):
    first = exclude(evaluator, "test")
    for hospital in members:
        hospital.configure(training=hospital.agent.settings.training.model_copy(update={"seed": 1}))
    take_turns(*members, evaluator, rounds=4)
    erase(evaluator, first, days=0)
    receiver.reconcile()
    evaluator.run(3)
    ledger = evaluator.agent.state.ledger
    sent = [entry.sha256 for entry in ledger.entries() if "validation" in (entry.payload or ())]
    assert sent[-1] == sent[-2]
    assert "permanently withdraws" in erase(evaluator, exclude(evaluator, "test"), days=0)
    assert ledger.active_results() == []


def test_question_about_unknown_vectors_does_not_confirm_a_restored_store(alone, receiver):
    patient = exclude(alone)
    alone.agent.state.ledger.path.unlink()
    marker = receiver.store.root / UNCONFIRMED_FOLDER / "north"
    marker.parent.mkdir()
    marker.touch()
    with pytest.raises(Refused, match="the ledger lacks"):
        erase(alone, patient, days=0)
    assert marker.exists()


def test_repeat_names_only_the_models_of_its_own_list(members, receiver, take_turns):
    north, south = members
    south.configure(personalised_model=True)
    south.run(1)
    patient = exclude(north)
    erase(north, patient)
    north.run(2)
    receiver.reconcile()
    replacements = {version.name for version in receiver.registry.versions()}
    south.configure(personalised_model=False, training=south.agent.settings.training.model_copy(update={"seed": 1}))
    south.run(1)
    replacements = {receiver.release().name} - replacements
    assert replacements
    assert not requests(north)[0].withdrawn
    assert replacements.pop() not in erase(north, patient, days=0)


def test_vector_that_is_sent_while_the_person_reads_is_listed(alone):
    def is_confirmed(_consequences):
        alone.configure(training=alone.agent.settings.training.model_copy(update={"seed": 1}))
        alone.run(1)
        return True

    erase_patients(alone.agent.settings, Order([exclude(alone)], 28 * DAY), is_confirmed)
    assert len(requests(alone)[0].vectors) == 2


def test_upload_with_the_patient_that_no_request_lists_calls_for_another(alone):
    patient = exclude(alone)
    erase(alone, patient)
    path = alone.agent.state.ledger.path
    ((_, sha256),) = requests(alone)[0].vectors
    before, entry, after = path.read_text().partition('"what": "erasure"')
    path.write_text(before + entry + after.replace(sha256, 64 * "0"))  # as if it had been announced a moment later
    assert "`datavector patient erase` again" in missing(alone, patient)
    erase(alone, patient)
    assert sha256 in listed_digests(requests(alone)[1])


def test_agent_works_on_if_the_erasure_withdraws_the_vector_that_it_is_sending(consenting, receiver, monkeypatch):
    north = consenting("north")
    send_upload = Client.send_upload

    def erase_and_send(client, messages):
        if not requests(north):
            erase(north, exclude(north), days=0)
        return send_upload(client, messages)

    monkeypatch.setattr(Client, "send_upload", erase_and_send)
    north.run(3)
    assert len(stored_digests(receiver) - listed_digests(requests(north)[0])) == 1


@pytest.mark.parametrize("has_other_vector", [True, False])
def test_withdrawal_by_the_aggregator_blocks_as_it_did_before(tmp_path, has_other_vector):
    ledger = StateFolder(tmp_path).ledger
    vectors = [("base", "first"), ("base", "second")][: 1 + has_other_vector]
    for base, sha256 in vectors:
        ledger.append(Entry(timestamp(), "sent", EntryKind.VECTOR, 1, sha256, "aggregator", base))
    ledger.record_aggregator_withdrawals(vectors[:1])
    ErasureRequest(name="a", deadline=datetime.now(UTC), patients=[], vectors=vectors).record_withdrawal(ledger)
    assert (ledger.active_withdrawal("base") is None) == has_other_vector


def test_outage_across_the_deadline_ends_the_personalised_model(members, pass_days):
    north, _ = members
    north.run(1)
    erase(north, exclude(north))
    assert north.agent.state.serves_personalised_model
    north.agent.state.last_fit.touch()  # as after a refit that still has the listed vector's network
    pass_days(29)
    with outage():
        north.run(1)
    assert [(bool(request.withdrawn), request.confirmed) for request in requests(north)] == [(True, "")]
    assert not north.agent.state.serves_personalised_model
    north.restart()
    north.run(1)
    assert requests(north)[0].confirmed


def test_agent_that_cannot_start_keeps_the_deadline(alone, pass_days, monkeypatch):
    erase(alone, exclude(alone))
    pass_days(29)
    for name in ("configure_logging", "redact_labels"):  # they would outlast this test
        monkeypatch.setattr(main, name, lambda *_: None)
    with pytest.raises(DataVectorError):
        main.run(alone.agent.settings.model_copy(update={"datasheet": alone.folder / "missing.toml"}), once=True)
    assert requests(alone)[0].confirmed


def test_offline_hospital_is_confirmed_and_replaced_through_bundles(members, make_a_trip, receiver):
    north, _ = members
    make_a_trip()
    patient = exclude(north)
    with pytest.raises(UsageError, match="cannot have its uploads replaced"):
        erase(north, patient)
    with pytest.raises(DataVectorError, match="NOT confirmed"):
        erase(north, patient, days=0)
    (request,) = requests(north)
    assert listed_digests(request) == stored_digests(receiver)
    assert "has not confirmed" in missing(north, patient)
    for _ in range(3):
        make_a_trip()
    receiver.reconcile()
    assert missing(north, patient) == ""
    assert len(stored_digests(receiver)) == 1
    assert stored_digests(receiver).isdisjoint(listed_digests(request))


def test_offline_hospital_that_has_lost_uploads_asks_the_aggregator_first(alone, tmp_path):
    record_lost_uploads(alone.agent.state)
    patient = exclude(alone)
    (tmp_path / "stick").mkdir()
    alone.configure(aggregator="", offline_dir=tmp_path / "stick")
    with pytest.raises(NotReady):
        erase(alone, patient, days=0)
    assert requests(alone) == []


def test_spooled_work_stays_out_of_the_bundle_once_it_is_withdrawn(tmp_path):
    ledger = StateFolder(tmp_path).ledger
    ledger.append(Entry(timestamp(), "written", EntryKind.VECTOR, 1, "first", "a letter", "base"))
    request = ErasureRequest(name="a", deadline=datetime.now(UTC), patients=[], vectors=[("base", "first")])
    request.record_withdrawal(ledger)
    assert not ledger.may_send("first")


def test_reply_from_before_the_withdrawal_confirms_nothing(alone):
    erase(alone, exclude(alone))
    (request,) = requests(alone)
    stored_reply = alone.agent.client.preview_erasure(request.vectors)
    erasures.begin_withdrawal(alone.agent.state, request)
    assert "older than its withdrawal" in erasures.confirm(alone.agent, request, stored_reply)


def test_results_stay_in_the_replay_until_it_is_confirmed(evaluator):
    ledger = evaluator.agent.state.ledger
    with outage("RepeatWithdrawal"), pytest.raises(DataVectorError, match="NOT confirmed"):
        erase(evaluator, exclude(evaluator, "test"), days=0)
    ledger.append(next(entry for entry in ledger.entries() if "validation" in (entry.payload or ())))  # and it is lost
    assert evaluator.agent.client.replay_withdrawals().results == requests(evaluator)[0].results


def test_retraining_that_is_asked_for_again_gives_another_vector(without_retraining, north):
    north.run(2)
    phase = north._loop._participant.phase
    request = RetrainingRequest.from_message(Network(last_sequence=1))
    guard = ConsentGuard(north.agent.settings, phase.inputs.base, north.agent.stop)
    retrain(north.agent, phase.inputs, request, phase.vector, guard)
    erase(north, exclude(north, "test"), days=0)
    retrain(north.agent, phase.inputs, request, phase.vector, guard)
    assert len(north.agent.state.ledger.active_vectors()) == 1


def test_record_waits_for_the_copies_of_the_images_of_this_patient_alone(alone, caplog):
    patient = exclude(alone)
    erase(alone, patient)
    assert "its copies of the images; the uploads are withdrawn once the hospitals" in missing(alone, patient)
    alone.run(3)
    assert "earlier uploads still contain" not in caplog.text
    (record,) = answer(alone, patient).erasures
    assert (record.is_complete, record.is_late, record.excluded) == (True, False, record.requested)
    exclude(alone)
    assert missing(alone, patient) == ""


def test_record_says_that_the_deadline_was_missed(alone):
    patient = exclude(alone)
    erase(alone, patient, days=-1)
    for _ in range(2):
        assert "MISSED" in "".join(answer(alone, patient).erasures[0].describe())
        alone.run(1)
    assert requests(alone)[0].confirmed
