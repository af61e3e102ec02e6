"""Reads a release's ONNX file, and gives the graph of an older format today's tensors, outputs and metadata."""

from pathlib import Path

import onnx
from google.protobuf.message import DecodeError
from onnx import helper

from datavector.errors import ReleaseError
from datavector.release import MODEL_FILE, OOD_SCORE, PIXELS
from datavector.release.lineage import model_metadata, read_description

FIRST_FORMAT_METADATA = ("calibrated_sha256", "calibration", "evaluation")  # only datavector-release/2 has these


def load_graph(release: Path, content: bytes | None = None) -> onnx.ModelProto:
    """Return a release's model. It has the tensor `pixels`, and declares the score of its detector, if it has one.

    Args:
        content: the bytes of `1/model.onnx`, if they have been read and verified.
    Raises:
        ReleaseError: the file is damaged.
        OSError: the file is missing or unreadable.
    """
    file = release / MODEL_FILE
    try:
        model = onnx.load_from_string(file.read_bytes() if content is None else content)
    except DecodeError as error:
        raise ReleaseError(
            f"{file} is no ONNX model", remedy="check it with `datavector verify`, or fetch the release again"
        ) from error
    metadata = {entry.key: entry.value for entry in model.metadata_props}
    if FIRST_FORMAT_METADATA[0] in metadata:
        _name_pixels(model.graph)
        kept = {key: value for key, value in metadata.items() if key not in FIRST_FORMAT_METADATA}
        helper.set_model_props(model, {**kept, "input": model_metadata(read_description(release))["input"]})
    declare_ood_score(model.graph)  # formats up to 6 only compute it
    return model


def declare_ood_score(graph: onnx.GraphProto) -> None:
    """Make the detector's score an output, if the graph computes one."""
    is_computed = any(OOD_SCORE in node.output for node in graph.node)
    if is_computed and all(output.name != OOD_SCORE for output in graph.output):
        graph.output.append(helper.make_tensor_value_info(OOD_SCORE, onnx.TensorProto.FLOAT, ["batch", 1]))


def _name_pixels(graph: onnx.GraphProto) -> None:
    """Rename the result of the graph's first Resize."""
    resized = next((node.output[0] for node in graph.node if node.op_type == "Resize"), None)
    for node in graph.node:
        for names in (node.input, node.output):
            names[:] = [PIXELS if name == resized else name for name in names]
