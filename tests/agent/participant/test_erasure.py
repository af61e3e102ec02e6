"""`patient erase` and `patient readmit`, with real agents."""

import errno
import json
import shutil
import signal
from contextlib import contextmanager, nullcontext
from datetime import UTC, datetime, timedelta
from pathlib import Path
from unittest.mock import Mock

import pytest
from PIL import Image
from typer.testing import CliRunner

from agent import main, runtime
from agent.catalogue_file import CatalogueLost, ErasureForgotten
from agent.consent.guard import ConsentGuard
from agent.data.dataset_check import run_check
from agent.identity import Identity
from agent.participant import personalisation
from agent.participant.polling import poll_aggregator
from agent.patient.answer import PatientLookup, Verdict
from agent.patient.erase import erase_patients
from agent.patient.plan import Order
from agent.patient.readmit import readmit_patient
from agent.patient.scheduling import keep_deadlines, unconfirmed_deadline
from agent.patient.show import show_patients
from agent.state_folder import AGENT, StateFolder
from agent.training.retraining import retrain
from agent.transport import disclosure_ledger
from agent.transport.client import Client
from agent.transport.disclosure_ledger import Entry, EntryKind, timestamp
from agent.transport.erasure_request import OTHER_PERSON, UNKNOWN_ID, ErasureRequest, read_erasures
from agent.withdrawal import own_model_files, rejoin, withdraw
from aggregator.resources.version import newest_served
from aggregator.store.files import UNCONFIRMED_FOLDER
from aggregator.store.scheduled_withdrawals import read_scheduled
from datavector.commands.main import command_line
from datavector.errors import (
    DataError,
    DataVectorError,
    DiskFull,
    Refused,
    UnknownSetting,
    Unreachable,
    UsageError,
)
from datavector.utils.disk_reserve import RESERVE_FILE
from datavector.utils.fs import claim_folder
from datavector.wire.poll_reply import RetrainingRequest
from datavector.wire.v1.exchange_pb2 import Erasure, Network
from tests.agent.catalogue.catalogues import note
from tests.agent.participant.conftest import skip_retraining
from tests.agent.participant.test_patient_show import add_patient, back_up, restore

DAY = timedelta(days=1)


@pytest.fixture(autouse=True)
def keep_signal_handlers():
    handlers = {number: signal.getsignal(number) for number in (signal.SIGTERM, signal.SIGINT)}
    yield
    for number, handler in handlers.items():
        signal.signal(number, handler)


@pytest.fixture
def pass_days(monkeypatch):
    """A function that moves the clock of the agents and of the aggregator."""

    def move(days):
        monkeypatch.setattr("datavector.utils.clock.datetime", Mock(now=lambda zone: datetime.now(zone) + days * DAY))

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
        if file not in hospital.objectors
        and use in lookup.answer(patient).patient.uses
        and not lookup.exclusions(patient)
    )


def pick(hospital, use="training"):
    return find_patient(hospital, use)[1]


def exclude(hospital, use="training"):
    file, patient = find_patient(hospital, use)
    hospital.write_manifest(file)
    return patient


def erase(hospital, *patients, days=28, options=(), **fields):
    """Return the consequences that the command shows."""
    shown = []
    erase_patients(
        hospital.agent.settings,
        Order(patients, None if days is None else days * DAY, options, **fields),
        lambda text: not shown.append(text),
    )
    return shown[0]


def requests(hospital):
    return read_erasures(hospital.agent.state.ledger)


def stored_digests(receiver, name="north"):
    return {path.name for path in (receiver.store.root / "blobs" / name).glob("*")}


def listed_digests(request):
    return {sha256 for _, sha256 in request.vectors}


def missing(hospital, patient):
    return "; ".join(answer(hospital, patient).erasures[-1].missing)


def start_new_catalogue(state):
    state.catalogue.write_text("{")
    state.new_catalogue_marker.touch()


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


def test_uploads_are_replaced_first_and_withdrawn_once_nobody_needs_them(members, receiver):
    north, south = members
    south.configure(personalised_model=True)
    for hospital in members:
        hospital.run(1)
    old = served(receiver)
    patient = pick(north)
    assert old.name in erase(north, patient)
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
    assert record.requested <= record.received < record.replaced < record.confirmed
    assert record.excluded
    assert old.name in record.revoked
    assert served(receiver).hospitals == old.hospitals
    decisions = {entry.what for entry in north.agent.state.ledger.entries()}
    assert decisions.isdisjoint({EntryKind.WITHDRAWAL, EntryKind.REJOIN})
    assert patient not in north.agent.state.ledger.path.read_text()
    assert unconfirmed_deadline(north.agent.state.ledger) == 0


