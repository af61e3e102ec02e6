"""The inference table of `bench.speed.gpu`: `predict` and `serve`, beside the graph and the decoders alone."""

import json
import re
import subprocess
import sys
import time
from collections import Counter
from collections.abc import Callable, Sequence
from concurrent.futures import ThreadPoolExecutor
from itertools import cycle, islice
from pathlib import Path

import numpy as np
import onnxruntime
from numpy.typing import NDArray
from PIL import Image

from bench.speed.serving import file_request, running_server
from datavector import simulate
from datavector.data.parallel_decode import iter_decoded
from datavector.inference.predict import Model
from datavector.release import PIXELS
from datavector.release.graph.load import load_graph
from datavector.release.graph.onnx_session import CPU, CUDA, GPU_PROVIDERS
from datavector.release.graph.subgraph import split_at_pixels
from datavector.utils.console import print_line
from datavector.utils.cpu_memory import available_cores
from datavector_trials.demo.images.lesions import LABELS
from datavector_trials.demo.images.synthetic import ImageGroup, equal_shares, generate_groups

SIZE = 224
FILE_SIZES = (224, 1024)  # of the JPEG files, in pixels
IMAGES_PER_GROUP = 24
GPU_BATCH_SIZE = 32  # of ONNX Runtime alone
CLIENT_COUNTS = (1, 32)
SECONDS = 2.0  # of each measurement
MIN_FILES = 16


def create_release(folder: Path, weights: str | None) -> Path:
    """Simulate a very small consortium, and return its release of DINOv2-S. Its test images are in `folder`."""
    print_line("creating a release")
    shares = equal_shares(LABELS[:2])
    groups = [ImageGroup("train", hospital, IMAGES_PER_GROUP, shares) for hospital in range(3)]
    groups.append(ImageGroup("test", 3, IMAGES_PER_GROUP, shares))
    manifest = generate_groups(folder / "images", groups, seed=0, size=SIZE, threads=available_cores())
    rows = re.sub(",(east|west),", ",,", manifest.read_text(encoding="utf-8"))  # the reference set and the test set
    manifest.write_text(rows, encoding="utf-8")
    output = folder / "simulation"
    simulate(manifest, output=output, rows="merged", generations=0, epochs=1, size=SIZE, weights=weights)
    return output / "release"


def measure(release: Path, folder: Path) -> tuple[str, dict[str, dict[str, str]]]:
    """Return the table's heading, and a column for each size of the files."""
    print_line("timing inference")
    model = Model.open(release, None)
    originals = sorted(folder.glob("images/test/*/*.jpg"))
    pixels = np.stack([model.batch_from_file(path).images[0] for path in originals])
    batch = np.resize(pixels, (batch_size(model), *pixels.shape[1:]))
    graph_rate = len(batch) * calls_per_second([lambda: model.session.run(None, {PIXELS: batch})])
    columns = {}
    with running_server(release) as (address, _, _):
        for size in FILE_SIZES:
            files = write_files(
                originals, size, len(batch) + max(MIN_FILES, round(SECONDS * graph_rate)), folder / f"{size}-px"
            )
            columns[f"JPEG, {size} px"] = measure_routes(release, model, files, address, graph_rate)
    heading = f"Inference with DINOv2-S at {SIZE} px, which {model.runtime.description}"
    if is_on_gpu(model):
        difference = difference_from_cpu(release, model, pixels)
        heading += f"\nOperators left on the CPU: {list_cpu_operators(release, batch, folder)}"
        heading += f"\nLargest difference from the CPU's probabilities: {difference:.1e}"
    return heading, columns


def is_on_gpu(model: Model) -> bool:
    return CUDA in model.session.get_providers()


def batch_size(model: Model) -> int:
    return GPU_BATCH_SIZE if is_on_gpu(model) else 1


