"""Tensors and metadata of the v2 inference protocol. Over HTTP, tensors are JSON, or binary after a JSON header.

https://github.com/kserve/open-inference-protocol, with Triton's extensions for binary tensors and classification.

Tests: tests/datavector/apps/serving/test_serving.py.
"""

import json
import math
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import Any

import numpy as np
from numpy.typing import NDArray

from datavector.apps.serving.memory_budget import MAX_BATCH_SIZE
from datavector.apps.serving.metrics import METRICS
from datavector.apps.serving.model_pool import ModelPool, Outputs
from datavector.artifacts.base_model import Input
from datavector.artifacts.safetensors_io import FloatArray
from datavector.errors import UsageError
from datavector.inference.predict import Model
from datavector.release import OOD_SCORE

INPUT_NAME = "images"
HEADER_LENGTH = "inference-header-content-length"  # the name of the HTTP header with the length of the JSON part
EXTENSIONS = ["binary_tensor_data", "classification"]
SEE_DOCS = "see docs/onnx.md#inputs-and-outputs"


@dataclass(frozen=True)
class InferenceRequest:
    """A parsed inference request.

    Attributes:
        id: the client's id for the request, which the response repeats.
        outputs: for each requested output, the number of top classes to return; 0 for the raw values.
        binary: the outputs to return as binary data.
    """

    images: NDArray[Any]
    id: str
    outputs: Mapping[str, int]
    binary: Sequence[str]


def datatype(input: Input) -> str:
    """Return the protocol's name for the type of a model's pixels. "Measured" means raw, as in Hounsfield units."""
    return "FP32" if input.values == "measured" else "UINT8"


def model_metadata(name: str, model: Model) -> dict[str, Any]:
    """Return the protocol's model metadata."""
    image_shape = [-1, -1] if model.input.values == "measured" else [-1, -1, 3]
    return {
        "name": name,
        "versions": [model.version],
        "platform": "onnxruntime_onnx",
        "inputs": [{"name": INPUT_NAME, "datatype": datatype(model.input), "shape": [-1, *image_shape]}],
        "outputs": [
            {"name": output, "datatype": "FP32", "shape": [_rows(output, model), len(_columns(output, model))]}
            for output in model.outputs
        ],
    }


def model_config(name: str, model: Model) -> dict[str, Any]:
    """Return Triton's model configuration.

    Shapes omit the batch dimension. The exception is a case-level model, which pools all images of a request into one
    prediction, and so cannot be batched.
    """
    metadata = model_metadata(name, model)
    is_case_level = model.classes.is_case_level

    def tensor_config(tensor: Mapping[str, Any]) -> dict[str, Any]:
        dims = tensor["shape"] if is_case_level else tensor["shape"][1:]
        return {"name": tensor["name"], "data_type": f"TYPE_{tensor['datatype']}", "dims": dims}

    return {
        "name": name,
        "platform": metadata["platform"],
        "max_batch_size": 0 if is_case_level else MAX_BATCH_SIZE,
        "input": [tensor_config(tensor) for tensor in metadata["inputs"]],
        "output": [tensor_config(tensor) for tensor in metadata["outputs"]],
    }


def repository_index(models: ModelPool) -> list[dict[str, Any]]:
    """List the served models, like Triton's repository index."""
    return [
        {"name": name, "version": served.version, "state": "READY"} for name, served in sorted(models.served.items())
    ]


def statistics(models: ModelPool, name: str = "", version: str = "") -> list[dict[str, Any]]:
    """Return the inference statistics of one model, or of all, since the server started, across versions."""
    entries = []
    for served in [models.find(name, version)] if name else models.served.values():
        images, runs, seconds = (
            METRICS.get_sample_value(f"datavector_serving_{metric}", {"model": served.name}) or 0
            for metric in ("images_total", "model_seconds_count", "model_seconds_sum")
        )
        entries.append(
            {
                "name": served.name,
                "version": served.version,
                "inference_count": int(images),
                "execution_count": int(runs),
                "inference_stats": {"compute_infer": {"count": int(runs), "ns": int(seconds * 1e9)}},
            }
        )
    return entries