def test_aggregator_keeps_the_deadline_of_an_agent_that_is_switched_off(members, receiver, pass_days):
    north, _ = members
    patient = pick(north)
    erase(north, patient, days=10)
    assert unconfirmed_deadline(north.agent.state.ledger) == 0
    pass_days(9)
    receiver.reconcile()
    assert served(receiver)
    pass_days(10)
    receiver.reconcile()
    assert (served(receiver), stored_digests(receiver)) == (None, set())
    pass_days(40)
    north.run(3)
    (record,) = answer(north, patient).erasures
    assert (record.is_complete, record.is_late) == (True, False)
    assert stored_digests(receiver), "it does not take the withdrawal for one by the aggregator's team"


def test_erasure_needs_neither_the_rows_nor_the_mount(members, receiver, trainings, tmp_path):
    north, _ = members
    file, patient = find_patient(north)
    away = north.folder.rename(tmp_path / "away")
    assert "goes by the agent's records" in erase(north, patient, days=0)
    receiver.reconcile()
    assert (stored_digests(receiver), north.agent.state.images.exists()) == (set(), False)
    away.rename(north.folder)
    north.patients[file.read_bytes()] = "other"
    north.write_manifest()
    north.run(2)
    assert file not in trainings[-1]
    assert answer(north, patient).erasures[0].is_complete


def test_tested_patients_results_stay_until_a_successor_is_served(members, receiver):
    north, _ = members
    old = served(receiver).name
    patient = pick(north, "test")
    assert f"of 1 version\nThat revokes: {old}\nThe consortium builds a new model" in erase(north, patient)
    for _ in range(6):
        assert served(receiver).name != old or "north" in receiver.store.evaluators(old)
        for hospital in members:
            hospital.run(1)
            receiver.reconcile()
    (record,) = answer(north, patient).erasures
    assert (record.is_complete, record.revoked) == (True, [old])
    assert receiver.store.evaluators(served(receiver).name) == {"north", "south"}
    assert north.agent.state.ledger.vectors(withdrawn=True) == []


@pytest.mark.parametrize("use", ["training", "test"])
@pytest.mark.parametrize("obstacle", ["no top-ups", "approval", "suspended", "no evaluations", "no aggregator"])
def test_confirmation_promises_no_model_that_may_not_come(members, receiver, use, obstacle):
    north, south = members
    order = Order([pick(north, use)], 28 * DAY)

    def is_promised() -> bool:
        shown = []
        erase_patients(north.agent.settings, order, lambda text: bool(shown.append(text)))
        return "consortium builds a new model" in shown[0]

    assert is_promised()
    settings = south.agent.settings
    if obstacle == "no top-ups":
        south.configure(training=settings.training.model_copy(update={"retrain": False}))
    elif obstacle == "no evaluations":
        south.configure(evaluation=settings.evaluation.model_copy(update={"enabled": False}))
        skip_retraining(receiver, gate={"demands": [{"label": "nevus", "measure": "auroc", "least": 0.5}]})
    elif obstacle != "no aggregator":
        skip_retraining(receiver, **{"gate": {}} if obstacle == "approval" else {"suspend": True})
    south.run(1)
    receiver.reconcile()
    with outage() if obstacle == "no aggregator" else nullcontext():
        assert not is_promised()


def test_only_the_vectors_with_the_patient_are_listed(alone):
    first = alone.agent.state.read_announcement().sha256
    for number in range(8):
        add_patient(alone, f"late{number}")
    alone.restart(watch=True)
    alone.run(3)
    patient = next(f"late{number}" for number in range(8) if answer(alone, f"late{number}").patient.uses)
    erase(alone, patient)
    assert listed_digests(requests(alone)[0]) == {alone.agent.state.read_announcement().sha256} != {first}


def test_erasure_of_a_third_is_no_lost_drive(alone, trainings):
    lookup = PatientLookup(alone.agent.settings)
    trained = [patient for patient in alone.patients.values() if lookup.answer(patient).patient.uses]
    assert "trains again" in erase(alone, *trained[::3])
    alone.run(2)
    assert len(trainings[-1]) == len(trained) - len(trained[::3])
    assert requests(alone)[0].replaced


def test_lost_drive_is_still_noticed_during_an_erasure(alone, caplog):
    erase(alone, pick(alone))
    for file in alone.files[::2]:
        file.unlink()
    alone.write_manifest()
    alone.run(2)
    assert ("check that the drive is mounted" in caplog.text, requests(alone)[0].replaced) == (True, "")


def test_confirmation_says_if_too_few_images_remain(alone, receiver):
    patients = [alone.patients[file.read_bytes()] for file in alone.files if file.parent != alone.files[0].parent]
    assert "No replacement will come from this hospital, as too few images remain" in erase(alone, *patients)


def test_check_leaves_the_patient_out(alone):
    file, patient = find_patient(alone)
    erase(alone, patient)
    settings = alone.agent.settings
    result = run_check(settings.data, settings.training, state=alone.agent.state, trains=False)
    assert {record.path for record in result.decode_report.records} == {*alone.files} - {file}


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


