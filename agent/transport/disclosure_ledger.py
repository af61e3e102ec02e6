"""The disclosure ledger: an append-only, write-ahead JSON Lines log of everything that the hospital sends.

A "sending" entry is on disk before the first byte goes out, and a "sent" entry follows once the aggregator has
confirmed receipt. If the agent dies in between, the first entry remains.

The ledger also says whether the hospital takes part: after a withdrawal, nothing but withdrawals may be sent until a
rejoin. The same holds for a former *guest*, whose stored entries are of differentially private statistics only.

Vectors that have not been withdrawn are "active". `base` is the digest of a base model; in a decision,
"" stands for all base models.
"""

import builtins
import fcntl
import json
import os
from collections.abc import Iterable, Iterator, Mapping, Set
from contextlib import contextmanager
from dataclasses import asdict, dataclass, fields, replace
from datetime import datetime
from enum import StrEnum
from pathlib import Path
from typing import Any, Final, Literal

from datavector.errors import AlreadyWithdrawn, UnreadableData
from datavector.utils.clock import is_within_last_day, utc_now
from datavector.utils.disk_reserve import with_reserve
from datavector.utils.fs import fsync, translate_disk_full
from datavector.utils.paths import exists
from datavector.wire.v1.exchange_pb2 import Account
from datavector.wire.withdrawals import EARLIER, Decision, WithdrawalRecords

EntryState = Literal["sending", "written", "sent", "unconfirmed", "decided"]


class EntryKind(StrEnum):
    """The kinds of entries. The values are stored in the ledger; in them, "the site" is the aggregator."""

    WITHDRAWAL = "withdrawal"
    REJOIN = "rejoin"
    GUARANTEE = "guarantee"  # a guest's privacy budget
    EVALUATION = "visit"
    RECOVERED_QUERY = "visit, by the site"  # a guest's report that only the aggregator remembered
    ANNOUNCEMENT = "announcement"  # of a vector
    VECTOR = "vector"
    WITHDRAWAL_REPLAY = "withdrawal, again"
    AGGREGATOR_WITHDRAWAL = "withdrawal, by the site"
    WITHDRAWAL_PREVIEW = "withdrawal, preview"
    ERASURE = "erasure"  # of patients; see `agent.transport.erasure_request`
    ERASURE_RECEIPT = "erasure, received"
    ERASURE_WITHDRAWAL = "erasure, withdrawn"
    ERASURE_CONFIRMATION = "erasure, confirmed"
    READMISSION = "readmission"  # of an erased patient


DECISIONS: Final = (EntryKind.WITHDRAWAL, EntryKind.AGGREGATOR_WITHDRAWAL, EntryKind.REJOIN)
WITHDRAWALS: Final = (EntryKind.WITHDRAWAL, EntryKind.WITHDRAWAL_REPLAY, EntryKind.WITHDRAWAL_PREVIEW)
FORMER_GUEST = "this hospital was a guest, a mode that no longer exists, so it uploads nothing"
FORMER_GUEST_REMEDY = "to send vectors and results, which have no formal privacy guarantee, run `datavector rejoin`"


@dataclass(frozen=True)
class Entry:
    """A line of the ledger. Attribute names are the stored keys, except that `payload` is stored as `said`.

    Attributes:
        time: RFC 3339, UTC.
        state: "sending" before the first byte, "sent" once confirmed, "unconfirmed" if the call failed (some or all
            bytes may have left), "decided" for a local decision that sends nothing. "written" means written to an
            offline bundle; "sent" or "unconfirmed" follows with the aggregator's reply.
        what: an `EntryKind`; a newer DataVector may write other values.
        bytes: in a "sending" entry the size of the content; in the closing entry the bytes actually sent. For a vector
            that is less after a resumed upload, and more if chunks were sent twice.
        sha256: digest of the content.
        to: address and identity of the aggregator.
        base: digest of the base model, if the entry concerns one.
        version: name of the merged model, if the entry concerns one.
        payload: in a "sending" entry the complete protobuf message as JSON, or None for a vector. In a "decided" entry
            the parameters of the decision, if it has any. For a replay, see `Ledger.without_replayed`.
    """

    time: str
    state: EntryState
    what: str
    bytes: int
    sha256: str
    to: str
    base: str = ""
    version: str = ""
    payload: Mapping[str, Any] | None = None

    @property
    def is_guest_report(self) -> bool:
        return self.what in (EntryKind.EVALUATION, EntryKind.RECOVERED_QUERY) and "guest" in (self.payload or ())

    @property
    def withdrawal_name(self) -> str:
        return str((self.payload or {}).get("name", EARLIER))

    @property
    def is_recovered_withdrawal(self) -> bool:
        """Whether this is a withdrawal that only the aggregator remembered."""
        return self.what == EntryKind.WITHDRAWAL and "recovered" in (self.payload or ())

    def to_json(self) -> str:
        """Serialise the entry as it is stored."""
        stored = asdict(self)
        stored[_PAYLOAD_KEY] = stored.pop("payload")
        return json.dumps(stored)

    @classmethod
    def from_json(cls, line: builtins.bytes) -> Entry | None:
        """Parse a line that any version has stored; None if it is damaged.

        Lines are never rewritten, so this is the ledger's only adapter. Absent keys get their defaults, and unknown
        keys are ignored.
        """
        try:
            stored = json.loads(line)
            values = {name: value for name, value in stored.items() if name in _PLAIN_KEYS}
            return cls(**values, payload=stored.get(_PAYLOAD_KEY))
        except ValueError, TypeError, AttributeError:
            return None


