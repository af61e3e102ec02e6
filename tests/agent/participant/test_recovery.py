"""A running agent keeps polling whatever fails, and contributes again once the cause is gone."""

import errno
import logging
import shutil
from contextlib import nullcontext
from unittest.mock import Mock

import pytest

from agent.participant import Loop, Participant
from agent.training import finetune
from aggregator.store.files import RESTORED_MARKER
from aggregator.store.restore_hold import RestoreHold
from datavector.errors import DataError, DiskFull, TryAgain
from datavector.release import DESCRIPTION_FILE
from datavector.utils.fs import write_json
from datavector.wire.causes import Cause
from tests.agent.participant.conftest import skip_retraining


@pytest.fixture
def release(hospital, receiver, caplog):
    """A function that gives a hospital a fetched release. It returns one that revokes it, and expects the alarm."""

    def publish(north):
        south = hospital("south")
        south.run(1)
        fetched = north.agent.state.root / "model"
        write_json(fetched / DESCRIPTION_FILE, {"version": receiver.release().name})
        write_json(north.agent.state.releases, [str(fetched)])

        def revoke():
            south.agent.client.withdraw()
            receiver.reconcile()
            north.run(1)
            assert [record.levelno for record in caplog.records if "STOP USING" in record.message] == [logging.CRITICAL]

        return revoke

    return publish


def test_agent_goes_on_without_damaged_new_images_until_they_are_repaired(hospital, release, receiver):
    north = hospital("north")
    north.run(1)
    added = {file.with_stem(f"new-{file.stem}"): file.read_bytes() for file in north.files[:10]}
    for file, content in added.items():
        file.write_bytes(content[:100])
    north.run()
    revoke = release(north)
    north.run()
    assert (north.status.failure, north.status.retraining_refusal) == (Cause.IMAGES, "")
    receiver.reconcile()
    assert (
        "trying again after a failure: north (its images)"
        in receiver.registry.policies()[0].condition("AgentsWorking").message
    )
    assert any(vector.spec.start for vector in receiver.records.vectors()), "it retrains on the earlier images"
    revoke()
    assert north.first_vectors == 1
    for file, content in added.items():
        file.write_bytes(content)
    north.run()
    assert (north.first_vectors, north.status.failure) == (2, "")


def test_agent_that_fails_at_its_start_still_reports_a_revocation(hospital, release):
    north = hospital("north")
    north.run(1)
    revoke = release(north)
    for file in north.files[:20]:
        file.write_bytes(file.read_bytes()[:100])

    def restart(_polls):
        with pytest.raises(DataError):
            Loop(Participant(north.agent, scans=False), once=True).run()

    north.run = restart
    revoke()


def test_busy_aggregator_only_delays_the_first_upload(hospital, monkeypatch):
    north = hospital("north")
    with monkeypatch.context() as patch:
        patch.setattr(finetune, "upload", Mock(side_effect=TryAgain("busy", remedy="try again")))
        north.run(1)
    north.run()
    assert north.first_vectors == 1


@pytest.mark.parametrize(("watch", "count"), [(True, 6), (False, 6), (False, 1)])
def test_moved_images_are_indexed_again_during_an_update(hospital, release, watch, count):
    north = hospital("north", watch=watch)
    north.run(1)
    revoke = release(north)
    north.relabel(count)
    north.run()
    assert (north.first_vectors, north.status.failure) == (2, "")
    revoke()


def test_empty_mount_point_replaces_no_vector(hospital, release, tmp_path):
    north = hospital("north")
    north.run(1)
    revoke = release(north)
    share = north.folder.rename(tmp_path / "away")
    north.folder.mkdir()
    north.run()
    assert north.status.failure == Cause.IMAGES
    revoke()
    share.replace(north.folder)
    north.run(6)
    assert (north.first_vectors, north.status.failure) == (1, "")


def test_watch_notices_other_pixels_under_the_same_names(hospital):
    north = hospital("north")
    north.run(1)
    north.files[0].touch()
    north.run()
    assert north.first_vectors == 1
    for file in north.files[:4]:
        shutil.copyfile(north.files[5], file)
    north.run()
    assert north.first_vectors == 2


@pytest.mark.parametrize("disk", ["aggregator", "agent"])
def test_full_disk_only_delays_the_new_vector(hospital, release, monkeypatch, disk):
    north = hospital("north")
    north.run(1)
    revoke = release(north)
    north.relabel()
    usage = shutil.disk_usage

    def full(path):
        is_full = (path == north.agent.state.root) == (disk == "agent")
        return usage(path)._replace(free=0) if is_full else usage(path)

    with monkeypatch.context() as patch:
        patch.setattr(shutil, "disk_usage", full)
        revoke()
        north.run(4)
        assert (north.first_vectors, north.status.failure) == (1, Cause.DISK)
        assert [call.args[0] for call in north.agent.stop.wait.call_args_list] == [1, 5, 15, 60]
    north.run()
    assert (north.first_vectors, north.status.failure) == (2, "")


