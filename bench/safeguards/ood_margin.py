"""The margin of a personalised model's detector, by the number of images that it is fitted on.

    python -m bench.safeguards.ood_margin BASE DATA/chest DATA/brain-mri

Each data set is a hospital, to which the others are foreign. The network is the base model's. Each detector is tested
on the images that it is not fitted on.
"""

from pathlib import Path

import numpy as np
from numpy.typing import NDArray

from bench.common.cli import create_parser
from bench.common.tables import print_table
from datavector.artifacts.base_model import BASE_WEIGHTS_FILE, BaseModelFolder, Input
from datavector.data import ImageDataset, ImageRecord
from datavector.labels import Classes
from datavector.personalisation.detector import local_options
from datavector.release.graph.onnx_graph import extract_features
from datavector.release.graph.ood import OodDetector

IMAGES = 600  # of each data set
FITTED_IMAGES = (50, 100, 400)
MARGINS = (1.0, 1.1, 1.15, 1.2, 1.3)
DRAWS = 5


def sample_images(folder: Path, input: Input, count: int) -> NDArray[np.uint8]:
    """Decode a random sample of a data set's JPEG files, shape (images, 3, size, size)."""
    paths = sorted(folder.rglob("*.jpg"))
    records = [ImageRecord(paths[index], ("",)) for index in np.random.default_rng(0).permutation(len(paths))[:count]]
    return ImageDataset(records, Classes([""])).decode(input).images.numpy()


def main() -> None:
    parser = create_parser(__doc__)
    parser.add_argument("base", type=Path)
    parser.add_argument("data", type=Path, nargs="+", help="at least two data sets' folders")
    arguments = parser.parse_args()
    base = BaseModelFolder.load(arguments.base)
    options = local_options(base)._replace(margin=1)
    features = []
    for folder in arguments.data:
        images = sample_images(folder, base.input, IMAGES).transpose(0, 2, 3, 1)
        parts = (images, 255 - images[:100])
        features.append([extract_features(base, base.path / BASE_WEIGHTS_FILE, part, options.block) for part in parts])
    random = np.random.default_rng(0)
    rows = {}
    for folder, (local, inverted) in zip(arguments.data, features, strict=True):
        foreign = np.concatenate([others for others, _ in features if others is not local])
        for count in FITTED_IMAGES:
            accepted = []
            for _ in range(DRAWS):
                fitted, held_out = np.split(random.permutation(local), [count])
                if detector := OodDetector.fit(fitted, options):
                    groups = map(detector.distances, (held_out, foreign, inverted))
                    accepted.append([(distances[:, None] < np.array(MARGINS)).mean(axis=0) for distances in groups])
            shares = 100 * np.mean(accepted, axis=0)
            shares[0] = 100 - shares[0]
            rows[f"{folder.name}, {count}"] = [" / ".join(f"{share:.1f}" for share in cell) for cell in shares.T]
    print_table("By margin, in %: own images refused / foreign accepted / inverted accepted", map(str, MARGINS), rows)


if __name__ == "__main__":
    main()
