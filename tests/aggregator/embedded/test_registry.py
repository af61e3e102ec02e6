"""The SQLite registry, beyond the contract of all registries: durability, atomic writes and its file."""

import sqlite3
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from pathlib import Path

import pytest

from aggregator.embedded.registry import SqliteRegistry, approve, pin, retry
from aggregator.resources.policy import PolicyStatus
from aggregator.resources.version import Phase
from aggregator.store.scheduled_withdrawals import ScheduledWithdrawal
from datavector.errors import ApiConflict, DiskFull, NotFound, TryAgain, UsageError
from tests.aggregator.samples import at, evaluation, policy, vector, version

NORTH = vector("north")
SOUTH = vector("south")


@pytest.fixture
def path(tmp_path: Path) -> Path:
    return tmp_path / "registry.sqlite"


@pytest.fixture
def registry(path: Path) -> Iterator[SqliteRegistry]:
    opened = SqliteRegistry(path)
    yield opened
    opened.close()


def test_resources_persist_after_reopening(registry, path):
    ready = version(policy(), NORTH, SOUTH, phase=Phase.READY)
    north = registry.add(NORTH)
    ready = registry.add(ready)
    registry.set_policies([policy()])
    reopened = SqliteRegistry(path)  # while the first still has it open, as after a kill
    assert (reopened.vectors(), reopened.versions(), reopened.policies()) == ([north], [ready], [policy()])
    reopened.close()


def test_set_policies_replaces_specs_and_keeps_status(registry):
    registry.set_policies([policy("a"), policy("b")])
    status = PolicyStatus(waiting_for="hospitals")
    registry.save(policy("b").model_copy(update={"status": status}))
    registry.set_policies([policy("b", quiet=1), policy("c")])
    assert registry.policies() == [policy("b", quiet=1).model_copy(update={"status": status}), policy("c")]


def test_unknown_stored_fields_are_ignored(registry, path):
    north = registry.add(NORTH)
    with closing(sqlite3.connect(path)) as connection, connection:
        connection.execute("UPDATE objects SET body = json_set(body, '$.status.candidates', 1)")
    assert registry.vectors() == [north]


def test_row_of_an_older_release_is_saved_once_from_one_copy(registry):
    registry.restore([NORTH])  # without a resource version
    registry.save(NORTH.with_status(erased_at=at(9)))
    with pytest.raises(ApiConflict):
        registry.save(NORTH)


def test_approval_keeps_an_evaluation_that_is_recorded_meanwhile(registry, path, monkeypatch):
    held = registry.add(version(policy(), NORTH, SOUTH, phase=Phase.READY).with_gate_decision("wait", now=at(1)))

    def save_after_the_reconciler(command_registry, approved):
        monkeypatch.undo()
        registry.save(held.with_status(evaluation=evaluation(north=False)))
        command_registry.save(approved)

    monkeypatch.setattr(SqliteRegistry, "save", save_after_the_reconciler)
    approve(path.parent, held.name, "the board")
    (stored,) = registry.versions()
    assert stored.is_served
    assert stored.status.evaluation == evaluation(north=False)


def test_pin_names_the_deadline_of_an_erasure_that_revokes_the_version(registry, path):
    ready = registry.add(version(policy(), NORTH, SOUTH, phase=Phase.READY, is_last=True))
    deadline = f"{at(86_400):%Y-%m-%d}"
    assert deadline not in pin(path.parent, ready.name)
    listed = frozenset({(NORTH.spec.base_model_ref, NORTH.spec.artifact.digest)})
    erasure = ScheduledWithdrawal(hospital="north", name="a", requested_at=at(0), deadline=at(86_400), vectors=listed)
    erasure.save(path.parent)
    assert deadline in pin(path.parent, ready.name)


def test_retry_refuses_a_version_that_has_not_failed(registry, path):
    ready = registry.add(version(policy(), NORTH, SOUTH, phase=Phase.READY))
    with pytest.raises(NotFound, match="failed: none"):
        retry(path.parent, ready.name)


def test_invalid_stored_resource_raises_usage_error(registry, path):
    registry.add(NORTH)
    with closing(sqlite3.connect(path)) as connection, connection:
        connection.execute("UPDATE objects SET body = json_set(body, '$.spec.consent', 'Perhaps')")
    with pytest.raises(UsageError, match=f"a DataVector in {path} cannot be read"):
        registry.vectors()


def test_concurrent_writes_from_threads_and_connections_all_succeed(registry, path):
    other = SqliteRegistry(path)
    with ThreadPoolExecutor(8) as threads:
        list(threads.map(lambda n: (registry, other)[n % 2].add(vector(f"h{n}")), range(40)))
    assert len(registry.vectors()) == 40
    other.close()


def test_versions_are_listed_in_insertion_order(registry):
    first, second = sorted(
        (version(policy(), NORTH), version(policy(), SOUTH)), key=lambda model_version: model_version.name, reverse=True
    )
    first = registry.add(first)
    registry.add(second)
    registry.save(first)
    assert [stored.name for stored in registry.versions()] == [first.name, second.name]


def test_corrupt_database_raises_try_again(registry, path):
    registry._connection.execute("DROP TABLE objects")
    for operation in (registry.versions, lambda: registry.add(NORTH)):
        with pytest.raises(TryAgain, match=r"registry\.sqlite cannot be used"):
            operation()
    (path.parent / "other.sqlite").write_bytes(b"no database" * 100)
    with pytest.raises(TryAgain, match="not a database"):
        SqliteRegistry(path.parent / "other.sqlite")


@pytest.mark.parametrize("open_elsewhere", [True, False])
def test_read_only_registry_rejects_writes_and_creates_no_files(path, open_elsewhere):
    writer = SqliteRegistry(path)
    north = writer.add(NORTH)
    if not open_elsewhere:
        writer.close()
    before = sorted(path.parent.iterdir())
    reader = SqliteRegistry(path, read_only=True)
    assert reader.vectors() == [north]
    with pytest.raises(TryAgain, match="readonly"):
        reader.add(SOUTH)
    reader.close()
    assert sorted(path.parent.iterdir()) == before
    writer.close()


def test_full_disk_raises_disk_full_and_rolls_back(registry):
    registry.set_policies([policy()])
    (pages,) = registry._connection.execute("PRAGMA page_count").fetchone()
    registry._connection.execute(f"PRAGMA max_page_count = {pages}")
    with pytest.raises(DiskFull):
        registry.set_policies(policy(f"policy-{number}") for number in range(200))
    assert registry.policies() == [policy()]
