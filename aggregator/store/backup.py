"""Incremental, content-addressed backup and restore of a store. `backup_layout.py` describes a target's layout.

A *target* is the folder or bucket that holds backups. A backup is a *manifest* (a list of files), and a *blob* is a
file's content at the target.

Invariants:

- A backup run purges withdrawn data and expired backups before it uploads, so it does so even on a full target.
- A blob's content matches its name, even if the file changed during the run.
- Whichever backup is restored, withdrawals, denials and the record of past releases come from the newest one.
- Only one store writes to a target, and only while it holds the store's backup lock.
"""

import hashlib
import json
import logging
import math
import os
import uuid
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager, suppress
from dataclasses import replace
from datetime import UTC, datetime, timedelta
from fnmatch import fnmatchcase
from importlib import metadata
from pathlib import Path
from threading import Lock
from typing import IO, Any, cast

from aggregator.resources.version import Phase
from aggregator.settings import URL_SCHEME
from aggregator.store.backup_bucket import BucketTarget
from aggregator.store.backup_layout import (
    BACKUP_LOCK_FILE,
    BACKUP_NAME_FORMAT,
    BACKUP_STATE_FILE,
    NO_ROLLBACK_PATHS,
    REGISTRY_FILE,
    BackupManifest,
    DamagedManifest,
    FileEntry,
    format_backup_time,
    is_obsolete,
    is_under,
    list_backups,
    list_blob_sizes,
    locate,
    parse_backup_time,
    referenced_digests,
    walk_store,
)
from aggregator.store.backup_target import BackupTarget, FolderTarget, MissingAtTarget, TargetError
from aggregator.store.deny_list import discard_restored_copy
from aggregator.store.files import (
    PRIVATE_FOLDERS,
    PUBLIC_FOLDERS,
    RESTORED_MARKER,
    RESTORING_MARKER,
    STORE_MARKER,
    Store,
    create_folders,
    lock_store,
)
from aggregator.store.inbox import VIEW_FILE, Inbox, without_void
from aggregator.store.lineage import RESOURCE_PATTERNS, Lineage, WithdrawnData
from aggregator.store.mount_check import require_mounted
from aggregator.store.result_withdrawals import ResultWithdrawals
from aggregator.store.verifying_reader import VerifyingReader
from datavector.errors import ArtifactError, ConfigError, NotFound, StoreMissing, TryAgain, UsageError
from datavector.status.last_contacts import mark_denied
from datavector.utils.clock import utc_now
from datavector.utils.console import format_count, format_list, print_line, progress
from datavector.utils.fs import atomic_write, is_empty_folder, locked, sha256_file, write_json
from datavector.utils.paths import exists, glob, is_file

logger = logging.getLogger(__name__)

TRANSFER_THREADS = 8
MAX_UPLOAD_PASSES = 5  # a pass over the store, or one upload, is repeated if `view.json`, or the file, changed
DAY = timedelta(days=1)
SOFTWARE = metadata.version("datavector")  # an upgrade prunes again, as the rules for pruning may have changed


class NoBackups(NotFound):
    """The target is reachable, but holds no backup."""


def open_target(location: str) -> BackupTarget:
    """Open the backup target at a path or URL."""
    scheme = URL_SCHEME.match(location)
    if scheme and not scheme[1]:  # a scheme without "//", such as s3:bucket
        raise UsageError(f"{location} is neither a folder nor a URL", remedy="write s3://bucket/folder, or ./NAME")
    return BucketTarget(location.strip()) if scheme else FolderTarget(Path(location))


