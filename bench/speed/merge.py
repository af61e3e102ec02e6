"""Time and memory of the merge methods, beside reading and writing the same bytes, and beside mergekit.

`python -m bench.speed.merge` prints three tables: every method on 8 vectors of ViT-B/16's size, both tools as whole
processes on 8 checkpoints of that size, and memory at 8 and 200 vectors of a small model. mergekit (PyPI, LGPL) is
installed in an environment of its own; where that fails, its columns are missing.
"""

import json
import os
import shutil
import subprocess
import sys
import tempfile
import time
from collections.abc import Mapping, Sequence
from pathlib import Path

import numpy as np
from safetensors.numpy import load_file, save_file

from bench.common.resources import Usage, measure_command, resident_mib
from datavector.artifacts.base_model import BaseModelFolder, Input, save_base
from datavector.artifacts.safetensors_io import FLOAT, FloatArray, write_tensors
from datavector.merge import MergeInput, merge_vector_files, method_names

VIT_WIDTH = 768
VIT_DEPTH = 12
VIT_TOKENS = 197
VIT_PATCH = 16
CHUNK_BYTES = 1 << 20
REPEATS = 3
MERGEKIT_VERSION = "0.1.5"
MERGEKIT_VENV = Path.home() / ".cache" / "datavector" / "bench" / "mergekit"
COPY_BASELINE = "read+write"
# A method and its parameters, and mergekit's with the same definition. For dare, only the distribution is the same.
EQUIVALENT_METHODS: tuple[tuple[str, dict[str, float], str, dict[str, float | bool]], ...] = (
    ("mean", {}, "linear", {"weight": 1.0}),
    ("sum", {}, "task_arithmetic", {"weight": 1.0}),
    ("ties", {"density": 0.2}, "ties", {"weight": 1.0, "density": 0.2}),
    ("dare", {"density": 0.5}, "dare_linear", {"weight": 1.0, "density": 0.5}),
    ("model-stock", {}, "model_stock", {}),
)


def main() -> None:
    with tempfile.TemporaryDirectory(prefix="dv-bench-") as folder:
        root = Path(folder)
        base, vectors = _write_base_and_vectors(root / "vit", 8, vit_shapes())
        _compare_methods(base, vectors)
        _compare_with_mergekit(root / "checkpoints", base, vectors)
        _compare_vector_counts(root / "small")


def vit_shapes() -> dict[str, tuple[int, ...]]:
    """Tensors like ViT-B/16's (arXiv 2010.11929): 86.6 million values with 1000 classes."""
    shapes: dict[str, tuple[int, ...]] = {
        "conv_proj.weight": (VIT_WIDTH, 3, VIT_PATCH, VIT_PATCH),
        "conv_proj.bias": (VIT_WIDTH,),
        "class_token": (1, 1, VIT_WIDTH),
        "pos_embedding": (1, VIT_TOKENS, VIT_WIDTH),
        "ln.weight": (VIT_WIDTH,),
        "ln.bias": (VIT_WIDTH,),
        "head.weight": (1000, VIT_WIDTH),
        "head.bias": (1000,),
    }
    for layer in range(VIT_DEPTH):
        for name, outputs, inputs in (("qkv", 3, 1), ("out", 1, 1), ("mlp.0", 4, 1), ("mlp.3", 1, 4)):
            shapes[f"layer_{layer:02}.{name}.weight"] = (outputs * VIT_WIDTH, inputs * VIT_WIDTH)
            shapes[f"layer_{layer:02}.{name}.bias"] = (outputs * VIT_WIDTH,)
        for name in ("ln_1", "ln_2"):
            shapes |= {f"layer_{layer:02}.{name}.{kind}": (VIT_WIDTH,) for kind in ("weight", "bias")}
    return shapes


def small_shapes() -> Mapping[str, tuple[int, ...]]:
    """A million values, a tenth of them in small tensors."""
    return {"body.weight": (900, 1000)} | {f"layer_{index:02}.weight": (50, 100) for index in range(20)}


