"""The stores of released versions migrate without a loss, also when the migration is killed at any write."""

import json
import shutil
import sqlite3
import subprocess
import sys
from contextlib import closing
from datetime import timedelta
from pathlib import Path
from typing import Any

import pytest

from aggregator.control.publishing import finalise_release, publish_releases
from aggregator.control.reconciler import Reconciler
from aggregator.embedded.main import open_registry
from aggregator.receiver.resource_view import ResourceView
from aggregator.resources.policy import MergePolicy
from aggregator.resources.stored import decode
from aggregator.resources.vector import DataVector
from aggregator.resources.version import Phase
from aggregator.store.backup import BackupRepository, restore
from aggregator.store.backup_layout import parse_backup_time
from aggregator.store.files import STORE_MARKER, Store
from aggregator.store.hospital_withdrawals import read_withdrawals
from aggregator.store.inbox import Inbox, View
from aggregator.store.migrations import migrate
from aggregator.store.restore_hold import RestoreHold
from aggregator.store.updates import read_agents
from datavector.errors import UsageError
from datavector.release.checksums import compare_checksums
from datavector.release.lineage import released_thresholds
from datavector.utils.fs import remove_temporary_files, sha256_file, write_json
from datavector.wire.causes import Cause
from datavector.wire.v1.exchange_pb2 import WithdrawRequest
from tests.aggregator.samples import vector
from tests.peers.serving import ROOT, InProcessJobRunner
from tests.released.recording import STARRED, unpack

FIRST_RELEASE = "609bb02"
QUEUED = vector("centre")
QUEUED_WITHDRAWAL = vector("guest", withdrawn=True)
KEPT_FOLDERS = ("bases", "blobs", "released", "releases", "versions", "withdrawn")


def recorded_store(name: str, folder: Path) -> Path:
    """Unpack a recording, and add what no recording has: removed fields, and queued vectors."""
    unpack(name, folder)
    root = folder / "site/store"
    changes = {"DataVector": ("$.spec.released", "true"), "MergePolicy": ("$.spec.head", '{"mode": "merged"}')}
    with closing(sqlite3.connect(root / "registry.sqlite")) as registry, registry:
        for kind, change in changes.items():
            registry.execute("UPDATE objects SET body = json_set(body, ?, json(?)) WHERE kind = ?", (*change, kind))
    if name == FIRST_RELEASE:
        for queued in (QUEUED, QUEUED_WITHDRAWAL):
            write_json(root / "outbox" / f"{queued.name}.json", queued.dump())
        return root
    view = json.loads((root / "view.json").read_bytes())
    view["policies"][0]["spec"]["head"] = {"mode": "merged"}
    for content in view["vectors"]:
        content["spec"]["released"] = True
    write_json(root / "view.json", view)
    queued_content = QUEUED.dump()
    queued_content["spec"]["released"] = False
    write_json(root / "inbox" / f"{QUEUED.name}.json", queued_content)
    return root


def statistics_files(root: Path) -> set[Path]:
    """Return the files with feature statistics, guests' sums and their queries."""
    paths = (path for path in root.rglob("*") if path.is_file())
    return {path for path in paths if {"statistics", "visits", "looks"} & set(path.relative_to(root).parts)}


def kept_files(root: Path) -> dict[Path, tuple[str, int]]:
    """Return each file's digest, and its time, by which withdrawn evaluation results are recognised."""
    paths = (path for name in KEPT_FOLDERS for path in (root / name).rglob("*") if path.is_file())
    kept = set(paths) - statistics_files(root) - set(root.glob("released/*.screening"))
    return {path.relative_to(root): (sha256_file(path), path.stat().st_mtime_ns) for path in kept}


def stored_names(root: Path) -> list[tuple[str, str]]:
    with closing(sqlite3.connect(root / "registry.sqlite")) as registry:
        return registry.execute("SELECT kind, name FROM objects ORDER BY rowid").fetchall()


