"""Writes files so that they are either complete or absent, even after a crash; also locks, digests and JSON."""

from __future__ import annotations

import codecs
import errno
import fcntl
import hashlib
import json
import os
import re
import tempfile
from collections.abc import Iterator, Mapping
from contextlib import contextmanager, suppress
from importlib import metadata
from pathlib import Path
from typing import Any, BinaryIO

from datavector.errors import DataVectorError, DiskFull, UsageError

BLOCK = 1 << 20
MEMORY = Path("/dev/shm")  # noqa: S108  files here touch no disk; containers often have little room there
MOST_TEXT = 16_000_000  # bytes of a file that people write

TEMPORARY = ".tmp"
_LEFTOVER = re.compile(rf"\..+\.[a-z0-9_]{{8}}{re.escape(TEMPORARY)}")  # names that atomic_write gives temporary files
_NEUTRAL = {"lost+found"}  # an empty volume may hold this
NEWEST = {"aggregator": 2}  # formats of folders by owner; 1 for the others


@contextmanager
def atomic_write(path: Path, *, mode: int = 0o644, size: int | None = None) -> Iterator[BinaryIO]:
    """Opens a temporary file, which replaces `path` when the block ends. After an error, `path` is unchanged.

    The file is synced to disk before it is renamed, and its folder afterwards.

    Args:
        size: bytes that will be written, if known; for the error.
    Raises:
        DiskFull: no space is left.
    """
    with disk_full_at(path, needed=size):
        path.parent.mkdir(parents=True, exist_ok=True)
        try:
            descriptor, temporary = tempfile.mkstemp(dir=path.parent, prefix=f".{path.name}.", suffix=TEMPORARY)
        except OSError as error:
            error.filename = str(path)  # the temporary name means nothing to the user
            raise
    try:
        with disk_full_at(path, needed=size), os.fdopen(descriptor, "wb") as file:
            with suppress(PermissionError):  # on a stick, or a share, that gives all files to another user
                os.fchmod(descriptor, mode)
            yield file
            file.flush()
            os.fsync(descriptor)
        Path(temporary).replace(path)
    except BaseException:
        Path(temporary).unlink(missing_ok=True)
        raise
    fsync(path.parent)


def claim_folder(folder: Path, owner: str, *, allowed: str = "") -> None:
    """Marks an empty folder as belonging to `owner`. A folder that has the mark already is accepted.

    A folder with other files is refused, and so is one that a newer DataVector has filled. Empty folders in it do not
    count: Kubernetes makes one where a Pod mounts a part of a volume that is not there yet.

    Args:
        owner: a plain word, which is part of the mark's file name.
        allowed: a file or folder that may be there already.
    """
    mark = folder / f".datavector-{owner}"
    if mark.is_file():
        require_readable(folder, owner)
        return
    neutral = {*_NEUTRAL, allowed}
    strange = sorted(path.name for path in folder.glob("*") if path.name not in neutral and not is_empty_folder(path))
    if strange and not mark.is_file():  # another process of this owner may have written the mark in the meantime
        raise UsageError(
            f"{folder} holds other files ({strange[0]}), and was not made by the {owner}",
            remedy=f"give the {owner} a folder of its own, where it may remove files; if this is one, create {mark}",
        )
    mark.touch()


def is_empty_folder(path: Path) -> bool:
    """True for an empty folder."""
    return path.is_dir() and os.access(path, os.R_OK) and not any(path.iterdir())


def can_be_read(path: Path) -> bool:
    """True if this user can read a file that is not empty."""
    try:
        with path.open("rb") as file:
            return bool(file.read(1))
    except OSError:
        return False


def require_readable(folder: Path, owner: str) -> None:
    """Raises UsageError if a newer DataVector has filled a folder in a way that this software does not know.

    An empty mark stands for the format datavector-<owner>/1. Another one is named in the mark, as JSON.
    """
    mark = folder / f".datavector-{owner}"
    with suppress(FileNotFoundError):
        try:
            said = json.loads(mark.read_bytes().strip(b"\0") or "{}")  # a power cut may leave zeros
        except ValueError as error:
            raise UsageError(f"{mark} is damaged ({error})", remedy="restore it from a backup") from error
        refuse_newer(folder, said, f"datavector-{owner}/{NEWEST.get(owner, 1)}", UsageError)


@contextmanager
def locked(path: Path, taken: Exception | None = None) -> Iterator[None]:
    """Locks the file `path` while the block runs. The lock ends with the process, also if that is killed.

    Args:
        taken: the error to raise if another process holds the lock. Without it, wait for the lock.
    """
    with path.open("w", encoding="utf-8") as lock:
        try:
            fcntl.flock(lock, fcntl.LOCK_EX if taken is None else fcntl.LOCK_EX | fcntl.LOCK_NB)
        except BlockingIOError as error:
            assert taken is not None  # noqa: S101  without it, flock waits
            raise taken from error
        yield


