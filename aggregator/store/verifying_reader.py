"""A reader that keeps a file which changes during its upload from being stored under its earlier digest."""

import hashlib
import io
import os
from typing import BinaryIO


class VerifyingReader(io.BufferedIOBase):
    """Reads a file from its start, and raises OSError instead of returning the last bytes of a changed one.

    Args:
        sha256, size: The content that the file should have.

    Attributes:
        has_changed: Whether that error was raised. An object store's client replaces it by one of its own.
    """

    def __init__(self, file: BinaryIO, sha256: str, size: int) -> None:
        self.name = file.name
        self.has_changed = False
        self._file = file
        self._sha256 = sha256
        self._size = size
        self.seek(0)

    def read(self, size: int | None = -1) -> bytes:
        block = self._file.read(-1 if size is None else size)
        self._digest.update(block)
        is_at_end = self._file.tell() >= self._size or (not block and size != 0)
        if is_at_end and self._digest.hexdigest() != self._sha256:
            self.has_changed = True
            raise OSError(f"{self.name} changed while it was read")
        return block

    def seek(self, offset: int, whence: int = os.SEEK_SET) -> int:
        """Seek, as clients do to find the size before they read from the start. The file ends at its hashed size."""
        self._digest = hashlib.sha256()
        if whence == os.SEEK_END:
            return self._file.seek(self._size + offset)
        return self._file.seek(offset, whence)

    def tell(self) -> int:
        return self._file.tell()
