"""A release's ONNX graph with a hospital's own network beside it. They share preprocessing and frozen layers.

Tests: tests/datavector/personalisation/test_model_folder.py, tests/agent/participant/test_personalisation.py.
"""

from collections.abc import Sequence
from dataclasses import dataclass
from enum import Enum, auto
from pathlib import Path
from typing import Any

import numpy as np
import onnx
from numpy.typing import NDArray
from onnx import helper, numpy_helper

from datavector.artifacts.base_model import BaseModelFolder
from datavector.artifacts.layer_scale import scaled_layers
from datavector.artifacts.safetensors_io import FloatArray
from datavector.release import IMAGE_PROBABILITIES, MODEL_FILE, OOD_SCORE, PIXELS
from datavector.release.graph.load import load_graph
from datavector.release.graph.onnx_graph import (
    BATCH_SIZE,
    MAX_PROTOBUF_BYTES,
    WEIGHT_PREFIX,
    add_branch,
    add_ood_score,
    expose_features,
)
from datavector.release.graph.onnx_session import Runtime
from datavector.release.graph.ood import OodDetector
from datavector.release.graph.subgraph import extract_subgraph, prune, remove_unused_initializers
from datavector.release.lineage import read_description
from datavector.utils.console import ProgressCallback

OWN_PREFIX = "own."  # the prefix of the own network's tensors


class Output(Enum):
    """What can be computed for each image. A multi-label model's logits are pairs, as in training."""

    RELEASE_LOGITS = auto()
    OWN_LOGITS = auto()
    OOD_SCORE = auto()  # of the release's detector
    FEATURES = auto()  # of the release's network, for another detector


@dataclass(frozen=True)
class Ensemble:
    """A release, and the own network.

    Attributes:
        release: its folder.
        own_weights: the trainable tensors of the hospital's own model; None if it has none.
        block: which features another detector reads; see `datavector.release.graph.ood`.
    """

    release: Path
    base: BaseModelFolder
    own_weights: Path | None
    block: int

    @property
    def outputs(self) -> list[Output]:
        """Those that exist. The own network is left out if one ONNX file cannot hold both."""
        exists = {
            Output.RELEASE_LOGITS: True,
            Output.OWN_LOGITS: self.own_weights and holds_two_networks(self.release, self.base),
            Output.OOD_SCORE: read_description(self.release).get("hasOodDetector"),
            Output.FEATURES: self.base.head,
        }
        return [output for output in Output if exists[output]]

    def run(
        self,
        images: NDArray[np.uint8],
        outputs: Sequence[Output],
        *,
        use_gpu: bool = False,
        on_progress: ProgressCallback = lambda _done, _total: None,
    ) -> dict[Output, FloatArray]:
        """Compute outputs of shape (images, columns), for decoded images of shape (images, 3, size, size)."""
        runtime = Runtime(self._subgraph(outputs), use_gpu=use_gpu)
        batches = []
        for start in range(0, len(images), BATCH_SIZE):
            batch = images[start : start + BATCH_SIZE]
            batches.append(runtime.run({PIXELS: batch.astype(np.float32)}))
            on_progress(start + len(batch), len(images))
        results = dict(zip(outputs, map(np.concatenate, zip(*batches, strict=True)), strict=True))
        if self.base.classes.is_multilabel:
            for output in results.keys() & {Output.RELEASE_LOGITS, Output.OWN_LOGITS}:
                pairs = np.stack([np.zeros_like(results[output]), results[output]], axis=2)
                results[output] = pairs.reshape(len(images), -1)
        return results

    def build(
        self, is_averaged: NDArray[np.bool_], offsets: Sequence[float], detector: OodDetector | None
    ) -> onnx.ModelProto:
        """Return a model with the release's inputs and outputs.

        Args:
            is_averaged: the classes that get the mean of both networks' logits.
            offsets: added to the logits of the other outputs.
            detector: replaces the release's, unless it is None.
        """
        model = load_graph(self.release)
        graph = model.graph
        wanted = {output.name for output in graph.output} - {OOD_SCORE}
        if detector:
            _keep_only(graph, wanted)
            add_ood_score(model, self.base, detector)
        if is_averaged.any():
            self._add_own_network(graph)
            classes = self.base.classes
            _average_logits(graph, is_averaged[classes.output_slice], offsets, is_multilabel=classes.is_multilabel)
        _keep_only(graph, {*wanted, OOD_SCORE})
        return model

    def _subgraph(self, outputs: Sequence[Output]) -> bytes:
        model = load_graph(self.release)
        logits = "logits"
        if self.base.classes.is_case_level:  # those of the images, before they are pooled
            logits = next(node.input[0] for node in model.graph.node if IMAGE_PROBABILITIES in node.output)
        names = {Output.RELEASE_LOGITS: logits, Output.OWN_LOGITS: OWN_PREFIX + logits, Output.OOD_SCORE: OOD_SCORE}
        if Output.OWN_LOGITS in outputs:
            self._add_own_network(model.graph)
        if Output.FEATURES in outputs:
            names[Output.FEATURES] = expose_features(model, self.base, self.block, prefix="local")
        extract_subgraph(model, PIXELS, *(names[output] for output in outputs))
        return bytes(model.SerializeToString())

    def _add_own_network(self, graph: onnx.GraphProto) -> None:
        assert self.own_weights  # noqa: S101  see `outputs`
        present = {tensor.name.removeprefix(WEIGHT_PREFIX) for tensor in graph.initializer}
        with self.base.open_weights(self.own_weights) as file:
            tensors = {spec.name: file.read(spec.name) for spec in file.layout.tensors}
        with self.base.open() as pretrained:  # LayerScale is frozen, and the release has folded it into its layers
            for scale, layer in scaled_layers(self.base.layout.by_name.keys() - present).items():
                for name in tensors.keys() & {f"{layer}.weight", f"{layer}.bias"}:
                    tensors[name] = (tensors[name].T * pretrained.read(scale)).T
        add_branch(graph, {WEIGHT_PREFIX + name: tensors[name] for name in tensors if name in present}, OWN_PREFIX)


