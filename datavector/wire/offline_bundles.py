"""Conventions for offline bundles: how replies are matched to requests, and which files are attached.

The agent and the aggregator both use this module.
"""

import hashlib
from collections.abc import Iterator

from google.protobuf.message import Message

from datavector.wire.names import PollResponse
from datavector.wire.v1.exchange_pb2 import Account, DescribeReleaseReply, DescribeReply, FetchRequest, FileInfo

# Request fields that may change between bundles without making it a different request:
#   held        the releases (merged models) that the hospital has already downloaded
#   only_looks  whether the hospital only evaluates releases, and never retrains
#   reason      the free text that explains a withdrawal of the hospital's data
#   withdrawals the command `withdraw` adds one each time, also when it is run again to read the reply
VOLATILE_FIELDS = (
    "held", "only_looks", "limits", "reason", "corrected", "results", "base_digests", "sent_before", "withdrawals",
)  # fmt: skip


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
        case DescribeReply():  # the aggregator's merge policies, each with the files of its base model
            for policy in reply.policies:
                for file in policy.base_files:
                    yield FetchRequest(base_digest=policy.base_digest, file=file.name), file
                yield from _account_files(policy.account)
        case PollResponse():
            yield from _account_files(reply.account)
            # Up to two merged models: the one to evaluate, and the one to retrain from (`network`). A `version` is a
            # model's name, and `FetchRequest.visit` requests that model's weights.
            for version, weights in ((reply.version, reply.weights), (reply.network.version, reply.network.weights)):
                if version:
                    yield FetchRequest(visit=version, file=weights.name), weights
            if reply.version and reply.HasField("detector"):
                yield FetchRequest(visit=reply.version, file=reply.detector.file.name), reply.detector.file
        case DescribeReleaseReply():  # the files of a release folder: ONNX model, reports and signature
            for file in reply.files:
                yield FetchRequest(release=reply.version, file=file.name, sha256=file.sha256), file


def _account_files(account: Account) -> Iterator[tuple[FetchRequest, FileInfo]]:
    if account.HasField("earlier_erasures"):
        yield FetchRequest(file=account.earlier_erasures.name), account.earlier_erasures
