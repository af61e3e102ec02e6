"""A release's out-of-distribution detector: what it flags, and what it reveals about the reference set.

    python -m bench.safeguards.ood RELEASE MANIFEST --foreign DATA/knee DATA/chest DATA/brain-mri

MANIFEST's test images should pass at every hospital, and those of the foreign data sets should be flagged.

With `--base BASE --weights STORE/versions/NAME/weights.safetensors`, detectors are also fitted on random halves of the
reference set, and an attacker tells that half from the other. In the control, the halves are shuffled.
"""

from __future__ import annotations

from collections import defaultdict
from pathlib import Path

import numpy as np

from bench.common.cli import create_parser
from bench.common.predictions import predict_or_exit
from bench.common.tables import print_table
from datavector.artifacts.base_model import BaseModelFolder
from datavector.artifacts.reference_images import load_reference
from datavector.artifacts.safetensors_io import FloatArray
from datavector.data import ManifestOptions
from datavector.data.index.manifest import read_manifest
from datavector.evaluation.bootstrap import auroc
from datavector.release.graph.onnx_graph import extract_features
from datavector.release.graph.ood import OodDetector, OodOptions

FOREIGN_IMAGES = 60  # of each data set
DETECTORS = 200  # that are attacked; as many more calibrate the attack


def main() -> None:
    parser = create_parser(__doc__)
    parser.add_argument("release", type=Path)
    parser.add_argument("manifest", type=Path)
    parser.add_argument("--foreign", type=Path, nargs="+", default=[], help="folders with a manifest.csv")
    parser.add_argument("--base", type=Path)
    parser.add_argument("--weights", type=Path)
    arguments = parser.parse_args()
    groups = read_test_images(arguments.manifest)
    for folder in arguments.foreign:
        paths = [path for images in read_test_images(folder / "manifest.csv").values() for path in images]
        indices = np.random.default_rng(0).permutation(len(paths))[:FOREIGN_IMAGES]
        groups[f"foreign: {folder.name}"] = [paths[index] for index in indices]
    rows = {}
    for name, paths in groups.items():
        flags = [prediction["is_ood"] for prediction in predict_or_exit(arguments.release, paths)]
        rows[name] = [str(len(flags)), "no detector" if None in flags else str(flags.count(True))]
    print_table("Flagged as out-of-distribution", ("Images", "Flagged"), rows)
    if arguments.base and arguments.weights:
        print_leak(BaseModelFolder.load(arguments.base), arguments.weights)


def read_test_images(manifest: Path) -> dict[str, list[Path]]:
    by_hospital = defaultdict(list)
    for record, row in read_manifest(manifest, ManifestOptions()):
        if record.split == "test":
            by_hospital[row.get("hospital", "")].append(record.path)
    return dict(by_hospital)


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