def _compare_methods(base: BaseModelFolder, vectors: list[Path]) -> None:
    total_bytes = base.layout.size * (len(vectors) + 2)
    print(f"\n8 vectors of ViT-B/16's size: {total_bytes / 2**20:,.0f} MiB read and written; best of {REPEATS}")
    print(f"{'':18}{'wall s':>8}{'CPU s':>8}{'ratio':>8}{'peak RSS MiB':>14}   goal: mean and sum 1.5, RSS 128 MB")
    baseline_seconds = 0.0
    for method in (COPY_BASELINE, *method_names()):
        wall, cpu, rss = min(_measure_in_child(method, base.path, *vectors) for _ in range(REPEATS))
        if method == COPY_BASELINE:
            baseline_seconds = wall
        print(f"{method:18}{wall:8.2f}{cpu:8.2f}{wall / baseline_seconds:8.2f}{rss:14.0f}", flush=True)


def _compare_with_mergekit(folder: Path, base: BaseModelFolder, vectors: list[Path]) -> None:
    """Merge the same checkpoints with both tools, each as a whole process."""
    folder.mkdir()
    shutil.copy(base.path / "base.safetensors", folder / "base.safetensors")
    pretrained = load_file(folder / "base.safetensors")
    models = [folder / f"model-{index}.safetensors" for index in range(len(vectors))]
    for model, vector in zip(models, vectors, strict=True):
        save_file({name: pretrained[name] + change for name, change in load_file(vector).items()}, model)
    os.sync()  # or the first measurements would share the disk with these writes
    program = _install_mergekit()
    print(f"\n8 checkpoints of ViT-B/16's size, whole processes, one run each; mergekit {MERGEKIT_VERSION}")
    if not program:
        print("mergekit could not be installed")
    print(f"{'':14}{'datavector s':>14}{'RSS MiB':>9}{'mergekit s':>12}{'RSS MiB':>9}{'times':>7}{'difference':>12}")
    for method, parameters, mergekit_method, mergekit_parameters in EQUIVALENT_METHODS:
        output = folder / "merged.safetensors"
        command = [sys.executable, "-m", "datavector", "merge", "--base", str(folder / "base.safetensors")]
        for key, value in parameters.items():
            command += ["--param", f"{key}={value}"]
        usage = measure_command([*command, "--method", method, *map(str, models), "-o", str(output)])
        line = f"{method:14}{usage.wall_seconds:14.2f}{usage.peak_mib:9.0f}"
        if program:
            config = folder / "config.yaml"
            mergekit_output = folder / "mergekit"
            config.write_text(json.dumps(_mergekit_config(mergekit_method, mergekit_parameters, folder, models)))
            mergekit = measure_command([str(program), str(config), str(mergekit_output)])
            expected = load_file(next(mergekit_output.glob("*.safetensors")))
            merged = load_file(output)
            difference = max(float(np.abs(expected[name] - merged[name]).max()) for name in merged)
            speedup = mergekit.wall_seconds / usage.wall_seconds
            line += f"{mergekit.wall_seconds:12.2f}{mergekit.peak_mib:9.0f}{speedup:7.1f}{difference:12.1e}"
            shutil.rmtree(mergekit_output)
        print(line, flush=True)
    shutil.rmtree(folder)


def _mergekit_config(
    method: str, settings: dict[str, float | bool], folder: Path, models: Sequence[Path]
) -> dict[str, object]:
    config: dict[str, object] = {
        "merge_method": method,
        "models": [{"model": str(path), "parameters": settings} for path in models],
        "dtype": "float32",
    }
    if method != "linear":
        config["base_model"] = str(folder / "base.safetensors")
    if method in ("task_arithmetic", "dare_linear"):
        config["parameters"] = {"normalize": False}
    return config


