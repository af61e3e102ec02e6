"""File system helpers: crash-safe atomic writes, folder ownership markers, locks, digests and JSON."""

import codecs
import errno
import fcntl
import hashlib
import json
import os
import re
import shutil
import tempfile
from collections.abc import Collection, Iterator, Mapping
from contextlib import contextmanager, suppress
from importlib import metadata
from pathlib import Path
from typing import Any, BinaryIO

from datavector.errors import DataVectorError, DiskFull, UsageError
from datavector.utils.paths import glob, is_dir, is_file

IO_BLOCK_BYTES = 1 << 20
SHARED_MEMORY_DIR = Path("/dev/shm")  # noqa: S108  RAM-backed; often small in containers
MAX_TEXT_BYTES = 16_000_000  # for hand-written files

TEMPORARY_SUFFIX = ".tmp"
# The temporary files of `atomic_write`: .NAME.XXXXXXXX.tmp
_TEMPORARY_FILE_PATTERN = re.compile(rf"\..+\.[a-z0-9_]{{8}}{re.escape(TEMPORARY_SUFFIX)}")
_EMPTY_VOLUME_ENTRIES = {"lost+found"}
# How network shares and cluster file systems say that they lack an operation.
_UNSUPPORTED_ERRNOS = {errno.ENOSYS, errno.ENOTSUP, errno.EOPNOTSUPP, errno.EINVAL, errno.ENOLCK}
NEWEST_FOLDER_FORMATS = {"agent": 3, "aggregator": 4}  # by the `owner` of `claim_folder`; other owners have format 1


@contextmanager
def atomic_write(path: Path, *, mode: int = 0o644, size: int | None = None) -> Iterator[BinaryIO]:
    """Open a temporary file that replaces `path` when the block ends. After an error, `path` is unchanged.

    Missing parent folders are created. The file is synced to disk before the rename, and its folder after it.

    Args:
        size: bytes that will be written, if known; only used in the error message.

    Raises:
        DiskFull: no space is left.
    """
    with translate_disk_full(path, needed=size):
        path.parent.mkdir(parents=True, exist_ok=True)
        try:
            descriptor, temporary = tempfile.mkstemp(dir=path.parent, prefix=f".{path.name}.", suffix=TEMPORARY_SUFFIX)
        except OSError as error:
            error.filename = str(path)  # the temporary name means nothing to the user
            raise
    try:
        with translate_disk_full(path, needed=size), os.fdopen(descriptor, "wb") as file:
            with suppress(PermissionError), _ignore_unsupported():  # media and shares may force an owner or mode
                os.fchmod(descriptor, mode)
            yield file
            file.flush()
            os.fsync(descriptor)
        Path(temporary).replace(path)
    except BaseException:
        Path(temporary).unlink(missing_ok=True)
        raise
    fsync(path.parent)


def link_or_copy(source: Path, target: Path) -> None:
    """Replace `target` with a hard link to a file that will not be modified, or else with a copy."""
    target.parent.mkdir(parents=True, exist_ok=True)
    target.unlink(missing_ok=True)
    try:
        target.hardlink_to(source)
    except OSError:
        with source.open("rb") as original, atomic_write(target, mode=source.stat().st_mode & 0o777) as copy:
            shutil.copyfileobj(original, copy, IO_BLOCK_BYTES)


@contextmanager
def _ignore_unsupported() -> Iterator[None]:
    try:
        yield
    except OSError as error:
        if error.errno not in _UNSUPPORTED_ERRNOS:
            raise


def user_path(path: str | os.PathLike[str]) -> Path:
    """Expand `~` in a path that no shell has seen. As in a shell, `~name` stays if there is no such user."""
    return Path(os.path.expanduser(path))  # noqa: PTH111  `Path.expanduser` raises an error then


