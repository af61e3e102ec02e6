"""Incremental backup and restore of a store. `copies.py` has the layout of a target.

Invariants:

- A backup purges withdrawn data and expired copies before it uploads, so a full target delays neither.
- Whichever copy is restored, withdrawals, denials and the record of what was released are those of the newest one.
- Only one store writes to a target, and only while it holds the lock `copying`.
"""

from __future__ import annotations

import hashlib
import json
import math
import os
import uuid
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager, suppress
from dataclasses import replace
from datetime import UTC, datetime, timedelta
from pathlib import Path
from threading import Lock
from typing import Any, TypeVar

from aggregator.settings import URL_SCHEME
from aggregator.store.backup_bucket import Bucket
from aggregator.store.backup_layout import (
    LASTING,
    NAME_FORMAT,
    NOTE,
    REGISTRY,
    Copy,
    Damaged,
    File,
    content_sizes,
    copy_names,
    digests,
    is_below,
    shown,
    store_paths,
    time_of,
    withdrawn_paths,
)
from aggregator.store.backup_target import Folder, Gone, Place, TargetError
from aggregator.store.files import CAME_BACK, MARK, PRIVATE, RESTORED, RESTORING, SHARED, Store, alone
from aggregator.store.inbox import VIEW
from aggregator.store.mount_check import require_mounted
from datavector.errors import ArtifactError, NotFound, StoreMissing, TryAgain, UsageError
from datavector.utils.console import format_count, format_list, print_line, progress
from datavector.utils.fs import atomic_write, is_empty_folder, locked, sha256_file, write_json

THREADS = 8  # files in transfer at once
PASSES = 5  # over a store that changes while it is copied
DAY = timedelta(days=1)

Item = TypeVar("Item")
Result = TypeVar("Result")


class NoCopies(NotFound):
    """The target answers, and holds no copy."""


def open_place(name: str) -> Place:
    """Open the backup target at a path or URL."""
    scheme = URL_SCHEME.match(name)
    if scheme and not scheme[1]:
        raise UsageError(f"{name} is neither a folder nor an address", remedy="write s3://bucket/folder, or ./NAME")
    return Bucket(name.strip()) if scheme else Folder(Path(name))


