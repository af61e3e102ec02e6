"""What an objection costs and deletes, and what the agent does if it cannot tell. See also ../histories."""

import shutil
from unittest.mock import Mock

import pytest
from PIL import Image

import datavector.training.train
from agent.catalogue.roster import Roster
from agent.catalogue_file import editing_catalogue, read_catalogue
from agent.consent.errors import ConsentUnknown
from agent.consent.guard import EARLIER_UPLOADS
from agent.participant.preparation import preview_images
from agent.patient.answer import PatientLookup, Verdict
from agent.patient.erase import erase_patients
from agent.patient.plan import Order
from agent.patient.readmit import readmit_patient
from agent.training import retraining
from aggregator.resources.version import newest_served
from datavector.artifacts.base_model import BaseModelFolder
from datavector.data import ImageDataset, ImageRecord, parallel_decode
from datavector.errors import DataError, UsageError
from datavector.wire.causes import Cause
from tests.agent.participant.test_patient_show import first_in


def state_files(hospital):
    root = hospital.agent.state.root
    return {str(path.relative_to(root)): path.read_bytes() for path in root.rglob("*") if path.is_file()}


def decoded_pixels(hospital, file) -> bytes:
    base = BaseModelFolder.load(next(hospital.agent.state.root.glob("bases/*/")))
    images = ImageDataset([ImageRecord(file, (file.parent.name,))], base.classes).decode(base.input)
    return images.images.numpy().tobytes()


def add_image(hospital):
    first = hospital.files[0]
    Image.open(first).rotate(90).save(first.with_stem("new"))
    hospital.write_manifest()


@pytest.mark.parametrize("once", [False, True])
def test_objection_before_each_connection_costs_no_first_vector(consenting, receiver, trainings, once):
    north, south = (consenting(name, watch=True) for name in ("north", "south"))
    for connection in range(5):
        north.write_manifest(trainings[0][20 * connection] if trainings else north.files[0])
        earlier = len(trainings)
        for member in (north, south):
            member.run_once() if once else member.run(1)
            receiver.reconcile()
        assert north.objectors.isdisjoint(file for files in trainings[earlier:] for file in files)
    served = newest_served(receiver.registry.versions())
    assert (served.hospitals, served.spec.generation, served.status.is_last) == (("north", "south"), 1, True)
    assert (north.first_vectors, south.first_vectors) == (1, 1)

    add_image(south)
    for member in (south, north):
        member.run_once() if once else member.run(1)
        receiver.reconcile()
    assert north.first_vectors == 2, "the next update replaces the vector"


def test_retraining_keeps_the_old_splits_after_a_restart_and_logs_the_objection_once(north, trainings, caplog):
    objector, *others = trainings[0]
    north.write_manifest(objector)
    add_image(north)
    for _ in range(2):
        north.run_once()
    assert trainings[2:] == [others]
    assert caplog.text.count(EARLIER_UPLOADS) == 1
    assert str(objector) not in caplog.text


def test_renamed_files_are_no_objection(north, trainings, caplog):
    for file in trainings[0][:30]:
        file.rename(file.with_stem(f"z{file.stem}"))
    north.write_manifest()
    north.run_once()
    assert (north.first_vectors, len(trainings[-1])) == (1, len(trainings[0]))
    assert EARLIER_UPLOADS not in caplog.text


def test_objection_erases_derived_files(members):
    north, _ = members
    north.configure(personalised_model=False)
    before = state_files(north)
    derived = {name for name in before if name.startswith(("baselines/", "evaluation."))}
    assert {name.partition("/")[0] for name in derived} >= {"baselines", "evaluation.html"}
    north.write_manifest(first_in(north, "train")[0])
    north.run_once()
    after = state_files(north)
    unchanged = {name for name in before if before[name] == after.get(name)}
    assert unchanged.isdisjoint(derived)
    assert unchanged >= {"vector.safetensors", "ledger.jsonl", "training/tuned.safetensors"}
    assert any(name.startswith("training/own-") for name in unchanged)


@pytest.mark.parametrize("trouble", ["no manifest", "no column", "a third objects"])
def test_agent_that_cannot_tell_sends_and_discards_nothing(north, trouble, caplog):
    before, roster = state_files(north), read_catalogue(north.agent.state).roster
    manifest = north.folder / "manifest.csv"
    intact = manifest.read_text()
    if trouble == "no manifest":
        manifest.unlink()
    elif trouble == "no column":
        manifest.write_text(intact.replace("consent", "remark"))
    else:
        north.write_manifest(*north.files[::3])
    north.run()
    changed = {name for name, _ in state_files(north).items() ^ before.items()}
    assert changed <= {"files.json", "catalogue.sqlite"}  # a cache of digests, and the remembered objections
    assert (read_catalogue(north.agent.state).roster, north.status.failure) == (roster, Cause.IMAGES)
    assert "consent cannot be checked" in caplog.text
    with pytest.raises(ConsentUnknown):
        north.run_once()
    manifest.write_text(intact)
    north.run_once()
    assert (north.first_vectors, len(north.agent.state.ledger.vectors())) == (1, 2)


