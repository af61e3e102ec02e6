"""Read the three container formats of `torch.save` without torch.

- zip, since PyTorch 1.6: `data.pkl`, and one uncompressed member per storage.
- stream, before that: five pickles in a row, then the storages.
- tar, until 2017: still the format of torchvision's first ImageNet weights.
"""

import io
import math
import os
import struct
import tarfile
import zipfile
from dataclasses import dataclass, replace
from pathlib import Path
from typing import IO, Any

from datavector.checkpoints.stored_tensor import DTYPES, StoredTensor
from datavector.checkpoints.unpickler import InertUnpickler, PickledTensor, StorageRef, storage_dtype
from datavector.errors import ArtifactError

ZIP_MAGIC = b"PK\x03\x04"
ZIP_MEMBER_HEADER = struct.Struct("<26xHH")  # ends with the lengths of the member's name and of its extra field
STREAM_MAGIC = 0x1950A86A20F9469CFC6C.to_bytes(10, "little")
TAR_MAGIC = b"ustar"
TAR_MAGIC_OFFSET = 257
SAVE_STATE_DICT = "save the weights with torch.save(model.state_dict(), FILE), or as .safetensors"


@dataclass(frozen=True)
class PyTorchFile:
    """An unpickled file.

    Attributes:
        content: the saved object, as `InertUnpickler` yields it.
        byte_ranges: the position of each storage's data in the file, by the storage's key.
    """

    path: Path
    content: Any
    byte_ranges: dict[str, range]

    def locate(self, tensor: PickledTensor) -> StoredTensor:
        """Return the location of a tensor's data.

        Raises:
            ValueError: the tensor's dtype is unsupported, or the tensor does not lie within its storage.
        """
        dtype = tensor.storage.dtype
        if dtype is None:
            raise ValueError("a tensor has an unsupported dtype")
        numbers = (tensor.storage.start, tensor.start, *tensor.shape, *tensor.strides)
        if not all(isinstance(number, int) and number >= 0 for number in numbers):
            raise ValueError("a tensor has an invalid shape")
        byte_range = self.byte_ranges[tensor.storage.key]
        itemsize = DTYPES[dtype].itemsize
        offset = byte_range.start + (tensor.storage.start + tensor.start) * itemsize
        if 0 in tensor.shape:
            return StoredTensor(self.path, dtype, tensor.shape, offset)
        last_index = sum((length - 1) * stride for length, stride in zip(tensor.shape, tensor.strides, strict=True))
        if offset + (last_index + 1) * itemsize > min(byte_range.stop, self.path.stat().st_size):
            raise ValueError("the data of a tensor is incomplete")
        return StoredTensor(self.path, dtype, tensor.shape, offset, None if _is_contiguous(tensor) else tensor.strides)


def read_pytorch_file(path: Path) -> PyTorchFile | None:
    """Unpickle a file that `torch.save` wrote; return None for any other file. Damage may raise any exception."""
    with path.open("rb") as file:
        first_bytes = file.read(512)
        file.seek(0)
        if first_bytes.startswith(ZIP_MAGIC):
            return _read_zip(path, file)
        if STREAM_MAGIC in first_bytes[:32]:
            return _read_stream(path, file)
        if first_bytes.startswith(TAR_MAGIC, TAR_MAGIC_OFFSET):
            return _read_tar(path, file)
    return None


def _is_contiguous(tensor: PickledTensor) -> bool:
    return all(
        length == 1 or tensor.strides[axis] == math.prod(tensor.shape[axis + 1 :])
        for axis, length in enumerate(tensor.shape)
    )


