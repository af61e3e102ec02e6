"""Write a merged checkpoint in the format that its file name implies."""

import json
import tempfile
from collections.abc import Iterable, Iterator, Mapping
from contextlib import contextmanager
from pathlib import Path
from typing import Any, BinaryIO

import numpy as np
from numpy.typing import NDArray

from datavector.artifacts.base_model import BASE_DESCRIPTION_FILE, BASE_WEIGHTS_FILE
from datavector.artifacts.safetensors_io import FloatArray
from datavector.checkpoints import DTYPES, StoredTensor, find_checkpoint_file, load_checkpoint, split_key
from datavector.checkpoints.locate import STANDARD_FILES, choose_checkpoint_name, read_shard_index
from datavector.errors import ArtifactError, UsageError
from datavector.utils.extras import requires_extra
from datavector.utils.fs import atomic_write, write_at
from datavector.utils.paths import exists, is_dir, is_file

PYTORCH_SUFFIXES = (".pt", ".pth", ".bin", ".ckpt", ".pth.tar", ".pt.tar")
UNSUPPORTED_SUFFIXES = (".onnx", ".npz", ".npy", ".h5", ".keras", ".gguf", ".pkl", ".json", ".zip")


def in_storage_order(tensors: Mapping[str, StoredTensor]) -> dict[str, StoredTensor]:
    """Sort tensors as safetensors does: by dtype, widest first, then by name."""
    dtypes = list(DTYPES)
    return {name: tensors[name] for name in sorted(tensors, key=lambda name: (dtypes.index(tensors[name].dtype), name))}


class SafetensorsWriter:
    """Write a safetensors file slice by slice, in any order and from several threads.

    Args:
        templates: by name, a tensor with the dtype and shape to write.
    """

    def __init__(self, file: BinaryIO, templates: Mapping[str, StoredTensor], metadata: Mapping[str, str]) -> None:
        self._descriptor = file.fileno()
        self._entries: dict[str, dict[str, Any]] = {}
        offset = 0
        for name, tensor in in_storage_order(templates).items():
            end = offset + tensor.nbytes
            self._entries[name] = {"dtype": tensor.dtype, "shape": tensor.shape, "data_offsets": [offset, end]}
            offset = end
        header = json.dumps({"__metadata__": metadata, **self._entries}, separators=(",", ":")).encode()
        # The format: the header's length in 8 bytes, the JSON header padded to a multiple of 8, then the data.
        header += b" " * (-len(header) % 8)
        self._data_start = 8 + len(header)
        write_at(self._descriptor, len(header).to_bytes(8, "little") + header, 0)

    def write_slice(self, values: FloatArray, tensor: str, start: int) -> None:
        """Write values into the flattened tensor named `tensor`, from index `start` on, converted to its dtype.

        Raises:
            ArtifactError: a value is not finite in that dtype.
        """
        dtype = self._entries[tensor]["dtype"]
        with np.errstate(over="ignore"):
            converted = values.astype(DTYPES[dtype], copy=False)
        if not np.isfinite(converted).all():
            raise ArtifactError(
                f"the merged weights of {tensor} overflow {dtype}",
                remedy="give a base and models in float32, or use the method mean",
            )
        self.write_unconverted(converted, tensor, start)

    def write_unconverted(self, values: NDArray[Any], tensor: str, start: int = 0) -> None:
        """Write values that already have the tensor's dtype."""
        offset = self._data_start + self._entries[tensor]["data_offsets"][0] + start * values.itemsize
        write_at(self._descriptor, values.reshape(-1).view(np.uint8).data, offset)


def require_not_an_input(output: Path, inputs: Iterable[Path]) -> None:
    """Raise UsageError if writing `output` would change what one of the inputs loads as, also through a link."""
    for source in inputs:
        path, _ = split_key(source)
        is_input_file = exists(output) and any(output.samefile(file) for file in _input_files(path))
        if is_input_file or _would_take_precedence(output, path):
            raise UsageError(f"the output {output} would replace the input {source}", remedy="give another output file")


def _would_take_precedence(output: Path, folder: Path) -> bool:
    """Return True if `output` would become the checkpoint of `folder`, as model.safetensors does beside shards."""
    if output.name not in STANDARD_FILES or is_file(folder / BASE_DESCRIPTION_FILE):
        return False
    if not (is_dir(output.parent) and is_dir(folder) and output.parent.samefile(folder)):
        return False
    return choose_checkpoint_name([output.name, find_checkpoint_file(folder).name], str(folder)) == output.name


def _input_files(path: Path) -> list[Path]:
    """Return the existing files of a base model, a checkpoint with its shards, or a data vector."""
    if is_file(path / BASE_DESCRIPTION_FILE):
        return [file for file in (path / BASE_DESCRIPTION_FILE, path / BASE_WEIGHTS_FILE) if exists(file)]
    if not exists(path):
        return []
    file = find_checkpoint_file(path)
    return [file, *read_shard_index(file).values()] if file.suffix == ".json" else [file]


@contextmanager
def safetensors_target(output: Path) -> Iterator[Path]:
    """Yield the path at which to write safetensors. If `output` names a PyTorch file, convert to it afterwards.

    Raises:
        UsageError: `output` cannot be written in the format that its name implies. Raised before the block runs.
    """
    if is_dir(output):
        raise UsageError(f"{output} is a folder", remedy=f"give a file, such as {output / 'model.safetensors'}")
    if output.name.lower().endswith(UNSUPPORTED_SUFFIXES):
        raise UsageError(f"{output}: cannot write a {output.suffix} file", remedy="give a .safetensors or .pth file")
    if not output.name.lower().endswith(PYTORCH_SUFFIXES):
        yield output
        return
    with requires_extra("merge,torch", f"writing {output} needs torch, unlike writing a .safetensors file"):
        import torch

        from datavector.checkpoints.torch_tensors import to_torch
    output.parent.mkdir(parents=True, exist_ok=True)
    with tempfile.TemporaryDirectory(dir=output.parent, prefix=f".{output.name}.") as folder:
        intermediate = Path(folder) / "merged.safetensors"
        yield intermediate
        state_dict = {name: to_torch(tensor) for name, tensor in load_checkpoint(intermediate).tensors.items()}
    with atomic_write(output) as file:
        torch.save({"state_dict": state_dict} if output.suffix.lower() == ".ckpt" else state_dict, file)
