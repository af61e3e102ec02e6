"""A request to erase patients, as the ledger has it. `agent.patient.erase` records it, and `agent.erasures` acts on it.

ERASURE  -->  ERASURE_WITHDRAWAL  -->  ERASURE_CONFIRMATION
 (open)       (its uploads count as withdrawn, and are in each replay of withdrawals)
"""

from __future__ import annotations

import math
from collections.abc import Sequence
from contextlib import suppress

from pydantic import AwareDatetime, BaseModel, Field, ValidationError

from agent.transport.disclosure_ledger import Entry, EntryKind, Ledger
from datavector.errors import UnreadableData


class ErasureRequest(BaseModel):
    """The payload of an ERASURE entry, with what later entries add. A repeated entry can only shorten the deadline.

    Attributes:
        patients: the IDs' keyed digests, as in `PatientRecord`.
        vectors: the listed vectors, each as its base model's digest and its SHA-256.
        results: the versions whose evaluation results are listed.
        sequences: by base model, the highest sequence number of a listed vector.
        models: the personalised models that may hold the patients.
        options: those that have overridden a check.
        requested, withdrawn, confirmed: the times of the three entries, or "". Without uploads, all are the first.
        replaced: when a first vector was announced after the request, or else a report if it lists no vector.
        is_answered: whether the aggregator has answered a replay since the withdrawal.
        revoked: the versions that the aggregator has named in its confirmation.
    """

    name: str
    deadline: AwareDatetime
    patients: list[str]
    vectors: list[tuple[str, str]] = []
    results: list[str] = []
    sequences: dict[str, int] = {}
    models: list[str] = []
    options: list[str] = []
    requested: str = Field(default="", exclude=True)
    withdrawn: str = Field(default="", exclude=True)
    confirmed: str = Field(default="", exclude=True)
    replaced: str = Field(default="", exclude=True)
    is_answered: bool = Field(default=False, exclude=True)
    revoked: list[str] = Field(default=[], exclude=True)

    def __str__(self) -> str:
        return f"erasure {self.name}"

    @property
    def has_uploads(self) -> bool:
        return bool(self.vectors or self.results)

    def record(self, ledger: Ledger) -> None:
        """Write the entry twice: the ledger skips a damaged line, and nothing else knows the deadline."""
        for _ in range(2):
            ledger.decide(EntryKind.ERASURE, payload=self.model_dump(mode="json"))

    def record_withdrawal(self, ledger: Ledger) -> None:
        """Name only the vectors that this withdraws: it must not lift an earlier withdrawal by the aggregator."""
        vectors = sorted(ledger.active_vectors().intersection(self.vectors))
        payload = {"name": self.name, "vectors": vectors, "results": self.results}
        ledger.decide(EntryKind.ERASURE_WITHDRAWAL, payload=payload)

    def record_confirmation(self, ledger: Ledger, revoked: Sequence[str]) -> None:
        ledger.decide(EntryKind.ERASURE_CONFIRMATION, payload={"name": self.name, "revoked": [*revoked]})

    def follow(self, entry: Entry) -> None:
        """Take note of a later entry."""
        payload = entry.payload or {}
        if entry.what == EntryKind.ERASURE_WITHDRAWAL and payload.get("name") == self.name:
            self.withdrawn = self.withdrawn or entry.time
        elif entry.what == EntryKind.ERASURE_CONFIRMATION and payload.get("name") == self.name:
            self.confirmed = self.confirmed or entry.time
            self.revoked = self.revoked or payload.get("revoked", [])
        elif (entry.what, entry.state) == (EntryKind.WITHDRAWAL_REPLAY, "sent"):
            self.is_answered = bool(self.withdrawn)
        elif payload and not self.replaced and self._is_replacement(entry):
            self.replaced = entry.time

    def _is_replacement(self, entry: Entry) -> bool:
        payload = entry.payload or {}
        if entry.what == EntryKind.EVALUATION:
            return not any(self.sequences.values()) and "refusal" not in payload
        is_first_vector = entry.what == EntryKind.ANNOUNCEMENT and not (entry.version or "topUpOf" in payload)
        return is_first_vector and (entry.base, payload["sha256"]) not in self.vectors


def read_erasures(ledger: Ledger) -> list[ErasureRequest]:
    """Return all requests, oldest first."""
    requests = dict[str, ErasureRequest]()
    for entry in ledger.entries():
        for request in requests.values():
            request.follow(entry)
        if entry.what == EntryKind.ERASURE:
            with suppress(ValidationError):  # a damaged line
                recorded = ErasureRequest.model_validate(entry.payload)
                request = requests.setdefault(recorded.name, recorded)
                request.requested = request.requested or entry.time
                request.deadline = min(request.deadline, recorded.deadline)
                request.options = sorted({*request.options, *recorded.options})
                if not request.has_uploads:
                    request.withdrawn = request.confirmed = request.replaced = request.requested
    return [*requests.values()]


def open_erasures(ledger: Ledger) -> list[ErasureRequest]:
    """Return the requests whose uploads are not withdrawn yet."""
    return [request for request in read_erasures(ledger) if not request.withdrawn]


def unconfirmed_erasures(ledger: Ledger) -> list[ErasureRequest]:
    """Return the requests, open or not, whose uploads the aggregator may still have."""
    return [request for request in read_erasures(ledger) if not (request.withdrawn and request.confirmed)]


def is_listed(ledger: Ledger, base: str, sha256: str) -> bool:
    """Whether any request lists a vector, which the agent must then replace."""
    return any((base, sha256) in request.vectors for request in read_erasures(ledger))


def erasure_mark(ledger: Ledger, base: str) -> int:
    """Return the last sequence number that is still to be withdrawn for a base model; 0 if there is none."""
    return max((request.sequences.get(base, 0) for request in open_erasures(ledger)), default=0)


def earliest_deadline(ledger: Ledger) -> float:
    """Return the Unix time of the first deadline that is not met for certain; 0 if there is none, NaN if unknown."""
    with suppress(UnreadableData):
        return min((request.deadline.timestamp() for request in unconfirmed_erasures(ledger)), default=0)
    return math.nan