class BackupRepository:
    """All backups at one target.

    Args:
        location: A folder's path, or a URL.
        create: Create the folder if it does not exist.
    """

    def __init__(self, location: str, *, create: bool = False) -> None:
        self._target = open_target(location)
        self._removed_as_damaged: list[str] = []  # names of backups, during the current run
        if create and isinstance(self._target, FolderTarget):
            self._target.create()

    @property
    def name(self) -> str:
        return self._target.name

    def store_id(self) -> str | None:
        """Return the ID of the store whose backups these are, or None if there are none."""
        names = self.names()
        return self._newest_readable(names).store_id if names else None

    def names(self) -> list[str]:
        """Return the names of all backups, oldest first."""
        return list_backups(self._target)

    def read(self, name: str) -> BackupManifest:
        return BackupManifest.read(self._target, name)

    # --- Backup

    def save(self, root: Path, *, keep: timedelta, verify: bool = False) -> BackupManifest:
        """Back up the store at `root`, which may be in use.

        This also prunes the target, writes the store's `backup.json`, and copies back withdrawals that the store lost.

        Args:
            keep: The retention period. Within it, all backups of the last day are kept, and one per earlier day. The
                newest backup is always kept.
            verify: Read all blobs back, and upload damaged ones again.

        Raises:
            UsageError: The target holds backups of another store.
            ArtifactError: The new backup is complete, but `verify` found irreparable damage in older ones.
        """
        Store(root, read_only=True).check()
        if isinstance(self._target, FolderTarget) and self._target.path.is_relative_to(root.resolve()):
            raise UsageError(f"{self._target.name} is inside the store", remedy="choose a target on another disk")
        busy = TryAgain(f"a backup of {root} is already running", remedy="wait until it has finished")
        with locked(root / BACKUP_LOCK_FILE, busy):
            self._removed_as_damaged.clear()
            try:
                manifest = self._save_locked(root, keep, verify)
            except PermissionError as error:
                raise TryAgain(
                    f"{error.filename} cannot be read", remedy="run the backup as the aggregator's user"
                ) from error
            if verify:
                self._require_complete()
        return manifest

    def _save_locked(self, root: Path, keep: timedelta, verify: bool) -> BackupManifest:
        now = utc_now()
        previous = self._read_previous(root, now)
        self._recover_withdrawals(root, previous)

        def prune_key(withdrawal_paths: Iterable[str]) -> list[Any]:
            """Return the inputs of pruning. Pruning reads every manifest, so it runs only when they change."""
            return [self._target.name, f"{now:%Y%m%d}", keep.total_seconds(), sorted(withdrawal_paths), SOFTWARE]

        # `_read_state` explains the keys of the state file.
        is_pruning_due = _read_state(root).get("tidied") != prune_key(_withdrawal_paths(root))
        if is_pruning_due:
            self._prune(root, keep, now)
        if verify:
            self._remove_damaged_blobs()
        try:
            manifest = self._write_backup(root, previous, now)
        except TargetError:
            # The target may be full of backups that have expired since it was last pruned.
            if is_pruning_due or not self._prune(root, keep, now):
                raise
            manifest = self._write_backup(root, previous, now)
        self._write_state(root, manifest, prune_key=None)
        if is_pruning_due or manifest.withdrawals != previous.withdrawals:
            self._prune(root, keep, now)
        self._write_state(root, manifest, prune_key=prune_key(manifest.withdrawals))
        return manifest

    def _read_previous(self, root: Path, now: datetime) -> BackupManifest:
        """Return the newest readable backup, which must be of this store, or an empty manifest if there is none."""
        store_id = _ensure_store_id(root)
        target_name = self._target.name
        previous = BackupManifest("", store_id, {})
        for name in reversed(self.names()):
            if manifest := self._read_or_remove(name):
                previous = manifest
                break
        if previous.store_id != store_id:
            raise UsageError(
                f"{target_name} has backups of a store other than {root}, or of this one before it was lost",
                remedy="restore them with `datavector restore` into an empty folder, or choose another target",
            )
        if previous.name and parse_backup_time(previous.name) > now + DAY:
            raise TryAgain(
                f"the newest backup is dated {format_backup_time(previous.name)}, "
                f"but the time is {now:%Y-%m-%dT%H:%M:%S} (UTC)",
                remedy=f"set this machine's clock, or remove copies/{previous.name}.json at {target_name}",
            )
        state = _read_state(root)
        if state.get("place") == target_name and state["copied"] > previous.name:
            logger.warning(
                "%s lacks the backup of %s that was written there; is it the same disk?",
                target_name,
                format_backup_time(state["copied"]),
            )
        return previous

    def _recover_withdrawals(self, root: Path, previous: BackupManifest) -> None:
        """Copy withdrawals that only the target has back into the store, as after a rollback to a disk snapshot."""
        for path, entry in previous.withdrawals.items():
            if not exists(root / path):
                if not self._download(root, path, entry):
                    (root / path).touch(0o600)  # the file name alone keeps the vector withdrawn
                logger.warning(
                    "%s had lost the withdrawal %s, which is now recovered from %s",
                    root,
                    Path(path).stem,
                    self._target.name,
                )

    def _write_backup(self, root: Path, previous: BackupManifest, now: datetime) -> BackupManifest:
        """Upload the blobs that the target lacks, then the manifest."""
        blob_sizes = list_blob_sizes(self._target)
        files = previous.files
        for _ in range(MAX_UPLOAD_PASSES):
            view = _read_bytes_or_empty(root / VIEW_FILE)
            files = self._upload(root, _consented_paths(root), files, blob_sizes)
            if view == _read_bytes_or_empty(root / VIEW_FILE):
                break
        Store(root, read_only=True).check()  # the volume may have been unmounted in the meantime
        if STORE_MARKER not in files:
            raise StoreMissing(root)
        name = max(f"{now:{BACKUP_NAME_FORMAT}}", previous.name)  # stays the newest even if the clock went back
        manifest = BackupManifest(name, previous.store_id, files)
        manifest.write(self._target)
        return manifest

    def _upload(
        self, root: Path, paths: list[str], previous_files: Mapping[str, FileEntry], blob_sizes: dict[str, int]
    ) -> dict[str, FileEntry]:
        """Upload the files whose content the target lacks. Return an entry for each path that still exists.

        Args:
            previous_files: Entries of an earlier backup. A file with unchanged size and mtime is not hashed again.
            blob_sizes: The size of each blob at the target, by digest. Changed in place.
        """
        locks: dict[str, Lock] = {}  # by digest, so that identical files are uploaded once

        def upload_file(path: str, attempts_left: int = MAX_UPLOAD_PASSES) -> FileEntry | None:
            with suppress(FileNotFoundError), locate(root, path).open("rb") as file:
                stat = os.fstat(file.fileno())
                mode = stat.st_mode & 0o777
                previous = previous_files.get(path)
                is_unchanged = previous and (previous.size, previous.mtime_ns) == (stat.st_size, stat.st_mtime_ns)
                if previous and is_unchanged and blob_sizes.get(previous.sha256) == stat.st_size:
                    return previous._replace(mode=mode)
                sha256 = hashlib.file_digest(file, "sha256").hexdigest()
                size = file.tell()
                reader = VerifyingReader(file, sha256, size)
                try:
                    with locks.setdefault(sha256, Lock()):
                        if blob_sizes.get(sha256) != size:
                            self._target.put(f"files/{sha256}", cast(IO[bytes], reader), size)
                            blob_sizes[sha256] = size
                except TargetError, OSError:
                    if not reader.has_changed:
                        raise
                    if attempts_left > 1:
                        return upload_file(path, attempts_left - 1)
                    raise TryAgain(f"{root / path} keeps changing", remedy="stop the program that writes it") from None
                return FileEntry(sha256, size, mode, stat.st_mtime_ns)
            return None

        entries = _map_in_threads("copying", upload_file, paths)
        return {path: entry for path, entry in zip(paths, entries, strict=True) if entry}

    def _write_state(self, root: Path, manifest: BackupManifest, *, prune_key: list[Any] | None) -> None:
        """Record the last backup in the store's `backup.json`: see `_read_state`."""
        mount_points = _recorded_mount_points(root)
        if isinstance(self._target, FolderTarget):
            mount_points[self._target.name] = str(self._target.mount_point())
        state = {
            "store": manifest.store_id,
            "place": self._target.name,
            "copied": manifest.name,
            "mounts": mount_points,
            "tidied": prune_key,
        }
        write_json(root / BACKUP_STATE_FILE, state, mode=0o600)

    def _read_or_remove(self, name: str) -> BackupManifest | None:
        """Read a manifest. If it is damaged, remove it and return None."""
        try:
            return self.read(name)
        except DamagedManifest as error:
            logger.warning("%s, and is removed", error.message)
            self._target.remove(f"copies/{name}.json")
            self._removed_as_damaged.append(name)
            return None

    def _read_all(self) -> list[BackupManifest]:
        """Return all readable manifests, oldest first. Damaged ones are removed from the target."""
        manifests = _map_in_threads("reading manifests", self._read_or_remove, self.names())
        return [manifest for manifest in manifests if manifest]

    # --- Pruning

    def _prune(self, root: Path, keep: timedelta, now: datetime) -> bool:
        """Remove expired backups and withdrawn or obsolete data, then add the store's withdrawals to every backup.

        All removals come before any write, so this works on a full target.

        Returns:
            True if a blob was removed.
        """
        self._target.remove_unfinished()
        manifests = self._read_all()
        withdrawal_paths = _withdrawal_paths(root)
        withdrawn = _withdrawn_data(root, self._read_lineage(root, manifests) if withdrawal_paths else Lineage())
        retained_names = _select_retained([manifest.name for manifest in manifests], keep, now)
        for manifest in manifests:
            if manifest.name not in retained_names:
                self._target.remove(f"copies/{manifest.name}.json")
        manifests = [manifest for manifest in manifests if manifest.name in retained_names]
        results = ResultWithdrawals(root)
        purged = [_without_withdrawn(manifest, withdrawn, results) for manifest in manifests]

        unreferenced = list_blob_sizes(self._target).keys() - referenced_digests(purged)
        # Keep the blobs of an interrupted run, or a backup over a slow link might never finish.
        resumable: set[str] = set()
        if unreferenced:
            newest_files = manifests[-1].files if manifests else {}
            resumable = _changed_file_digests(root, newest_files) & unreferenced
        garbage = unreferenced - resumable
        self._remove_blobs(garbage)
        try:
            self._rewrite_manifests(root, withdrawal_paths, manifests, purged)
        except TargetError:
            self._remove_blobs(resumable)  # the target may be full, and recording withdrawals matters more
            self._rewrite_manifests(root, withdrawal_paths, manifests, purged)
        return bool(garbage)

    def _read_lineage(self, root: Path, manifests: Iterable[BackupManifest]) -> Lineage:
        """Read the resources of the store and of all backups, which may hold data that the store has forgotten."""
        lineage = _read_store_lineage(root)

        def add_blob(sha256: str) -> None:
            with suppress(MissingAtTarget):
                lineage.add_file(b"".join(self._target.read_blocks(f"files/{sha256}")))

        digests = {
            entry.sha256
            for manifest in manifests
            for path, entry in manifest.files.items()
            if any(fnmatchcase(path, pattern) for pattern in RESOURCE_PATTERNS)
        }
        _map_in_threads("reading resources", add_blob, sorted(digests))
        return lineage

    def _rewrite_manifests(
        self, root: Path, withdrawal_paths: list[str], originals: list[BackupManifest], purged: list[BackupManifest]
    ) -> None:
        """Replace each original manifest, newest first, by its purged one plus the store's withdrawal records."""
        if not originals:
            return
        withdrawal_files = self._upload(root, withdrawal_paths, originals[-1].files, list_blob_sizes(self._target))
        for original, replacement in zip(reversed(originals), reversed(purged), strict=True):
            files = {**replacement.files, **withdrawal_files}
            if files != original.files:
                replace(replacement, files=files).write(self._target)

    def _remove_blobs(self, digests: Collection[str]) -> None:
        _map_in_threads("pruning", lambda sha256: self._target.remove(f"files/{sha256}"), sorted(digests))

    # --- Verification

    def _remove_damaged_blobs(self) -> None:
        """Read every blob back, and remove those that do not match their digest."""

        def verify_blob(sha256: str) -> None:
            digest = hashlib.sha256()
            with suppress(MissingAtTarget):
                for block in self._target.read_blocks(f"files/{sha256}"):
                    digest.update(block)
            if digest.hexdigest() != sha256:
                logger.warning("files/%s at %s is damaged, and is removed", sha256, self._target.name)
                self._target.remove(f"files/{sha256}")

        _map_in_threads("verifying", verify_blob, sorted(list_blob_sizes(self._target)))

    def _require_complete(self) -> None:
        """Raise ArtifactError if a backup needs a blob that the target lacks, or was removed as damaged."""
        blob_sizes = list_blob_sizes(self._target)
        affected_backups = []
        lost_paths = set()
        for manifest in self._read_all():
            missing = {path for path, entry in manifest.files.items() if entry.sha256 not in blob_sizes}
            if missing:
                affected_backups.append(format_backup_time(manifest.name))
                lost_paths |= missing
        if lost_paths:
            raise ArtifactError(
                f"the new backup is complete, but backups from {affected_backups[0]} to {affected_backups[-1]} (UTC) "
                f"have lost files that the store no longer has: {format_list(sorted(lost_paths))}",
                remedy=f"check the disk of {self._target.name}; this error stops when those backups expire",
            )
        if self._removed_as_damaged:
            times = format_list([format_backup_time(name) for name in sorted(self._removed_as_damaged)])
            raise ArtifactError(
                f"backups with a damaged manifest were removed: {times} (UTC)",
                remedy=f"check the disk of {self._target.name}, and verify again",
            )

    # --- Restore

    def restore(
        self, root: Path, *, at: datetime | None = None, replace_unused: bool = False
    ) -> tuple[BackupManifest, list[str]]:
        """Restore a backup into an empty folder. After an interruption, the next call resumes.

        Args:
            at: Restore the newest backup up to this time. By default, the newest of all.
            replace_unused: The folder holds an unused store (`Store.is_unused`) whose lock the caller holds.

        Returns:
            The restored backup's manifest, and the paths of the files that the target has lost.

        Raises:
            UsageError: The folder is not empty, or the backups continue from an earlier restore to `at`.
            NotFound: There is no such backup, or it has lost `view.json` or the store marker.
        """
        if not replace_unused:
            _require_empty(root)
        chosen, newest = self._select_backups(at)
        used_time = at and f"released/restored-to-{at.astimezone(UTC):{BACKUP_NAME_FORMAT}}"
        if used_time in newest.files:  # a forgotten setting would lose all that has happened since
            raise UsageError(
                f"the store was restored to {at:%Y-%m-%dT%H:%M:%S} before, and has been backed up since",
                remedy="to restore the newest backup, remove --at, or the chart's value backup.restore. "
                "To go back again, add a second to the time",
            )
        files = {
            path: entry
            for path, entry in chosen.files.items()
            if not (is_under(path, NO_ROLLBACK_PATHS) or is_obsolete(path))
        }
        files |= {path: entry for path, entry in newest.files.items() if is_under(path, NO_ROLLBACK_PATHS)}
        # Nothing is written before a backup is found: an aggregator rejects a new folder with unknown files.
        root.mkdir(parents=True, exist_ok=True)
        busy = TryAgain(f"a restore of {root} is already running", remedy="wait until it has finished")
        with locked(root / BACKUP_LOCK_FILE, busy):
            if replace_unused:
                (root / RESTORING_MARKER).touch()
                for path in (root / STORE_MARKER, *glob(root, f"{REGISTRY_FILE}*")):
                    path.unlink()
            _require_empty(root)  # another restore may have finished in the meantime
            lost_paths = self._download_all(root, files)
            discard_restored_copy(root)
            self._write_state(root, newest, prune_key=None)
            (root / RESTORED_MARKER).touch()
            if used_time:
                (root / used_time).touch(0o600)
            # The store marker comes last: without it, the folder is not a store yet.
            if VIEW_FILE in lost_paths or not self._download(root, STORE_MARKER, files[STORE_MARKER]):
                raise NotFound(
                    f"the backup of {format_backup_time(chosen.name)} has lost {VIEW_FILE} or {STORE_MARKER}, "
                    "and cannot be restored",
                    remedy="choose an earlier time with --at",
                )
            (root / RESTORING_MARKER).unlink()
        return chosen, lost_paths

    def _select_backups(self, at: datetime | None) -> tuple[BackupManifest, BackupManifest]:
        """Return the newest readable backup up to a time, and the newest readable one of all."""
        names = self.names()
        message = f"{self._target.name} has no such backup"
        if not names:
            raise NoBackups(message, remedy="it has none; choose another target")
        eligible_names = [name for name in names if at is None or parse_backup_time(name) <= at]
        if not eligible_names:
            period = f"{format_backup_time(names[0])} to {format_backup_time(names[-1])}"
            raise NotFound(message, remedy=f"it has backups from {period} (UTC); choose another time or target")
        chosen = self._newest_readable(eligible_names)
        newest = chosen if eligible_names == names else self._newest_readable(names)
        return chosen, newest

    def _newest_readable(self, names: list[str]) -> BackupManifest:
        for name in reversed(names[1:]):
            try:
                return self.read(name)
            except DamagedManifest as error:
                logger.warning("%s, and is skipped", error.message)
        return self.read(names[0])

    def _download_all(self, root: Path, files: Mapping[str, FileEntry]) -> list[str]:
        """Download all files but the store marker, and remove an earlier attempt's extra files. Return lost paths."""
        create_folders(root)
        for folder in (*PUBLIC_FOLDERS, *PRIVATE_FOLDERS):
            if not os.access(root / folder, os.W_OK):
                raise UsageError(
                    f"{root / folder} belongs to another user, as when a Pod mounts it before the store exists",
                    remedy="stop what mounts it, remove the empty folder, and restore again",
                )
        (root / RESTORING_MARKER).touch()
        for path in set(walk_store(root)) - files.keys():
            if not is_under(path, (*NO_ROLLBACK_PATHS, "bases")):
                (root / path).unlink()
        paths = [path for path in files if path != STORE_MARKER]
        results = _map_in_threads("restoring", lambda path: self._download(root, path, files[path]), paths)
        lost_paths = [path for path, is_intact in zip(paths, results, strict=True) if not is_intact]
        for path in lost_paths:
            if is_under(path, ("withdrawn",)):
                (root / path).touch(0o600)  # the file name alone keeps the vector withdrawn
        return lost_paths

    def _download(self, root: Path, path: str, entry: FileEntry) -> bool:
        """Download a file, unless the store has it. Return False if its blob is missing or damaged."""
        destination = root / path
        if not (is_file(destination) and sha256_file(destination) == entry.sha256):
            digest = hashlib.sha256()
            try:
                with atomic_write(destination, mode=entry.mode) as file:
                    for block in self._target.read_blocks(f"files/{entry.sha256}"):
                        digest.update(block)
                        file.write(block)
                    if digest.hexdigest() != entry.sha256:
                        raise MissingAtTarget
            except MissingAtTarget:
                return False
        try:
            os.utime(destination, ns=(entry.mtime_ns, entry.mtime_ns))
        except PermissionError:  # on an SMB share, files get the time of the restore
            if is_under(path, ("seen",)) and not entry.mtime_ns:
                mark_denied(destination)
        return True


