"""Backup and restore of a store, and the purging of withdrawn data from backups."""

import hashlib
import json
import os
import shutil
import subprocess
import time
from datetime import UTC, datetime, timedelta
from pathlib import Path

import pytest

from aggregator.embedded.main import open_registry
from aggregator.resources.version import Phase
from aggregator.store.backup import BackupRepository, last_backup_timestamp, open_target, restore, save
from aggregator.store.backup_layout import format_backup_time
from aggregator.store.backup_target import TargetError
from aggregator.store.files import STORE_MARKER, Store, lock_store
from aggregator.store.inbox import Inbox, View, Withdrawal
from datavector.errors import ArtifactError, NotFound, StoreMissing, TryAgain, UsageError
from tests.aggregator.samples import at, policy, vector, version

MONTH = timedelta(days=30)


@pytest.fixture
def store(tmp_path: Path) -> Store:
    """A store with the vectors of north and south, and a version that merges them."""
    new_store = Store(tmp_path / "store")
    vectors = [vector(name) for name in ("north", "south")]
    merged = version(policy(), *vectors, phase=Phase.READY)
    for data_vector in vectors:
        path = new_store.blob(*data_vector.blob_key)
        path.parent.mkdir()
        path.write_text(data_vector.name)
        path.chmod(0o600)
    new_store.version(merged.name).mkdir()
    new_store.weights(merged.name).write_text("weights of both")
    (new_store.root / "releases" / "brain").symlink_to(merged.name)
    (new_store.root / "seen" / "north").touch()
    os.utime(new_store.root / "seen" / "north", (5, 5))
    (new_store.root / "uploads" / "half").write_text("half")
    View(policies=(policy(),), vectors=tuple(vectors), versions=(merged,)).write(new_store.root)
    return new_store


@pytest.fixture
def backup_dir(tmp_path: Path) -> str:
    return str(tmp_path / "copies")


def contents(root: Path) -> dict[str, tuple[bytes, int, int]]:
    """Return the content, mode and mtime of each file that a backup must contain."""
    files = {str(path.relative_to(root)): path for path in root.rglob("*") if path.is_file() and not path.is_symlink()}
    transient = ("uploads/half", "backup.json", "came-back", "copying", "restored")
    stats = {name: path.stat() for name, path in files.items() if name not in transient}
    return {name: (files[name].read_bytes(), stat.st_mode, stat.st_mtime_ns) for name, stat in stats.items()}


def withdraw(store: Store, hospital: str, *, delete_resource: bool) -> None:
    """Withdraw as the aggregator does: revoke the version and delete its files.

    Args:
        delete_resource: Also delete the version's resource.
    """
    view = View.read(store.root)
    withdrawn_vector = next(resource for resource in view.vectors if resource.spec.hospital == hospital)
    Inbox(store.root).withdraw(Withdrawal.from_vector(withdrawn_vector, at(9)))
    revoked = tuple(resource.with_phase(Phase.REVOKED, now=at(9)) for resource in view.versions)
    view.model_copy(update={"versions": () if delete_resource else revoked}).write(store.root)
    store.delete_blob(*withdrawn_vector.blob_key)
    for resource in revoked:
        store.delete_version(resource.name)


def reset_prune_time(store: Store) -> None:
    """Make pruning due, as if the last backup had run yesterday or had been killed before it pruned."""
    path = store.root / "backup.json"
    path.write_text(
        json.dumps({name: value for name, value in json.loads(path.read_text()).items() if name != "tidied"})
    )


def test_restore_reproduces_file_contents_modes_and_times(store, backup_dir, tmp_path):
    BackupRepository(backup_dir, create=True).save(store.root, keep=MONTH)
    BackupRepository(backup_dir, create=True).restore(tmp_path / "again")
    assert contents(tmp_path / "again") == contents(store.root)
    assert (tmp_path / "again" / "blobs").stat().st_mode & 0o777 == 0o700
    restored = Store(tmp_path / "again", read_only=True)
    assert (restored.root / "restored").exists(), "models wait for withdrawals"
    registry = open_registry(restored.root)
    assert [data_vector.name for data_vector in registry.vectors()] == [
        data_vector.name for data_vector in View.read(store.root).vectors
    ]
    registry.close()
    BackupRepository(backup_dir, create=True).save(restored.root, keep=MONTH)  # it is the same store


