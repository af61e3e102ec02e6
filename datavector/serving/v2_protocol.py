"""The tensors of the v2 inference protocol over HTTP: in JSON, or in binary behind a JSON header.

https://github.com/kserve/open-inference-protocol, with Triton's extensions for binary tensors and classification.
"""

from __future__ import annotations

import json
import math
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import Any, TypeVar

import numpy as np
from numpy.typing import NDArray

from datavector.artifacts.base_model import Input
from datavector.artifacts.safetensors_io import FloatArray
from datavector.errors import UsageError
from datavector.release import UNFAMILIAR
from datavector.release.predict import Model
from datavector.serving.memory_budget import TOGETHER
from datavector.serving.metrics import METRICS
from datavector.serving.model_pool import OUTPUTS, Models, Outputs

INPUT = "images"
HEADER_LENGTH = "inference-header-content-length"
EXTENSIONS = ["binary_tensor_data", "classification"]  # of the protocol, that the server has
DOCUMENTED = "see `Inputs and outputs` in docs/inference.md"

Tensor = TypeVar("Tensor")


@dataclass(frozen=True)
class Question:
    """A request's images, and how it wants the answer.

    Attributes:
        id: the client's name for the request, which the answer repeats.
        outputs: as `wanted_outputs` returns them.
        binary: those of them that it wants in binary.
    """

    images: NDArray[Any]
    id: str
    outputs: Mapping[str, int]
    binary: Sequence[str]


def datatype(input: Input) -> str:
    """The protocol's name for the type of a model's pixels."""
    return "FP32" if input.values == "measured" else "UINT8"


def describe(name: str, model: Model) -> dict[str, Any]:
    """A model's metadata, as the protocol has them."""
    sides = [-1, -1] if model.input.values == "measured" else [-1, -1, 3]
    return {
        "name": name,
        "versions": [model.version],
        "platform": "onnxruntime_onnx",
        "inputs": [{"name": INPUT, "datatype": datatype(model.input), "shape": [-1, *sides]}],
        "outputs": [
            {"name": each, "datatype": "FP32", "shape": [_rows(each, model), len(_columns(each, model))]}
            for each in model.outputs
        ],
    }


def configure(name: str, model: Model) -> dict[str, Any]:
    """A model's configuration, as Triton tells it. Sizes leave the batch out, but those of cases, which have none."""
    told, of_cases = describe(name, model), model.classes.is_case_level
    tensors = {
        kind: [
            {"name": each["name"], "data_type": f"TYPE_{each['datatype']}", "dims": each["shape"][not of_cases :]}
            for each in told[f"{kind}s"]
        ]
        for kind in ("input", "output")
    }
    return {"name": name, "platform": told["platform"], "max_batch_size": 0 if of_cases else TOGETHER, **tensors}


def index(models: Models) -> list[dict[str, Any]]:
    """The models that answer, as Triton lists its repository."""
    return [{"name": name, "version": each.version, "state": "READY"} for name, each in sorted(models.served.items())]


def statistics(models: Models, name: str = "", version: str = "") -> list[dict[str, Any]]:
    """The answers of a model, or of all, since the server's start. Former versions count, too."""
    found = []
    for each in [models.find(name, version)] if name else models.served.values():
        images, runs, seconds = (
            METRICS.get_sample_value(f"datavector_serving_{metric}", {"model": each.name}) or 0
            for metric in ("images_total", "model_seconds_count", "model_seconds_sum")
        )
        found.append(
            {
                "name": each.name,
                "version": each.version,
                "inference_count": int(images),
                "execution_count": int(runs),
                "inference_stats": {"compute_infer": {"count": int(runs), "ns": int(seconds * 1e9)}},
            }
        )
    return found


def _rows(output: str, model: Model) -> int:
    """The number of an output's rows: 1 for what is said of a case, else -1 for one for each image."""
    return 1 if model.classes.is_case_level and output in OUTPUTS else -1


def _columns(output: str, model: Model) -> Sequence[str]:
    """The labels of an output's columns. That of UNFAMILIAR has none."""
    return [""] if output == UNFAMILIAR else model.labels


def only_input(inputs: Sequence[Tensor]) -> Tensor:
    """The tensor of a request that has one, as models want it."""
    if len(inputs) != 1:
        raise UsageError(f"{len(inputs)} inputs came, and the model has one", remedy=DOCUMENTED)
    return inputs[0]


def images_of(name: str, kind: str, shape: Sequence[int], data: Any, input: Input) -> NDArray[Any]:
    """The images of a tensor.

    Args:
        data: its values: a view of their bytes, or numbers, in any nesting.
    Raises:
        UsageError: it is not as the model's input.
    """
    wanted, sides = datatype(input), 3 if input.values == "measured" else 4
    fits = len(shape) == sides and all(isinstance(each, int) and each > 0 for each in shape)
    if name != INPUT or kind != wanted or not fits or (sides == 4 and shape[3] != 3):
        usual = "[images, height, width]" if sides == 3 else "[images, height, width, 3]"
        raise UsageError(
            f"the input {name!r} is {kind} of shape {list(shape)}, and the model takes {INPUT!r}, {wanted} of shape "
            f"{usual}",
            remedy=DOCUMENTED,
        )
    values = np.dtype("<f4" if sides == 3 else "u1")
    try:
        found = np.frombuffer(data, values) if isinstance(data, memoryview) else np.array(data)
        if found.size != math.prod(shape):
            raise UsageError(
                f"the shape {list(shape)} has {math.prod(shape):,} values, and {found.size:,} came", remedy=DOCUMENTED
            )
        if not isinstance(data, memoryview):
            if found.dtype.kind not in "iuf" or (sides == 4 and not np.isin(found, np.arange(256)).all()):
                raise ValueError
            found = found.astype(values)
    except (ValueError, TypeError, OverflowError) as error:
        if sides == 3:
            raise UsageError("the data are not all numbers", remedy=DOCUMENTED) from error
        raise UsageError(
            "the data are not all whole numbers from 0 to 255", remedy="send pixels as they are, not scaled to 0..1"
        ) from error
    return found.reshape(shape)


