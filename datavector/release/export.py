"""Exports a torch network as one ONNX graph that begins with the raw image."""

from __future__ import annotations

import logging
import warnings
from collections.abc import Sequence
from pathlib import Path

import numpy as np
import torch
from onnxscript import ir, optimizer
from onnxscript.ir.passes.common import ClearMetadataAndDocStringPass
from torch import Tensor, nn
from torch.nn import functional

from datavector.artifacts.base_model import FLAT, GRAPH, WEIGHTS, BaseModel, Input
from datavector.artifacts.safetensors_io import FLOAT
from datavector.backbones.factory import preprocess, soft_maximum
from datavector.case_pooling import SHARPNESS
from datavector.errors import ReleaseError
from datavector.labels import UNNAMED_CLASSES, Classes
from datavector.release import PICTURE_PROBABILITIES, SHARES
from datavector.release.onnx_graph import PIXELS, WEIGHT_PREFIX
from datavector.release.onnx_session import onnx_logits, open_model
from datavector.release.parity_probes import ImageArray, Logits, compare, draw_probes
from datavector.utils.fs import atomic_write

OPSET = 20
PROTOBUF_LIMIT = 2**31 - 2**20  # bytes of one protobuf message, less room for the graph
LUMA = (0.299, 0.587, 0.114)  # ITU-R 601, as Pillow makes greys of colours
ROUNDING = 1e-5  # of float32 through all layers, relative to the largest logit


class ServedNetwork(nn.Module):
    """A network as clients see it: preprocessing before, probabilities after.

    Args:
        classes: the network's. If they come in pairs, clients get one logit for each pair. If labels are of cases, a
            batch is one case.
    """

    def __init__(self, network: nn.Module, input: Input, classes: Classes = UNNAMED_CLASSES) -> None:
        super().__init__()
        self.network = network
        self.input = input
        self.classes = classes

    def forward(self, images: Tensor) -> tuple[Tensor, ...]:
        """Classifies images that are prepared as in training (`datavector.data.io.resize`).

        Args:
            images: uint8, shape (batch, height, width, 3), RGB; for measured values float32, (batch, height, width).
        Returns:
            A value for each of `outputs_of(classes)`. Logits and probabilities are float32, each of shape (batch,
            classes) or (batch, findings). The pixels are those that the network sees: float32 from 0 to 255, shape
            (batch, 3, size, size).
        """
        if self.input.values == "measured":
            pixels = self._to_greys(images[:, None])
        else:
            pixels = images.permute(0, 3, 1, 2).float()
        if self.input.values == "grey":
            pixels = (pixels * torch.tensor(LUMA).reshape(1, 3, 1, 1)).sum(dim=1, keepdim=True)
        pixels = self._scale(self._make_square(pixels)).expand(-1, 3, -1, -1)
        logits = self.network(preprocess(pixels, self.input))
        if self.classes.is_multilabel:
            logits = logits[:, 1::2] - logits[:, ::2]
        if not self.classes.is_case_level:
            return logits, self._probabilities(logits), pixels
        case = soft_maximum(logits)
        shares = (SHARPNESS * logits).softmax(dim=0)
        return case, self._probabilities(case), self._probabilities(logits), shares, pixels

    def _probabilities(self, logits: Tensor) -> Tensor:
        return logits.sigmoid() if self.classes.is_multilabel else logits.softmax(dim=1)

    def _to_greys(self, values: Tensor) -> Tensor:
        """Measured values, shape (batch, 1, height, width), to 0..255."""
        if self.input.window:
            low, high = torch.tensor(self.input.window)
        else:
            ordered = self._scale(values).flatten(1).sort(dim=1).values
            low, high = (_percentile(ordered, each).reshape(-1, 1, 1, 1) for each in self.input.percentiles or ())
            high = torch.where(high - low > FLAT * (low.abs() + high.abs()), high, low)
        clipped = torch.minimum(torch.maximum(values, low), high)
        greys: Tensor = (clipped - low) * (255 / (high - low).clamp(min=torch.finfo(torch.float32).tiny * 256))
        return greys

    def _make_square(self, pixels: Tensor) -> Tensor:
        """Adds black margins, or cuts off the sides, which are negative margins. Images to stretch stay as they are."""
        if self.input.fit == "stretch":
            return pixels
        height, width = pixels.shape[-2:]
        pad = self.input.fit == "pad"
        side = (torch.sym_max if pad else torch.sym_min)(height, width)  # type: ignore[no-untyped-call]

        def margins(length: int) -> tuple[int, int]:
            before = (side - length) // 2 if pad else -((length - side) // 2)  # ONNX rounds negative halves differently
            return before, side - length - before

        return functional.pad(pixels, (*margins(width), *margins(height)))

    def _scale(self, pixels: Tensor) -> Tensor:
        square = (self.input.size, self.input.size)
        return functional.interpolate(pixels, square, mode="bilinear", antialias=True, align_corners=False)


def outputs_of(classes: Classes) -> list[str]:
    """The names of a model's outputs, and of the pixels, which stay in the graph."""
    return ["logits", "probabilities", *([PICTURE_PROBABILITIES, SHARES] if classes.is_case_level else []), PIXELS]


def _percentile(ordered: Tensor, percentile: float) -> Tensor:
    """A percentile of sorted values, shape (batch, values), interpolated as `numpy.percentile` does."""
    place = percentile / 100 * (ordered.shape[1] - 1)
    below = int(place)
    low, high = ordered[:, below], ordered[:, min(below + 1, ordered.shape[1] - 1)]
    return low + (high - low) * (place - below)