def test_incremental_backup_uploads_only_new_files(store, backup_dir):
    BackupRepository(backup_dir, create=True).save(store.root, keep=MONTH)
    before = {path: path.stat().st_mtime_ns for path in Path(backup_dir, "files").iterdir()}
    store.blob("east", "e" * 64).parent.mkdir()
    store.blob("east", "e" * 64).write_text("new")
    BackupRepository(backup_dir, create=True).save(store.root, keep=MONTH)
    after = {path: path.stat().st_mtime_ns for path in Path(backup_dir, "files").iterdir()}
    assert before.items() < after.items()
    assert [path.read_text() for path in after.keys() - before.keys()] == ["new"]


def test_withdrawn_data_is_purged_from_older_backups_and_not_restored(store, backup_dir, tmp_path):
    repository = BackupRepository(backup_dir, create=True)
    first = repository.save(store.root, keep=MONTH)
    (manifest_path,) = Path(backup_dir, "copies").iterdir()
    manifest_path.rename(manifest_path.with_name("20200101T000000Z.json"))
    withdraw(store, "north", delete_resource=True)
    repository.save(store.root, keep=timedelta(days=36_500))
    remaining = {path.name for path in Path(backup_dir, "files").iterdir()}
    is_kept = {path: file.sha256 in remaining for path, file in first.files.items()}
    assert [path for path, kept in is_kept.items() if not kept] == [
        path for path in is_kept if path.startswith(("blobs/north", "versions"))
    ]
    repository.restore(tmp_path / "again", at=datetime(2021, 1, 1, tzinfo=UTC))
    assert [withdrawal.hospital for withdrawal in Inbox(tmp_path / "again").withdrawn().values()] == ["north"]
    assert not (tmp_path / "again" / "blobs" / "north").exists()


def test_forgotten_time_does_not_apply_to_a_later_restore(store, backup_dir, tmp_path):
    save(backup_dir, store.root, keep_days=30)
    (manifest_path,) = Path(backup_dir, "copies").iterdir()
    manifest_path.rename(manifest_path.with_name("20200101T000000Z.json"))
    time = datetime(2021, 1, 1, tzinfo=UTC)
    for name in ("rehearsal", "first"):
        restore(backup_dir, tmp_path / name, at=time, if_empty=True)
    first = Store(tmp_path / "first")
    add_blob(first, "east", 10)
    save(backup_dir, first.root, keep_days=36_500)
    restore(backup_dir, first.root, at=time, if_empty=True)  # the Pod restarts

    with pytest.raises(UsageError, match=r"backup\.restore"):
        restore(backup_dir, tmp_path / "second", at=time, if_empty=True)
    restore(backup_dir, tmp_path / "second", at=None, if_empty=True)
    assert Store(tmp_path / "second").blobs() == first.blobs() != store.blobs()
    restore(backup_dir, tmp_path / "third", at=time + timedelta(seconds=1), if_empty=True)
    assert Store(tmp_path / "third").blobs() == store.blobs()


def test_next_backup_prunes_after_interrupted_pruning(store, backup_dir):
    repository = BackupRepository(backup_dir, create=True)
    repository.save(store.root, keep=MONTH)
    (manifest_path,) = Path(backup_dir, "copies").iterdir()
    manifest_path.rename(manifest_path.with_name("20200101T000000Z.json"))
    withdraw(store, "north", delete_resource=False)
    with pytest.MonkeyPatch.context() as patched:
        patched.setattr(BackupRepository, "_prune", lambda *_: 1 / 0)
        with pytest.raises(ZeroDivisionError):
            repository.save(store.root, keep=timedelta(days=36_500))
    repository.save(store.root, keep=timedelta(days=36_500))
    assert not [
        path for path in repository.read("20200101T000000Z").files if path.startswith(("blobs/north", "versions"))
    ]


