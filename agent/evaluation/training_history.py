"""The memory of this hospital's trainings: whose images have taught a vector, so that they never try a release."""

from __future__ import annotations

import hashlib
import os
from collections.abc import Iterable, Iterator
from contextlib import suppress
from itertools import chain
from pathlib import Path
from typing import Literal

from pydantic import BaseModel, ConfigDict, ValidationError, field_serializer

from agent.state_folder import State
from datavector.data import Record
from datavector.utils.console import print_line
from datavector.utils.fs import write_json

END = 1 << 14  # bytes at the end of a file by which a picture is known again
CONTENT = "="  # between the digests of a file's name and of its end
VARIED = 16  # different bytes that they must have


class Taught(BaseModel):
    """The trainings from base models, as `taught.json` has them.

    Attributes:
        images: digests of the patients and files whose images taught a vector, or chose its epoch.
        unrevoked: the files that did so since all was last withdrawn, each by the digests of its name and of its end;
            None if an older version wrote this.
        whole: False if other vectors are not in this memory, as another version of the agent trained them.
        trained: SHA-256 of the newest vector.
        delivered: SHA-256 of the newest vector that the site took.
        seed: number that is added to `training.seed`, as the site took no vector of the seeds before.
    """

    model_config = ConfigDict(frozen=True)

    format: Literal["datavector-taught/1"]
    images: frozenset[str] = frozenset()
    unrevoked: frozenset[str] | None = None
    whole: bool = True
    trained: str = ""
    delivered: str = ""
    seed: int = 0

    @classmethod
    def read(cls, state: State) -> Taught:
        """The memory in a state folder; an empty one if there is none yet."""
        try:
            return cls.model_validate_json(state.taught.read_bytes())
        except FileNotFoundError:
            return EMPTY
        except ValidationError:
            print_line(f"{state.taught} cannot be read and is made anew")
            return EMPTY.model_copy(update={"whole": False})

    @field_serializer("images", "unrevoked")
    def _sorted(self, digests: frozenset[str] | None) -> list[str] | None:
        return digests if digests is None else sorted(digests)

    def write(self, state: State) -> None:
        write_json(state.taught, self.model_dump(mode="json"), mode=0o600)

    def has(self, record: Record, folder: Path) -> bool:
        """True if a record's patient, file or picture has taught a vector. `folder` has all images, and may move.

        A new export may give both other names.
        """
        return bool(self.images) and not self.images.isdisjoint(chain(_digests(record, folder), _contents(record)))

    def lacks(self, records: Iterable[Record], folder: Path) -> bool:
        """True if images have taught models that are not withdrawn, and are not among these records."""
        records = list(records)
        if self.unrevoked is None:
            return not self.images <= {digest for record in records for digest in _digests(record, folder)}
        names = {_file(path, folder) for record in records for path, _ in record.pictures}
        moved = {file.partition(CONTENT)[2] for file in self.unrevoked if file.partition(CONTENT)[0] not in names}
        return bool(moved) and ("" in moved or not moved <= set(chain.from_iterable(map(_contents, records))))

    def learned(self, records: Iterable[Record], folder: Path, sha256: str) -> Taught:
        """This memory after a training with these records, which gave a vector with this digest."""
        records = list(records)
        names = chain.from_iterable(_digests(record, folder) for record in records)
        files = {f"{_file(path, folder)}{CONTENT}{_content(path)}" for record in records for path in _paths(record)}
        contents = {file.partition(CONTENT)[2] for file in files} - {""}
        return self.model_copy(
            update={
                "images": self.images.union(names, contents),
                "unrevoked": (self.unrevoked or frozenset()) | files,
                "trained": sha256,
            }
        )

    def withdrawn(self) -> Taught:
        """This memory after all vectors were taken back."""
        return self.model_copy(update={"unrevoked": frozenset()})


EMPTY = Taught(format="datavector-taught/1")


def _paths(record: Record) -> Iterable[Path]:
    return dict.fromkeys(path for path, _ in record.pictures)


def _contents(record: Record) -> Iterator[str]:
    return filter(None, map(_content, _paths(record)))


def _content(path: Path) -> str:
    """The digest of a file's end, which anonymisers leave as it is; "" for a margin, which other pictures have, too."""
    with suppress(OSError), path.open("rb") as file:
        file.seek(-min(END, file.seek(0, os.SEEK_END)), os.SEEK_END)
        end = file.read()
        if len(set(end)) >= VARIED:
            return hashlib.sha256(end).hexdigest()[:16]
    return ""


def _file(path: Path, folder: Path) -> str:
    return _digest(f"file\0{os.path.relpath(path, folder)}")


def _digests(record: Record, folder: Path) -> Iterator[str]:
    """Digests of a record's patient and files, which name nobody."""
    files = (f"file\0{os.path.relpath(path, folder)}\0{frame}" for path, frame in record.pictures)
    for name in (*files, f"patient\0{record.group}" if record.group else ""):
        if name:
            yield _digest(name)


def _digest(name: str) -> str:
    return hashlib.sha256(name.encode(errors="surrogateescape")).hexdigest()[:16]