def _read_zip(path: Path, file: IO[bytes]) -> PyTorchFile | None:
    with zipfile.ZipFile(file) as archive:
        members = {member.filename.partition("/")[2]: member for member in archive.infolist()}
        if "data.pkl" not in members:
            return None
        if "constants.pkl" in members:
            raise ArtifactError(
                f"{path} is a TorchScript program, not a checkpoint",
                remedy="if you trust it, save its weights with torch.save(torch.jit.load(FILE).state_dict(), NEW_FILE)",
            )
        if "byteorder" in members and _read_member(archive, file, members["byteorder"]) != b"little":
            raise ArtifactError(f"{path} was saved on a big-endian machine", remedy="save it as .safetensors")
        unpickler = InertUnpickler(io.BytesIO(_read_member(archive, file, members["data.pkl"])))
    content = unpickler.load()
    byte_ranges = {}
    for key in unpickler.storages:
        member = members[f"data/{key}"]
        if member.compress_type != zipfile.ZIP_STORED:
            raise ArtifactError(f"{path} was unpacked and zipped again", remedy=f"load it, and {SAVE_STATE_DICT}")
        start = _seek_member(file, member)
        byte_ranges[key] = range(start, start + member.file_size)
    return PyTorchFile(path, content, byte_ranges)


def _read_member(archive: zipfile.ZipFile, file: IO[bytes], member: zipfile.ZipInfo) -> bytes:
    if member.CRC or member.compress_type != zipfile.ZIP_STORED:
        return archive.read(member)
    _seek_member(file, member)  # saved after `set_crc32_options(False)`, so zipfile would reject it
    return file.read(member.file_size)


def _seek_member(file: IO[bytes], member: zipfile.ZipInfo) -> int:
    """Seek to the data of a zip member, and return that position."""
    file.seek(member.header_offset)
    name_length, extra_length = ZIP_MEMBER_HEADER.unpack(file.read(ZIP_MEMBER_HEADER.size))
    return file.seek(name_length + extra_length, os.SEEK_CUR)


def _read_stream(path: Path, file: IO[bytes]) -> PyTorchFile:
    for _ in ("magic number", "format version", "system information"):
        _unpickle(file)
    unpickler = InertUnpickler(file)
    content = unpickler.load()
    byte_ranges = {key: _skip_storage(file, unpickler.storages[key].dtype) for key in _unpickle(file)}
    return PyTorchFile(path, content, byte_ranges)


def _read_tar(path: Path, file: IO[bytes]) -> PyTorchFile | None:
    with tarfile.open(fileobj=file, mode="r:") as archive:
        offsets = {member.name: member.offset_data for member in archive}
    if not offsets.keys() >= {"storages", "tensors", "pickle"}:
        return None

    file.seek(offsets["storages"])
    storages = {}
    byte_ranges = {}
    for _ in range(_unpickle(file)):
        storage_id, _device, storage_class = _unpickle(file)
        storage = StorageRef(str(storage_id), storage_dtype(storage_class))
        storages[storage_id] = storage
        byte_ranges[storage.key] = _skip_storage(file, storage.dtype)
    for view_id, storage_id, start, _length in _unpickle(file):
        storages[view_id] = replace(storages[storage_id], start=start)

    file.seek(offsets["tensors"])
    tensors = {}
    for _ in range(_unpickle(file)):
        tensor_id, storage_id, _tensor_class = _unpickle(file)
        (dimensions,) = struct.unpack("<i4x", file.read(8))
        shape = _read_integers(file, dimensions)
        strides = _read_integers(file, dimensions)
        (start,) = _read_integers(file, 1)
        tensors[tensor_id] = PickledTensor(storages[storage_id], start, shape, strides)

    file.seek(offsets["pickle"])
    return PyTorchFile(path, InertUnpickler(file, tensors).load(), byte_ranges)


def _unpickle(file: IO[bytes]) -> Any:
    return InertUnpickler(file).load()


def _read_integers(file: IO[bytes], count: int) -> tuple[int, ...]:
    return struct.unpack(f"<{count}q", file.read(8 * count))


def _skip_storage(file: IO[bytes], dtype: str | None) -> range:
    """Seek past a storage, which is its element count followed by its data. Return the position of the data."""
    if dtype is None:
        raise ValueError("a tensor has an unsupported dtype")
    (length,) = _read_integers(file, 1)
    start = file.tell()
    return range(start, file.seek(length * DTYPES[dtype].itemsize, os.SEEK_CUR))