def test_backup_excludes_withdrawn_data_awaiting_erasure(store, backup_dir):
    withdrawn_vector = next(
        data_vector for data_vector in View.read(store.root).vectors if data_vector.spec.hospital == "north"
    )
    Inbox(store.root).withdraw(Withdrawal.from_vector(withdrawn_vector, at(9)))
    manifest = BackupRepository(backup_dir, create=True).save(store.root, keep=MONTH)
    assert not [path for path in manifest.files if path.startswith(("blobs/north", "versions"))]
    assert [path for path in manifest.files if path.startswith("blobs/south")]


def test_restore_keeps_withdrawal_whose_record_file_is_lost(store, backup_dir, tmp_path):
    withdraw(store, "north", delete_resource=False)
    manifest = BackupRepository(backup_dir, create=True).save(store.root, keep=MONTH)
    (record,) = manifest.withdrawals.values()
    Path(backup_dir, "files", record.sha256).unlink()
    _, lost = BackupRepository(backup_dir).restore(tmp_path / "again")
    assert lost == [*manifest.withdrawals]
    assert len(Inbox(tmp_path / "again").withdrawn()) == 1


def test_backup_fails_if_previous_target_folder_is_missing(store, backup_dir):
    save(backup_dir, store.root, keep_days=30)
    Path(backup_dir).rename(f"{backup_dir}-away")
    with pytest.raises(UsageError, match="is gone, but had backups; mount its disk"):
        save(backup_dir, store.root, keep_days=30)
    assert not Path(backup_dir).exists()


def test_backup_fails_if_store_is_unreadable_missing_or_contains_target(store, backup_dir, monkeypatch, tmp_path):
    repository = BackupRepository(backup_dir, create=True)
    repository.save(store.root, keep=MONTH)
    real_walk = os.walk

    def walk(root, onerror):
        onerror(PermissionError(13, "no", f"{root}/blobs"))
        yield from real_walk(root)

    monkeypatch.setattr("os.walk", walk)
    with pytest.raises(TryAgain, match="blobs cannot be read; run the backup as the aggregator's user"):
        repository.save(store.root, keep=MONTH)
    monkeypatch.setattr("os.walk", lambda root, onerror: iter(()))  # the volume has just gone
    with pytest.raises(StoreMissing):
        repository.save(store.root, keep=MONTH)
    assert len(repository.names()) == 1
    with pytest.raises(UsageError, match="is inside the store"):
        BackupRepository(str(store.root / "copies"), create=True).save(store.root, keep=MONTH)


def test_file_corrupted_at_target_is_uploaded_again(store, backup_dir, tmp_path):
    manifest = BackupRepository(backup_dir, create=True).save(store.root, keep=MONTH)
    Path(backup_dir, "files", manifest.files["view.json"].sha256).write_text("")
    with pytest.raises(NotFound, match=r"has lost view\.json"):
        BackupRepository(backup_dir).restore(tmp_path / "again")
    BackupRepository(backup_dir).save(store.root, keep=MONTH)
    assert BackupRepository(backup_dir).restore(tmp_path / "again")[1] == []


def test_retention_keeps_one_backup_per_day_and_the_newest(store, backup_dir):
    repository = BackupRepository(backup_dir, create=True)
    repository.save(store.root, keep=MONTH)
    (manifest_path,) = Path(backup_dir, "copies").iterdir()
    now = datetime.now(UTC).replace(hour=12)
    older = [f"{now - timedelta(days=days, hours=hours):%Y%m%dT%H%M%SZ}" for days in (40, 3, 2) for hours in (2, 1)]
    for name in older:
        shutil.copy(manifest_path, manifest_path.with_name(f"{name}.json"))
    manifest_path.unlink()
    reset_prune_time(store)
    newest = repository.save(store.root, keep=MONTH)
    assert repository.names() == [older[3], older[5], newest.name]
    assert last_backup_timestamp(store.root) == pytest.approx(time.time(), abs=60)


