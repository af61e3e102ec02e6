"""The interface of a backup target, and its implementation for a folder. Object stores are in `backup_bucket.py`.

A *target* is where the aggregator's backups are kept. `backup_layout.py` describes its folders.
"""

import errno
import os
import secrets
import shutil
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import IO, Protocol

from datavector.errors import TryAgain
from datavector.utils.fs import IO_BLOCK_BYTES, fsync
from datavector.utils.paths import glob

TARGET_FOLDERS = ("files", "copies")


class MissingAtTarget(Exception):
    """The requested file does not exist at the target."""


class TargetError(TryAgain):
    """The backup target cannot be reached, is full, or rejects a request."""


class BackupTarget(Protocol):
    """A backup target: a flat file store with the `TARGET_FOLDERS`. Thread-safe. Any method may raise TargetError."""

    name: str

    def put(self, path: str, content: IO[bytes], size: int) -> None:
        """Write a file of `size` bytes atomically and durably."""

    def read_blocks(self, path: str) -> Iterator[bytes]:
        """Stream a file. Raises MissingAtTarget if it does not exist."""

    def list_sizes(self, folder: str) -> dict[str, int]:
        """Return the size of each file in a folder, by name."""

    def remove(self, path: str) -> None:
        """Remove a file, if it exists."""

    def remove_unfinished(self) -> None:
        """Remove the partial files of killed backup runs. Must not be called during an upload."""


class FolderTarget:
    """A backup target in the file system. Only its owner can read it."""

    def __init__(self, path: Path) -> None:
        self.path = path.resolve()
        self.name = str(self.path)

    def create(self) -> None:
        with self._translate_errors():
            for folder in TARGET_FOLDERS:
                (self.path / folder).mkdir(0o700, parents=True, exist_ok=True)
            _sync_folder(self.path)

    def mount_point(self) -> Path:
        """Return the mount point of the file system that holds the folder, or would hold it."""
        return next(path for path in (self.path, *self.path.parents) if os.path.ismount(path))

    def put(self, path: str, content: IO[bytes], size: int) -> None:
        # Not `atomic_write`: it creates missing folders, even in the mount point of a disk that was just unmounted.
        destination = self.path / path
        partial = destination.with_name(f"{destination.name}#{secrets.randbits(32)}")
        with self._translate_errors(needed_bytes=size):
            try:
                with partial.open("xb") as file:
                    shutil.copyfileobj(content, file, IO_BLOCK_BYTES)
                    file.flush()
                    os.fsync(file.fileno())
                partial.replace(destination)
            finally:
                with suppress(OSError):
                    partial.unlink()
            _sync_folder(destination.parent)

    def read_blocks(self, path: str) -> Iterator[bytes]:
        with self._translate_errors():
            try:
                with (self.path / path).open("rb") as file:
                    while block := file.read(IO_BLOCK_BYTES):
                        yield block
            except FileNotFoundError as error:
                (self.path / path).parent.stat()  # an unmounted disk is a TargetError, not a lost file
                raise MissingAtTarget(path) from error

    def list_sizes(self, folder: str) -> dict[str, int]:
        with self._translate_errors():
            if folder not in os.listdir(self.path):  # noqa: PTH208  raises if the target is missing or unreadable
                return {}
            sizes = {}
            for path in (self.path / folder).iterdir():
                with suppress(FileNotFoundError):  # a running backup has just renamed it
                    sizes[path.name] = path.stat().st_size
            return sizes

    def remove(self, path: str) -> None:
        with self._translate_errors():
            (self.path / path).unlink(missing_ok=True)
            _sync_folder((self.path / path).parent)

    def remove_unfinished(self) -> None:
        with self._translate_errors():
            for path in (*glob(self.path, f"files/{'[0-9a-f]' * 64}#*"), *glob(self.path, "copies/*Z.json#*")):
                path.unlink(missing_ok=True)

    @contextmanager
    def _translate_errors(self, needed_bytes: int = 0) -> Iterator[None]:
        try:
            yield
        except OSError as error:
            if error.errno in (errno.ENOSPC, errno.EDQUOT):
                problem = (
                    f"has no space left for a file of {needed_bytes:,} bytes" if needed_bytes else "has no space left"
                )
                raise TargetError(f"{self.name} {problem}", remedy="enlarge it, or lower --keep-days") from error
            remedy = "check its path, that its disk is mounted, and its permissions"
            raise TargetError(f"{self.name} cannot be used ({error})", remedy=remedy) from error


def _sync_folder(path: Path) -> None:
    """Sync a folder's entries, unless its file system does not support that, like some SMB and FUSE mounts."""
    try:
        fsync(path)
    except OSError as error:
        if error.errno not in (errno.EINVAL, errno.ENOTSUP, errno.ENOSYS):
            raise
