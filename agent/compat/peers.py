"""What older aggregators do not say or cannot do, and what older agents have sent or cannot read."""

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

if TYPE_CHECKING:  # `check` and `evaluate` need no gRPC
    from agent.transport.connection import Connection


def names_last_vector(policy: PolicyInfo) -> bool:
    """Whether `policy.last_vector` can be relied on. Older aggregators, and the policy of the last start, omit it."""
    return policy.HasField("next_update")


def require_withdraw_flags(connection: Connection) -> None:
    """Raise OtherVersion unless the aggregator honours `preview` and `only_sent` in Withdraw.

    An aggregator that does so sets `poll_seconds` in its reply to a poll. In older ones, a poll looks up
    a task, and finds none for an empty request.
    """
    with suppress(NotFound):
        if connection.unary(POLL, PollRequest(), PollResponse).poll_seconds:
            return
    raise OtherVersion(
        "the aggregator runs an older version of DataVector, which can neither preview nor replay a withdrawal",
        remedy="ask the aggregator to upgrade; a withdrawal itself works there, too",
    )


def storable_policy(policy: PolicyInfo) -> dict[str, object]:
    """Return the content of `policy.json`. Older agents reject two keys, which the next start would find outdated."""
    return {key: value for key, value in MessageToDict(policy).items() if key not in ("nextUpdate", "lastVector")}


def announced_counts(announcement: VectorInfo, base: BaseModelFolder) -> Sequence[int]:
    """Return the image count of each class. All are 0 without a vector, and for older agents, which sent none."""
    return announcement.class_counts or [0] * len(base.classes)


def was_sent_whole(ledger: Ledger, base: BaseModelFolder, tuned: Mapping[str, FloatArray]) -> bool:
    """Whether an older agent has sent the vector of these weights with its local layers. It must then stay whole.

    Without them it would count as a new vector, and complete a cohort although it adds nothing. The difference of two
    releases would then be the other hospital's vector.
    """
    sent = ledger.vectors()
    return base.has_local_layers and bool(sent) and (base.digest, vector_sha256(base, tuned)) in sent
