"""What `patient show` and `lineage` say after real agents have trained, evaluated, personalised and withdrawn."""

import json
import re
import shutil
import stat

import pytest

from agent.catalogue.tables import Use
from agent.catalogue_file import read_catalogue
from agent.patient.answer import PatientLookup, Verdict
from agent.patient.show import show_patients
from agent.releases.personalised_folder import PersonalisedFolder
from agent.settings import Training
from agent.state_folder import BACKUP_FILES
from agent.transport.disclosure_ledger import EntryKind
from agent.withdrawal import print_uses, rejoin, withdraw
from datavector.data.image_identity import path_digest
from datavector.pki.authority import issue_hospital
from tests.integration.conftest import draw_images


@pytest.fixture(autouse=True)
def no_signal_handlers(monkeypatch):
    monkeypatch.setattr("signal.signal", lambda *_: None)


@pytest.fixture
def north(consenting):
    """A hospital that has uploaded its first vector."""
    north = consenting("north")
    north.run(1)
    return north


def withdraw_all(hospital):
    (hospital.agent.state.root / ".datavector-agent").touch()
    withdraw(hospital.agent.settings, base_digest="", reason="")


def ask(hospital, patient):
    return PatientLookup(hospital.agent.settings).answer(patient)


def first_in(hospital, split):
    """Return a file of this split, and its patient."""
    catalogue = read_catalogue(hospital.agent.state)
    files = {sample.files[0] for sample in catalogue.roster.samples if sample.split == split}
    file = next(file for file in hospital.files if catalogue.digest(path_digest(file)) in files)
    return file, hospital.patients[file.read_bytes()]


def add_patient(hospital, name):
    """Add an image that waits."""
    folder = hospital.folder.with_name(f"new-{len(hospital.patients)}")
    draw_images(folder, seed=1000 + len(hospital.patients), images=2)
    new = min(folder.rglob("*.png"))
    file = new.rename(hospital.folder / new.parent.name / f"new-{len(hospital.patients)}.png")
    hospital.patients[file.read_bytes()] = name
    hospital.write_manifest()
    return file


def restore(state, files):
    shutil.rmtree(state.root)
    state.root.mkdir()
    for name, content in files.items():
        (state.root / name).write_bytes(content)


def back_up(state):
    return {name: (state.root / name).read_bytes() for name in BACKUP_FILES if (state.root / name).exists()}


def test_patient_is_followed_from_the_upload_to_the_withdrawal(members, capsys):
    north, _ = members
    state = north.agent.state
    north.run_once()
    file, patient = first_in(north, "train")
    trained = ask(north, patient).patient
    assert [image.status for image in trained.images] == ["in the training split, and trained on"]
    holders = {(upload.kind, *upload.uses) for upload in trained.uploads}
    assert holders == {("vector", Use.TRAINING), ("evaluation", Use.TRAINING)}, "the results have a baseline"
    tested = ask(north, first_in(north, "test")[1]).patient
    assert {(upload.kind, *upload.uses) for upload in tested.uploads} == {("evaluation", Use.TEST)}
    for finding in (trained, tested):
        assert [(fit.name, fit.is_stored) for fit in finding.personalised_models] == [
            (PersonalisedFolder(state.personalised).served, True)
        ]

    # The patient leaves the export. A later fit reads no image of the patient, but has the hospital's own network.
    file.unlink()
    north.write_manifest()
    state.last_fit.unlink()
    north.run_once()
    left = ask(north, patient)
    assert (left.verdict, left.doubts, left.patient.images) == (Verdict.USED, [], [])
    assert left.patient.uploads == trained.uploads
    assert [fit.uses for fit in left.patient.personalised_models if fit.is_stored] == [[Use.TRAINING]]

    capsys.readouterr()
    withdraw_all(north)
    (line,) = (line for line in capsys.readouterr().out.splitlines() if "own model" in line)
    assert {*line.rpartition(": ")[2].split(", ")} >= {str(state.vector), str(state.training)}
    withdrawn = ask(north, patient).patient
    decision = next(entry for entry in state.ledger.entries() if entry.what == EntryKind.WITHDRAWAL)
    assert {upload.withdrawn for upload in withdrawn.uploads} == {decision.time}
    assert all(upload.confirmed for upload in withdrawn.uploads)
    assert not any(fit.is_stored for fit in withdrawn.personalised_models)


def test_answer_changes_nothing_and_no_file_has_an_id(north, capsys):
    state = north.agent.state
    add_patient(north, "waiting-patient")
    north.agent.settings = north.agent.settings.model_copy(update={"aggregator": "localhost:1"})

    def snapshot():
        return {path: path.stat().st_mtime_ns for path in (state.root, *state.root.rglob("*"))}

    before = snapshot()
    capsys.readouterr()
    show_patients(north.agent.settings, ["patient11", "waiting-patient", "patient999"], as_json=True)
    answers = [*map(json.loads, capsys.readouterr().out.splitlines())]
    assert [answer["verdict"] for answer in answers] == ["used", "not used", "never seen"]
    assert snapshot() == before
    assert not [file for file in state.root.glob("*.*") if b"patient11" in file.read_bytes()]
    assert stat.S_IMODE(state.catalogue.stat().st_mode) == 0o600


def test_other_spelling_is_shown_apart(consenting):
    north = consenting("north")
    north.patients = {
        file.read_bytes(): "1-12" if number == 0 else f"p{number}" for number, file in enumerate(north.files)
    }
    north.write_manifest()
    north.restart(test=0)
    north.run(1)
    add_patient(north, "11-2")
    answer = ask(north, "11-2")
    assert (answer.verdict, answer.patient.uses) == (Verdict.UNKNOWN, [])
    assert answer.other_spellings == [ask(north, "1-12").patient]
    assert answer.other_spellings[0].uses == [Use.TRAINING]


