"""`SHA256SUMS`: one line a file, as `sha256sum -c` reads it."""

from __future__ import annotations

import hashlib
import re
from collections.abc import Mapping
from dataclasses import dataclass
from pathlib import Path

from datavector.errors import ReleaseError
from datavector.release import SIGNATURE, SUMS
from datavector.utils.fs import sha256_file

_LINE = re.compile(rb"([0-9a-f]{64})  ([^\n]+)\n")


@dataclass(frozen=True)
class Differences:
    """The files of a release that differ from a list, by their path inside the release."""

    missing: tuple[str, ...]
    altered: tuple[str, ...]
    extra: tuple[str, ...]

    @classmethod
    def between(cls, listed: Mapping[str, str], found: Mapping[str, str]) -> Differences:
        """Compares two lists of SHA-256 by file, both ways."""
        return cls(
            missing=tuple(sorted(listed.keys() - found.keys())),
            altered=tuple(name for name in found if name in listed and found[name] != listed[name]),
            extra=tuple(name for name in found if name not in listed),
        )

    def __str__(self) -> str:
        kinds = (("missing", self.missing), ("altered", self.altered), ("not listed", self.extra))
        return "; ".join(f"{kind}: {', '.join(names)}" for kind, names in kinds if names)

    def __bool__(self) -> bool:
        return bool(self.missing or self.altered or self.extra)


def hash_files(folder: Path) -> dict[str, str]:
    """SHA-256 of every file of a release but its signature, by path in the folder, sorted."""
    paths = (path for path in folder.rglob("*") if not path.is_dir() or path.is_symlink())
    names = sorted(path.relative_to(folder).as_posix() for path in paths)
    return {name: sha256_file(folder / name) for name in names if name != SIGNATURE}


def write_sums(folder: Path) -> None:
    """Writes `SHA256SUMS`, the list of every file under `folder`. Only the signature is written later."""
    files = hash_files(folder)
    files.pop(SUMS, None)
    (folder / SUMS).write_bytes(_written(files))


def compare_sums(folder: Path) -> Differences:
    """Compares a release with its `SHA256SUMS`, both ways.

    Raises:
        ReleaseError: there is no such file, or it is no list of checksums.
    """
    return Differences.between(read_sums(folder), hash_files(folder))


def read_sums(folder: Path) -> dict[str, str]:
    """The SHA-256 of each file that `SHA256SUMS` lists, and that of `SHA256SUMS` itself."""
    try:
        content = (folder / SUMS).read_bytes()
        listed = {name.decode(): digest.decode() for digest, name in _LINE.findall(content)}
    except (OSError, UnicodeDecodeError) as error:
        raise ReleaseError(
            f"{folder / SUMS} cannot be read ({error})",
            remedy="give the folder of a release, or fetch the release again",
        ) from error
    if not listed or content != _written(listed):
        raise ReleaseError(f"{folder / SUMS} is no list of SHA-256 checksums", remedy="fetch the release again")
    return {**listed, SUMS: hashlib.sha256(content).hexdigest()}


def _written(listed: Mapping[str, str]) -> bytes:
    """The content of `SHA256SUMS`, which has one form only: any line added, altered or moved gives other bytes."""
    return "".join(f"{listed[name]}  {name}\n" for name in sorted(listed)).encode()
