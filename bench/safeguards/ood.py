"""A release's out-of-distribution detector: its two error rates, and what it reveals about the reference set.

    python -m bench.safeguards.ood DATA/skin-sites SIMULATION --foreign DATA/knee DATA/chest DATA/brain-mri --size 224

The network is the simulation's last DINOv2 model, at any size. Each draw takes a reference set from the training
images, of all hospitals or of one. The hospitals' test images should pass, and those of the foreign data sets should
be refused. "Fixed margin" is the same detector without the synthetic images, which limit its margin.

With --leak, detectors are also fitted on random halves of the simulation's reference set, and an attacker tells that
half from the other. In the control, the halves are shuffled.
"""

import tempfile
from collections.abc import Mapping
from dataclasses import replace
from pathlib import Path
from typing import cast

import numpy as np
import torch

from bench.common.simulation import create_simulation_parser, open_simulation
from bench.common.tables import print_table
from bench.safeguards.merges import merged_weights
from datavector.artifacts.base_model import BaseModelFolder
from datavector.artifacts.reference_images import load_reference
from datavector.artifacts.safetensors_io import FloatArray
from datavector.backbones.factory import build_model, load_weights
from datavector.base_creation.create_base import create_base
from datavector.data import ImageDataset, ManifestOptions
from datavector.evaluation.bootstrap import auroc
from datavector.release.graph.onnx_graph import extract_features
from datavector.release.graph.ood import OodDetector, OodOptions
from datavector.release.graph.ood_self_test import draw_foreign_images
from datavector.training.inference import run_inference

REFERENCE_IMAGES = (40, 128)
MAX_IMAGES = 150  # of each hospital and split
FOREIGN_IMAGES = 80  # of each data set
DRAWS = 24
DETECTORS = 200  # that are attacked; as many more calibrate the attack


class Embedder:
    """Computes the features that a detector reads. It skips the blocks behind them."""

    def __init__(self, base: BaseModelFolder, weights: Path) -> None:
        self.base = base
        self.block = OodOptions.for_base(base, 0).block
        self.network = build_model(base)
        load_weights(self.network, base, weights)
        encoder = self.network.get_submodule("encoder")
        encoder.layers = cast(torch.nn.Sequential, encoder.layers)[: self.block + 1]

    def embed(self, images: torch.Tensor) -> FloatArray:
        features = run_inference(self.network, self.base, images, block=self.block, dtype=torch.bfloat16).block_features
        assert features is not None
        return features.numpy()

    def embed_split(self, data: Path, split: str, count: int, *, by_hospital: bool = True) -> dict[str, FloatArray]:
        """Embed a random sample of a split of a data set, by hospital, with one image for each patient."""
        dataset = ImageDataset.read(data / "manifest.csv", ManifestOptions(subgroup_columns=["hospital"] * by_hospital))
        by_patient = {record.group or record.path: record for record in dataset if record.split == split}
        records = [[*by_patient.values()][index] for index in np.random.default_rng(1).permutation(len(by_patient))]
        features = {}
        for name in sorted({record.subgroups.get("hospital", "") for record in records}):
            sample = [record for record in records if record.subgroups.get("hospital", "") == name][:count]
            decoded = replace(dataset, records=sample, classes=dataset.observed_classes).decode(self.base.input)
            features[name] = self.embed(decoded.images)
        return features


def main() -> None:
    parser = create_simulation_parser(__doc__)
    parser.add_argument("--foreign", type=Path, nargs="+", required=True, help="other data sets' folders")
    parser.add_argument("--same-kind", type=Path, help="another data set of the simulation's kind, to use instead")
    parser.add_argument("--size", type=int, default=126)
    parser.add_argument("--leak", action="store_true")
    arguments = parser.parse_args()
    federation = open_simulation(arguments.data, arguments.simulation)
    trained = federation.base
    weights = merged_weights(federation, federation.last_generation)
    with tempfile.TemporaryDirectory() as folder:
        base = create_base(
            Path(folder),
            architecture=trained.architecture,
            weights=None if trained.pretrained else "random",
            classes=trained.classes,
            size=arguments.size,
        )
        embedder = Embedder(base, weights)
    train, test = (
        embedder.embed_split(arguments.same_kind or arguments.data, split, MAX_IMAGES) for split in ("train", "test")
    )
    foreign = [embedder.embed_split(data, "test", FOREIGN_IMAGES, by_hospital=False)[""] for data in arguments.foreign]
    synthetic = embedder.embed(torch.from_numpy(draw_foreign_images(base.input)).permute(0, 3, 1, 2))
    print_error_rates(base, train, test, np.concatenate(foreign), synthetic)
    if arguments.leak:
        print_leak(trained, weights)


