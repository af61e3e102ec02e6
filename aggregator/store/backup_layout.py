"""The layout of a backup target, and which files of a store are backed up.

    files/<sha256>        content-addressed blobs, shared by all backups
    copies/<time>.json    a backup's manifest: the path, digest, size, mode and mtime of each file,
                          and a digest of the manifest itself

Transient files are not backed up. Nor is the SQLite database of resources: `view.json` has a copy of them all.
"""

import hashlib
import io
import json
import os
import re
from collections.abc import Iterable, Iterator, Mapping
from dataclasses import dataclass
from datetime import UTC, datetime
from fnmatch import fnmatchcase
from pathlib import Path
from typing import NamedTuple

from aggregator.store.backup_target import BackupTarget
from aggregator.store.files import (
    OBSOLETE_FOLDERS,
    RECOVERED_MARKER,
    RESTORED_MARKER,
    RESTORING_MARKER,
    STORE_MARKER,
    UNCONFIRMED_FOLDER,
)
from datavector.errors import TryAgain, UsageError
from datavector.release.states import list_homes, newest_state
from datavector.utils.fs import reject_newer_format
from datavector.utils.paths import is_file

MANIFEST_FORMAT = "datavector-backup/1"
BACKUP_NAME_FORMAT = "%Y%m%dT%H%M%SZ"

BACKUP_STATE_FILE = "backup.json"  # in the store: its ID, its targets, and its last backup
BACKUP_LOCK_FILE = "copying"
REGISTRY_FILE = "registry.sqlite"

# These always come from the newest backup, so that restoring an older one does not roll them back: withdrawals of
# consent, the history of merges, and the deny list.
NO_ROLLBACK_PATHS = ("withdrawn", "released", "denials", "denied")
TRANSIENT_PATHS = (
    "uploads", "orphans", "lock", "reserve", "lost+found", BACKUP_LOCK_FILE, BACKUP_STATE_FILE, RECOVERED_MARKER,
    RESTORED_MARKER, RESTORING_MARKER, UNCONFIRMED_FOLDER,
)  # fmt: skip


class FileEntry(NamedTuple):
    """A file in a manifest. It is stored as a JSON array, so the order of the fields is a format."""

    sha256: str
    size: int
    mode: int
    mtime_ns: int


class DamagedManifest(TryAgain):
    """A backup's manifest cannot be parsed, or does not match its digest."""


@dataclass(frozen=True)
class BackupManifest:
    """The list of files in one backup.

    Attributes:
        name: The backup's time in BACKUP_NAME_FORMAT, so that names sort by age.
        store_id: The random ID of the store that was backed up.
        files: By their path relative to the store.
    """

    name: str
    store_id: str
    files: Mapping[str, FileEntry]

    @property
    def withdrawals(self) -> dict[str, FileEntry]:
        """The files that record withdrawals."""
        return {path: entry for path, entry in self.files.items() if is_under(path, ("withdrawn",))}

    @classmethod
    def read(cls, target: BackupTarget, name: str) -> BackupManifest:
        try:
            content = json.loads(b"".join(target.read_blocks(f"copies/{name}.json")))
            reject_newer_format(Path(target.name), content, MANIFEST_FORMAT, UsageError)
            files = {path: FileEntry(*fields) for path, fields in content["files"].items()}
            manifest = cls(name, content["store"], files)
            if "sha256" in content and content["sha256"] != manifest.digest():
                raise ValueError("the manifest does not match its digest")
            return manifest
        except (ValueError, KeyError, TypeError, AttributeError) as error:
            raise DamagedManifest(
                f"copies/{name}.json at {target.name} is damaged", remedy="choose another time with --at"
            ) from error

    def digest(self) -> str:
        """Return the SHA-256 of the manifest's content. A stored manifest may lack it."""
        return hashlib.sha256(json.dumps([self.store_id, self.files], sort_keys=True).encode()).hexdigest()

    def write(self, target: BackupTarget) -> None:
        content = {"format": MANIFEST_FORMAT, "store": self.store_id, "files": self.files, "sha256": self.digest()}
        encoded = json.dumps(content).encode()
        target.put(f"copies/{self.name}.json", io.BytesIO(encoded), len(encoded))


def list_backups(target: BackupTarget) -> list[str]:
    """Return the names of all backups, oldest first."""
    file_names = [name for name in target.list_sizes("copies") if re.fullmatch(r"\d{8}T\d{6}Z\.json", name)]
    return sorted(name.removesuffix(".json") for name in file_names)


def list_blob_sizes(target: BackupTarget) -> dict[str, int]:
    """Return the size of each blob at a target, by digest. Other programs' files are ignored."""
    return {name: size for name, size in target.list_sizes("files").items() if re.fullmatch(r"[0-9a-f]{64}", name)}


def referenced_digests(manifests: Iterable[BackupManifest]) -> set[str]:
    """Return the digests of all blobs that these backups need."""
    return {entry.sha256 for manifest in manifests for entry in manifest.files.values()}


def parse_backup_time(name: str) -> datetime:
    return datetime.strptime(name, BACKUP_NAME_FORMAT).replace(tzinfo=UTC)


def format_backup_time(name: str) -> str:
    """Return a backup's time in ISO 8601, which the flag `--at` accepts."""
    return f"{parse_backup_time(name):%Y-%m-%dT%H:%M:%S}"


def walk_store(root: Path) -> Iterator[str]:
    """Yield the relative paths of the files to back up, skipping symlinks and hidden or transient files.

    Folders are listed alphabetically, so a vector in `blobs` is found before its origin in `inbox`.
    Of a release, only the newest state is backed up, under the paths of its first: see `locate`.
    """
    for home in sorted(list_homes(root / "releases")):
        state = newest_state(home)
        yield from (f"releases/{home.name}/{path.relative_to(state)}" for path in state.rglob("[!.]*") if is_file(path))
    for folder, subfolders, file_names in os.walk(root, onerror=_raise_unless_deleted):
        relative_folder = Path(folder).relative_to(root)
        subfolders[:] = [
            name
            for name in sorted(subfolders)
            if not name.startswith(".") and not is_under(str(relative_folder / name), (*TRANSIENT_PATHS, "releases"))
        ]
        for name in file_names:
            if name.startswith(".") and name != STORE_MARKER:
                continue
            path = str(relative_folder / name)
            if not (is_under(path, TRANSIENT_PATHS) or path.startswith(REGISTRY_FILE) or (root / path).is_symlink()):
                yield path


def locate(root: Path, path: str) -> Path:
    """Return the file that a path of `walk_store` stands for now.

    A backup can thus mix two states of a release. That is harmless: the pages are rendered again after a restore.
    """
    match path.split("/", 2):
        case ["releases", version, name]:
            return newest_state(root / "releases" / version) / name
    return root / path


def _raise_unless_deleted(error: OSError) -> None:
    if not isinstance(error, FileNotFoundError):
        raise error


def is_under(path: str, top_level_names: tuple[str, ...]) -> bool:
    """Return True if the first component of a relative path is one of these names."""
    return path.partition("/")[0] in top_level_names


def is_obsolete(path: str) -> bool:
    """Return True if a relative path is in one of the OBSOLETE_FOLDERS, which no backup may keep or restore."""
    return any(fnmatchcase(path, f"{pattern}/*") for pattern in OBSOLETE_FOLDERS)