class Backup:
    """The copies at a target.

    Args:
        place: a folder's path, or a URL.
        made: true to create a folder that does not exist.
    """

    def __init__(self, place: str, *, made: bool = False) -> None:
        self._place = open_place(place)
        self._dropped: list[str] = []  # copies that the running backup has removed as damaged
        if made and isinstance(self._place, Folder):
            self._place.create()

    def names(self) -> list[str]:
        """The names of all copies, oldest first."""
        return copy_names(self._place)

    def read(self, name: str) -> Copy:
        return Copy.read(self._place, name)

    # --- Backup

    def save(self, root: Path, *, keep: timedelta, verify: bool = False) -> Copy:
        """Copy a store, which may be in use.

        Args:
            keep: how long copies are kept: all of the last day, one a day before that, and always the newest.
            verify: true to read all contents back, and to upload damaged ones again.
        Raises:
            UsageError: the target holds copies of another store.
            ArtifactError: the new copy is complete, but `verify` found damage in older ones that cannot be repaired.
        """
        Store(root, read_only=True).check()
        if isinstance(self._place, Folder) and self._place.path.is_relative_to(root.resolve()):
            raise UsageError(f"{self._place.name} is in the store itself", remedy="name a place on another disk")
        with locked(root / "copying", TryAgain(f"{root} is just being copied", remedy="wait until that has ended")):
            self._dropped.clear()
            try:
                copy = self._save(root, keep, verify)
            except PermissionError as error:
                raise TryAgain(f"{error.filename} cannot be read", remedy="copy as the aggregator's user") from error
            if verify:
                self._require_complete()
        return copy

    def _save(self, root: Path, keep: timedelta, verify: bool) -> Copy:
        now = datetime.now(UTC)
        previous = self._previous_copy(root, now)
        self._recover_withdrawals(root, previous)

        def tidy_key(withdrawals: Iterable[str]) -> list[Any]:
            """What must change before tidying, which reads every manifest, is worth repeating."""
            return [self._place.name, f"{now:%Y%m%d}", keep.total_seconds(), sorted(withdrawals)]

        tidied = _note(root).get("tidied") != tidy_key(_withdrawals(root))
        if tidied:
            self._tidy(root, keep, now)
        if verify:
            self._remove_damaged()
        try:
            copy = self._write_copy(root, previous, now)
        except TargetError:
            # The target may be full of copies that have expired since it was last tidied.
            if tidied or not self._tidy(root, keep, now):
                raise
            copy = self._write_copy(root, previous, now)
        self._note_copy(root, copy, tidied=None)
        if tidied or copy.withdrawn != previous.withdrawn:
            self._tidy(root, keep, now)
        self._note_copy(root, copy, tidied=tidy_key(copy.withdrawn))
        return copy

    def _previous_copy(self, root: Path, now: datetime) -> Copy:
        """The newest readable copy, which must be of this store; an empty one without a name if there is none."""
        identity, target = _identity(root), self._place.name
        readable = filter(None, map(self._read_or_remove, reversed(self.names())))
        previous = next(readable, Copy("", identity, {}))
        if previous.store != identity:
            raise UsageError(
                f"{target} has copies of another store than {root}, or of this one before it was lost",
                remedy="restore them with `datavector restore` into an empty folder, or name another place",
            )
        if previous.name and time_of(previous.name) > now + DAY:
            raise TryAgain(
                f"the newest copy is of {shown(previous.name)}, and it is {now:%Y-%m-%dT%H:%M:%S} (UTC)",
                remedy=f"set this machine's clock, or remove copies/{previous.name}.json at {target}",
            )
        note = _note(root)
        if note.get("place") == target and note["copied"] > previous.name:
            print_line(
                f"warning: {target} lacks the copy of {shown(note['copied'])} that was made there; is it the same disk?"
            )
        return previous

    def _recover_withdrawals(self, root: Path, previous: Copy) -> None:
        """Give the store the withdrawals that only the target knows, as after a rollback to a snapshot."""
        for path, file in previous.withdrawn.items():
            if not (root / path).exists():
                if not self._fetch(root, path, file):
                    (root / path).touch(0o600)  # the name alone keeps the vector withdrawn
                print_line(f"{root} had lost the withdrawal {Path(path).stem}, and has it back from {self._place.name}")

    def _write_copy(self, root: Path, previous: Copy, now: datetime) -> Copy:
        """Upload what the target lacks, then the manifest."""
        uploaded = content_sizes(self._place)
        files = previous.files
        for _ in range(PASSES):
            view = _content(root / VIEW)
            files = self._upload(root, _consented_paths(root), files, uploaded)
            if view == _content(root / VIEW):
                break
        Store(root, read_only=True).check()  # the volume may have gone meanwhile
        if MARK not in files:
            raise StoreMissing(root)
        copy = Copy(max(f"{now:{NAME_FORMAT}}", previous.name), previous.store, files)
        copy.write(self._place)
        return copy

    def _upload(
        self, root: Path, paths: list[str], known: Mapping[str, File], uploaded: dict[str, int]
    ) -> dict[str, File]:
        """Upload the files whose content the target lacks. Return all that still exist.

        Args:
            known: files of an earlier copy. One with the same size and time is not hashed again.
            uploaded: the size of each content at the target, by digest; is updated.
        """
        locks: dict[str, Lock] = {}  # by digest, so that equal files are uploaded once

        def upload(path: str) -> File | None:
            with suppress(FileNotFoundError), (root / path).open("rb") as content:
                stat, earlier = os.fstat(content.fileno()), known.get(path)
                size, mode = stat.st_size, stat.st_mode & 0o777
                unchanged = earlier and (earlier.size, earlier.changed_ns) == (size, stat.st_mtime_ns)
                if earlier and unchanged and uploaded.get(earlier.sha256) == size:
                    return earlier._replace(mode=mode)
                sha256 = hashlib.file_digest(content, "sha256").hexdigest()
                with locks.setdefault(sha256, Lock()):
                    if uploaded.get(sha256) != size:
                        content.seek(0)
                        self._place.put(f"files/{sha256}", content, size)
                        uploaded[sha256] = size
                return File(sha256, size, mode, stat.st_mtime_ns)
            return None

        files = _in_threads("copying", upload, paths)
        return {path: file for path, file in zip(paths, files, strict=True) if file}

    def _note_copy(self, root: Path, copy: Copy, *, tidied: list[Any] | None) -> None:
        """Record a copy in the store, with the mount point of a folder: see `require_mounted`."""
        mounts = _known_folders(root)
        if isinstance(self._place, Folder):
            mounts[self._place.name] = str(self._place.mount_point())
        note = {"store": copy.store, "place": self._place.name, "copied": copy.name, "mounts": mounts, "tidied": tidied}
        write_json(root / NOTE, note, mode=0o600)

    def _read_or_remove(self, name: str) -> Copy | None:
        try:
            return self.read(name)
        except Damaged as error:
            print_line(f"{error.message}, and is removed")
            self._place.remove(f"copies/{name}.json")
            self._dropped.append(name)
            return None

    def _read_all(self) -> list[Copy]:
        """All readable copies, oldest first."""
        return [copy for copy in _in_threads("reading manifests", self._read_or_remove, self.names()) if copy]

    # --- Pruning

    def _tidy(self, root: Path, keep: timedelta, now: datetime) -> bool:
        """Remove expired copies and withdrawn data, then record the store's withdrawals in every copy.

        Everything is removed before anything is written, so this works on a full target.

        Returns:
            True if a content was removed.
        """
        self._place.remove_unfinished()
        copies, withdrawals = self._read_all(), _withdrawals(root)
        retained = _retained([copy.name for copy in copies], keep, now)
        for copy in copies:
            if copy.name not in retained:
                self._place.remove(f"copies/{copy.name}.json")
        copies = [copy for copy in copies if copy.name in retained]
        purged = [self._without(copy, root, withdrawals) for copy in copies]

        unused = content_sizes(self._place).keys() - digests(purged)
        # What an interrupted backup has uploaded stays, or a backup over a slow link might never finish.
        resumable = _current_digests(root, copies[-1].files if copies else {}) & unused if unused else set()
        self._remove_contents(unused - resumable)
        try:
            self._record_withdrawals(root, withdrawals, copies, purged)
        except TargetError:
            self._remove_contents(resumable)
            self._record_withdrawals(root, withdrawals, copies, purged)
        return bool(unused - resumable)

    def _without(self, copy: Copy, root: Path, withdrawals: Collection[str]) -> Copy:
        """A copy without the data that was withdrawn after it was made."""
        if copy.withdrawn.keys() >= set(withdrawals):
            return copy
        views = [_content(root / VIEW)]
        with suppress(Gone, KeyError):
            views.append(b"".join(self._place.blocks(f"files/{copy.files[VIEW].sha256}")))
        is_withdrawn = withdrawn_paths(views, {Path(path).stem for path in withdrawals})
        return replace(copy, files={path: file for path, file in copy.files.items() if not is_withdrawn(path)})

    def _record_withdrawals(self, root: Path, withdrawals: list[str], copies: list[Copy], purged: list[Copy]) -> None:
        """Replace the manifests of `copies` by those of `purged` with the withdrawals' records, newest first."""
        if not copies:
            return
        records = self._upload(root, withdrawals, copies[-1].files, content_sizes(self._place))
        for before, after in reversed([*zip(copies, purged, strict=True)]):
            files = {**after.files, **records}
            if files != before.files:
                replace(after, files=files).write(self._place)

    def _remove_contents(self, contents: Collection[str]) -> None:
        _in_threads("pruning", lambda sha256: self._place.remove(f"files/{sha256}"), sorted(contents))

    # --- Verification

    def _remove_damaged(self) -> None:
        """Read every content back, and remove those that do not match their digest."""

        def check(sha256: str) -> None:
            digest = hashlib.sha256()
            with suppress(Gone):
                for block in self._place.blocks(f"files/{sha256}"):
                    digest.update(block)
            if digest.hexdigest() != sha256:
                print_line(f"files/{sha256} at {self._place.name} is damaged, and is removed")
                self._place.remove(f"files/{sha256}")

        _in_threads("verifying", check, sorted(content_sizes(self._place)))

    def _require_complete(self) -> None:
        """Raise ArtifactError if a copy needs a content that the target lacks, or was removed as damaged."""
        present = content_sizes(self._place)
        lost = [
            (copy.name, path)
            for copy in self._read_all()
            for path, file in copy.files.items()
            if file.sha256 not in present
        ]
        if lost:
            paths = format_list(sorted({path for _, path in lost}))
            raise ArtifactError(
                f"the new copy is complete, but copies from {shown(lost[0][0])} to {shown(lost[-1][0])} (UTC) have "
                f"lost files that the store no longer has: {paths}",
                remedy=f"check the disk of {self._place.name}; this error ends when those copies expire",
            )
        if self._dropped:
            times = format_list([shown(name) for name in sorted(self._dropped)])
            raise ArtifactError(
                f"copies with a damaged manifest are removed: {times} (UTC)",
                remedy=f"check the disk of {self._place.name}, and verify again",
            )

    # --- Restore

    def restore(self, root: Path, *, at: datetime | None = None, unused: bool = False) -> tuple[Copy, list[str]]:
        """Fill an empty folder. After an interruption, the next call continues.

        Args:
            at: restores the newest copy of that time or before; by default the newest of all.
            unused: true if the folder holds a store for which `Store.is_unused` is true, and which no process uses.
        Returns:
            The copy, and the paths of the files that it has lost.
        Raises:
            UsageError: the folder is not empty.
            NotFound: there is no such copy, or it has lost the objects.
        """
        if not unused:
            _require_empty(root)
        chosen, newest = self._choose(at)
        files = {path: file for path, file in chosen.files.items() if not is_below(path, LASTING)}
        files |= {path: file for path, file in newest.files.items() if is_below(path, LASTING)}
        root.mkdir(parents=True, exist_ok=True)  # only now: an aggregator takes no folder with strange files
        with locked(root / "copying", TryAgain(f"{root} is just being restored", remedy="wait until that has ended")):
            if unused:
                (root / RESTORING).touch()
                for path in (root / MARK, *root.glob(f"{REGISTRY}*")):
                    path.unlink()
            _require_empty(root)  # another restore may have ended meanwhile
            lost = self._fill(root, files)
            self._note_copy(root, newest, tidied=None)
            (root / CAME_BACK).touch()
            (root / RESTORED).touch()
            # The mark comes last: without it there is no store yet.
            if VIEW in lost or not self._fetch(root, MARK, files[MARK]):
                raise NotFound(
                    f"the copy of {shown(chosen.name)} has lost {VIEW} or {MARK}, and is of no use",
                    remedy="name an earlier time with --at",
                )
            (root / RESTORING).unlink()
        return chosen, lost

    def _choose(self, at: datetime | None) -> tuple[Copy, Copy]:
        """The newest readable copy up to a time, and the newest readable one of all."""
        names = self.names()
        if not names:
            raise NoCopies(f"{self._place.name} has no such copy", remedy="it has none; name another place")
        early_enough = [name for name in names if at is None or time_of(name) <= at]
        if not early_enough:
            remedy = f"it has those of {shown(names[0])} to {shown(names[-1])} (UTC); name another time or place"
            raise NotFound(f"{self._place.name} has no such copy", remedy=remedy)
        chosen = self._newest_readable(early_enough)
        return chosen, chosen if early_enough == names else self._newest_readable(names)

    def _newest_readable(self, names: list[str]) -> Copy:
        for name in reversed(names[1:]):
            try:
                return self.read(name)
            except Damaged as error:
                print_line(f"warning: {error.message}, and is skipped")
        return self.read(names[0])

    def _fill(self, root: Path, files: Mapping[str, File]) -> list[str]:
        """Fetch all files but the mark, and remove those of an earlier attempt. Return what the copy has lost."""
        for folder in (*SHARED, *PRIVATE):
            (root / folder).mkdir(0o755 if folder in SHARED else 0o700, parents=True, exist_ok=True)
            if not os.access(root / folder, os.W_OK):
                raise UsageError(
                    f"{root / folder} belongs to another user, as when a Pod mounts it before the store exists",
                    remedy="stop what mounts it, remove the empty folder, and restore again",
                )
        (root / RESTORING).touch()
        for path in set(store_paths(root)) - files.keys():
            if not is_below(path, LASTING):
                (root / path).unlink()
        paths = [path for path in files if path != MARK]
        fetched = _in_threads("restoring", lambda path: self._fetch(root, path, files[path]), paths)
        lost = [path for path, intact in zip(paths, fetched, strict=True) if not intact]
        for path in lost:
            if is_below(path, ("withdrawn",)):
                (root / path).touch(0o600)  # the name alone keeps the vector withdrawn
        return lost

    def _fetch(self, root: Path, path: str, file: File) -> bool:
        """Download a file, unless the store has it. Return False if the target has lost or damaged it."""
        target, digest = root / path, hashlib.sha256()
        if not (target.is_file() and sha256_file(target) == file.sha256):
            try:
                with atomic_write(target, mode=file.mode) as content:
                    for block in self._place.blocks(f"files/{file.sha256}"):
                        digest.update(block)
                        content.write(block)
                    if digest.hexdigest() != file.sha256:
                        raise Gone
            except Gone:
                return False
        os.utime(target, ns=(file.changed_ns, file.changed_ns))
        return True


