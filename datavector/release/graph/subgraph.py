"""Cuts ONNX graphs at named tensors.

A release is split at `pixels`, into the resizing and the network. Predictions on files skip the resizing, since
`datavector.data.preprocess` computes their pixels.
"""

from collections.abc import Iterable, Set
from io import BytesIO

import onnx
from onnx import helper

from datavector.errors import ReleaseError
from datavector.release import PIXELS


def split_at_pixels(model: onnx.ModelProto) -> tuple[bytes, bytes]:
    """Return two ONNX models: one from `images` to `pixels`, and one from `pixels` to the model's outputs.

    `model` is used up, which saves a copy of the weights.

    Raises:
        ReleaseError: the graph has no such tensor.
    """
    graph = model.graph
    nodes = _needed_nodes(graph, {PIXELS})
    if not nodes:
        raise ReleaseError(
            f"the model has no tensor {PIXELS!r}",
            remedy="give a release that DataVector wrote; check it with `datavector verify`",
        )
    used = _read_tensors(nodes)
    constants = [tensor for tensor in graph.initializer if tensor.name in used]
    resizing_graph = helper.make_graph(nodes, "resizing", graph.input[:1], [_declare(PIXELS)], constants)
    resizing = helper.make_model(resizing_graph, ir_version=model.ir_version, opset_imports=model.opset_import)
    _start_at(graph, PIXELS)
    return serialise(resizing), serialise(model)


def serialise(model: onnx.ModelProto) -> bytes:
    """Return a model's bytes, and leave it without its weights.

    Protobuf merges concatenated messages. Serialising the model as one would need four times its size in memory.
    """
    content = BytesIO()
    for tensor in model.graph.initializer:
        part = onnx.ModelProto()
        part.graph.initializer.add().CopyFrom(tensor)
        content.write(part.SerializeToString())
    model.graph.ClearField("initializer")
    content.write(model.SerializeToString())
    return content.getvalue()


def extract_subgraph(model: onnx.ModelProto, input_name: str, *output_names: str) -> None:
    """Reduce a graph, in place, to the subgraph between named tensors."""
    del model.graph.output[:]
    model.graph.output.extend(map(_declare, output_names))
    _start_at(model.graph, input_name)


def prune(graph: onnx.GraphProto, wanted: Set[str], *, given: Set[str] = frozenset()) -> None:
    """Remove the nodes that are not needed to compute the `wanted` tensors when the `given` tensors are supplied."""
    nodes = _needed_nodes(graph, wanted, given)
    del graph.node[:]
    graph.node.extend(nodes)


def remove_unused_initializers(graph: onnx.GraphProto) -> None:
    """Remove the constants that no node reads. ONNX Runtime would warn about each."""
    used = _read_tensors(graph.node)
    for index in reversed(range(len(graph.initializer))):
        if graph.initializer[index].name not in used:
            del graph.initializer[index]


def _start_at(graph: onnx.GraphProto, input_name: str) -> None:
    """Make an inner tensor the input. It has one row per image, so nodes read the batch size from it instead."""
    original_name = graph.input[0].name
    prune(graph, {output.name for output in graph.output}, given={input_name})
    for node in graph.node:
        if original_name in node.input:
            node.input[:] = [input_name if name == original_name else name for name in node.input]
    del graph.input[:]
    graph.input.append(_declare(input_name))
    remove_unused_initializers(graph)


def _needed_nodes(graph: onnx.GraphProto, wanted: Set[str], given: Set[str] = frozenset()) -> list[onnx.NodeProto]:
    needed = set(wanted)
    kept = []
    for node in reversed(graph.node):  # nodes are in topological order
        if needed.intersection(node.output) - given:
            needed |= _read_tensors([node])
            kept.append(node)
    return kept[::-1]


def _read_tensors(nodes: Iterable[onnx.NodeProto]) -> set[str]:
    """Return the names of the nodes' inputs, with those that the body of an If or a Loop reads."""
    names = set[str]()
    for node in nodes:
        names.update(node.input, *(_read_tensors(attribute.g.node) for attribute in node.attribute))
    return names


def _declare(name: str) -> onnx.ValueInfoProto:
    return helper.make_tensor_value_info(name, onnx.TensorProto.FLOAT, None)