def write_files(originals: Sequence[Path], size: int, count: int, folder: Path) -> list[Path]:
    """Fill a folder with copies of the images at one size."""
    folder.mkdir()
    files = [folder / f"{number}.jpg" for number in range(max(count, len(originals)))]
    for original, file in zip(originals, files, strict=False):
        Image.open(original).resize((size, size), Image.Resampling.BICUBIC).save(file, quality=90)
    for source, file in zip(cycle(files[: len(originals)]), files[len(originals) :], strict=False):
        file.hardlink_to(source)
    return files[:count]


def measure_routes(
    release: Path, model: Model, files: Sequence[Path], address: str, graph_rate: float
) -> dict[str, str]:
    started = time.perf_counter()
    decoded = iter_decoded([(file, 0) for file in files], model.input)
    decoder_rate = sum(1 for _ in decoded) / (time.perf_counter() - started)
    limit = min(graph_rate, decoder_rate)
    start_seconds, predict_rate = time_predict(release, files, batch_size(model))
    cells = {
        f"ONNX Runtime alone, batch {batch_size(model)}, images/s": f"{graph_rate:,.1f}",
        "The decoders alone, images/s": f"{decoder_rate:,.1f}",
        "`predict`, s to the first result": f"{start_seconds:.1f}",
        "`predict`, images/s": f"{predict_rate:,.1f}",
        "`predict`, % of the slower limit": f"{100 * predict_rate / limit:.0f}",
    }
    serve_rates = {}
    for clients in CLIENT_COUNTS:
        requests = [file_request(address, file.read_bytes()) for file in islice(cycle(files), clients)]
        serve_rates[clients] = calls_per_second(requests)
    cells |= {f"`serve` with {clients} at once, images/s": f"{rate:,.1f}" for clients, rate in serve_rates.items()}
    return cells | {"`serve` at best, % of the slower limit": f"{100 * max(serve_rates.values()) / limit:.0f}"}


def time_predict(release: Path, files: Sequence[Path], warm_up: int) -> tuple[float, float]:
    """Run the command. Return the seconds until its first result, and the images per second after the first ones."""
    command = [sys.executable, "-m", "datavector", "predict", str(release), "--unsigned", *map(str, files)]
    started = time.perf_counter()
    with subprocess.Popen(command, stdout=subprocess.PIPE) as process:
        assert process.stdout
        times = [time.perf_counter() for _ in process.stdout]
    if process.returncode:
        raise SystemExit("`datavector predict` has failed: see its message above")
    return times[0] - started, (len(times) - warm_up) / (times[-1] - times[warm_up - 1])


def calls_per_second(clients: Sequence[Callable[[], object]]) -> float:
    """Repeat each client's call in a thread of its own, after one call to warm up."""

    def repeat(call: Callable[[], object]) -> int:
        count = 0
        while time.perf_counter() < started + SECONDS:
            call()
            count += 1
        return count

    with ThreadPoolExecutor(len(clients)) as threads:
        [*threads.map(lambda call: call(), clients)]
        started = time.perf_counter()
        return sum(threads.map(repeat, clients)) / (time.perf_counter() - started)


def list_cpu_operators(release: Path, batch: NDArray[np.float32], folder: Path) -> str:
    """Profile a run on the GPU, and count the nodes that ran on the CPU, by type."""
    options = onnxruntime.SessionOptions()
    options.enable_profiling = True
    options.profile_file_prefix = str(folder / "profile")
    _, network = split_at_pixels(load_graph(release))
    session = onnxruntime.InferenceSession(network, options, providers=GPU_PROVIDERS)
    session.run(None, {PIXELS: batch})
    events = [event.get("args", {}) for event in json.loads(Path(session.end_profiling()).read_bytes())]
    counts = Counter(event["op_name"] for event in events if event.get("provider") == CPU)
    return ", ".join(f"{count} {name}" for name, count in counts.most_common()) or "none"


def difference_from_cpu(release: Path, model: Model, pixels: NDArray[np.float32]) -> float:
    on_cpu = Model.open(release, None, use_gpu=False).run(pixels, PIXELS)
    return float(np.abs(model.run(pixels, PIXELS)["probabilities"] - on_cpu["probabilities"]).max())