def test_refused_reports_do_not_use_up_the_daily_limit(hospital, release, receiver, monkeypatch):
    north = hospital("north")
    settings = north.agent.settings
    evaluation = settings.evaluation.model_copy(update={"max_per_day": 2})
    north.agent.settings = settings.model_copy(update={"evaluation": evaluation})
    skip_retraining(receiver)
    north.run(1)
    release(north)
    with monkeypatch.context() as patch:
        patch.setattr(receiver.receiver._evaluations, "complete", Mock(side_effect=DiskFull(receiver.store.root)))
        north.run(2)
    north.run(2)
    assert north.status.last_evaluated


def test_agent_polls_while_training_waits_for_its_hours(hospital, release, monkeypatch):
    north = hospital("north")
    north.run(1)
    revoke = release(north)
    north.relabel()
    with monkeypatch.context() as patch:
        patch.setattr("agent.training.time_window.is_within_hours", lambda _: False)
        north.run()
        revoke()
        assert north.first_vectors == 1
    north.run(1)
    assert north.first_vectors == 2


def test_revocation_arrives_although_the_store_is_damaged(hospital, release, receiver):
    north = hospital("north")
    north.run(1)
    revoke = release(north)
    record = receiver.store.root / "agents" / "small.json"
    record.unlink()
    record.mkdir()
    revoke()


def test_retraining_beyond_the_hospitals_limit_is_declined_once(hospital, release, caplog):
    north = hospital("north")
    north.run(1)
    release(north)
    settings = north.agent.settings
    privacy = settings.privacy.model_copy(update={"max_update_norm_ratio": 0.01})
    north.agent.settings = settings.model_copy(update={"privacy": privacy})
    north.run()
    assert (north.status.retraining_refusal, north.status.failure) == (Cause.TOO_FAR, "")
    assert caplog.text.count("not retrained from") == 1


def test_retraining_does_not_repeat_the_duplicate_search(hospital, release, receiver, monkeypatch):
    north = hospital("north")
    north.run(1)
    release(north)
    search = Mock(wraps=finetune.check_decoded_images)
    monkeypatch.setattr(finetune, "check_decoded_images", search)
    north.run(1)
    assert any(vector.spec.start for vector in receiver.records.vectors())
    assert not search.called


def test_damaged_images_end_the_first_start(hospital):
    north = hospital("north")
    for file in north.files[:10]:
        file.write_bytes(file.read_bytes()[:100])
    with pytest.raises(DataError, match="cannot be decoded"):
        north.run()


def test_restarted_member_retrains_without_damaged_new_images(hospital, release, receiver):
    north = hospital("north")
    north.run(1)
    for file in north.files[:10]:
        file.with_stem(f"new-{file.stem}").write_bytes(file.read_bytes()[:100])
    north.restart()
    north.run(2)
    release(north)
    north.run(1)
    assert (north.first_vectors, north.status.failure) == (1, Cause.IMAGES)
    assert any(vector.spec.start for vector in receiver.records.vectors())


def test_restarted_member_waits_for_an_absent_share(hospital, release, tmp_path):
    north = hospital("north")
    north.run(1)
    revoke = release(north)
    share = north.folder.rename(tmp_path / "away")
    north.restart()
    revoke()
    assert north.status.failure == Cause.IMAGES
    share.rename(north.folder)
    north.run()
    assert (north.first_vectors, north.status.failure) == (1, "")


def test_single_run_fails_after_a_failed_retraining_and_tells_the_aggregator(hospital, release, monkeypatch):
    north = hospital("north")
    north.run_once()
    release(north)
    monkeypatch.setattr("torch.save", Mock(side_effect=OSError(errno.ENOSPC, "No space left on device")))
    with pytest.raises(DiskFull):
        north.run_once()
    assert north.status.failure == Cause.DISK


def test_single_run_succeeds_if_its_retraining_is_only_postponed(hospital, release, monkeypatch, caplog):
    north = hospital("north")
    north.run_once()
    release(north)
    monkeypatch.setattr("agent.training.time_window.is_within_hours", lambda _: False)
    north.run_once()
    assert "waits for its hours" in caplog.text


@pytest.mark.parametrize("is_stopped", [False, True])
def test_single_run_answers_a_restored_aggregator_even_if_its_data_stop_it(members, receiver, is_stopped):
    north, _ = members
    (receiver.store.root / RESTORED_MARKER).touch()
    if is_stopped:
        north.restart(consent={})
    with pytest.raises(DataError) if is_stopped else nullcontext():
        north.run_once()
    assert [*RestoreHold.read(receiver.store).marks] == ["south"]
    assert not north.agent.state.ledger.vectors(withdrawn=True)
