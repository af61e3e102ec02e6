"""Merging ordinary checkpoint files, in every supported format and dtype."""

import json
import os
import shutil
import subprocess
import sys
from pathlib import Path

import numpy as np
import pytest
import torch
from safetensors import safe_open
from safetensors.torch import load_file, save_file

from datavector.errors import ArtifactError, UsageError, WrongLayout
from datavector.merge import method_names
from datavector.merge.checkpoints import checkpoint_gram_matrix, merge_checkpoints


def make_state_dict(seed, dtype=torch.float32, shift=0.0):
    generator = torch.Generator().manual_seed(seed)
    base_generator = torch.Generator().manual_seed(0)
    shapes = {"conv.weight": (4, 3, 3, 3), "fc.weight": (7, 500), "fc.bias": (7,), "bn.running_mean": (4,)}
    tensors = {
        name: (torch.randn(shape, generator=base_generator) + shift * torch.randn(shape, generator=generator)).to(dtype)
        for name, shape in shapes.items()
    }
    return tensors | {"bn.num_batches_tracked": torch.tensor(seed)}


@pytest.fixture
def files(tmp_path):
    """A folder with a base checkpoint and three checkpoints that were fine-tuned from it."""
    state_dicts = {"base": make_state_dict(0)} | {f"m{seed}": make_state_dict(seed, shift=0.01) for seed in (1, 2, 3)}
    for name, tensors in state_dicts.items():
        save_file(tensors, tmp_path / f"{name}.safetensors")
    return tmp_path


def model_paths(folder, suffix=".safetensors"):
    return [folder / f"m{seed}{suffix}" for seed in (1, 2, 3)]


def test_sum_adds_all_deltas_to_base_and_pools_batchnorm_statistics(files):
    merge_checkpoints(files / "base.safetensors", model_paths(files), files / "out.safetensors", method="sum")
    base = load_file(files / "base.safetensors")
    merged = load_file(files / "out.safetensors")
    tuned = [load_file(path) for path in model_paths(files)]
    for name in ("conv.weight", "fc.weight", "fc.bias"):
        expected = base[name].double() + sum(model[name].double() - base[name].double() for model in tuned)
        torch.testing.assert_close(merged[name], expected.float(), rtol=0, atol=1e-6)
    torch.testing.assert_close(merged["bn.running_mean"], sum(model["bn.running_mean"] for model in tuned) / 3)
    assert merged["bn.num_batches_tracked"] == 0


@pytest.mark.parametrize("dtype", [torch.float16, torch.bfloat16, torch.float64])
def test_merged_checkpoint_keeps_base_dtype(tmp_path, dtype):
    for name, tensors in {
        "base": make_state_dict(0, dtype),
        "m1": make_state_dict(1, dtype, 0.05),
        "m2": make_state_dict(2, dtype, 0.05),
    }.items():
        save_file(tensors, tmp_path / f"{name}.safetensors")
    merge_checkpoints(
        tmp_path / "base.safetensors",
        [tmp_path / "m1.safetensors", tmp_path / "m2.safetensors"],
        tmp_path / "out.safetensors",
        method="mean",
    )
    merged = load_file(tmp_path / "out.safetensors")["fc.weight"]
    tuned = [load_file(tmp_path / f"m{seed}.safetensors")["fc.weight"].double() for seed in (1, 2)]
    assert merged.dtype == dtype
    torch.testing.assert_close(merged.double(), (tuned[0] + tuned[1]) / 2, rtol=1e-2, atol=1e-2)


def test_float16_overflow_raises_and_leaves_no_output(tmp_path):
    for name, value in {"base": 0.0, "m1": 6e4, "m2": 6e4}.items():
        save_file({"fc.weight": torch.full((2, 2), value, dtype=torch.float16)}, tmp_path / f"{name}.safetensors")
    tuned = [tmp_path / "m1.safetensors", tmp_path / "m2.safetensors"]
    with pytest.raises(ArtifactError, match=r"fc\.weight overflow F16"):
        merge_checkpoints(tmp_path / "base.safetensors", tuned, tmp_path / "out.safetensors", method="sum")
    assert not (tmp_path / "out.safetensors").exists()


