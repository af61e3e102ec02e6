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
    """Whether the field `policy.last_vector` is reliable. It names the hospital's last vector at the aggregator.

    An empty `last_vector` does not mean "no vector" if `policy` comes from an older aggregator, or from the agent's
    saved copy: neither ever sets it. Neither sets `next_update` either, which is how this function recognises them.
    """
    return policy.HasField("next_update")


def require_withdraw_flags(connection: Connection) -> None:
    """Raise OtherVersion if the aggregator is so old that it would ignore two flags of a withdrawal request.

    The flags are `preview` (a dry run) and `only_sent` (withdraw only the listed uploads). To test for them, send an
    empty poll: only an aggregator that knows the flags replies with `poll_seconds`.
    """
    with suppress(NotFound):
        if connection.unary(POLL, PollRequest(), PollResponse).poll_seconds:
            return
    raise OtherVersion(
        "the aggregator runs an older version of DataVector, which can neither preview nor replay a withdrawal",
        remedy="ask the aggregator to upgrade; a withdrawal itself works there, too",
    )


def storable_policy(policy: PolicyInfo) -> dict[str, object]:
    """Convert the aggregator's policy to the dict that the agent saves in `policy.json`.

    Leave out `nextUpdate` and `lastVector`. They soon go out of date, and would make the file unreadable to an older
    agent after a rollback.
    """
    return {key: value for key, value in MessageToDict(policy).items() if key not in ("nextUpdate", "lastVector")}


def announced_counts(announcement: VectorInfo, base: BaseModelFolder) -> Sequence[int]:
    """Return the number of training images per class, from the metadata that the hospital sent with its vector.

    All counts are 0 if there is no vector, or if an older agent sent it without counts.
    """
    return announcement.class_counts or [0] * len(base.classes)


def was_sent_whole(ledger: Ledger, base: BaseModelFolder, tuned: Mapping[str, FloatArray]) -> bool:
    """Whether an older agent has already uploaded the weights `tuned`, including layers that now stay at the hospital.

    These "local layers" are the head and DINOv2's last block. If the result is True, the caller must keep them in the
    vector, so that its SHA-256 stays the same. With another SHA-256, the aggregator would count the old vector as new.
    It might then release a model with only one truly new vector, and the change in the model would reveal that vector.
    """
    sent = ledger.vectors()
    return base.has_local_layers and bool(sent) and (base.digest, vector_sha256(base, tuned)) in sent
