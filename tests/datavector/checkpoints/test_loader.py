"""The checkpoint loader reads what torch and safetensors write, and never executes code."""

import argparse
import collections
import io
import json
import pickle
import struct
import tarfile
import zipfile
from pathlib import Path

import numpy as np
import pytest
import torch
from safetensors.torch import save_file
from torch import nn

from datavector.checkpoints import load_checkpoint
from datavector.checkpoints.torch_tensors import to_torch
from datavector.errors import ArtifactError

SAVE_OPTIONS = {
    "zip": {},
    "stream": {"_use_new_zipfile_serialization": False},
}
in_every_format = pytest.mark.parametrize("options", SAVE_OPTIONS.values(), ids=SAVE_OPTIONS)
STATE = {"conv.weight": torch.arange(6.0).reshape(2, 3), "conv.bias": torch.ones(2)}


class AttributeDict(dict):
    """Like Lightning's class for hyperparameters."""


class CreatesFile:
    """Unpickling this object with a plain unpickler creates a file."""

    def __init__(self, path):
        self.path = path

    def __reduce__(self):
        return Path.touch, (self.path,)


def assert_loads(source, expected):
    loaded = {name: to_torch(tensor) for name, tensor in load_checkpoint(source).tensors.items()}
    torch.testing.assert_close(loaded, dict(expected), rtol=0, atol=0)


@in_every_format
def test_every_dtype_and_memory_layout_loads_unchanged(tmp_path, options):
    values = torch.arange(120.0).reshape(2, 3, 4, 5)
    dtypes = (torch.float64, torch.float16, torch.bfloat16, torch.int64, torch.int8, torch.uint8, torch.bool)
    state = {str(dtype): values.to(dtype) for dtype in dtypes} | {
        "channels_last": values.to(torch.bfloat16, memory_format=torch.channels_last),
        "transposed": values.transpose(0, 3),
        "view": values[1, 1:],
        "strided": values[:, ::2, 1],
        "expanded": torch.ones(1).expand(4),
        "scalar": torch.tensor(3.0),
        "empty": torch.zeros(0, 3),
        "parameter": nn.Parameter(values),
    }
    torch.save(state, tmp_path / "w.pth", **options)
    assert_loads(tmp_path / "w.pth", state)
    for name in ("channels_last", "transposed", "view", "torch.float16"):
        buffer = np.empty(17, np.float32)
        load_checkpoint(tmp_path / "w.pth").tensors[name].read_slice(buffer, 9)
        assert buffer.tolist() == state[name].flatten()[9:26].tolist()


def save_as_tar(file):
    """Write the format that torch.save had until 2017."""

    class Pickler(pickle.Pickler):
        def persistent_id(self, value):
            return "7" if isinstance(value, torch.Tensor) else None

    def pickled(*values):
        return b"".join(pickle.dumps(value, 2) for value in values)

    content = io.BytesIO()
    Pickler(content, 2).dump(collections.OrderedDict(weight=torch.ones(1)))
    data = struct.pack("<q7f", 7, *range(7))
    members = {
        "storages": pickled(1, (5, "cpu", torch.FloatStorage)) + data + pickled([]),
        "tensors": pickled(1, (7, 5, None)) + struct.pack("<i4x5q", 2, 2, 3, 3, 1, 1),
        "pickle": content.getvalue(),
    }
    with tarfile.open(file, "w", format=tarfile.PAX_FORMAT) as archive:
        for name, member in members.items():
            header = tarfile.TarInfo(name)
            header.size = len(member)
            archive.addfile(header, io.BytesIO(member))


def save_with_protocol_4(file):
    torch.save({"weight": torch.arange(1.0, 7.0).reshape(2, 3)}, file, pickle_protocol=4)


def save_module_as_before_1_6(file):
    module = nn.Linear(3, 2, bias=False)
    module.weight.data = torch.arange(1.0, 7.0).reshape(2, 3)
    torch.save(module, file, **SAVE_OPTIONS["stream"])