def contents(root: Path) -> dict[str, Any]:
    """Read a migrated store as the aggregator does."""
    inbox = Inbox(root)
    with closing(open_registry(root)) as registry:
        return {
            "registry": View(policies=registry.policies(), vectors=registry.vectors(), versions=registry.versions()),
            "view": View.read(root) if (root / "view.json").exists() else None,
            "inbox": {name: inbox.read(name) for name in inbox.names()},
            "withdrawn": set(inbox.withdrawn()),
            "hospitals": {name: read_withdrawals(root, name) for name in Store(root).hospitals()},
            "agents": read_agents(Store(root), "trial"),
        }


@pytest.mark.parametrize("name", [FIRST_RELEASE, "0d774f8", "7a039ed", "7a039ed-erasures"])
def test_migration_loses_nothing_when_killed_at_any_write(name: str, tmp_path: Path):
    original = recorded_store(name, tmp_path)
    files = kept_files(original)
    names = stored_names(original)
    assert statistics_files(original)
    command = [sys.executable, "-m", "tests.aggregator.store.killing", original, tmp_path / "copies"]
    subprocess.run(command, cwd=ROOT, check=True)
    *killed, finished = sorted((tmp_path / "copies").iterdir(), key=lambda root: int(root.name))
    assert len(killed) > len(names), "each row is a write"

    expected = contents(finished)
    assert all(stored.spec.accepted for stored in expected["registry"].vectors)
    assert expected["inbox"] == {QUEUED.name: QUEUED}
    assert not (finished / "marks").exists()
    if name == FIRST_RELEASE:
        assert QUEUED_WITHDRAWAL.spec.artifact.digest in expected["withdrawn"]
    else:
        assert expected["view"].vectors == expected["registry"].vectors
    for root in (*killed, finished):
        store = Store(root)
        assert store.is_migrated() == (root == finished)
        remove_temporary_files(root)
        migrate(store)
        assert (contents(root), stored_names(root)) == (expected, names), root.name
        assert kept_files(root).items() >= files.items(), root.name
        assert not statistics_files(root), "no withdrawal reaches them any more"


@pytest.mark.parametrize("name", ["0d774f8", "7a039ed-erasures", "a886d71"])
def test_migration_bars_the_withdrawn_hospital_and_none_that_has_rejoined_or_erased(name: str, tmp_path: Path):
    unpack(name, tmp_path)
    store = Store(tmp_path / "site/store")
    migrate(store)
    successor = f"sha256:{64 * '0'}"
    barred = {hospital for hospital in store.hospitals() if read_withdrawals(store.root, hospital).standing(successor)}
    assert barred == {"west"}


@pytest.mark.parametrize("name", ["0f5697a-guest", "7a039ed", "7a039ed-erasures"])
def test_old_backups_lose_their_statistics_and_still_restore(name: str, tmp_path: Path):
    unpack(name, tmp_path)
    backups = BackupRepository(str(tmp_path / "backup"))
    old = backups.read(backups.names()[-1])
    statistics = {entry.sha256 for path, entry in old.files.items() if path.startswith("visits/")}
    assert statistics
    root = tmp_path / "restored"
    backups.restore(root)
    assert not statistics_files(root)
    migrate(Store(root))

    backups.save(root, keep=timedelta(days=36_500))
    assert not statistics & {path.name for path in (tmp_path / "backup/files").iterdir()}
    restored, lost = backups.restore(tmp_path / "again", at=parse_backup_time(old.name))
    assert (restored.name, lost) == (old.name, [])
    assert Store(tmp_path / "again").releases() == Store(root).releases() != set()


def test_withdrawal_of_a_former_guest_revokes_the_versions_that_were_fitted_on_its_sums(tmp_path: Path):
    unpack("7a039ed-erasures", tmp_path)
    store = Store(tmp_path / "site/store")
    migrate(store)
    resources = ResourceView(store.root)
    before = {version.name: version.status.phase for version in resources.versions()}
    _, revoked = resources.withdraw("guest", WithdrawRequest())
    changed = {version.name: version.status.phase for version in resources.versions()}.items() - before.items()
    assert "trial-b1bbc593be" in revoked
    assert changed == {(name, Phase.REVOKED) for name in revoked}