def test_interrupted_restore_resumes_and_reports_lost_files(store, backup_dir, tmp_path):
    manifest = BackupRepository(backup_dir, create=True).save(store.root, keep=MONTH)
    damaged, lost = (path for path in manifest.files if path.startswith("blobs"))
    Path(backup_dir, "files", manifest.files[damaged].sha256).write_text("damaged")
    Path(backup_dir, "files", manifest.files[lost].sha256).unlink()
    restored_root = tmp_path / "again"
    (restored_root / "versions").mkdir(parents=True)
    (restored_root / "view.json").write_text("half")
    with pytest.raises(UsageError, match=r"is not empty, and has view\.json"):
        BackupRepository(backup_dir).restore(restored_root)
    (restored_root / "restoring").touch()
    (restored_root / "blobs").mkdir()
    (restored_root / "blobs" / "of-an-earlier-try").touch()
    with pytest.raises(UsageError, match="is only partly restored; run the same"):
        Store(restored_root)
    assert BackupRepository(backup_dir).restore(restored_root) == (manifest, [damaged, lost])
    assert contents(restored_root).keys() == contents(store.root).keys() - {damaged, lost}


def test_backup_target_of_another_store_is_rejected(store, backup_dir, tmp_path):
    BackupRepository(backup_dir, create=True).save(store.root, keep=MONTH)
    new = Store(tmp_path / "new")
    with pytest.raises(UsageError, match=r"has backups of a store other than .*restore them with `datavector restore`"):
        BackupRepository(backup_dir, create=True).save(new.root, keep=MONTH)
    assert last_backup_timestamp(new.root) == (new.root / STORE_MARKER).stat().st_mtime, "it was never backed up"
    assert last_backup_timestamp(store.root) == pytest.approx(time.time(), abs=60)
    with pytest.raises(UsageError, match="is not empty"):
        BackupRepository(backup_dir, create=True).restore(new.root)


def test_restore_errors_explain_missing_backup_or_unknown_format(store, backup_dir, tmp_path):
    (tmp_path / "again").mkdir()
    with pytest.raises(NotFound, match="it has none"):
        BackupRepository(backup_dir, create=True).restore(tmp_path / "again")
    assert not [*(tmp_path / "again").iterdir()], "an aggregator can still start in this folder"
    manifest = BackupRepository(backup_dir, create=True).save(store.root, keep=MONTH)
    with pytest.raises(
        NotFound, match=f"backups from {format_backup_time(manifest.name)} to {format_backup_time(manifest.name)}"
    ):
        BackupRepository(backup_dir, create=True).restore(tmp_path / "again", at=datetime(2020, 1, 1, tzinfo=UTC))
    path = Path(backup_dir, "copies", f"{manifest.name}.json")
    path.write_text(json.dumps(json.loads(path.read_text()) | {"format": "datavector-backup/2"}))
    with pytest.raises(UsageError, match="has the format datavector-backup/2"):
        BackupRepository(backup_dir, create=True).restore(tmp_path / "again")
    assert not (tmp_path / "again" / STORE_MARKER).exists()


def test_backup_and_restore_round_trip_through_object_store(store, object_store, tmp_path):
    repository = BackupRepository(object_store)
    store.blob("east", "e" * 64).parent.mkdir()
    store.blob("east", "e" * 64).write_bytes(os.urandom(12_000_000))  # a multipart upload
    repository.save(store.root, keep=MONTH)
    repository.save(store.root, keep=timedelta())
    repository.restore(tmp_path / "again")
    assert contents(tmp_path / "again") == contents(store.root)


def test_unreachable_object_store_is_named_in_error(store, monkeypatch):
    monkeypatch.setenv("AWS_ENDPOINT_URL", "http://127.0.0.1:1")
    monkeypatch.setenv("AWS_ACCESS_KEY_ID", "a")
    monkeypatch.setenv("AWS_SECRET_ACCESS_KEY", "b")
    with pytest.raises(TryAgain, match="s3://copies/site cannot be used"):
        BackupRepository("s3://copies/site").save(store.root, keep=MONTH)