@pytest.mark.parametrize("method", method_names())
def test_checkpoint_merge_is_order_independent_for_every_method(files, method):
    for number, order in enumerate([model_paths(files), model_paths(files)[::-1]]):
        merge_checkpoints(files / "base.safetensors", order, files / f"{number}.safetensors", method=method)
    assert (files / "0.safetensors").read_bytes() == (files / "1.safetensors").read_bytes()


def test_pt_and_safetensors_inputs_merge_identically(files):
    for name in ("base", "m1", "m2", "m3"):
        torch.save(load_file(files / f"{name}.safetensors"), files / f"{name}.pt")
    merge_checkpoints(
        files / "base.safetensors",
        model_paths(files),
        files / "a.safetensors",
        method="ties",
        parameters={"density": 0.3},
    )
    merge_checkpoints(
        files / "base.pt",
        model_paths(files, ".pt"),
        files / "b.safetensors",
        method="ties",
        parameters={"density": 0.3},
    )
    first = load_file(files / "a.safetensors")
    second = load_file(files / "b.safetensors")
    assert all(torch.equal(first[name], second[name]) for name in first)


def test_output_metadata_records_method_parameters_and_models(files):
    merge_checkpoints(
        files / "base.safetensors", model_paths(files), files / "out.safetensors", method="dare", parameters={"seed": 3}
    )
    with safe_open(files / "out.safetensors", "np") as file:
        metadata = file.metadata()
    assert metadata["method"] == "dare"
    assert json.loads(metadata["parameters"])["seed"] == 3
    assert json.loads(metadata["models"]) == ["m1.safetensors", "m2.safetensors", "m3.safetensors"]


def test_output_keeps_base_metadata_and_sets_format_pt(files):
    save_file(load_file(files / "base.safetensors"), files / "named.safetensors", {"licence": "MIT"})
    merge_checkpoints(files / "named.safetensors", model_paths(files), files / "out.safetensors", method="mean")
    with safe_open(files / "out.safetensors", "np") as file:
        assert file.metadata().items() >= {"licence": "MIT", "format": "pt"}.items()


def test_weighted_mean_requires_and_uses_one_sample_count_per_checkpoint(files):
    merge_checkpoints(
        files / "base.safetensors",
        model_paths(files),
        files / "out.safetensors",
        method="weighted-mean",
        samples=[98, 1, 1],
    )
    tuned = [load_file(path)["fc.bias"].double() for path in model_paths(files)]
    expected = 0.98 * tuned[0] + 0.01 * tuned[1] + 0.01 * tuned[2]
    torch.testing.assert_close(load_file(files / "out.safetensors")["fc.bias"], expected.float(), rtol=0, atol=1e-6)
    with pytest.raises(UsageError, match="2 samples for 3 models"):
        merge_checkpoints(files / "base.safetensors", model_paths(files), files / "x", method="mean", samples=[1, 2])


def test_checkpoint_gram_matrix_equals_inner_products_of_deltas(files):
    base = load_file(files / "base.safetensors")
    rows = [
        torch.cat(
            [
                (load_file(path)[name] - base[name]).double().flatten()
                for name in ("conv.weight", "fc.weight", "fc.bias")
            ]
        )
        for path in model_paths(files)
    ]
    expected = torch.stack(rows) @ torch.stack(rows).T
    np.testing.assert_allclose(
        checkpoint_gram_matrix(files / "base.safetensors", model_paths(files)), expected.numpy(), rtol=1e-9
    )


def test_mismatched_checkpoint_error_names_the_tensor(files):
    tensors = load_file(files / "m1.safetensors")
    save_file(tensors | {"fc.weight": torch.zeros(8, 500)}, files / "wide.safetensors")
    save_file({name: tensor for name, tensor in tensors.items() if name != "fc.bias"}, files / "less.safetensors")
    for name, expected_message in (("wide", "fc.weight"), ("less", "fc.bias")):
        with pytest.raises(WrongLayout, match=expected_message):
            merge_checkpoints(files / "base.safetensors", [files / f"{name}.safetensors"], files / "out", method="sum")
    assert not (files / "out").exists()


