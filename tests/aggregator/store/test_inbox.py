"""The inbox between receiver and reconciler: no upload is lost, and withdrawals are permanent."""

import contextlib
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest

from aggregator.control.reconciler import Reconciler
from aggregator.embedded.jobs import SubprocessJobRunner
from aggregator.embedded.registry import SqliteRegistry
from aggregator.receiver.resource_view import ResourceView
from aggregator.resources.version import Phase
from aggregator.store.files import ESSENTIAL_RELEASE_FILES, Store
from aggregator.store.inbox import VIEW_FILE, Inbox, View, Withdrawal
from datavector.errors import ApiRejected, ApiUnavailable
from datavector.wire.v1.exchange_pb2 import SentVector, WithdrawRequest
from tests.aggregator.samples import BASE, at, policy, vector, version

NORTH = vector("north")
SOUTH = vector("south")


class FlakyRegistry(SqliteRegistry):
    """A registry with injectable failures, like those of a remote API server."""

    fault: Callable[[str], Exception | None] = staticmethod(lambda name: None)

    def add(self, resource):
        if error := self.fault(resource.name):
            raise error
        return super().add(resource)


@pytest.fixture
def store(tmp_path: Path) -> Store:
    return Store(tmp_path)


@pytest.fixture
def registry(store: Store) -> Iterator[FlakyRegistry]:
    with contextlib.closing(FlakyRegistry(store.root / "registry.sqlite")) as opened:
        yield opened


def consents(source: ResourceView | SqliteRegistry) -> dict[str, str]:
    return {resource.name: resource.spec.consent.value for resource in source.vectors()}


def reconcile(store: Store, registry: SqliteRegistry) -> None:
    Reconciler(store, registry, SubprocessJobRunner(store.root)).reconcile()


def inbox_names(store: Store) -> set[str]:
    return {path.stem for path in (store.root / "inbox").iterdir()}


def test_added_vector_is_visible_immediately_and_registered_on_reconcile(store, registry):
    view = ResourceView(store.root)
    assert view.add(NORTH) == NORTH
    assert view.add(vector("north", at=99)) == NORTH, "the first wins"
    assert consents(view) == {"north-1": "Granted"}
    reconcile(store, registry)
    assert consents(registry) == consents(view) == {"north-1": "Granted"}
    assert inbox_names(store) == set()


def test_reconcile_writes_view_even_without_policy(store, registry):
    reconcile(store, registry)
    assert (store.root / VIEW_FILE).is_file()


def test_uploads_and_withdrawals_survive_restart_without_reconcile(store):
    for resource in (NORTH, SOUTH):
        ResourceView(store.root).add(resource)
    ResourceView(store.root).withdraw("north", WithdrawRequest())
    assert consents(ResourceView(store.root)) == {"north-1": "Withdrawn", "south-1": "Granted"}


def test_withdrawal_revokes_versions_immediately_and_is_idempotent(store, registry):
    ready = version(policy(), NORTH, SOUTH, phase=Phase.READY)
    registry.add(NORTH)
    registry.add(ready)
    (store.release(ready.name) / "1").mkdir(parents=True)
    for name in ESSENTIAL_RELEASE_FILES:
        (store.release(ready.name) / name).touch()
    reconcile(store, registry)
    view = ResourceView(store.root)
    assert view.withdraw("north", WithdrawRequest(base_digest=BASE.digest, preview=True)) == (
        ["north-1"],
        [ready.name],
    )
    assert [resource.status.phase for resource in view.versions()] == [Phase.READY]
    assert view.withdraw("north", WithdrawRequest(base_digest=BASE.digest)) == (["north-1"], [ready.name])
    assert [resource.status.phase for resource in view.versions()] == [Phase.REVOKED]
    assert view.withdraw("north", WithdrawRequest()) == (["north-1"], [ready.name])
    assert (
        view.withdraw("west", WithdrawRequest())
        == view.withdraw("north", WithdrawRequest(base_digest="sha256:" + "c" * 64))
        == ([], [])
    )
    reconcile(store, registry)
    assert consents(registry) == {"north-1": "Withdrawn"}
    assert [resource.status.phase for resource in registry.versions()] == [Phase.REVOKED]


@pytest.mark.parametrize("way", ["by its hospital", "in its object"])
def test_restored_registry_does_not_revive_withdrawn_vector(store, registry, way):
    """The registry is restored from a backup that predates the withdrawal."""
    registry.add(NORTH)
    reconcile(store, registry)
    if way == "by its hospital":
        ResourceView(store.root).withdraw("north", WithdrawRequest())
    else:
        registry.withdraw(NORTH)
        reconcile(store, registry)
    with contextlib.closing(SqliteRegistry(store.root / "backup.sqlite")) as restored:
        restored.add(NORTH)
        restored.add(version(policy(), NORTH, SOUTH, phase=Phase.READY))
        reconcile(store, restored)
        assert consents(restored) == {"north-1": "Withdrawn"}
        assert [resource.status.phase for resource in restored.versions()] == [Phase.REVOKED]