def _in_threads(label: str, work: Callable[[Item], Result], items: list[Item]) -> list[Result]:
    """Map `work` over `items` in threads, and show the progress. After an error no further item is begun."""
    results = []
    with progress(label) as show, ThreadPoolExecutor(THREADS) as pool:
        for result in pool.map(work, items):
            results.append(result)
            show(len(results), len(items))
    return results


def _retained(names: list[str], keep: timedelta, now: datetime) -> set[str]:
    """The copies that have not expired: all of the last day, the last of each day before, and the newest."""
    last_of_day = {name[:8]: name for name in names}.values()
    recent = (name for name in names if time_of(name) >= now - keep)
    return {name for name in recent if time_of(name) >= now - DAY or name in last_of_day} | set(names[-1:])


def _withdrawals(root: Path) -> list[str]:
    """The paths of a store's withdrawal records."""
    with suppress(FileNotFoundError):
        return sorted(f"withdrawn/{path.name}" for path in (root / "withdrawn").iterdir() if path.name[0] != ".")
    return []


def _consented_paths(root: Path) -> list[str]:
    """The files of a store for a copy, without withdrawn data that is not erased yet."""
    paths = list(store_paths(root))
    withdrawn = {Path(path).stem for path in paths if is_below(path, ("withdrawn",))}
    is_withdrawn = withdrawn_paths([_content(root / VIEW)], withdrawn)
    return [path for path in paths if not is_withdrawn(path)]


