"""Antialiased resizing in the ONNX graph, built from operators that all runtimes compute identically.

torch exports Resize with the attribute `antialias`. OpenVINO and TensorRT silently ignore it, which changed
the predicted probabilities for large photographs by up to 0.4. The same triangle filter can be applied as one matrix
product per axis.
"""

import numpy as np
import onnx
from onnx import helper, inliner, numpy_helper

from datavector.artifacts.base_model import Input
from datavector.release.graph.subgraph import prune

DOMAIN = "datavector"  # of the two ONNX functions below, which are inlined before the graph is saved
# `Weights` builds the resize matrix of one axis, from the image's `length`, the padding `before` and `after` it, and
# the output length `side`. With scale = padded length / side:
# The weight of input pixel j in output pixel i is max(0, 1 - |j + 0.5 - (i + 0.5) scale| / max(1, scale)), where j also
# counts the black padding. Each row is normalised to sum to 1. Then the padding's columns are sliced off, so the matrix
# applies to the unpadded image.
# The names inside the functions become tensor names of released models, and must not change.
WEIGHTS_FUNCTION = """
Weights (length, before, after, side) => (weights)
{
    zero = Constant <value_float: float = 0.0> ()
    half = Constant <value_float: float = 0.5> ()
    one = Constant <value_float: float = 1.0> ()
    columns = Constant <value_ints: ints = [1]> ()
    end = Add (before, length)
    with_margins = Add (end, after)
    number = Cast <to: int = 1> (with_margins)
    all = Squeeze (number)
    scale = Div (all, side)
    reach = Max (one, scale)
    scaled = Range (zero, side, one)
    scaled_middles = Add (scaled, half)
    column = Unsqueeze (scaled_middles, columns)
    centres = Mul (column, scale)
    pixels = Range (zero, all, one)
    middles = Add (pixels, half)
    apart = Sub (middles, centres)
    distances = Abs (apart)
    lost = Div (distances, reach)
    left = Sub (one, lost)
    triangles = Relu (left)
    sums = ReduceSum (triangles, columns)
    shares = Div (triangles, sums)
    weights = Slice (shares, before, end, columns)
}"""
# `Scale` resizes both axes: rows @ images @ columnsᵀ. `margins` is the `pads` input of ONNX's Pad.
RESIZE_FUNCTION = """
Scale <side> (images, margins) => (scaled)
{
    target = Constant <value_float: float = @side> ()
    size = Shape <start: int = 2> (images)
    height, width = Split <num_outputs: int = 2> (size)
    batch, channels, top, left, same_batch, same_channels, bottom, right = Split <num_outputs: int = 8> (margins)
    rows = datavector.Weights (height, top, bottom, target)
    columns = datavector.Weights (width, left, right, target)
    across = Transpose <perm: ints = [1, 0]> (columns)
    lower = MatMul (rows, images)
    scaled = MatMul (lower, across)
}"""


def replace_antialiased_resize(model: onnx.ModelProto, input: Input) -> onnx.ModelProto:
    """Return the model with every antialiased Resize replaced by matrix products. `model` is modified, too.

    Args:
        input: the model's preprocessing, which gives the output size and whether images are padded to a square.
    """
    graph = model.graph
    producers = {name: node for node in model.graph.node for name in node.output}
    no_margins = numpy_helper.from_array(np.zeros(8, dtype=np.int64), "no_margins")  # 2 sides of 4 axes
    graph.initializer.append(no_margins)
    for node in graph.node:
        if node.op_type == "Resize" and any(
            attribute.name == "antialias" and attribute.i for attribute in node.attribute
        ):
            images = node.input[0]
            producer = producers.get(node.input[0])
            is_padded = input.fit == "pad" and producer is not None and producer.op_type == "Pad"
            # Bypass a preceding Pad by taking its inputs (images, pads), so that the padded image is never built.
            inputs = producer.input[:2] if producer and is_padded else (images, no_margins.name)
            scaled = helper.make_node("Scale", inputs, node.output, domain=DOMAIN, side=float(input.size))
            node.CopyFrom(scaled)
    prune(graph, {output.name for output in graph.output})
    opset = f'<domain: "{DOMAIN}", opset_import: ["": {model.opset_import[0].version}, "{DOMAIN}": 1]>'
    model.functions.extend(onnx.parser.parse_function(opset + text) for text in (WEIGHTS_FUNCTION, RESIZE_FUNCTION))
    model.opset_import.append(helper.make_opsetid(DOMAIN, 1))
    inlined = inliner.inline_local_functions(model)
    del inlined.opset_import[-1]  # DOMAIN, which no node uses after inlining
    return inlined