def claim_folder(folder: Path, owner: str, *, allowed: Collection[str] = ()) -> None:
    """Mark an empty folder as belonging to `owner`, or accept a folder that already has the marker file.

    A program claims a folder before it deletes files there, so that a mistyped path cannot destroy other data.
    Empty subfolders are ignored: Kubernetes creates one when a Pod mounts a subPath that does not exist yet.

    Args:
        owner: the kind of program, such as "agent", which becomes part of the marker's file name.
        allowed: names of files or folders that may already exist.

    Raises:
        UsageError: the folder has no marker but other files, or is in the format of a newer DataVector.
    """
    marker = folder / f".datavector-{owner}"
    if is_file(marker):
        require_supported_format(folder, owner)
        return
    ignored = {*_EMPTY_VOLUME_ENTRIES, *allowed}
    foreign = sorted(path.name for path in glob(folder, "*") if path.name not in ignored and not is_empty_folder(path))
    if foreign and not is_file(marker):  # another process of this owner may have written the marker meanwhile
        raise UsageError(
            f"{folder} holds other files ({foreign[0]}), and was not created by the {owner}",
            remedy=f"give the {owner} a folder of its own, where it may remove files; if this is one, create {marker}",
        )
    marker.touch()


def is_empty_folder(path: Path) -> bool:
    """Return whether `path` is a readable folder without entries."""
    return is_dir(path) and os.access(path, os.R_OK) and not any(path.iterdir())


def is_readable_file(path: Path) -> bool:
    """Return whether `path` is a readable, non-empty file."""
    try:
        with path.open("rb") as file:
            return bool(file.read(1))
    except OSError:
        return False


def require_supported_format(folder: Path, owner: str) -> None:
    """Raise UsageError if a folder's marker (see `claim_folder`) is damaged, or names a format that is too new.

    An empty marker means the format datavector-<owner>/1. Later formats are named in the marker, as JSON.
    """
    marker = folder / f".datavector-{owner}"
    with suppress(FileNotFoundError):
        try:
            content = json.loads(marker.read_bytes().strip(b"\0") or "{}")  # a power failure may leave NUL bytes
        except ValueError as error:
            raise UsageError(f"{marker} is damaged ({error})", remedy="restore it from a backup") from error
        reject_newer_format(folder, content, f"datavector-{owner}/{NEWEST_FOLDER_FORMATS.get(owner, 1)}", UsageError)


@contextmanager
def locked(path: Path, busy_error: Exception | None = None) -> Iterator[None]:
    """Hold an exclusive `flock` on `path` while the block runs. The kernel releases it if the process dies.

    Args:
        busy_error: raised if another process holds the lock. By default, wait for the lock.

    Raises:
        UsageError: the file system has no locks.
    """
    with path.open("w", encoding="utf-8") as lock:
        try:
            fcntl.flock(lock, fcntl.LOCK_EX if busy_error is None else fcntl.LOCK_EX | fcntl.LOCK_NB)
        except BlockingIOError as error:
            assert busy_error is not None  # noqa: S101  without it, flock waits
            raise busy_error from error
        except OSError as error:
            if error.errno not in _UNSUPPORTED_ERRNOS:
                raise
            raise UsageError(
                f"the file system of {path.parent} does not support file locks ({error.strerror})",
                remedy="use a folder on a local disk, or mount the share with support for flock",
            ) from error
        yield


def remove_temporary_files(folder: Path, *, recursive: bool = True) -> None:
    """Remove the temporary files that a killed process's `atomic_write` left under a folder.

    The caller must ensure that no process is writing there. Symbolic links are not followed.
    """
    for parent, folders, names in os.walk(folder):
        if not recursive:
            folders.clear()
        for name in filter(_TEMPORARY_FILE_PATTERN.fullmatch, names):
            Path(parent, name).unlink(missing_ok=True)


@contextmanager
def translate_disk_full(path: Path, *, needed: int | None = None) -> Iterator[None]:
    """Translate "no space left" and "quota exceeded" into DiskFull for `path`, which needs `needed` bytes."""
    try:
        yield
    except OSError as error:
        if error.errno in (errno.ENOSPC, errno.EDQUOT):
            raise DiskFull(path, needed=needed) from error
        raise


def read_at(descriptor: int, target: memoryview, offset: int) -> bool:
    """Fill `target` with the file's bytes from `offset`. Return False if the file ends first."""
    while target:
        bytes_read = os.preadv(descriptor, [target], offset)
        if bytes_read == 0:
            return False
        target = target[bytes_read:]
        offset += bytes_read
    return True


