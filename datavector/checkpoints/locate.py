"""Resolve the path that a user gave to the files of a checkpoint."""

import json
from collections.abc import Collection
from pathlib import Path

from datavector.errors import ArtifactError
from datavector.utils.console import format_list
from datavector.utils.paths import exists, is_dir, is_file

INDEX_SUFFIX = ".index.json"
CHECKPOINT_SUFFIXES = (".safetensors", ".pth", ".pt", ".bin", ".ckpt", ".pth.tar")
# What transformers, timm and OpenCLIP write, in their order of preference.
STANDARD_FILES = (
    "model.safetensors",
    "model.safetensors.index.json",
    "pytorch_model.bin",
    "pytorch_model.bin.index.json",
    "open_clip_model.safetensors",
    "open_clip_pytorch_model.bin",
)
TRAINING_STATE_FILES = ("training_args", "optimizer", "scheduler", "scaler", "rng_state")
ACCEPTED_PATHS = "give a .safetensors or PyTorch file, the index of a sharded checkpoint, or a save_pretrained folder"


def split_key(source: str | Path) -> tuple[Path, str]:
    """Split `FILE#KEY` into the path and the key. The key is "" if there is none, or if `#` is part of a file name."""
    path = Path(source)
    name, _, key = path.name.rpartition("#")
    if not name or exists(path):
        return path, ""
    return path.with_name(name), key


def find_checkpoint_file(path: Path) -> Path:
    """Return the checkpoint file or shard index in a folder, or `path` itself if it is a file."""
    if is_file(path):
        return path
    if not is_dir(path):
        problem = "is not a regular file" if exists(path) else "does not exist"
        raise ArtifactError(f"{path} {problem}", remedy=ACCEPTED_PATHS)
    return path / choose_checkpoint_name([file.name for file in path.iterdir() if is_file(file)], str(path))


def choose_checkpoint_name(names: Collection[str], location: str) -> str:
    """Choose the checkpoint file or shard index among the files of the folder or repository `location`."""
    for name in STANDARD_FILES:
        if name in names:
            return name
    if "adapter_config.json" in names:
        raise ArtifactError(
            f"{location} contains a PEFT adapter, not the weights of a model",
            remedy="save the full model with model.merge_and_unload().save_pretrained(FOLDER)",
        )
    names = sorted(name for name in names if not name.startswith((".", *TRAINING_STATE_FILES)))
    indexes = [name for name in names if name.endswith(INDEX_SUFFIX)]
    candidates = indexes or [name for name in names if name.endswith(CHECKPOINT_SUFFIXES)]
    if not candidates:
        raise ArtifactError(
            f"{location} has no model.safetensors or other checkpoint file", remedy="give the weights file itself"
        )
    if len(candidates) > 1:
        raise ArtifactError(
            f"{location} has several checkpoint files and no shard index: {format_list(candidates)}",
            remedy="give one of the files",
        )
    return candidates[0]


def list_shard_names(index: Path) -> set[str]:
    """Return the names of the files that a shard index lists. They need not exist."""
    return {shard.name for shard in _parse_shard_index(index).values()}


def read_shard_index(index: Path) -> dict[str, Path]:
    """Return the shard file of each tensor, by the tensor's name. All shards must exist."""
    shards = _parse_shard_index(index)
    missing = sorted(shard.name for shard in set(shards.values()) if not is_file(shard))
    if missing:
        raise ArtifactError(
            f"{index} lists shards that are missing: {format_list(missing)}",
            remedy=f"download or copy them into {index.parent}",
        )
    return shards


def _parse_shard_index(index: Path) -> dict[str, Path]:
    try:
        weight_map = json.loads(index.read_bytes())["weight_map"]
        return {name: index.with_name(shard) for name, shard in weight_map.items()}
    except (ValueError, KeyError, TypeError, AttributeError) as error:
        raise ArtifactError(
            f"{index} is not a shard index: it needs a weight_map that names files in the same folder",
            remedy=ACCEPTED_PATHS,
        ) from error
