"""`graph.onnx`: a base model's network in ONNX, into which other weights can be filled.

The file lies beside `base.safetensors` and refers to it for every weight, so it is small, and runs as it stands.
`datavector.release.export` makes the file, once. The model in a release is a copy that holds the merged weights. This
module needs onnx, not torch.
"""

from __future__ import annotations

import subprocess
from collections.abc import Mapping, Set
from importlib.metadata import version
from importlib.util import find_spec
from pathlib import Path
from typing import Any

import numpy as np
import onnx
from numpy.typing import NDArray
from onnx import helper, numpy_helper

from datavector.artifacts.base_model import GRAPH, WEIGHTS, BaseModel
from datavector.artifacts.layer_scale import scaled_layers
from datavector.artifacts.safetensors_io import FLOAT
from datavector.errors import ReleaseError, TryAgain
from datavector.release import UNFAMILIAR
from datavector.release.onnx_session import open_model
from datavector.release.ood import Familiar
from datavector.utils.child_python import python_module
from datavector.utils.console import print_line

Seen = NDArray[np.uint8] | NDArray[np.float16]

ASKED_AT_ONCE = 32  # images at once
PIXELS = "pixels"  # what the network sees, before it is normalised: float32 from 0 to 255, (batch, 3, size, size)
WEIGHT_PREFIX = "network."  # of a weight's name in the graph, before its name in the base model's layout


def fill_graph(base: BaseModel, weights: Path) -> onnx.ModelProto:
    """The base model's graph with the weights of a file in it, and with LayerScale folded into them.

    Args:
        weights: file of the tensors that are trained; the others are taken from the base model.
    Raises:
        TryAgain: the base model has no graph, and torch, which would make one, is not installed.
    """
    model = _read_graph(base)
    with base.open() as pretrained, base.open_tuned(weights) as tuned:
        for tensor in model.graph.initializer:
            if tensor.data_location == onnx.TensorProto.EXTERNAL:
                name = tensor.name.removeprefix(WEIGHT_PREFIX)
                file = tuned if name in tuned.layout.by_name else pretrained
                tensor.raw_data = file.read(name).tobytes()
                tensor.ClearField("data_location")
                tensor.ClearField("external_data")
    _fold_layer_scale(model.graph)
    return model


def _fold_layer_scale(graph: onnx.GraphProto) -> None:
    """Multiply each LayerScale into the linear layer before it, and remove its node from the graph."""
    weights = {tensor.name: tensor for tensor in graph.initializer}
    layers = scaled_layers(weights)
    for scale, layer in layers.items():
        factors = numpy_helper.to_array(weights[scale])
        for tensor in (weights[f"{layer}.weight"], weights[f"{layer}.bias"]):
            tensor.raw_data = (numpy_helper.to_array(tensor).T * factors).T.tobytes()
        graph.initializer.remove(weights[scale])
    products = [node for node in graph.node if layers.keys() & set(node.input)]
    unscaled = {node.output[0]: next(name for name in node.input if name not in layers) for node in products}
    for node in products:
        graph.node.remove(node)
    for node in graph.node:
        node.input[:] = [unscaled.get(name, name) for name in node.input]


def embed(base: BaseModel, images: NDArray[np.uint8]) -> Seen:
    """The frozen layers' output for images. `ask_graph` takes it in place of the images, so it is computed only once.

    Args:
        images: uint8, shape (images, size, size, 3).
    Returns:
        float16, shape (images, tokens, width); the images themselves, if the base model caches no tokens.
    """
    if not base.caches_tokens:
        return images
    model = fill_graph(base, base.path / WEIGHTS)
    return _run(model, PIXELS, _first_trained(model, base), images.transpose(0, 3, 1, 2)).astype(np.float16)


def ask_graph(base: BaseModel, weights: Path, seen: Seen) -> NDArray[np.float32]:
    """The features that the head of a base model's network takes, with the weights of a file.

    Args:
        seen: images, uint8, shape (images, size, size, 3); or the output of `embed` for them.
    Returns:
        float32, shape (images, features).
    """
    model = fill_graph(base, weights)
    features = name_features(model, base)
    if seen.dtype == np.uint8:
        return _run(model, PIXELS, features, seen.transpose(0, 3, 1, 2))
    return _run(model, _first_trained(model, base), features, seen)


def name_features(model: onnx.ModelProto, base: BaseModel) -> str:
    """The name of the value that the head takes."""
    return _input_of(model, {f"{WEIGHT_PREFIX}{base.head}.weight"})