def _map_in_threads[Item, Result](label: str, function: Callable[[Item], Result], items: list[Item]) -> list[Result]:
    """Map `function` over `items` in threads, with a progress bar. After an error, no further item is started."""
    results = []
    with progress(label) as report_progress, ThreadPoolExecutor(TRANSFER_THREADS) as pool:
        for result in pool.map(function, items):
            results.append(result)
            report_progress(len(results), len(items))
    return results


def _select_retained(names: list[str], keep: timedelta, now: datetime) -> set[str]:
    """Return the newest backup and, within `keep`, all of the last 24 hours and the last of each earlier day."""
    last_by_date = {parse_backup_time(name).date(): name for name in names}
    retained = set(names[-1:])
    for name in names:
        created_at = parse_backup_time(name)
        if created_at >= now - keep and (created_at >= now - DAY or name == last_by_date[created_at.date()]):
            retained.add(name)
    return retained


def _withdrawal_paths(root: Path) -> list[str]:
    """Return the relative paths of a store's withdrawal records."""
    with suppress(FileNotFoundError):
        names = [path.name for path in (root / "withdrawn").iterdir() if not path.name.startswith(".")]
        return sorted(f"withdrawn/{name}" for name in names)
    return []


def _read_store_lineage(root: Path) -> Lineage:
    lineage = Lineage()
    for pattern in reversed(RESOURCE_PATTERNS):  # the view comes last: a vector that has left the inbox is in it
        for path in glob(root, pattern):
            with suppress(OSError):
                lineage.add_file(path.read_bytes())
    return lineage