@pytest.mark.parametrize(
    "content",
    [
        b"",
        b"PK\x03\x04" + b"x" * 100,
        (1 << 60).to_bytes(8, "little") + b"{}",
        (2).to_bytes(8, "little") + b"[]",
        (2).to_bytes(8, "little") + b"{",
        (62).to_bytes(8, "little") + b'{"a":{"dtype":"F32","shape":[2],"data_offsets":[0,8]}}'.ljust(62),
        (62).to_bytes(8, "little") + b'{"a":{"dtype":"F32","shape":[-1],"data_offsets":[0,-4]}}'.ljust(62) + b"x" * 9,
        (62).to_bytes(8, "little") + b'{"a":{"dtype":"F32","shape":"no","data_offsets":[0,8]}}'.ljust(62) + b"x" * 9,
    ],
)
def test_malformed_safetensors_checkpoint_is_rejected(files, content):
    (files / "odd.safetensors").write_bytes(content)
    with pytest.raises(ArtifactError):
        merge_checkpoints(files / "base.safetensors", [files / "odd.safetensors"], files / "out", method="sum")


def test_checkpoint_with_pickled_code_instead_of_weights_is_rejected(files):
    torch.save({"fc.weight": pytest.fail}, files / "module.pt")
    with pytest.raises(ArtifactError, match="no named tensors"):
        merge_checkpoints(files / "module.pt", [files / "module.pt"], files / "out", method="sum")


def prefixed(prefix, tensors):
    return {prefix + name: tensor for name, tensor in tensors.items()}


def merge_saved(folder, base, tuned, **options):
    """Save the objects with torch.save and merge them. Return the merged tensors and the notes."""
    paths = [folder / f"{index}.pth" for index in range(1 + len(tuned))]
    for path, content in zip(paths, [base, *tuned], strict=True):
        torch.save(content, path)
    result = merge_checkpoints(paths[0], paths[1:], folder / "merged.safetensors", **{"method": "mean", **options})
    return load_file(result.output), " ".join(result.notes)


def backbone(seed):
    return {
        name: tensor for name, tensor in make_state_dict(seed, shift=0.01 * seed).items() if not name.startswith("fc.")
    } | {"layers.0.weight": torch.full((3,), float(seed))}


def head(name, classes, value):
    return {f"{name}.weight": torch.full((classes, 4), value), f"{name}.bias": torch.full((classes,), value)}


@pytest.mark.parametrize("base_prefix", ["", "module.", "model."])
def test_merge_ignores_prefixes_and_loss_weights_and_keeps_base_tensor_names(tmp_path, base_prefix):
    lightning = {"state_dict": prefixed("net._orig_mod.", backbone(1)) | {"criterion.weight": torch.ones(4)}}
    tuned = [lightning, {"model": prefixed("module.", backbone(2)), "epoch": 3}, backbone(6)]
    merged, notes = merge_saved(tmp_path, prefixed(base_prefix, backbone(0)), tuned)
    assert merged.keys() == prefixed(base_prefix, backbone(0)).keys()
    assert merged[f"{base_prefix}layers.0.weight"].tolist() == [3, 3, 3]
    assert "criterion.weight" in notes


@pytest.mark.parametrize(
    ("base_head", "prefix", "new_head"),
    [
        ("fc", "", "fc"),
        ("fc", "", "fc.1"),
        ("out", "", "out"),
        ("fc", "backbone.", "head"),
        ("pooler", "vit.", "classifier"),
    ],
)
def test_replaced_heads_are_averaged_even_with_sum_method(tmp_path, base_head, prefix, new_head):
    tuned = [prefixed(prefix, backbone(seed)) | head(new_head, 2, float(seed)) for seed in (1, 3)]
    merged, notes = merge_saved(tmp_path, backbone(0) | head(base_head, 10, 9.0), tuned, method="sum")
    assert merged.keys() == backbone(0).keys() | head(new_head, 2, 0.0).keys()
    assert merged["layers.0.weight"].tolist() == [4, 4, 4]
    assert merged[f"{new_head}.weight"].tolist() == [[2] * 4] * 2
    assert "same classes" in notes


def test_heads_with_different_class_counts_are_not_merged(tmp_path):
    tuned = [backbone(1) | head("fc", 2, 1.0), backbone(3) | head("fc", 5, 1.0)]
    merged, notes = merge_saved(tmp_path, backbone(0) | head("fc", 10, 9.0), tuned)
    assert (merged["layers.0.weight"].tolist(), merged["fc.bias"].tolist()) == ([2, 2, 2], [9] * 10)
    assert "train a new head" in notes