def remove_leftovers(folder: Path, *, recursive: bool = True) -> None:
    """Removes temporary files that `atomic_write` left below a folder because its process was killed.

    No process may be writing there. Symbolic links are not followed.
    """
    for parent, folders, names in os.walk(folder):
        if not recursive:
            folders.clear()
        for name in filter(_LEFTOVER.fullmatch, names):
            Path(parent, name).unlink(missing_ok=True)


@contextmanager
def disk_full_at(path: Path, *, needed: int | None = None) -> Iterator[None]:
    """Turns the operating system's 'no space left' (or a quota's) into DiskFull for `path`."""
    try:
        yield
    except OSError as error:
        if error.errno in (errno.ENOSPC, errno.EDQUOT):
            raise DiskFull(path, needed=needed) from error
        raise


def read_at(descriptor: int, target: memoryview, offset: int) -> bool:
    """Fills `target` from byte `offset` on. Returns False if the file ends earlier."""
    while target:
        done = os.preadv(descriptor, [target], offset)
        if done == 0:
            return False
        target, offset = target[done:], offset + done
    return True


def write_at(descriptor: int, content: bytes | bytearray | memoryview, offset: int) -> None:
    """Writes all of `content` from byte `offset` on."""
    left = memoryview(content)
    while left:
        done = os.pwrite(descriptor, left, offset)
        left, offset = left[done:], offset + done


def fsync(path: Path) -> None:
    """Syncs a file to disk; for a folder, the renames and removals in it."""
    descriptor = os.open(path, os.O_RDONLY)
    try:
        os.fsync(descriptor)
    finally:
        os.close(descriptor)


def turn_link(link: Path, target: str) -> None:
    """Makes a symbolic link lead to `target`. At every moment, the link leads to the old or to the new target."""
    new = link.with_name(f".{link.name}.new")
    new.unlink(missing_ok=True)
    new.symlink_to(target)
    new.replace(link)
    fsync(link.parent)


def sha256_file(path: Path) -> str:
    """SHA-256 of a file, as 64 hexadecimal digits."""
    with path.open("rb", buffering=0) as file:
        return hashlib.file_digest(file, "sha256").hexdigest()


def read_text(path: Path, *, most: int = MOST_TEXT) -> str:
    """Text as Notepad, PowerShell, spreadsheets and others save it: UTF-8 or UTF-16 with a mark, or an older encoding.

    Args:
        most: bytes that the file may have.
    Raises:
        ValueError: the file is larger, or no text.
    """
    if (size := path.stat().st_size) > most:
        raise ValueError(f"it has {size / 1e6:,.0f} MB, and {most / 1e6:,.0f} are the most")
    content = path.read_bytes()
    if content.startswith((codecs.BOM_UTF16_LE, codecs.BOM_UTF16_BE)):
        return content.decode("utf-16")
    if b"\0" in content:
        raise ValueError("it is no text")
    try:
        return content.decode("utf-8-sig")
    except UnicodeDecodeError:
        return content.decode("cp1252", errors="replace")


def write_json(path: Path, value: Any, *, mode: int = 0o644) -> None:
    """Writes JSON for people (indented), atomically."""
    with atomic_write(path, mode=mode) as file:
        file.write(json.dumps(value, indent=2, ensure_ascii=False).encode() + b"\n")


def canonical_json(value: Any) -> bytes:
    """JSON for digests: equal values always give the same bytes (sorted keys, no spaces, UTF-8)."""
    return json.dumps(value, sort_keys=True, separators=(",", ":"), ensure_ascii=False).encode()


def refuse_newer(place: Path, content: Mapping[str, Any], known: str, error: type[DataVectorError]) -> None:
    """Raises `error` if `content` has a higher number of the format than `known`, the newest that this software reads.

    Args:
        place: path of the content, for the message.
        content: with `format`; newer ones may say in `needs` which DataVector reads them.
    """
    name, found = known.partition("/")[0], str(content.get("format"))
    number = found.removeprefix(f"{name}/")
    if not (number != found and number.isdecimal() and int(number) > int(known.partition("/")[2])):
        return
    needed = f"DataVector {content['needs']} or newer" if content.get("needs") else "a newer DataVector"
    raise error(
        f"{place} has the format {found}, and DataVector {metadata.version('datavector')} reads {known} at most",
        remedy=f"it is whole, and needs {needed}: install the version that wrote it here, too",
    )