def test_view_follows_files_restored_under_running_receiver(store, registry):
    view = ResourceView(store.root)
    ready = version(policy(), NORTH, SOUTH, phase=Phase.READY)
    withdrawal = Withdrawal.from_vector(NORTH, at(0)).model_copy(update={"only_said": True})
    Inbox(store.root).withdraw(withdrawal)
    assert view.revoked_among([ready.name]) == [], "a new aggregator does not know this version"
    view_json = View(vectors=(SOUTH,), versions=(ready,)).model_dump_json(by_alias=True, exclude_none=True)
    (store.root / VIEW_FILE).write_text(view_json[:100])
    assert view.versions() == []
    (store.root / VIEW_FILE).write_text(view_json)
    assert view.revoked_among([ready.name]) == [ready.name]
    Inbox(store.root).withdraw(Withdrawal.from_vector(SOUTH, at(0)))
    assert consents(view) == {"south-1": "Withdrawn"}
    View().write(store.root)
    assert view.revoked_among([ready.name]) == [ready.name], "the withdrawal outlives the version's resource"


def test_withdrawal_revokes_versions_of_vector_whose_resource_was_deleted(store, registry):
    ready = registry.add(version(policy(), NORTH, SOUTH, phase=Phase.READY))
    reconcile(store, registry)
    assert ResourceView(store.root).withdraw("north", WithdrawRequest()) == (["north-1"], [ready.name])
    reconcile(store, registry)
    assert [resource.status.phase for resource in registry.versions()] == [Phase.REVOKED]


def test_withdrawal_of_unknown_vector_applies_once_it_is_restored(store, registry):
    """All resources were deleted, and are restored from a backup after the withdrawal."""
    sent_vector = SentVector(base_digest=BASE.digest, sha256=NORTH.spec.artifact.digest.removeprefix("sha256:"))
    assert len(ResourceView(store.root).withdraw("north", WithdrawRequest(sent=[sent_vector]))[0]) == 1
    registry.add(NORTH)
    registry.add(version(policy(), NORTH, SOUTH, phase=Phase.READY))
    reconcile(store, registry)
    assert consents(registry) == {"north-1": "Withdrawn"}
    assert [resource.status.phase for resource in registry.versions()] == [Phase.REVOKED]


def test_repeated_withdrawal_spares_later_vectors(store):
    view = ResourceView(store.root)
    later = vector("north", 2)
    view.add(later)
    sent_vector = SentVector(base_digest=BASE.digest, sha256=NORTH.spec.artifact.digest.removeprefix("sha256:"))
    view.withdraw("north", WithdrawRequest(sent=[sent_vector], only_sent=True))
    assert consents(view) == {"north-2": "Granted"}


def test_hospital_cannot_withdraw_another_hospitals_vector(store):
    view = ResourceView(store.root)
    view.add(SOUTH)
    sent_vector = SentVector(base_digest=BASE.digest, sha256=SOUTH.spec.artifact.digest.removeprefix("sha256:"))
    assert view.withdraw("north", WithdrawRequest(sent=[sent_vector])) == ([], [])
    assert consents(view) == {"south-1": "Granted"}


def test_vector_rejected_by_api_server_stays_in_inbox_without_blocking_others(store, registry, caplog):
    view = ResourceView(store.root)
    for resource in (NORTH, SOUTH):
        view.add(resource)
    registry.fault = lambda name: ApiRejected(name, "no such field") if name == "north-1" else None
    reconcile(store, registry)
    assert consents(registry) == {"south-1": "Granted"}
    assert inbox_names(store) == {"north-1"}
    assert "the API server rejects north-1" in caplog.text
    assert set(consents(view)) == {"north-1", "south-1"}


def test_api_outage_keeps_inbox_and_is_logged_once(store, registry, caplog):
    view = ResourceView(store.root)
    for resource in (NORTH, SOUTH):
        view.add(resource)
    registry.fault = lambda name: ApiUnavailable("here", "busy")
    reconcile(store, registry)
    assert inbox_names(store) == {"north-1", "south-1"}
    assert caplog.text.count("busy") == 1
    registry.fault = lambda name: None
    reconcile(store, registry)
    assert consents(registry) == {"north-1": "Granted", "south-1": "Granted"}


@pytest.mark.parametrize("folder", ["inbox", "withdrawn"])
@pytest.mark.parametrize("content", ["", "\0" * 99, '{"kind": "DataVector"}'], ids=["empty", "zeros", "unknown"])
def test_unreadable_inbox_file_is_logged_kept_and_skipped(store, folder, content, caplog):
    view = ResourceView(store.root)
    view.add(NORTH)
    path = store.root / folder / f"{'a' * 64}.json"
    path.write_text(content)
    view = ResourceView(store.root)
    assert consents(view) == {"north-1": "Granted"}
    assert f"{path} cannot be read" in caplog.text
    assert path.read_text() == content
    assert bool(view.blocking_withdrawal("north", "a" * 64)) == (folder == "withdrawn"), (
        "an unreadable withdrawal still applies"
    )


def test_hospital_cannot_preemptively_withdraw_another_hospitals_vector(store, registry):
    sent_vector = SentVector(base_digest=BASE.digest, sha256=SOUTH.spec.artifact.digest.removeprefix("sha256:"))
    view = ResourceView(store.root)
    view.withdraw("north", WithdrawRequest(sent=[sent_vector]))
    assert view.blocking_withdrawal("north", sent_vector.sha256)
    assert view.blocking_withdrawal("south", sent_vector.sha256) is None
    view.add(SOUTH)
    reconcile(store, registry)
    reconcile(store, registry)
    assert consents(registry) == {"south-1": "Granted"}
    assert [resource.has_consent for resource in ResourceView(store.root).vectors()] == [True]
    view.withdraw("south", WithdrawRequest())
    assert view.blocking_withdrawal("west", sent_vector.sha256), "the aggregator has now received this vector"
