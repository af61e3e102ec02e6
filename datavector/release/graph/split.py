"""Splits a release's graph at its tensor `pixels`, into the resizing and the network.

Predictions on files skip the resizing, since `datavector.data.preprocess` computes their pixels. The split works on
protobuf's wire format (protobuf.dev/programming-guides/encoding), and treats the weights as opaque bytes. The package
onnx would copy them twice more, and its import alone would make `datavector predict` a tenth slower.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence, Set
from typing import NamedTuple, Protocol, TypeVar

from datavector.release import IMAGES, PIXELS

# Field numbers in onnx.proto
MODEL_GRAPH = 7
GRAPH_NODE, GRAPH_INITIALIZER, GRAPH_INPUT, GRAPH_OUTPUT = 1, 5, 11, 12
NODE_INPUT, NODE_OUTPUT = 1, 2
TENSOR_NAME = 8
PIXELS_DECLARATION = b"\n\x06pixels\x12\x04\n\x02\x08\x01"  # a serialised ValueInfoProto: float32, of any shape

Bytes = bytes | memoryview


class Field(NamedTuple):
    """A field of a protobuf message: its content if it is a string or a message, and all of its serialised bytes."""

    number: int
    content: memoryview
    serialised: memoryview


class Node(NamedTuple):
    input: Sequence[str]
    output: Sequence[str]
    field: Field


class AnyNode(Protocol):
    """A `Node`, or one of the package onnx."""

    @property
    def input(self) -> Sequence[str]: ...
    @property
    def output(self) -> Sequence[str]: ...


NodeType = TypeVar("NodeType", bound=AnyNode)


def needed_nodes(nodes: Sequence[NodeType], wanted: Set[str], given: Set[str] = frozenset()) -> list[NodeType]:
    """Return the nodes that compute the `wanted` tensors when the `given` tensors are supplied."""
    needed = set(wanted)
    kept = []
    for node in reversed(nodes):  # nodes are in topological order
        if needed.intersection(node.output) - given:
            needed.update(node.input)
            kept.append(node)
    return kept[::-1]


def split_at_pixels(model: bytes) -> tuple[bytes | None, bytes]:
    """Return two ONNX models: one from `images` to `pixels`, and one from `pixels` to the model's outputs.

    The graphs of datavector-release/2 have no such tensor. For those, and for a damaged file, which ONNX Runtime then
    reports, the result is None and the whole model.
    """
    try:
        fields = [*_read_fields(model)]
        graph = [part for field in fields if field.number == MODEL_GRAPH for part in _read_fields(field.content)]
        nodes = [
            Node(_read_names(field, NODE_INPUT), _read_names(field, NODE_OUTPUT), field)
            for field in graph
            if field.number == GRAPH_NODE
        ]
        constants = {
            name: field
            for field in graph
            if field.number == GRAPH_INITIALIZER
            for name in _read_names(field, TENSOR_NAME)
        }
    except (ValueError, IndexError):
        return None, model
    resizing = needed_nodes(nodes, {PIXELS})
    if not resizing:
        return None, model
    resizing_outputs = {name for node in resizing for name in node.output}
    network = needed_nodes(nodes, {name for node in nodes for name in node.output} - resizing_outputs, {PIXELS})

    def join(half: Sequence[Node], replaced: int, input_name: str) -> bytes:
        """Serialise the model with only these nodes, and with `pixels` in place of its inputs or its outputs."""
        used = {name for node in half for name in node.input}
        parts: list[Bytes] = [
            # The network reads the batch size from `images`. `pixels` has as many rows, and a name of equal length.
            *(bytes(node.field.serialised).replace(_as_input(IMAGES), _as_input(input_name)) for node in half),
            *(field.serialised for name, field in constants.items() if name in used),
            *(field.serialised for field in graph if field.number not in (GRAPH_NODE, GRAPH_INITIALIZER, replaced)),
            *_write_field(replaced, [PIXELS_DECLARATION]),
        ]
        others = [field.serialised for field in fields if field.number != MODEL_GRAPH]
        return b"".join([*others, *_write_field(MODEL_GRAPH, parts)])

    return join(resizing, GRAPH_OUTPUT, IMAGES), join(network, GRAPH_INPUT, PIXELS)


def _as_input(name: str) -> bytes:
    return b"".join(_write_field(NODE_INPUT, [name.encode()]))


def _read_names(message: Field, number: int) -> list[str]:
    return [str(field.content, "utf-8") for field in _read_fields(message.content) if field.number == number]


def _read_fields(message: Bytes) -> Iterator[Field]:
    """Yield a message's fields without copying them. Raise ValueError or IndexError if it is damaged."""
    view = memoryview(message)
    end = 0
    while (start := end) < len(view):
        key, position = _read_varint(view, start)
        value, position = _read_varint(view, position)
        has_length = key % 8 == 2  # otherwise the value is an integer; the messages that are read have no other kinds
        end = position + value if has_length else position
        if key < 8 or key % 8 not in (0, 2) or end > len(view):
            raise ValueError("this is no ONNX model")
        yield Field(key // 8, view[position:end], view[start:end])


def _read_varint(view: memoryview, start: int) -> tuple[int, int]:
    """Return an integer, which is stored in up to ten groups of 7 bits, and the position behind it."""
    value = 0
    for index in range(10):
        value |= (view[start + index] & 127) << (7 * index)
        if view[start + index] < 128:
            return value, start + index + 1
    raise ValueError("this is no integer")


def _write_field(number: int, parts: Sequence[Bytes]) -> Iterable[Bytes]:
    """Return the pieces of a field whose content is these parts: its key, its length in groups of 7 bits, the parts."""
    header = [8 * number + 2]
    length = sum(map(len, parts))
    while length > 127:
        header.append(length & 127 | 128)
        length >>= 7
    return [bytes([*header, length]), *parts]
