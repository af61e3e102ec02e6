"""Export a torch network, with its preprocessing, as one ONNX graph.

Tests: tests/datavector/base_creation/test_create_base.py, tests/datavector/release/test_write.py.
"""

import logging
import warnings
from collections.abc import Sequence
from pathlib import Path
from typing import cast

import numpy as np
import torch
from onnxscript import ir, optimizer
from onnxscript.ir.passes.common import ClearMetadataAndDocStringPass
from torch import Tensor, nn
from torch.nn import functional

from datavector.artifacts.base_model import (
    BASE_GRAPH_FILE,
    BASE_WEIGHTS_FILE,
    CONSTANT_IMAGE_TOLERANCE,
    BaseModelFolder,
    Input,
)
from datavector.artifacts.safetensors_io import FLOAT
from datavector.backbones.factory import log_mean_exp_pool, preprocess
from datavector.errors import ReleaseError
from datavector.head.case_pooling import SHARPNESS
from datavector.labels import UNNAMED_CLASSES, Classes
from datavector.release import IMAGE_PROBABILITIES, IMAGE_WEIGHTS, PIXELS
from datavector.release.graph.onnx_graph import MAX_PROTOBUF_BYTES, WEIGHT_PREFIX
from datavector.release.graph.onnx_session import onnx_logits, open_model
from datavector.release.graph.parity_probes import ImageArray, Logits, compare_logits, generate_probes
from datavector.utils.fs import atomic_write

OPSET = 20
LUMA = (0.299, 0.587, 0.114)  # ITU-R 601, as in Pillow's greyscale conversion
FLOAT32_RELATIVE_TOLERANCE = 1e-5  # relative to the largest logit


class ServedNetwork(nn.Module):
    """A network wrapped with its preprocessing and its softmax or sigmoid.

    Args:
        classes: the network's classes. A multi-label model outputs one logit per (negative, positive) pair. A
            case-level model pools its whole batch (a case, such as a CT study) into one prediction.
    """

    def __init__(self, network: nn.Module, input: Input, classes: Classes = UNNAMED_CLASSES) -> None:
        super().__init__()
        self.network = network
        self.input = input
        self.classes = classes

    def forward(self, images: Tensor) -> tuple[Tensor, ...]:
        """Preprocess images as in training, and classify them.

        Args:
            images: uint8 RGB, shape (batch, height, width, 3); for "measured" values such as Hounsfield units, float32
                of shape (batch, height, width).
        Returns:
            One tensor per name in `output_names(classes)`. Logits and probabilities are float32, of shape (batch,
                classes) or (batch, findings). The pixels are the resized input: float32 from 0 to 255, shape (batch, 3,
                size, size).
        """
        if self.input.values == "measured":
            pixels = self._apply_window(images[:, None])
        else:
            pixels = images.permute(0, 3, 1, 2).float()
        if self.input.values == "grey":
            pixels = (pixels * torch.tensor(LUMA).reshape(1, 3, 1, 1)).sum(dim=1, keepdim=True)
        pixels = self._resize(self._make_square(pixels)).expand(-1, 3, -1, -1)
        logits = self.network(preprocess(pixels, self.input))
        if self.classes.is_multilabel:
            logits = logits[:, 1::2] - logits[:, ::2]
        if not self.classes.is_case_level:
            return logits, self._probabilities(logits), pixels
        case = log_mean_exp_pool(logits)
        shares = (SHARPNESS * logits).softmax(dim=0)
        return case, self._probabilities(case), self._probabilities(logits), shares, pixels

    def _probabilities(self, logits: Tensor) -> Tensor:
        return logits.sigmoid() if self.classes.is_multilabel else logits.softmax(dim=1)

    def _apply_window(self, values: Tensor) -> Tensor:
        """Map measured values, shape (batch, 1, height, width), to grey levels from 0 to 255."""
        if self.input.window:
            low, high = torch.tensor(self.input.window)
        else:
            ordered = self._resize(values).flatten(1).sort(dim=1).values
            low, high = (
                _percentile(ordered, percentile).reshape(-1, 1, 1, 1) for percentile in self.input.percentiles or ()
            )
            high = torch.where(high - low > CONSTANT_IMAGE_TOLERANCE * (low.abs() + high.abs()), high, low)
        clipped = torch.minimum(torch.maximum(values, low), high)
        greys: Tensor = (clipped - low) * (255 / (high - low).clamp(min=torch.finfo(torch.float32).tiny * 256))
        return greys

    def _make_square(self, pixels: Tensor) -> Tensor:
        """Pad with black or centre-crop (negative padding) to a square, unless the fit mode is "stretch"."""
        if self.input.fit == "stretch":
            return pixels
        height, width = pixels.shape[-2:]
        pad = self.input.fit == "pad"
        side = cast(int, (torch.sym_max if pad else torch.sym_min)(height, width))

        def margins(length: int) -> tuple[int, int]:
            before = (side - length) // 2 if pad else -((length - side) // 2)  # ONNX rounds negative halves differently
            return before, side - length - before

        return functional.pad(pixels, (*margins(width), *margins(height)))

    def _resize(self, pixels: Tensor) -> Tensor:
        square = (self.input.size, self.input.size)
        return functional.interpolate(pixels, square, mode="bilinear", antialias=True, align_corners=False)


