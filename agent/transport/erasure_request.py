"""A request to erase patients, as the ledger has it. `agent.patient.erase` records it, and `agent.erasures` acts on it.

    ERASURE  -->  ERASURE_WITHDRAWAL  -->  ERASURE_CONFIRMATION
     (open)       (its uploads count as withdrawn, and are in each replay of withdrawals)

Older agents ignore these entries, and so would forget the deadline.
"""

from __future__ import annotations

import math
from collections.abc import Sequence
from contextlib import suppress
from datetime import datetime

from pydantic import BaseModel, Field

from agent.transport.disclosure_ledger import EntryKind, Ledger
from datavector.errors import UnreadableData


class ErasureRequest(BaseModel):
    """The payload of an ERASURE entry, with what later entries add. A repeated entry can only shorten the deadline.

    Attributes:
        patients: the IDs' keyed digests, as in `PatientRecord`.
        vectors: the listed vectors and DP reports, each as its base model's digest and its SHA-256.
        results: the versions whose evaluation results are listed.
        sequences: by base model, the highest sequence number of a listed vector.
        options: those that have overridden a check.
        requested, withdrawn, confirmed: the times of the three entries, or "".
        revoked: the versions that the aggregator has named in its confirmation.
    """

    name: str
    deadline: datetime
    patients: list[str]
    vectors: list[tuple[str, str]] = []
    results: list[str] = []
    sequences: dict[str, int] = {}
    options: list[str] = []
    requested: str = Field("", exclude=True)
    withdrawn: str = Field("", exclude=True)
    confirmed: str = Field("", exclude=True)
    revoked: list[str] = Field([], exclude=True)

    def __str__(self) -> str:
        return f"erasure {self.name}"

    def record(self, ledger: Ledger) -> None:
        ledger.decide(EntryKind.ERASURE, payload=self.model_dump(mode="json"))

    def record_withdrawal(self, ledger: Ledger) -> None:
        payload = self.model_dump(mode="json", include={"name", "vectors", "results"})
        ledger.decide(EntryKind.ERASURE_WITHDRAWAL, payload=payload)

    def record_confirmation(self, ledger: Ledger, revoked: Sequence[str]) -> None:
        ledger.decide(EntryKind.ERASURE_CONFIRMATION, payload={"name": self.name, "revoked": [*revoked]})


def read_erasures(ledger: Ledger) -> list[ErasureRequest]:
    """Return all requests, oldest first."""
    requests = dict[str, ErasureRequest]()
    for entry in ledger.entries():
        payload = entry.payload or {}
        if entry.what == EntryKind.ERASURE:
            recorded = ErasureRequest(**payload, requested=entry.time)
            request = requests.setdefault(recorded.name, recorded)
            request.deadline = min(request.deadline, recorded.deadline)
            request.options = sorted({*request.options, *recorded.options})
        elif entry.what == EntryKind.ERASURE_WITHDRAWAL and (known := requests.get(payload["name"])):
            known.withdrawn = known.withdrawn or entry.time
        elif entry.what == EntryKind.ERASURE_CONFIRMATION and (known := requests.get(payload["name"])):
            known.confirmed = known.confirmed or entry.time
            known.revoked = payload["revoked"]
        elif (entry.what, entry.state, entry.base) == (EntryKind.WITHDRAWAL, "sent", ""):  # `withdraw` covers them all
            for request in requests.values():
                request.withdrawn = request.withdrawn or entry.time
                request.confirmed = request.confirmed or entry.time
    return [*requests.values()]


def open_erasures(ledger: Ledger) -> list[ErasureRequest]:
    """Return the requests whose uploads are not withdrawn yet."""
    return [request for request in read_erasures(ledger) if not request.withdrawn]


def is_listed(ledger: Ledger, base: str, sha256: str) -> bool:
    """Whether any request lists a vector, which the agent must then replace."""
    return any((base, sha256) in request.vectors for request in read_erasures(ledger))


def erasure_mark(ledger: Ledger, base: str) -> int:
    """Return the last sequence number that is still to be withdrawn for a base model; 0 if there is none."""
    return max((request.sequences.get(base, 0) for request in open_erasures(ledger)), default=0)


def earliest_deadline(ledger: Ledger) -> float:
    """Return the Unix time of the first deadline that is not met for certain; 0 if there is none, NaN if unknown."""
    with suppress(UnreadableData):
        unconfirmed = (request for request in read_erasures(ledger) if not request.confirmed)
        return min((request.deadline.timestamp() for request in unconfirmed), default=0)
    return math.nan
