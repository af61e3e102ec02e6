"""Compare the predictions of ONNX Runtime and OpenVINO for photographs, and time ONNX Runtime.

    python -m bench.speed.runtimes RELEASE IMAGE [IMAGE ...]

The images are enlarged to 2, 6 and 12 megapixels, and get a camera's noise. Needs `pip install openvino`.
"""

import time
from pathlib import Path

import numpy as np
import openvino
from numpy.typing import NDArray
from PIL import Image

from bench.common.cli import create_parser
from datavector.release import MODEL_FILE
from datavector.release.graph.onnx_session import open_model

SIZES = ((1700, 1200), (3000, 2000), (4000, 3000))
NOISE_STD = 20
FLOAT32_PRECISION = {"INFERENCE_PRECISION_HINT": "f32"}
TIMED_REQUESTS = 3  # for each image


def main() -> None:
    parser = create_parser(__doc__)
    parser.add_argument("release", type=Path)
    parser.add_argument("images", type=Path, nargs="+")
    arguments = parser.parse_args()
    session = open_model(arguments.release / MODEL_FILE)
    openvino_model = openvino.compile_model(arguments.release / MODEL_FILE, "CPU", FLOAT32_PRECISION)
    print(f"{'megapixels':<12}{'largest difference':>20}{'other labels':>14}{'ONNX Runtime, ms':>18}")
    for width, height in SIZES:
        differences = []
        seconds = []
        disagreements = 0
        for image in arguments.images:
            inputs = {"images": enlarge_with_noise(image, (width, height))}
            for _ in range(TIMED_REQUESTS):
                started = time.perf_counter()
                (expected,) = session.run(["probabilities"], inputs)
                seconds.append(time.perf_counter() - started)
            actual = openvino_model(inputs)[openvino_model.output("probabilities")]
            differences.append(float(np.abs(actual - expected).max()))
            disagreements += int(actual.argmax() != expected.argmax())
        megapixels = width * height / 1e6
        milliseconds = 1000 * np.median(seconds)
        print(f"{megapixels:<12.0f}{max(differences):>20.1e}{disagreements:>14}{milliseconds:>18.0f}", flush=True)


def enlarge_with_noise(path: Path, size: tuple[int, int]) -> NDArray[np.uint8]:
    """Return a batch of one image, shape (1, height, width, 3)."""
    image = np.asarray(Image.open(path).convert("RGB").resize(size, Image.Resampling.BICUBIC), dtype=np.float32)
    noise = np.random.default_rng(0).normal(0, NOISE_STD, image.shape)
    return np.clip(image + noise, 0, 255).astype(np.uint8)[None]


if __name__ == "__main__":
    main()
