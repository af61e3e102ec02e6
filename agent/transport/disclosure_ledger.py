"""The ledger: a JSON line for each announcement, vector, visit and withdrawal, written before it is sent.

A "sending" line is on disk before the first byte goes out. A "sent" line follows when the aggregator has confirmed the
arrival. Whatever stops the agent in between, the first line stays. Lines are only ever appended.

Withdrawals are lines, too. While one stands, nothing but withdrawals may leave. A person ends it with a rejoin.
"""

from __future__ import annotations

import fcntl
import json
import os
from collections.abc import Iterable, Iterator, Mapping
from contextlib import contextmanager
from dataclasses import asdict, dataclass, fields, replace
from datetime import UTC, datetime
from enum import StrEnum
from pathlib import Path
from typing import Any, Final, Literal

from datavector.errors import AlreadyWithdrawn, UnreadableData
from datavector.utils.clock import is_of_late
from datavector.utils.fs import disk_full_at, fsync

EntryState = Literal["sending", "written", "sent", "unconfirmed", "decided"]


class What(StrEnum):
    """The kinds of lines."""

    WITHDRAWAL = "withdrawal"
    REJOIN = "rejoin"
    GUARANTEE = "guarantee"  # of a guest
    VISIT = "visit"
    LOOK = "visit, by the site"  # a guest's, of which only the site still knew
    ANNOUNCEMENT = "announcement"  # of a vector
    VECTOR = "vector"
    AGAIN = "withdrawal, again"
    BY_SITE = "withdrawal, by the site"
    PREVIEW = "withdrawal, preview"


WITHDRAWALS: Final = (What.WITHDRAWAL, What.AGAIN, What.PREVIEW)


@dataclass(frozen=True)
class Entry:
    """A line of the ledger.

    Attributes:
        time: RFC 3339, UTC.
        state: "sending" before the first byte, "sent" once confirmed, "unconfirmed" if the call failed (some or all
            bytes may have left), "decided" for a decision, with which nothing is sent. "written" stands for what is in
            a letter; "sent" or "unconfirmed" follows with the site's answer.
        what: one of `What`; a newer version may have others.
        bytes: in a "sending" line the size of what is to be sent; in the line that follows, the bytes that have left.
            Of a vector fewer bytes leave if its upload goes on after a cut, and more if some are sent twice.
        sha256: of what is sent.
        to: address and identity of the aggregator.
        base: digest of the base model, if the line concerns one.
        version: the merged version, if the line concerns one.
        said: in a "sending" line the whole message, by the names of the protocol; None for a vector. Else what was
            decided, where that needs more words.
    """

    time: str
    state: EntryState
    what: str
    bytes: int
    sha256: str
    to: str
    base: str = ""
    version: str = ""
    said: Mapping[str, Any] | None = None


_FIELDS = frozenset(each.name for each in fields(Entry))


