"""The copies at a backup target, and which files of a store belong in one.

    files/<sha256>        each content once, however many copies have it
    copies/<time>.json    the manifest of a copy: each file's path, with its digest, size, mode and time;
                          and, since 0.14.0, a digest of the manifest itself

Transient files are in no copy, nor is the registry of an embedded aggregator: `view.json` has all of its objects.
"""

from __future__ import annotations

import hashlib
import io
import json
import os
import re
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping
from contextlib import suppress
from dataclasses import dataclass
from datetime import UTC, datetime
from pathlib import Path
from typing import NamedTuple

from aggregator.store.backup_target import Place
from aggregator.store.files import CAME_BACK, MARK, RESTORED, RESTORING, UNCONFIRMED
from datavector.errors import TryAgain, UsageError
from datavector.utils.fs import refuse_newer

FORMAT = "datavector-backup/1"
NOTE = "backup.json"  # in the store: its identity, its targets, and when it was copied last
LASTING = ("withdrawn", "released", "looks", "denials", "denied")  # of the newest copy, whichever is restored
PASSING = (
    "uploads", "orphans", "lock", "copying", "reserve", "lost+found", NOTE, CAME_BACK, RESTORED, RESTORING, UNCONFIRMED,
)  # fmt: skip
REGISTRY = "registry.sqlite"
NAME_FORMAT = "%Y%m%dT%H%M%SZ"


class File(NamedTuple):
    """A file of a copy."""

    sha256: str
    size: int
    mode: int
    changed_ns: int


class Damaged(TryAgain):
    """A copy cannot be read."""


@dataclass(frozen=True)
class Copy:
    """The manifest of a copy.

    Attributes:
        name: its time, so that names sort by age.
        store: the identity of the store.
        files: by their path in the store.
    """

    name: str
    store: str
    files: Mapping[str, File]

    @property
    def withdrawn(self) -> dict[str, File]:
        """The records of withdrawals."""
        return {path: file for path, file in self.files.items() if is_below(path, ("withdrawn",))}

    @classmethod
    def read(cls, place: Place, name: str) -> Copy:
        try:
            manifest = json.loads(b"".join(place.blocks(f"copies/{name}.json")))
            refuse_newer(Path(place.name), manifest, FORMAT, UsageError)
            copy = cls(name, manifest["store"], {path: File(*file) for path, file in manifest["files"].items()})
            if "sha256" in manifest and manifest["sha256"] != copy.digest():
                raise ValueError("the manifest does not match its digest")
            return copy
        except (ValueError, KeyError, TypeError, AttributeError) as error:
            raise Damaged(f"copies/{name}.json at {place.name} is damaged", remedy="name another time") from error

    def digest(self) -> str:
        """The SHA-256 of the manifest's content. Older versions neither write nor read it."""
        return hashlib.sha256(json.dumps([self.store, self.files], sort_keys=True).encode()).hexdigest()

    def write(self, place: Place) -> None:
        content = {"format": FORMAT, "store": self.store, "files": self.files, "sha256": self.digest()}
        manifest = json.dumps(content).encode()
        place.put(f"copies/{self.name}.json", io.BytesIO(manifest), len(manifest))


def copy_names(place: Place) -> list[str]:
    """The names of all copies, oldest first."""
    return sorted(name[:-5] for name in place.sizes("copies") if re.fullmatch(r"\d{8}T\d{6}Z\.json", name))


def content_sizes(place: Place) -> dict[str, int]:
    """The size of each content at a target, by digest. Files of other programs are left out."""
    return {name: size for name, size in place.sizes("files").items() if re.fullmatch(r"[0-9a-f]{64}", name)}


def digests(copies: Iterable[Copy]) -> set[str]:
    """The digests of all contents that these copies need."""
    return {file.sha256 for copy in copies for file in copy.files.values()}


def time_of(name: str) -> datetime:
    return datetime.strptime(name, NAME_FORMAT).replace(tzinfo=UTC)


def shown(name: str) -> str:
    """The time of a copy, as `--at` takes it."""
    return f"{time_of(name):%Y-%m-%dT%H:%M:%S}"


def store_paths(root: Path) -> Iterator[str]:
    """The files of a store that belong in a copy: no links, and nothing that is being written."""
    for folder, folders, names in os.walk(root, onerror=_raise_unless_erased):
        below = Path(folder).relative_to(root)
        folders[:] = [name for name in folders if not (name.startswith(".") or is_below(f"{below / name}", PASSING))]
        for path in (f"{below / name}" for name in names if name == MARK or not name.startswith(".")):
            if not (is_below(path, PASSING) or path.startswith(REGISTRY) or (root / path).is_symlink()):
                yield path


def _raise_unless_erased(error: OSError) -> None:
    if not isinstance(error, FileNotFoundError):
        raise error


def is_below(path: str, names: tuple[str, ...]) -> bool:
    """True if a path of the store is one of these, or below one."""
    return path.partition("/")[0] in names


def withdrawn_paths(views: Iterable[bytes], withdrawn: Collection[str]) -> Callable[[str], bool]:
    """Build a test of whether a path of the store holds withdrawn data.

    Args:
        views: contents of `view.json`, which say what each version was made of.
        withdrawn: SHA-256 of the withdrawn vectors and guests' reports.
    """
    names = {*withdrawn}
    for view in views:
        with suppress(ValueError, KeyError):
            for version in json.loads(view).get("versions", ()):
                spec = version["spec"]
                vectors = {source["digest"].removeprefix("sha256:") for source in spec.get("inputs", ())}
                guests = {source["digest"].removeprefix("sha256:") for source in spec.get("guests", ())}
                if not (vectors | guests).isdisjoint(withdrawn):
                    names.add(version["metadata"]["name"])
                if not vectors.isdisjoint(withdrawn):
                    names.add(spec.get("body", ""))

    def is_withdrawn(path: str) -> bool:
        guest_digest = Path(path).stem.rpartition(".")[2]
        return not is_below(path, LASTING) and not names.isdisjoint((*path.split("/")[1:3], guest_digest))

    return is_withdrawn