def _current_digests(root: Path, known: Mapping[str, File]) -> set[str]:
    """The digests of the store's files that `known` lacks or has in another state. Unreadable files are left out."""
    current = set()
    with suppress(OSError):
        for path in _consented_paths(root):
            with suppress(OSError):
                if path not in known or known[path].changed_ns != (root / path).stat().st_mtime_ns:
                    current.add(sha256_file(root / path))
    return current


def copied_at(root: Path) -> float:
    """The time of a store's last copy, in Unix time; before there is one, when the store began. NaN without a store."""
    with suppress(KeyError, UsageError):
        return time_of(_note(root)["copied"]).timestamp()
    with suppress(FileNotFoundError):
        return (root / MARK).stat().st_mtime
    return math.nan


def _note(root: Path) -> dict[str, Any]:
    """What a store has recorded of its backups: see `Backup._note_copy`."""
    path = root / NOTE
    try:
        note: dict[str, Any] = json.loads(path.read_bytes())
    except FileNotFoundError:
        return {}
    except ValueError as error:
        raise UsageError(f"{path} is damaged", remedy="remove it, and copy to another place") from error
    return note


def _known_folders(root: Path) -> dict[str, str]:
    """The mount point of each folder that a store was copied to; "" where an older version did not record it."""
    note = _note(root)
    last_target = note.get("place", "")
    return ({last_target: ""} if last_target.startswith("/") else {}) | dict(note.get("mounts", {}))