@pytest.mark.parametrize("save", [save_as_tar, save_with_protocol_4, save_module_as_before_1_6])
def test_format_that_torch_cannot_load_safely_loads_after_the_remedy(tmp_path, save):
    file = tmp_path / "w.pth"
    save(file)
    with pytest.raises(ArtifactError) as error:
        load_checkpoint(file)
    assert str(file) in error.value.message
    assert "torch.load(FILE, weights_only=False)" in error.value.remedy

    content = torch.load(file, weights_only=False)
    torch.save(content.state_dict() if isinstance(content, nn.Module) else content, file)
    assert_loads(file, {"weight": torch.arange(1.0, 7.0).reshape(2, 3)})


def test_checkpoint_that_was_zipped_again_loads_unchanged(tmp_path):
    torch.save(STATE, tmp_path / "w.pth")
    with (
        zipfile.ZipFile(tmp_path / "w.pth") as source,
        zipfile.ZipFile(tmp_path / "zipped.pth", "w", zipfile.ZIP_DEFLATED) as target,
    ):
        for name in source.namelist():
            target.writestr(name, source.read(name))
    assert_loads(tmp_path / "zipped.pth", STATE)


@in_every_format
def test_only_tied_weights_compare_equal(tmp_path, options):
    weight = torch.ones(2, 2)
    state = {"weight": weight, "tied": weight.detach(), "copy": weight.clone(), "transposed": weight.T}
    torch.save(state, tmp_path / "w.pth", **options)
    tensors = load_checkpoint(tmp_path / "w.pth").tensors
    assert [name for name, tensor in tensors.items() if tensor == tensors["weight"]] == ["weight", "tied"]


@in_every_format
def test_training_state_and_pickled_objects_beside_the_weights_are_skipped(tmp_path, options):
    cyclic = AttributeDict(path=Path("data"), classes={"a", "b"})
    cyclic["parent"] = cyclic
    checkpoint = {
        "args": argparse.Namespace(lr=0.1),
        "config": cyclic,
        "history": collections.defaultdict(list, loss=collections.deque([np.float64(0.5)])),
        "class_counts": np.arange(3),
        "losses": {Path("a.png"): 0.5},
        "best": torch.tensor(0.9),
        "optimizer": {"state": {"conv.weight": {"exp_avg": torch.ones(2)}}},
        "state_dict": STATE,
    }
    torch.save(checkpoint, tmp_path / "last.ckpt", **options)
    assert_loads(tmp_path / "last.ckpt", STATE)
    assert load_checkpoint(tmp_path / "last.ckpt").notes == ()
    with pytest.raises(pickle.UnpicklingError):  # the caller's own torch.load is left without stand-ins
        torch.load(tmp_path / "last.ckpt", weights_only=True)


@in_every_format
def test_loading_never_executes_code(tmp_path, options, monkeypatch):
    monkeypatch.setenv("TORCH_FORCE_NO_WEIGHTS_ONLY_LOAD", "1")
    marker = tmp_path / "marker"
    torch.save({"state_dict": STATE, "callback": CreatesFile(marker)}, tmp_path / "w.pth", **options)
    assert_loads(tmp_path / "w.pth", STATE)
    torch.save(CreatesFile(marker), tmp_path / "only.pth", **options)
    (tmp_path / "plain.pth").write_bytes(pickle.dumps(CreatesFile(marker)))
    for name in ("only.pth", "plain.pth"):
        with pytest.raises(ArtifactError):
            load_checkpoint(tmp_path / name)
    assert not marker.exists()

    pickle.loads((tmp_path / "plain.pth").read_bytes())  # the control
    assert marker.exists()


def test_pickled_module_loads_as_its_state_dict(tmp_path):
    network = nn.Sequential(collections.OrderedDict(model=nn.Conv2d(1, 2, 3, bias=False), norm=nn.BatchNorm2d(2)))
    network.register_buffer("cache", torch.ones(2), persistent=False)
    torch.save({"model": network}, tmp_path / "w.pt")
    assert_loads(tmp_path / "w.pt", network.state_dict())


def test_ema_weights_are_noted_and_selectable_by_key(tmp_path):
    ema = {name: tensor + 1 for name, tensor in STATE.items()}
    file = tmp_path / "run#1.pth"
    torch.save({"state_dict_ema": ema, "state_dict": STATE}, file)
    assert_loads(file, STATE)
    assert f"{file}#state_dict_ema" in load_checkpoint(file).notes[0]
    assert_loads(f"{file}#state_dict_ema", ema)
    with pytest.raises(ArtifactError, match="state_dict_ema, state_dict"):
        load_checkpoint(f"{file}#ema")


