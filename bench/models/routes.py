"""How far the scores of clients that send tensors are from those of `datavector predict`.

    python -m bench.models.routes RELEASE DATA/knee

It uses the data set's test images. For the last row, each image is cut to 4:5, and the release's network gets a window
of the percentiles 1 and 99: once, as in `predict`, or twice, as its graph applies it to the batch
that `read_case` gives for views of several shapes.
"""

from dataclasses import replace
from pathlib import Path

import numpy as np

from bench.common.cli import create_parser
from bench.common.tables import print_table
from datavector.data import ImageDataset, ManifestOptions, to_graph_input
from datavector.data.decode import decode
from datavector.data.io.resize import to_network_input
from datavector.inference.predict import Batch, Model
from datavector.inference.results import to_result
from datavector.labels import Classes
from datavector.release.case import read_case


def compare(model: Model, expected: Batch, actual: Batch) -> tuple[float, bool, bool]:
    """Return the largest difference in probability, and whether the top class and any decision have changed."""
    first, second = (model.run(*batch) for batch in (expected, actual))
    decisions = []
    for outputs in (first, second):
        result = to_result(model.to_prediction(outputs), model)
        classes = result["classes"] if result["status"] == "classified" else []
        decisions.append({entry["label"]: entry["decision"] for entry in classes})
    before, after = first["probabilities"], second["probabilities"]
    return float(np.abs(before - after).max()), before.argmax() != after.argmax(), decisions[0] != decisions[1]


def windowed_once_and_twice(model: Model, path: Path) -> tuple[Batch, Batch]:
    input = replace(model.input, values="measured", percentiles=(1, 99), fit="pad")
    values = decode(path, input)
    margin = values.shape[1] // 10
    once = to_network_input(values[:, margin:-margin], input)[None]
    twice = to_network_input(to_graph_input(once, input)[0], input)[None]
    return model.batch_from_pixels(once), model.batch_from_pixels(twice)


def main() -> None:
    parser = create_parser(__doc__)
    parser.add_argument("release", type=Path)
    parser.add_argument("data", type=Path)
    arguments = parser.parse_args()
    model = Model.open(arguments.release, None)
    images = ImageDataset.read(arguments.data, ManifestOptions(classes=Classes()))
    paths = [record.path for record in images.subset("test")]
    routes = {
        "The original as a tensor": lambda path: (model.batch_from_file(path), Batch(decode(path, model.input)[None])),
        "`read_case`": lambda path: (model.batch_from_file(path), Batch(read_case([path], model.input, 1).images)),
        "Windowed twice": lambda path: windowed_once_and_twice(model, path),
    }
    rows = {}
    for name, batches in routes.items():
        differences, top_classes, decisions = zip(*(compare(model, *batches(path)) for path in paths), strict=True)
        rows[name] = [
            f"{max(differences):.6f}",
            f"{np.median(differences):.6f}",
            f"{sum(top_classes)}",
            f"{sum(decisions)}",
        ]
    print_table(f"{len(paths)} images", ["Largest difference", "Median", "Other top class", "Other decision"], rows)


if __name__ == "__main__":
    main()