def output_names(classes: Classes) -> list[str]:
    """Return the names of a model's outputs, followed by that of the internal tensor of resized pixels."""
    return ["logits", "probabilities", *([IMAGE_PROBABILITIES, IMAGE_WEIGHTS] if classes.is_case_level else []), PIXELS]


def _percentile(ordered: Tensor, percentile: float) -> Tensor:
    """A percentile of sorted values, shape (batch, values), interpolated as `numpy.percentile` does."""
    position = percentile / 100 * (ordered.shape[1] - 1)
    lower_index = int(position)
    low = ordered[:, lower_index]
    high = ordered[:, min(lower_index + 1, ordered.shape[1] - 1)]
    return low + (high - low) * (position - lower_index)


def torch_logits(served: ServedNetwork, batches: Sequence[ImageArray]) -> list[Logits]:
    """The logits that torch computes for each batch of images of one shape."""
    with torch.inference_mode():
        return [served(torch.from_numpy(images))[0].numpy() for images in batches]


def write_graph(base: BaseModelFolder, network: nn.Module, *, opset: int = OPSET) -> Path:
    """Write `graph.onnx` into a base model's folder, as the template of its releases. Takes seconds to a minute.

    The graph includes preprocessing, and has dynamic batch, height and width. Every tensor of `base.safetensors` is in
    the graph under its name, neither folded nor transposed. The file contains no local paths or stack traces. A graph
    whose logits differ from torch's is removed.

    Args:
        network: the base model's torch module; it is not modified.
        opset: the ONNX operator set, 18 to 21; older ones have no antialiased Resize.
    Returns:
        The path of the file.
    """
    if base.layout.size > MAX_PROTOBUF_BYTES:
        raise ReleaseError(
            f"the weights have {base.layout.size / 2**30:.1f} GiB, and an ONNX file holds at most 2 GiB",
            remedy="use a smaller architecture",
        )
    served = ServedNetwork(network, base.input, base.classes).eval()
    model = _export_to_onnx(served, opset)
    weights = _weights_to_inputs(model, base)
    logging.getLogger("onnxscript.optimizer").setLevel(logging.ERROR)  # warns about each constant that it cannot fold
    optimizer.optimize(model)  # three quarters of the nodes compute constants, and would double the latency
    _remove_inner_resizes(model.graph, base.input.size)
    del model.graph.outputs[-1]  # the preprocessed pixels remain as a named internal tensor
    _inputs_to_external_weights(model, base, weights)
    ClearMetadataAndDocStringPass()(model)
    model.metadata_props["base"] = base.digest
    path = base.path / BASE_GRAPH_FILE
    with atomic_write(path) as file:
        file.write(ir.to_proto(model).SerializeToString())
    try:
        _check_parity_with_torch(served, path)
    except BaseException:
        path.unlink()
        raise
    return path