# --- restore --if-empty


def test_restore_if_empty_accepts_empty_target_on_first_install(tmp_path):
    (tmp_path / "target" / "lost+found").mkdir(parents=True)
    restore(str(tmp_path / "target"), tmp_path / "new", at=None, if_empty=True)
    assert not (tmp_path / "new").exists()
    for options in ({"at": None, "if_empty": False}, {"at": datetime.now(UTC), "if_empty": True}):
        with pytest.raises(NotFound):
            restore(str(tmp_path / "target"), tmp_path / "new", **options)


def test_restore_if_empty_fails_on_missing_or_corrupt_target(store, backup_dir, tmp_path):
    with pytest.raises(TargetError):
        restore(backup_dir, tmp_path / "new", at=None, if_empty=True)
    manifest = BackupRepository(backup_dir, create=True).save(store.root, keep=MONTH)
    Path(backup_dir, "copies", f"{manifest.name}.json").write_bytes(bytes(100))
    with pytest.raises(TryAgain, match="is damaged"):
        restore(backup_dir, tmp_path / "new", at=None, if_empty=True)


def test_restore_falls_back_to_previous_backup_if_newest_manifest_is_corrupt(store, backup_dir, tmp_path):
    manifest = BackupRepository(backup_dir, create=True).save(store.root, keep=MONTH)
    Path(backup_dir, "copies", "29990101T000000Z.json").write_text("[]")
    assert BackupRepository(backup_dir).restore(tmp_path / "again") == (manifest, [])


def test_restore_if_empty_replaces_fresh_store_and_keeps_its_withdrawals(store, backup_dir, tmp_path):
    save(backup_dir, store.root, keep_days=30)
    new = Store(tmp_path / "new")
    open_registry(new.root).close()
    Inbox(new.root).withdraw(Withdrawal.from_vector(vector("north"), at(9)))
    with lock_store(new.root):
        restore(backup_dir, new.root, at=None, if_empty=True)
        assert not new.blobs(), "a running aggregator holds the lock"
    restore(backup_dir, new.root, at=None, if_empty=True)
    assert new.blobs() == store.blobs()
    assert [withdrawal.hospital for withdrawal in Inbox(new.root).withdrawn().values()] == ["north"]


def test_restore_if_empty_keeps_store_with_vectors_and_logs_mismatch(store, backup_dir, tmp_path, caplog):
    save(backup_dir, store.root, keep_days=30)
    restore(backup_dir, store.root, at=None, if_empty=True)
    assert not caplog.records
    other = Store(tmp_path / "other")
    add_blob(other, "east", 10)
    before = contents(other.root)
    restore(backup_dir, other.root, at=None, if_empty=True)
    assert contents(other.root) == before
    assert [record.levelname for record in caplog.records] == ["ERROR"]


@pytest.mark.parametrize("is_backed_up", [False, True])
def test_restore_if_empty_replaces_store_with_only_a_base_model(store, backup_dir, small_base, tmp_path, is_backed_up):
    save(backup_dir, store.root, keep_days=30)
    other = Store(tmp_path / "other")
    other.import_base(small_base.path)
    if is_backed_up:
        save(str(tmp_path / "mistyped"), other.root, keep_days=30)
        restore(str(tmp_path / "mistyped"), other.root, at=None, if_empty=True)
        assert not (other.root / "restored").exists(), "its own backup does not replace it"
    restore(backup_dir, other.root, at=None, if_empty=True)
    assert other.blobs() == store.blobs()
    assert [base.digest for base in other.bases()] == [small_base.digest]
    save(backup_dir, other.root, keep_days=30)


# --- Purging, and files that change during a backup


