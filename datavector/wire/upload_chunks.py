"""The messages of an upload. Those with a whole chunk are made and read without protobuf's objects.

Protobuf would copy each chunk four times more: an upload would take a tenth more CPU time.
"""

from __future__ import annotations

from google.protobuf.message import DecodeError

from datavector.errors import ProtocolError
from datavector.wire.v1.exchange_pb2 import UploadRequest

CHUNK = 1 << 20
MAX_MESSAGE = CHUNK + (64 << 10)  # a chunk or a hospital's report, with all that belongs to it

# The beginning of a serialised message with a whole chunk, before the chunk's bytes. It is always the same.
_BEGIN = UploadRequest(chunk=bytes(CHUNK)).SerializeToString()[:-CHUNK]


def frame_chunk(data: bytes) -> bytes:
    """The serialised `UploadRequest(chunk=data)`."""
    return _BEGIN + data if len(data) == CHUNK else UploadRequest(chunk=data).SerializeToString()


def read_request(message: bytes) -> memoryview | UploadRequest:
    """A chunk's bytes, or any other upload message parsed."""
    if len(message) == len(_BEGIN) + CHUNK and message.startswith(_BEGIN):
        return memoryview(message)[len(_BEGIN) :]
    try:
        request = UploadRequest.FromString(message)
    except DecodeError as error:
        raise ProtocolError("the stream holds bytes that are no message", remedy="use a matching version") from error
    return memoryview(request.chunk) if request.WhichOneof("part") == "chunk" else request