def test_large_loss_is_an_objection_with_allow_fewer_images(north, trainings):
    north.write_manifest(*north.files[::3])
    north.restart(allow_fewer_images=True)
    north.run(1)
    assert trainings[2:] == [[file for file in trainings[0] if file not in north.objectors]]


@pytest.mark.parametrize("trains", [True, False])
def test_unread_consent_column_stops_the_agent_before_it_sends_anything(hospital, trains):
    north = hospital("north", watch=False)
    training = north.agent.settings.training.model_copy(update={"enabled": trains})
    north.agent.settings = north.agent.settings.model_copy(update={"training": training})
    north.write_manifest(north.files[0])
    with pytest.raises(ConsentUnknown, match="no setting reads 'consent'"):
        north.run_once()
    assert not north.agent.state.ledger.entries()


def test_manifest_is_given_up_only_on_purpose(hospital):
    north = hospital("north")
    north.write_manifest()
    north.restart(ignore_columns=("consent",))
    north.run_once()
    (north.folder / "manifest.csv").unlink()
    with pytest.raises(ConsentUnknown) as raised:
        north.run_once()
    assert f"delete {north.agent.state.manifest_marker}" in raised.value.remedy
    north.agent.state.manifest_marker.unlink()
    north.run_once()


def test_idle_poll_reads_no_index(north, monkeypatch):
    north.run(1)
    read = Mock(wraps=ImageDataset.read)
    monkeypatch.setattr(ImageDataset, "read", read)
    north.run()
    assert not read.called


def test_preflight_erases_nothing_beside_a_running_agent(north, trainings):
    north.write_manifest(trainings[0][0])
    before = state_files(north)
    (policy,) = north.agent.client.describe().policies
    preview_images(north.agent, BaseModelFolder.load(north.agent.state.base(policy.base_digest)), policy)
    assert state_files(north) == before


def test_objection_is_honoured_without_a_roster_as_after_an_upgrade(north, trainings):
    with editing_catalogue(north.agent.state) as catalogue:
        catalogue.roster = Roster()
    north.write_manifest(trainings[0][0])
    north.run_once()
    assert north.first_vectors == 2
    assert north.objectors.isdisjoint(file for files in trainings[2:] for file in files)


@pytest.mark.parametrize(
    ("change", "reason"),
    [
        ("new image", ""),
        ("renaming", ""),
        ("objection in the test split", ""),
        ("objection", "some of its images are excluded"),
        ("relabelling", "the labels of 1 image have changed"),
    ],
)
def test_training_restarts_only_for_its_own_images(consenting, trainings, caplog, change, reason):
    north = consenting("north", epochs=2)
    north.agent.metrics.epoch.set = lambda _: north.agent.stop.set()
    north.run(1)
    trained = trainings[0][0]
    if change == "new image":
        add_image(north)
    elif change in ("renaming", "relabelling"):
        trained.rename((trained if change == "renaming" else north.files[-1]).with_stem("moved"))
        north.write_manifest()
    else:
        north.write_manifest(trained if change == "objection" else min({*north.files} - {*trainings[0]}))
    caplog.clear()
    north.run_once()
    assert (north.first_vectors, "epoch 1 of" in caplog.text) == (1, bool(reason))
    assert (f"starts from the beginning, because {reason}" in caplog.text) == bool(reason)


@pytest.mark.parametrize("is_cached", [True, False])
def test_task_reads_no_objector_who_takes_another_name_meanwhile(north, trainings, monkeypatch, tmp_path, is_cached):
    objector, other, *_ = trainings[0]
    north.write_manifest(objector)
    train_and_subtract = retraining.train_and_subtract
    refused, allowed = (decoded_pixels(north, file) for file in (objector, other))
    read = set()

    def swap_names_and_train(*arguments, **options):
        if objector in north.objectors:
            if not is_cached:
                shutil.rmtree(north.agent.state.images)
            parked = objector.rename(tmp_path / "parked")
            other.rename(objector)
            north.objectors = {parked.rename(other)}
            north.write_manifest()
        trained = train_and_subtract(*arguments, **options)
        read.update(image.tobytes() for image in trained.images.images.numpy())
        return trained

    monkeypatch.setattr(retraining, "train_and_subtract", swap_names_and_train)
    north.run_once()
    assert (refused in read, allowed in read, len(north.agent.state.ledger.vectors())) == (False, True, 2)


