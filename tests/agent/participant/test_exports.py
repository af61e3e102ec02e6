"""What new exports, read errors and stale mounts cost. See also ../histories."""

from unittest.mock import Mock

import pytest
from PIL import Image

from agent.consent.errors import ConsentUnknown, StaleMount
from agent.consent.guard import EARLIER_UPLOADS, UNRECOGNISED_IMAGES, ConsentGuard
from agent.consent.mounts import CONTAINER_VARIABLE
from agent.settings import Training
from agent.training import finetune
from agent.transport.disclosure_ledger import EntryKind
from datavector.artifacts.base_model import BaseModelFolder
from tests.agent.catalogue.catalogues import read_roster
from tests.files.damage import read_errors


def splits(hospital):
    return [(sample.pixels, sample.split) for sample in read_roster(hospital.agent.state).samples]


def claims_independence(hospital) -> bool:
    entries = hospital.agent.state.ledger.entries()
    *_, report = (entry.payload for entry in entries if entry.what == EntryKind.EVALUATION and entry.payload)
    return "validation" in report and not report.get("touched")


@pytest.mark.parametrize(("share", "is_independent"), [(0.15, True), (0.9, False)])
def test_transcoded_images_with_new_pseudonyms_end_the_claim_of_independence(
    without_retraining, north, trainings, caplog, share, is_independent
):
    for file in trainings[0][: int(share * len(trainings[0]))]:
        Image.open(file).save(file.with_stem(f"new{file.stem}"), compress_level=0)
        file.unlink()
    north.write_manifest()
    north.run_once()
    assert (claims_independence(north), UNRECOGNISED_IMAGES not in caplog.text) == (is_independent, is_independent)


def test_image_leaves_the_test_split_if_its_patient_turns_out_to_be_trained_on(without_retraining, north, trainings):
    before = splits(north)
    tested = min({*north.files} - {*trainings[0]})
    north.patients[tested.read_bytes()] = north.patients[trainings[0][0].read_bytes()]
    north.write_manifest()
    north.run_once()
    assert [(old[1], new[1]) for old, new in zip(before, splits(north), strict=True) if old != new] == [("test", "")]
    assert (north.first_vectors, claims_independence(north)) == (1, True)


def test_refill_is_awaited_in_the_same_run(north, trainings, monkeypatch, caplog):
    pending = [(file, file.read_bytes()) for file in trainings[0][:3]]
    ledger = north.agent.state.ledger.entries()

    def write_one(_guard):
        assert north.agent.state.ledger.entries() == ledger, "nothing is sent meanwhile"
        file, content = pending.pop()
        file.write_bytes(content)
        north.write_manifest()

    for file, _ in pending:
        file.unlink()
    north.write_manifest()
    monkeypatch.setattr(ConsentGuard, "_wait_for_second_look", write_one)
    north.run_once()
    assert (trainings[-1], north.first_vectors, EARLIER_UPLOADS in caplog.text) == (trainings[0], 1, False)


@pytest.mark.parametrize("change", ["chmod", "touch"])
def test_unreadable_file_stays_and_holds_up_no_exclusion(north, trainings, change):
    objector, unreadable, *others = trainings[0]
    north.write_manifest(objector)
    getattr(unreadable, change)(0o600)
    with read_errors(unreadable):
        north.run_once()
    assert trainings[2:] == [[unreadable, *others]]


def test_evaluator_keeps_its_report_when_it_restarts_with_an_unreadable_file(members, consenting):
    west = consenting("west")
    settings = west.agent.settings
    west.agent.settings = settings.model_copy(update={"training": Training(enabled=False, device="cpu")})
    west.run_once()
    before = splits(west)
    west.files[0].touch()
    with read_errors(west.files[0]):
        west.run_once()
    assert (splits(west), west.agent.state.page.is_file()) == (before, True)


def test_too_many_unreadable_files_stop_the_agent_after_an_exclusion(north, trainings):
    before = splits(north)
    objector, *unreadable = trainings[0][:10]
    north.write_manifest(objector)
    for file in unreadable:
        file.chmod(0o600)
    with read_errors(*unreadable), pytest.raises(ConsentUnknown, match=r"data\.max_corrupt"):
        north.run_once()
    assert len(splits(north)) == len(before) - 1
    north.run_once()
    assert (trainings[2:], north.first_vectors) == ([trainings[0][1:]], 1)


