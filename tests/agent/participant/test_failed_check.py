"""Data that fail `datavector check` stop all work on them, but none of the agent's other duties."""

import shutil

import pytest
from PIL import Image

from agent.consent.review import review_images
from agent.state_folder import AGENT
from agent.transport.disclosure_ledger import EntryKind
from agent.withdrawal import withdraw
from datavector.artifacts.base_model import BaseModelFolder
from datavector.data import ImageDataset, ImageRecord
from datavector.errors import DataError
from datavector.release import DESCRIPTION_FILE
from datavector.utils.fs import claim_folder, write_json
from datavector.wire.causes import Cause
from tests.agent.participant.conftest import skip_retraining
from tests.agent.participant.test_erasure import erase, exclude, stored_digests
from tests.agent.participant.test_erasure import pass_days as pass_days


def copy_into_other_class(hospital):
    return shutil.copy(hospital.files[0], hospital.files[-1].with_name("copy.png"))


def count_uploads(hospital):
    return sum(
        entry.what in (EntryKind.VECTOR, EntryKind.EVALUATION) for entry in hospital.agent.state.ledger.entries()
    )


def test_nothing_is_uploaded_until_an_image_has_one_label(hospital):
    north = hospital("north")
    copy = copy_into_other_class(north)
    with pytest.raises(DataError, match="1 image has two labels"):
        north.run_once()
    assert not count_uploads(north)
    copy.unlink()
    north.run_once()
    assert north.first_vectors == 1


def test_nothing_is_uploaded_while_a_test_patient_also_trains(hospital):
    north = hospital("north")
    rows = [f"{file},{file.parent.name},{number},train" for number, file in enumerate(north.files)]
    rows[1] = rows[1].replace(",1,train", ",0,test")
    (north.folder / "manifest.csv").write_text("\n".join(["file,label,patient,split", *rows]))
    with pytest.raises(DataError, match="1 patient has images in both training and test"):
        north.run_once()
    assert not count_uploads(north)


def test_upgrade_leaves_out_leaks_and_masks_and_says_why(hospital, monkeypatch, caplog):
    north = hospital("north")
    first, second, third, *_ = north.files
    shutil.copy(first, second)
    Image.open(third).rotate(90).save(third.with_stem(f"{third.stem}_mask"))
    rows = [f"{file},{file.parent.name},{number},train" for number, file in enumerate(north.files)]
    for number in (1, -1):
        rows[number] = rows[number].removesuffix("train") + "test"
    (north.folder / "manifest.csv").write_text("\n".join(["file,label,patient,split", *rows]))
    with monkeypatch.context() as earlier_version:
        for module in ("agent.data.splits", "agent.consent.review"):
            earlier_version.setattr(f"{module}.without_leaks", lambda images: images)
        earlier_version.setattr("datavector.data.index.loader.find_masks", lambda *_: set())
        earlier_version.setattr("datavector.data.checks.pixels._check_converted_copies", lambda *_: [])
        north.run_once()
    state = north.agent.state
    base = BaseModelFolder.load(next(state.root.glob("bases/*/")))
    review = review_images(state, north.agent.settings.data, base, read_only=True)
    assert sum(pair.after.split == "test" for pair in review.pairs) == 2
    assert [record.path for record in review.remaining.subset("test")] == north.files[-1:]
    north.run_once()
    assert "masks of others. Those that were used before count as excluded, without any patient's" in caplog.text


def test_agent_that_only_evaluates_is_stopped_too(hospital, receiver):
    skip_retraining(receiver)
    for name in ("south", "west"):
        hospital(name).run(1)
    receiver.release()
    north = hospital("north")
    north.configure(training=north.agent.settings.training.model_copy(update={"enabled": False}))
    copy = copy_into_other_class(north)
    north.run()
    assert (north.status.failure, count_uploads(north)) == (Cause.IMAGES, 0)
    copy.unlink()
    north.run()
    assert north.status.failure == ""
    assert count_uploads(north)


@pytest.fixture
def stopped(consenting, receiver):
    """North, whose blank image becomes a fault after its first upload, and south. North holds a release of both."""
    north, south = consenting("north"), consenting("south")
    claim_folder(north.agent.state.root, AGENT)
    Image.new("RGB", (40, 40)).save(north.files[-1])
    north.write_manifest()
    north.run(1)
    south.run(1)
    fetched = north.agent.state.root / "model"
    write_json(fetched / DESCRIPTION_FILE, {"version": receiver.release().name})
    write_json(north.agent.state.releases, [str(fetched)])
    north.restart(max_corrupt=0)
    uploads = count_uploads(north)
    north.run()
    assert (north.status.failure, count_uploads(north)) == (Cause.IMAGES, uploads), "it neither evaluates nor retrains"
    return north, south


def test_stopped_agent_keeps_an_erasure_deadline(stopped, receiver, pass_days):
    north, _ = stopped
    erase(north, exclude(north), days=10)
    north.run(2)
    assert stored_digests(receiver)
    pass_days(11)
    north.run(1)
    receiver.reconcile()
    assert not stored_digests(receiver)


def test_stopped_hospital_can_withdraw(stopped, receiver):
    north, _ = stopped
    withdraw(north.agent.settings, base_digest="", reason="")
    receiver.reconcile()
    assert not stored_digests(receiver)


def test_stopped_agent_hears_of_a_revocation(stopped, receiver, caplog):
    north, south = stopped
    south.agent.client.withdraw()
    receiver.reconcile()
    north.run(1)
    assert "STOP USING" in caplog.text


def test_nothing_is_uploaded_until_the_images_have_patients(hospital):
    north = hospital("north")
    north.restart(one_image_per_patient=False)
    with pytest.raises(DataError, match="has a patient ID"):
        north.run_once()
    assert not count_uploads(north)
    north.write_manifest()
    north.restart(consent={"consent": "yes"})
    north.run_once()
    assert north.first_vectors == 1


def test_agent_that_misread_labels_stop_still_deletes_an_objectors_image(consenting):
    north = consenting("north")
    north.run_once()

    def cached_bytes():
        return b"".join(file.read_bytes() for file in north.agent.state.images.iterdir())

    base = BaseModelFolder.load(next(north.agent.state.root.glob("bases/*/")))
    record = ImageRecord(north.files[0], (base.classes[0],))
    pixels = ImageDataset([record], base.classes).decode(base.input).images.numpy().tobytes()
    assert pixels in cached_bytes()
    north.write_manifest(north.files[0])
    manifest = north.folder / "manifest.csv"
    manifest.write_text(manifest.read_text().replace("\n", ",Label\n") + ",")
    with pytest.raises(DataError, match="is a second 'label'"):
        north.run_once()
    assert pixels not in cached_bytes()
