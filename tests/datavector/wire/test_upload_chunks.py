"""The hand-written codec for upload messages agrees with protobuf."""

import pytest
from hypothesis import given
from hypothesis import strategies as st

from datavector.errors import ProtocolError
from datavector.wire.upload_chunks import CHUNK_BYTES, parse_upload_message, serialize_chunk
from datavector.wire.v1.exchange_pb2 import UploadFinal, UploadOpen, UploadRequest, VectorInfo


@given(st.binary(max_size=300) | st.sampled_from([CHUNK_BYTES - 1, CHUNK_BYTES, CHUNK_BYTES + 1]).map(bytes))
def test_serialize_chunk_matches_protobuf_and_round_trips(data):
    message = serialize_chunk(data)
    assert message == UploadRequest(chunk=data).SerializeToString()
    assert parse_upload_message(message) == data


@given(st.integers(0, 2**64 - 1), st.text(max_size=64))
def test_upload_open_and_final_messages_are_parsed(size, sha256):
    for request in (
        UploadRequest(final=UploadFinal(size=size, sha256=sha256)),
        UploadRequest(open=UploadOpen(vector=VectorInfo(size=size), offset=size)),
    ):
        assert parse_upload_message(request.SerializeToString()) == request


@given(st.binary(max_size=40))
def test_upload_parser_agrees_with_protobuf_on_arbitrary_bytes(message):
    try:
        expected = UploadRequest.FromString(message)
    except Exception:
        with pytest.raises(ProtocolError):
            parse_upload_message(message)
        return
    parsed = parse_upload_message(message)
    if isinstance(parsed, memoryview):
        assert expected.WhichOneof("part") == "chunk"
        assert expected.chunk == parsed
    else:
        assert parsed == expected