def _rows(output: str, model: Model) -> int:
    """Return an output's first dimension: 1 for a case-level output, else -1 (one row per image)."""
    return 1 if model.classes.is_case_level and output in ("logits", "probabilities") else -1


def _columns(output: str, model: Model) -> Sequence[str]:
    """Return the labels of an output's columns. The one column of the out-of-distribution score has an empty label."""
    return [""] if output == OOD_SCORE else model.labels


def only_input[Tensor](inputs: Sequence[Tensor]) -> Tensor:
    """Return the input tensor of a request, which must have exactly one."""
    if len(inputs) != 1:
        raise UsageError(f"{len(inputs)} inputs were sent, but the model has one", remedy=SEE_DOCS)
    return inputs[0]


def parse_images(name: str, tensor_type: str, shape: Sequence[int], data: Any, input: Input) -> NDArray[Any]:
    """Validate an input tensor, and return it as an array of images.

    Args:
        data: a view of the raw bytes, or numbers in any nesting.
    Raises:
        UsageError: the tensor does not match the model's input.
    """
    expected_type = datatype(input)
    rank = 3 if input.values == "measured" else 4  # float32 without channels, or uint8 RGB
    is_valid_shape = len(shape) == rank and all(isinstance(size, int) and size > 0 for size in shape)
    if name != INPUT_NAME or tensor_type != expected_type or not is_valid_shape or (rank == 4 and shape[3] != 3):
        expected_shape = "[images, height, width]" if rank == 3 else "[images, height, width, 3]"
        raise UsageError(
            f"the input {name!r} is {tensor_type} of shape {list(shape)}, and the model takes "
            f"{INPUT_NAME!r}, {expected_type} of shape {expected_shape}",
            remedy=SEE_DOCS,
        )
    dtype = np.dtype("<f4" if rank == 3 else "u1")
    try:
        array = np.frombuffer(data, dtype) if isinstance(data, memoryview) else np.array(data)
        if array.size != math.prod(shape):
            raise UsageError(
                f"the shape {list(shape)} has {math.prod(shape):,} values, but {array.size:,} were sent",
                remedy=SEE_DOCS,
            )
        if not isinstance(data, memoryview):
            if array.dtype.kind not in "iuf" or (rank == 4 and not np.isin(array, np.arange(256)).all()):
                raise ValueError
            array = array.astype(dtype)
    except (ValueError, TypeError, OverflowError) as error:
        if rank == 3:
            raise UsageError("the data are not all numbers", remedy=SEE_DOCS) from error
        raise UsageError(
            "the data are not all whole numbers from 0 to 255", remedy="send pixels as they are, not scaled to 0..1"
        ) from error
    return array.reshape(shape)


def resolve_outputs(class_counts: Mapping[str, int], model: Model) -> Mapping[str, int]:
    """Validate the outputs that a request names. If it names none, return all.

    Args:
        class_counts: for each output, the number of top classes to return; 0 for the raw values.
    """
    if min(class_counts.values(), default=0) < 0:
        raise UsageError("the number of classes to name is negative", remedy=SEE_DOCS)
    if unknown := set(class_counts) - set(model.outputs):
        raise UsageError(f"the model has no output {min(unknown)!r}", remedy=f"ask for {' or '.join(model.outputs)}")
    return class_counts or dict.fromkeys(model.outputs, 0)


def select_outputs(model_outputs: Outputs, class_counts: Mapping[str, int], model: Model) -> dict[str, NDArray[Any]]:
    """Return the requested outputs: the top classes where `class_counts` is positive, else the raw values."""
    return {
        name: _top_classes(model_outputs[name], count, _columns(name, model)) if count else model_outputs[name]
        for name, count in class_counts.items()
    }