def write_at(descriptor: int, content: bytes | bytearray | memoryview, offset: int) -> None:
    """Write all of `content` at byte `offset`."""
    remaining = memoryview(content)
    while remaining:
        bytes_written = os.pwrite(descriptor, remaining, offset)
        remaining = remaining[bytes_written:]
        offset += bytes_written


def fsync(path: Path) -> None:
    """Sync a file to disk; for a folder, sync the renames and removals in it, where the file system can."""
    descriptor = os.open(path, os.O_RDONLY)
    try:
        with _ignore_unsupported():
            os.fsync(descriptor)
    finally:
        os.close(descriptor)


def fsync_tree(folder: Path) -> None:
    for path in sorted(folder.rglob("*"), reverse=True):
        fsync(path)
    fsync(folder)


def replace_symlink(link: Path, target: str) -> None:
    """Atomically create or repoint a symbolic link."""
    temporary = link.with_name(f".{link.name}.new")
    temporary.unlink(missing_ok=True)
    temporary.symlink_to(target)
    temporary.replace(link)
    fsync(link.parent)


def sha256_file(path: Path) -> str:
    """Return the SHA-256 of a file as 64 hexadecimal digits."""
    with path.open("rb", buffering=0) as file:
        return hashlib.file_digest(file, "sha256").hexdigest()


class UndecodableText(ValueError):
    """A file is not text in the expected encoding."""


def read_text(path: Path, *, encoding: str = "utf-8", max_bytes: int = MAX_TEXT_BYTES) -> str:
    """Read a file that a person has saved. One that begins with UTF-8's byte order mark is in UTF-8.

    Raises:
        UndecodableText: it has another encoding, or is binary. The message names the line.
        ValueError: it is larger than `max_bytes`.
        LookupError: the encoding is unknown.
    """
    size = path.stat().st_size
    if size > max_bytes:
        raise ValueError(f"it has {size / 1e6:,.0f} MB, and the limit is {max_bytes / 1e6:,.0f} MB")
    content = path.read_bytes()
    if content.startswith(codecs.BOM_UTF8):
        encoding = "utf-8"
    try:
        text = content.decode(encoding)
    except UnicodeDecodeError as error:
        text = error.object[: error.start].decode(encoding, errors="replace") + "\0"
    if "\0" in text:  # also UTF-16 without a mark, which is valid UTF-8
        line = len(re.split(r"\r\n?|\n", text.partition("\0")[0]))
        raise UndecodableText(f"line {line} is not {encoding.upper()} text")
    return text.removeprefix("\ufeff")


def write_json(path: Path, value: Any, *, mode: int = 0o644) -> None:
    """Write indented JSON atomically."""
    with atomic_write(path, mode=mode) as file:
        file.write(json.dumps(value, indent=2, ensure_ascii=False).encode() + b"\n")


def canonical_json(value: Any) -> bytes:
    """Serialise JSON for hashing: equal values give equal bytes (sorted keys, no spaces, UTF-8)."""
    return json.dumps(value, sort_keys=True, separators=(",", ":"), ensure_ascii=False).encode()


def reject_newer_format(path: Path, content: Mapping[str, Any], supported: str, error: type[DataVectorError]) -> None:
    """Raise `error` if `content` is in a later version of a format than this software reads.

    Args:
        path: where the content came from, for the message.
        content: has the key `format`, and optionally `needs`, the oldest DataVector version that reads it.
        supported: the newest readable format, as "<name>/<number>".
    """
    name, _, supported_number = supported.partition("/")
    actual = str(content.get("format"))
    actual_name, _, number = actual.partition("/")
    is_newer = actual_name == name and number.isdecimal() and int(number) > int(supported_number)
    if not is_newer:
        return
    needed = f"DataVector {content['needs']} or newer" if content.get("needs") else "a newer DataVector"
    raise error(
        f"{path} has the format {actual}, and DataVector {metadata.version('datavector')} reads {supported} at most",
        remedy=f"it is intact, and needs {needed}: install the version that wrote it",
    )