def test_former_guest_declines_all_work_so_that_no_step_waits_for_it(tmp_path: Path):
    unpack("7a039ed-erasures", tmp_path)
    store = Store(tmp_path / "site/store")
    migrate(store)
    agents = read_agents(store, "trial")
    assert {name for name, agent in agents.items() if agent.training_refusal} == {"guest"} != agents.keys()
    assert agents["guest"].evaluation_decline_cause("any") == Cause.NOT_REJOINED


def test_restored_backup_is_not_reconciled_until_it_is_migrated(tmp_path: Path):
    unpack("7a039ed", tmp_path)
    restore(str(tmp_path / "backup"), tmp_path / "restored", at=None, if_empty=False)
    store = Store(tmp_path / "restored")
    view = (store.root / "view.json").read_bytes()
    with closing(open_registry(store.root)) as registry:  # empty, as a new cluster's API server is
        registry.set_policies([decode(MergePolicy, content) for content in json.loads(view)["policies"]])
        reconciler = Reconciler(store, registry, InProcessJobRunner(store.root))
        reconciler.reconcile()
        assert registry.policies()[0].condition("Ready").reason == "NotMigrated"
        assert (store.root / "view.json").read_bytes() == view
        migrate(store)
        reconciler.reconcile()
        assert registry.policies()[0].condition("Ready").reason == "Reconciled"
        names = {content["metadata"]["name"] for content in json.loads(view)["versions"]}
        assert {version.name for version in registry.versions()} == names


def test_damaged_registry_is_recovered_from_the_migrated_view(tmp_path: Path):
    root = recorded_store("7a039ed", tmp_path)
    (root / "registry.sqlite").write_bytes(b"damaged" * 1000)
    migrate(Store(root))
    with closing(open_registry(root)) as registry:
        assert {stored.spec.accepted for stored in registry.all(DataVector)} == {True}


def test_damaged_file_in_the_outbox_stops_the_migration_as_it_may_be_a_withdrawal(tmp_path: Path):
    store = Store(recorded_store(FIRST_RELEASE, tmp_path))
    (store.root / "outbox/damaged.json").write_text("{")
    with pytest.raises(UsageError, match=r"damaged\.json"):
        migrate(store)
    assert not store.is_migrated()


def test_new_and_migrated_stores_are_refused_by_the_previous_format(tmp_path: Path, monkeypatch):
    new = Store(tmp_path / "new")
    shutil.copytree(new.root, tmp_path / "old")
    (tmp_path / "old" / STORE_MARKER).write_bytes(b"")
    migrate(Store(tmp_path / "old"))
    monkeypatch.setattr("datavector.utils.fs.NEWEST_FOLDER_FORMATS", {"aggregator": 2})
    for name in ("new", "old"):
        with pytest.raises(UsageError, match=r"datavector-aggregator/4.*needs DataVector 0\.24\.0"):
            Store(tmp_path / name, read_only=True)


@pytest.mark.parametrize("name", STARRED)
def test_stored_versions_get_a_state_and_keep_their_thresholds_without_any_results(name: str, tmp_path: Path):
    unpack(name, tmp_path)
    store = Store(tmp_path / "site/store")
    migrate(store)
    with closing(open_registry(store.root)) as registry:
        ready = [version for version in registry.versions() if version.status.phase is Phase.READY]
    stored = {version.name: released_thresholds(store.release(version.name)) for version in ready}
    publish_releases(ready, store, RestoreHold())
    assert ready
    for version in ready:
        assert store.release(version.name) != store.release_home(version.name)
        if stored[version.name]:
            finalise_release(version, store, results={})
        assert released_thresholds(store.release(version.name)) == stored[version.name]
        assert not compare_checksums(store.release(version.name))
