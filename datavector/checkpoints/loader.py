"""Open a checkpoint in any supported format. The format is detected from the content, not from the file name."""

import hashlib
import json
from collections.abc import Mapping
from dataclasses import dataclass, field, replace
from pathlib import Path
from pickle import UnpicklingError

from safetensors import SafetensorError, safe_open

from datavector.checkpoints.locate import ACCEPTED_PATHS, find_checkpoint_file, read_shard_index, split_key
from datavector.checkpoints.stored_tensor import DTYPES, StoredTensor
from datavector.errors import ArtifactError
from datavector.utils.console import format_list
from datavector.utils.extras import requires_extra
from datavector.utils.fs import sha256_file

GIT_LFS_POINTER = b"version https://git-lfs"
ZIP_MAGIC = b"PK\x03\x04"  # torch.save since PyTorch 1.6
LEGACY_MAGIC = 0x1950A86A20F9469CFC6C.to_bytes(10, "little")  # before that
TAR_MAGIC = b"ustar"  # until 2017, as in torchvision's first ImageNet weights
TAR_MAGIC_OFFSET = 257
COPY_AGAIN = "download or copy it again"
SAVE_STATE_DICT = "save the weights with torch.save(model.state_dict(), FILE), or as .safetensors"
SAVE_AGAIN = (
    "ask its author for a .safetensors file. Only if you trust it with running any code, open it with "
    "torch.load(FILE, weights_only=False), and torch.save its state dict"
)


@dataclass(frozen=True)
class Checkpoint:
    """The named tensors of a checkpoint.

    Attributes:
        path: the file, shard index or folder that was opened.
        key: the dotted key of `tensors` within the file, such as "state_dict"; "" if they are at its top level.
        metadata: the `__metadata__` of a safetensors header.
        notes: messages for the user about choices that were made while loading.
    """

    path: Path
    tensors: Mapping[str, StoredTensor]
    key: str = ""
    metadata: Mapping[str, str] = field(default_factory=dict)
    notes: tuple[str, ...] = ()

    def sha256(self) -> str:
        """Return the SHA-256 of the file; for shards, that of their digests concatenated in name order."""
        digests = [sha256_file(file) for file in sorted({tensor.path for tensor in self.tensors.values()})]
        return digests[0] if len(digests) == 1 else hashlib.sha256("".join(digests).encode()).hexdigest()


def load_checkpoint(source: str | Path) -> Checkpoint:
    """Open a checkpoint, without executing code from it.

    Args:
        source: a safetensors or PyTorch file, a shard index, or a folder with one of these. A suffix `#KEY` selects
            the tensors under that dotted key, as in `model_best.pth.tar#state_dict_ema`.

    Raises:
        ArtifactError: the checkpoint is missing, damaged, or has no named tensors.
        UsageError: it is a PyTorch file, and torch is not installed.
    """
    path, key = split_key(source)
    file = find_checkpoint_file(path)
    checkpoint = _load_shards(file, key) if file.suffix == ".json" else _load_file(file, key)
    if not checkpoint.tensors:
        raise ArtifactError(f"{file} has no named tensors that can be loaded safely", remedy=SAVE_STATE_DICT)
    return replace(checkpoint, path=path)


def _load_shards(index: Path, key: str) -> Checkpoint:
    shard_files = read_shard_index(index)
    shards = {file: _load_file(file, "") for file in sorted(set(shard_files.values()))}
    tensors = {}
    metadata: dict[str, str] = {}
    for name, file in shard_files.items():
        if name not in shards[file].tensors:
            raise ArtifactError(f"{file} lacks the tensor {name}, which {index.name} lists", remedy=COPY_AGAIN)
        tensors[name] = shards[file].tensors[name]
    for shard in shards.values():
        metadata.update(shard.metadata)
    return Checkpoint(index, _select(tensors, key, index), key, metadata)