def add_distance(model: onnx.ModelProto, features: str, familiar: Familiar) -> None:
    """Adds the value UNFAMILIAR to a graph: the distance, float32, shape (batch, 1).

    Args:
        features: the name of the value that the last layer takes, of shape (batch, features).
    """
    own = f"{UNFAMILIAR}."
    constants: dict[str, NDArray[Any]] = {
        "mean": familiar.mean,
        "directions": np.ascontiguousarray(familiar.directions.T),
        "scale": np.array(familiar.scale, dtype=FLOAT),
        "axis": np.array([1], dtype=np.int64),
    }
    steps = (
        ("Sub", [features, own + "mean"], own + "apart"),
        ("ReduceSumSquare", [own + "apart", own + "axis"], own + "length"),
        ("Mul", [own + "length", own + "scale"], own + "everywhere"),
        ("MatMul", [own + "apart", own + "directions"], own + "along"),
        ("ReduceSumSquare", [own + "along", own + "axis"], own + "usual"),
        ("Sub", [own + "everywhere", own + "usual"], own + "left"),
        ("Relu", [own + "left"], own + "square"),  # rounding may leave less than nothing
        ("Sqrt", [own + "square"], UNFAMILIAR),
    )
    graph = model.graph
    graph.initializer.extend(numpy_helper.from_array(values, own + name) for name, values in constants.items())
    graph.node.extend(helper.make_node(kind, inputs, [output], name=output) for kind, inputs, output in steps)


def _first_trained(model: onnx.ModelProto, base: BaseModel) -> str:
    """The name of the value that the first trained layer takes."""
    return _input_of(model, {f"{WEIGHT_PREFIX}{spec.name}" for spec in base.tuned_layout.tensors})


def _input_of(model: onnx.ModelProto, weights: set[str]) -> str:
    """The name of the value that the first node with one of these weights takes."""
    return str(next(node.input[0] for node in model.graph.node if weights.intersection(node.input)))


def _run(model: onnx.ModelProto, first: str, last: str, values: Seen) -> NDArray[np.float32]:
    """Runs the part of a graph from the value `first` to the value `last`, on about ASKED_AT_ONCE images at a time."""
    _cut(model, first, last)
    session = open_model(model.SerializeToString())
    parts = np.array_split(values, max(1, len(values) // ASKED_AT_ONCE))
    return np.concatenate([session.run([last], {first: part.astype(np.float32)})[0] for part in parts])


def _cut(model: onnx.ModelProto, first: str, last: str) -> None:
    """Removes all of a graph except the part that leads from one value to another.

    Nodes that are left may take the number of images from the graph's input. They then take it from `first`, which has
    one row for each image.
    """
    graph = model.graph
    images = graph.input[0].name
    prune(graph, {last}, given={first})
    for node in graph.node:
        node.input[:] = [first if name == images else name for name in node.input]
    for part, name in ((graph.input, first), (graph.output, last)):
        del part[:]
        part.append(helper.make_tensor_value_info(name, onnx.TensorProto.FLOAT, None))


def prune(graph: onnx.GraphProto, wanted: Set[str], *, given: Set[str] = frozenset()) -> None:
    """Removes all nodes that nobody needs who wants some values, and is given others."""
    needed, nodes = set(wanted), []
    for node in reversed(graph.node):  # each comes after those that it needs
        if needed.intersection(node.output) - given:
            needed.update(node.input)
            nodes.append(node)
    del graph.node[:]
    graph.node.extend(reversed(nodes))


def save_graph(model: onnx.ModelProto, path: Path, metadata: Mapping[str, str], text: str = "") -> None:
    """Writes one self-contained file. `metadata` and the description `text` replace the model's own."""
    model.doc_string, model.producer_name, model.producer_version = text, "datavector", version("datavector")
    del model.metadata_props[:]
    helper.set_model_props(model, dict(metadata))
    onnx.save(model, path)


def _read_graph(base: BaseModel) -> onnx.ModelProto:
    path = base.path / GRAPH
    if not path.is_file():
        _make_graph(base)
    remedy = f"remove it, and run `{_command(base)}`"
    try:
        model = onnx.load(path, load_external_data=False)
    except Exception as error:  # protobuf's have no common base but this
        raise ReleaseError(f"{path} cannot be read ({error})", remedy=remedy) from error
    if {entry.key: entry.value for entry in model.metadata_props}.get("base") != base.digest:
        raise ReleaseError(f"{path} is not the graph of {base.digest}", remedy=remedy)
    return model


def _make_graph(base: BaseModel) -> None:
    """Makes the graph that base models of datavector-base/1 lack, in a process that may import torch."""
    if not all(find_spec(name) for name in ("torch", "onnxscript")):
        raise TryAgain(
            f"{base.path} has no {GRAPH}, which merges need",
            remedy=f"run `{_command(base)}` where the package torch is (pip install 'datavector[base]'); "
            "docs/upgrading-from-november.md says how in a cluster",
        )
    print_line(f"makes {GRAPH} of the older base model {base.name}, once: that takes minutes")
    command = [*python_module("datavector"), "base", "graph", str(base.path)]
    done = subprocess.run(command, stdin=subprocess.DEVNULL, capture_output=True, text=True, check=False)
    if done.returncode:
        raise ReleaseError(
            f"{base.path / GRAPH} cannot be made: {done.stderr.strip()}", remedy=f"see `{_command(base)}`"
        )


def _command(base: BaseModel) -> str:
    return f"datavector base graph {base.path}"
