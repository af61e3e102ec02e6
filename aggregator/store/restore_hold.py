"""The *hold*: after a restore, nobody gets a model until the withdrawals of each of its contributors have arrived.

A backup lacks later withdrawals, so the receiver asks each agent to repeat all of its own, even if there are none.
The evaluation results of other hospitals stay out of a model's report until theirs have arrived too.

    restored                  an empty file, which stands for a mark for every hospital
    unconfirmed/<hospital>    a hospital's mark; it lists the base models whose withdrawals have arrived

`datavector restore` creates `restored`; after a manual restore, the administrator does. The receiver replaces it by
marks. A hospital may run one agent for each base model, so its mark goes once all have answered. The administrator
releases a hospital that cannot answer by removing its mark.

The backup also lacks later merges, so no vector that was sent before the restore counts as new in a cohort.

    released/<hex>.held       an empty file for each such vector; never deleted
    released/restored         an empty file whose mtime is the last restore

Tests: tests/aggregator/embedded/test_restore.py.
"""

import os
from collections.abc import Iterable, Mapping, Set
from contextlib import suppress
from dataclasses import dataclass, field

from aggregator.resources.version import ModelVersion
from aggregator.store.files import RESTORED_MARKER, UNCONFIRMED_FOLDER, Store
from datavector.release.lineage import reported_hospitals
from datavector.utils.fs import atomic_write, fsync
from datavector.utils.paths import exists, glob, is_file

LAST_RESTORE_FILE = f"released/{RESTORED_MARKER}"


@dataclass(frozen=True)
class RestoreHold:
    """The marks of a store. Read them before the withdrawals: the receiver writes those before it removes a mark.

    Attributes:
        marks: By hospital, the digests of the base models whose withdrawals have arrived.
        reported: By version, the hospitals whose results are in its release. Empty if there is no mark.
    """

    marks: Mapping[str, Set[str]] = field(default_factory=dict)
    reported: Mapping[str, Set[str]] = field(default_factory=dict)

    @classmethod
    def read(cls, store: Store) -> RestoreHold:
        marks = _read_marks(store)
        # A version without these weights is from before results had files of their own, and cannot leave any out.
        versions = [name for name in store.versions() if is_file(store.weights(name))] if marks else []
        return cls(marks, {name: reported_hospitals(store.release(name)) for name in versions})

    def awaits(self, hospital: str, base_digest: str) -> bool:
        return hospital in self.marks and base_digest not in self.marks[hospital]

    def awaited(self, version: ModelVersion) -> frozenset[str]:
        """Return the hospitals for which a version is withheld; usually none."""
        contributors = (source.hospital for source in version.sources)
        return self._unconfirmed(version, contributors) | self.to_leave_out(version)

    def left_out(self, version: ModelVersion) -> frozenset[str]:
        """Return the hospitals whose results a version's report must not have. A contributor withholds all of it."""
        return self._unconfirmed(version, self.marks.keys() - {source.hospital for source in version.sources})

    def to_leave_out(self, version: ModelVersion) -> frozenset[str]:
        """Return those of `left_out` that the release still reports, until the reconciler's next round."""
        return self.left_out(version).intersection(self.reported.get(version.name, ()))

    def _unconfirmed(self, version: ModelVersion, hospitals: Iterable[str]) -> frozenset[str]:
        return frozenset(name for name in hospitals if self.awaits(name, version.spec.base_model_ref))


def _read_marks(store: Store) -> dict[str, frozenset[str]]:
    if exists(store.root / RESTORED_MARKER):
        return dict.fromkeys(store.hospitals(), frozenset())
    marks = {}
    for path in glob(store.root / UNCONFIRMED_FOLDER, "*"):
        with suppress(FileNotFoundError):
            marks[path.name] = frozenset(path.read_text(encoding="ascii", errors="replace").split())
    return marks


def describe_hold(hospitals: Set[str]) -> str:
    return (
        f"after a restore, models are withheld until the withdrawals of these hospitals have arrived: "
        f"{', '.join(sorted(hospitals))}. Their agents must connect; or the aggregator's team asks whether they still "
        f"take part, and removes {UNCONFIRMED_FOLDER}/HOSPITAL from the store"
    )


def mark_hospitals(store: Store) -> None:
    """Replace the file `restored`, if there is one, by a mark for each hospital and each vector."""
    if not exists(store.root / RESTORED_MARKER):
        return
    with atomic_write(store.root / LAST_RESTORE_FILE, mode=0o600):
        pass
    for _, sha256 in store.blobs():
        store.presume_merged(sha256)
    folder = store.root / UNCONFIRMED_FOLDER
    folder.mkdir(0o700, exist_ok=True)
    for hospital in store.hospitals():
        (folder / hospital).write_bytes(b"")
    fsync(folder)
    (store.root / RESTORED_MARKER).unlink()


def last_restore_ns(store: Store) -> int:
    """Return the Unix time of the last restore in nanoseconds, or 0."""
    try:
        return (store.root / LAST_RESTORE_FILE).stat().st_mtime_ns
    except FileNotFoundError:
        return 0


def predates_restore(store: Store, sent_before: bool, written_at: int | None) -> bool:
    """Whether a vector that the store lacks may have arrived once before a restore.

    Args:
        sent_before: What its announcement says.
        written_at: The Unix time of its offline bundle, which may be delivered twice, or None for a live call.
    """
    restored_at = last_restore_ns(store) / 1e9
    return bool(restored_at) and (sent_before or (written_at is not None and written_at <= restored_at))


def record_replay(store: Store, hospital: str, answered: Set[str], needed: Set[str], written_at: int | None) -> None:
    """Record that one of a hospital's agents has repeated all its withdrawals.

    Args:
        answered: The base models for which that agent has sent a vector or results, by digest.
        needed: Those for which the hospital has a vector with consent or results, or is in a Ready version.
        written_at: The Unix time of a call in an offline bundle, or None for a live call. A call from before the
            restore counts for nothing, since a withdrawal may have followed it.
    """
    mark_hospitals(store)
    earlier = _read_marks(store).get(hospital)
    if earlier is None:
        return
    mark = store.root / UNCONFIRMED_FOLDER / hospital
    restored_at = mark.stat().st_mtime
    if written_at is not None and written_at <= restored_at:
        return
    if needed <= answered | earlier:
        mark.unlink()
    else:
        mark.write_text("\n".join(sorted(needed & (answered | earlier))), encoding="ascii")
        os.utime(mark, (restored_at, restored_at))
