"""What an objection costs and erases, and what the agent does if it cannot tell. See also ../histories."""

import shutil
from unittest.mock import Mock

import pytest

import datavector.training.train
from agent.consent.guard import EARLIER_UPLOADS
from agent.consent.review import ConsentUnknown
from agent.participant.preparation import preview_images
from agent.training import retraining
from aggregator.resources.version import newest_served
from datavector.artifacts.base_model import BaseModel
from datavector.data import ImageDataset
from datavector.utils.fs import write_json
from datavector.wire.causes import Cause

pytestmark = pytest.mark.slow


@pytest.fixture
def trainings(monkeypatch):
    """The files of each call of the trainer."""
    files = []
    train = datavector.training.train.train

    def record(base, images, *arguments, **options):
        files.append([image.path for image in images.records])
        return train(base, images, *arguments, **options)

    monkeypatch.setattr(datavector.training.train, "train", record)
    return files


@pytest.fixture
def consenting(hospital):
    """A factory for hospitals with a manifest, and a filter on its column `consent`."""

    def make(name, **options):
        member = hospital(name, **{"watch": False, **options})
        member.write_manifest()
        member.restart(filter={"consent": "yes"})
        return member

    return make


@pytest.fixture
def north(consenting, receiver, trainings):
    """A hospital that is about to be asked for an evaluation and a retraining. `trainings[0]` is its first one."""
    north = consenting("north")
    north.run(1)
    consenting("south").run(1)
    receiver.release()
    return north


def state_files(hospital):
    root = hospital.agent.state.root
    return {str(path.relative_to(root)): path.read_bytes() for path in root.rglob("*") if path.is_file()}


def add_image(hospital):
    first = hospital.files[0]
    first.with_stem("new").write_bytes(first.read_bytes() + b"new")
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
    assert (served.hospitals, served.spec.generation, served.has_final_head) == (("north", "south"), 1, True)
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


def test_objection_erases_derived_files_and_refits_the_local_head(north, receiver, trainings, tmp_path):
    version = receiver.release().name
    north.run(1)
    write_json(north.agent.state.releases, [str(shutil.copytree(receiver.store.release(version), tmp_path / "model"))])
    before = state_files(north)
    derived = {name for name in before if name.startswith(("images/", "baselines/", "local-heads/", "evaluation."))}
    assert {name.partition("/")[0] for name in derived} >= {"images", "baselines", "local-heads", "evaluation.html"}
    north.write_manifest(trainings[0][0])
    north.run_once()
    after = state_files(north)
    unchanged = {name for name in before if before[name] == after.get(name)}
    assert unchanged.isdisjoint(derived)
    assert unchanged >= {"vector.safetensors", "ledger.jsonl", "taught.json"}
    assert f"local-heads/{version}.npz" in after


@pytest.mark.parametrize("trouble", ["no manifest", "no column", "a third objects"])
def test_agent_that_cannot_tell_sends_and_discards_nothing(north, trouble, caplog):
    before = state_files(north)
    manifest = north.folder / "manifest.csv"
    intact = manifest.read_text()
    if trouble == "no manifest":
        manifest.unlink()
    elif trouble == "no column":
        manifest.write_text(intact.replace("consent", "remark"))
    else:
        north.write_manifest(*north.files[::3])
    north.run()
    assert (state_files(north), north.status.failure) == (before, Cause.IMAGES)
    assert "consent cannot be checked" in caplog.text
    with pytest.raises(ConsentUnknown):
        north.run_once()
    manifest.write_text(intact)
    north.run_once()
    assert (north.first_vectors, bool(north.status.last_evaluated)) == (1, True)


def test_large_loss_is_an_objection_with_allow_fewer_images(north, trainings):
    north.write_manifest(*north.files[::3])
    north.restart(allow_fewer_images=True)
    north.run(1)
    assert trainings[2:] == [[file for file in trainings[0] if file not in north.objectors]]


def test_manifest_is_given_up_only_on_purpose(hospital):
    north = hospital("north")
    north.write_manifest()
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
    preview_images(north.agent, BaseModel.load(north.agent.state.base(policy.base_digest)), policy)
    assert state_files(north) == before


def test_objection_is_honoured_without_a_roster_as_after_an_upgrade(north, trainings):
    north.agent.state.roster.unlink()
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


def test_work_that_read_an_objector_under_another_name_is_not_sent(north, trainings, monkeypatch, tmp_path):
    objector, other, *_ = trainings[0]
    north.write_manifest(objector)
    fine_tune = retraining.fine_tune
    vectors = []

    def swap_names_and_train(*arguments, **options):
        if not vectors:
            parked = objector.rename(tmp_path / "parked")
            other.rename(objector)
            north.objectors = {parked.rename(other)}
            north.write_manifest()
        images, sha256 = fine_tune(*arguments, **options)
        vectors.append(sha256)
        return images, sha256

    monkeypatch.setattr(retraining, "fine_tune", swap_names_and_train)
    north.run_once()
    sent = {sha256 for _, sha256 in north.agent.state.ledger.vectors()}
    assert [sha256 in sent for sha256 in vectors] == [False, True]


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