def _withdrawn_data(root: Path, lineage: Lineage) -> WithdrawnData:
    inbox = Inbox(root)
    return lineage.withdrawn_data(without_void(inbox.withdrawn(), lineage).keys(), inbox.erased_results())


def _without_withdrawn(
    manifest: BackupManifest, withdrawn: WithdrawnData, results: ResultWithdrawals
) -> BackupManifest:
    files = {
        path: entry
        for path, entry in manifest.files.items()
        if not (withdrawn.covers_path(path) or results.covers(path, entry.mtime_ns) or is_obsolete(path))
    }
    return replace(manifest, files=files)


def _consented_paths(root: Path) -> list[str]:
    """List the files to back up: no withdrawn data that the store has yet to delete, and no output of running Jobs."""
    # A Job writes its report last, so the walk finds all files of a version whose report was there before.
    finished = {report.parent.name for report in glob(root, "versions/*/report.json")}
    paths = [path for path in walk_store(root) if not is_obsolete(path)]
    lineage = _read_store_lineage(root)
    finished |= {version.name for version in lineage.versions if version.phase == Phase.READY}
    withdrawn = _withdrawn_data(root, lineage)
    results = ResultWithdrawals(root)

    def is_unfinished(path: str) -> bool:
        match path.split("/"):
            case ["versions" | "releases", version, name, *_]:
                return version not in finished and name != "version.json"
        return False

    return [path for path in paths if not (withdrawn.covers_path(path) or results.covers(path) or is_unfinished(path))]