def _load_file(file: Path, key: str) -> Checkpoint:
    with file.open("rb") as stream:
        first_bytes = stream.read(512)
    if not first_bytes:
        raise ArtifactError(f"{file} is empty", remedy=COPY_AGAIN)
    if first_bytes.startswith(GIT_LFS_POINTER):
        raise ArtifactError(f"{file} is a Git LFS pointer, not the weights", remedy="run `git lfs pull` in its folder")
    if first_bytes[8:9] == b"{":  # the JSON header follows its own length
        return _load_safetensors(file, key)
    is_zip = first_bytes.startswith(ZIP_MAGIC)
    if is_zip or LEGACY_MAGIC in first_bytes[:32]:
        return _load_pytorch(file, key, is_zip=is_zip)
    if first_bytes.startswith(TAR_MAGIC, TAR_MAGIC_OFFSET):
        raise ArtifactError(
            f"{file} is a tar archive, which torch cannot load safely", remedy=f"unpack it; or, {SAVE_AGAIN}"
        )
    raise ArtifactError(f"{file} is neither a safetensors file nor from torch.save", remedy=ACCEPTED_PATHS)


def _load_safetensors(file: Path, key: str) -> Checkpoint:
    try:
        with safe_open(file, "np"), file.open("rb") as stream:  # safe_open validates the header
            header_length = int.from_bytes(stream.read(8), "little")
            header = json.loads(stream.read(header_length))
    except SafetensorError as error:
        raise ArtifactError(
            f"{file} is a truncated or damaged safetensors file ({error})", remedy=COPY_AGAIN
        ) from error
    metadata = header.pop("__metadata__", None) or {}
    tensors = {}
    for name, entry in header.items():
        if entry["dtype"] not in DTYPES:
            raise ArtifactError(
                f"{file}: {name} has the unsupported dtype {entry['dtype']}", remedy="give unquantised weights"
            )
        offset = 8 + header_length + entry["data_offsets"][0]
        tensors[name] = StoredTensor(file, entry["dtype"], tuple(entry["shape"]), offset)
    return Checkpoint(file, _select(tensors, key, file), key, metadata)


def _load_pytorch(file: Path, key: str, *, is_zip: bool) -> Checkpoint:
    with requires_extra("merge,torch", f"reading {file} needs torch, unlike reading a .safetensors file"):
        from datavector.checkpoints.pytorch_file import read_pytorch_file
        from datavector.checkpoints.state_dict import flatten, select_state_dict
        from datavector.checkpoints.torch_tensors import from_torch
    try:
        content = read_pytorch_file(file, is_zip=is_zip)
        other_keys: list[str] = []
        if not key:
            key, other_keys = select_state_dict(content)
        state_dict = _select(flatten(content), key, file)
        tensors = {name: from_torch(tensor, name, file) for name, tensor in state_dict.items()}
    except ArtifactError:
        raise
    except Exception as error:  # unpickling damaged bytes can raise nearly anything
        # torch wraps the reason for a refusal in paragraphs of advice.
        cause = error.__context__ if isinstance(error.__context__, UnpicklingError) else error
        raise ArtifactError(
            f"{file} is truncated, damaged or unsupported ({type(cause).__name__}: {str(cause)[:200]})",
            remedy=f"{COPY_AGAIN}; or, {SAVE_AGAIN}",
        ) from error
    notes = []
    if other_keys:
        notes.append(f"{file}: using {key}, not {format_list(other_keys)}; to choose, give {file}#{other_keys[0]}")
    return Checkpoint(file, tensors, key, notes=tuple(notes))


def _select[T](tensors: dict[str, T], key: str, file: Path) -> dict[str, T]:
    """Return the tensors under a dotted key, named relative to it."""
    if not key:
        return tensors
    prefix = f"{key}."
    selected = {name.removeprefix(prefix): tensor for name, tensor in tensors.items() if name.startswith(prefix)}
    if not selected:
        top_level = list(dict.fromkeys(name.partition(".")[0] for name in tensors))
        raise ArtifactError(f"{file} has no tensors under {key!r}", remedy=f"its keys are: {format_list(top_level, 8)}")
    return selected