def torch_logits(served: ServedNetwork, batches: Sequence[ImageArray]) -> list[Logits]:
    """The logits that torch computes for each batch of images of one shape."""
    with torch.inference_mode():
        return [served(torch.from_numpy(images))[0].numpy() for images in batches]


def write_graph(base: BaseModel, network: nn.Module, *, opset: int = OPSET) -> Path:
    """Writes `graph.onnx` into a base model's folder, for `fill_graph`. That takes seconds to a minute.

    The graph includes preprocessing. Batch, height and width stay open. Each tensor of the layout is in the graph as in
    `base.safetensors`, under its name: not folded into another, not transposed. Nothing of the machine (paths, stack
    traces) is in the file. A graph that does not answer as torch does is removed.

    Args:
        network: the base model's, as `datavector.backbones.factory.build` gives it; it is not changed.
        opset: ONNX operator set, 18 to 21; older ones have no antialiased Resize.
    Returns:
        The file.
    """
    if base.layout.size > PROTOBUF_LIMIT:
        raise ReleaseError(
            f"the weights have {base.layout.size / 2**30:.1f} GiB, and an ONNX file holds at most 2 GiB",
            remedy="use a smaller architecture",
        )
    served = ServedNetwork(network, base.input, base.classes).eval()
    model = _translate(served, opset)
    weights = _take_weights(model, base)
    optimizer.optimize(model)  # three nodes of four compute constants, and would double the time of an answer
    del model.graph.outputs[-1]  # the pixels: they stay in the graph, under their name
    _refer_to_weights(model, base, weights)
    ClearMetadataAndDocStringPass()(model)
    model.metadata_props["base"] = base.digest
    path = base.path / GRAPH
    with atomic_write(path) as file:
        file.write(ir.to_proto(model).SerializeToString())
    try:
        _require_alike(served, path)
    except BaseException:
        path.unlink()
        raise
    return path


def _translate(served: ServedNetwork, opset: int) -> ir.Model:
    logging.getLogger("torch.utils.flop_counter").setLevel(logging.ERROR)  # it misses triton, which nothing needs
    height, width = served.input.size + 5, served.input.size + 3  # no two sizes alike, or torch ties them together
    measured = served.input.values == "measured"
    example = torch.zeros(2, height, width) if measured else torch.zeros(2, height, width, 3, dtype=torch.uint8)
    try:
        with torch.no_grad(), warnings.catch_warnings():
            warnings.simplefilter("ignore")  # deprecations inside torch's exporter
            program = torch.onnx.export(
                served,
                (example,),
                dynamo=True,
                optimize=False,  # would fold weights into others
                opset_version=opset,
                input_names=["images"],
                output_names=outputs_of(served.classes),
                dynamic_shapes=({0: "batch", 1: "height", 2: "width"},),
                verbose=False,
            )
    except (torch.onnx.OnnxExporterError, RuntimeError) as error:
        reason = str(error).strip().splitlines()[0]
        raise ReleaseError(
            f"the network cannot be exported to ONNX opset {opset} ({type(error).__name__}: {reason})",
            remedy="use another opset or architecture",
        ) from error
    assert program is not None  # noqa: S101 - what dynamo=True returns
    return program.model


def _take_weights(model: ir.Model, base: BaseModel) -> list[ir.Value]:
    """Turns the weights into inputs of the graph, in the layout's order: the optimiser then cannot use their values."""
    graph = model.graph
    missing = [spec.name for spec in base.layout.tensors if f"{WEIGHT_PREFIX}{spec.name}" not in graph.initializers]
    if missing:
        raise ReleaseError(
            f"torch's graph lacks {len(missing)} tensors of the base model, first {missing[0]}",
            remedy="use another architecture",
        )
    weights = [graph.initializers.pop(f"{WEIGHT_PREFIX}{spec.name}") for spec in base.layout.tensors]
    for value in weights:
        value.const_value = None
    graph.inputs.extend(weights)
    return weights


def _refer_to_weights(model: ir.Model, base: BaseModel, weights: Sequence[ir.Value]) -> None:
    """Turns these inputs back into constants. Their values stay in `base.safetensors`."""
    del model.graph.inputs[-len(weights) :]
    for spec, value in zip(base.layout.tensors, weights, strict=True):
        value.const_value = ir.ExternalTensor(
            WEIGHTS,
            base.layout.offsets[spec.name],
            spec.elements * FLOAT.itemsize,
            ir.DataType.FLOAT,
            shape=ir.Shape(spec.shape),
            name=f"{WEIGHT_PREFIX}{spec.name}",
            base_dir=base.path,
        )
        model.graph.register_initializer(value)


def _require_alike(served: ServedNetwork, graph: Path) -> None:
    probes = draw_probes(served.input)
    expected = torch_logits(served, probes)
    parity = compare(expected, onnx_logits(open_model(graph), probes))
    largest = max(float(np.abs(logits).max()) for logits in expected)
    allowed = max(parity.allowed, ROUNDING * max(1.0, largest))  # logits of random weights hardly depend on the image
    if not parity.max_abs_difference <= allowed:
        raise ReleaseError(
            f"ONNX Runtime differs from torch by {parity.max_abs_difference:.1e} in a logit, more than {allowed:.1e}",
            remedy="use another opset or architecture",
        )