def test_removed_image_is_excluded_when_an_unreadable_file_reuses_its_name_and_patient_id(north, trainings):
    objector, heir, *others = trainings[0]
    north.patients[heir.read_bytes()] = north.patients[objector.read_bytes()]
    heir.replace(objector)
    north.write_manifest()
    with read_errors(objector):
        north.run(1)
    assert trainings[2:] == [others]


def test_files_that_are_cut_short_or_repaired_are_no_objection(hospital, trainings, caplog):
    north = hospital("north", watch=False)
    repaired = north.files[0]
    content = repaired.read_bytes()
    repaired.write_bytes(content[:100])
    north.run_once()
    repaired.write_bytes(content)
    north.run_once()
    trainings[-1][1].write_bytes(content[:100])
    north.run_once()
    assert EARLIER_UPLOADS not in caplog.text
    before = splits(north)
    north.files[-1].unlink()
    north.run_once()
    assert len(splits(north)) == len(before) - 1


def test_new_roster_keeps_the_order_of_renamed_training_images(north, trainings):
    tested = min({*north.files} - {*trainings[0]})
    tested.rename(north.files[-1].with_stem("corrected"))
    trainings[0][0].rename(trainings[0][0].with_stem("renamed"))
    north.write_manifest()
    guard = ConsentGuard(
        north.agent.settings, BaseModelFolder.load(next(north.agent.state.root.glob("bases/*/"))), north.agent.stop
    )
    review = guard.check()
    guard.draw_up_roster(review, review.current, review.remaining)
    assert read_roster(north.agent.state).images(("train",)) == review.roster.images(("train",))


def test_link_without_its_target_is_gone(hospital, tmp_path):
    north = hospital("north")
    link = north.files[0]
    link.symlink_to(link.rename(tmp_path / "target.png"))
    north.run_once()
    before = splits(north)
    (tmp_path / "target.png").unlink()
    north.run_once()
    assert splits(north) == before[1:]


def test_training_resumes_without_an_image_that_it_could_not_read(consenting, trainings, monkeypatch, caplog):
    north = consenting("north", epochs=2)
    load_images = finetune.load_images

    def load_during_an_outage(agent, inputs, names):
        with read_errors(inputs.images.subset("train").records[0].path):
            return load_images(agent, inputs, names)

    with monkeypatch.context() as patch:
        patch.setattr(finetune, "load_images", load_during_an_outage)
        north.agent.metrics.epoch.set = lambda _: north.agent.stop.set()
        north.run(1)
    north.run_once()
    assert (trainings[1], caplog.text.count("epoch 1 of")) == (trainings[0], 1)
    north.run_once()
    assert len(trainings[2]) == len(trainings[0]) + 1, "it counts as a new image"


def test_stale_mount_stops_all_work_and_ends_only_a_container(north, trainings, monkeypatch):
    monkeypatch.setattr("agent.consent.mounts.find_replaced_mounts", lambda: {north.folder.resolve(): True})
    north.run()
    assert trainings[2:] == []
    monkeypatch.setenv(CONTAINER_VARIABLE, "1")
    with pytest.raises(StaleMount):
        north.run()


def test_container_polls_for_ten_minutes_without_its_images_and_then_exits(north, monkeypatch, tmp_path):
    north.folder.rename(tmp_path / "away")
    north.restart()
    north.run(30)
    monkeypatch.setenv(CONTAINER_VARIABLE, "1")
    north.restart()
    monkeypatch.setattr(north.agent.client, "poll", poll := Mock(wraps=north.agent.client.poll))
    with pytest.raises(ConsentUnknown):
        north.run(30)
    assert 600 <= sum(call.args[0] for call in north.agent.stop.wait.call_args_list) <= 660
    assert poll.call_count >= 10


def test_trained_patient_is_known_by_a_new_pseudonym_after_their_image_has_gone(north, trainings):
    trained = trainings[0][0]
    tested = min({*north.files} - {*trainings[0]})
    north.patients = {content: f"new-{patient}" for content, patient in north.patients.items()}
    north.write_manifest()
    state = north.agent.state
    guard = ConsentGuard(
        north.agent.settings, BaseModelFolder.load(state.base(read_roster(state).base)), north.agent.stop
    )
    guard.check()
    north.patients[tested.read_bytes()] = north.patients[trained.read_bytes()]
    trained.unlink()
    north.write_manifest()
    assert tested not in {record.path for record in guard.check().remaining.subset("test")}