_PAYLOAD_KEY = "said"
_PLAIN_KEYS = frozenset(field.name for field in fields(Entry)) - {"payload"}


class Ledger:
    """A ledger file (mode 0600), to which entries are appended durably."""

    def __init__(self, path: Path) -> None:
        self.path = path
        self._cached_entries: list[Entry] = []
        self._cached_signature: tuple[int, ...] | None = None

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
        payload: Mapping[str, Any] | None = None,
        success_state: EntryState = "sent",
    ) -> Iterator[Disclosure]:
        """Record a disclosure before the block runs, and its outcome afterwards.

        If size and digest are only known later, the block reports them with `Disclosure.update`.

        Args:
            success_state: the state of the closing entry if the block raises nothing.
        Raises:
            AlreadyWithdrawn: the hospital has withdrawn, and this is not a withdrawal.
            DiskFull: the entry cannot be written, so nothing may be sent.
        """
        if what not in WITHDRAWALS:
            self.require_consent(base)
        sending = Disclosure(self, Entry(timestamp(), "sending", what, bytes, sha256, to, base, version, payload))
        self.append(sending.entry)
        try:
            yield sending
        except BaseException:
            self.append(replace(sending.entry, time=timestamp(), state="unconfirmed", payload=None))
            raise
        self.append(replace(sending.entry, time=timestamp(), state=success_state, payload=None))

    def without_replayed(self, message: Mapping[str, Any]) -> dict[str, Any]:
        """Return a replay's payload. Of the items that earlier replays have recorded, it has only the numbers.

        Each replay repeats all past withdrawals, so the ledger would otherwise grow with their square.
        """
        earlier = [entry.payload for entry in self.entries() if entry.what == EntryKind.WITHDRAWAL_REPLAY]
        payload = dict(message)
        for key in sorted(message.keys() & {"sent", "results", "erasures"}):
            items = (item for replay in earlier if replay for item in replay.get(key, ()))
            recorded = {json.dumps(item, sort_keys=True) for item in items}
            payload[key] = [item for item in message[key] if json.dumps(item, sort_keys=True) not in recorded]
            if count := len(message[key]) - len(payload[key]):
                payload.setdefault("alsoAsRecordedEarlier", {})[key] = count
        return payload

    def record_reply(self, sha256: str, *, accepted: bool) -> None:
        """Record the aggregator's reply to a message that was written to an offline bundle."""
        last = next((entry for entry in reversed(self.entries()) if entry.sha256 == sha256), None)
        if last and last.state == "written":
            self.append(replace(last, time=timestamp(), state="sent" if accepted else "unconfirmed"))

    def may_send(self, sha256: str) -> bool:
        """Whether a queued message may still go into an offline bundle: not if the hospital has withdrawn since."""
        entries = self.entries()
        position = max((index for index, entry in enumerate(entries) if entry.sha256 == sha256), default=None)
        if position is None or entries[position].what in WITHDRAWALS:
            return True
        if any(entry.what == EntryKind.ERASURE_WITHDRAWAL for entry in entries[position:]):
            return False
        affected_bases = ("", entries[position].base)
        return not any(
            entry.what == EntryKind.WITHDRAWAL and entry.state == "decided" and entry.base in affected_bases
            for entry in entries[position:]
        )

    def require_consent(self, base: str) -> None:
        """Check that the hospital takes part, and so may send data for the base model with the digest `base`.

        Raises:
            AlreadyWithdrawn: the hospital has withdrawn from this base model or from all, or was a guest, and has not
                rejoined since.
        """
        if self.is_former_guest():
            raise AlreadyWithdrawn(FORMER_GUEST, remedy=FORMER_GUEST_REMEDY)
        withdrawal = self.active_withdrawal(base)
        if withdrawal is None:
            return
        event = f"this hospital withdrew on {withdrawal.time}"
        if withdrawal.what == EntryKind.AGGREGATOR_WITHDRAWAL:
            event = f"the aggregator withdrew this hospital's vector on {withdrawal.time}"
        elif withdrawal.is_recovered_withdrawal:
            event = f"the aggregator has this hospital's withdrawal {withdrawal.withdrawal_name}"
        raise AlreadyWithdrawn(
            f"{event}, so nothing leaves any more",
            remedy="to take part again run `datavector rejoin`, then train with another seed or other images",
        )

    def is_former_guest(self) -> bool:
        """Whether the hospital was a guest, and has neither rejoined for all base models nor sent a vector since."""
        for entry in reversed(self.entries()):
            has_rejoined = entry.what == EntryKind.REJOIN and not entry.base
            if has_rejoined or (entry.what, entry.state) == (EntryKind.VECTOR, "sending"):
                return False
            if entry.what == EntryKind.GUARANTEE or entry.is_guest_report:
                return True
        return False

    def active_withdrawal(self, base: str) -> Entry | None:
        """Return the withdrawal in force for a base model, if any. Cheap while the file is unchanged.

        The aggregator's team may also withdraw a vector. That blocks sending only while the hospital has no other
        active vector for the base model, and an erasure that takes those others does not make it block.
        """
        in_force = None
        for entry in self.entries():
            if entry.what == EntryKind.ERASURE_WITHDRAWAL and entry.payload and in_force:
                has_other_vector = any(vector_base == base for vector_base, _ in entry.payload["vectors"])
                if has_other_vector and in_force.what == EntryKind.AGGREGATOR_WITHDRAWAL:
                    in_force = None
            elif entry.what in DECISIONS and entry.base in ("", base):
                if entry.what == EntryKind.REJOIN:
                    in_force = None
                elif in_force is None or in_force.what != entry.what:  # a repeated withdrawal keeps its first date
                    in_force = entry
        if in_force and in_force.what == EntryKind.AGGREGATOR_WITHDRAWAL:
            bases_with_vectors = {vector_base for vector_base, _ in self.active_vectors()}
            if in_force.base in bases_with_vectors:
                return None
        return in_force

    def withdrawal_records(self) -> WithdrawalRecords:
        """Return the hospital's withdrawals and rejoins. A rejoin names the withdrawals before it that still stood."""
        withdrawals: set[Decision] = set()
        rejoins: set[Decision] = set()
        for entry in self.entries():
            if entry.what == EntryKind.REJOIN:
                lifted = {rejoin.name for rejoin in rejoins if rejoin.covers(entry.base)}
                names = {decision.name for decision in withdrawals if decision.overlaps(entry.base)}
                rejoins |= {Decision(name, entry.base) for name in names - lifted}
            elif (entry.what, entry.state) == (EntryKind.WITHDRAWAL, "decided"):
                if entry.payload is None:  # these share one name, so each replaces what was rejoined before it
                    stale = {rejoin for rejoin in rejoins if rejoin.name == EARLIER and rejoin.overlaps(entry.base)}
                    if Decision(EARLIER, "") in stale:
                        withdrawals = {decision for decision in withdrawals if decision.name != EARLIER}
                    rejoins -= stale
                withdrawals.add(Decision(entry.withdrawal_name, entry.base))
        return WithdrawalRecords(frozenset(withdrawals), frozenset(rejoins))

    def recover_withdrawals(self, account: Account, bases: Set[str]) -> bool:
        """Record the aggregator's withdrawals that stand for these base models and are lacking here. Say if any was.

        Its rejoins are never recorded: only a person at the hospital can allow the agent to send again.
        The withdrawn vectors and results are, so that the agent can repeat them after a rejoin.
        """
        remote = WithdrawalRecords.from_message(account)
        withdrawn = [(vector.base_digest, vector.sha256) for vector in account.withdrawn]
        vectors = [vector for vector in withdrawn if vector[0] in bases]
        results = [sent.version for sent in account.withdrawn_results if sent.base_digest in bases]
        is_recovered = False
        for base in sorted(bases):
            local = self.withdrawal_records()
            known = {decision.name for decision in local.standing(base)}
            for name, scope in sorted((local | remote).standing(base)):
                if name not in known:
                    is_partly_lifted = any(rejoin.name == name for rejoin in remote.rejoins)
                    payload = {"name": name, "recovered": True, "vectors": vectors, "results": results}
                    self.decide(EntryKind.WITHDRAWAL, base if is_partly_lifted else scope, payload)
                    is_recovered = True
        return is_recovered

    def active_vectors(self) -> set[tuple[str, str]]:
        """Return base digest and SHA-256 of each of the `vectors` that is not withdrawn."""
        return set(self.vectors()) - set(self.vectors(withdrawn=True))

    def vectors(self, *, withdrawn: bool = False) -> list[tuple[str, str]]:
        """Return base digest and SHA-256 of every vector that may have reached the aggregator.

        Uploads count too, since the payload of their announcement may be missing. So do a guest's reports, which are
        withdrawn in the same way.

        Args:
            withdrawn: return only those that were withdrawn since.
        """
        # Dictionaries serve as ordered sets.
        sent: dict[tuple[str, str], None] = {}
        withdrawn_since: dict[tuple[str, str], None] = {}
        for entry in self.entries():
            if entry.what == EntryKind.ANNOUNCEMENT and entry.payload:
                sent[entry.base, entry.payload["sha256"]] = None
            elif (entry.what == EntryKind.VECTOR and entry.sha256) or entry.is_guest_report:
                sent[entry.base, entry.sha256] = None
            elif entry.what == EntryKind.WITHDRAWAL:
                withdrawn_since |= {vector: None for vector in sent if entry.base in ("", vector[0])}
                withdrawn_since |= dict.fromkeys(map(tuple, (entry.payload or {}).get("vectors", ())))
            elif entry.what == EntryKind.AGGREGATOR_WITHDRAWAL:
                withdrawn_since[entry.base, entry.sha256] = None
            elif entry.what == EntryKind.ERASURE_WITHDRAWAL and entry.payload:
                withdrawn_since |= dict.fromkeys(map(tuple, entry.payload["vectors"]))
        return list(withdrawn_since if withdrawn else sent)

    def withdrawn_results(self) -> list[str]:
        """Return the versions whose evaluation results were withdrawn, and not sent again after a rejoin."""
        bases: dict[str, str] = {}  # by version
        withdrawn: set[str] = set()
        for entry in self.entries():
            if entry.what == EntryKind.EVALUATION and "validation" in (entry.payload or ()):
                bases[entry.version] = entry.base
                withdrawn.discard(entry.version)
            elif entry.what == EntryKind.WITHDRAWAL:
                withdrawn.update(version for version, base in bases.items() if entry.base in ("", base))
                withdrawn.update((entry.payload or {}).get("results", ()))
            elif entry.what == EntryKind.ERASURE_WITHDRAWAL and entry.payload:
                withdrawn.update(entry.payload["results"])
        return sorted(withdrawn)

    def active_results(self) -> list[str]:
        """Return the versions whose evaluation results may have reached the aggregator, and are not withdrawn."""
        reports = (entry for entry in self.entries() if entry.what == EntryKind.EVALUATION)
        versions = {entry.version for entry in reports if "validation" in (entry.payload or ())}
        return sorted(versions.difference(self.withdrawn_results()))

    def evaluated_versions(self) -> set[str]:
        """Return the versions on which any report may have reached the aggregator."""
        return {entry.version for entry in self.entries() if entry.what == EntryKind.EVALUATION}

    def announcements(self, base: str) -> list[Mapping[str, Any]]:
        """Return the latest announcement of each active vector of a base model."""
        active = self.active_vectors()
        by_digest: dict[str, Mapping[str, Any]] = {}
        for entry in self.entries():
            if entry.what == EntryKind.ANNOUNCEMENT and entry.payload and (base, entry.payload["sha256"]) in active:
                by_digest[entry.payload["sha256"]] = entry.payload
        return [*by_digest.values()]

    def last_sequence(self, base: str) -> int:
        """Return the highest sequence number among a base model's active vectors; 0 if there are none."""
        return max((int(announcement.get("sequence", 0)) for announcement in self.announcements(base)), default=0)

    def decisions(self) -> list[Entry]:
        """Return the withdrawals and rejoins, oldest first."""
        return [entry for entry in self.entries() if entry.what in DECISIONS]

    def entries(self) -> list[Entry]:
        """Return all entries, oldest first. The file is read again only if it has changed."""
        signature = _stat_signature(self.path)
        if signature != self._cached_signature:
            self._cached_entries = read_ledger(self.path)
            self._cached_signature = signature
        return self._cached_entries

    def recent(self, what: str) -> list[Entry]:
        """Return the entries of one kind from the last 24 hours."""
        entries = (entry for entry in self.entries() if entry.what == what)
        return [entry for entry in entries if is_within_last_day(datetime.fromisoformat(entry.time))]

    def decide(
        self,
        what: EntryKind,
        base: str = "",
        payload: Mapping[str, Any] | None = None,
    ) -> None:
        """Record a decision for one base model, or for all if `base` is empty.

        The decision takes effect immediately, before the aggregator knows of it.
        """
        self.append(Entry(timestamp(), "decided", what, 0, "", "nobody", base, payload=payload))

    def record_aggregator_withdrawals(self, vectors: Iterable[tuple[str, str]]) -> list[str]:
        """Record which of this hospital's vectors the aggregator has withdrawn.

        Args:
            vectors: base digest and SHA-256 of each vector that the aggregator lists as withdrawn.
        Returns:
            The SHA-256 digests of those that were still active in the ledger.
        """
        newly_withdrawn = self.active_vectors().intersection(vectors)
        for base, sha256 in sorted(newly_withdrawn):
            self.append(Entry(timestamp(), "decided", EntryKind.AGGREGATOR_WITHDRAWAL, 0, sha256, "nobody", base))
        return sorted(sha256 for _, sha256 in newly_withdrawn)

    def append(self, entry: Entry) -> None:
        """Append an entry and fsync it. On a full disk, withdrawals and decisions use the reserved space."""
        if entry.state == "decided" or entry.what in WITHDRAWALS:
            with_reserve(self.path.parent, lambda: self._write(entry))
        else:
            self._write(entry)

    def _write(self, entry: Entry) -> None:
        is_new_file = not exists(self.path)
        self.path.parent.mkdir(mode=0o700, parents=True, exist_ok=True)
        with translate_disk_full(self.path):
            descriptor = os.open(self.path, os.O_RDWR | os.O_APPEND | os.O_CREAT, 0o600)
            try:
                fcntl.flock(descriptor, fcntl.LOCK_EX)
                line = entry.to_json().encode() + b"\n"
                _write_all(descriptor, line if _ends_with_newline(descriptor) else b"\n" + line)
                os.fsync(descriptor)
            finally:
                os.close(descriptor)
        if is_new_file:
            fsync(self.path.parent)


