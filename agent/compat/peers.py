"""Workarounds for older aggregators, which lack some fields and features, and for the data of older agents."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from contextlib import suppress
from typing import TYPE_CHECKING

from google.protobuf.json_format import MessageToDict

from agent.transport.disclosure_ledger import Ledger
from datavector.artifacts.base_model import BaseModelFolder
from datavector.artifacts.safetensors_io import FloatArray
from datavector.artifacts.vector import vector_sha256
from datavector.errors import NotFound, OtherVersion
from datavector.wire.names import POLL, PollRequest, PollResponse
from datavector.wire.v1.exchange_pb2 import PolicyInfo, VectorInfo

if TYPE_CHECKING:  # not imported at run time, so that `datavector check` and `datavector evaluate` do not load gRPC
    from agent.transport.connection import Connection


def names_last_vector(policy: PolicyInfo) -> bool:
    """Whether `policy.last_vector` can be relied on to say which vector the aggregator has from this hospital.

    If so, an empty field means that the aggregator has none. But older aggregators never set the field, and the agent's
    saved copy of the policy omits it. In both cases `next_update` is missing too, so that field serves as the test.
    """
    return policy.HasField("next_update")


def require_withdraw_flags(connection: Connection) -> None:
    """Raise OtherVersion if the aggregator is too old to know the flags `preview` and `only_sent` of Withdraw.

    To find out, send an empty poll. An aggregator that knows these flags sets `poll_seconds` in its reply. An older one
    does not, or answers NotFound.
    """
    with suppress(NotFound):
        if connection.unary(POLL, PollRequest(), PollResponse).poll_seconds:
            return
    raise OtherVersion(
        "the aggregator runs an older version of DataVector, which can neither preview nor replay a withdrawal",
        remedy="ask the aggregator to upgrade; a withdrawal itself works there, too",
    )


def storable_policy(policy: PolicyInfo) -> dict[str, object]:
    """Convert a policy to the content of `policy.json`, without the keys `nextUpdate` and `lastVector`.

    An older agent could not read a file with those keys after a rollback, and their values would be out of date at the
    next start anyway.
    """
    return {key: value for key, value in MessageToDict(policy).items() if key not in ("nextUpdate", "lastVector")}


def announced_counts(announcement: VectorInfo, base: BaseModelFolder) -> Sequence[int]:
    """Return the number of training images per class, as announced with the vector.

    All counts are 0 if there is no vector, or if it was announced by an older agent, which sent no counts.
    """
    return announcement.class_counts or [0] * len(base.classes)


def was_sent_whole(ledger: Ledger, base: BaseModelFolder, tuned: Mapping[str, FloatArray]) -> bool:
    """Whether an older agent has already sent these weights as a vector, including the local layers.

    The local layers (the head, and DINOv2's last block) now stay at the hospital. But a vector that was sent with them
    must keep them, or its SHA-256 would change. The aggregator would take it for a new vector, and merge it together
    with another hospital's new vector, in order to hide each behind the other. The repeated vector would cancel in the
    difference between two releases, and so reveal the other hospital's vector.
    """
    sent = ledger.vectors()
    return base.has_local_layers and bool(sent) and (base.digest, vector_sha256(base, tuned)) in sent