def test_within_0_withdraws_at_once_and_the_agent_works_on(members, receiver):
    north, _ = members
    north.run(1)
    patient = exclude(north)
    assert "will have no model until" in erase(north, patient, days=0)
    receiver.reconcile()
    assert (stored_digests(receiver), north.agent.state.serves_personalised_model) == (set(), False)
    (record,) = answer(north, patient).erasures
    assert record.confirmed
    assert any("own model" in text for text in record.missing)
    north.run(2)
    assert len(stored_digests(receiver)) == 1
    assert answer(north, patient).erasures[0].is_complete


@pytest.mark.parametrize("name", ["", "another-id"])
def test_next_export_does_not_bring_the_patient_back_until_a_readmission(alone, trainings, name):
    file, patient = find_patient(alone)
    erase(alone, patient, days=0)
    alone.run(2)
    alone.patients[file.read_bytes()] = name or patient
    later = add_patient(alone, name or patient)
    add_patient(alone, "newcomer")
    alone.restart(watch=True)
    alone.run(3)
    assert {file, later}.isdisjoint(trainings[-1])
    assert [image.status for image in answer(alone, name or patient).patient.images] == 2 * [
        "left out: the patient is erased"
    ]
    assert answer(alone, patient).erasures[0].is_complete

    withdrawn = alone.agent.state.ledger.vectors(withdrawn=True)
    readmit_patient(alone.agent.settings, patient, lambda _: False)
    assert answer(alone, patient).is_erased
    readmit_patient(alone.agent.settings, patient, lambda _: True)
    assert alone.agent.state.ledger.entries()[-1].what == EntryKind.READMISSION
    alone.restart()
    alone.run(3)
    assert {file, later} <= {*trainings[-1]}
    assert alone.agent.state.ledger.vectors(withdrawn=True) == withdrawn
    assert "readmitted" in missing(alone, patient)
    with pytest.raises(UsageError, match="no erasure excludes"):
        readmit_patient(alone.agent.settings, patient, lambda _: True)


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
    assert {vector.sha256 for vector in receiver.records.withdrawn_vectors("north")} == listed_digests(earlier)


def test_repeat_without_within_keeps_the_deadline(alone, receiver):
    patient = exclude(alone)
    erase(alone, patient, days=90)
    (before,) = requests(alone)
    erase(alone, patient, days=None)
    erase(alone, patient, days=100)
    assert requests(alone) == [before]
    assert read_scheduled(receiver.store.root)[0].deadline == before.agreed > datetime.now(UTC) + 89 * DAY


@pytest.mark.parametrize("error", [-31, 31], ids=["behind", "ahead"])
def test_hospitals_clock_neither_withdraws_nor_sets_the_date(members, receiver, monkeypatch, error):
    north, _ = members
    old = served(receiver)
    days = [error]
    for module in (
        "transport.erasure_request",
        "patient.scheduling",
        "patient.erasure_record",
        "transport.disclosure_ledger",
    ):
        monkeypatch.setattr(f"agent.{module}.utc_now", lambda: datetime.now(UTC) + days[0] * DAY)
    erase(north, exclude(north))
    days[0] += 31
    for _ in range(2):
        north.restart()
        north.run(1)
        receiver.reconcile()
    (scheduled,) = read_scheduled(receiver.store.root)
    assert (served(receiver).name, scheduled.withdrawn_at) == (old.name, None)
    assert scheduled.deadline - scheduled.requested_at == 28 * DAY
    assert scheduled.deadline == requests(north)[0].agreed
    assert round((scheduled.deadline - datetime.now(UTC)) / DAY) == 28


def test_finished_erasure_stays_complete_if_a_later_list_names_its_patient_again(alone):
    first = pick(alone)
    erase(alone, first, days=0)
    alone.run(2)
    second = pick(alone)
    erase(alone, first, second)
    assert [record.is_complete for record in answer(alone, first).erasures] == [True]
    assert [record.is_complete for record in answer(alone, second).erasures] == [False]


def test_patient_of_no_upload_costs_no_withdrawal(members, receiver):
    north, _ = members
    north.run(1)
    new = north.files[0].with_name("new.png")
    Image.effect_noise((40, 40), 30).convert("RGB").save(new)
    north.write_manifest(new)
    patient = north.patients[new.read_bytes()]
    before = stored_digests(receiver)
    assert "nothing is withdrawn" in erase(north, patient)
    assert len(read_scheduled(receiver.store.root)) == 1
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