def _changed_file_digests(root: Path, backed_up: Mapping[str, FileEntry]) -> set[str]:
    """Return the digests of the store's files that are new or modified since `backed_up`. Skips unreadable files."""
    digests = set()
    with suppress(OSError):
        for path in _consented_paths(root):
            with suppress(OSError):
                if path not in backed_up or backed_up[path].mtime_ns != locate(root, path).stat().st_mtime_ns:
                    digests.add(sha256_file(locate(root, path)))
    return digests


def last_backup_timestamp(root: Path) -> float:
    """Return the Unix time of a store's last backup, or of its creation if it has none. NaN if there is no store."""
    with suppress(KeyError, UsageError):
        return parse_backup_time(_read_state(root)["copied"]).timestamp()
    with suppress(FileNotFoundError):
        return (root / STORE_MARKER).stat().st_mtime
    return math.nan


def _read_state(root: Path) -> dict[str, Any]:
    """Read a store's `backup.json`, or return an empty dict if there is none. Its keys are a stored format.

    store:  the store's random ID
    place:  the target of the last backup
    copied: the name of the last backup
    mounts: the mount point of each folder that was a target, for `require_mounted`
    tidied: the inputs of the last pruning
    """
    path = root / BACKUP_STATE_FILE
    try:
        state: dict[str, Any] = json.loads(path.read_bytes())
    except FileNotFoundError:
        return {}
    except ValueError as error:
        raise UsageError(f"{path} is damaged", remedy="remove it, and back up to another target") from error
    return state


