"""The files through which the receiver and the reconciler communicate.

    inbox/<vector>.json        an uploaded vector, until it is in view.json
    withdrawn/<sha256>.json    a withdrawal; never deleted
    view.json                  a snapshot of the registry: policies, vectors and versions

The receiver writes the inbox, and the reconciler writes the view. Both write withdrawals.

A withdrawal file overrides the consent in a vector's resource, even if that resource was recreated, was restored from
a backup, or belongs to another hospital that sent the same bytes.
"""

import json
import logging
from collections.abc import Callable, Iterable, Mapping
from datetime import UTC, datetime
from pathlib import Path
from typing import Any

from pydantic import ValidationError

from aggregator.resources.common import Digest, FrozenModel, Name, utc_now
from aggregator.resources.policy import MergePolicy
from aggregator.resources.vector import DataVector
from aggregator.resources.version import ModelVersion
from aggregator.store.files import STORE_MARKER
from aggregator.store.lineage import ErasedResults, Lineage
from aggregator.store.scheduled_withdrawals import REVISIONS, ScheduledWithdrawal, read_scheduled
from datavector.artifacts.vector import vector_name
from datavector.errors import UsageError
from datavector.utils.disk_reserve import with_reserve
from datavector.utils.fs import atomic_write, fsync, write_json
from datavector.utils.paths import exists, glob, is_dir

logger = logging.getLogger(__name__)

VIEW_FILE = "view.json"


class View(FrozenModel):
    """The snapshot of the registry that the receiver reads.

    A policy's baseModelRef here is a digest, or the name of a base model in the store.
    """

    policies: tuple[MergePolicy, ...] = ()
    vectors: tuple[DataVector, ...] = ()
    versions: tuple[ModelVersion, ...] = ()

    @classmethod
    def read(cls, store: Path) -> View:
        """Read a store's view. Raises ValueError if it is damaged, or written by an incompatible version."""
        return cls.model_validate_json((store / VIEW_FILE).read_bytes(), by_alias=True, by_name=False)

    def write(self, store: Path) -> None:
        with atomic_write(store / VIEW_FILE, mode=0o600) as file:
            file.write(self.model_dump_json(by_alias=True, exclude_none=True).encode())


class Withdrawal(FrozenModel):
    """The permanent record that a vector was withdrawn. The field names are a stored format.

    Attributes:
        vector: The vector's name.
        digest: The digest of the vector's file, as sha256:<hex>.
        only_said: The withdrawal is *unverified*: the hospital named a digest that the aggregator never received. It
            then applies only to this hospital.
    """

    vector: str
    hospital: Name
    base_model_ref: Digest
    digest: Digest
    withdrawn_at: datetime
    only_said: bool = False

    @classmethod
    def of(cls, hospital: str, base_digest: str, digest: str, now: datetime, *, unverified: bool = False) -> Withdrawal:
        return cls(
            vector=vector_name(hospital, base_digest, digest.removeprefix("sha256:")),
            hospital=hospital,
            base_model_ref=base_digest,
            digest=digest,
            withdrawn_at=now,
            only_said=unverified,
        )

    @classmethod
    def from_vector(cls, vector: DataVector, now: datetime) -> Withdrawal:
        """Build a vector's withdrawal, dated `now` unless the vector's status has a time."""
        spec = vector.spec
        return cls(
            vector=vector.name,
            hospital=spec.hospital,
            base_model_ref=spec.base_model_ref,
            digest=spec.artifact.digest,
            withdrawn_at=vector.status.withdrawn_at or now,
        )


def effective_withdrawals(
    withdrawals: Mapping[str, Withdrawal], vectors: Iterable[DataVector], versions: Iterable[ModelVersion]
) -> dict[str, Withdrawal]:
    """Return the withdrawals that apply, by digest.

    An unverified withdrawal is void if another hospital has sent that digest. Otherwise a hospital could revoke other
    hospitals' vectors by naming them in advance.
    """
    if not any(withdrawal.only_said for withdrawal in withdrawals.values()):
        return dict(withdrawals)
    return without_void(withdrawals, Lineage.of(vectors, versions))


def without_void(withdrawals: Mapping[str, Withdrawal], lineage: Lineage) -> dict[str, Withdrawal]:
    """Return the withdrawals, by digest, without the unverified ones of a digest that another hospital has sent."""
    unverified = {digest for digest, withdrawal in withdrawals.items() if withdrawal.only_said}
    void = {
        digest
        for sender, digest in lineage.uploads()
        if digest in unverified and sender != withdrawals[digest].hospital
    }
    return {digest: withdrawal for digest, withdrawal in withdrawals.items() if digest not in void}