def test_unseen_id_is_excluded_but_the_command_fails_until_an_image_names_the_patient(alone, trainings):
    file, old = find_patient(alone)
    kept = shutil.move(file, alone.folder.with_name("kept.png"))
    alone.write_manifest()
    with (alone.folder / "manifest.csv").open("a") as manifest:
        manifest.write("\n,,merged,no")
    assert answer(alone, "merged").verdict is Verdict.NEVER_SEEN
    for options in ([], [UNKNOWN_ID]):
        with pytest.raises(DataError, match=r"never seen this ID.*another ID, erase that one; or add --image"):
            erase(alone, "merged", options=options)
        assert answer(alone, "merged").is_erased
        assert "never seen this ID beside an image" in missing(alone, "merged")
    assert not any(request.has_uploads for request in requests(alone))
    Image.effect_noise((40, 40), 30).save(stranger := kept.with_name("stranger.png"))
    with pytest.raises(DataError, match="image 1 of --image was never in the data"):
        erase(alone, "merged", images=[stranger])
    assert "permanently withdraws" in erase(alone, "merged", days=0, images=[kept])
    alone.run(2)
    assert (missing(alone, "merged"), answer(alone, old).is_erased) == ("", True)


def test_mistyped_id_does_not_repeat_a_forgotten_erasure(alone, capsys):
    state = alone.agent.state
    backup = back_up(state)
    erase(alone, pick(alone))
    (request,) = requests(alone)
    restore(state, backup)
    alone.restart()
    alone.run(1)
    show_patients(alone.agent.settings, ["anybody"], as_json=False)
    assert f"`datavector patient erase --repeat {request.name}`" in capsys.readouterr().out
    with pytest.raises(DataError, match="nothing is recorded"):
        erase(alone, "mistyped", repeats=request.name)
    with pytest.raises(ErasureForgotten):
        alone.run_once()
    erase(alone, "never exported", repeats=request.name, options=[UNKNOWN_ID])
    alone.restart()
    alone.run_once()


def test_command_that_is_killed_before_its_request_is_repeated_in_full(alone, capsys):
    add_patient(alone, "newcomer")
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(ErasureRequest, "record", Mock(side_effect=KeyboardInterrupt))
        with pytest.raises(KeyboardInterrupt):
            erase(alone, "newcomer")
    show_patients(alone.agent.settings, ["newcomer"], as_json=False)
    assert "run `datavector patient erase` again" in capsys.readouterr().out
    erase(alone, "newcomer")
    assert [bool(erasure.received) for erasure in answer(alone, "newcomer").erasures] == [True]


@pytest.mark.parametrize("is_later", [False, True], ids=["before the erasure", "after it"])
def test_objection_does_not_hide_the_erased_patients_other_id(alone, trainings, is_later):
    file, patient = find_patient(alone)
    other_file = add_patient(alone, "twin")
    alone.write_manifest(file)
    if is_later:
        erase(alone, patient)
    copy = shutil.copy(file, file.with_name("copy.png"))
    with (alone.folder / "manifest.csv").open("a") as manifest:
        manifest.write(f"\n{copy},{file.parent.name},twin,yes")
    if not is_later:
        assert "go too: twin" in erase(alone, patient)
    alone.restart()
    alone.run(2)
    assert {file, copy, other_file}.isdisjoint(trainings[-1])
    copy.unlink()
    alone.write_manifest()
    assert answer(alone, "twin").is_erased


def test_record_is_completed_although_the_id_has_passed_to_another_patient(alone, trainings):
    file, patient = find_patient(alone)
    erase(alone, patient, days=0)
    successor, name = find_patient(alone)
    names = [other for other in alone.patients.values() if other not in (patient, name)]
    others = [content for content, other in alone.patients.items() if other in names]
    alone.patients |= dict(zip(others, [*names[1:], name], strict=True))
    alone.patients |= {successor.read_bytes(): patient, file.read_bytes(): names[0]}
    alone.write_manifest()
    alone.restart()
    alone.run(3)
    assert (file in trainings[-1], successor in trainings[-1]) == (False, True)
    assert (missing(alone, patient), answer(alone, patient).is_passed_on) == ("", True)
    assert "SOMEBODY ELSE'S" in erase(alone, patient)


def test_unseen_id_does_not_hide_that_the_aggregator_has_not_confirmed(alone, capsys):
    with outage(), pytest.raises(DataError, match="patient 2 of 2"):
        erase(alone, pick(alone), "mistyped")
    assert "has NOT confirmed the request" in capsys.readouterr().out


def test_shared_blank_does_not_exclude_a_patient_who_is_out_of_the_data(alone):
    absent_file = add_patient(alone, "absent")
    add_patient(alone, "asking")
    blanks = {name: absent_file.with_name(f"blank-{name}.png") for name in ("absent", "asking")}

    def export(*names):
        with (alone.folder / "manifest.csv").open("a") as manifest:
            for name in names:
                Image.new("RGB", (40, 40)).save(blanks[name])
                manifest.write(f"\n{blanks[name]},{absent_file.parent.name},{name},yes")

    export("absent", "asking")
    alone.restart()
    alone.run(1)
    for file in (absent_file, *blanks.values()):
        file.unlink()
    alone.write_manifest()
    export("asking")
    erase(alone, "asking")
    assert (answer(alone, "asking").is_erased, answer(alone, "absent").is_erased) == (True, False)