def _install_mergekit() -> Path | None:
    """Return mergekit's program for arbitrary checkpoints, which the first run installs; None if that fails."""
    program = MERGEKIT_VENV / "bin" / "mergekit-pytorch"
    python = MERGEKIT_VENV / "bin" / "python"
    uv = Path(sys.executable).parent / "uv"
    if not program.is_file():
        subprocess.run([uv, "venv", "--quiet", MERGEKIT_VENV], check=False)
        subprocess.run(
            [uv, "pip", "install", "--quiet", "--python", python, f"mergekit=={MERGEKIT_VERSION}"], check=False
        )
    return program if program.is_file() else None


def _compare_vector_counts(root: Path) -> None:
    print("\nA small model of a million values: peak RSS in MiB, and wall seconds")
    print(f"{'':18}{'N = 8':>8}{'N = 200':>9}{'8: s':>8}{'200: s':>8}")
    base, vectors = _write_base_and_vectors(root, 200, small_shapes())
    for method in method_names():
        few, many = (_measure_in_child(method, base.path, *vectors[:count]) for count in (8, 200))
        memory = f"{few.peak_mib:8.0f}{many.peak_mib:9.0f}"
        print(f"{method:18}{memory}{few.wall_seconds:8.2f}{many.wall_seconds:8.2f}", flush=True)


def _write_base_and_vectors(
    root: Path, hospitals: int, shapes: Mapping[str, tuple[int, ...]]
) -> tuple[BaseModelFolder, list[Path]]:
    random = np.random.default_rng(0)
    tensors: dict[str, FloatArray] = {
        name: random.standard_normal(shape, dtype=FLOAT) * np.float32(0.02) for name, shape in shapes.items()
    }
    base = save_base(
        root / "base",
        name="bench",
        architecture="none",
        classes=("a", "b"),
        input=Input(224, (0.5, 0.5, 0.5), (0.5, 0.5, 0.5)),
        head_seed=0,
        pretrained="",
        tensors=tensors,
    )
    names = [spec.name for spec in base.layout.tensors]
    paths = [root / f"{index}.safetensors" for index in range(hospitals)]
    for index, path in enumerate(paths):  # the base's values, shifted and scaled, are random enough
        write_tensors(path, base.vector_layout, (np.roll(tensors[name], index + 1) * FLOAT.type(0.1) for name in names))
    return base, paths


def _measure_in_child(method: str, base: Path, *vectors: Path) -> Usage:
    """Measure one merge, without the start of Python, in a process of its own."""
    command = [sys.executable, "-m", "bench.speed.merge", method, str(base), *map(str, vectors)]
    result = subprocess.run(command, check=True, capture_output=True, text=True)
    return Usage(*map(float, result.stdout.split()[-3:]))


def _merge_and_print_usage(method: str, base_path: Path, *vectors: Path) -> None:
    """The child's side of `_measure_in_child`."""
    base = BaseModelFolder.load(base_path)
    output = base.path / "output"
    inputs = [MergeInput(path, f"sha256:{path.stem:0>64}") for path in vectors]
    wall_start = time.perf_counter()
    cpu_start = time.process_time()
    if method == COPY_BASELINE:
        _read_and_write(base, vectors, output)
    else:
        merge_vector_files(base, inputs, method, {}, output)
    print(time.perf_counter() - wall_start, time.process_time() - cpu_start, resident_mib(os.getpid(), peak=True))
    output.unlink()


def _read_and_write(base: BaseModelFolder, vectors: Sequence[Path], output: Path) -> None:
    """Read all vectors and the base model, and write and sync one file of that size. No merge can do less."""
    buffer = memoryview(bytearray(CHUNK_BYTES))
    for path in vectors:
        with path.open("rb", buffering=0) as file:
            while file.readinto(buffer):
                pass
    with (base.path / "base.safetensors").open("rb", buffering=0) as source, output.open("wb", buffering=0) as target:
        while count := source.readinto(buffer):
            target.write(buffer[:count])
        os.fsync(target.fileno())


if __name__ == "__main__":
    if len(sys.argv) > 1:
        _merge_and_print_usage(sys.argv[1], *map(Path, sys.argv[2:]))
    else:
        main()
