"""Serialisation of upload messages, with a fast path that bypasses protobuf objects for full-size chunks.

Protobuf would copy each chunk four more times, which adds about 10% to an upload's CPU time.

An upload streams a vector as `UploadRequest` messages: one `open`, the chunks, and one `final`.
"""

from google.protobuf.message import DecodeError, Message

from datavector.errors import MessageTooLarge, ProtocolError
from datavector.wire.v1.exchange_pb2 import UploadRequest

CHUNK_BYTES = 1 << 20
MAX_MESSAGE_BYTES = 4 << 20  # gRPC's default; the largest messages are evaluation reports and withdrawals

# The field tag and length that precede the payload of every full-size chunk.
_CHUNK_PREFIX = UploadRequest(chunk=bytes(CHUNK_BYTES)).SerializeToString()[:-CHUNK_BYTES]


def require_fits(message: Message, what: str) -> None:
    """Raise MessageTooLarge if neither a call nor an offline bundle can carry a message."""
    if (size := message.ByteSize()) > MAX_MESSAGE_BYTES:
        raise MessageTooLarge(
            f"{what} has {size:,} bytes, and a message may have {MAX_MESSAGE_BYTES:,}",
            remedy="tell the aggregator's team; another attempt will not help",
        )


def serialize_chunk(data: bytes) -> bytes:
    """Return the serialised form of `UploadRequest(chunk=data)`."""
    return _CHUNK_PREFIX + data if len(data) == CHUNK_BYTES else UploadRequest(chunk=data).SerializeToString()


def parse_upload_message(message: bytes) -> memoryview | UploadRequest:
    """Parse an upload message: the payload for a chunk, otherwise the `UploadRequest`."""
    if len(message) == len(_CHUNK_PREFIX) + CHUNK_BYTES and message.startswith(_CHUNK_PREFIX):
        return memoryview(message)[len(_CHUNK_PREFIX) :]
    try:
        request = UploadRequest.FromString(message)
    except DecodeError as error:
        raise ProtocolError(
            "the upload stream contains a malformed message", remedy="use a matching version"
        ) from error
    return memoryview(request.chunk) if request.WhichOneof("part") == "chunk" else request
