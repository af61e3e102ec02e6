"""Founding, restore, withdrawal, approval and retry end alike in SQLite and in Kubernetes."""

import shutil
from datetime import timedelta

import pytest

from aggregator.control.planning.input_status import mark_quarantined
from aggregator.resources.common import utc_now
from aggregator.resources.version import Phase
from aggregator.store.files import Store
from tests.aggregator.registries.backends import KUBERNETES
from tests.aggregator.store.scripted_aggregator import HOSPITALS, Loss

pytestmark = [
    pytest.mark.parametrize("backend", ["sqlite", KUBERNETES], indirect=True),
    pytest.mark.usefixtures("no_refused_writes"),
]

SPEC = {"historyLimit": 1, "generations": {"most": 0}, "trigger": {"quietPeriodSeconds": 0}}


@pytest.fixture
def aggregator(backend, start_aggregator):
    """Three hospitals have a model and a backup."""
    started = start_aggregator(backend, *HOSPITALS, **SPEC)
    started.settle()
    started.back_up()
    return started


def send(aggregator, *hospitals):
    for hospital in hospitals:
        aggregator.upload(hospital)
    aggregator.settle()


def restore(aggregator, lost="volume"):
    aggregator.lose_and_restore(Loss(lost, backups_ago=0))
    aggregator.check_settled()


@pytest.mark.parametrize(("lost", "updates"), [("volume", 1), ("volume", 2), ("contents", 1), ("cluster", 1)])
def test_restore_brings_back_replaced_vectors_and_their_model(aggregator, lost, updates, caplog):
    caplog.set_level("INFO", logger="aggregator")
    backed_up = aggregator.served
    built_at = aggregator.store.weights(backed_up.name).stat().st_mtime_ns
    blobs = aggregator.store.blobs()
    for _ in range(updates):
        send(aggregator, *HOSPITALS)
    assert not blobs & aggregator.store.blobs()
    assert f"{backed_up.name}: its weights and release are deleted (Superseded" in caplog.text

    restore(aggregator, lost)
    assert aggregator.served.name == backed_up.name
    assert aggregator.store.weights(backed_up.name).stat().st_mtime_ns == built_at, "it is restored, not rebuilt"
    assert aggregator.store.blobs() == blobs
    send(aggregator, "central", "east")
    assert aggregator.served.hospitals == ("central", "east", *HOSPITALS)


def test_restore_brings_back_vectors_that_were_in_the_inbox(aggregator):
    for hospital in ("central", "east"):
        aggregator.upload(hospital)
    aggregator.back_up()
    aggregator.settle()
    send(aggregator, "central", "east")
    restore(aggregator)
    assert aggregator.served.hospitals == ("central", "east", *HOSPITALS)


def test_start_on_an_empty_volume_does_not_erase_the_restored_model(aggregator):
    backed_up = aggregator.served
    shutil.rmtree(aggregator.root)
    Store(aggregator.root)
    aggregator.restart_operator()
    aggregator.reconcile()
    assert [version.status.phase for version in aggregator.registry.versions()] == [Phase.SUPERSEDED]
    restore(aggregator)
    assert aggregator.served.status.ready_at == backed_up.status.ready_at
    assert len(aggregator.store.blobs()) == 3


def test_quarantine_outlasts_a_restore(aggregator):
    outlier = aggregator.registry.vectors()[0]
    aggregator.registry.save(mark_quarantined(outlier, "it is too long", utc_now()))
    send(aggregator, *HOSPITALS)
    assert outlier.blob_key not in aggregator.store.blobs()
    restore(aggregator)
    assert aggregator.registry.by_name(type(outlier))[outlier.name].condition("Ready").reason == "Quarantined"


@pytest.mark.parametrize("withdraw", ["withdraw", "withdraw_on_behalf"])
@pytest.mark.parametrize("updates", [0, 1])
def test_withdrawal_outlasts_a_restore(aggregator, withdraw, updates):
    for _ in range(updates):
        send(aggregator, *HOSPITALS)
    getattr(aggregator, withdraw)("north")
    aggregator.settle()
    restore(aggregator)
    assert {version.status.phase for version in aggregator.registry.versions()} == {Phase.REVOKED}
    assert {hospital for hospital, _ in aggregator.store.blobs()} == {"south", "west"}
    assert not aggregator.store.versions()
    send(aggregator, "south", "west")
    assert aggregator.served.hospitals == ("south", "west")


def test_version_is_served_after_its_approval(backend, start_aggregator):
    aggregator = start_aggregator(backend, *HOSPITALS, **SPEC, gate={})
    aggregator.settle()
    assert aggregator.served is None
    (held,) = aggregator.registry.versions()
    backend.approve(held, "the board")
    aggregator.evaluate("north")
    aggregator.check_settled()
    assert aggregator.served.name == held.name
    assert aggregator.served.condition("Served").message == "by the board"
    assert [*aggregator.served.status.evaluation.hospitals] == ["north"]


def test_retry_builds_a_failed_version_again(backend, start_aggregator):
    aggregator = start_aggregator(backend, *HOSPITALS, **SPEC)
    aggregator.fail_merge()
    aggregator.settle()
    (failed,) = aggregator.registry.versions()
    assert failed.status.phase is Phase.FAILED
    backend.retry(failed)
    aggregator.check_settled()
    assert aggregator.served.name == failed.name


def test_wait_for_founders_outlasts_a_restart_and_ends_with_their_uploads(backend, start_aggregator):
    aggregator = start_aggregator(backend, "north", "south", expectedMembers=[*HOSPITALS, "east"])
    aggregator.settle()
    deadline = aggregator.registry.policies()[0].status.update.waits_until
    aggregator.restart_operator()
    aggregator.settle()
    (policy,) = aggregator.registry.policies()
    update = policy.status.update
    assert aggregator.served is None
    assert (update.awaited_hospitals, update.waits_until) == (("east", "west"), deadline)
    assert deadline == update.enough_at + timedelta(days=10)

    send(aggregator, "east", "west")
    (policy,) = aggregator.registry.policies()
    assert aggregator.served.hospitals == ("east", *HOSPITALS)
    assert policy.status.training.hospitals.keys() == {"east", *HOSPITALS}
