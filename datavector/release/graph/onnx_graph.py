"""`graph.onnx`: a base model's ONNX graph, used as a template into which other weights are filled.

The file refers to `base.safetensors` for every weight, so it is small but runnable. `trace_base_model` writes
it once. A release's model is a copy with the merged weights embedded. This module needs onnx, but not torch.

Tests: tests/datavector/release/test_write.py, tests/datavector/release/test_preprocessing.py.
"""

from collections.abc import Mapping
from importlib.metadata import version
from pathlib import Path
from typing import Any

import numpy as np
import onnx
from numpy.typing import NDArray
from onnx import helper, numpy_helper

from datavector.artifacts.base_model import BASE_GRAPH_FILE, BaseModelFolder
from datavector.artifacts.layer_scale import scaled_layers
from datavector.artifacts.safetensors_io import FLOAT
from datavector.errors import ReleaseError, TryAgain
from datavector.release import OOD_SCORE, PIXELS
from datavector.release.graph.onnx_session import open_model
from datavector.release.graph.ood import LAYER_AFTER_BLOCK, TOKEN_EPSILON, OodDetector
from datavector.release.graph.subgraph import extract_subgraph, remove_unused_initializers
from datavector.release.graph.threshold_constant import THRESHOLD
from datavector.utils.paths import is_file

BATCH_SIZE = 8  # with 32, a merge Job at 224 pixels would outgrow its memory request
MAX_PROTOBUF_BYTES = 2**31 - 2**20  # protobuf's message limit, minus room for the graph
WEIGHT_PREFIX = "network."  # a weight's name in the graph is this prefix plus its name in the base model


def fill_graph(base: BaseModelFolder, weights: Path) -> onnx.ModelProto:
    """Return the base model's graph with the given weights embedded; see `read_graph` and `embed_weights`."""
    model = read_graph(base)
    embed_weights(model, base, weights)
    return model


def embed_weights(model: onnx.ModelProto, base: BaseModelFolder, weights: Path) -> None:
    """Embed weights in a base model's graph, in place, and fold LayerScale into them.

    Args:
        weights: a safetensors file of the trainable tensors; the frozen ones come from the base model.
    """
    with base.open() as pretrained, base.open_weights(weights) as tuned:
        for tensor in model.graph.initializer:
            if tensor.data_location == onnx.TensorProto.EXTERNAL:
                name = tensor.name.removeprefix(WEIGHT_PREFIX)
                file = tuned if name in tuned.layout.by_name else pretrained
                tensor.raw_data = file.read(name).tobytes()
                tensor.ClearField("data_location")
                tensor.ClearField("external_data")
    _fold_layer_scale(model.graph)


def _fold_layer_scale(graph: onnx.GraphProto) -> None:
    """Multiply each LayerScale into the linear layer before it, and remove its node from the graph."""
    weights = {tensor.name: tensor for tensor in graph.initializer}
    layer_by_scale = scaled_layers(weights)
    for scale, layer in layer_by_scale.items():
        factors = numpy_helper.to_array(weights[scale])
        for tensor in (weights[f"{layer}.weight"], weights[f"{layer}.bias"]):
            tensor.raw_data = (numpy_helper.to_array(tensor).T * factors).T.tobytes()
        graph.initializer.remove(weights[scale])
    scale_nodes = [node for node in graph.node if layer_by_scale.keys() & set(node.input)]
    input_by_scaled_output = {
        node.output[0]: next(name for name in node.input if name not in layer_by_scale) for node in scale_nodes
    }
    for node in scale_nodes:
        graph.node.remove(node)
    for node in graph.node:
        node.input[:] = [input_by_scaled_output.get(name, name) for name in node.input]


def extract_features(
    base: BaseModelFolder, weights: Path, images: NDArray[np.uint8], block: int = 0
) -> NDArray[np.float32]:
    """Compute the features that the head takes as input, with the trainable weights from a file.

    Args:
        images: shape (images, size, size, 3).
        block: compute a detector's features after this many of DINOv2's blocks instead.
    Returns:
        float32, shape (images, features).
    """
    model = fill_graph(base, weights)
    return _run_subgraph(model, expose_features(model, base, block), images.transpose(0, 3, 1, 2))


def expose_features(model: onnx.ModelProto, base: BaseModelFolder, block: int, prefix: str = OOD_SCORE) -> str:
    """Return the name of the head's input tensor. For a block, add a detector's features, and return theirs."""
    if not block:
        return _input_of(model, {f"{WEIGHT_PREFIX}{base.head}.weight"})
    layer_weight = f"{LAYER_AFTER_BLOCK.format(block)}.weight"
    tokens = _input_of(model, {WEIGHT_PREFIX + layer_weight})

    def constant(name: str, values: NDArray[Any]) -> str:
        model.graph.initializer.append(numpy_helper.from_array(values, f"{prefix}.{name}"))
        return f"{prefix}.{name}"

    def add(name: str, operator: str, *inputs: str, **attributes: Any) -> str:
        output = f"{prefix}.{name}"
        model.graph.node.append(helper.make_node(operator, inputs, [output], name=output, **attributes))
        return output

    indices = {"zero": 0, "one": 1, "end": np.iinfo(np.int32).max}
    zero, one, end = (constant(name, np.array([index], dtype=np.int64)) for name, index in indices.items())
    class_token = add("class", "Slice", tokens, zero, one, one)  # [:, :1]
    patch_token = add("patch", "ReduceMean", add("patches", "Slice", tokens, one, end, one), one)  # of [:, 1:]
    pair = add("pair", "Concat", class_token, patch_token, axis=1)
    ones = constant("ones", np.ones(base.trainable_layout.by_name[layer_weight].elements, FLOAT))
    return add("features", "Flatten", add("standard", "LayerNormalization", pair, ones, epsilon=TOKEN_EPSILON))