def wanted_outputs(named: Mapping[str, int], model: Model) -> Mapping[str, int]:
    """The outputs that a request names, or all.

    Args:
        named: for each output the number of classes that it should name instead of numbers; 0 for numbers.
    """
    if min(named.values(), default=0) < 0:
        raise UsageError("the number of classes to name is negative", remedy=DOCUMENTED)
    if unknown := set(named) - set(model.outputs):
        raise UsageError(f"the model has no output {min(unknown)!r}", remedy=f"ask for {' or '.join(model.outputs)}")
    return named or dict.fromkeys(model.outputs, 0)


def choose(answers: Outputs, outputs: Mapping[str, int], model: Model) -> dict[str, NDArray[Any]]:
    """The answers that a request wants, by output.

    Args:
        outputs: as `wanted_outputs` returns them.
    """
    return {
        name: _best(answers[name], most, _columns(name, model)) if most else answers[name]
        for name, most in outputs.items()
    }


def _best(values: FloatArray, most: int, labels: Sequence[str]) -> NDArray[Any]:
    """The classes with the highest values of each image, as texts `value:index:label`."""
    order = np.argsort(-values, kind="stable")[:, :most]
    texts = [[f"{row[at]:f}:{at}:{labels[at]}" for at in best] for row, best in zip(values, order, strict=True)]
    return np.array(texts, object)


def describe_output(name: str, values: NDArray[Any]) -> dict[str, Any]:
    """The name, type and shape of an answer's output."""
    return {"name": name, "datatype": "BYTES" if values.dtype == object else "FP32", "shape": values.shape}


def in_binary(values: NDArray[Any]) -> bytes:
    """An output's values in binary. Each text comes behind its length."""
    if values.dtype != object:
        return values.astype("<f4").tobytes()
    texts = [text.encode() for text in values.flat]
    return b"".join(len(text).to_bytes(4, "little") + text for text in texts)


def read_question(body: bytearray, header_length: int | None, model: Model) -> Question:
    """The question in the body of an HTTP request.

    Args:
        header_length: length of the JSON at the body's start, if binary tensors follow it.
    """
    header = body if header_length is None else body[:header_length]
    rest = memoryview(body)[len(header) :]
    try:
        asked = json.loads(header)
        tensor = only_input(asked["inputs"])
        size = tensor.get("parameters", {}).get("binary_data_size")
        data = tensor["data"] if size is None else rest[:size]
        images = images_of(str(tensor["name"]), str(tensor["datatype"]), list(tensor["shape"]), data, model.input)
        options = {str(each["name"]): each.get("parameters", {}) for each in asked.get("outputs", [])}
        wanted = wanted_outputs({name: int(each.get("classification", 0)) for name, each in options.items()}, model)
        usual = asked.get("parameters", {}).get("binary_data_output", False)
        binary = [name for name in wanted if options.get(name, {}).get("binary_data", usual)]
        return Question(images, str(asked.get("id", "")), wanted, binary)
    except (ValueError, TypeError, KeyError, AttributeError, OverflowError, RecursionError) as error:
        raise UsageError(
            "the request is none of the v2 inference protocol",
            remedy=f"send an image file to /predict, or {DOCUMENTED}",
        ) from error


def write_answer(name: str, model: Model, question: Question, answers: Outputs) -> tuple[bytes, dict[str, str]]:
    """Body and headers of the answer to a question."""
    outputs, tail = [], b""
    for each, values in choose(answers, question.outputs, model).items():
        output = describe_output(each, values)
        if each in question.binary:
            content = in_binary(values)
            output["parameters"] = {"binary_data_size": len(content)}
            tail += content
        else:
            output["data"] = values.ravel().tolist()
        outputs.append(output)
    said = {
        "model_name": name,
        "model_version": model.version,
        "parameters": parameters(model),
        "outputs": outputs,
    }
    header = json.dumps({"id": question.id, **said} if question.id else said).encode()
    headers = {"Content-Type": "application/octet-stream", HEADER_LENGTH: str(len(header))} if tail else {}
    return header + tail, {"Content-Type": "application/json", **headers}


def parameters(model: Model) -> dict[str, str]:
    """A model's labels, in the order of the outputs, its thresholds, and intercept and slope of its calibrations.

    Each is JSON, as parameters are plain text.
    """
    told = {
        "labels": model.labels,
        "thresholds": model.by_class(model.thresholds),
        "calibrations": model.by_class(model.calibrations),
    }
    return {name: json.dumps(value, ensure_ascii=False) for name, value in told.items()}