@pytest.mark.parametrize("is_in_view", [True, False], ids=["view", "inbox"])
def test_vector_retrained_from_revoked_version_is_purged_from_backups(store, backup_dir, is_in_view):
    view = View.read(store.root)
    retrained = vector("south", 2, start=view.versions[0])
    store.blob(*retrained.blob_key).write_text("retrained")
    if is_in_view:
        view.model_copy(update={"vectors": (*view.vectors, retrained)}).write(store.root)
    else:
        Inbox(store.root).add(retrained)
    save(backup_dir, store.root, keep_days=30)
    assert b"retrained" in target_contents(backup_dir)
    age_backup(backup_dir, 2)
    withdraw(store, "north", delete_resource=True)
    save(backup_dir, store.root, keep_days=30)
    assert target_contents(backup_dir) & {b"retrained", b"south-1"} == {b"south-1"}


def test_withdrawal_of_another_hospitals_vector_purges_nothing(store, backup_dir):
    withdrawal = Withdrawal.from_vector(vector("north"), at(9))
    Inbox(store.root).withdraw(withdrawal.model_copy(update={"hospital": "east", "only_said": True}))
    save(backup_dir, store.root, keep_days=30)
    assert {b"north-1", b"weights of both"} <= target_contents(backup_dir)


@pytest.mark.parametrize("target", ["backup_dir", pytest.param("object_store", marks=pytest.mark.kubernetes)])
@pytest.mark.parametrize("size", [100, 6_000_000])
def test_file_changed_during_backup_is_uploaded_again(store, tmp_path, monkeypatch, request, target, size):
    location = request.getfixturevalue(target)
    repository = BackupRepository(location, create=True)
    add_blob(store, "east", size)
    path = store.blob(*vector("east").blob_key)
    changes = [b"changed"]
    target_type = type(open_target(location))
    put = target_type.put

    def change_then_put(self, name, content, size):
        if getattr(content, "name", "") == str(path) and changes:
            with path.open("r+b") as file:
                file.write(changes.pop())
        put(self, name, content, size)

    monkeypatch.setattr(target_type, "put", change_then_put)
    repository.save(store.root, keep=MONTH)
    assert not changes
    assert repository.restore(tmp_path / "again")[1] == []
    assert Store(tmp_path / "again").blob(*vector("east").blob_key).read_bytes() == path.read_bytes()


# --- Full, unmounted and damaged targets


def add_blob(store: Store, hospital: str, size: int) -> bytes:
    content = os.urandom(size)
    path = store.blob(*vector(hospital).blob_key)
    path.parent.mkdir(exist_ok=True)
    path.write_bytes(content)
    return content


def target_contents(backup_dir: str) -> set[bytes]:
    return {path.read_bytes() for path in Path(backup_dir, "files").iterdir()}


def age_backup(backup_dir: str, days: int) -> None:
    (manifest_path,) = Path(backup_dir, "copies").iterdir()
    manifest_path.rename(manifest_path.with_name(f"{datetime.now(UTC) - timedelta(days=days):%Y%m%dT%H%M%SZ}.json"))


def fill_disk(folder: str) -> None:
    with pytest.raises(OSError, match="No space left"):
        Path(folder, "filler").write_bytes(bytes(8 << 20))


def test_full_target_still_purges_withdrawn_vector_and_records_withdrawal(store, backup_dir, small_disk, tmp_path):
    small_disk(Path(backup_dir), 2)
    north = add_blob(store, "north", 500_000)
    save(backup_dir, store.root, keep_days=30)
    fill_disk(backup_dir)
    add_blob(store, "east", 3_000_000)
    withdraw(store, "north", delete_resource=True)
    with pytest.raises(TargetError, match="no space left"):
        save(backup_dir, store.root, keep_days=30)
    assert target_contents(backup_dir).isdisjoint({north, b"weights of both"})
    assert BackupRepository(backup_dir).restore(tmp_path / "again")[1] == []
    assert [withdrawal.hospital for withdrawal in Inbox(tmp_path / "again").withdrawn().values()] == ["north"]