def _identity(root: Path) -> str:
    """The identity of a store. It is recorded before the first copy has it."""
    if "store" not in (note := _note(root)):
        note = {"store": uuid.uuid4().hex}
        write_json(root / NOTE, note, mode=0o600)
    return str(note["store"])


def _require_empty(root: Path) -> None:
    """Raise UsageError unless a folder is empty or absent, or has only what an interrupted restore has left."""
    names = [
        path.name for path in root.glob("*") if path.name not in ("lost+found", "copying") and not is_empty_folder(path)
    ]
    if names and (RESTORING not in names or MARK in names):
        raise UsageError(f"{root} is not empty, and has {names[0]}", remedy="give an empty folder")


def _content(path: Path) -> bytes:
    with suppress(FileNotFoundError):
        return path.read_bytes()
    return b""


# --- The commands. Each returns a sentence that says what was done.


def save(place: str, root: Path, *, keep_days: float, verify: bool = False, new_target: bool = False) -> str:
    """Copy a store.

    Args:
        new_target: true to write to a folder although its disk seems not to be mounted.
    """
    Store(root, read_only=True).check()
    target = open_place(place)
    if isinstance(target, Folder) and not new_target:
        require_mounted(target, _known_folders(root).get(target.name))
    copy = Backup(place, made=True).save(root, keep=timedelta(days=keep_days), verify=verify)
    size = sum(file.size for file in copy.files.values())
    saved = f"{root} is saved as of {shown(copy.name)} (UTC): {format_count(len(copy.files), 'file')} of {size:,} bytes"
    return f"{saved}; all copies are verified" if verify else saved