def _recorded_mount_points(root: Path) -> dict[str, str]:
    """Return the mount point of each folder that the store was backed up to; "" if it was not recorded."""
    state = _read_state(root)
    mount_points = {}
    last_target = state.get("place", "")
    if last_target.startswith("/"):
        mount_points[last_target] = ""
    mount_points.update(state.get("mounts", {}))
    return mount_points


def _ensure_store_id(root: Path) -> str:
    """Return the store's ID. A new one is saved in the store before any backup contains it."""
    state = _read_state(root)
    if "store" not in state:
        state = {"store": uuid.uuid4().hex}
        write_json(root / BACKUP_STATE_FILE, state, mode=0o600)
    return str(state["store"])


def _require_empty(root: Path) -> None:
    """Raise UsageError unless a folder is empty or missing, or holds only an interrupted restore."""
    ignored = ("lost+found", BACKUP_LOCK_FILE)
    names = [path.name for path in glob(root, "*") if path.name not in ignored and not is_empty_folder(path)]
    is_interrupted_restore = RESTORING_MARKER in names and STORE_MARKER not in names
    if names and not is_interrupted_restore:
        raise UsageError(f"{root} is not empty, and has {names[0]}", remedy="give an empty folder")


def _read_bytes_or_empty(path: Path) -> bytes:
    with suppress(FileNotFoundError):
        return path.read_bytes()
    return b""