def test_base_only_tensors_are_copied_with_a_note(tmp_path):
    base = {"state_dict": prefixed("model.", backbone(0)) | {"calibration.scale": torch.ones(1)}}
    merged, notes = merge_saved(tmp_path, base, [backbone(1), backbone(3)])
    assert (merged["model.layers.0.weight"].tolist(), merged["calibration.scale"].tolist()) == ([2, 2, 2], [1])
    assert "calibration.scale" in notes


def test_deeper_model_error_names_path_and_extra_tensors(tmp_path):
    with pytest.raises(WrongLayout, match=rf"{tmp_path}/1\.pth .*unexpected: 1 tensor \(layers\.1\.weight\)"):
        merge_saved(tmp_path, backbone(0), [backbone(1) | {"layers.1.weight": torch.ones(3)}])


@pytest.mark.parametrize("method", ["mean", "dare"])
def test_tied_weights_stay_tied_whether_or_not_a_file_stores_both_names(tmp_path, method):
    one_name = [{"embed.weight": make_state_dict(seed, shift=0.1)["fc.weight"]} for seed in (0, 1, 2)]
    both_names = [tensors | {"decoder.weight": tensors["embed.weight"]} for tensors in one_name]
    merged, _ = merge_saved(tmp_path, both_names[0], [one_name[1], both_names[2]], method=method)
    assert torch.equal(merged["embed.weight"], merged["decoder.weight"])
    assert not torch.equal(merged["embed.weight"], one_name[0]["embed.weight"])
    merged, notes = merge_saved(tmp_path, one_name[0], [one_name[1], both_names[2]], method=method)
    assert (list(merged), notes) == (["embed.weight"], "")


@pytest.mark.parametrize("name", ["out.pth", "out.pt", "pytorch_model.bin", "out.pth.tar", "out.ckpt"])
def test_output_format_follows_file_suffix_given_as_string(files, name):
    arguments = str(files / "base.safetensors"), [str(path) for path in model_paths(files)]
    expected = load_file(merge_checkpoints(*arguments, str(files / "out.safetensors")).output)
    merge_checkpoints(*arguments, str(files / "new" / name))
    saved = torch.load(files / "new" / name, weights_only=True)
    torch.testing.assert_close(saved["state_dict"] if name == "out.ckpt" else saved, expected, rtol=0, atol=0)
    assert [path.name for path in (files / "new").iterdir()] == [name]


def test_invalid_output_path_or_model_list_raises_usage_error(files):
    base = files / "base.safetensors"
    for tuned, output in (
        (model_paths(files), files / "out.onnx"),
        (model_paths(files), files),
        ([], "out"),
        (str(base), "out"),
    ):
        with pytest.raises(UsageError):
            merge_checkpoints(base, tuned, output)


def test_only_pytorch_files_need_torch(files):
    (files / "folder").mkdir()
    shutil.copy(files / "m1.safetensors", files / "folder" / "model.safetensors")
    torch.save(make_state_dict(2), files / "m2.pth")
    program = "import sys; sys.modules['torch'] = None; from datavector.commands.main import main; main()"
    command = [sys.executable, "-c", program, "merge", "--base", "base.safetensors", "folder"]
    options = {"cwd": files, "env": {**os.environ, "PYTHONPATH": str(Path(__file__).parents[3])}}
    assert subprocess.run([*command, "m2.safetensors", "-o", "out.safetensors"], check=False, **options).returncode == 0
    for model, output, culprit in [("m2.safetensors", "out.pth", "out.pth"), ("m2.pth", "new.safetensors", "m2.pth")]:
        refused = subprocess.run(
            [*command, model, "-o", output], capture_output=True, text=True, check=False, **options
        )
        assert refused.returncode == 2
        assert f"{culprit} needs torch" in refused.stderr
        assert "'.[merge,torch]'" in refused.stderr


def run_merge_command(*arguments):
    return subprocess.run(
        [sys.executable, "-m", "datavector", "merge", *map(str, arguments)], capture_output=True, text=True, check=False
    )


