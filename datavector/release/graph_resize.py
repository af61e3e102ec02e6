"""The reduction of images in a model's graph, in operators that every runtime computes alike.

torch's exporter writes Resize with the attribute `antialias`. OpenVINO and TensorRT pass over it without a word, and
their probabilities for photographs were off by up to .4. The same filter is a matrix for each axis: its rows are
triangles, as wide as the pixels that become one.
"""

from __future__ import annotations

import numpy as np
import onnx
from onnx import helper, inliner, numpy_helper

from datavector.artifacts.base_model import Input
from datavector.release.onnx_graph import prune

DOMAIN = "datavector"  # of these functions, which are no more in the graph when it is written
# The weight of pixel j in the scaled pixel i is max(0, 1 - |j + .5 - (i + .5) scale| / max(1, scale)), where j also
# counts the black margin. That has no columns in the result: a product with the pixels alone is enough.
WEIGHTS = """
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
SCALE = """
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


def scale_alike(model: onnx.ModelProto, input: Input) -> onnx.ModelProto:
    """The model with matrix products in place of each Resize that has `antialias`.

    Args:
        input: how the model sees images.
    """
    graph, made = model.graph, {name: node for node in model.graph.node for name in node.output}
    none = numpy_helper.from_array(np.zeros(8, dtype=np.int64), "no_margins")
    graph.initializer.append(none)
    for node in graph.node:
        if node.op_type == "Resize" and any(each.name == "antialias" and each.i for each in node.attribute):
            images, before = node.input[0], made.get(node.input[0])
            is_padded = input.fit == "pad" and before is not None and before.op_type == "Pad"
            given = before.input[:2] if before and is_padded else (images, none.name)
            scaled = helper.make_node("Scale", given, node.output, domain=DOMAIN, side=float(input.size))
            node.CopyFrom(scaled)
    prune(graph, {output.name for output in graph.output})
    opset = f'<domain: "{DOMAIN}", opset_import: ["": {model.opset_import[0].version}, "{DOMAIN}": 1]>'
    model.functions.extend(onnx.parser.parse_function(opset + text) for text in (WEIGHTS, SCALE))
    model.opset_import.append(helper.make_opsetid(DOMAIN, 1))
    found = inliner.inline_local_functions(model)
    del found.opset_import[-1]
    return found