class Disclosure:
    """A message or vector that is being sent."""

    def __init__(self, ledger: Ledger, entry: Entry) -> None:
        self.entry = entry
        self._ledger = ledger

    @property
    def has_consent(self) -> bool:
        """Whether sending may continue. A withdrawal stops it at any point."""
        return self._ledger.active_withdrawal(self.entry.base) is None

    def require_consent(self) -> None:
        """Check that sending may continue.

        Raises:
            AlreadyWithdrawn: the hospital has withdrawn since the sending began.
        """
        self._ledger.require_consent(self.entry.base)

    def update(self, *, bytes: int, sha256: str) -> None:
        """Set the size and digest that the closing entry will record."""
        self.entry = replace(self.entry, bytes=bytes, sha256=sha256)


def read_ledger(path: Path) -> list[Entry]:
    """Read a ledger, oldest entry first, skipping lines torn by a crash. A missing file is an empty ledger.

    Raises:
        UnreadableData: the file exists but has no readable entry, so a withdrawal may have been lost.
    """
    try:
        lines = path.read_bytes().split(b"\n")
    except FileNotFoundError:
        return []
    except OSError as error:
        raise UnreadableData(f"{path} cannot be read ({error.strerror})", remedy="check its permissions") from error
    entries = [entry for entry in map(Entry.from_json, lines) if entry is not None]
    if not entries:
        raise UnreadableData(
            f"{path} is empty or damaged, so nobody knows whether this hospital has withdrawn",
            remedy="restore the file from a backup; without one decide anew: run `datavector rejoin` to take part, or "
            "`datavector withdraw`",
        )
    return entries


def _stat_signature(path: Path) -> tuple[int, ...]:
    """Return a value that changes whenever a line is appended to the file."""
    try:
        stat = path.stat()
    except FileNotFoundError:
        return ()
    return stat.st_dev, stat.st_ino, stat.st_size, stat.st_mtime_ns


def _ends_with_newline(descriptor: int) -> bool:
    size = os.fstat(descriptor).st_size
    return size == 0 or os.pread(descriptor, 1, size - 1) == b"\n"


def _write_all(descriptor: int, data: bytes) -> None:
    while data:
        data = data[os.write(descriptor, data) :]


def timestamp(time: datetime | None = None) -> str:
    """Return a time, by default the present, as `Entry.time` has it."""
    return (time or utc_now()).isoformat(timespec="milliseconds").replace("+00:00", "Z")