@pytest.mark.parametrize("keep_days", [1, 30])
def test_full_target_recovers_when_backups_expire(store, backup_dir, small_disk, keep_days):
    small_disk(Path(backup_dir), 2)
    old = add_blob(store, "east", 1_000_000)
    save(backup_dir, store.root, keep_days=30)
    age_backup(backup_dir, 5)
    add_blob(store, "east", 10)
    save(backup_dir, store.root, keep_days=30)
    if keep_days == 30:  # the backup expires after the day's pruning
        min(Path(backup_dir, "copies").iterdir()).rename(Path(backup_dir, "copies", "20200101T000000Z.json"))
    new = add_blob(store, "east", 1_500_000)
    save(backup_dir, store.root, keep_days=keep_days)
    assert target_contents(backup_dir) & {old, new} == {new}


def test_interrupted_backup_reuses_uploaded_files_unless_withdrawn(store, backup_dir):
    BackupRepository(backup_dir, create=True).save(store.root, keep=MONTH)
    withdrawn = add_blob(store, "north", 100)
    kept = add_blob(store, "east", 100)
    for content in (withdrawn, kept):
        Path(backup_dir, "files", hashlib.sha256(content).hexdigest()).write_bytes(content)
    uploaded = Path(backup_dir, "files", hashlib.sha256(kept).hexdigest())
    os.utime(uploaded, (5, 5))
    Path(backup_dir, "files", f"{'a' * 64}#1").write_bytes(withdrawn)
    Path(backup_dir, "files", "notes.txt").write_text("not ours")
    withdraw(store, "north", delete_resource=True)
    BackupRepository(backup_dir).save(store.root, keep=MONTH)
    assert target_contents(backup_dir) & {withdrawn, kept, b"not ours"} == {kept, b"not ours"}
    assert uploaded.stat().st_mtime == 5


def test_withdrawn_vector_is_purged_even_if_store_is_unreadable(store, backup_dir, monkeypatch):
    north = add_blob(store, "north", 100)
    save(backup_dir, store.root, keep_days=30)
    withdraw(store, "north", delete_resource=False)
    monkeypatch.setattr("os.walk", lambda root, onerror: onerror(PermissionError(13, "no", f"{root}/blobs")))
    with pytest.raises(TryAgain, match="cannot be read"):
        save(backup_dir, store.root, keep_days=30)
    assert north not in target_contents(backup_dir)


def test_rolled_back_store_recovers_withdrawals_from_backup_target(store, backup_dir, tmp_path):
    save(backup_dir, store.root, keep_days=30)
    snapshot = shutil.copytree(store.root, tmp_path / "snapshot", symlinks=True)
    withdraw(store, "north", delete_resource=False)
    save(backup_dir, store.root, keep_days=30)
    manifest = BackupRepository(backup_dir).save(snapshot, keep=MONTH)
    assert [withdrawal.hospital for withdrawal in Inbox(snapshot).withdrawn().values()] == ["north"]
    assert not [path for path in manifest.files if path.startswith(("blobs/north", "versions"))]


@pytest.mark.parametrize("leftovers", [(), ("copies", "files")])
def test_emptied_target_is_rejected_even_after_backup_to_another_target(store, backup_dir, tmp_path, leftovers):
    save(backup_dir, store.root, keep_days=30)
    save(str(tmp_path / "second"), store.root, keep_days=30)
    shutil.rmtree(backup_dir)
    for folder in ("", *leftovers):
        Path(backup_dir, folder).mkdir()
    with pytest.raises(UsageError, match="is empty, but had backups"):
        save(backup_dir, store.root, keep_days=30)
    assert not [path for path in Path(backup_dir).rglob("*") if path.is_file()]
    save(backup_dir, store.root, keep_days=30, new_target=True)
    assert len(BackupRepository(backup_dir).names()) == 1


def test_backup_accepts_newly_mounted_disk_and_fails_once_it_is_unmounted(store, backup_dir):
    save(backup_dir, store.root, keep_days=30)
    if subprocess.run(["mount", "-t", "tmpfs", "tmpfs", backup_dir], capture_output=True, check=False).returncode:
        pytest.skip("this user cannot mount")
    try:
        save(backup_dir, store.root, keep_days=30)
    finally:
        subprocess.run(["umount", backup_dir], check=True)
    with pytest.raises(UsageError, match="is not mounted now"):
        save(backup_dir, store.root, keep_days=30)