# --- The commands `datavector backup` and `datavector restore`. Each returns the message to print.


def save(location: str, root: Path, *, keep_days: float, verify: bool = False, new_target: bool = False) -> str:
    """Back up the store at `root` to a folder or URL.

    Args:
        new_target: Write to a folder even if its disk seems not to be mounted.
    """
    Store(root, read_only=True).check()
    target = open_target(location)
    if isinstance(target, FolderTarget) and not new_target:
        require_mounted(target, _recorded_mount_points(root).get(target.name))
    manifest = BackupRepository(location, create=True).save(root, keep=timedelta(days=keep_days), verify=verify)
    size = sum(entry.size for entry in manifest.files.values())
    file_count = format_count(len(manifest.files), "file")
    message = f"{root} is saved as of {format_backup_time(manifest.name)} (UTC): {file_count} of {size:,} bytes"
    return f"{message}; all backups are verified" if verify else message


def restore(location: str, root: Path, *, at: datetime | None, if_empty: bool) -> str:
    """Restore a backup from a folder or URL into the empty folder `root`.

    Args:
        at: Restore the newest backup up to this time. None means the newest of all.
        if_empty: Succeed without restoring if the folder holds a store in use, or the target has no backup.
    """
    if if_empty and exists(root / STORE_MARKER):
        try:
            if message := _replace_if_unused(BackupRepository(location), root, at):
                return message
        except (
            TryAgain,
            UsageError,
            ConfigError,
        ) as error:  # a bad target must not keep an existing store from starting
            if not exists(root / STORE_MARKER):
                raise
            logger.warning("%s", error.message)
        return f"{root} has a store already, and nothing is restored"
    try:
        return _report_restore(root, *BackupRepository(location).restore(root, at=at))
    except NoBackups:
        if not if_empty or at or exists(root / RESTORING_MARKER):
            raise
    target = open_target(location)
    if isinstance(target, FolderTarget):
        require_mounted(target, None)
    return f"{location} has no backup, so nothing is restored: {root} starts as a new store"