def test_images_without_ids_are_named_by_their_files(hospital, trainings):
    north = hospital("north")
    north.run(1)
    file = trainings[0][0]
    assert "with 1 image" in erase(north, "request 7", images=[file])
    north.run(2)
    assert {*trainings[0]} - {*trainings[-1]} == {file}


def test_patient_who_left_with_a_trained_one_may_have_been_merged(members):
    north, _ = members
    (trained, _), (tested, patient) = find_patient(north), find_patient(north, "test")
    tested.unlink()
    north.write_manifest()
    assert answer(north, patient).doubts == []
    trained.unlink()
    north.write_manifest()
    erase(north, patient)
    assert requests(north)[0].vectors


def test_confirmation_names_the_other_ids_that_go_too(alone):
    file, patient = find_patient(alone)
    add_patient(alone, patient.replace("patient", "Patient-0"))
    copy = shutil.copy(file, file.with_name("copy.png"))
    with (alone.folder / "manifest.csv").open("a") as manifest:
        manifest.write(f"\n{copy},{file.parent.name},twin,yes")
    shown = []
    for options in ([], [OTHER_PERSON]):
        erase_patients(alone.agent.settings, Order([patient], DAY, options), lambda text: bool(shown.append(text)))
    spelling = patient.replace("patient", "Patient-0")
    assert [text.splitlines()[1].rpartition(": ")[2] for text in shown] == [f"{spelling}, twin", "twin"]
    assert (requests(alone), answer(alone, patient).is_erased) == ([], False)


def test_unknown_id_needs_its_option_and_counts_as_held(alone):
    north = alone
    start_new_catalogue(north.agent.state)
    with pytest.raises(DataError, match=UNKNOWN_ID):
        erase(north, "former")
    erase(north, "former", options=[UNKNOWN_ID])
    assert [bool(request.vectors) for request in requests(north)] == [False, True]
    assert answer(north, "former").erasures[-1].options == [UNKNOWN_ID]


@pytest.mark.parametrize("is_reachable", [True, False])
def test_uploads_that_the_ledger_lacks_are_listed_too(members, receiver, is_reachable):
    north, _ = members
    patient = pick(north)
    ledger = north.agent.state.ledger.path
    ledger.write_text(ledger.read_text().splitlines(True)[-1].replace('"visit"', '"rejoin"'))
    if is_reachable:
        erase(north, patient, days=0)
    else:
        with outage(), pytest.raises(DataVectorError, match="NOT confirmed"):
            erase(north, patient, days=0)
        keep_deadlines(north.agent)
    receiver.reconcile()
    (request,) = requests(north)
    assert (len(request.vectors), len(request.results), stored_digests(receiver)) == (1, 1, set())
    assert request.confirmed


@pytest.mark.parametrize("loss", ["backup", "new catalogue", "snapshot without a connection"])
def test_agent_that_has_lost_an_erasure_uses_no_image_until_it_is_repeated(members, receiver, trainings, caplog, loss):
    north, _ = members
    state = north.agent.state
    file, patient = find_patient(north)
    backup = back_up(state)
    snapshot = shutil.copytree(state.root, state.root.with_name("snapshot"), symlinks=True)
    erase(north, patient)
    (request,) = requests(north)
    if loss == "backup":
        restore(state, backup)
    elif loss == "new catalogue":
        start_new_catalogue(state)
    else:
        shutil.rmtree(state.root)
        snapshot.rename(state.root)
        north.configure(training=north.agent.settings.training.model_copy(update={"seed": 1}))
        with outage():
            north._loop._participant._prepare()
        with pytest.raises(ErasureForgotten):
            north._loop._participant._contribute()
    trainings.clear()
    north.restart()
    north.run(3)
    with pytest.raises(ErasureForgotten, match=f"{request} of {request.requested[:10]}"):
        north.run_once()
    assert (trainings, stored_digests(receiver)) == ([], listed_digests(request))
    with pytest.raises(UsageError, match=f"give one of {request.name}"):
        erase(north, patient, repeats="other")
    erase(north, patient, repeats=request.name)
    north.restart()
    north.run(2)
    assert file not in trainings[-1]
    assert [erasure.name for erasure in answer(north, patient).erasures] == [request.name]
    assert stored_digests(receiver) > listed_digests(request)


def test_restored_agent_finds_an_erasure_that_is_only_in_the_download(alone, monkeypatch):
    monkeypatch.setattr("aggregator.receiver.accounts.ERASURES_IN_ACCOUNT", 1)
    backup = back_up(alone.agent.state)
    for _ in range(2):
        erase(alone, pick(alone), days=0)
    names = {request.name for request in requests(alone) if request.confirmed}
    restore(alone.agent.state, backup)
    poll_aggregator(alone.agent, "")
    assert {request.name for request in requests(alone) if request.confirmed} == names
    assert len(names) == 2
    assert alone.agent.state.ledger.active_withdrawal(alone.agent.state.ledger.vectors()[0][0]) is None


