"""A request to erase patients, as the ledger has it.

ERASURE  -->  ERASURE_RECEIPT  -->  ERASURE_WITHDRAWAL  -->  ERASURE_CONFIRMATION
(recorded)    (the aggregator       (its uploads count as    (the aggregator has
              has it)               withdrawn here)          withdrawn them)
"""

from collections.abc import Sequence
from contextlib import suppress
from datetime import UTC, datetime
from typing import Any

from pydantic import AwareDatetime, BaseModel, Field, ValidationError

from agent.transport.disclosure_ledger import Entry, EntryKind, Ledger, timestamp
from datavector.wire.poll_reply import vector_keys
from datavector.wire.v1.exchange_pb2 import Erasure, SentVector

OTHER_PERSON = "--another-person"
UNKNOWN_ID = "--accept-unknown-id"


class ErasureRequest(BaseModel):
    """The payload of an ERASURE entry, with what later entries add.

    A repeated entry can only shorten the deadline, and add to the sets. The uploads in them are *listed*.

    Attributes:
        patients: the IDs' keyed digests, as in `PatientRecord`.
        bases: the base models that this agent answers for.
        vectors: each as its base model's digest and its SHA-256.
        results: the versions whose evaluation results are listed.
        models: the personalised models that may hold the patients.
        options: those that have overridden a check.
        requested, received, withdrawn, confirmed: the times of the four steps, or "".
        replaced: when a first vector was announced after the request, if that lists any.
        revoked: the versions that the aggregator has named in its confirmation.
    """

    name: str
    deadline: AwareDatetime
    patients: set[str] = set()
    bases: set[str] = set()
    vectors: set[tuple[str, str]] = set()
    results: set[str] = set()
    models: set[str] = set()
    options: set[str] = set()
    requested: str = ""
    received: str = Field(default="", exclude=True)
    withdrawn: str = Field(default="", exclude=True)
    confirmed: str = Field(default="", exclude=True)
    replaced: str = Field(default="", exclude=True)
    revoked: list[str] = Field(default=[], exclude=True)

    def __str__(self) -> str:
        return f"erasure {self.name}"

    @property
    def has_uploads(self) -> bool:
        return bool(self.vectors or self.results)

    @property
    def awaits_aggregator(self) -> bool:
        """Whether the aggregator has yet to confirm the request, or its withdrawal at the deadline."""
        return not self.confirmed and bool(self.withdrawn or not self.received)

    # --- On the wire

    @classmethod
    def from_message(cls, message: Erasure) -> ErasureRequest:
        return cls(
            name=message.name,
            deadline=datetime.fromtimestamp(message.deadline, UTC),
            bases={*message.base_digests},
            vectors={*vector_keys(message.vectors)},
            results={*message.results},
            requested=_format_time(message.requested),
            withdrawn=_format_time(message.withdrawn) if message.withdrawn else "",
            revoked=[*message.revoked_versions],
        )

    def to_message(self) -> Erasure:
        return Erasure(
            name=self.name,
            requested=_unix_time(self.requested),
            deadline=int(self.deadline.timestamp()),
            base_digests=sorted(self.bases.union(base for base, _ in self.vectors)),
            vectors=[SentVector(base_digest=base, sha256=sha256) for base, sha256 in sorted(self.vectors)],
            results=sorted(self.results),
            withdrawn=_unix_time(self.withdrawn) if self.withdrawn else 0,
        )

    def covers(self, other: ErasureRequest) -> bool:
        """Whether this asks for all that `other` does."""
        has_uploads = self.vectors >= other.vectors and self.results >= other.results
        return has_uploads and self.bases >= other.bases and self.deadline <= other.deadline

    # --- In the ledger

    def record(self, ledger: Ledger) -> None:
        """Write the entry twice: the ledger skips a damaged line, and the aggregator may not have the request yet."""
        for _ in range(2):
            ledger.decide(EntryKind.ERASURE, payload=self.model_dump(mode="json"))

    def extend(self, ledger: Ledger, **sets: set[Any]) -> None:
        """Add to the sets of these names, and record that if anything is new."""
        addition = self.model_copy(update=sets)
        if not self.covers(addition):
            self._add(addition)
            self.record(ledger)

    def record_receipt(self, ledger: Ledger) -> None:
        ledger.decide(EntryKind.ERASURE_RECEIPT, payload={"name": self.name, "deadline": self.deadline.isoformat()})

    def record_withdrawal(self, ledger: Ledger) -> None:
        """Name only the vectors that this withdraws: it must not lift an earlier withdrawal by the aggregator."""
        vectors = sorted(ledger.active_vectors() & self.vectors)
        payload = {"name": self.name, "vectors": vectors, "results": sorted(self.results)}
        ledger.decide(EntryKind.ERASURE_WITHDRAWAL, payload=payload)

    def record_confirmation(self, ledger: Ledger, withdrawn: str, revoked: Sequence[str]) -> None:
        payload = {"name": self.name, "withdrawn": withdrawn, "revoked": [*revoked]}
        ledger.decide(EntryKind.ERASURE_CONFIRMATION, payload=payload)

    def _add(self, repeated: ErasureRequest) -> None:
        if not self.covers(repeated):
            self.received = ""
        self.deadline = min(self.deadline, repeated.deadline)
        for field, value in repeated:
            if isinstance(value, set):
                getattr(self, field).update(value)

    def _follow(self, entry: Entry) -> None:
        payload = entry.payload or {}
        if entry.what == EntryKind.ANNOUNCEMENT:
            is_first_vector = payload and not (entry.version or "topUpOf" in payload)
            if is_first_vector and self.vectors and (entry.base, payload["sha256"]) not in self.vectors:
                self.replaced = self.replaced or entry.time
        elif payload.get("name") != self.name:
            return
        elif entry.what == EntryKind.ERASURE_RECEIPT and payload.get("deadline") == self.deadline.isoformat():
            self.received = self.received or entry.time
        elif entry.what == EntryKind.ERASURE_WITHDRAWAL:
            self.withdrawn = self.withdrawn or entry.time
        elif entry.what == EntryKind.ERASURE_CONFIRMATION and not self.confirmed:
            self.confirmed = entry.time
            self.withdrawn = payload.get("withdrawn", self.withdrawn)
            self.revoked = payload.get("revoked", [])


def read_erasures(ledger: Ledger) -> list[ErasureRequest]:
    """Return all requests, oldest first."""
    requests = dict[str, ErasureRequest]()
    for entry in ledger.entries():
        if entry.what == EntryKind.ERASURE:
            with suppress(ValidationError):  # a damaged line
                recorded = ErasureRequest.model_validate(entry.payload)
                if not recorded.requested:  # 0.22 did not send a request without uploads, and so had finished it
                    recorded.requested = entry.time
                    recorded.withdrawn = recorded.confirmed = "" if recorded.has_uploads else entry.time
                requests.setdefault(recorded.name, recorded)._add(recorded)
        elif entry.what == EntryKind.ANNOUNCEMENT or entry.state == "decided":
            for request in requests.values():
                request._follow(entry)
    return [*requests.values()]


def is_listed(ledger: Ledger, base: str, sha256: str) -> bool:
    """Whether any request lists a vector, which the agent must then replace."""
    return any((base, sha256) in request.vectors for request in read_erasures(ledger))


def _format_time(unix_time: int) -> str:
    return timestamp(datetime.fromtimestamp(unix_time, UTC))


def _unix_time(text: str) -> int:
    return int(datetime.fromisoformat(text).timestamp())
