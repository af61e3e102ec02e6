"""A request to erase patients, as the ledger has it.

ERASURE  -->  ERASURE_RECEIPT  -->  ERASURE_WITHDRAWAL  -->  ERASURE_CONFIRMATION
(recorded)    (the aggregator has   (the aggregator has      (the models here
              set a date)           withdrawn the uploads)   have ended)

Only the aggregator's clock withdraws anything, since a hospital's may be wrong. So a new request says how much time
there is, and the aggregator sets the date. The agent then repeats that date, so that a restore extends nothing.

Tests: tests/agent/participant/test_erasure.py.
"""

from collections.abc import Sequence
from contextlib import suppress
from datetime import UTC, datetime, timedelta
from typing import Any

from pydantic import AwareDatetime, BaseModel, Field, ValidationError, model_validator

from agent.transport.disclosure_ledger import Entry, EntryKind, Ledger, timestamp
from datavector.utils.clock import utc_now
from datavector.wire.poll_reply import vector_keys
from datavector.wire.v1.exchange_pb2 import Erasure, SentVector

OTHER_PERSON = "--another-person"
UNKNOWN_ID = "--accept-unknown-id"
NO_DATE = datetime(9999, 1, 1, tzinfo=UTC)


class ErasureRequest(BaseModel):
    """The payload of an ERASURE entry, with what later entries add.

    A repeated entry can only shorten the deadline, and add to the sets. The uploads in them are *listed*.

    Attributes:
        deadline: the date by this hospital's clock, or `agreed` if that is earlier. It ends only the copies here.
        agreed: the date that the aggregator keeps; NO_DATE until it has set one.
        within_seconds: the time that the aggregator has, until it has answered that with a date.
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
    agreed: AwareDatetime = NO_DATE
    within_seconds: int | None = None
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

    @model_validator(mode="before")
    @classmethod
    def _default_to_own_date(cls, fields: Any) -> Any:
        """Up to 0.23.0, the agent set the date."""
        return {"agreed": fields.get("deadline"), **fields} if isinstance(fields, dict) else fields

    def __str__(self) -> str:
        return f"erasure {self.name}"

    @property
    def has_uploads(self) -> bool:
        return bool(self.vectors or self.results)

    @property
    def awaits_aggregator(self) -> bool:
        """Whether the aggregator has yet to confirm the request, or its withdrawal at the deadline."""
        return not self.confirmed and (not self.received or utc_now() >= self.agreed)

    def shorten(self, within: timedelta, aggregator_time: int) -> None:
        """Ask for the withdrawal within this time, unless it comes sooner. `aggregator_time` is 0 if not known."""
        self.deadline = min(self.deadline, (utc_now() + within).replace(microsecond=0))
        seconds = max(int(within.total_seconds()), 0)
        if aggregator_time + seconds < self.agreed.timestamp():
            self.within_seconds = _shortest(self.within_seconds, seconds)

    # --- On the wire

    @classmethod
    def from_message(cls, message: Erasure, aggregator_time: int) -> ErasureRequest:
        return cls(
            name=message.name,
            deadline=datetime.fromtimestamp(message.deadline, UTC),
            within_seconds=max(message.deadline - aggregator_time, 0),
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
            deadline=int(self.agreed.timestamp()),
            within=self.within_seconds,
            base_digests=sorted(self.bases.union(base for base, _ in self.vectors)),
            vectors=[SentVector(base_digest=base, sha256=sha256) for base, sha256 in sorted(self.vectors)],
            results=sorted(self.results),
            withdrawn=_unix_time(self.withdrawn) if self.withdrawn else 0,
            revoked_versions=sorted(self.results.intersection(self.revoked)),
        )

    def covers(self, other: ErasureRequest) -> bool:
        """Whether this asks for all that `other` does."""
        has_uploads = self.vectors >= other.vectors and self.results >= other.results
        has_less_time = _shortest(self.within_seconds, other.within_seconds) == self.within_seconds
        return has_uploads and self.bases >= other.bases and self.agreed <= other.agreed and has_less_time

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

    def record_receipt(self, ledger: Ledger, agreed: datetime) -> None:
        payload = {"name": self.name, "deadline": agreed.isoformat(), "within_seconds": self.within_seconds}
        ledger.decide(EntryKind.ERASURE_RECEIPT, payload=payload)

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
        self.agreed = min(self.agreed, repeated.agreed)
        self.within_seconds = _shortest(self.within_seconds, repeated.within_seconds)
        for field, value in repeated:
            if isinstance(value, set):
                getattr(self, field).update(value)

    def _follow(self, entry: Entry) -> None:
        payload = entry.payload or {}
        if entry.what == EntryKind.ANNOUNCEMENT:
            is_first_vector = payload and not (entry.version or "topUpOf" in payload)
            if is_first_vector and self.vectors and (entry.base, payload["sha256"]) not in self.vectors:
                self.replaced = self.replaced or entry.time
        elif entry.what == EntryKind.ERASURE_RECEIPT:
            with suppress(KeyError, ValueError):  # a damaged line
                agreed = datetime.fromisoformat(payload["deadline"])
                # Otherwise a command has shortened the deadline while the agent was writing this entry.
                if agreed <= self.agreed and payload.get("within_seconds") == self.within_seconds:
                    self.received = self.received or entry.time
                    self.deadline, self.agreed, self.within_seconds = min(self.deadline, agreed), agreed, None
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
        elif entry.what == EntryKind.ANNOUNCEMENT:
            for request in (request for request in requests.values() if not request.replaced):
                request._follow(entry)
        elif entry.state == "decided" and (name := (entry.payload or {}).get("name")) in requests:
            requests[name]._follow(entry)
    return [*requests.values()]


def is_listed(ledger: Ledger, base: str, sha256: str) -> bool:
    """Whether any request lists a vector, which the agent must then replace."""
    return any((base, sha256) in request.vectors for request in read_erasures(ledger))


def overdue_vectors(ledger: Ledger) -> set[tuple[str, str]]:
    """Return the listed vectors whose deadline has come by this hospital's clock."""
    return {vector for request in read_erasures(ledger) if utc_now() >= request.deadline for vector in request.vectors}


def _shortest(*periods: int | None) -> int | None:
    return min((seconds for seconds in periods if seconds is not None), default=None)


def _format_time(unix_time: int) -> str:
    return timestamp(datetime.fromtimestamp(unix_time, UTC))


def _unix_time(text: str) -> int:
    return int(datetime.fromisoformat(text).timestamp())
