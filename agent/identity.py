"""The name under which a state folder's vectors were sent, and which of them the aggregator has withdrawn.

The aggregator knows a hospital only by the name in its certificate. Under a second name, the hospital would count
twice, and could not withdraw what it sent under the first.
"""

import logging
import secrets
from collections.abc import Collection
from typing import Literal

from pydantic import BaseModel, ConfigDict, ValidationError

from agent.state_folder import StateFolder
from agent.transport.disclosure_ledger import EntryKind
from datavector.artifacts.vector import vector_name
from datavector.errors import UsageError
from datavector.utils.fs import write_json

logger = logging.getLogger(__name__)

RENAMING_GUIDE = "docs/coordinate-hospitals.md#renaming-a-hospital"

SentVector = tuple[str, str]
"""The digest of the base model, and the SHA-256 of a vector; see `Ledger.vectors`."""


class Identity(BaseModel):
    """The content of `identity.json`.

    Attributes:
        hospital: empty until the agent has taken part.
        withdrawn: what the aggregator has confirmed as withdrawn, under any name.
        former_vectors, former_evaluations: what was sent, and the versions that were evaluated, under earlier names.
        noise_secret: in hexadecimal, the seed of the noise on evaluation scores; empty before the first evaluation.
        vector_secret: the same for the noise on vectors. It is random, whereas the images give `noise_secret`.
    """

    model_config = ConfigDict(frozen=True)

    format: Literal["datavector-identity/1"] = "datavector-identity/1"
    hospital: str = ""
    withdrawn: frozenset[SentVector] = frozenset()
    former_vectors: frozenset[SentVector] = frozenset()
    former_evaluations: frozenset[str] = frozenset()
    noise_secret: str = ""
    vector_secret: str = ""

    @classmethod
    def read(cls, state: StateFolder) -> Identity:
        try:
            return cls.model_validate_json(state.identity.read_bytes())
        except FileNotFoundError:
            return cls()
        except ValidationError:
            logger.warning("%s cannot be read and is recreated", state.identity)
            return cls()

    def write(self, state: StateFolder, **changes: object) -> None:
        write_json(state.identity, self.model_copy(update=changes).model_dump(mode="json"), mode=0o600)


def read_vector_secret(state: StateFolder) -> bytes:
    """Return the secret of the noise on this hospital's vectors. The first call draws and stores it."""
    identity = Identity.read(state)
    secret = identity.vector_secret or secrets.token_hex(32)
    if not identity.vector_secret:
        identity.write(state, vector_secret=secret)
    return secret.encode()


def require_same_hospital(state: StateFolder, hospital: str) -> None:
    """Raise UsageError if the folder has vectors that were sent under another name, and are not withdrawn."""
    earlier = Identity.read(state).hospital
    if earlier not in ("", hospital) and _outstanding(state):
        raise UsageError(
            f"the certificate is for {hospital!r}, but {state.root} has contributed as {earlier!r}",
            remedy=f"use a certificate for {earlier!r}; to change the name, first withdraw with it ({RENAMING_GUIDE})",
        )


def record_hospital(state: StateFolder, hospital: str) -> None:
    """Record the name under which the agent takes part."""
    identity = Identity.read(state)
    if not identity.hospital:
        identity.write(state, hospital=hospital)
    elif identity.hospital != hospital:
        evaluated = frozenset(state.ledger.evaluated_versions())
        former_vectors = frozenset(state.ledger.vectors(withdrawn=True))
        identity.write(state, hospital=hospital, former_vectors=former_vectors, former_evaluations=evaluated)


def find_unlisted(state: StateFolder, hospital: str, names: Collection[str], base_digest: str = "") -> set[SentVector]:
    """Return what was sent for a base model, or all, and is neither withdrawn nor among the aggregator's `names`."""
    sent = {vector for vector in _outstanding(state) if base_digest in ("", vector[0])}
    return {vector for vector in sent if vector_name(hospital, *vector) not in names}


def has_other_name(state: StateFolder, hospital: str, results: Collection[str]) -> bool:
    """Whether a vector in force, or the results on one of these versions, were sent under another name."""
    identity = Identity.read(state)
    is_renamed = identity.hospital not in ("", hospital)
    return (is_renamed and bool(results or _outstanding(state))) or not identity.former_evaluations.isdisjoint(results)


def record_withdrawn(state: StateFolder, hospital: str, names: Collection[str]) -> None:
    """Record the aggregator's confirmation that the vectors with these names are withdrawn."""
    identity = Identity.read(state)
    confirmed = {vector for vector in state.ledger.vectors() if vector_name(hospital, *vector) in names}
    identity.write(state, withdrawn=identity.withdrawn | confirmed)


def _outstanding(state: StateFolder) -> set[SentVector]:
    """Return what may have reached the aggregator, and is not known to be withdrawn there."""
    decisions = state.ledger.decisions()
    by_aggregator = {(entry.base, entry.sha256) for entry in decisions if entry.what == EntryKind.AGGREGATOR_WITHDRAWAL}
    return set(state.ledger.vectors()) - by_aggregator - Identity.read(state).withdrawn
