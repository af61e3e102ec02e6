"""How often a heat map peaks inside a synthetic lesion that is off centre (the pointing game, arXiv 1608.00507).

    python -m bench.models.heatmaps demo-out/release

The controls are the image's centre, a random pixel, and the map of the same network with its weights shuffled.
"""

from collections import defaultdict
from copy import deepcopy
from dataclasses import replace
from pathlib import Path
from unittest.mock import patch

import numpy as np
import onnx
from numpy.typing import NDArray
from onnx import numpy_helper
from PIL import Image

from bench.common.cli import create_parser
from bench.common.tables import print_table
from datavector.data.io.resize import to_graph_input, to_network_input
from datavector.inference.heatmap import compute_heatmap
from datavector.inference.predict import Model
from datavector.release.graph.load import load_graph
from datavector.release.graph.onnx_session import Runtime
from datavector.release.graph.subgraph import split_at_pixels
from datavector_trials.demo.images import lesions
from datavector_trials.demo.images.synthetic import DEFAULT_SIZE_PIXELS as SIZE
from datavector_trials.demo.images.synthetic import HOSPITALS, hospital_look

RADIUS = 0.38  # of a lesion, as a share of half the image
OFFSET = 0.27  # of its centre, as a share of the image


def main() -> None:
    parser = create_parser(__doc__)
    parser.add_argument("release", type=Path)
    parser.add_argument("--images", type=int, default=100)
    parser.add_argument("--seed", type=int, default=0, help="the demo's")
    arguments = parser.parse_args()
    model = Model.open(arguments.release, None)
    resizing, network = split_at_pixels(shuffle_weights(load_graph(arguments.release)))
    shuffled = replace(model, runtime=Runtime(network, resizing=resizing))
    hits: dict[str, list[float]] = defaultdict(list)
    for number in range(arguments.images):
        image, is_lesion = draw_off_centre(arguments.seed, number)
        hits["Heat map"].append(peaks_inside(model, image, is_lesion))
        hits["Always the centre"].append(is_lesion[SIZE // 2, SIZE // 2])
        hits["Random pixel"].append(is_lesion.mean())
        with patch("datavector.inference.heatmap.MIN_DROP", 1e-9):  # or its maps would all be empty
            hits["Random weights"].append(peaks_inside(shuffled, image, is_lesion))
    rows = {name: [f"{np.mean(values):.0%}"] for name, values in hits.items()}
    print_table(f"{arguments.images} images", ("Peak inside the lesion",), rows)


def lesion_mask(label: str, look: lesions.Look, rng: np.random.Generator, size: int) -> NDArray[np.bool_]:
    """Return the pixels of the lesion that `draw_lesion` draws from a generator in the same state."""
    traits = lesions._sample_traits(label, rng)
    lesions._skin(look, rng, size)  # advances the generator
    depth, _ = lesions._shape(traits, look, rng, size)
    return depth > 0


def draw_off_centre(seed: int, number: int) -> tuple[Image.Image, NDArray[np.bool_]]:
    rng = np.random.default_rng([seed, number])
    look = replace(hospital_look(seed, number % len(HOSPITALS)), zoom=RADIUS)
    label = lesions.LABELS[number % len(lesions.LABELS)]
    is_lesion = lesion_mask(label, look, deepcopy(rng), SIZE)
    pixels = lesions.draw_lesion(label, look, rng, SIZE)
    angle = rng.uniform(0, 2 * np.pi)
    shift = [round(OFFSET * SIZE * step) for step in (np.sin(angle), np.cos(angle))]
    return lesions.photograph(np.roll(pixels, shift, (0, 1)), look, rng), np.roll(is_lesion, shift, (0, 1))


def peaks_inside(model: Model, image: Image.Image, is_lesion: NDArray[np.bool_]) -> bool:
    square = to_network_input(image, model.input)
    index = int(model.run(to_graph_input(square[None], model.input))["probabilities"].argmax())
    heat = compute_heatmap(model, square, index).resize(image.size)
    return bool(heat.any() and is_lesion.flat[heat.argmax()])


def shuffle_weights(model: onnx.ModelProto) -> onnx.ModelProto:
    rng = np.random.default_rng(0)
    for tensor in model.graph.initializer:
        if tensor.name.startswith("network."):
            tensor.CopyFrom(numpy_helper.from_array(rng.permuted(numpy_helper.to_array(tensor)), tensor.name))
    return model


if __name__ == "__main__":
    main()