class Ledger:
    """A ledger file (mode 0600), to which lines are appended durably."""

    def __init__(self, path: Path) -> None:
        self.path = path
        self._read: tuple[tuple[int, ...] | None, list[Entry]] = (None, [])  # state of the file, and its lines

    @contextmanager
    def sending(
        self,
        what: str,
        *,
        to: str,
        bytes: int = 0,
        sha256: str = "",
        base: str = "",
        version: str = "",
        said: Mapping[str, Any] | None = None,
        arrives: EntryState = "sent",
    ) -> Iterator[Sending]:
        """Records that something leaves while the block runs, and whether it arrived.

        If only the end shows size and digest, the block gives them with `Sending.measured`.

        Args:
            arrives: the state once the block has ended well.
        Raises:
            AlreadyWithdrawn: the hospital has withdrawn. Nothing but another withdrawal may leave.
            DiskFull: the line cannot be written. Nothing may be sent then.
        """
        if what not in WITHDRAWALS:
            self.require_consent(base)
        sending = Sending(self, Entry(_now(), "sending", what, bytes, sha256, to, base, version, said))
        self.append(sending.entry)
        try:
            yield sending
        except BaseException:
            self.append(replace(sending.entry, time=_now(), state="unconfirmed", said=None))
            raise
        self.append(replace(sending.entry, time=_now(), state=arrives, said=None))

    def answered(self, sha256: str, *, taken: bool) -> None:
        """Records that the aggregation site has answered what was written into a letter."""
        last = next((entry for entry in reversed(self.entries()) if entry.sha256 == sha256), None)
        if last and last.state == "written":
            self.append(replace(last, time=_now(), state="sent" if taken else "unconfirmed"))

    def may_leave(self, sha256: str) -> bool:
        """True unless this hospital has withdrawn since it wrote something into a letter."""
        entries = self.entries()
        since = max((number for number, entry in enumerate(entries) if entry.sha256 == sha256), default=None)
        if since is None or (about := entries[since]).what in WITHDRAWALS:
            return True
        decided = (entry for entry in entries[since:] if entry.what == What.WITHDRAWAL and entry.state == "decided")
        return not any(entry.base in ("", about.base) for entry in decided)

    def require_consent(self, base: str) -> None:
        """Checks that the hospital takes part with a base model.

        Args:
            base: the base model's digest.
        Raises:
            AlreadyWithdrawn: the hospital has withdrawn from this base model, or from all, and has not rejoined since.
        """
        if (standing := self.withdrawal(base)) is not None:
            who = "the aggregation site took back this hospital's vector" if standing.what == What.BY_SITE else ""
            raise AlreadyWithdrawn(
                f"{who or 'this hospital withdrew'} on {standing.time}, so nothing leaves any more",
                remedy="to take part again run `datavector rejoin`, then train with another seed or other images",
            )

    def withdrawal(self, base: str) -> Entry | None:
        """The withdrawal from a base model that stands now; None if there is none. Cheap while nothing is written.

        A withdrawal by the site stands only while the site has no other vector of this hospital for the base model.
        """
        standing = None
        for entry in self.decisions():
            if entry.base in ("", base):
                if entry.what == What.REJOIN:
                    standing = None
                elif standing is None or standing.what != entry.what:  # said again, it stands since the first time
                    standing = entry
        if standing and standing.what == What.BY_SITE:
            left = set(self.vectors()) - set(self.vectors(withdrawn=True))
            return None if any(each == standing.base for each, _ in left) else standing
        return standing

    def standing(self) -> set[tuple[str, str]]:
        """Those of `vectors` that were not taken back."""
        return set(self.vectors()) - set(self.vectors(withdrawn=True))

    def vectors(self, *, withdrawn: bool = False) -> list[tuple[str, str]]:
        """Base model and SHA-256 of every vector, and of every guest's report, that may have reached the aggregator.

        Each was announced first. Old ledgers lack what an announcement said, so the lines of vectors count, too.

        Args:
            withdrawn: gives only the vectors that were taken back since.
        """
        sent, taken_back = dict[tuple[str, str], None](), dict[tuple[str, str], None]()  # sets that keep the order
        for entry in self.entries():
            if entry.what == What.ANNOUNCEMENT and entry.said:
                sent[entry.base, entry.said["sha256"]] = None
            elif (entry.what == What.VECTOR and entry.sha256) or noise_of([entry]):
                sent[entry.base, entry.sha256] = None
            elif entry.what == What.WITHDRAWAL:
                taken_back |= {vector: None for vector in sent if entry.base in ("", vector[0])}
            elif entry.what == What.BY_SITE:
                taken_back[entry.base, entry.sha256] = None
        return list(taken_back if withdrawn else sent)

    def announced(self, base: str) -> list[Mapping[str, Any]]:
        """The announcements of a base model's vectors, one for each vector that was not taken back."""
        standing, found = self.standing(), dict[str, Mapping[str, Any]]()
        for entry in self.entries():
            if entry.what == What.ANNOUNCEMENT and entry.said and (base, digest := entry.said["sha256"]) in standing:
                found[digest] = entry.said
        return [*found.values()]

    def last_sequence(self, base: str) -> int:
        """The highest sequence of the `announced` vectors of a base model; 0 if there are none."""
        return max((int(said.get("sequence", 0)) for said in self.announced(base)), default=0)

    def decisions(self) -> list[Entry]:
        """Withdrawals and rejoins, oldest first."""
        return [entry for entry in self.entries() if entry.what in (What.WITHDRAWAL, What.BY_SITE, What.REJOIN)]

    def entries(self) -> list[Entry]:
        """All lines, oldest first. The file is read again only if it has changed."""
        if (now := _state_of(self.path)) != self._read[0]:
            self._read = now, read_ledger(self.path)
        return self._read[1]

    def of_late(self, what: str) -> list[Entry]:
        """The lines of the last 24 hours about one thing, such as VISIT."""
        return [each for each in self.entries() if each.what == what and is_of_late(datetime.fromisoformat(each.time))]

    def decide(
        self,
        what: Literal[What.WITHDRAWAL, What.REJOIN, What.GUARANTEE],
        base: str = "",
        said: Mapping[str, Any] | None = None,
    ) -> None:
        """Records a person's decision for one base model, or for all if `base` is empty.

        The decision holds at once, even before the aggregator is told.
        """
        self.append(Entry(_now(), "decided", what, 0, "", "nobody", base, said=said))

    def note_looks(self, looks: Iterable[tuple[str, str, int]]) -> None:
        """Records a guest's looks that only the aggregation site knows of, as after this ledger was lost.

        Args:
            looks: base model, SHA-256 of the report, and the noise in it.
        """
        known = noise_of(self.entries())
        for base, sha256, noise in looks:
            if sha256 not in known and noise > 0:
                self.append(
                    Entry(_now(), "decided", What.LOOK, 0, sha256, "nobody", base, said={"guest": {"noise": noise}})
                )

    def note_site(self, vectors: Iterable[tuple[str, str]]) -> list[str]:
        """Records which vectors the aggregation site has taken back. `withdrawal` then says whether one stands.

        Args:
            vectors: base model and SHA-256 of each.
        Returns:
            The digests of the vectors that the ledger did not yet know as taken back.
        """
        news = set(vectors).intersection(self.vectors()) - set(self.vectors(withdrawn=True))
        for base, sha256 in sorted(news):
            self.append(Entry(_now(), "decided", What.BY_SITE, 0, sha256, "nobody", base))
        return sorted(sha256 for _, sha256 in news)

    def append(self, entry: Entry) -> None:
        """Writes one line and waits until it is on disk."""
        fresh = not self.path.exists()
        self.path.parent.mkdir(mode=0o700, parents=True, exist_ok=True)
        with disk_full_at(self.path):
            descriptor = os.open(self.path, os.O_RDWR | os.O_APPEND | os.O_CREAT, 0o600)
            try:
                fcntl.flock(descriptor, fcntl.LOCK_EX)
                line = json.dumps(asdict(entry)).encode() + b"\n"
                _write(descriptor, line if _ends_with_a_line(descriptor) else b"\n" + line)
                os.fsync(descriptor)
            finally:
                os.close(descriptor)
        if fresh:
            fsync(self.path.parent)