def test_corrected_id_is_followed_and_new_pseudonyms_leave_the_others_unknown(north):
    file, _ = first_in(north, "train")
    add_patient(north, "waiting")
    north.patients[file.read_bytes()] = "corrected"
    north.write_manifest(file)
    assert [ask(north, name).verdict for name in ("corrected", "waiting")] == [Verdict.USED, Verdict.NOT_USED]
    north.patients = {content: f"new-{name}" for content, name in north.patients.items()}
    north.write_manifest()
    assert [ask(north, name).verdict for name in ("new-corrected", "new-waiting")] == [Verdict.USED, Verdict.UNKNOWN]


def test_without_ids_everybody_is_unknown(hospital):
    north = hospital("north")
    north.run(1)
    answer = ask(north, "patient1")
    assert (answer.verdict, answer.doubts) == (Verdict.UNKNOWN, ["images without a patient ID were used"])
    assert [upload.uses for upload in answer.patient.uploads] == [()]


@pytest.mark.parametrize(("lost", "verdict"), [("catalogue.sqlite", Verdict.UNKNOWN), ("ledger.jsonl", Verdict.USED)])
def test_lost_file_leaves_the_unfound_unknown(north, lost, verdict):
    add_patient(north, "waiting")
    _, patient = first_in(north, "train")
    (north.agent.state.root / lost).unlink()
    assert [ask(north, name).verdict for name in (patient, "waiting")] == [verdict, Verdict.UNKNOWN]


def test_show_records_that_two_ids_were_merged(north):
    file, _ = first_in(north, "train")
    add_patient(north, "other")
    north.patients[file.read_bytes()] = "other"
    north.write_manifest()
    show_patients(north.agent.settings, ["other"], as_json=True)
    file.unlink()
    north.write_manifest()
    assert ask(north, "other").verdict is Verdict.USED


def test_ledger_without_its_last_upload_does_not_clear_a_patient(north):
    north.agent.state.ledger.path.unlink()
    north.agent.state.ledger.decide(EntryKind.REJOIN)
    assert ask(north, first_in(north, "train")[1]).verdict is Verdict.USED


@pytest.mark.parametrize("is_outdated", [False, True])
def test_restored_folder_answers_as_before_unless_it_lacks_a_vector(north, is_outdated):
    backup = back_up(north.agent.state)
    if is_outdated:
        file = add_patient(north, "passing")
        north.run_once()
        file.unlink()
        north.write_manifest()
    restore(north.agent.state, backup)
    north.run_once()
    assert ask(north, "passing").verdict is (Verdict.UNKNOWN if is_outdated else Verdict.NEVER_SEEN)
    assert ask(north, first_in(north, "train")[1]).verdict is Verdict.USED


def test_evaluator_remembers_an_excluded_patient_and_doubts_once_it_has_lost_an_upload(members, consenting, authority):
    issue_hospital(authority, "east")
    east = consenting("east")
    east.configure(training=Training(enabled=False, device="cpu"))
    before_the_upload = back_up(east.agent.state)
    east.run_once()
    file, patient = first_in(east, "test")
    file.unlink()
    east.write_manifest()
    east.run_once()
    assert ask(east, patient).patient.uses == [Use.TEST]
    assert ask(east, "nobody").verdict is Verdict.NEVER_SEEN
    restore(east.agent.state, back_up(east.agent.state))
    assert ask(east, "nobody").verdict is Verdict.UNKNOWN
    east.run_once()
    assert [ask(east, name).verdict for name in (patient, "nobody")] == [Verdict.USED, Verdict.NEVER_SEEN]
    restore(east.agent.state, before_the_upload)
    east.run_once()
    assert [ask(east, name).verdict for name in (patient, "nobody")] == [Verdict.UNKNOWN, Verdict.UNKNOWN]


def test_withdrawal_is_unconfirmed_until_the_aggregator_has_heard_of_it(north):
    _, patient = first_in(north, "train")
    north.agent.state.ledger.decide(EntryKind.WITHDRAWAL)
    uploads = ask(north, patient).patient.uploads
    assert {(bool(upload.withdrawn), bool(upload.confirmed)) for upload in uploads} == {(True, False)}
    north.agent.client.replay_withdrawals()
    assert all(upload.confirmed for upload in ask(north, patient).patient.uploads)


def test_lineage_tells_what_is_withdrawn_from_what_is_in_force(members, receiver, take_turns, capsys):
    north, south = members

    def lineage():
        capsys.readouterr()
        print_uses(north.agent.settings)
        output = capsys.readouterr().out
        in_force = "\n".join(line for line in output.splitlines() if re.search("contributed to|unless revoked", line))
        return {*re.findall(r"(?:north|small)-\w+", in_force)}, output

    earlier, _ = lineage()
    withdraw_all(north)
    receiver.reconcile()
    in_force, output = lineage()
    (vector,) = (name for name in earlier if name.startswith("north"))
    time = north.agent.state.ledger.decisions()[0].time
    assert in_force == set()
    assert f"vector {vector}: withdrawn on {time}\n" in output
    assert f"revoked: {', '.join(sorted(earlier - {vector}))}\n" in output
    assert "datavector withdraw" not in output

    rejoin(north.agent.settings, base_digest="")
    north.configure(training=Training(epochs=1, seed=1, device="cpu"))
    take_turns(north, south, rounds=2)
    in_force, output = lineage()
    assert in_force
    assert in_force.isdisjoint(earlier)
    assert f"vector {vector}: withdrawn on {time}\n" in output