def test_restored_aggregator_gets_the_request_with_the_call_that_confirms_it(alone, receiver, pass_days):
    erase(alone, pick(alone))
    (before,) = read_scheduled(receiver.store.root)
    pass_days(10)
    for path in receiver.store.root.glob("withdrawn/*"):
        path.unlink()
    marker = receiver.store.root / UNCONFIRMED_FOLDER / "north"
    marker.parent.mkdir()
    marker.touch()
    alone.run(2)
    (after,) = read_scheduled(receiver.store.root)
    assert (after.name, after.deadline, marker.exists()) == (requests(alone)[0].name, before.deadline, False)


def test_aggregator_that_ignores_the_request_confirms_nothing(alone, monkeypatch):
    monkeypatch.setattr("aggregator.receiver.accounts.Accounts.accept", lambda *_, **__: None)
    patient = pick(alone)
    with pytest.raises(DataVectorError, match=r"NOT confirmed.*does not know"):
        erase(alone, patient)
    alone.run(2)
    assert unconfirmed_deadline(alone.agent.state.ledger) == requests(alone)[0].deadline.timestamp()
    assert "has NOT confirmed the request" in missing(alone, patient)


@pytest.mark.parametrize("command", ["erase", "withdraw"])
def test_full_state_disk_blocks_no_withdrawal(alone, receiver, monkeypatch, command):
    reserve = alone.agent.state.root / RESERVE_FILE
    write_all = disclosure_ledger._write_all

    def write_unless_full(*arguments):
        if reserve.exists():
            raise OSError(errno.ENOSPC, "No space left on device")
        write_all(*arguments)

    patient = pick(alone)
    assert reserve.stat().st_size > alone.agent.state.catalogue.stat().st_size
    monkeypatch.setattr(disclosure_ledger, "_write_all", write_unless_full)
    erase(alone, patient, days=0) if command == "erase" else withdraw(alone.agent.settings, base_digest="", reason="")
    receiver.reconcile()
    assert stored_digests(receiver) == set()


def test_upload_under_a_former_name_is_refused(alone, hospital):
    north, south = alone, hospital("south")
    patient = exclude(north)
    north.configure(tls=south.agent.settings.tls)
    with pytest.raises(Refused, match="another name"):
        erase(north, patient)


def test_hospital_that_only_evaluates_withdraws_its_results(evaluator, receiver):
    west = evaluator
    ledger = west.agent.state.ledger
    patient = pick(west, "test")
    version = served(receiver).name
    assert "withdraws, now: the evaluation results of 1 version\nThat revokes: no model" in erase(west, patient)
    assert requests(west)[0].confirmed
    receiver.reconcile()
    assert (served(receiver).name, receiver.store.evaluators(version)) == (version, {"north", "south"})
    west.run(2)
    assert (ledger.active_results(), ledger.active_withdrawal("")) == ([], None)
    assert answer(west, patient).erasures[0].is_complete


def test_results_under_a_former_name_are_refused(evaluator):
    state = evaluator.agent.state
    Identity.read(state).write(state, former_evaluations=frozenset(state.ledger.active_results()))
    with pytest.raises(Refused, match="another name"):
        erase(evaluator, pick(evaluator, "test"))


def test_command_reads_standard_input_and_needs_yes_without_a_terminal(alone, tmp_path):
    north = alone
    patient = exclude(north)
    settings = north.agent.settings
    values = {"aggregator": settings.aggregator, "state": settings.state, "data.path": north.folder}
    values |= {f"tls.{name}": getattr(settings.tls, name) for name in ("certificate", "key", "ca")}
    options = [f"--set={name}={value}" for name, value in {**values, "data.consent.consent": "yes"}.items()]

    def run(*arguments):
        return CliRunner().invoke(command_line(), ["patient", *arguments, *options], input=f"{patient}\n")

    assert isinstance(run("erase", "-").exception, UsageError)
    assert requests(north) == []
    result = run("erase", "-", "--yes")
    assert 27 * DAY < requests(north)[0].deadline - datetime.now(UTC) <= 28 * DAY
    assert (result.exit_code, patient in result.output) == (0, False)
    assert run("show", "-").output.startswith(f"Patient {patient}: used; the erasure is NOT finished\nErasure ")
    assert json.loads(run("show", "-", "--json").stdout)["erasures"][0]["is_complete"] is False
    assert isinstance(run("readmit", "-").exception, UsageError)
    assert "is readmitted" in run("readmit", "-", "--yes").output


def test_image_that_only_an_unanswered_row_names_excludes_its_copy(alone):
    copy = shutil.copy(alone.files[0], alone.files[0].with_name("copy.png"))
    with (alone.folder / "manifest.csv").open("a") as manifest:
        manifest.write(f"\n{copy},{copy.parent.name},newcomer,")  # an objection would exclude the copies too
    erase(alone, "newcomer")
    assert answer(alone, alone.patients[copy.read_bytes()]).is_erased