def _export_to_onnx(served: ServedNetwork, opset: int) -> ir.Model:
    logging.getLogger("torch.utils.flop_counter").setLevel(logging.ERROR)  # warns that triton is missing
    # All example sizes must differ, or torch.export treats them as one dimension.
    height = served.input.size + 5
    width = served.input.size + 3
    measured = served.input.values == "measured"
    example = torch.zeros(2, height, width) if measured else torch.zeros(2, height, width, 3, dtype=torch.uint8)
    try:
        with torch.no_grad(), warnings.catch_warnings():
            warnings.simplefilter("ignore")  # deprecations inside torch's exporter
            program = torch.onnx.export(
                served,
                (example,),
                dynamo=True,
                optimize=False,  # would fuse weight tensors, which could then no longer be replaced by name
                opset_version=opset,
                input_names=["images"],
                output_names=output_names(served.classes),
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


def _remove_inner_resizes(graph: ir.Graph, size: int) -> None:
    """Leave only the preprocessing's antialiased Resize nodes, because a release replaces all of them as such.

    timm's transformers with `dynamic_img_size` resize their position embeddings, here to the size that they have.
    """
    for node in list(graph):
        if node.op_type != "Resize" or not node.attributes.get_int("antialias"):
            continue
        source, resized = node.inputs[0], node.outputs[0]
        shape = resized.shape
        if source is not None and shape is not None and shape.is_static() and source.shape == shape:
            ir.convenience.replace_all_uses_with(resized, source)
            graph.remove(node, safe=True)
        elif node.attributes.get_string("mode") != "linear" or (shape is not None and shape[2:] != (size, size)):
            raise ReleaseError(
                "the network resizes a tensor with antialiasing, which ONNX runtimes compute differently",
                remedy="use the input size of its pretraining, or another architecture",
            )


def _weights_to_inputs(model: ir.Model, base: BaseModelFolder) -> list[ir.Value]:
    """Turn the weights into graph inputs, in layout order, so that the optimiser cannot constant-fold them."""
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


def _inputs_to_external_weights(model: ir.Model, base: BaseModelFolder, weights: Sequence[ir.Value]) -> None:
    """Turn the weight inputs back into initializers, whose data stays external in `base.safetensors`."""
    del model.graph.inputs[-len(weights) :]
    for spec, value in zip(base.layout.tensors, weights, strict=True):
        value.const_value = ir.ExternalTensor(
            BASE_WEIGHTS_FILE,
            base.layout.offsets[spec.name],
            spec.elements * FLOAT.itemsize,
            ir.DataType.FLOAT,
            shape=ir.Shape(spec.shape),
            name=f"{WEIGHT_PREFIX}{spec.name}",
            base_dir=base.path,
        )
        model.graph.register_initializer(value)


def _check_parity_with_torch(served: ServedNetwork, graph: Path) -> None:
    probes = generate_probes(served.input)
    expected = torch_logits(served, probes)
    parity = compare_logits(expected, onnx_logits(open_model(graph), probes))
    largest = max(float(np.abs(logits).max()) for logits in expected)
    # With random weights the logits hardly depend on the image, so `parity.allowed` alone would be too strict.
    allowed = max(parity.allowed, FLOAT32_RELATIVE_TOLERANCE * max(1.0, largest))
    if not parity.max_abs_difference <= allowed:
        raise ReleaseError(
            f"ONNX Runtime differs from torch by {parity.max_abs_difference:.1e} in a logit, more than {allowed:.1e}",
            remedy="use another opset or architecture",
        )