def test_target_listed_in_fstab_must_be_mounted(store, backup_dir, tmp_path, monkeypatch):
    Path(backup_dir).mkdir()
    (tmp_path / "fstab").write_text(f"# disks\nUUID=1 / ext4 defaults 0 1\nUUID=2 {backup_dir} ext4 nofail 0 2\n")
    monkeypatch.setattr("aggregator.store.mount_check.FSTAB", tmp_path / "fstab")
    with pytest.raises(TargetError, match="is not mounted"):
        save(f"{backup_dir}/site", store.root, keep_days=30)
    with pytest.raises(TargetError, match="is not mounted"):
        restore(backup_dir, tmp_path / "new", at=None, if_empty=True)
    assert not [*Path(backup_dir).iterdir()]


def test_backup_excludes_lost_and_found(store, backup_dir):
    (store.root / "lost+found").mkdir()
    (store.root / "lost+found" / "#12").touch()
    assert "lost+found/#12" not in BackupRepository(backup_dir, create=True).save(store.root, keep=MONTH).files


@pytest.mark.skipif(not Path("/proc/self/fd").exists(), reason="needs /proc to name the files")
def test_backup_files_are_fsynced_before_manifest(store, backup_dir, monkeypatch):
    synced = []
    monkeypatch.setattr("os.fsync", lambda descriptor: synced.append(Path(f"/proc/self/fd/{descriptor}").readlink()))
    manifest = BackupRepository(backup_dir, create=True).save(store.root, keep=MONTH)
    names = [path.name.partition("#")[0] for path in synced if path.is_relative_to(backup_dir)]
    assert names[-3:] == ["files", f"{manifest.name}.json", "copies"]
    assert {file.sha256 for file in manifest.files.values()} <= set(names)


def test_verify_repairs_same_size_corruption_and_reports_unrepairable_files(store, backup_dir, tmp_path):
    old = add_blob(store, "east", 100)
    save(backup_dir, store.root, keep_days=30)
    age_backup(backup_dir, 2)
    new = add_blob(store, "east", 100)
    save(backup_dir, store.root, keep_days=30)
    Path(backup_dir, "files", hashlib.sha256(new).hexdigest()).write_bytes(bytes(100))
    save(backup_dir, store.root, keep_days=30, verify=True)
    assert new in target_contents(backup_dir)
    Path(backup_dir, "files", hashlib.sha256(old).hexdigest()).write_bytes(bytes(100))
    with pytest.raises(ArtifactError, match="blobs/east"):
        save(backup_dir, store.root, keep_days=30, verify=True)
    assert BackupRepository(backup_dir).restore(tmp_path / "again")[1] == []


@pytest.mark.parametrize(("intact", "damaged"), [("view.json", "viex.json"), ("{", "X")])
def test_verify_fails_when_it_drops_corrupt_manifest(store, backup_dir, intact, damaged):
    save(backup_dir, store.root, keep_days=30)
    age_backup(backup_dir, 2)
    save(backup_dir, store.root, keep_days=30)
    manifest = min(Path(backup_dir, "copies").iterdir())
    manifest.write_text(manifest.read_text().replace(intact, damaged, 1))
    with pytest.raises(ArtifactError, match="damaged manifest"):
        save(backup_dir, store.root, keep_days=30, verify=True)
    assert not manifest.exists()
    assert "all backups are verified" in save(backup_dir, store.root, keep_days=30, verify=True)


def test_manifest_without_digest_is_readable(store, backup_dir):
    manifest = BackupRepository(backup_dir, create=True).save(store.root, keep=MONTH)
    path = Path(backup_dir, "copies", f"{manifest.name}.json")
    content = json.loads(path.read_text())
    del content["sha256"]
    path.write_text(json.dumps(content))
    assert BackupRepository(backup_dir).read(manifest.name) == manifest