def add_ood_score(model: onnx.ModelProto, base: BaseModelFolder, detector: OodDetector) -> None:
    """Add the out-of-distribution score to a graph: float32, shape (batch, 1).

    For features f, the score is sqrt(relu(scale |f - mean|² - |components (f - mean)|²)) / threshold.
    The tensor names are part of the released file format; do not rename them.
    """
    features = expose_features(model, base, detector.block)
    prefix = f"{OOD_SCORE}."
    constants: dict[str, NDArray[Any]] = {
        "mean": detector.mean,
        "directions": np.ascontiguousarray(detector.components.T),  # the scaled principal components
        "scale": np.array(detector.scale, dtype=FLOAT),
        "axis": np.array([1], dtype=np.int64),
    }
    steps = (
        ("Sub", [features, prefix + "mean"], prefix + "apart"),  # f - mean
        ("ReduceSumSquare", [prefix + "apart", prefix + "axis"], prefix + "length"),  # |f - mean|²
        ("Mul", [prefix + "length", prefix + "scale"], prefix + "everywhere"),  # scale |f - mean|²
        ("MatMul", [prefix + "apart", prefix + "directions"], prefix + "along"),  # components (f - mean)
        ("ReduceSumSquare", [prefix + "along", prefix + "axis"], prefix + "usual"),  # its squared norm
        ("Sub", [prefix + "everywhere", prefix + "usual"], prefix + "left"),  # the squared score
        ("Relu", [prefix + "left"], prefix + "square"),  # rounding can make the difference negative
        ("Sqrt", [prefix + "square"], prefix + "provisional"),
        ("Div", [prefix + "provisional", THRESHOLD.name], OOD_SCORE),
    )
    graph = model.graph
    graph.initializer.extend(numpy_helper.from_array(values, prefix + name) for name, values in constants.items())
    graph.initializer.append(THRESHOLD)
    graph.node.extend(helper.make_node(op_type, inputs, [output], name=output) for op_type, inputs, output in steps)


def add_branch(graph: onnx.GraphProto, weights: Mapping[str, NDArray[np.float32]], prefix: str) -> None:
    """Add other values of some weights, and a copy of each node that depends on them, all named with a prefix."""
    graph.initializer.extend(numpy_helper.from_array(values, prefix + name) for name, values in weights.items())
    copied = set(weights)
    for node in [*graph.node]:  # in topological order
        if copied.intersection(node.input):
            copied.update(filter(None, node.output))  # "" is an omitted input or output
            graph.node.append(node)
            copy = graph.node[-1]
            copy.name = prefix + node.output[0]
            for names in (copy.input, copy.output):
                names[:] = [prefix + name if name in copied else name for name in names]


def _input_of(model: onnx.ModelProto, weights: set[str]) -> str:
    """Return the name of the input tensor of the first node that uses one of these weights."""
    return str(next(node.input[0] for node in model.graph.node if weights.intersection(node.input)))


def _run_subgraph(model: onnx.ModelProto, output_name: str, images: NDArray[np.uint8]) -> NDArray[np.float32]:
    """Compute a named tensor for resized images, in batches of fewer than twice BATCH_SIZE. This prunes `model`."""
    extract_subgraph(model, PIXELS, output_name)
    session = open_model(model.SerializeToString())
    batches = np.array_split(images, max(1, len(images) // BATCH_SIZE))
    return np.concatenate([session.run([output_name], {PIXELS: batch.astype(np.float32)})[0] for batch in batches])


def save_graph(model: onnx.ModelProto, path: Path, metadata: Mapping[str, str], text: str = "") -> None:
    """Write a self-contained ONNX file, replacing its metadata with `metadata` and its doc string with `text`."""
    remove_unused_initializers(model.graph)
    model.doc_string = text
    model.producer_name = "datavector"
    model.producer_version = version("datavector")
    del model.metadata_props[:]
    helper.set_model_props(model, dict(metadata))
    onnx.save(model, path)


def read_graph(base: BaseModelFolder) -> onnx.ModelProto:
    """Read the base model's graph, without its weights.

    Raises:
        TryAgain: the base model has no graph. A retry succeeds once it has been exported.
    """
    path = base.path / BASE_GRAPH_FILE
    export = f"run `datavector base graph {base.path}`"
    if not is_file(path):
        raise TryAgain(f"{base.path} has no {BASE_GRAPH_FILE}, which merges need", remedy=f"{export} where torch is")
    remedy = f"remove it, and {export}"
    try:
        model = onnx.load(path, load_external_data=False)
    except Exception as error:  # protobuf's errors have no narrower base class
        raise ReleaseError(f"{path} cannot be read ({error})", remedy=remedy) from error
    if {entry.key: entry.value for entry in model.metadata_props}.get("base") != base.digest:
        raise ReleaseError(f"{path} is not the graph of {base.digest}", remedy=remedy)
    return model