def test_objection_erases_only_the_objectors_pixels_and_decodes_nothing(north, trainings, monkeypatch):
    north.run(1)
    objector, other = (decoded_pixels(north, file) for file in trainings[0][:2])
    north.write_manifest(trainings[0][0])
    monkeypatch.delattr(parallel_decode, "read_pixels")
    north.run_once()
    stored = b"".join(state_files(north).values())
    assert (objector in stored, other in stored) == (False, True)
    trainings[0][1].rename(north.files[-1].with_stem("relabelled"))
    north.write_manifest()
    north.run_once()
    assert north.first_vectors == 2


def test_long_training_ends_at_an_objection_and_reports_the_third_restart(consenting, trainings, monkeypatch, caplog):
    monkeypatch.setattr("agent.consent.guard.TRAINING_CHECK_SECONDS", 0)
    north = consenting("north", epochs=2)
    north.agent.metrics.epoch.set = lambda _: north.write_manifest(trainings[-1][0])
    north.run(3)
    assert (len(trainings), "epoch 2 of" in caplog.text, north.status.failure) == (3, False, "")
    assert caplog.text.count("apply objections in batches") == 1

    failures = []
    train = datavector.training.train.train

    def note_failure_and_train(*arguments, **options):
        failures.append(north.status.failure)
        return train(*arguments, **options)

    monkeypatch.setattr(datavector.training.train, "train", note_failure_and_train)
    north.run_once()
    assert (failures, north.first_vectors, north.status.failure) == ([Cause.OTHER], 1, "")


def test_objection_between_updates_replaces_the_vector_in_the_next_one(consenting, receiver, trainings):
    north, south = (consenting(name) for name in ("north", "south"))
    for member in 4 * (north, south):
        member.run_once()
        receiver.reconcile()
    north.write_manifest(trainings[0][0])
    add_image(south)
    for member in (south, north):
        member.run_once()
        receiver.reconcile()
    assert north.first_vectors == 2


def test_refusal_of_a_placeholder_id_erases_nothing(north):
    north.patients |= {file.read_bytes(): "0" for file in north.files[::4]}
    north.write_manifest(north.files[0])
    north.restart(allow_fewer_images=True)
    roster = north.agent.state.catalogue.read_bytes()
    with pytest.raises(ConsentUnknown, match=r"row 2: .*over a fifth"):
        north.run_once()
    assert north.agent.state.catalogue.read_bytes() == roster


def test_objector_stays_out_without_the_row_until_a_readmission(consenting, trainings, caplog):
    caplog.set_level("INFO")
    north = consenting("north", watch=True)
    refused, other = north.files[:2]
    patient = north.patients[other.read_bytes()] = north.patients[refused.read_bytes()]
    north.write_manifest(refused)
    north.restart(test=0)
    north.run_once()
    with pytest.raises(UsageError, match="objects"):
        readmit_patient(north.agent.settings, patient, lambda _: True)
    refused.unlink()
    north.write_manifest()
    north.run_once()
    assert (north.first_vectors, other in trainings[-1]) == (1, False)
    assert "1 image of 1 patient whose objection is remembered" in caplog.text
    readmit_patient(north.agent.settings, patient, lambda _: True)
    north.run_once()
    assert other in trainings[-1]


def test_dropped_consent_entry_stops_the_agent_until_its_column_is_ignored(consenting, trainings):
    north = consenting("north", watch=True)
    north.write_manifest(north.files[0])
    manifest = north.folder / "manifest.csv"
    manifest.write_text(manifest.read_text().replace("consent", "research_ok"))
    north.restart(consent={"research_ok": "yes"})
    north.run_once()
    north.agent.state.data_settings.unlink()  # as after a restore
    for select in ({}, {"research_ok": "yes"}):
        north.restart(consent={}, select=select)
        with pytest.raises(ConsentUnknown, match=r"'research_ok'.*data\.ignore_columns"):
            north.run_once()
    north.restart(select={}, ignore_columns=("research_ok",))
    north.run_once()
    assert (north.first_vectors, len(trainings)) == (1, 1)


def test_patient_of_a_suppressed_class_is_neither_trained_on_nor_recorded(consenting, trainings, caplog):
    north = consenting("north")
    rare, *others = [file for file in north.files if file.parent == north.files[0].parent]
    for file in others[2:]:
        file.unlink()
    north.write_manifest()
    north.run_once()
    assert {file.parent for file in trainings[0]} == {file.parent for file in north.files} - {rare.parent}
    assert PatientLookup(north.agent.settings).answer(north.patients[rare.read_bytes()]).verdict is Verdict.NOT_USED
    assert f"not training on {rare.parent.name}" in caplog.text