def test_misspelt_id_is_refused_and_a_used_spelling_counts_as_the_patient(alone):
    spelling = exclude(alone).replace("patient", "Patient_")
    with pytest.raises(DataError, match="only another spelling"):
        erase(alone, spelling, options=[UNKNOWN_ID, OTHER_PERSON])
    new = alone.files[0].with_name("new.png")
    Image.effect_noise((40, 40), 30).convert("RGB").save(new)
    alone.patients[new.read_bytes()] = spelling
    alone.write_manifest(new)
    assert "nothing is withdrawn" in erase(alone, spelling, options=[OTHER_PERSON])
    assert "permanently withdraws" in erase(alone, spelling, days=0)
    assert "own model" in missing(alone, spelling)


def test_unknown_counts_as_held_although_no_upload_is_named(alone):
    state = alone.agent.state
    note(state, whole=False)
    assert answer(alone, "former").patient.uploads == []
    assert "permanently withdraws" in erase(alone, "former", options=[UNKNOWN_ID])


def test_erasure_under_another_spelling_lists_what_may_hold_the_patient(alone):
    patient = pick(alone)
    start_new_catalogue(alone.agent.state)
    erase(alone, patient.upper())
    assert requests(alone)[0].vectors


def test_erasure_of_an_unseen_id_does_not_cover_the_patient_who_then_appears(alone):
    start_new_catalogue(alone.agent.state)
    with pytest.raises(DataError, match="never seen"):
        erase(alone, "late")
    add_patient(alone, "late")
    assert "`datavector patient erase` again" in missing(alone, "late")
    erase(alone, "late")
    assert requests(alone)[-1].vectors


def test_lost_catalogue_holds_up_no_erasure_and_stays_lost(alone, receiver):
    patient = pick(alone)
    alone.agent.state.catalogue.write_text("{")
    erase(alone, patient, days=0, options=[UNKNOWN_ID])
    receiver.reconcile()
    assert (stored_digests(receiver), alone.agent.state.images.exists()) == (set(), False)
    with pytest.raises(CatalogueLost):
        alone.run_once()


def test_request_is_found_again_although_the_patient_record_was_damaged(alone):
    start_new_catalogue(alone.agent.state)
    erase(alone, "former", options=[UNKNOWN_ID])
    assert len(answer(alone, "former").erasures) == 1


@pytest.mark.parametrize(("text", "damage"), [('"said"', "\0\0"), ('"deadline"', '"deadlinf"')], ids=["line", "key"])
def test_damaged_line_does_not_lose_the_deadline(alone, text, damage):
    with outage(), pytest.raises(DataVectorError, match="NOT confirmed"):
        erase(alone, exclude(alone))
    ledger = alone.agent.state.ledger
    deadline = unconfirmed_deadline(ledger)
    before, entry, after = ledger.path.read_text().partition('"what": "erasure"')
    ledger.path.write_text(before + entry + after.replace(text, damage, 1))
    assert unconfirmed_deadline(StateFolder(ledger.path.parent).ledger) == deadline > 0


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


def test_earlier_withdrawal_counts_only_once_it_is_confirmed(alone):
    patient = exclude(alone)
    alone.agent.state.ledger.decide(EntryKind.WITHDRAWAL)
    with outage(), pytest.raises(DataVectorError, match="NOT confirmed"):
        erase(alone, patient)
    assert not requests(alone)[0].has_uploads
    assert "has not confirmed an earlier withdrawal" in missing(alone, patient)
    keep_deadlines(alone.agent)
    assert "confirmed" not in missing(alone, patient)


def test_repeat_finishes_a_withdrawal_that_an_outage_has_left_unconfirmed(alone):
    patient = exclude(alone)
    with outage("RepeatWithdrawal"), pytest.raises(DataVectorError, match="NOT confirmed"):
        erase(alone, patient, days=0)
    assert "has NOT confirmed" in missing(alone, patient)
    assert unconfirmed_deadline(alone.agent.state.ledger) > 0
    erase(alone, patient, days=0)
    (request,) = requests(alone)
    assert request.confirmed


def test_running_agent_confirms_what_a_killed_command_has_withdrawn(alone, monkeypatch):
    alone.run(1)
    monkeypatch.setattr("agent.patient.erase.send_withdrawals", Mock(side_effect=KeyboardInterrupt))
    with pytest.raises(KeyboardInterrupt):
        erase(alone, exclude(alone), days=0)
    alone.run(1)
    assert requests(alone)[0].confirmed


def test_withdraw_finishes_a_request_only_under_the_name_that_sent_its_uploads(alone, hospital):
    erase(alone, exclude(alone))
    renamed = alone.agent.settings.model_copy(update={"tls": hospital("south").agent.settings.tls})
    with pytest.raises(DataVectorError, match="NOT withdrawn"):
        withdraw(renamed, base_digest="", reason="")
    assert not requests(alone)[0].confirmed
    withdraw(alone.agent.settings, base_digest="", reason="")
    assert unconfirmed_deadline(alone.agent.state.ledger) == 0
    rejoin(alone.agent.settings, base_digest="")
    alone.run(3)
    assert alone.agent.state.ledger.active_vectors()