def restore(place: str, root: Path, *, at: datetime | None, if_empty: bool) -> str:
    """Fill an empty folder with a copy.

    Args:
        if_empty: true to succeed without a restore if the folder holds a store that is in use, or the target no copy.
    """
    if if_empty and (root / MARK).exists():
        with _unused_store(root) as unused:
            try:
                if unused:
                    return _restored(root, *Backup(place).restore(root, at=at, unused=True))
            except NoCopies:
                pass
            except TargetError as error:
                if not (root / MARK).exists():
                    raise
                print_line(f"warning: {error.message}")
        return f"{root} has a store already, and nothing is restored"
    try:
        return _restored(root, *Backup(place).restore(root, at=at))
    except NoCopies:
        if not if_empty or at or (root / RESTORING).exists():
            raise
    if isinstance(target := open_place(place), Folder):
        require_mounted(target, None)
    return f"{place} has no copy, so nothing is restored: {root} starts as a new store"


@contextmanager
def _unused_store(root: Path) -> Iterator[bool]:
    """Yield whether a restore may replace a store, as after a start on an empty volume. If so, hold its lock."""
    with ExitStack() as stack:
        unused = Store(root, read_only=True).is_unused() and "copied" not in _note(root)
        if unused:
            try:
                stack.enter_context(alone(root))
            except UsageError:
                unused = False
        yield unused


def _restored(root: Path, copy: Copy, lost: list[str]) -> str:
    for path in lost:
        print_line(f"lost: {path}")
    losses = f", but for {format_count(len(lost), 'file')} that the copy has lost" if lost else ""
    return (
        f"{root} is as it was at {shown(copy.name)} (UTC){losses}. It has the withdrawals up to the last backup; "
        "hospitals' agents repeat later ones when they connect"
    )