def _replace_if_unused(repository: BackupRepository, root: Path, at: datetime | None) -> str:
    """Restore over a store that was started on an empty volume by mistake, and return the summary.

    Returns an empty string if the target has no backups of another store, or if this one is in use.
    """
    state = _read_state(root)
    if state.get("place") == repository.name or repository.store_id() in (None, state.get("store")):
        return ""
    with _lock_if_unused(root) as is_unused:
        if is_unused:
            return _report_restore(root, *repository.restore(root, at=at, replace_unused=True))
    logger.error(
        "%s has backups of a store other than %s, which is in use and lacks that store's models and withdrawals; "
        "to restore them, empty %s and start again, or else choose another target",
        repository.name,
        root,
        root,
    )
    return ""


@contextmanager
def _lock_if_unused(root: Path) -> Iterator[bool]:
    """Yield whether a restore may replace the store. If so, hold its lock."""
    with ExitStack() as stack:
        is_unused = Store(root, read_only=True).is_unused()
        if is_unused:
            try:
                stack.enter_context(lock_store(root))
            except UsageError:
                is_unused = False
        yield is_unused


def _report_restore(root: Path, manifest: BackupManifest, lost_paths: list[str]) -> str:
    """Print the lost files, and return the summary of a restore."""
    for path in lost_paths:
        print_line(f"lost: {path}")
    losses = f", except for {format_count(len(lost_paths), 'file')} that the backup has lost" if lost_paths else ""
    return (
        f"{root} is as it was at {format_backup_time(manifest.name)} (UTC){losses}. It has the withdrawals up to the "
        "last backup. A model is served once its contributors' agents have connected, and repeated later ones"
    )