def test_replay_under_another_name_confirms_nothing(alone, hospital, pass_days):
    with outage(), pytest.raises(DataVectorError, match="NOT confirmed"):
        erase(alone, exclude(alone))
    pass_days(29)
    renamed = alone.agent.settings.model_copy(update={"tls": hospital("south").agent.settings.tls})
    with runtime.open_agent(renamed) as agent:
        keep_deadlines(agent)
    assert [(bool(request.withdrawn), request.confirmed) for request in requests(alone)] == [(False, "")]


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

    erase_patients(alone.agent.settings, Order([pick(alone)], 28 * DAY), is_confirmed)
    assert len(requests(alone)[0].vectors) == 2


def test_upload_with_the_patient_that_no_request_lists_calls_for_another(alone):
    patient = exclude(alone)
    with outage(), pytest.raises(DataVectorError, match="NOT confirmed"):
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
    assert [(bool(request.withdrawn), request.confirmed) for request in requests(north)] == [(False, "")]
    assert not north.agent.state.serves_personalised_model
    north.restart()
    north.run(1)
    assert requests(north)[0].confirmed


def test_agent_that_cannot_start_sends_the_request(alone, monkeypatch):
    with outage(), pytest.raises(DataVectorError, match="NOT confirmed"):
        erase(alone, exclude(alone))
    for name in ("configure_logging", "redact_labels"):  # they would outlast this test
        monkeypatch.setattr(main, name, lambda *_: None)
    with pytest.raises(DataVectorError):
        main.run(alone.agent.settings.model_copy(update={"datasheet": alone.folder / "missing.toml"}), once=True)
    assert requests(alone)[0].received


def test_offline_hospital_replaces_its_uploads_first(members, make_a_trip, receiver, pass_days, monkeypatch):
    north, south = members
    monkeypatch.setattr("aggregator.receiver.accounts.ERASURES_IN_ACCOUNT", 1)
    later = Erasure(name="z", requested=2**32, base_digests=["sha256:" + 64 * "0"])  # of the hospital's other agent
    north.agent.client.replay_withdrawals([later])  # it moves the next one into the download
    make_a_trip()
    patient = pick(north)
    with pytest.raises(DataVectorError, match="NOT confirmed"):
        erase(north, patient)
    (request,) = requests(north)
    assert listed_digests(request) == stored_digests(receiver)
    assert "has NOT confirmed" in missing(north, patient)
    for trip in range(7):
        pass_days(trip / 2)
        make_a_trip()
        receiver.reconcile()
        south.run(1)
        receiver.reconcile()
        assert not served(receiver).status.is_interim
    assert missing(north, patient) == ""
    assert served(receiver).hospitals == ("north", "south")
    assert stored_digests(receiver).isdisjoint(listed_digests(request))


def test_spooled_work_stays_out_of_the_bundle_once_it_is_withdrawn(tmp_path):
    ledger = StateFolder(tmp_path).ledger
    ledger.append(Entry(timestamp(), "written", EntryKind.VECTOR, 1, "first", "a letter", "base"))
    request = ErasureRequest(name="a", deadline=datetime.now(UTC), patients=[], vectors=[("base", "first")])
    request.record_withdrawal(ledger)
    assert not ledger.may_send("first")


def test_retraining_that_is_asked_for_again_gives_another_vector(without_retraining, north):
    north.run(2)
    phase = north._loop._participant.phase
    request = RetrainingRequest.from_message(Network(last_sequence=1))
    guard = ConsentGuard(north.agent.settings, phase.inputs.base, north.agent.stop)
    retrain(north.agent, phase.inputs, request, phase.vector, guard)
    erase(north, exclude(north), days=0)
    retrain(north.agent, phase.inputs, request, phase.vector, guard)
    assert len(north.agent.state.ledger.active_vectors()) == 1


def test_record_waits_for_the_copies_of_the_images_of_this_patient_alone(alone, receiver, caplog):
    patient = exclude(alone)
    erase(alone, patient)
    assert "so let it run; the aggregator withdraws the uploads once it serves a model" in missing(alone, patient)
    receiver.reconcile()
    alone.run(3)
    assert "earlier uploads still contain" not in caplog.text
    (record,) = answer(alone, patient).erasures
    assert (record.is_complete, record.is_late) == (True, False)
    exclude(alone)
    assert missing(alone, patient) == ""


def test_record_says_that_the_deadline_was_missed(alone):
    patient = exclude(alone)
    with outage(), pytest.raises(DataVectorError, match="NOT confirmed"):
        erase(alone, patient, days=-1)
    for _ in range(2):
        assert "MISSED" in "".join(answer(alone, patient).erasures[0].describe())
        alone.run(1)
    assert requests(alone)[0].confirmed