def _top_classes(values: FloatArray, count: int, labels: Sequence[str]) -> NDArray[Any]:
    """Return the `count` highest classes of each row, as strings `value:index:label`."""
    order = np.argsort(-values, kind="stable")[:, :count]
    texts = [
        [f"{row[index]:f}:{index}:{labels[index]}" for index in indices]
        for row, indices in zip(values, order, strict=True)
    ]
    return np.array(texts, object)


def describe_output(name: str, values: NDArray[Any]) -> dict[str, Any]:
    """Return the name, type and shape of an output tensor."""
    return {"name": name, "datatype": "BYTES" if values.dtype == object else "FP32", "shape": values.shape}


def serialize_tensor(values: NDArray[Any]) -> bytes:
    """Serialize an output tensor. Each string is prefixed with its length."""
    if values.dtype != object:
        return values.astype("<f4").tobytes()
    texts = [text.encode() for text in values.flat]
    return b"".join(len(text).to_bytes(4, "little") + text for text in texts)


def parse_request(body: bytearray, header_length: int | None, model: Model) -> InferenceRequest:
    """Parse the body of an HTTP inference request.

    Args:
        header_length: the length of the JSON at the start of the body, if binary tensors follow.
    """
    header = body if header_length is None else body[:header_length]
    binary_data = memoryview(body)[len(header) :]
    try:
        request = json.loads(header)
        tensor = only_input(request["inputs"])
        size = tensor.get("parameters", {}).get("binary_data_size")
        data = tensor["data"] if size is None else binary_data[:size]
        images = parse_images(str(tensor["name"]), str(tensor["datatype"]), list(tensor["shape"]), data, model.input)
        options = {str(output["name"]): output.get("parameters", {}) for output in request.get("outputs", [])}
        class_counts = resolve_outputs(
            {name: int(output.get("classification", 0)) for name, output in options.items()}, model
        )
        binary_by_default = request.get("parameters", {}).get("binary_data_output", False)
        binary = [name for name in class_counts if options.get(name, {}).get("binary_data", binary_by_default)]
        return InferenceRequest(images, str(request.get("id", "")), class_counts, binary)
    except (ValueError, TypeError, KeyError, AttributeError, OverflowError, RecursionError) as error:
        raise UsageError(
            "the request does not follow the v2 inference protocol",
            remedy=f"send an image file to /api/v1/predict, or {SEE_DOCS}",
        ) from error


def encode_response(
    name: str, model: Model, request: InferenceRequest, model_outputs: Outputs
) -> tuple[bytes, dict[str, str]]:
    """Return the body and the headers of an HTTP inference response."""
    outputs = []
    binary_data = b""
    for output_name, values in select_outputs(model_outputs, request.outputs, model).items():
        output = describe_output(output_name, values)
        if output_name in request.binary:
            content = serialize_tensor(values)
            output["parameters"] = {"binary_data_size": len(content)}
            binary_data += content
        else:
            output["data"] = values.ravel().tolist()
        outputs.append(output)
    response = {
        "model_name": name,
        "model_version": model.version,
        "parameters": parameters(model),
        "outputs": outputs,
    }
    header = json.dumps({"id": request.id, **response} if request.id else response).encode()
    headers = {"Content-Type": "application/octet-stream", HEADER_LENGTH: str(len(header))} if binary_data else {}
    return header + binary_data, {"Content-Type": "application/json", **headers}


def parameters(model: Model) -> dict[str, str]:
    """Return a model's labels (in output order), thresholds and calibrations (intercept and slope).

    Each is encoded as JSON, because the protocol's parameters are plain strings.
    """
    values = {
        "labels": model.labels,
        "thresholds": model.by_class(model.thresholds),
        "calibrations": model.by_class(model.calibrations),
    }
    return {name: json.dumps(value, ensure_ascii=False) for name, value in values.items()}