def print_error_rates(
    base: BaseModelFolder,
    train: Mapping[str, FloatArray],
    test: Mapping[str, FloatArray],
    foreign: FloatArray,
    synthetic: FloatArray,
) -> None:
    random = np.random.default_rng(1)
    rows = {}
    for size in REFERENCE_IMAGES:
        options = OodOptions.for_base(base, size)
        large = [features for features in train.values() if len(features) >= size]
        for source, pools in (("all hospitals", [np.concatenate([*train.values()])]), ("one", large)):
            references = [random.permutation(pools[draw % len(pools)])[:size] for draw in range(DRAWS if pools else 0)]
            cells = []
            for limit in (synthetic, None) if references else ():
                fitted = (OodDetector.fit(drawn, options, seed, foreign=limit) for seed, drawn in enumerate(references))
                detectors = [*filter(None, fitted)]
                refused = [
                    [np.mean(detector.distances(split) >= 1) for split in test.values()] for detector in detectors
                ]
                accepted = [detector.distances(foreign) < 1 for detector in detectors]
                shares = (np.mean(refused), np.mean(refused, axis=0).max(), np.mean(accepted))
                cells.append(" / ".join(f"{100 * share:.1f}" for share in shares))
            rows[f"{size} images of {source}"] = cells or ["", ""]
    heading = f"{base.input.size} px, in %: own images refused / at the worst hospital / foreign ones accepted"
    print_table(heading, ("Detector", "Fixed margin"), rows)


def print_leak(base: BaseModelFolder, weights: Path) -> None:
    reference = load_reference(base)
    if reference is None:
        raise SystemExit(f"{base.path} has no reference set")
    rows = {}
    for options in (OodOptions(), OodOptions.for_base(base, len(reference.images))):
        block = options.block
        areas = attack(extract_features(base, weights, reference.images, block), options)
        rows[f"block {block}" if block else "the head's inputs"] = [f"{area:.2f}" for area in areas]
    print_table(
        "Membership inference, AUROC", ("Distance", "Calibrated distance", "Mean", "Components", "Control"), rows
    )


def attack(features: FloatArray, options: OodOptions) -> list[float]:
    """Return the AUROCs of four attacks, and of the control. All but the first use the pool of candidates."""
    random = np.random.default_rng(0)
    is_member = random.permuted(np.tile(np.arange(len(features)) % 2 == 0, (2 * DETECTORS, 1)), axis=1)
    detectors = [*filter(None, (OodDetector.fit(features[mask], options, seed) for seed, mask in enumerate(is_member)))]
    if len(detectors) < len(is_member):
        raise SystemExit("half of the reference set is too small for a detector")
    closeness = -np.log([detector.distances(features) for detector in detectors])
    closeness -= closeness.mean(axis=1, keepdims=True)
    shadows, targets = np.split(closeness, 2)
    calibrated = (targets - shadows.mean(axis=0)) / shadows.std(axis=0)
    shifts = np.array([detector.mean for detector in detectors[DETECTORS:]]) - features.mean(axis=0)
    # Least squares for the candidates' weights. The ridge is the best one against the known noise.
    centred = features - features.mean(axis=0)
    ridge = (4 * options.mean_noise**2 + 1e-6) * centred.var(axis=0).sum()
    unmixing = np.linalg.solve(centred @ centred.T + ridge * np.eye(len(centred)), centred).T
    exact = np.linalg.pinv(centred, 1e-5)
    components = np.array([np.square(detector.components @ exact).sum(axis=0) for detector in detectors[DETECTORS:]])
    control = random.permuted(calibrated, axis=1)
    truth = is_member[DETECTORS:].ravel()
    return [
        float(auroc(scores.ravel(), truth)[0])
        for scores in (targets, calibrated, shifts @ unmixing, components, control)
    ]


if __name__ == "__main__":
    main()