def holds_two_networks(release: Path, base: BaseModelFolder) -> bool:
    """Whether a release's ONNX file has room for a second network."""
    return (release / MODEL_FILE).stat().st_size + base.trainable_layout.size <= MAX_PROTOBUF_BYTES


def _average_logits(
    graph: onnx.GraphProto, is_averaged: NDArray[np.bool_], offsets: Sequence[float], *, is_multilabel: bool
) -> None:
    """Replace the outputs by those of `datavector.personalisation.choice.Choice.logits`."""
    for node in graph.node:
        for names in (node.input, node.output):
            names[:] = [f"release.{name}" if name in ("logits", "probabilities") else name for name in names]
    constants: dict[str, NDArray[Any]] = {
        "mean.half": np.array(0.5, dtype=np.float32),
        "mean.mask": is_averaged,
        "mean.offsets": np.array(offsets, dtype=np.float32),
        "mean.columns": np.flatnonzero(is_averaged).astype(np.int64),
        "mean.axis": np.array([1], dtype=np.int64),
    }
    graph.initializer.extend(numpy_helper.from_array(values, name) for name, values in constants.items())

    def add(operator: str, *inputs: str, output: str = "", **attributes: Any) -> str:
        name = f"mean.{len(graph.node)}"
        graph.node.append(helper.make_node(operator, inputs, [output or name], name=name, **attributes))
        return output or name

    def log_total(logits: str) -> str:
        return add("ReduceLogSumExp", add("Gather", logits, "mean.columns", axis=1), "mean.axis")

    mean = add("Mul", add("Add", "release.logits", f"{OWN_PREFIX}logits"), "mean.half")
    if not is_multilabel:
        mean = add("Add", mean, add("Sub", log_total("release.logits"), log_total(mean)))
    add("Where", "mean.mask", mean, add("Add", "release.logits", "mean.offsets"), output="logits")
    add("Sigmoid" if is_multilabel else "Softmax", "logits", output="probabilities")


def _keep_only(graph: onnx.GraphProto, wanted: set[str]) -> None:
    """Remove the nodes and constants that the `wanted` tensors do not need."""
    prune(graph, wanted)
    remove_unused_initializers(graph)
