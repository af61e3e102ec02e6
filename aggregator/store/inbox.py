"""The messages between the receiver and the reconciliation, as files of the store that both share.

    inbox/<vector>.json        a vector that has arrived, until the view has it
    withdrawn/<sha256>.json    a vector that was taken back, for ever
    view.json                  what the registry has: policies, vectors and versions

The receiver writes the inbox, and the reconciliation the view. Both write withdrawals.

No object wins over a withdrawal: not one that was deleted and comes back, not one out of a backup, and not that of
another hospital with the same bytes.
"""

from __future__ import annotations

import json
import logging
from collections.abc import Callable, Iterable, Mapping
from datetime import UTC, datetime
from pathlib import Path
from typing import Any, TypeVar

from pydantic import ValidationError

from aggregator.resources.common import Digest, Name, Part
from aggregator.resources.policy import MergePolicy
from aggregator.resources.vector import DataVector
from aggregator.resources.version import ModelVersion
from aggregator.store.disk_reserve import with_reserve
from aggregator.store.files import MARK
from datavector.errors import UsageError
from datavector.utils.fs import atomic_write, fsync, write_json

log = logging.getLogger(__name__)

VIEW = "view.json"

Message = TypeVar("Message")


class View(Part):
    """The objects that the receiver must know. A policy's baseModelRef is a digest or a name in the store."""

    policies: tuple[MergePolicy, ...] = ()
    vectors: tuple[DataVector, ...] = ()
    versions: tuple[ModelVersion, ...] = ()

    @classmethod
    def read(cls, store: Path) -> View:
        """Reads the view of a store. Raises ValueError if it is damaged, or another version has written it."""
        return cls.model_validate_json((store / VIEW).read_bytes(), by_alias=True, by_name=False)

    def write(self, store: Path) -> None:
        with atomic_write(store / VIEW, mode=0o600) as file:
            file.write(self.model_dump_json(by_alias=True, exclude_none=True).encode())


class Withdrawal(Part):
    """A vector that was taken back.

    Attributes:
        vector: the vector's name.
        digest: digest of the vector's file, as sha256:<hex>.
        only_said: the site never saw the vector. Then the withdrawal counts for this hospital alone.
    """

    vector: str
    hospital: Name
    base_model_ref: Digest
    digest: Digest
    withdrawn_at: datetime
    only_said: bool = False

    @classmethod
    def of(cls, vector: DataVector, now: datetime) -> Withdrawal:
        spec = vector.spec
        return cls(
            vector=vector.name,
            hospital=spec.hospital,
            base_model_ref=spec.base_model_ref,
            digest=spec.artifact.digest,
            withdrawn_at=vector.status.withdrawn_at or now,
        )


def in_force(
    withdrawn: Mapping[str, Withdrawal], vectors: Iterable[DataVector], versions: Iterable[ModelVersion]
) -> dict[str, Withdrawal]:
    """The withdrawals that count, by digest.

    One that is `only_said` does not count for a vector that another hospital has sent.
    """
    said = {digest for digest, each in withdrawn.items() if each.only_said}
    if not said:
        return dict(withdrawn)
    sent = {(vector.spec.artifact.digest, vector.spec.hospital) for vector in vectors}
    sent |= {(source.digest, source.hospital) for version in versions for source in version.sources}
    others = {digest for digest, hospital in sent if digest in said and hospital != withdrawn[digest].hospital}
    return {digest: each for digest, each in withdrawn.items() if digest not in others}


class Inbox:
    """The vectors that have arrived, and those that were taken back."""

    def __init__(self, store: Path) -> None:
        self._arrived = store / "inbox"
        self._taken_back = store / "withdrawn"
        self._withdrawn: dict[str, Withdrawal] = {}  # by digest; a file changes only if it is `only_said`

    def files(self) -> set[Path]:
        """The files of arrivals and withdrawals, and the store's mark. Without the mark there is no store."""
        return {*self._arrived.glob("*.json"), *self._taken_back.glob("*.json"), *self._arrived.parent.glob(MARK)}

    def names(self) -> set[str]:
        """The names of the vectors that have arrived."""
        return {path.stem for path in self._arrived.glob("*.json")}

    def read(self, name: str) -> DataVector:
        return _read(self._arrived / f"{name}.json", DataVector.parse)

    def add(self, vector: DataVector) -> None:
        write_json(self._arrived / f"{vector.name}.json", vector.dump(), mode=0o600)

    def remove(self, name: str) -> None:
        (self._arrived / f"{name}.json").unlink(missing_ok=True)
        fsync(self._arrived)

    def take_over_outbox(self, now: datetime) -> None:
        """Takes over what a receiver of 609bb02 had not told the Kubernetes API yet: withdrawals, then vectors.

        A file that cannot be read is an error, which is raised after all others are taken over.
        """
        found: list[tuple[Path, DataVector]] = []
        unreadable: UsageError | None = None
        for path in sorted((self._arrived.parent / "outbox").glob("*.json")):
            try:
                found.append((path, _read(path, DataVector.parse)))
            except UsageError as error:
                unreadable = error
        for path, vector in sorted(found, key=lambda each: each[1].granted):
            if vector.granted:
                self.add(vector)
            else:
                self.withdraw(Withdrawal.of(vector, now))
            path.unlink(missing_ok=True)
        if unreadable:
            raise unreadable

    def withdrawn(self) -> Mapping[str, Withdrawal]:
        """All withdrawals that were ever made, by digest. One whose file is damaged counts, whoever made it."""
        for path in self._taken_back.glob("*.json"):
            known = self._withdrawn.get(digest := f"sha256:{path.stem}")
            if known is None or known.only_said:
                try:
                    self._withdrawn[digest] = _read(path, Withdrawal.model_validate)
                except UsageError as error:
                    log.error("%s; the vector stays withdrawn", error)
                    self._withdrawn[digest] = Withdrawal(
                        vector=path.stem,
                        hospital="unknown",
                        base_model_ref=digest,
                        digest=digest,
                        withdrawn_at=datetime.fromtimestamp(path.stat().st_mtime, UTC),
                    )
        return self._withdrawn

    def withdrawal(self, hospital: str, digest: str) -> Withdrawal | None:
        """The withdrawal that keeps a hospital from sending a file: its own, or another's of a vector that was here."""
        found = self.withdrawn().get(digest)
        return found if found and (found.hospital == hospital or not found.only_said) else None

    def changed_at(self) -> int:
        """A time that changes when anybody has written a withdrawal."""
        return self._taken_back.stat().st_mtime_ns if self._taken_back.is_dir() else 0

    def withdraw(self, withdrawal: Withdrawal) -> None:
        """Writes a withdrawal down. The first one of a vector stands, unless only that one was `only_said`."""
        path = self._taken_back / f"{withdrawal.digest.removeprefix('sha256:')}.json"
        before = self._withdrawn.get(withdrawal.digest)
        if before is None or (before.only_said and not withdrawal.only_said):
            content = withdrawal.model_dump(mode="json", by_alias=True)
            with_reserve(self._arrived.parent, lambda: write_json(path, content, mode=0o600))
            self._withdrawn[withdrawal.digest] = withdrawal


def _read(path: Path, parse: Callable[[dict[str, Any]], Message]) -> Message:
    try:
        return parse(json.loads(path.read_bytes()))
    except (ValueError, ValidationError) as error:
        raise UsageError(
            f"{path} cannot be read ({error})",
            remedy="restore it from a backup, or start the version of this program that wrote it",
        ) from error
