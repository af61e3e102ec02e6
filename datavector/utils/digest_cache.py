"""The digests of large files that a long-running process needs again and again, such as a release's model."""

from dataclasses import dataclass, field
from functools import lru_cache
from pathlib import Path
from threading import Lock

from datavector.utils.fs import IO_BLOCK_BYTES, sha256_file


@dataclass
class _Entry:
    lock: Lock = field(default_factory=Lock)  # hospitals that connect together ask for the same file
    sha256: str = ""


def cached_sha256(path: Path) -> str:
    """Return a file's SHA-256, which is computed again whenever the file was written or replaced.

    Silent damage by the disk goes unnoticed, so whoever uses the content must verify it with `sha256_file`.
    """
    stat = path.stat()
    if stat.st_size < IO_BLOCK_BYTES:  # a small file may be written twice within a tick of the file system's clock
        return sha256_file(path)
    entry = _entry(path, stat.st_ino, stat.st_size, stat.st_mtime_ns, stat.st_ctime_ns)
    with entry.lock:
        entry.sha256 = entry.sha256 or sha256_file(path)
        return entry.sha256


@lru_cache(maxsize=256)
def _entry(*_file_version: object) -> _Entry:
    return _Entry()
