"""Compares the answers of ONNX Runtime and OpenVINO about photographs, and the time that ONNX Runtime takes.

    python -m bench.runtimes RELEASE IMAGE [IMAGE ...]

The images are enlarged to 2, 6 and 12 megapixels, and get the noise of a camera. Needs `pip install openvino`.
"""

from __future__ import annotations

import argparse
import time
from pathlib import Path

import numpy as np
import openvino
from numpy.typing import NDArray
from PIL import Image

from datavector.release import MODEL_FILE
from datavector.release.onnx_session import open_model

SIZES = ((1700, 1200), (3000, 2000), (4000, 3000))
NOISE = 20  # standard deviation
EXACT = {"INFERENCE_PRECISION_HINT": "f32"}
TRIES = 3


def main() -> None:
    parser = argparse.ArgumentParser(prog="python -m bench.runtimes", description=__doc__)
    parser.add_argument("release", type=Path)
    parser.add_argument("images", type=Path, nargs="+")
    given = parser.parse_args()
    session = open_model(given.release / MODEL_FILE)
    other = openvino.compile_model(given.release / MODEL_FILE, "CPU", EXACT)
    print(f"{'megapixels':<12}{'largest difference':>20}{'other labels':>14}{'ONNX Runtime, ms':>18}")
    for size in SIZES:
        differences, labels, times = list[float](), 0, list[float]()
        for image in given.images:
            pixels = photograph(image, size)
            for _ in range(TRIES):
                started = time.perf_counter()
                (expected,) = session.run(["probabilities"], {"images": pixels})
                times.append(time.perf_counter() - started)
            found = other({"images": pixels})[other.output("probabilities")]
            differences.append(float(np.abs(found - expected).max()))
            labels += int(found.argmax() != expected.argmax())
        what = f"{size[0] * size[1] / 1e6:.0f}"
        print(f"{what:<12}{max(differences):>20.1e}{labels:>14}{1000 * np.median(times):>18.0f}", flush=True)


def photograph(path: Path, size: tuple[int, int]) -> NDArray[np.uint8]:
    image = np.asarray(Image.open(path).convert("RGB").resize(size, Image.Resampling.BICUBIC), dtype=np.float32)
    noise = np.random.default_rng(0).normal(0, NOISE, image.shape)
    return np.clip(image + noise, 0, 255).astype(np.uint8)[None]


if __name__ == "__main__":
    main()