class Inbox:
    """A store's uploaded vectors that wait for the reconciler, and its withdrawals."""

    def __init__(self, store: Path) -> None:
        self._store = store
        self._inbox_folder = store / "inbox"
        self._withdrawals_folder = store / "withdrawn"
        self._withdrawn: dict[str, Withdrawal] = {}  # a cache by digest; only unverified withdrawals ever change

    def files(self) -> set[Path]:
        """Return the files to poll for changes: vectors, withdrawals, and the marker of a mounted store."""
        return {
            *glob(self._inbox_folder, "*.json"),
            *glob(self._withdrawals_folder, "*.json"),
            *glob(self._withdrawals_folder, "results.*"),
            *glob(self._store, REVISIONS),
            *glob(self._store, STORE_MARKER),
        }

    def names(self) -> set[str]:
        """Return the names of the vectors in the inbox."""
        return {path.stem for path in glob(self._inbox_folder, "*.json")}

    def read(self, name: str) -> DataVector:
        return _parse_file(self._inbox_folder / f"{name}.json", DataVector.parse)

    def add(self, vector: DataVector) -> None:
        write_json(self._inbox_folder / f"{vector.name}.json", vector.dump(), mode=0o600)

    def remove(self, name: str) -> None:
        (self._inbox_folder / f"{name}.json").unlink(missing_ok=True)
        fsync(self._inbox_folder)

    def withdrawn(self) -> Mapping[str, Withdrawal]:
        """Return all withdrawals ever made, by digest, with the scheduled ones that are due.

        A damaged file still counts, and applies to every hospital.
        """
        for path in glob(self._withdrawals_folder, "*.json"):
            digest = f"sha256:{path.stem}"
            cached = self._withdrawn.get(digest)
            if cached is not None and not cached.only_said:
                continue
            try:
                self._withdrawn[digest] = _parse_file(path, Withdrawal.model_validate)
            except UsageError as error:
                logger.error("%s; the vector stays withdrawn", error)
                self._withdrawn[digest] = Withdrawal(
                    vector=path.stem,
                    hospital="unknown",
                    base_model_ref=digest,  # unknown too; any valid digest serves as a placeholder
                    digest=digest,
                    withdrawn_at=datetime.fromtimestamp(path.stat().st_mtime, UTC),
                )
        for request in self.scheduled():
            for base_digest, digest in request.vectors if request.is_due(utc_now()) else ():
                unverified = digest not in request.verified
                if self._is_new(digest, unverified=unverified):
                    time = request.withdrawn_at or request.deadline
                    self._withdrawn[digest] = Withdrawal.of(
                        request.hospital, base_digest, digest, time, unverified=unverified
                    )
        return self._withdrawn

    def erased_results(self) -> set[ErasedResults]:
        """Return the evaluation results that the scheduled withdrawals which are due take from their versions."""
        due = (request for request in self.scheduled() if request.is_due(utc_now()))
        return {results for request in due for results in request.erased_results}

    def scheduled(self) -> list[ScheduledWithdrawal]:
        return read_scheduled(self._store)

    def withdrawal(self, hospital: str, digest: str) -> Withdrawal | None:
        """Return the withdrawal that forbids a hospital to send a file: its own, or a verified one of any hospital."""
        withdrawal = self.withdrawn().get(digest)
        if withdrawal and (withdrawal.hospital == hospital or not withdrawal.only_said):
            return withdrawal
        return None

    def withdrawals_mtime_ns(self) -> int:
        """Return a timestamp that changes whenever any process writes a withdrawal."""
        return self._withdrawals_folder.stat().st_mtime_ns if is_dir(self._withdrawals_folder) else 0

    def withdraw(self, withdrawal: Withdrawal) -> None:
        if self._is_new(withdrawal.digest, unverified=withdrawal.only_said):
            self._write_withdrawal(withdrawal)
            self._withdrawn[withdrawal.digest] = withdrawal

    def rewrite_lost_withdrawals(self) -> None:
        """Write the withdrawals that have no file: scheduled ones, and those that a restore has lost."""
        for withdrawal in self._withdrawn.values():
            if not exists(self._withdrawal_path(withdrawal)):
                self._write_withdrawal(withdrawal)

    def _is_new(self, digest: str, *, unverified: bool) -> bool:
        """A vector's first withdrawal wins, except that a verified one replaces an unverified."""
        existing = self._withdrawn.get(digest)
        return existing is None or (existing.only_said and not unverified)

    def _write_withdrawal(self, withdrawal: Withdrawal) -> None:
        content = withdrawal.model_dump(mode="json", by_alias=True)
        with_reserve(self._store, lambda: write_json(self._withdrawal_path(withdrawal), content, mode=0o600))

    def _withdrawal_path(self, withdrawal: Withdrawal) -> Path:
        return self._withdrawals_folder / f"{withdrawal.digest.removeprefix('sha256:')}.json"


def _parse_file[Parsed](path: Path, parse: Callable[[dict[str, Any]], Parsed]) -> Parsed:
    try:
        return parse(json.loads(path.read_bytes()))
    except (ValueError, ValidationError) as error:
        raise UsageError(
            f"{path} cannot be read ({error})",
            remedy="restore it from a backup, or run the version of DataVector that wrote it",
        ) from error
