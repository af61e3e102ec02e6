"""`SHA256SUMS`: one line per file, in the format of `sha256sum -c`.

Tests: tests/datavector/release/test_verify.py, tests/datavector/release/test_signature.py.
"""

import hashlib
import re
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from pathlib import Path

from datavector.errors import ReleaseError
from datavector.release import CHECKSUMS_FILE, SIGNATURE_FILE
from datavector.utils.digest_cache import cached_sha256
from datavector.utils.fs import sha256_file
from datavector.utils.paths import is_dir

_LINE = re.compile(rb"([0-9a-f]{64})  ([^\n]+)\n")


@dataclass(frozen=True)
class Differences:
    """The files of a release that differ from a list of checksums, by their path inside the release."""

    missing: tuple[str, ...]
    altered: tuple[str, ...]
    extra: tuple[str, ...]

    @classmethod
    def between(cls, listed: Mapping[str, str], actual: Mapping[str, str]) -> Differences:
        """Compare the listed SHA-256 digests with the actual ones, both by file path."""
        return cls(
            missing=tuple(sorted(listed.keys() - actual.keys())),
            altered=tuple(name for name in actual if name in listed and actual[name] != listed[name]),
            extra=tuple(name for name in actual if name not in listed),
        )

    def __str__(self) -> str:
        kinds = (("missing", self.missing), ("altered", self.altered), ("not listed", self.extra))
        return "; ".join(f"{kind}: {', '.join(names)}" for kind, names in kinds if names)

    def __bool__(self) -> bool:
        return bool(self.missing or self.altered or self.extra)


def hash_files(folder: Path, sha256: Callable[[Path], str] = sha256_file) -> dict[str, str]:
    """SHA-256 of every file of a release but its signature, by path in the folder, sorted."""
    paths = (path for path in folder.rglob("*") if not is_dir(path) or path.is_symlink())
    names = sorted(path.relative_to(folder).as_posix() for path in paths)
    return {name: sha256(folder / name) for name in names if name != SIGNATURE_FILE}


def write_checksums(folder: Path) -> None:
    """Write `SHA256SUMS` for every file under `folder`. Only the signature may be written afterwards."""
    files = hash_files(folder, cached_sha256)
    files.pop(CHECKSUMS_FILE, None)
    (folder / CHECKSUMS_FILE).write_bytes(_serialize(files))


def compare_checksums(folder: Path) -> Differences:
    """Compare a release's files with its `SHA256SUMS`.

    Raises:
        ReleaseError: `SHA256SUMS` is missing or malformed.
    """
    return Differences.between(read_checksums(folder), hash_files(folder))


def read_checksums(folder: Path) -> dict[str, str]:
    """The SHA-256 of each file that `SHA256SUMS` lists, and that of `SHA256SUMS` itself."""
    try:
        content = (folder / CHECKSUMS_FILE).read_bytes()
        listed = {name.decode(): digest.decode() for digest, name in _LINE.findall(content)}
    except (OSError, UnicodeDecodeError) as error:
        raise ReleaseError(
            f"{folder / CHECKSUMS_FILE} cannot be read ({error})",
            remedy="give the folder of a release, or fetch the release again",
        ) from error
    if not listed or content != _serialize(listed):
        raise ReleaseError(
            f"{folder / CHECKSUMS_FILE} is not a list of SHA-256 checksums", remedy="fetch the release again"
        )
    return {**listed, CHECKSUMS_FILE: hashlib.sha256(content).hexdigest()}


def _serialize(listed: Mapping[str, str]) -> bytes:
    """Return the canonical content of `SHA256SUMS`, sorted by path. `read_checksums` rejects any other form."""
    return "".join(f"{listed[name]}  {name}\n" for name in sorted(listed)).encode()