class Sending:
    """A message or vector on its way out."""

    def __init__(self, ledger: Ledger, entry: Entry) -> None:
        self.entry = entry
        self._ledger = ledger

    @property
    def consented(self) -> bool:
        """True while more may leave. A withdrawal ends a sending, however far it is."""
        return self._ledger.withdrawal(self.entry.base) is None

    def require_consent(self) -> None:
        """Checks that more may leave.

        Raises:
            AlreadyWithdrawn: the hospital has withdrawn since the sending began.
        """
        self._ledger.require_consent(self.entry.base)

    def measured(self, *, bytes: int, sha256: str) -> None:
        self.entry = replace(self.entry, bytes=bytes, sha256=sha256)


def noise_of(entries: Iterable[Entry]) -> dict[str, int]:
    """The noise in each report of a guest, by the report's SHA-256."""
    guests = (
        (entry.sha256, (entry.said or {}).get("guest")) for entry in entries if entry.what in (What.VISIT, What.LOOK)
    )
    return {sha256: int(sums["noise"]) for sha256, sums in guests if sums}


def read_ledger(path: Path) -> list[Entry]:
    """The lines of a ledger, oldest first. A line torn by a crash is left out. A missing file is an empty ledger.

    Raises:
        UnreadableData: the file is there, but none of its lines. A withdrawal may be lost with them.
    """
    try:
        lines = path.read_bytes().split(b"\n")
    except FileNotFoundError:
        return []
    except OSError as error:
        raise UnreadableData(f"{path} cannot be read ({error.strerror})", remedy="check its permissions") from error
    entries = [entry for line in lines if (entry := _parse(line)) is not None]
    if not entries:
        raise UnreadableData(
            f"{path} is empty or damaged, so nobody knows whether this hospital has withdrawn",
            remedy="restore the file from a backup; without one decide anew: run `datavector rejoin` to take part, or "
            "`datavector withdraw`",
        )
    return entries


def _state_of(path: Path) -> tuple[int, ...]:
    """A value that changes with every line that is appended to the file."""
    try:
        found = path.stat()
    except FileNotFoundError:
        return ()
    return found.st_dev, found.st_ino, found.st_size, found.st_mtime_ns


def _parse(line: bytes) -> Entry | None:
    """The entry of a line; None if that is damaged. Fields that only newer versions know are passed over."""
    try:
        return Entry(**{name: value for name, value in json.loads(line).items() if name in _FIELDS})
    except (ValueError, TypeError, AttributeError):
        return None


def _ends_with_a_line(descriptor: int) -> bool:
    size = os.fstat(descriptor).st_size
    return size == 0 or os.pread(descriptor, 1, size - 1) == b"\n"


def _write(descriptor: int, data: bytes) -> None:
    while data:
        data = data[os.write(descriptor, data) :]


def _now() -> str:
    return datetime.now(UTC).isoformat(timespec="milliseconds").replace("+00:00", "Z")