def test_objection_is_remembered_while_a_vanished_consent_entry_stops_the_agent(hospital):
    north = hospital("north", watch=False)
    manifest = north.folder / "manifest.csv"

    def write_manifest(*objectors):
        north.objectors.clear()
        north.write_manifest(*objectors)
        manifest.write_text(manifest.read_text().replace("\n", ",\n").replace("consent,", "consent,opt_out", 1) + ",")

    write_manifest()
    north.restart(consent={"consent": "yes", "opt_out": ""})
    north.run_once()
    write_manifest(north.files[0])
    north.restart(consent={"consent": "yes"})
    for _ in range(2):
        with pytest.raises(ConsentUnknown, match="no longer names 'opt_out'"):
            north.run_once()
    catalogue = read_catalogue(north.agent.state)
    assert (len(catalogue.objections), len(catalogue.roster.samples)) == (1, len(north.files) - 1)


@pytest.mark.parametrize("has_new_ids", [False, True])
@pytest.mark.parametrize("mistake", ["missing file", "unread column"])
def test_objection_in_a_refused_export_is_remembered(consenting, mistake, has_new_ids):
    north = consenting("north")
    refused, other = north.files[:2]
    north.patients[other.read_bytes()] = north.patients[refused.read_bytes()]
    north.write_manifest()
    north.run_once()
    roster = read_catalogue(north.agent.state).roster
    if has_new_ids:  # each gets another patient's
        north.patients = {image: f"patient{int(name[7:]) + 1}" for image, name in north.patients.items()}
    north.write_manifest(refused)
    manifest = north.folder / "manifest.csv"
    if mistake == "missing file":
        manifest.write_text(f"{manifest.read_text()}\ngone.png,{other.parent.name},somebody,yes")
    else:
        manifest.write_text(manifest.read_text().replace("\n", ",\n").replace("consent,", "consent,opt_out", 1) + ",")
    with pytest.raises(ConsentUnknown):
        north.run_once()
    assert read_catalogue(north.agent.state).roster == roster
    refused.unlink()
    north.write_manifest()
    review = PatientLookup(north.agent.settings).listing.review
    assert {record.path for record in review.current} == {*north.files} - {other}


@pytest.mark.parametrize("has_new_ids", [False, True])
def test_erasure_with_an_older_export_in_its_settings_ends_no_objection(consenting, monkeypatch, has_new_ids):
    monkeypatch.setattr("signal.signal", lambda *_: None)
    north = consenting("north")
    refused, other, erased = north.files[:3]
    north.patients[other.read_bytes()] = north.patients[refused.read_bytes()]
    north.write_manifest()
    older = shutil.copy(north.folder / "manifest.csv", north.folder.with_name("older.csv"))
    order = Order([north.patients[erased.read_bytes()]])
    if has_new_ids:
        north.patients = {image: f"new-{name}" for image, name in north.patients.items()}
    north.write_manifest(refused)
    north.run_once()
    settings = north.agent.settings
    mistaken = settings.model_copy(update={"data": settings.data.model_copy(update={"path": older})})
    erase_patients(mistaken, order, lambda _: True)
    refused.unlink()
    north.write_manifest()
    review = PatientLookup(settings).listing.review
    assert {record.path for record in review.current} == {*north.files} - {other, erased}


@pytest.mark.parametrize("mistake", ["no new objection", "rounded IDs", "most files are missing"])
def test_refused_export_changes_no_patient_without_a_credible_new_objection(consenting, mistake):
    north = consenting("north")
    north.write_manifest(north.files[0])
    north.run_once()
    before = north.agent.state.catalogue.read_bytes()
    north.patients = {image: f"{10**14 + number // 2}00" for number, image in enumerate(north.patients)}
    if mistake != "rounded IDs":
        north.patients = {image: f"new{number}" for number, image in enumerate(north.patients)}
    north.write_manifest(north.files[mistake != "no new objection"])
    for file in north.files[{"no new objection": -1, "rounded IDs": len(north.files)}.get(mistake, 10) :]:
        file.unlink()
    with pytest.raises(DataError):
        north.run_once()
    assert north.agent.state.catalogue.read_bytes() == before


def test_corrupt_images_are_counted_after_a_start_that_trains_nothing(consenting, trainings):
    north = consenting("north")
    north.files[0].write_bytes(north.files[0].read_bytes()[:200])
    north.write_manifest()
    for _ in range(2):
        north.run_once()
        value = north.agent.metrics.registry.get_sample_value
        counts = [value("datavector_agent_corrupt_images", {"split": split}) for split in ("train", "val", "test")]
        assert (sorted(counts), len(trainings)) == ([0, 0, 1], 1)
