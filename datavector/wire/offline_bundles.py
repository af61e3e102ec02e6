"""Conventions that both ends of an offline bundle share: matching replies to requests, and which files to attach."""

from __future__ import annotations

import hashlib
from collections.abc import Iterator

from google.protobuf.message import Message

from datavector.wire.v1.exchange_pb2 import (
    BeginVisitReply,
    DescribeReleaseReply,
    DescribeReply,
    FetchRequest,
    FileInfo,
)

# Request fields that may change between bundles without making it a different request.
VOLATILE_FIELDS = ("held", "only_looks", "reason")


def request_digest(request: Message) -> str:
    """Return the digest that identifies a request, by which its reply is looked up later."""
    normalized = type(request)()
    normalized.CopyFrom(request)
    for name in VOLATILE_FIELDS:
        if name in request.DESCRIPTOR.fields_by_name:
            normalized.ClearField(name)
    return hashlib.sha256(normalized.SerializeToString(deterministic=True)).hexdigest()


def referenced_files(reply: Message) -> Iterator[tuple[FetchRequest, FileInfo]]:
    """Yield each file that a reply refers to, with the request that fetches it."""
    match reply:
        case DescribeReply():
            for policy in reply.policies:
                for file in policy.base_files:
                    yield FetchRequest(base_digest=policy.base_digest, file=file.name), file
        case BeginVisitReply():
            for version, weights in ((reply.version, reply.weights), (reply.network.version, reply.network.weights)):
                if version:
                    yield FetchRequest(visit=version, file=weights.name), weights
        case DescribeReleaseReply():
            for file in reply.files:
                yield FetchRequest(release=reply.version, file=file.name), file