def test_merge_command_merges_and_compares_checkpoints(files):
    base = files / "base.safetensors"
    plot = files / "cosines.png"
    merge_process = run_merge_command(
        "--base", base, "--method", "ties", "--param", "density=0.2", *model_paths(files), "-o", files / "out"
    )
    assert (merge_process.returncode, merge_process.stderr) == (0, "")
    assert "ties of 3 models" in merge_process.stdout
    compare_process = run_merge_command("--base", base, "--compare", "--plot", plot, *model_paths(files))
    assert compare_process.returncode == 0
    assert "1.000" in compare_process.stdout
    assert "m3.safetensors" in compare_process.stdout
    assert plot.read_bytes().startswith(b"\x89PNG")


@pytest.mark.parametrize(
    ("arguments", "exit_code", "expected_message"),
    [
        (["--method", "tise"], 2, "did you mean 'ties'"),
        (["--method", "ties", "--param", "densty=0.2"], 2, "did you mean 'density'"),
        (["--param", "scale"], 2, "not name=number"),
    ],
)
def test_merge_command_reports_invalid_arguments_without_traceback(files, arguments, exit_code, expected_message):
    process = run_merge_command(
        "--base", files / "base.safetensors", *arguments, *model_paths(files), "-o", files / "out"
    )
    assert process.returncode == exit_code
    assert expected_message in process.stderr
    assert "Traceback" not in process.stderr
    missing = run_merge_command("--base", files / "absent.safetensors", *model_paths(files), "-o", files / "out")
    assert missing.returncode == 1
    assert "absent.safetensors" in missing.stderr


@pytest.mark.parametrize("output", ["base.safetensors", "m2.safetensors", "link.safetensors", "sub/../m1.safetensors"])
def test_output_path_that_overwrites_an_input_is_rejected(files, output):
    (files / "sub").mkdir()
    (files / "link.safetensors").symlink_to("m3.safetensors")
    before = (files / output).read_bytes()
    with pytest.raises(UsageError, match="would replace the input"):
        merge_checkpoints(files / "base.safetensors", model_paths(files), files / output)
    assert (files / output).read_bytes() == before


@pytest.mark.parametrize("output", ["shard.safetensors", "model.safetensors"])
def test_output_path_that_overwrites_or_shadows_a_shard_is_rejected(files, output):
    folder = files / "sharded"
    folder.mkdir()
    shutil.copy(files / "base.safetensors", folder / "shard.safetensors")
    index = {"weight_map": dict.fromkeys(make_state_dict(0), "shard.safetensors")}
    (folder / "model.safetensors.index.json").write_text(json.dumps(index))
    with pytest.raises(UsageError, match="would replace the input"):
        merge_checkpoints(folder, model_paths(files), folder / output)
    for _ in ("new", "existing"):
        assert merge_checkpoints(folder, model_paths(files), folder / "merged.safetensors").output.is_file()


def test_output_path_that_overwrites_base_model_weights_is_rejected(small_base, files):
    with pytest.raises(UsageError, match="would replace the input"):
        merge_checkpoints(small_base.path, model_paths(files), small_base.path / "base.safetensors")


@pytest.mark.parametrize("method", ["mean", "rescaled-mean"])
def test_nan_error_names_checkpoint_and_tensor(files, method):
    tensors = load_file(files / "m2.safetensors")
    tensors["fc.weight"][0, 0] = float("nan")
    save_file(tensors, files / "diverged.safetensors")
    with pytest.raises(ArtifactError, match=r"diverged\.safetensors has NaN or infinity in fc\.weight"):
        merge_checkpoints(
            files / "base.safetensors",
            [*model_paths(files), files / "diverged.safetensors"],
            files / "out.pt",
            method=method,
        )


def test_lora_adapter_error_advises_merge_and_unload(files):
    save_file({"base_model.model.fc.lora_A.weight": torch.ones(2, 3)}, files / "adapter_model.safetensors")
    with pytest.raises(WrongLayout) as caught:
        merge_checkpoints(files / "base.safetensors", [files / "adapter_model.safetensors"], files / "out.pt")
    assert "merge_and_unload" in caught.value.remedy


def test_paths_may_start_with_a_tilde(files, monkeypatch):
    monkeypatch.setenv("HOME", str(files))
    merge_checkpoints("~/base.safetensors", ["~/m1.safetensors", "~/m2.safetensors"], "~/out.safetensors")
    assert (files / "out.safetensors").is_file()
