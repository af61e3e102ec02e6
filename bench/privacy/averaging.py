"""How closely combinations of releases approach the vector of a hospital that stays away.

    python -m bench.privacy.averaging DATA/knee

Three hospitals found a model. In each update, one has a tenth more images, a second sends a top-up, and the third stays
away. The table has the cosine between the third's vector and the mean of the releases, and the highest cosine of any
combination of them. The control is the mean's cosine to the vector of a fourth hospital, which is in no release.
"""

import tempfile
from dataclasses import replace
from pathlib import Path

import numpy as np

from bench.common.cli import create_parser
from bench.common.tables import print_table
from datavector.artifacts.base_model import BaseModelFolder
from datavector.artifacts.safetensors_io import FloatArray
from datavector.base_creation.create_and_warm_start import create_and_warm_start
from datavector.data import ImageDataset, ManifestOptions
from datavector.training.settings import TrainSettings
from datavector.training.train import train

IMAGES = 80  # of each hospital, at first
SIZE = 42
EPOCHS = 3
STRIDE = 23  # about a million of the weights are compared


def main() -> None:
    parser = create_parser(__doc__)
    parser.add_argument("data", type=Path, help="a data set's folder")
    parser.add_argument("--updates", type=int, default=12)
    arguments = parser.parse_args()
    manifest = arguments.data / "manifest.csv"
    with tempfile.TemporaryDirectory() as folder:
        classes = Path(folder, "classes.txt")
        labels = {record.label for record in ImageDataset.read(manifest, ManifestOptions())}
        classes.write_text("\n".join(sorted(labels)), "utf-8")
        base = create_and_warm_start(Path(folder, "base"), classes=classes, size=SIZE)
        images = ImageDataset.read(manifest, ManifestOptions(classes=base.classes)).subset("train")
        one_per_patient = [*{record.group or record: record for record in images}.values()]
        order = np.random.default_rng(0).permutation(len(one_per_patient))

        def vector(hospital: int, update: int = 0, count: int = IMAGES) -> FloatArray:
            records = [one_per_patient[index] for index in order[hospital::4][:count]]
            return train_vector(base, replace(images, records=records), seed=4 * update + hospital)

        absent, outsider = vector(2), vector(3)
        releases = []
        rows = {}
        for update in range(arguments.updates + 1):
            releases.append(vector(0, update, IMAGES + update * IMAGES // 10) + vector(1, update) + absent)
            mean = np.mean(releases, axis=0)
            matrix = np.array(releases)
            best = np.linalg.solve(matrix @ matrix.T, matrix @ absent) @ matrix
            orthogonal = np.sqrt((update + 1) / (update + 3))
            figures = (cosine(mean, absent), cosine(best, absent), cosine(mean, outsider), orthogonal)
            rows[str(update)] = [f"{figure:.2f}" for figure in figures]
    print_table("Updates", ("Mean", "Best combination", "Control", "If vectors were orthogonal"), rows)


def train_vector(base: BaseModelFolder, images: ImageDataset, seed: int) -> FloatArray:
    """Return a sample of the change of the backbone's weights."""
    training, validation = (images.subset(split).decode(base.input) for split in ("train", "val"))
    with tempfile.TemporaryDirectory() as folder, base.open() as pretrained:
        tuned = train(base, training, validation, TrainSettings(epochs=EPOCHS, seed=seed), Path(folder)).tensors(base)
        names = (name for name in tuned if name not in base.head_tensors)
        return np.concatenate([(tuned[name] - pretrained.read(name)).ravel()[::STRIDE] for name in names])


def cosine(first: FloatArray, second: FloatArray) -> float:
    return float(first @ second / np.linalg.norm(first) / np.linalg.norm(second))


if __name__ == "__main__":
    main()
