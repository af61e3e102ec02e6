"""What both sides of a letter must see alike: which answer is to which question, and the files that come with it."""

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

DETAILS = ("held", "only_looks", "reason")  # of requests, which do not change what they are about


def subject_of(request: Message) -> str:
    """What a request is about, as a digest by which its answer is found again."""
    about = type(request)()
    about.CopyFrom(request)
    for name in DETAILS:
        if name in request.DESCRIPTOR.fields_by_name:
            about.ClearField(name)
    return hashlib.sha256(about.SerializeToString(deterministic=True)).hexdigest()


def files_named(reply: Message) -> Iterator[tuple[FetchRequest, FileInfo]]:
    """The files that a reply names, each with the request that fetches it."""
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
