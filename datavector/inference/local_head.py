"""A hospital's *local head*: a second head on a release's backbone, fitted on the hospital's own images.

It reveals who was a patient, so it is never uploaded, and its files have mode 0600. In an ONNX graph it is a copy of
the nodes from the head on, which ends in the output LOCAL_PROBABILITIES. The release's own outputs do not change.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass
from pathlib import Path
from zipfile import BadZipFile

import numpy as np
import onnx
from google.protobuf.message import DecodeError
from onnx import numpy_helper

from datavector.artifacts.safetensors_io import FloatArray
from datavector.errors import ReleaseError
from datavector.release import LOCAL_PROBABILITIES, MODEL_FILE, local_model_path
from datavector.release.graph.onnx_graph import WEIGHT_PREFIX, add_branch
from datavector.utils.fs import atomic_write

PREFIX = LOCAL_PROBABILITIES.removesuffix("probabilities")  # of the copied tensors
REMEDY = "remove it; `datavector release fetch` exports the local head of the release that it fetches"


@dataclass(frozen=True, eq=False)
class LocalHead:
    """The weight and bias, by their names in the base model, for the release `version`."""

    version: str
    tensors: Mapping[str, FloatArray]

    @classmethod
    def read(cls, path: Path) -> LocalHead:
        """Read a file of `write`, or only the head of a file of `export`, whose graph is not signed."""
        try:
            if path.suffix == ".npz":
                with np.load(path) as file:
                    return cls(path.stem, dict(file))
            model = onnx.load(path, load_external_data=False)
            prefix = PREFIX + WEIGHT_PREFIX
            copies = [tensor for tensor in model.graph.initializer if tensor.name.startswith(prefix)]
            return cls(
                _version(model), {copy.name.removeprefix(prefix): numpy_helper.to_array(copy) for copy in copies}
            )
        except (OSError, ValueError, EOFError, BadZipFile, DecodeError) as error:
            raise ReleaseError(f"{path} cannot be read ({error})", remedy=REMEDY) from error

    def write(self, path: Path) -> None:
        """Write the tensors to `VERSION.npz`."""
        with atomic_write(path, mode=0o600) as file:
            np.savez(file, **self.tensors)  # type: ignore[arg-type]  # NumPy 2.1 would store `allow_pickle`

    def export(self, release: Path) -> None:
        """Write the release's model with this head beside the release."""
        with atomic_write(local_model_path(release), mode=0o600) as file:
            file.write(self.add_to((release / MODEL_FILE).read_bytes()))

    def add_to(self, content: bytes) -> bytes:
        """Return an ONNX model with the further output. Raise ReleaseError if it is of another release."""
        try:
            model = onnx.load_from_string(content)
        except DecodeError as error:
            raise ReleaseError("the release's model is damaged", remedy="fetch the release again") from error
        graph = model.graph
        tensors = {WEIGHT_PREFIX + name: values for name, values in self.tensors.items()}
        shapes = {tensor.name: tuple(tensor.dims) for tensor in graph.initializer}
        fits = bool(tensors) and all(shapes.get(name) == values.shape for name, values in tensors.items())
        if _version(model) != self.version or not fits:
            raise ReleaseError(f"the local head of {self.version!r} does not fit {_version(model)}", remedy=REMEDY)
        add_branch(graph, tensors, PREFIX)
        graph.output.append(next(output for output in graph.output if output.name == "probabilities"))
        graph.output[-1].name = LOCAL_PROBABILITIES
        return bytes(model.SerializeToString())


def _version(model: onnx.ModelProto) -> str:
    return next((entry.value for entry in model.metadata_props if entry.key == "version"), "")