@pytest.mark.parametrize(("stem", "suffix"), [("model", "safetensors"), ("pytorch_model", "bin"), ("other", "bin")])
def test_checkpoint_loads_from_folder_or_shard_index(tmp_path, stem, suffix):
    save = save_file if suffix == "safetensors" else torch.save
    torch.save(argparse.Namespace(), tmp_path / "training_args.bin")
    save(STATE, tmp_path / f"{stem}.{suffix}")
    assert_loads(tmp_path, STATE)

    (tmp_path / f"{stem}.{suffix}").unlink()
    shards = {name: f"{stem}-0000{number}-of-00002.{suffix}" for number, name in enumerate(STATE, 1)}
    for name, shard in shards.items():
        save({name: STATE[name]}, tmp_path / shard)
    with pytest.raises(ArtifactError, match="no shard index"):
        load_checkpoint(tmp_path)
    index = tmp_path / f"{stem}.{suffix}.index.json"
    index.write_text(json.dumps({"weight_map": shards}))
    assert_loads(tmp_path, STATE)
    assert_loads(index, STATE)

    (tmp_path / shards["conv.bias"]).unlink()
    with pytest.raises(ArtifactError, match=f"missing: {shards['conv.bias']}"):
        load_checkpoint(tmp_path)


def test_checkpoint_format_is_detected_from_content_not_suffix(tmp_path):
    save_file(STATE, tmp_path / "w.pth")
    torch.save(STATE, tmp_path / "w.safetensors")
    assert_loads(tmp_path / "w.pth", STATE)
    assert_loads(tmp_path / "w.safetensors", STATE)


@in_every_format
def test_truncated_checkpoint_error_names_the_path(tmp_path, options):
    file = tmp_path / "w.pth"
    torch.save(STATE, file, **options)
    content = file.read_bytes()
    for length in [*range(0, len(content), 37), len(content) - 1]:
        file.write_bytes(content[:length])
        with pytest.raises(ArtifactError) as error:
            load_checkpoint(file)
        assert str(file) in error.value.message


@pytest.mark.parametrize("tensor", [torch.ones(2).to_sparse(), torch.ones(2, device="meta")], ids=["sparse", "meta"])
def test_sparse_or_meta_tensor_raises_instead_of_being_dropped(tmp_path, tensor):
    torch.save(STATE | {"odd.weight": tensor}, tmp_path / "w.pth")
    with pytest.raises(ArtifactError, match=r"odd\.weight"):
        load_checkpoint(tmp_path / "w.pth")


@pytest.mark.parametrize(
    ("name", "content", "remedy"),
    [
        ("model.safetensors", "version https://git-lfs.github.com/spec/v1\n", "git lfs pull"),
        ("adapter_config.json", "{}", "merge_and_unload"),
        ("model.safetensors.index.json", "{}", "index of a sharded checkpoint"),
        ("model.safetensors.index.json", '{"weight_map": {"a": "../a.bin"}}', "index of a sharded checkpoint"),
    ],
)
def test_folder_without_usable_weights_raises_with_remedy(tmp_path, name, content, remedy):
    (tmp_path / name).write_text(content)
    with pytest.raises(ArtifactError) as error:
        load_checkpoint(tmp_path)
    assert remedy in error.value.remedy


@pytest.mark.parametrize("content", [(STATE, {"epoch": 3}), [7, torch.ones(1), {"model": STATE}]])
def test_state_dict_is_found_in_a_tuple_or_list(tmp_path, content):
    torch.save(content, tmp_path / "model.pth")
    assert_loads(tmp_path / "model.pth", STATE)


def test_second_state_dict_of_a_tuple_is_selected_by_its_index(tmp_path):
    torch.save(({"other": torch.ones(1)}, STATE), tmp_path / "model.pth")
    assert "model.pth#1" in load_checkpoint(tmp_path / "model.pth").notes[0]
    assert_loads(f"{tmp_path / 'model.pth'}#1", STATE)


def test_file_without_crc32_checksums_loads(tmp_path):
    torch.serialization.set_crc32_options(False)
    try:
        torch.save(STATE, tmp_path / "model.pth")
    finally:
        torch.serialization.set_crc32_options(True)
    assert_loads(tmp_path / "model.pth", STATE)
